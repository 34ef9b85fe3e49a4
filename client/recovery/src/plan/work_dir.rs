//! The directory in which a recovery saves its progress, so that it can continue after an interruption.

use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// A directory beside the data directory of the new metadata node.
#[derive(Debug)]
pub struct WorkDir(PathBuf);

impl WorkDir {
    /// Chooses the directory without creating it. The directory's name includes the timestamp of the cluster's label,
    /// so that the saved progress of an earlier recovery is not used.
    pub fn beside(data: &Path, label_time_ms: u64) -> io::Result<Self> {
        let data = std::path::absolute(data)?;
        Ok(Self(
            data.with_added_extension(format!("recovery-{label_time_ms}")),
        ))
    }

    /// Returns the absolute path.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Creates the directory if necessary. Only this user can read it, because it will hold keys and decrypted
    /// journals.
    pub fn create(&self) -> io::Result<()> {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.0)
    }

    /// Empties the subdirectory for keys and decrypted journals, and returns its path.
    pub fn clear_scratch(&self) -> io::Result<PathBuf> {
        let dir = self.0.join("scratch");
        let _ = fs::remove_dir_all(&dir);
        fs::create_dir(&dir).map(|()| dir)
    }

    /// Removes the directory with all saved progress.
    pub fn remove(self) -> io::Result<()> {
        fs::remove_dir_all(self.0)
    }
}
