//! Rebuilds the namespace of a running writer from its checkpoint and journals, after rows have changed in memory.
//!
//! Programs go on during the replay. Their changes wait only while the new rows replace the damaged ones.

use super::replay::{MetaDatafile, load_checkpoint, metas, visit};
use crate::error::MountError;
use crate::store::LocalStore;
use crate::store::append::KIND_RECORD;
use qsfs_fs::namespace::{Namespace, NamespaceError};
use qsfs_zstor::id::DatafileId;

const KEPT_ROWS: &str = "a name, an attribute or a part of a file changed and could not be repaired, so run \
                         `qsfs fsck` and compare the volume with a mirror";

/// Repairs the namespace. Blocking. No checkpoint may be taken meanwhile.
pub(crate) fn repair_namespace(
    store: &LocalStore,
    namespace: &Namespace,
    recover_from: DatafileId,
) -> Result<(), MountError> {
    let dir = store.dir().rebuilt_names();
    Namespace::reset(&dir)?;
    let rebuilt = rebuild(store, namespace, &Namespace::open(&dir)?, recover_from);
    Namespace::reset(&dir)?;
    match rebuilt {
        Err(MountError::Namespace(
            error @ (NamespaceError::Replay { .. } | NamespaceError::Gap { .. }),
        )) => {
            tracing::error!(%error, "the journal cannot be replayed, so the namespace is kept as it is");
            qsfs_disk::memory_errors::note(&KEPT_ROWS);
            Ok(namespace.accept_rows()?)
        }
        rebuilt => rebuilt,
    }
}

fn rebuild(
    store: &LocalStore,
    namespace: &Namespace,
    good: &Namespace,
    recover_from: DatafileId,
) -> Result<(), MountError> {
    let checkpoint = load_checkpoint(store.media(), good, &metas(store, recover_from))?;
    let next = replay_from(
        store,
        good,
        checkpoint.map_or(recover_from, DatafileId::next),
    )?;
    namespace.repair_from(good, || replay_from(store, good, next).map(drop))
}

/// Replays the journals from an id on, also the open ones. Returns the id after the last sealed one.
fn replay_from(
    store: &LocalStore,
    namespace: &Namespace,
    mut next: DatafileId,
) -> Result<DatafileId, MountError> {
    // The open journals are listed first, so that one which is sealed meanwhile is not missed.
    let mut open = store.open_journals();
    open.sort_by_key(|reader| reader.header().id);
    let replay = |file: &MetaDatafile| {
        visit(store.media(), file, |frame| match frame.kind {
            KIND_RECORD => namespace.replay(frame.payload).map(drop),
            _ => Ok(()),
        })
    };
    for file in metas(store, next) {
        // A push renames the file, and the journals before it may have taken minutes.
        replay(&file).or_else(|error| {
            let path = store.catalog().get(file.id).map(|now| store.path_of(&now));
            match path.filter(|path| *path != file.path) {
                Some(path) => replay(&MetaDatafile { id: file.id, path }),
                None => Err(error),
            }
        })?;
        next = file.id.next();
    }
    for reader in open {
        for frame in reader.frames(0) {
            let frame = frame.map_err(|error| MountError::Meta {
                datafile: reader.header().id,
                reason: error.to_string(),
            })?;
            if frame.kind == KIND_RECORD {
                namespace.replay(&frame.payload)?;
            }
        }
    }
    Ok(next)
}
