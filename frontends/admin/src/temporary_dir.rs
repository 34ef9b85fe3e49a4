//! The temporary directories of commands, which a killed command does not leave behind for good.

use anyhow::Context as _;
use qsfs_fuse_client::fuse::{detach_dead_mount, is_mount_point};
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use tempfile::TempDir;

/// Name of the directory at which a drill mounts the volume.
pub const MOUNT_POINT: &str = "mnt";

/// A private directory that is removed when this value is dropped, or else by the next command that makes one.
pub struct TemporaryDir {
    dir: TempDir,
    _in_use: File,
}

impl TemporaryDir {
    /// Creates it in the subdirectory `scratch` of a state directory.
    pub fn new(state_dir: &Path) -> anyhow::Result<Self> {
        let parent = state_dir.join("scratch");
        let (dir, _in_use) = private_dir(&parent)
            .with_context(|| format!("creating a directory in {}", parent.display()))?;
        Ok(Self { dir, _in_use })
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        self.dir.path()
    }
}

/// Creates a locked directory, and removes the directories that killed commands have left.
fn private_dir(parent: &Path) -> std::io::Result<(TempDir, File)> {
    fs::create_dir_all(parent)?;
    let one_at_a_time = File::open(parent)?;
    one_at_a_time.lock()?;
    for old in parent.read_dir()?.flatten().map(|entry| entry.path()) {
        if File::open(&old).is_ok_and(|dir| dir.try_lock().is_ok())
            && detach_dead_mount(&old.join(MOUNT_POINT)).is_ok()
            && !is_mount_point(&old.join(MOUNT_POINT))
        {
            let _ = fs::remove_dir_all(old);
        }
    }
    let dir = tempfile::Builder::new()
        .permissions(fs::Permissions::from_mode(0o700))
        .tempdir_in(parent)?;
    let lock = File::open(dir.path())?;
    lock.lock()?;
    Ok((dir, lock))
}
