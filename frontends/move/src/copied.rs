//! The steps of one file: it gets a copy or adopts an earlier one, and its original is removed when the copy is stored.

#[cfg(test)]
mod tests;

use super::attributes::{self, XattrMatch};
use super::destination::Destination;
use super::kept::{Kept, require};
use super::usage::{FileLease, FileUsers};
use super::{aside, copy, stamp};
use std::fs::{self, Metadata};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// A path in the source, with its place in the volume.
#[derive(Debug, Clone)]
pub(super) struct MovedName {
    pub(super) from: PathBuf,
    pub(super) to: PathBuf,
}

impl MovedName {
    pub(super) fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.from.as_os_str().len() + self.to.as_os_str().len()
    }
}

/// A file that has a copy in the volume.
pub(super) struct Copied {
    /// The hard links of the file. There is at least one.
    pub(super) names: Vec<MovedName>,
    /// The original as it was before the copy was made or found.
    pub(super) original: Metadata,
    /// The copy as it was before the batch was stored. Any later change is somebody else's, and may not be stored.
    copy: Metadata,
    /// Whether this run has made the copy, so that it may also remove it.
    is_own: bool,
}

impl Copied {
    /// Makes a copy with all names and attributes.
    pub(super) fn create(
        names: &[MovedName],
        original: Metadata,
        destination: &Destination,
    ) -> Result<Self, Kept> {
        let MovedName { from, to } = &names[0];
        let incomplete = to.with_file_name(&destination.incomplete_name);
        let write = || -> Result<Metadata, Kept> {
            copy::create(from, &original, &incomplete)?;
            // The rights are those of the file that was examined, so the contents must be too.
            require(stamp::is_unchanged(from, &original), Kept::Changed)?;
            attributes::copy_rights(from, &original, &incomplete, original.mode())?;
            attributes::copy_times(&original, &incomplete)?;
            let copy = destination.find(&incomplete)?;
            aside::rename(&incomplete, to)?;
            Ok(copy)
        };
        let copy = write().inspect_err(|_| drop(fs::remove_file(&incomplete)))?;
        let file = Self {
            names: names.to_vec(),
            original,
            copy,
            is_own: true,
        };
        file.link(destination)
    }

    /// Takes the file that has the first name in the volume for a copy, and adds what it lacks.
    pub(super) fn adopt(
        names: &[MovedName],
        original: Metadata,
        destination: &Destination,
    ) -> Result<Self, Kept> {
        let MovedName { from, to } = &names[0];
        let copy = destination.find(to)?;
        let mut file = Self {
            names: names.to_vec(),
            original,
            copy,
            is_own: false,
        };
        let is_linked = |name: &MovedName| stamp::is_unchanged(&name.to, &file.copy);
        let is_complete = file.compare_attributes(to, &file.copy)? == XattrMatch::Complete
            && file.copy.mtime_nsec() == file.original.mtime_nsec()
            && names.iter().all(is_linked);
        if is_complete {
            // If another move has made this copy, the new change time keeps that move from discarding it.
            attributes::set_times(to, attributes::accessed(&file.copy), None)?;
        } else {
            // Somebody else's file must get nothing.
            require(
                copy::is_equal(from, &file.original, to, || Ok(()))?,
                file.mismatch(),
            )?;
            require(stamp::is_unchanged(to, &file.copy), Kept::CopyChanged)?;
            attributes::copy_xattrs(from, to)?;
            attributes::copy_times(&file.original, to)?;
            file.copy = destination.find(to)?;
        }
        file.link(destination)
    }

    /// Gives the copy its further names.
    fn link(mut self, destination: &Destination) -> Result<Self, Kept> {
        let first = &self.names[0].to;
        for name in &self.names[1..] {
            match destination.find(&name.to) {
                Ok(found) if found.ino() == self.copy.ino() => continue,
                Ok(found) => self
                    .discard_duplicate(name, &found, destination)
                    .map_err(|_| Kept::SeparateLink(name.to.clone()))?,
                Err(Kept::Failed(error)) if error.kind() == ErrorKind::NotFound => {}
                Err(why) => return Err(why),
            }
            fs::hard_link(first, &name.to)?;
        }
        let linked = destination.find(first)?;
        require(
            stamp::is_same_version(&linked, &self.copy),
            Kept::CopyChanged,
        )?;
        self.copy = linked;
        Ok(self)
    }

    /// Removes the separate copy that `rsync -a` has made of a hard link, if it has nothing of its own.
    fn discard_duplicate(
        &self,
        name: &MovedName,
        found: &Metadata,
        destination: &Destination,
    ) -> Result<(), Kept> {
        self.compare_attributes(&name.to, found)?;
        let is_duplicate = found.nlink() == 1
            && attributes::compare_xattrs(&name.to, &self.names[0].to)? == XattrMatch::Complete
            && copy::is_equal(&name.from, &self.original, &name.to, || Ok(()))?;
        require(is_duplicate, Kept::Conflict)?;
        destination.discard(&name.to, found, &name.from, &self.original)
    }

    /// Returns what it means if the copy differs from the original.
    fn mismatch(&self) -> Kept {
        if self.is_own {
            Kept::Differs
        } else if self.copy.modified().ok() < self.original.modified().ok() {
            Kept::OlderConflict
        } else {
            Kept::Conflict
        }
    }

    /// Fails if an attribute of the file at `to` contradicts the original.
    fn compare_attributes(&self, to: &Path, found: &Metadata) -> Result<XattrMatch, Kept> {
        let from = &self.names[0].from;
        let xattrs = attributes::compare_xattrs(from, to)?;
        let is_alike = attributes::has_rights_of(found, &self.original)
            && found.mtime() == self.original.mtime()
            && xattrs != XattrMatch::Different
            && !attributes::has_foreign_acl(from, to)?;
        require(is_alike, self.mismatch())?;
        Ok(xattrs)
    }

    /// Reads the stored copy back, and removes the original if the two are equal.
    pub(super) fn remove_original(
        &self,
        users: &FileUsers,
        destination: &Destination,
    ) -> Result<(), Kept> {
        let verified = self.verify(users);
        // An outdated copy would be a conflict for the next run, and the copy of a file in use may soon be outdated.
        if self.is_own
            && matches!(
                verified,
                Err(Kept::Changed | Kept::Differs | Kept::Open | Kept::Mounted | Kept::Layer(_))
            )
        {
            drop(self.discard_copy(destination));
        }
        let lease = verified?;
        let remove = || self.remove_names(lease, users);
        let links = self.original.nlink();
        match &users.removals {
            // A name outside of the source keeps the file, and all that is saved into it.
            Some(watch)
                if links == self.names.len() as u64 && (links == 1 || watch.knows_links) =>
            {
                watch.remove(&self.names[0], remove)
            }
            _ => remove(),
        }
    }

    fn remove_names(&self, first: FileLease, users: &FileUsers) -> Result<(), Kept> {
        let mut lease = Some(first);
        for name in &self.names {
            // FUSE and NFS leave a hidden name behind if an open file is unlinked, so each name has its own lease.
            let lease = match lease.take() {
                Some(lease) => lease,
                None => users.lease(&name.from, &self.original)?,
            };
            aside::remove(&name.from, &self.original, move || {
                // If the path of the original also led to the copy, the copy has now lost its name.
                require(name.to.symlink_metadata().is_ok(), Kept::ShowsVolume)?;
                require(stamp::is_unchanged(&name.to, &self.copy), Kept::CopyChanged)?;
                lease.check()
            })?;
        }
        Ok(())
    }

    /// Compares the two files. The returned lease on the original has been held since before the comparison.
    fn verify(&self, users: &FileUsers) -> Result<FileLease, Kept> {
        let MovedName { from, to } = &self.names[0];
        self.check_unchanged()?;
        let lease = users.lease(from, &self.original)?;
        let is_equal = self.compare_attributes(to, &self.copy)? == XattrMatch::Complete
            && copy::is_equal(from, &self.original, to, || lease.check())?;
        for name in &self.names {
            users.check_unleased(&name.from, &self.original)?;
        }
        self.check_unchanged()?;
        require(is_equal, self.mismatch())?;
        lease.check_readers()?;
        Ok(lease)
    }

    fn check_unchanged(&self) -> Result<(), Kept> {
        self.names.iter().try_for_each(|name| {
            require(stamp::is_unchanged(&name.to, &self.copy), Kept::CopyChanged)?;
            require(
                stamp::is_unchanged(&name.from, &self.original),
                Kept::Changed,
            )
        })
    }

    fn discard_copy(&self, destination: &Destination) -> Result<(), Kept> {
        require(
            stamp::is_unchanged(&self.names[0].to, &self.copy),
            Kept::CopyChanged,
        )?;
        self.names.iter().try_for_each(|name| {
            // The removal of each name moves the change time.
            let found = destination.find(&name.to)?;
            require(
                stamp::is_same_version(&found, &self.copy),
                Kept::CopyChanged,
            )?;
            destination.discard(&name.to, &found, &name.from, &self.original)
        })
    }
}
