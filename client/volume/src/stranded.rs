//! Changes that exist only in one state directory, and their report to metad.
//!
//! metad shows the report as the finding `DATA_STRANDED` once the client is no longer the writer. A running mount keeps
//! the report current automatically. The functions here also serve state directories without a mount. All but
//! [`report`] block.

pub(crate) mod exports;
pub(crate) mod queued;

use crate::cluster::Cluster;
use crate::error::MountError;
use crate::lease::host_name;
use crate::state::{ClientFile, StateLock, io};
use crate::store::fenced_data::set_aside;
use crate::store::layout::{Stage, StateDir};
use crate::store::open::local_names;
use crate::unpushed_epochs::kept_aside;
use exports::{ExportNotes, unpushed_in};
use qsfs_disk::media::{DiskMedia, Media};
use qsfs_fs::namespace::{Namespace, WriterTerm};
use qsfs_proto::api::{Mutation, StrandedData};
use qsfs_zstor::id::{ClientId, DatafileId, Epoch, Stream, VolumeId};
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

fn disk() -> Arc<dyn Media> {
    Arc::new(DiskMedia)
}

/// Returns the unpushed datafiles of an epoch: those that were kept aside, or else those that are still in place.
fn unpushed_of(dir: &StateDir, epoch: Epoch) -> Result<BTreeSet<DatafileId>, MountError> {
    let kept = kept_aside(&disk(), dir)?
        .into_iter()
        .find(|kept| kept.epoch == epoch);
    unpushed_in(&kept.map_or_else(|| dir.datafiles(), |kept| kept.dir))
}

/// Whether the changes that are still in place were exported, including those of the `undone` pushes.
pub(crate) fn is_exported_in_place(
    dir: &StateDir,
    epoch: Epoch,
    undone: &BTreeSet<DatafileId>,
) -> Result<bool, MountError> {
    Ok(ExportNotes(dir).covers(epoch, &(undone | &unpushed_in(&dir.datafiles())?)))
}

pub(crate) fn describe(dir: &StateDir, epoch: Epoch, kept_aside: bool) -> StrandedData {
    StrandedData {
        host: host_name(),
        state_dir: dir.root().display().to_string(),
        epoch,
        kept_aside,
    }
}

/// Whether the unpushed changes of an epoch are no longer reported.
#[doc(hidden)]
pub fn is_exported(dir: &StateDir, epoch: Epoch) -> bool {
    unpushed_of(dir, epoch).is_ok_and(|unpushed| ExportNotes(dir).covers(epoch, &unpushed))
}

/// Notes that all unpushed changes of an epoch were exported, so that they are no longer reported.
pub fn note_exported(dir: &StateDir, epoch: Epoch) -> Result<(), MountError> {
    ExportNotes(dir).add(epoch, &unpushed_of(dir, epoch)?)
}

/// Returns the oldest changes that were kept aside and not exported.
pub(crate) fn find_kept_aside(dir: &StateDir) -> Result<Option<StrandedData>, MountError> {
    if let Some(epoch) = ExportNotes(dir).first_left_out()? {
        return Ok(Some(describe(dir, epoch, true)));
    }
    // These belong to no epoch.
    let has_trees = !queued::unexported_trees(dir).is_empty();
    Ok(has_trees.then(|| describe(dir, Epoch::default(), true)))
}

/// Deletes what was kept aside from the epochs that this term covers. Apart from changes that were never answered, it
/// is only a copy of what the volume has.
pub(crate) fn remove_covered(
    media: &Arc<dyn Media>,
    dir: &StateDir,
    term: WriterTerm,
) -> Result<(), MountError> {
    let kept = kept_aside(media, dir)?;
    for kept in kept.iter().filter(|kept| term.covers(kept.epoch)) {
        std::fs::remove_dir_all(&kept.dir).map_err(|error| io("remove", &kept.dir, &error))?;
        // This fails if the changes of other epochs are left.
        let _ = std::fs::remove_dir(dir.aside());
        tracing::info!(epoch = %kept.epoch, "the volume has all changes of this epoch, so their copy is deleted");
    }
    Ok(())
}

/// Whether the next mount of a state directory has changes to push, unless another writer has taken over.
pub fn has_unpushed(dir: &StateDir) -> Result<bool, MountError> {
    let mut names = local_names(&disk(), dir)?.into_iter();
    Ok(
        names.any(|name| name.stream == Stream::Meta && name.stage != Stage::Pushed)
            || queued::has_queue(dir),
    )
}

/// Returns the changes of a state directory that are neither committed nor exported. No mount may be writing to the
/// directory.
pub fn find(dir: &StateDir) -> Result<Option<StrandedData>, MountError> {
    let aside = find_kept_aside(dir)?;
    Ok(match ClientFile::load(dir)? {
        Some(_) if aside.is_none() && queued::has_queue(dir) => Some(queued::describe_queue(dir)),
        Some(file)
            if aside.is_none()
                && has_unpushed(dir)?
                && !is_exported_in_place(dir, file.epoch(), &BTreeSet::new())? =>
        {
            Some(describe(dir, file.epoch(), false))
        }
        _ => aside,
    })
}

/// Moves the unpushed changes of an unmounted state directory aside, as its next mount does after a takeover.
pub fn keep_aside(dir: &StateDir, epoch: Epoch, lock: &StateLock) -> Result<(), MountError> {
    keep_aside_with(dir, epoch, &BTreeSet::new(), lock)
}

/// Like [`keep_aside`], and also moves these datafiles, which were pushed before the volume went back.
#[doc(hidden)]
pub fn keep_aside_with(
    dir: &StateDir,
    epoch: Epoch,
    undone: &BTreeSet<DatafileId>,
    _lock: &StateLock,
) -> Result<(), MountError> {
    // Remove the namespace first, so that an interruption never leaves a namespace without its journals.
    Namespace::reset(&dir.names())?;
    set_aside(&disk(), dir, &format!("epoch-{epoch}"), |name| {
        undone.contains(&name.id)
    })?;
    Ok(())
}

/// Deletes all changes that were kept aside.
pub fn discard(dir: &StateDir) -> Result<(), MountError> {
    let remove = |path: &Path| match std::fs::remove_dir_all(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(io("remove", path, &error)),
        _ => Ok(()),
    };
    remove(&dir.aside())?;
    remove(&dir.exported())
}

/// Whether metad may have a report about this state directory.
pub fn is_reported(dir: &StateDir) -> bool {
    dir.stranded().exists()
}

/// Tells metad which changes exist only in this state directory. Passing `None` withdraws the report.
pub async fn report(
    cluster: &dyn Cluster,
    dir: &StateDir,
    (volume, client): (VolumeId, ClientId),
    data: Option<StrandedData>,
    deadline: Duration,
) -> Result<(), MountError> {
    let note = dir.stranded();
    let ends = data.is_none();
    if !ends && !note.exists() {
        // A failure is ignored, because the report matters more than the note. Without the note, the only harm is that
        // a restarted mount ends the report only if it finds journals that are not pushed.
        let _ = tokio::fs::write(&note, "").await;
    }
    let mutation = Mutation::SetStranded {
        volume,
        client,
        data,
    };
    let sent = cluster.mutate(mutation, deadline).await;
    sent.map_err(MountError::metad("report stranded data"))?;
    if ends {
        let _ = tokio::fs::remove_file(note).await;
    }
    Ok(())
}
