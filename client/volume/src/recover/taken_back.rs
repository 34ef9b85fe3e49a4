//! Recovery after the cluster was restored from a backup: datafiles marked as pushed may have no record any more.

use super::replay::{MetaDatafile, checkpoint_in};
use super::{RecoverFrom, state_file};
use crate::cluster::Cluster;
use crate::error::MountError;
use crate::state::ClientFile;
use crate::store::handles::LocalReadError;
use crate::store::ids::is_unique;
use crate::store::layout::{DatafileName, Stage, StateDir};
use crate::store::open::local_names;
use crate::store::unrecorded::verify_whole;
use qsfs_disk::media::Media;
use qsfs_proto::api::MetadError;
use qsfs_zstor::id::{DatafileId, Epoch, Stream, VolumeId};
use qsfs_zstor::record::EncodingRecord;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::task::block_in_place;

/// Returns the local datafiles that count as pushed, and that the volume lacks. `recover_from` is of its head.
pub(crate) fn lacking(
    mut names: Vec<DatafileName>,
    recover_from: DatafileId,
    has_record: impl Fn(&DatafileName) -> bool,
) -> Vec<DatafileName> {
    let is_old = |name: &DatafileName| name.stream == Stream::Meta && name.id < recover_from;
    // The local history then leads through the checkpoint, whether or not this machine has seen its commit.
    let has_passed_checkpoint =
        (names.iter()).any(|name| name.stream == Stream::Meta && !is_old(name) && has_record(name));
    names.retain(|name| {
        name.stage == Stage::Pushed && !has_record(name) && !(has_passed_checkpoint && is_old(name))
    });
    names
}

/// Like [`lacking`], where only the records from an epoch up to `last_epoch` count.
fn without_record(
    names: Vec<DatafileName>,
    (recover_from, records): (DatafileId, &[EncodingRecord]),
    last_epoch: Epoch,
) -> Vec<DatafileName> {
    let ours: BTreeMap<DatafileId, Stream> = records
        .iter()
        .filter(|record| record.epoch <= last_epoch)
        .map(|record| (record.datafile, record.stream))
        .collect();
    lacking(names, recover_from, |name| {
        ours.get(&name.id) == Some(&name.stream)
    })
}

/// Returns the datafiles that the writer of this state directory has pushed, and that the volume lacks because it has
/// gone back since. Their local copies may be the last ones. The state directory is not changed, and may be in use.
pub async fn undone_pushes(
    cluster: &dyn Cluster,
    media: &Arc<dyn Media>,
    dir: &StateDir,
    volume: VolumeId,
) -> Result<BTreeSet<DatafileId>, MountError> {
    let file = block_in_place(|| ClientFile::load(dir))?;
    // The journals of a follower are those of another writer.
    let Some(file) = file.filter(|_| !media.exists(&dir.followed())) else {
        return Ok(BTreeSet::new());
    };
    let known = file.epoch();
    let names = block_in_place(|| local_names(media, dir))?;
    let is_restored = || cluster.began_anew() > file.began_anew();
    let ask = async {
        let found = match cluster.volume_by_id(volume).await {
            // The volume is newer than the state from which the cluster has started again.
            Err(MetadError::NoSuchVolume(_)) => return Ok(is_restored().then(Default::default)),
            found => found?,
        };
        let breaks = cluster.breaks(volume).await?;
        let has_gone_back =
            is_restored() || breaks.is_recreated_since(known) || breaks.has_set_aside_since(known);
        if !has_gone_back {
            return Ok(None);
        }
        let ids = Vec::from_iter(names.iter().map(|name| name.id));
        let records = cluster.records(volume, &ids).await?;
        Ok::<_, MetadError>(Some((found.head.recover_from, records)))
    };
    let records = ask.await.map_err(MountError::metad(
        "compare the state directory with the volume",
    ))?;
    Ok(
        records.map_or_else(BTreeSet::new, |(recover_from, records)| {
            let undone = without_record(names, (recover_from, &records), known);
            undone.iter().map(|name| name.id).collect()
        }),
    )
}

/// Marks pushed datafiles without a record as sealed, durably, and returns their number. These datafiles are then
/// pushed again, or set aside if another writer took over. `last_epoch` is the newest epoch under which the local state
/// was complete. Blocking.
pub fn take_back(
    media: &Arc<dyn Media>,
    dir: &StateDir,
    records: &[EncodingRecord],
    last_epoch: Epoch,
) -> Result<usize, MountError> {
    take_back_from(media, dir, (DatafileId(0), records), last_epoch)
}

/// Like [`take_back`], but leaves out the journals that the checkpoint with this id has replaced.
pub(crate) fn take_back_from(
    media: &Arc<dyn Media>,
    dir: &StateDir,
    known: (DatafileId, &[EncodingRecord]),
    last_epoch: Epoch,
) -> Result<usize, MountError> {
    let mut count = 0;
    for name in without_record(local_names(media, dir)?, known, last_epoch) {
        let from = dir.datafile(name);
        let sealed = DatafileName {
            stage: Stage::Sealed,
            ..name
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
