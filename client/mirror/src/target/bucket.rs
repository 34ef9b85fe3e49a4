//! A mirror in a bucket. It uses PutObject, GetObject, ListObjectsV2 and DeleteObject, and multipart uploads for large
//! checkpoints and datafiles.

use super::credentials::BucketAccess;
use super::fault::{BucketFault, FaultCause};
use super::http::PacedHttp;
use super::{Contents, Creation, ListedFile, PART_BYTES, Target, TargetClock, Uplink};
use crate::error::MirrorError;
use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::multipart::MultipartStore;
use object_store::path::Path;
use object_store::{ListResult, MultipartId, ObjectStore, ObjectStoreExt, PutPayload, RetryConfig};
use qsfs_proto::internal::ServerTrust;
use qsfs_zstor::id::{ClusterId, VolumeId};
use std::error::Error;
use std::ops::Range;
use std::sync::Arc;

/// Uploads of this size are sent one after the other. While one is sent, the next is read from the cluster.
const LARGE_BYTES: usize = 8 << 20;
/// The number of prefixes in which a mirror is looked for. Each takes one request.
const SEARCHED_PREFIXES_MAX: usize = 100;

pub(super) struct BucketTarget {
    store: AmazonS3,
    http: PacedHttp,
    bucket: String,
    /// The prefix of the volume, without slashes at its ends.
    root: String,
    large_turn: tokio::sync::Mutex<()>,
    clock: TargetClock,
}

/// Cuts contents into parts of [`PART_BYTES`]. Some servers demand that all parts but the last have one size.
struct PartReader<'a> {
    contents: Contents<'a>,
    rest: Bytes,
}

impl PartReader<'_> {
    /// Returns a shorter part only after the contents have ended without an error.
    async fn next_part(&mut self) -> Result<PutPayload, MirrorError> {
        let mut pieces = Vec::new();
        let mut room = usize::try_from(PART_BYTES).unwrap_or(usize::MAX);
        while room > 0 {
            if self.rest.is_empty() {
                let Some(next) = self.contents.try_next().await? else {
                    break;
                };
                self.rest = next;
            }
            let piece = self.rest.split_to(room.min(self.rest.len()));
            room -= piece.len();
            pieces.push(piece);
        }
        Ok(pieces.into_iter().collect())
    }
}

impl BucketTarget {
    pub(super) fn new(
        bucket: &str,
        root: String,
        access: BucketAccess,
        tls: Option<ServerTrust>,
        uplink: Arc<Uplink>,
    ) -> Result<Self, MirrorError> {
        let clock = access.clock();
        let url = access.url_of(bucket)?;
        let region = access.region.clone();
        let http = PacedHttp::new(access, tls, uplink);
        // `PacedHttp` signs and repeats the requests. Without a key of its own, the library would ask the metadata
        // service of a cloud for one.
        let store = AmazonS3Builder::new()
            .with_access_key_id("unused")
            .with_secret_access_key("unused")
            .with_skip_signature(true)
            .with_retry(RetryConfig {
                max_retries: 0,
                ..RetryConfig::default()
            })
            .with_bucket_name(bucket)
            .with_region(region)
            // This makes the library take the URL as it is.
            .with_virtual_hosted_style_request(true)
            .with_endpoint(url)
            .with_disable_bulk_delete(true)
            .with_http_connector(http.clone())
            .build();
        Ok(Self {
            store: store.map_err(|error| MirrorError::Usage(error.to_string()))?,
            http,
            bucket: bucket.to_owned(),
            root,
            clock,
            large_turn: tokio::sync::Mutex::default(),
        })
    }

    fn key(&self, path: &str) -> Path {
        let key = Path::parse(format!("{}/{path}", self.root));
        key.expect("the prefix was checked, and the names of a mirror are plain")
    }

    fn failed(&self, step: &'static str, path: &str, error: &object_store::Error) -> MirrorError {
        let mut causes = std::iter::successors(Some(error as &(dyn Error + 'static)), |cause| {
            (*cause).source()
        });
        let fault = causes
            .find_map(|cause| cause.downcast_ref::<BucketFault>())
            .cloned();
        MirrorError::Bucket {
            step,
            url: format!("s3://{}/{}/{path}", self.bucket, self.root),
            source: fault.unwrap_or_else(|| BucketFault::Unexpected(error.to_string())),
        }
    }

    /// Returns the first page of what lies directly below a prefix. A bucket may have millions of other objects.
    async fn first_page(&self, prefix: &str) -> Result<ListResult, MirrorError> {
        let options = PaginatedListOptions {
            delimiter: Some("/".into()),
            ..PaginatedListOptions::default()
        };
        let prefix = Some(prefix.trim_matches('/')).filter(|prefix| !prefix.is_empty());
        let prefix = prefix.map(|prefix| format!("{prefix}/"));
        let page = self.store.list_paginated(prefix.as_deref(), options).await;
        Ok(page
            .map_err(|error| self.failed("list", "", &error))?
            .result)
    }

    /// Returns the prefixes with the directory `name` on the first level below the root that has any. The list is empty
    /// if the root has that directory itself.
    pub(super) async fn prefixes_with(&self, name: &str) -> Result<Vec<String>, MirrorError> {
        let own = self.first_page(&format!("{}/{name}", self.root)).await?;
        let mut found = Vec::new();
        if !own.common_prefixes.is_empty() {
            return Ok(found);
        }
        let is_mirror = |dir: &str| {
            let id = dir.strip_prefix("qsfs-");
            id.is_some_and(|id| id.parse::<VolumeId>().is_ok())
        };
        let mut level = vec![self.root.clone()];
        let mut requests_left = SEARCHED_PREFIXES_MAX;
        while found.is_empty() && !level.is_empty() {
            for prefix in std::mem::take(&mut level).into_iter().take(requests_left) {
                requests_left -= 1;
                for below in self.first_page(&prefix).await?.common_prefixes {
                    match below.filename().unwrap_or_default() {
                        dir if dir == name => found.push(prefix.clone()),
                        dir if is_mirror(dir) => {}
                        _ => level.push(below.to_string()),
                    }
                }
            }
        }
        Ok(found)
    }

    /// Whether the file at this path begins with these bytes. Its name fixes its size.
    async fn has(&self, path: &str, contents: &PutPayload) -> bool {
        let mut at = 0;
        for part in contents.iter().filter(|part| !part.is_empty()) {
            let end = at + part.len() as u64;
            if !self
                .get(path, Some(at..end))
                .await
                .is_ok_and(|found| found == part)
            {
                return false;
            }
            at = end;
        }
        true
    }

    async fn put_parts(
        &self,
        path: &str,
        upload: &MultipartId,
        bytes: u64,
        mut parts: PartReader<'_>,
    ) -> Result<(), MirrorError> {
        let key = self.key(path);
        let failed = |error| self.failed("upload", path, &error);
        let mut stored = Vec::new();
        loop {
            let part = parts.next_part().await?;
            if part.content_length() == 0 {
                break;
            }
            let _turn = self.large_turn.lock().await;
            let id = self.store.put_part(&key, upload, stored.len(), part).await;
            stored.push(id.map_err(failed)?);
        }
        match self.store.complete_multipart(&key, upload, stored).await {
            Ok(_) => Ok(()),
            // If the first answer was lost, the server no longer knows the upload.
            Err(error) => match failed(error) {
                MirrorError::Bucket { source, .. }
                    if source.cause() == FaultCause::Missing
                        && self
                            .store
                            .head(&key)
                            .await
                            .is_ok_and(|found| found.size == bytes) =>
                {
                    Ok(())
                }
                error => Err(error),
            },
        }
    }
}

#[async_trait]
impl Target for BucketTarget {
    fn clock(&self) -> TargetClock {
        self.clock
    }

    fn cluster(&self) -> Option<ClusterId> {
        self.http.cluster()
    }

    async fn is_plugged_in(&self) -> Option<bool> {
        None
    }

    async fn prepare(&self, _: Creation) -> Result<(), MirrorError> {
        Ok(())
    }

    async fn list(
        &self,
        dir: &str,
        visit: &mut (dyn FnMut(ListedFile) + Send),
    ) -> Result<(), MirrorError> {
        let root = format!("{}/", self.root);
        let mut listing = self.store.list(Some(&self.key(dir)));
        while let Some(found) = listing.next().await {
            let found = found.map_err(|error| self.failed("list", dir, &error))?;
            let key: &str = found.location.as_ref();
            if let Some(path) = key.strip_prefix(&root) {
                visit(ListedFile {
                    path: path.to_owned(),
                    bytes: found.size,
                    stored_ms: u64::try_from(found.last_modified.timestamp_millis()).unwrap_or(0),
                });
            }
        }
        Ok(())
    }

    async fn get(&self, path: &str, range: Option<Range<u64>>) -> Result<Bytes, MirrorError> {
        let key = self.key(path);
        let read = match range {
            Some(range) => self.store.get_range(&key, range).await,
            None => async { self.store.get(&key).await?.bytes().await }.await,
        };
        read.map_err(|error| match self.failed("download", path, &error) {
            MirrorError::Bucket { source, .. } if source.cause() == FaultCause::Missing => {
                MirrorError::Missing(path.to_owned())
            }
            MirrorError::Bucket { source, .. } if source.cause() == FaultCause::BeyondEnd => {
                MirrorError::Damaged(path.to_owned())
            }
            error => error,
        })
    }

    async fn put(&self, path: &str, bytes: u64, contents: Contents<'_>) -> Result<(), MirrorError> {
        let key = self.key(path);
        let failed = |error| self.failed("upload", path, &error);
        let mut parts = PartReader {
            contents: contents.fuse().boxed(),
            rest: Bytes::new(),
        };
        if bytes < PART_BYTES {
            let whole = parts.next_part().await?;
            let _turn = match whole.content_length() >= LARGE_BYTES {
                true => Some(self.large_turn.lock().await),
                false => None,
            };
            return match self.store.put(&key, whole.clone()).await.map_err(failed) {
                // If the answer to the first attempt was lost, a locked bucket refuses the second one.
                Err(error)
                    if error.cause() == Some(FaultCause::Locked)
                        && self.has(path, &whole).await =>
                {
                    Ok(())
                }
                stored => stored.map(drop),
            };
        }
        let upload = self.store.create_multipart(&key).await.map_err(failed)?;
        let outcome = self.put_parts(path, &upload, bytes, parts).await;
        if outcome.is_err() {
            // If this fails too, only a lifecycle rule of the bucket removes the parts.
            let _ = self.store.abort_multipart(&key, &upload).await;
        }
        outcome
    }

    async fn delete(&self, path: &str) -> Result<(), MirrorError> {
        let deleted = self.store.delete(&self.key(path)).await;
        match deleted.map_err(|error| self.failed("delete", path, &error)) {
            Err(MirrorError::Bucket { source, .. }) if source.cause() == FaultCause::Missing => {
                Ok(())
            }
            other => other,
        }
    }
}
