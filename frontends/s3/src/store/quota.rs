//! Counts the parts of open uploads towards the quota of their bucket.
//!
//! The volume counts only what is below the bucket's directory. That includes a part while it arrives, so every part
//! is counted by the volume or here, whichever gateway gets it.

use super::ObjectStore;
use super::contents::NewContents;
use super::uploads::{PARTS_MAX, UPLOAD_XATTR};
use crate::error::{from_volume, over_quota};
use qsfs_fs::filesystem::{FileSystem, FsError};
use qsfs_fs::namespace::{DirectoryQuota, Ino, Time};
use qsfs_shared::internal::{Subject, VolumeCalls};
use s3s::S3Result;
use std::collections::HashMap;
use tokio::task::block_in_place;

/// The parts of one upload when its directory had this ctime.
#[derive(Clone, Copy)]
pub(super) struct PartsUsage {
    ctime: Time,
    bytes: u64,
    files: u64,
}

/// The uploads of one bucket at the last count, so that only those which have changed are counted again.
pub(super) type CountedUploads = HashMap<Ino, PartsUsage>;

fn count_parts(
    filesystem: &FileSystem,
    uploads: Ino,
    known: &CountedUploads,
) -> Result<CountedUploads, FsError> {
    let namespace = filesystem.namespace();
    let mut counted = HashMap::new();
    for upload in namespace.entries_by_name(uploads, b"", usize::MAX)? {
        let ctime = namespace
            .attributes(upload.ino)?
            .map(|found| found.ctime)
            .unwrap_or_default();
        let known = known.get(&upload.ino).filter(|known| known.ctime == ctime);
        let mut usage = known.copied().unwrap_or(PartsUsage {
            ctime,
            bytes: 0,
            files: 0,
        });
        if known.is_none()
            && namespace
                .xattr(upload.ino, UPLOAD_XATTR.as_bytes())?
                .is_some()
        {
            for part in namespace.entries_by_name(upload.ino, b"", PARTS_MAX)? {
                usage.bytes += namespace
                    .attributes(part.ino)?
                    .map_or(0, |found| found.allocated);
                usage.files += 1;
            }
        }
        counted.insert(upload.ino, usage);
    }
    Ok(counted)
}

impl<V: VolumeCalls> ObjectStore<V> {
    /// Returns the bucket's own quota. A quota of the root directory includes the parts already.
    pub(crate) async fn quota(&self, bucket: Ino) -> S3Result<Option<DirectoryQuota>> {
        let quota = self.mount.look_at(None, |filesystem| {
            Ok(filesystem.namespace().quota(bucket)?)
        });
        Ok(quota
            .await
            .map_err(from_volume)?
            .filter(|quota| quota.directory == bucket && !quota.removed))
    }

    /// Fails if new contents do not fit into the quota of a bucket beside its parts.
    pub(crate) async fn check_quota(&self, bucket: Ino, contents: &NewContents<V>) -> S3Result {
        let Some(quota) = self.quota(bucket).await? else {
            return Ok(());
        };
        let Some(uploads) = self.uploads_directory(bucket).await? else {
            self.counted_uploads.lock().remove(&bucket);
            return Ok(());
        };
        let known = self
            .counted_uploads
            .lock()
            .remove(&bucket)
            .unwrap_or_default();
        let counted = self.mount.look_at(Some(Subject::Everything), |filesystem| {
            block_in_place(|| count_parts(filesystem, uploads.ino, &known))
        });
        let counted = counted.await.map_err(from_volume)?;
        let (mut bytes, mut files) = match contents {
            NewContents::Collected { data, .. } => (data.len() as u64, 1),
            NewContents::Unnamed(_) => (0, 0),
        };
        for usage in counted.values() {
            bytes += usage.bytes;
            files += usage.files;
        }
        self.counted_uploads.lock().insert(bucket, counted);
        let exceeds = |limit, used| limit > 0 && used > limit;
        match exceeds(quota.limits.bytes, quota.used_bytes + bytes)
            || exceeds(quota.limits.files, quota.used_files + files)
        {
            true => Err(over_quota()),
            false => Ok(()),
        }
    }
}
