//! Stores the pieces of repairs in long *runs*.
//!
//! A spinning disk loses 30 ms or more with each sync, and pieces that reach a backend together share a sync. They also
//! lie next to each other, so a later reader of the shard does not pass over the pieces of other repairs.

use crate::backends::store::{BackendStore, BackendStoreError};
use qsfs_disk::memory_errors;
use qsfs_zstor::codec::{EncodedPiece, MemoryError};
use qsfs_zstor::internal::is_damaged_piece;
use qsfs_zstor::record::EncodingRecord;
use std::time::Duration;

/// The pieces of a shard of a datafile of the default size, with four data shards.
const RUN_PIECES_MAX: u64 = 33;
/// A rebuild stores its pieces after this time at the latest, so that a slow link need not carry much again after a
/// restart.
pub(super) const RUN_WAIT_MAX: Duration = Duration::from_secs(5);

/// The number of pieces in each shard of a record.
pub(super) fn pieces_per_shard(record: &EncodingRecord) -> u64 {
    let piece_bytes = u64::from(record.piece_bytes).max(1);
    record.shard_bytes.div_ceil(piece_bytes).max(1)
}

/// The number of pieces that a rebuild of this record collects before it stores them.
pub(super) fn run_pieces(record: &EncodingRecord) -> u64 {
    pieces_per_shard(record).min(RUN_PIECES_MAX)
}

/// Hands all pieces to their backends at once, shard by shard. On success, they are durable and verified.
pub(super) async fn store_run(
    mut run: Vec<(&dyn BackendStore, EncodedPiece)>,
) -> Result<(), BackendStoreError> {
    run.sort_by_key(|(_, piece)| piece.header.shard());
    let writes = run.into_iter().map(|(store, piece)| async move {
        let key = piece.header.key().to_bytes();
        store.set(&key, piece.value.clone()).await?;
        // A check after the write covers the whole wait for it.
        if is_damaged_piece(&key, &piece.value) {
            memory_errors::note(&MemoryError::Piece);
            return Err(BackendStoreError::Unavailable(
                MemoryError::Piece.to_string(),
            ));
        }
        Ok(())
    });
    // Wait for all writes even if one fails, so that none arrives after the clean-up.
    let outcomes = futures::future::join_all(writes.collect::<Vec<_>>()).await;
    outcomes.into_iter().collect()
}
