//! Multipart uploads that are in progress.
//!
//! An upload is the directory `/.qsfs-s3/BUCKET/ID`, where `BUCKET` is the inode number of its bucket, so that a new
//! bucket with the same name has no uploads. Each part is an object in that directory. An upload ends when its
//! directory loses the record, and its parts are removed afterwards.

use super::contents::NewContents;
use super::{CHANGES_AT_ONCE, ObjectPlace, ObjectStore};
use crate::checksum::ChecksumKind;
use crate::conditions::Conditions;
use crate::error::from_volume;
use crate::key::ObjectPath;
use crate::listing::ListQuery;
use crate::metadata::{ObjectMetadata, ObjectSettings, StoredObject, TextMap, xattr};
use futures::{StreamExt, TryStreamExt, stream};
use qsfs_fs::filesystem::{ExpectedFile, PathContents, PathTarget, PutPath, RemovePath};
use qsfs_fs::internal::UMASK_XATTR;
use qsfs_fs::namespace::{Attributes, Ino, NamespaceEntry};
use qsfs_shared::Change;
use qsfs_shared::internal::{Subject, VolumeCalls};
use qsfs_zstor::random::os_random;
use s3s::{S3Error, S3Result, s3_error};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// No bucket can have this name, because it begins with a dot.
const UPLOADS_NAME: &[u8] = b".qsfs-s3";
pub(super) const UPLOAD_XATTR: &str = "trusted.qsfs.s3.upload";
const UPLOAD_UMASK: u32 = 0o077;
/// The greatest number of a part, as at AWS.
pub(crate) const PARTS_MAX: usize = 10_000;
/// The limit on the open uploads of a bucket, all of which are read for a page of their list.
const UPLOADS_MAX: u32 = 10_000;
/// The longest time between two searches for abandoned uploads.
const SWEEP_EVERY_MAX: Duration = Duration::from_secs(600);

/// What the request that began an upload has said about the object.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct UploadRecord {
    pub(crate) key: String,
    pub(crate) headers: TextMap,
    #[serde(flatten)]
    pub(crate) settings: ObjectSettings,
    pub(crate) checksum: Option<ChecksumKind>,
    pub(crate) is_composite: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct UploadDirectory {
    bucket: Ino,
    pub(crate) id: String,
    pub(crate) attributes: Attributes,
}

pub(crate) fn no_such_upload() -> S3Error {
    s3_error!(
        NoSuchUpload,
        "The upload does not exist. It may have been completed, aborted or abandoned."
    )
}

fn upload_target(bucket: Ino, id: &str) -> PathTarget {
    let names = vec![UPLOADS_NAME.into(), bucket.0.to_string().into(), id.into()];
    PathTarget {
        root: Ino::ROOT,
        names,
        expected: ExpectedFile::Any,
    }
}

/// The names of parts have the order of their numbers.
fn part_name(number: i32) -> String {
    format!("{number:05}")
}

impl UploadDirectory {
    pub(crate) fn part(&self, number: i32) -> S3Result<ObjectPlace> {
        if !usize::try_from(number).is_ok_and(|number| (1..=PARTS_MAX).contains(&number)) {
            return Err(s3_error!(
                InvalidArgument,
                "The number of a part must be between 1 and {}.",
                PARTS_MAX
            ));
        }
        Ok(ObjectPlace {
            root: self.attributes,
            path: ObjectPath::parse(&part_name(number))?,
        })
    }
}

impl<V: VolumeCalls> ObjectStore<V> {
    async fn entries(&self, directory: Ino) -> S3Result<Vec<NamespaceEntry>> {
        let entries = self
            .mount
            .look_at(Some(Subject::Listing(directory)), |filesystem| {
                Ok(filesystem
                    .namespace()
                    .entries_by_name(directory, b"", usize::MAX)?)
            });
        entries.await.map_err(from_volume)
    }

    /// Returns the directory with the uploads of a bucket. It exists only while there are some.
    pub(super) async fn uploads_directory(&self, bucket: Ino) -> S3Result<Option<Attributes>> {
        match self.directory(Ino::ROOT, UPLOADS_NAME).await? {
            Some(all) => {
                self.directory(all.ino, bucket.0.to_string().as_bytes())
                    .await
            }
            None => Ok(None),
        }
    }

    /// Begins an upload, and returns its id. Ids have the order of their creation.
    pub(crate) async fn begin_upload(
        &self,
        bucket: &Attributes,
        record: &UploadRecord,
    ) -> S3Result<String> {
        if self
            .uploads_directory(bucket.ino)
            .await?
            .is_some_and(|uploads| uploads.nlink >= UPLOADS_MAX + 2)
        {
            return Err(s3_error!(
                InvalidRequest,
                "The bucket has {} open uploads. Complete or abort some.",
                UPLOADS_MAX
            ));
        }
        let id = format!(
            "{:012x}{:032x}",
            qsfs_proto::clock::now_ms(),
            os_random::<u128>()
        );
        let put = PutPath {
            target: upload_target(bucket.ino, &id),
            contents: PathContents::Directory,
            umask: UPLOAD_UMASK,
            mtime: self.mount.now(),
            xattrs: vec![xattr(UPLOAD_XATTR, record)],
        };
        // The owner of one bucket must not see the parts of another through a mount.
        let root = self.mount.getattr(Ino::ROOT).await.map_err(from_volume)?;
        self.change(Change::PutPath(Box::new(put)), self.owner_of(&root))
            .await
            .map_err(from_volume)?;
        Ok(id)
    }

    async fn upload_directory(&self, bucket: Ino, id: &str) -> S3Result<Option<UploadDirectory>> {
        let is_id = id.len() <= 64 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        let Some(uploads) = self.uploads_directory(bucket).await?.filter(|_| is_id) else {
            return Ok(None);
        };
        let found = self.directory(uploads.ino, id.as_bytes()).await?;
        Ok(found.map(|attributes| UploadDirectory {
            bucket,
            id: id.to_owned(),
            attributes,
        }))
    }

    /// Returns `None` if the upload has ended.
    pub(crate) async fn upload_record(
        &self,
        upload: &UploadDirectory,
    ) -> S3Result<Option<UploadRecord>> {
        self.xattr(upload.attributes.ino, UPLOAD_XATTR).await
    }

    pub(crate) async fn upload(
        &self,
        bucket: &str,
        key: &str,
        id: &str,
    ) -> S3Result<(UploadDirectory, UploadRecord)> {
        let bucket = self.bucket(bucket).await?;
        let upload = self
            .upload_directory(bucket.ino, id)
            .await?
            .ok_or_else(no_such_upload)?;
        let record = self
            .upload_record(&upload)
            .await?
            .filter(|record| record.key == key);
        Ok((upload, record.ok_or_else(no_such_upload)?))
    }

    /// Returns all uploads of a bucket, including those that have ended and are not removed yet.
    pub(crate) async fn uploads(&self, bucket: Ino) -> S3Result<Vec<UploadDirectory>> {
        let mut uploads = Vec::new();
        if let Some(directory) = self.uploads_directory(bucket).await? {
            for entry in self.entries(directory.ino).await? {
                uploads.extend(
                    self.upload_directory(bucket, &String::from_utf8_lossy(&entry.name))
                        .await?,
                );
            }
        }
        Ok(uploads)
    }

    /// Stores a part, which is an object without tags and conditions.
    pub(crate) async fn put_part(
        &self,
        place: &ObjectPlace,
        contents: &NewContents<V>,
        part: &mut ObjectMetadata,
    ) -> S3Result {
        self.put(
            place,
            contents,
            part,
            (&TextMap::default(), None),
            &Conditions::default(),
        )
        .await
    }

    /// Returns at most `count` parts with their numbers, which are greater than `after`.
    pub(crate) async fn parts(
        &self,
        upload: &UploadDirectory,
        after: i32,
        count: usize,
    ) -> S3Result<Vec<(i32, StoredObject)>> {
        let query = ListQuery {
            after: &part_name(after),
            ..ListQuery::default()
        };
        let listed = self.list(upload.attributes.ino, query, count).await?;
        Ok(listed
            .into_iter()
            .filter_map(|(name, part)| Some((name.parse().ok()?, part?)))
            .collect())
    }

    /// Ends an upload, and removes its parts in the background. If that fails, the next sweep removes them.
    pub(crate) async fn end_upload(&self, upload: UploadDirectory) -> S3Result {
        self.remove_xattr(&upload.attributes, UPLOAD_XATTR).await?;
        let store = self.clone();
        tokio::spawn(async move { store.remove_upload(&upload).await });
        Ok(())
    }

    async fn remove_upload(&self, upload: &UploadDirectory) -> S3Result {
        let parent = upload.attributes.ino;
        let change = |change| async move {
            match self
                .mount
                .change(change, self.owner_of(&upload.attributes), None)
                .await
            {
                // Another gateway is removing the upload too, or a late part has arrived.
                Err(error) if matches!(error.errno(), libc::ENOENT | libc::ENODATA) => Ok(()),
                outcome => outcome.map(drop).map_err(from_volume),
            }
        };
        let parts = stream::iter(self.entries(parent).await?).map(Ok);
        parts
            .try_for_each_concurrent(CHANGES_AT_ONCE, |part| {
                change(Change::Unlink {
                    parent,
                    name: part.name,
                })
            })
            .await?;
        // Version 0.7.0 has not marked the directories that it made.
        if self.xattr::<u32>(parent, UMASK_XATTR).await?.is_none() {
            self.set_xattr(&upload.attributes, UMASK_XATTR, &UPLOAD_UMASK)
                .await?;
        }
        let target = upload_target(upload.bucket, &upload.id);
        change(Change::RemovePath(RemovePath {
            target,
            is_directory: true,
            marker: UPLOAD_XATTR.into(),
        }))
        .await
    }

    /// Removes the uploads that have got no part for `age_max`, or that a lifecycle rule aborts. Runs until the
    /// future is dropped.
    pub(crate) async fn sweep_uploads(&self, age_max: Duration) {
        loop {
            if let Err(error) = self.sweep_once(age_max, self.earliest_seconds()).await {
                tracing::info!(%error, "cannot remove abandoned uploads now");
            }
            tokio::time::sleep((age_max / 2).min(SWEEP_EVERY_MAX)).await;
        }
    }

    pub(super) async fn sweep_once(&self, age_max: Duration, now: i64) -> S3Result {
        let Some(all) = self.directory(Ino::ROOT, UPLOADS_NAME).await? else {
            return Ok(());
        };
        for entry in self.entries(all.ino).await? {
            let Ok(bucket) = String::from_utf8_lossy(&entry.name).parse().map(Ino) else {
                continue;
            };
            let rules = self.lifecycle(bucket).await?;
            for upload in self.uploads(bucket).await? {
                let record = self.upload_record(&upload).await?;
                let key = record.map(|record| record.key);
                let end = (key.as_ref())
                    .and_then(|key| rules.abort_time(key, upload.attributes.btime.seconds));
                let now = self.witnessed_seconds(upload.attributes.btime.seconds, now);
                let oldest = now.saturating_sub_unsigned(age_max.as_secs());
                let is_by_rule = end.is_some_and(|end| end <= now);
                if upload.attributes.mtime.seconds < oldest || is_by_rule {
                    tracing::info!(upload.id, key, is_by_rule, "removing an abandoned upload");
                    self.remove_xattr(&upload.attributes, UPLOAD_XATTR).await?;
                    qsfs_metrics::s3_expired("upload", 1);
                }
                if self.upload_record(&upload).await?.is_none() {
                    self.remove_upload(&upload).await?;
                }
            }
        }
        Ok(())
    }
}
