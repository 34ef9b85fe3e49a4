//! Decides whether the history in a state directory continues that of the volume, or has forked from it.
//!
//! Epochs cannot decide this: a machine that is put back to an earlier image has the epoch of the work that it lost,
//! and epochs can repeat after a restore of metad. The id of a journal can decide, because no other writer uses the
//! same id. Only the process that created a datafile appends to it, so two datafiles with the same id and size are the
//! same. All calls block.

use super::replay::{MetaDatafile, checkpoint_in, visit};
use super::state_file;
use crate::error::MountError;
use crate::store::layout::{DatafileName, Stage, StateDir};
use crate::store::open::local_names;
use qsfs_disk::media::{Media, OpenMode};
use qsfs_zstor::id::{DatafileId, Stream};
use qsfs_zstor::record::EncodingRecord;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// The datafiles of a state directory.
pub(crate) struct LocalHistory<'a> {
    media: &'a Arc<dyn Media>,
    dir: &'a StateDir,
    names: Vec<DatafileName>,
}

impl<'a> LocalHistory<'a> {
    pub(crate) fn read(media: &'a Arc<dyn Media>, dir: &'a StateDir) -> Result<Self, MountError> {
        let names = local_names(media, dir)?;
        Ok(Self { media, dir, names })
    }

    /// Whether some datafiles are not marked as committed.
    pub(crate) fn has_unpushed(&self) -> bool {
        self.names.iter().any(|name| name.stage != Stage::Pushed)
    }

    /// Whether the newest journals were fetched from another writer.
    pub(crate) fn has_followed(&self) -> bool {
        self.media.exists(&self.dir.followed())
    }

    /// The newest journal or checkpoint.
    pub(super) fn newest_meta(&self) -> Option<DatafileName> {
        self.metas().next_back()
    }

    /// Whether the local journals may be committed after this head. `began_anew` is the time of the last restore of
    /// metad, or 0.
    pub(crate) fn continues(&self, head: &EncodingRecord, began_anew: u64) -> bool {
        if let Some(local) = self.metas().find(|name| name.id == head.datafile) {
            return self.is_same(local, head) || self.is_damaged_copy(local);
        }
        let mut older = self.metas().filter(|name| name.id < head.datafile);
        if began_anew == 0 || self.media.exists(&self.dir.part(head.datafile)) {
            // Without a restore, or if the head was being fetched, only its local copy can be missing.
            return older.all(|name| name.stage == Stage::Pushed);
        }
        // The head is from the backup, and a later checkpoint has replaced it in this state directory.
        head.epoch.0 < began_anew
            && older.next().is_none()
            && self.metas().any(|name| self.is_checkpoint(name))
    }

    /// Whether the volume has a datafile with the id of an unpushed local datafile, but with other contents.
    pub(crate) fn conflicts_with(&self, records: &[EncodingRecord]) -> bool {
        let by_id: BTreeMap<DatafileId, _> = records
            .iter()
            .map(|record| (record.datafile, record))
            .collect();
        let mut unpushed = self.names.iter().filter(|name| name.stage != Stage::Pushed);
        unpushed.any(|name| {
            by_id
                .get(&name.id)
                .is_some_and(|record| !self.is_same(*name, record))
        })
    }

    /// Whether a local datafile is the one that the record of its id describes.
    pub(super) fn is_same(&self, name: DatafileName, record: &EncodingRecord) -> bool {
        name.stage != Stage::Open
            && name.stream == record.stream
            && self.bytes(name) == Some(record.plain_bytes)
    }

    fn metas(&self) -> impl DoubleEndedIterator<Item = DatafileName> + '_ {
        let names = self.names.iter().copied();
        names.filter(|name| name.stream == Stream::Meta)
    }

    fn bytes(&self, name: DatafileName) -> Option<u64> {
        let file = self.media.open(&self.dir.datafile(name), OpenMode::Read);
        file.and_then(|file| file.length()).ok()
    }

    /// Returns whether this is a damaged copy of a committed meta datafile. The size of such a copy proves nothing.
    fn is_damaged_copy(&self, name: DatafileName) -> bool {
        name.stage == Stage::Pushed
            && !visit(self.media, &self.meta(name), |_| Ok(()))
                .is_ok_and(|scan| scan.ends_marked && scan.torn_bytes_cut == 0)
    }

    fn is_checkpoint(&self, name: DatafileName) -> bool {
        name.stage != Stage::Open
            && matches!(checkpoint_in(self.media, &self.meta(name)), Ok(Some(_)))
    }

    fn meta(&self, name: DatafileName) -> MetaDatafile {
        MetaDatafile {
            id: name.id,
            path: self.dir.datafile(name),
        }
    }
}

/// Notes durably whether the newest journals in the state directory were fetched from another writer. Such a directory
/// lacks the data and the records that these journals refer to, so it must not push the journals again after a restore
/// of metad.
pub(crate) fn set_followed(
    media: &Arc<dyn Media>,
    dir: &StateDir,
    followed: bool,
) -> Result<(), MountError> {
    set_mark(media, dir, &dir.followed(), followed)
}

/// Durably creates or removes an empty file in the state directory.
pub(super) fn set_mark(
    media: &Arc<dyn Media>,
    dir: &StateDir,
    path: &Path,
    is_set: bool,
) -> Result<(), MountError> {
    if media.exists(path) == is_set {
        return Ok(());
    }
    let changed = match is_set {
        true => media.open(path, OpenMode::CreateNew).map(drop),
        false => media.remove(path),
    };
    changed
        .and_then(|()| media.sync_dir(dir.root()))
        .map_err(|source| state_file("update", path, &source))
}
