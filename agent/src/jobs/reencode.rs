//! Encodes a stored object in another geometry, without its key.
//!
//! The data shards are made from the nearest `k` shards, written to a temporary file and checked against the hashes of
//! the record. Every row of the new stripe is then computed from that file, and the pieces for this agent's backends
//! are stored. They count only if they have the checksum of what was written to the file. The file is kept for a while:
//! if this agent or another one fails, the next attempt fetches only the rows that are missing.

use super::runs::store_run;
use super::source_shards::{RowPayloads, SourceShards, TooFewSources, present};
use super::{JobLimits, WINDOW_ROWS_MAX};
use crate::backends::store::{BackendStoreError, BackendStores};
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use qsfs_disk::memory_errors;
use qsfs_proto::api::AgentReport;
use qsfs_zstor::codec::{MemoryError, RebuildError, ShardRebuilder, Stripe, StripeError};
use qsfs_zstor::id::{BackendId, ShardHash};
use qsfs_zstor::internal::{PieceSums, ProvenEncoder};
use qsfs_zstor::piece::{PIECE_HEADER_BYTES, verify_piece};
use qsfs_zstor::record::EncodingRecord;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::{JoinError, spawn_blocking};
use tokio::time::Instant;

/// Time for which the file of an object waits for another attempt.
const KEEP_FOR: Duration = Duration::from_secs(600);
/// The bytes of new pieces that are stored at once, on all backends of this agent together. They take the memory of
/// rebuilds, because metad orders no re-encoding while shards are rebuilt.
const RUN_BYTES: usize = 48 << 20;

/// Why an object was not re-encoded. The text is reported to metad.
#[derive(Debug, thiserror::Error)]
enum ReencodeError {
    #[error("backend {0} is not open")]
    NotOpen(BackendId),
    #[error(transparent)]
    Record(#[from] StripeError),
    #[error(transparent)]
    Sources(#[from] TooFewSources),
    #[error(transparent)]
    Rebuild(#[from] RebuildError),
    #[error(transparent)]
    Spool(#[from] io::Error),
    #[error(transparent)]
    Store(#[from] BackendStoreError),
    #[error(transparent)]
    Aborted(#[from] JoinError),
    #[error("{0}; test the memory and the system disk of this agent")]
    Memory(#[from] MemoryError),
}

/// The rows of an object that were fetched so far.
struct Spool {
    stripe: Stripe,
    file: File,
    /// The number of rows in the file, and one rebuilder per data shard, which has processed these rows.
    rows: Mutex<(u32, Vec<ShardRebuilder>)>,
    sums: Mutex<PieceSums>,
}

impl Spool {
    fn append(&self, row: u32, payloads: &RowPayloads) -> Result<(), ReencodeError> {
        let (written, rebuilders) = &mut *self.rows.lock();
        // An attempt that was aborted may still have written this row.
        if row < *written {
            return Ok(());
        }
        let present = present(payloads);
        for (shard, rebuilder) in rebuilders.iter_mut().enumerate() {
            let piece = rebuilder.rebuild_row(row, &present)?;
            let payload = &piece.value[PIECE_HEADER_BYTES..];
            let (offset, sum) = PieceSums::measure(&self.stripe, shard, row, payload);
            // The hash vouches for the sum only if it is checked after the sum exists.
            verify_piece(&piece.value).map_err(|_| MemoryError::Object)?;
            self.sums.lock().add((offset, sum))?;
            self.file.write_all_at(payload, offset)?;
        }
        *written = row + 1;
        Ok(())
    }
}

/// Carries out orders to re-encode, one at a time.
pub(super) struct ObjectReencoder {
    stores: Arc<BackendStores>,
    spool_dir: PathBuf,
    /// The spool of the last order, and when it was last in use.
    kept: Mutex<Option<(Arc<Spool>, Instant)>>,
}

impl ObjectReencoder {
    pub(super) fn new(stores: Arc<BackendStores>, spool_dir: PathBuf) -> Self {
        Self {
            stores,
            spool_dir,
            kept: Mutex::default(),
        }
    }

    /// Carries out the order, and returns the answer to it.
    pub(super) async fn run(&self, from: &EncodingRecord, to: &EncodingRecord) -> AgentReport {
        let attempt = || async {
            let stored =
                async { store_shards(&self.stores, to, &self.fetch(from).await?).await }.await;
            if let Err(ReencodeError::Memory(error)) = &stored {
                memory_errors::note(error);
                self.kept.lock().take();
            }
            stored
        };
        let stored = match attempt().await {
            Err(ReencodeError::Memory(_)) => attempt().await,
            stored => stored,
        };
        let (hashes, error) = match stored {
            Ok(hashes) => (hashes, None),
            Err(error) => (Vec::new(), Some(error.to_string())),
        };
        AgentReport::Reencoded {
            salt: to.salt,
            hashes,
            error,
        }
    }

    /// Frees the file if no attempt has used it for a while.
    pub(super) fn tidy_up(&self) {
        self.kept.lock().take_if(|(spool, used)| {
            if Arc::strong_count(spool) > 1 {
                *used = Instant::now();
            }
            used.elapsed() > KEEP_FOR
        });
    }

    /// The spool of the last attempt if that was for the same stripe, otherwise an empty one.
    fn spool(&self, record: &EncodingRecord, stripe: Stripe) -> Result<Arc<Spool>, ReencodeError> {
        let kept = self.kept.lock().take();
        let spool = match kept.filter(|(spool, _)| spool.stripe == stripe) {
            Some((spool, _)) => spool,
            None => {
                let shards = 0..u32::try_from(record.geometry.data()).expect("at most SHARDS_MAX");
                let rebuilders = shards.map(|shard| ShardRebuilder::new(record, shard));
                Arc::new(Spool {
                    stripe,
                    file: tempfile::tempfile_in(&self.spool_dir)?,
                    rows: Mutex::new((0, rebuilders.collect::<Result<_, _>>()?)),
                    sums: Mutex::default(),
                })
            }
        };
        *self.kept.lock() = Some((Arc::clone(&spool), Instant::now()));
        Ok(spool)
    }

    /// Returns the complete and verified object.
    async fn fetch(&self, record: &EncodingRecord) -> Result<Arc<Spool>, ReencodeError> {
        let stripe = Stripe::of(record)?;
        let sources = &SourceShards::new(record, stripe, None, &self.stores);
        let row_bytes = record.geometry.data() as u64 * u64::from(record.piece_bytes);
        let window =
            (JobLimits::default().job_bytes_max / row_bytes).clamp(1, WINDOW_ROWS_MAX.into());
        loop {
            let spool = self.spool(record, stripe)?;
            let written = spool.rows.lock().0;
            let mut rows = stream::iter(written..stripe.layout().pieces_per_shard())
                .map(|row| async move { (row, sources.fetch_row(row).await) })
                .buffered(usize::try_from(window).expect("at most WINDOW_ROWS_MAX"));
            while let Some((row, payloads)) = rows.next().await {
                let spool = Arc::clone(&spool);
                let payloads = payloads?;
                spawn_blocking(move || spool.append(row, &payloads)).await??;
            }
            let verified = spool
                .rows
                .lock()
                .1
                .iter()
                .try_for_each(ShardRebuilder::verify);
            let Err(error) = verified else {
                return Ok(spool);
            };
            self.kept.lock().take();
            if !sources.distrust() {
                return Err(error.into());
            }
        }
    }
}

async fn store_shards(
    stores: &BackendStores,
    record: &EncodingRecord,
    spool: &Arc<Spool>,
) -> Result<Vec<ShardHash>, ReencodeError> {
    let sum = spool.sums.lock().total();
    let encoder = Arc::new(ProvenEncoder::new(Stripe::of(record)?, sum));
    // Use metad's list of backends, not the open backends: metad expects this agent to store the shards of every
    // backend that is listed for it, even if an interrupted attach has not opened that backend.
    let listed = stores.listed();
    let agent = listed
        .iter()
        .find(|backend| stores.own(backend.id).is_some())
        .map(|backend| backend.agent);
    let is_elsewhere = |id| {
        agent.is_some()
            && listed
                .iter()
                .any(|backend| backend.id == id && Some(backend.agent) != agent)
    };
    let targets: Vec<_> = record
        .shards
        .iter()
        .map(|shard| stores.own(shard.backend))
        .collect();
    for (shard, target) in record.shards.iter().zip(&targets) {
        if target.is_none() && !is_elsewhere(shard.backend) {
            return Err(ReencodeError::NotOpen(shard.backend));
        }
    }
    let mut run = Vec::new();
    for row in 0..encoder.rows() {
        stores.traffic.heal.pass().await;
        let encoder = Arc::clone(&encoder);
        let spool = Arc::clone(spool);
        let encode = move || {
            let read = |offset, buffer: &mut [u8]| {
                spool
                    .file
                    .read_exact_at(buffer, offset)
                    .map_err(ReencodeError::from)
            };
            encoder.encode_pieces(row, |_| true, read)
        };
        for (piece, target) in spawn_blocking(encode).await??.into_iter().zip(&targets) {
            run.extend(target.as_deref().map(|store| (store, piece)));
        }
        if run.len() * record.piece_bytes as usize >= RUN_BYTES {
            store_run(std::mem::take(&mut run)).await?;
        }
    }
    store_run(run).await?;
    if encoder.has_recomputed_parity() {
        memory_errors::note(&MemoryError::Parity);
    }
    Ok(encoder.finish(&Stripe::of(record)?)?)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;
    use crate::testing::Bench;
    use qsfs_zstor::id::Salt;

    #[tokio::test]
    async fn a_second_attempt_fetches_only_the_missing_rows_and_local_parity_replaces_distant_data()
    {
        let bench = Bench::at_locations("aabbb", 4);
        let from = bench.commit(1, "2+1", 400_000).await;
        let geometry = "3+1".parse().unwrap();
        let new = Stripe::of(&from)
            .unwrap()
            .reencoded(geometry, Salt::from_bytes([9; 16]))
            .unwrap();
        let unknown = [ShardHash::from_bytes([0; 32]); 4];
        let to = new.record(&unknown, &[0, 1, 3, 4].map(BackendId)).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let reencoder = ObjectReencoder::new(Arc::clone(&bench.stores), dir.path().to_owned());
        for (serves_max, succeeds) in [(Some(5), false), (None, true), (None, true)] {
            for backend in &bench.backends[..2] {
                *backend.serves_max.lock() = serves_max;
            }
            let report = reencoder.run(&from, &to).await;
            let succeeded = matches!(report, AgentReport::Reencoded { error: None, .. });
            assert_eq!(succeeded, succeeds, "{report:?}");
        }
        assert_eq!(bench.served(0..2), bench.backends[0].len());
        assert_eq!(bench.backends[4].len(), new.shard_keys(3).count());
    }

    /// A bit that flipped in the temporary file got into all new shards, and the former shards were deleted.
    #[tokio::test]
    async fn a_damaged_temporary_file_is_fetched_again() {
        let bench = Bench::at_locations("aabbb", 4);
        let from = bench.commit(1, "2+1", 400_000).await;
        let new = Stripe::of(&from).unwrap();
        let new = new
            .reencoded("3+1".parse().unwrap(), Salt::from_bytes([9; 16]))
            .unwrap();
        let unknown = [ShardHash::from_bytes([0; 32]); 4];
        let to = new.record(&unknown, &[0, 1, 3, 4].map(BackendId)).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let reencoder = ObjectReencoder::new(Arc::clone(&bench.stores), dir.path().to_owned());
        let right = reencoder.run(&from, &to).await;
        assert!(matches!(right, AgentReport::Reencoded { error: None, .. }));
        let spool = reencoder.fetch(&from).await.unwrap();
        let mut byte = [0];
        spool.file.read_exact_at(&mut byte, 1_000).unwrap();
        spool.file.write_all_at(&[byte[0] ^ 1], 1_000).unwrap();
        assert_eq!(reencoder.run(&from, &to).await, right);
        assert!(memory_errors::newest().is_some());
    }
}
