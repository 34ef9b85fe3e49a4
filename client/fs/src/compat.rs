//! Keeps public names that an earlier release offered and that the product no longer uses. Each module here is
//! re-exported by the crate's module of the same name.

use crate::filesystem::{FileSystem, FsError};
use crate::namespace::{Ino, Namespace, NamespaceError, RowDump, Time};
use qsfs_zstor::id::DatafileId;

pub(crate) mod namespace {
    /// The former name of `NamespaceEntry`, a directory entry.
    #[deprecated = "use `NamespaceEntry`"]
    pub type Entry = crate::namespace::NamespaceEntry;

    /// The former name of `RowDump`, a consistent dump of the rows.
    #[deprecated = "use `RowDump`"]
    pub type Snapshot = crate::namespace::RowDump;
}

impl Namespace {
    #[doc(hidden)]
    #[deprecated = "use `dump`"]
    pub fn snapshot(&self) -> Result<RowDump, NamespaceError> {
        self.dump()
    }

    /// Returns the datafiles of the data stream that nothing refers to and that were not released yet.
    #[doc(hidden)]
    #[deprecated = "use `live_datafiles`, which lists them with 0 bytes"]
    pub fn dead_datafiles(&self) -> Result<Vec<DatafileId>, NamespaceError> {
        let datafiles = self.live_datafiles()?.into_iter();
        let dead = datafiles.filter(|(_, live_bytes)| *live_bytes == 0);
        Ok(dead.map(|(datafile, _)| datafile).collect())
    }
}

impl FileSystem {
    /// Updates the access time as `relatime` does, and returns whether it was updated.
    #[doc(hidden)]
    #[deprecated = "use `update_access_time`"]
    pub fn accessed(&self, ino: Ino, now: Time) -> Result<bool, FsError> {
        self.update_access_time(ino, now, false)
    }
}

#[cfg(test)]
#[expect(deprecated, reason = "pins the former names")]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::namespace::{Entry, NamespaceEntry, Snapshot};

    #[test]
    fn former_names_keep_their_paths_and_signatures() {
        let _: fn(Entry) -> NamespaceEntry = |entry| entry;
        let _: fn(&FileSystem, Ino, Time) -> Result<bool, FsError> = FileSystem::accessed;

        let dir = tempfile::tempdir().unwrap();
        let namespace = Namespace::open(dir.path()).unwrap();
        let dump: Snapshot = namespace.snapshot().unwrap();
        assert_eq!(dump.sequence(), 0);
        assert_eq!(namespace.dead_datafiles().unwrap(), []);
    }
}
