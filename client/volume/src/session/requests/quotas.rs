//! Shows and changes the quotas of directories, for requests on the control socket.

use crate::control::{QuotaChange, QuotaStatus};
use crate::session::Session;
use qsfs_fs::filesystem::{FileSystem, FsError};
use qsfs_fs::namespace::QuotaLimits;
use qsfs_fs::namespace::Time;
use std::path::{Path, PathBuf};
use std::sync::Arc;

impl Session {
    /// Changes the quota of a directory, and returns the quota that applies to the directory afterwards.
    pub async fn quota(
        &self,
        path: PathBuf,
        change: QuotaChange,
    ) -> Result<Option<QuotaStatus>, FsError> {
        let filesystem = Arc::clone(&self.filesystem);
        let done = tokio::task::spawn_blocking(move || carry_out(&filesystem, &path, change)).await;
        done.unwrap_or(Err(FsError::Invalid("the request was interrupted")))
    }
}

fn carry_out(
    filesystem: &FileSystem,
    path: &Path,
    change: QuotaChange,
) -> Result<Option<QuotaStatus>, FsError> {
    let found = filesystem.namespace().lookup_path(path)?;
    let directory = found.ok_or(FsError::NotFound)?;
    if directory.kind() != libc::S_IFDIR {
        return Err(FsError::NotDirectory);
    }
    let directory = directory.ino;
    let known = filesystem.namespace().quota(directory)?;
    let own = known.filter(|quota| quota.directory == directory);
    match change {
        QuotaChange::Show => {}
        QuotaChange::Set { bytes, files } => {
            let before = own.map_or_else(QuotaLimits::default, |quota| quota.limits);
            let limits = QuotaLimits {
                bytes: bytes.unwrap_or(before.bytes),
                files: files.unwrap_or(before.files),
            };
            filesystem.set_quota(directory, Some(limits), Time::now())?;
        }
        QuotaChange::Remove => filesystem.set_quota(directory, None, Time::now())?,
    }
    filesystem.sync()?;
    let quota = filesystem.namespace().quota(directory)?;
    Ok(quota.map(|quota| QuotaStatus {
        limit_bytes: quota.limits.bytes,
        used_bytes: quota.used_bytes,
        limit_files: quota.limits.files,
        used_files: quota.used_files,
    }))
}
