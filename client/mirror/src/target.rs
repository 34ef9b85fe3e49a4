//! Where a mirror is kept. A target needs no locks, no renames and no conditional writes. It must store a file as a
//! whole or not at all, and list a file as soon as it has stored it.

mod bucket;
pub(crate) mod credentials;
mod directory;
pub(crate) mod fault;
mod http;

use crate::error::MirrorError;
use crate::format::{STATES_DIR, volume_dir};
use async_trait::async_trait;
use bytes::Bytes;
use credentials::BucketAccess;
use futures::stream::BoxStream;
use qsfs_link::{Class, Limit, Throttle};
use qsfs_proto::internal::ServerTrust;
use qsfs_zstor::id::{ClusterId, VolumeId};
use std::fmt;
use std::ops::Range;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// An upload holds at most this much in memory. A datafile of the default size fits, and so takes one request.
pub(crate) const PART_BYTES: u64 = 66 << 20;
/// No file that is read as a whole, and no answer of a server, is larger.
const READ_BYTES_MAX: u64 = 64 << 20;
/// Linux follows this many symlinks in one path.
const LINKS_MAX: u32 = 40;
/// The number of directories of a disk in which a mirror is looked for.
const SEARCHED_DIRECTORIES_MAX: usize = 1_000;

/// The bytes of a file that is being stored. An error ends the upload, and leaves no file.
pub(crate) type Contents<'a> = BoxStream<'a, Result<Bytes, MirrorError>>;

/// Keeps the uploads to one target within their rate, and counts their bytes.
#[derive(Debug, Default)]
pub(crate) struct Uplink {
    throttle: Throttle,
    sent_bytes: AtomicU64,
}

impl Uplink {
    pub(crate) fn new(limit: Limit) -> Self {
        let uplink = Self::default();
        uplink.throttle.set_limit(limit);
        uplink
    }

    /// Waits until so many bytes may be sent.
    async fn admit(&self, bytes: u64) {
        self.throttle.admit(Class::Push, bytes).await;
        self.sent_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the bytes of all uploads so far, also of those that are under way or have failed.
    pub(crate) fn sent_bytes(&self) -> u64 {
        self.sent_bytes.load(Ordering::Relaxed)
    }
}

/// A file in a listing.
#[derive(Debug)]
pub(crate) struct ListedFile {
    pub(crate) path: String,
    pub(crate) bytes: u64,
    /// When the file was stored, by the target's clock.
    pub(crate) stored_ms: u64,
}

/// When a copier may begin a mirror in a directory that has none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Creation {
    /// The directory is known to have had a mirror.
    Never,
    /// Unless the directory looks like the mount point of a missing disk.
    IfMounted,
    Always,
}

/// Whose clock dates the files of a target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TargetClock {
    /// It may be the clock of the copier or of the cluster.
    MayBeShared,
    /// The target is taken for another machine, so its dates are a witness.
    Independent,
}

/// The files of the mirror of one volume. Paths are relative to the directory of that volume.
#[async_trait]
pub(crate) trait Target: Send + Sync {
    /// Whether the files are on a disk that is mounted now. It is `None` for a bucket, where every request costs money.
    async fn is_plugged_in(&self) -> Option<bool>;

    fn clock(&self) -> TargetClock {
        TargetClock::MayBeShared
    }

    /// Returns the cluster whose S3 gateway has answered the requests so far, if it is one.
    fn cluster(&self) -> Option<ClusterId> {
        None
    }

    /// Makes the target ready for writing.
    async fn prepare(&self, creation: Creation) -> Result<(), MirrorError>;

    /// Lists the files below a directory, in no order.
    async fn list(
        &self,
        dir: &str,
        visit: &mut (dyn FnMut(ListedFile) + Send),
    ) -> Result<(), MirrorError>;

    /// Reads a file or a range of it. The result is shorter if the file ends before the range.
    async fn get(&self, path: &str, range: Option<Range<u64>>) -> Result<Bytes, MirrorError>;

    /// Stores a file of `bytes` durably, in the place of any file with that path.
    async fn put(&self, path: &str, bytes: u64, contents: Contents<'_>) -> Result<(), MirrorError>;

    /// Deletes a file durably, if it exists.
    async fn delete(&self, path: &str) -> Result<(), MirrorError>;
}

/// A target as a user names it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MirrorAddress {
    /// An absolute path.
    Directory(PathBuf),
    /// `s3://BUCKET/PREFIX`.
    Bucket {
        /// The name of the bucket.
        bucket: String,
        /// The prefix without slashes at its ends. It may be empty.
        prefix: String,
    },
}

/// Follows symlinks and `..` in an absolute path, so that the guards of a directory see where it is. Unlike
/// `canonicalize`, it gives the same result while the disk is not mounted.
fn resolve(path: &Path, links_max: u32) -> PathBuf {
    let mut resolved = PathBuf::new();
    let mut parts = path.components();
    while let Some(part) = parts.next() {
        if part == Component::ParentDir {
            resolved.pop();
        } else if let (Ok(link), 1..) = (resolved.join(part).read_link(), links_max) {
            return resolve(&resolved.join(link).join(parts), links_max - 1);
        } else {
            resolved.push(part);
        }
    }
    resolved
}

impl MirrorAddress {
    /// Parses `s3://BUCKET/PREFIX` or a path.
    pub fn parse(given: &Path) -> Result<Self, MirrorError> {
        let text = given.to_string_lossy();
        let invalid = |why: &str| MirrorError::Usage(format!("{text:?} is not a target: {why}"));
        let Some((scheme, rest)) = text.trim().split_once("://") else {
            let path = std::path::absolute(given).map_err(|error| invalid(&error.to_string()))?;
            return Ok(Self::Directory(resolve(&path, LINKS_MAX)));
        };
        if !scheme.eq_ignore_ascii_case("s3") {
            // The text is not repeated, because such a URL may have a password.
            let text = "a target is a directory or s3://BUCKET/PREFIX; give the URL of the server as endpoint_url in \
                        the file of --credentials, or in AWS_ENDPOINT_URL";
            return Err(MirrorError::Usage(text.to_owned()));
        }
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        if bucket.is_empty()
            || !bucket
                .chars()
                .all(|char| char.is_ascii_alphanumeric() || "-._".contains(char))
        {
            let text =
                "after s3:// comes the name of the bucket, without a server, a port or a key";
            return Err(MirrorError::Usage(text.to_owned()));
        }
        let prefix = object_store::path::Path::parse(prefix.trim_matches('/'));
        Ok(Self::Bucket {
            bucket: bucket.to_owned(),
            prefix: prefix
                .map_err(|error| invalid(&error.to_string()))?
                .to_string(),
        })
    }

    /// Returns the target, if the user has given the directory of the volume in it.
    #[must_use]
    pub fn above(self, volume: VolumeId) -> Self {
        let name = volume_dir(volume);
        match self {
            Self::Directory(mut dir) => {
                if dir.ends_with(&name) {
                    dir.pop();
                }
                Self::Directory(dir)
            }
            Self::Bucket { bucket, prefix } => {
                let above = prefix.strip_suffix(&name).unwrap_or(&prefix);
                let prefix = above.trim_end_matches('/').to_owned();
                Self::Bucket { bucket, prefix }
            }
        }
    }

    /// Returns the targets with a mirror of a volume, if `given` is a bucket or leads to such directories. A user may
    /// give the target, the directory of the volume in it, or the directory above the target.
    pub fn find(given: &Path, volume: VolumeId) -> Result<Vec<Self>, MirrorError> {
        let name = volume_dir(volume);
        let dir = match Self::parse(given)? {
            Self::Directory(dir) => dir,
            bucket @ Self::Bucket { .. } => return Ok(vec![bucket.above(volume)]),
        };
        let above = dir
            .parent()
            .filter(|_| dir.ends_with(&name))
            .map(Path::to_owned);
        let below = dir
            .read_dir()
            .into_iter()
            .flatten()
            .flatten()
            .take(SEARCHED_DIRECTORIES_MAX);
        let places = above
            .into_iter()
            .chain([dir])
            .chain(below.map(|entry| entry.path()));
        // A directory that this user may not enter counts too, so that the error says so.
        let has_mirror = |place: &PathBuf| {
            let states = place.join(&name).join(STATES_DIR);
            place.join(&name).is_dir() && !matches!(states.try_exists(), Ok(false))
        };
        let mut found: Vec<_> = places.filter(has_mirror).collect();
        found.sort();
        Ok(found.into_iter().map(Self::Directory).collect())
    }
}

impl fmt::Display for MirrorAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(dir) => write!(f, "{}", dir.display()),
            Self::Bucket { bucket, prefix } if prefix.is_empty() => write!(f, "s3://{bucket}"),
            Self::Bucket { bucket, prefix } => write!(f, "s3://{bucket}/{prefix}"),
        }
    }
}

/// A target with all that is needed to reach it.
#[derive(Debug, Clone)]
pub enum MirrorPlace {
    /// An absolute path.
    Directory(PathBuf),
    /// A prefix in a bucket.
    Bucket {
        /// The name of the bucket.
        bucket: String,
        /// The prefix without slashes at its ends. It may be empty.
        prefix: String,
        /// The server and the key.
        access: BucketAccess,
        /// The certificates to trust. It may be `None` if the server is reached without TLS.
        tls: Option<ServerTrust>,
    },
}

impl MirrorPlace {
    /// Returns the targets with a mirror of a volume that lie nearest below this prefix of a bucket. The list is empty
    /// if the prefix has such a mirror itself, if none is found, and for a directory.
    pub async fn search_below(self, volume: VolumeId) -> Result<Vec<MirrorAddress>, MirrorError> {
        let Self::Bucket {
            bucket,
            prefix,
            access,
            tls,
        } = self
        else {
            return Ok(Vec::new());
        };
        let searched = bucket::BucketTarget::new(&bucket, prefix, access, tls, Arc::default())?;
        let prefixes = searched.prefixes_with(&volume_dir(volume)).await?;
        let address = |prefix| MirrorAddress::Bucket {
            bucket: bucket.clone(),
            prefix,
        };
        Ok(prefixes.into_iter().map(address).collect())
    }

    pub(crate) fn open(
        self,
        volume: VolumeId,
        uplink: Arc<Uplink>,
    ) -> Result<Box<dyn Target>, MirrorError> {
        let name = volume_dir(volume);
        Ok(match self {
            Self::Directory(dir) => Box::new(directory::DirectoryTarget::new(dir, &name, uplink)),
            Self::Bucket {
                bucket,
                prefix,
                access,
                tls,
            } => {
                let root = format!("{prefix}/{name}")
                    .trim_start_matches('/')
                    .to_owned();
                Box::new(bucket::BucketTarget::new(
                    &bucket, root, access, tls, uplink,
                )?)
            }
        })
    }
}

#[cfg(test)]
mod tests;
