//! Checkpoints: dumps of the namespace in the meta stream, so that recovery does not read the journal from its
//! beginning.
//!
//! ```text
//! rotate (journal J closes, id C is reserved) -> dump of the rows at sequence s >= end of J
//!     -> write C -> rotate data -> close C
//! recovery:  load C, then replay every journal with a higher id; records up to s are skipped
//! ```
//!
//! A checkpoint is a meta datafile with the frames begin(sequence), rows, end(number of row frames). Like any meta
//! datafile it is committed after all data that it refers to. The head's `recover_from` then moves to it.
//!
//! Later journals wait for such a checkpoint. So only a small one, or one that the volume needs, is taken this way. All
//! others are staged, and uploaded in the background (`staged_checkpoint`).
//!
//! A checkpoint replaces the journals, so it is read back first, and must have the sum of the rows that they have made.

use crate::store::LocalStore;
use crate::store::append::{
    KIND_CHECKPOINT_BEGIN, KIND_CHECKPOINT_END, KIND_CHECKPOINT_ROWS, meta_header,
};
use qsfs_disk::datafile::{Datafile, DatafileError, FrameView};
use qsfs_fs::namespace::{DumpCheck, Namespace, NamespaceError};
use qsfs_fs::store_api::StoreError;
use qsfs_zstor::id::DatafileId;

/// No new checkpoint is due until the journals since the last checkpoint have reached this size.
pub const JOURNAL_BYTES_MIN: u64 = 32 << 20;
/// The journals must also be this many times as large as the last checkpoint.
pub const CHECKPOINT_FACTOR: u64 = 4;
/// Once the journals exceed this size, a checkpoint is due as soon as they reach `1 / CHECKPOINT_FACTOR` of the size of
/// the last checkpoint. The reason is that a takeover replays the journals, which is slower than loading a checkpoint.
const LONG_JOURNAL_BYTES: u64 = 256 << 20;
/// No checkpoint is due for the number of journals before there are this many.
pub(crate) const JOURNALS_MIN: u64 = 128;
/// However small a journal is, it costs a record, a local file and some round trips at the start of a mount. That
/// counts as much as this many bytes of a checkpoint.
const JOURNAL_COST_BYTES: u64 = 512 << 10;
/// Replaying a byte of a journal takes about as long as loading this many bytes of a checkpoint.
const REPLAY_COST_FACTOR: u64 = 20;
/// An operation that changes many rows has a short record. Each row counts like this many bytes of a journal.
const ROW_JOURNAL_BYTES: u64 = 12;
/// Journals below this size are replayed within a second.
const QUICK_JOURNAL_BYTES: u64 = 4 << 20;

/// Why no checkpoint was taken. The next seal tries again.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    /// The namespace cannot be dumped.
    #[error("dump the namespace: {0}")]
    Namespace(#[from] NamespaceError),
    /// The file cannot be created.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The file cannot be written.
    #[error("write the checkpoint: {0}")]
    Write(#[from] DatafileError),
}

/// Whether the journals since the last checkpoint have grown enough that a new checkpoint is due.
pub const fn due(journal_bytes: u64, last_checkpoint_bytes: u64) -> bool {
    if journal_bytes >= LONG_JOURNAL_BYTES {
        return journal_bytes >= last_checkpoint_bytes / CHECKPOINT_FACTOR;
    }
    journal_bytes >= JOURNAL_BYTES_MIN
        && journal_bytes >= last_checkpoint_bytes.saturating_mul(CHECKPOINT_FACTOR)
}

/// Whether there are so many journals since the last checkpoint that they cost more than a new one.
pub(crate) fn due_by_count(journals: u64, last_checkpoint_bytes: u64) -> bool {
    journals >= JOURNALS_MIN.max(last_checkpoint_bytes / JOURNAL_COST_BYTES)
}

/// Whether a new mount would spend more time on the journals than on the last checkpoint. That is worth a checkpoint
/// only while the volume is at rest, because further work would outdate it at once.
pub(crate) fn due_at_rest(
    journal_bytes: u64,
    changed_rows: u64,
    last_checkpoint_bytes: u64,
) -> bool {
    journal_bytes.max(changed_rows.saturating_mul(ROW_JOURNAL_BYTES))
        >= QUICK_JOURNAL_BYTES.max(last_checkpoint_bytes / REPLAY_COST_FACTOR)
}

/// Whether a checkpoint would take at most `room_bytes` once it is compressed.
/// It reads no more rows than fit. Blocking.
pub(crate) fn fits(namespace: &Namespace, room_bytes: u64) -> Result<bool, NamespaceError> {
    let mut bytes = 0;
    for batch in namespace.dump()? {
        let batch = batch?;
        let compressed = zstd::bulk::compress(&batch, 1);
        bytes += compressed.map_or(batch.len(), |compressed| compressed.len()) as u64;
        // The rest is for encryption and the headers of pieces.
        if bytes + bytes / 16 > room_bytes {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Abandons the checkpoint on drop, also after a panic, unless the checkpoint was handed to the store. This matters
/// because the store seals no journal while a checkpoint is in progress.
struct Abandon<'a>(Option<&'a LocalStore>);

impl Drop for Abandon<'_> {
    fn drop(&mut self) {
        if let Some(store) = self.0 {
            store.abandon_checkpoint();
        }
    }
}

/// Takes a checkpoint. Blocking. Does not block writes, but no journal is closed meanwhile.
pub fn take(store: &LocalStore, namespace: &Namespace) -> Result<DatafileId, CheckpointError> {
    let id = store.rotate_for_checkpoint();
    let mut unfinished = Abandon(Some(store));
    let file = dump(store, namespace, id)?;
    let barrier = store.rotate_data();
    unfinished.0 = None;
    store.close_checkpoint(id, file, barrier);
    Ok(id)
}

fn dump(
    store: &LocalStore,
    namespace: &Namespace,
    id: DatafileId,
) -> Result<Datafile, CheckpointError> {
    let rows = namespace.dump()?;
    let mut file = store.create_meta(id)?;
    let check = rows.check();
    let written = write(&mut file, rows.sequence(), rows);
    if let Err(error) = written.and_then(|()| read_back(store, id, &file, check)) {
        let path = file.path().to_owned();
        drop(file);
        if let Err(error) = store.media().remove(&path) {
            tracing::warn!(path = %path.display(), %error, "cannot remove an unfinished checkpoint");
        }
        return Err(error);
    }
    Ok(file)
}

pub(super) fn write(
    file: &mut Datafile,
    sequence: u64,
    rows: impl Iterator<Item = Result<Vec<u8>, NamespaceError>>,
) -> Result<(), CheckpointError> {
    file.append(KIND_CHECKPOINT_BEGIN, &[&sequence.to_le_bytes()])?;
    let mut batches = 0_u64;
    for batch in rows {
        file.append(KIND_CHECKPOINT_ROWS, &[&batch?])?;
        batches += 1;
    }
    file.append(KIND_CHECKPOINT_END, &[&batches.to_le_bytes()])?;
    Ok(())
}

pub(super) fn read_back(
    store: &LocalStore,
    id: DatafileId,
    file: &Datafile,
    mut check: DumpCheck,
) -> Result<(), CheckpointError> {
    let mut visit = |frame: FrameView<'_>| {
        if frame.kind == KIND_CHECKPOINT_ROWS {
            check.rows(frame.payload);
        }
    };
    Datafile::inspect(store.media(), file.path(), meta_header(id), &mut visit)?;
    Ok(check.finish()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_is_due_by_bytes_and_by_share() {
        assert!(!due(JOURNAL_BYTES_MIN - 1, 0));
        assert!(due(
            JOURNAL_BYTES_MIN,
            JOURNAL_BYTES_MIN / CHECKPOINT_FACTOR
        ));
        assert!(!due(JOURNAL_BYTES_MIN, JOURNAL_BYTES_MIN));
        assert!(due(LONG_JOURNAL_BYTES, 4 * LONG_JOURNAL_BYTES));
        assert!(!due(LONG_JOURNAL_BYTES, 5 * LONG_JOURNAL_BYTES));
    }

    #[test]
    fn a_volume_at_rest_gets_a_checkpoint_if_its_journals_cost_more_than_the_last_one() {
        assert!(!due_at_rest(QUICK_JOURNAL_BYTES - 1, 1_000, 0));
        assert!(due_at_rest(127 << 20, 0, 45 << 20));
        assert!(!due_at_rest(10 << 20, 0, 214 << 20));
        // The removal of a large snapshot.
        assert!(due_at_rest(100_000, 4_000_000, 214 << 20));
    }

    #[test]
    fn a_large_checkpoint_is_repeated_after_more_journals() {
        assert!(!due_by_count(JOURNALS_MIN - 1, 0));
        assert!(due_by_count(JOURNALS_MIN, 1 << 20));
        assert!(!due_by_count(2_047, 1 << 30));
        assert!(due_by_count(2_048, 1 << 30));
    }
}
