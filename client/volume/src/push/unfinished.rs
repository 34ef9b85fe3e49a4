//! Gives back the space of pushes that were never committed. On a full volume, the next attempt needs that space.
//!
//! ```text
//! note in the state directory -> store shards -> commit -> remove the note
//!                                     | the push fails, or the process ends
//!                                     v
//!                        the next try asks metad to delete the noted shards
//! ```
//!
//! metad never deletes a stripe that it has committed, so a wrong note does no harm. Neither does a missing note:
//! agents delete shards without a record after a day. That is why notes are not synced.

use super::COMMIT_DEADLINE;
use super::transfer::TransferContext;
use crate::cluster::may_lack_records;
use crate::store::LocalStore;
use crate::store::layout::Stage;
use qsfs_proto::api::{MetadError, Mutation};
use qsfs_zstor::id::DatafileId;
use qsfs_zstor::record::EncodingRecord;
use std::io;
use std::path::PathBuf;

fn path(store: &LocalStore, datafile: DatafileId) -> PathBuf {
    store.dir().pushing().join(format!("{:016x}", datafile.0))
}

/// Writes the placements that a push of this datafile has tried to a note in the state directory. A failure is only
/// logged.
pub(super) async fn note(store: &LocalStore, datafile: DatafileId, tried: &[EncodingRecord]) {
    let path = path(store, datafile);
    let write = async {
        tokio::fs::create_dir_all(store.dir().pushing()).await?;
        tokio::fs::write(&path, serde_json::to_vec(tried)?).await
    };
    if let Err(error) = write.await {
        tracing::warn!(
            path = %path.display(), %error,
            "cannot note where shards are stored; if this push does not finish, they keep their space for a day"
        );
    }
}

/// Returns the placements in the note about a datafile.
pub(super) async fn tried(store: &LocalStore, datafile: DatafileId) -> Vec<EncodingRecord> {
    let noted = tokio::fs::read(path(store, datafile)).await;
    serde_json::from_slice(&noted.unwrap_or_default()).unwrap_or_default()
}

/// Asks metad to delete what an earlier push of this datafile has stored. Fails if metad does not answer.
pub(super) async fn abandon_earlier(
    context: &TransferContext,
    datafile: DatafileId,
) -> Result<(), MetadError> {
    let records = tried(&context.store, datafile).await;
    if records.is_empty() || may_lack_records(context.cluster.as_ref()) {
        return Ok(());
    }
    let abandon = Mutation::AbandonStripes {
        volume: context.volume,
        epoch: context.epoch.get(),
        records,
    };
    match context.cluster.mutate(abandon, COMMIT_DEADLINE).await {
        Ok(_) => {}
        Err(error @ (MetadError::NoQuorum(_) | MetadError::Unreachable(_))) => return Err(error),
        Err(error) => {
            tracing::info!(%error, "shards that were never committed keep their space for a day")
        }
    }
    note(&context.store, datafile, &[]).await;
    Ok(())
}

/// Removes the notes about committed datafiles. Blocking.
pub(super) fn forget(store: &LocalStore, datafiles: &[DatafileId]) {
    for datafile in datafiles {
        remove(path(store, *datafile));
    }
}

/// Removes the notes about datafiles that are committed or no longer local. Blocking.
pub(crate) fn forget_others(store: &LocalStore) {
    let notes = std::fs::read_dir(store.dir().pushing());
    for note in notes.into_iter().flatten().flatten() {
        let name = note.file_name();
        let id = name
            .to_str()
            .and_then(|name| u64::from_str_radix(name, 16).ok());
        let file = id.and_then(|id| store.catalog().get(DatafileId(id)));
        let is_staged =
            id.is_some_and(|id| store.media().exists(&store.dir().part(DatafileId(id))));
        if !is_staged && file.is_none_or(|file| file.name.stage == Stage::Pushed) {
            remove(note.path());
        }
    }
}

pub(super) fn remove(path: PathBuf) {
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(path = %path.display(), %error, "cannot remove the note about a push");
        }
        _ => {}
    }
}
