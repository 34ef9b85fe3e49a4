//! Recovery after the cluster was restored from a backup: datafiles marked as pushed may have no record any more.

use super::replay::{MetaDatafile, checkpoint_in};
use super::{RecoverFrom, state_file};
use crate::error::MountError;
use crate::store::handles::LocalReadError;
use crate::store::ids::is_unique;
use crate::store::layout::{DatafileName, Stage, StateDir};
use crate::store::open::local_names;
use crate::store::unrecorded::verify_whole;
use qsfs_disk::media::Media;
use qsfs_zstor::id::{DatafileId, Epoch, Stream};
use qsfs_zstor::record::EncodingRecord;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Marks pushed datafiles without a record as sealed, durably, and returns their number. These datafiles are then
/// pushed again, or set aside if another writer took over. `last_epoch` is the newest epoch under which the local state
/// was complete. Blocking.
pub fn take_back(
    media: &Arc<dyn Media>,
    dir: &StateDir,
    records: &[EncodingRecord],
    last_epoch: Epoch,
) -> Result<usize, MountError> {
    let ours: BTreeMap<DatafileId, Stream> = records
        .iter()
        .filter(|record| record.epoch <= last_epoch)
        .map(|record| (record.datafile, record.stream))
        .collect();
    let names = local_names(media, dir)?;
    let unknown = names
        .iter()
        .filter(|name| name.stage == Stage::Pushed && ours.get(&name.id) != Some(&name.stream));
    let mut count = 0;
    for name in unknown {
        let from = dir.datafile(*name);
        let sealed = DatafileName {
            stage: Stage::Sealed,
            ..*name
        };
        media
            .rename(&from, &dir.datafile(sealed))
            .map_err(|source| state_file("rename", &from, &source))?;
        count += 1;
    }
    if count > 0 {
        let datafiles = dir.datafiles();
        media
            .sync_dir(&datafiles)
            .map_err(|source| state_file("sync directory", &datafiles, &source))?;
    }
    Ok(count)
}

/// Marks the damaged ones of those datafiles as pushed again that the committed journals use. They would hold up all
/// pushes, whereas a rescue saves their intact files. Blocking.
pub(super) fn leave_out_damaged(from: &RecoverFrom) -> Result<(), MountError> {
    for name in local_names(&from.media, &from.dir)? {
        let path = from.dir.datafile(name);
        if (name.stream, name.stage) == (Stream::Data, Stage::Sealed)
            && is_unique(name.id)
            && name.id < from.volume.head.datafile
            && matches!(
                verify_whole(&from.media, &path),
                Err(LocalReadError::Damaged { .. })
            )
        {
            let stage = Stage::Pushed;
            from.media
                .rename(&path, &from.dir.datafile(DatafileName { stage, ..name }))
                .map_err(|source| state_file("rename", &path, &source))?;
        }
    }
    Ok(())
}

/// Returns the newest complete checkpoint that is not pushed, or 0 if there is none. Older journals are not needed, and
/// their shards may be deleted: metad may list journals that were released after the backup.
pub(super) fn start(from: &RecoverFrom) -> Result<DatafileId, MountError> {
    let names = local_names(&from.media, &from.dir)?;
    let sealed = |name: &&DatafileName| (name.stream, name.stage) == (Stream::Meta, Stage::Sealed);
    for name in names.iter().rev().filter(sealed) {
        let meta = MetaDatafile {
            id: name.id,
            path: from.dir.datafile(*name),
        };
        // A damaged checkpoint is skipped here; opening the store reports it.
        if let Ok(Some(_)) = checkpoint_in(&from.media, &meta) {
            return Ok(name.id);
        }
    }
    Ok(DatafileId(0))
}
