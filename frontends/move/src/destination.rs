//! The directory in the volume that gets the copies.

use super::aside;
use super::kept::{Kept, require};
use super::stamp;
use super::usage::{FileLease, LeaseRule};
use std::fs::Metadata;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

pub(super) struct Destination {
    pub(super) root: PathBuf,
    pub(super) volume_root: PathBuf,
    /// The name of an incomplete copy. It depends on the source, so two moves can fill one directory.
    pub(super) incomplete_name: String,
    device: u64,
    /// Whether other machines write the volume too. This kernel does not know which files they have open.
    is_shared: bool,
}

impl Destination {
    pub(super) fn new(
        source: &Path,
        root: PathBuf,
        volume_root: &Path,
        is_shared: bool,
    ) -> io::Result<Self> {
        let mut hasher = DefaultHasher::new();
        source.hash(&mut hasher);
        Ok(Self {
            root,
            volume_root: volume_root.to_owned(),
            incomplete_name: format!(".qsfs-move-{:016x}", hasher.finish()),
            device: volume_root.metadata()?.dev(),
            is_shared,
        })
    }

    /// Returns the attributes of a path, which must lead into the volume.
    pub(super) fn find(&self, path: &Path) -> Result<Metadata, Kept> {
        let found = path.symlink_metadata()?;
        require(found.dev() == self.device, Kept::OutsideVolume)?;
        Ok(found)
    }

    /// Removes a name of a copy that nobody has touched, if its original certainly remains at `from`.
    pub(super) fn discard(
        &self,
        to: &Path,
        copy: &Metadata,
        from: &Path,
        original: &Metadata,
    ) -> Result<(), Kept> {
        require(!self.is_shared, Kept::Conflict)?;
        let remains = || {
            from.symlink_metadata()
                .is_ok_and(|now| stamp::is_same_file(&now, original))
        };
        require(remains(), Kept::Changed)?;
        let lease = FileLease::take(to, copy, LeaseRule::Required)?;
        lease.check_readers()?;
        require(stamp::is_unchanged(to, copy), Kept::CopyChanged)?;
        aside::remove(to, copy, || {
            require(remains(), Kept::Changed)?;
            lease.check()
        })
    }
}
