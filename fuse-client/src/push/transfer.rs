//! Transfer: encodes one datafile, places its `k + m` shards and stores them on the backends.
//!
//! Rows of pieces are encoded in parallel and sent to all backends at once, with a limit on the bytes in memory. When a backend fails, another
//! one is chosen for its shard, which is stored again from the spool; the other shards are kept. A transfer succeeds only if every piece was
//! acknowledged as durable.
//!
//! Copies that compaction has made are not at risk. While programs use the mount, they are pushed piece by piece with pauses, unless
//! something waits for them.

use super::encode::{EncodeError, encode_paced};
use super::saved_records::SavedRecords;
use super::spool::Spool;
use super::unfinished;
use crate::backends::Backends;
use crate::cluster::Cluster;
use crate::compaction::pause_after;
use crate::lease::HeldEpoch;
use crate::space_check::{VolumeSpace, volume_space};
use crate::store::LocalStore;
use crate::store::catalog::LocalFile;
use futures::stream::{self, StreamExt};
use parking_lot::Mutex;
use qsfs_proto::api::MetadError;
use qsfs_zdb::client::ClientError;
use qsfs_zstor::codec::{
    EncodedPiece, ObjectIds, PIECE_BYTES, ShardHashes, Stripe, StripeEncoder, StripeError,
};
use qsfs_zstor::id::{BackendId, Salt, ShardHash, VolumeId};
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::placement::{Placement, choose};
use qsfs_zstor::policy::Policy;
use qsfs_zstor::record::EncodingRecord;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tracing::{Instrument, Span};

/// Most bytes of pieces that one transfer has in memory.
pub const ROW_BYTES_MAX: usize = 24 << 20;
/// Most placements that one transfer tries.
pub const PLACEMENTS_MAX: usize = 4;
/// Attempts to store a piece on one backend.
const PIECE_TRIES: usize = 2;
/// A paced step that takes longer waits for a distant or dead backend, and the next one begins.
const TURN_MAX: Duration = Duration::from_millis(20);

/// Why a transfer failed. It is retried later.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// The datafile cannot be encoded.
    #[error("encode: {0}")]
    Encode(#[from] EncodeError),
    /// The stripe cannot be laid out.
    #[error("lay out the stripe: {0}")]
    Stripe(#[from] StripeError),
    /// No placement exists.
    #[error("no placement: {0}")]
    Placement(String),
    /// metad refused or did not answer.
    #[error(transparent)]
    Metad(#[from] MetadError),
    /// Backends failed in every placement that was tried.
    #[error("store shards: {0}")]
    Backends(String),
    /// The spool cannot be read back.
    #[error("read the spool: {0}")]
    Spool(#[source] std::io::Error),
    /// A worker thread panicked.
    #[error("encoding thread failed: {0}")]
    Thread(#[from] tokio::task::JoinError),
}

/// A stripe whose shards are all durable.
#[derive(Debug, Clone)]
pub struct StoredStripe {
    /// The record to commit.
    pub record: EncodingRecord,
    /// Whether the placement meets the policy.
    pub full_policy: bool,
    /// What the placement lacks if it does not.
    pub missing: String,
}

/// What all transfers of a mount share.
#[derive(Clone)]
pub struct TransferContext {
    /// The local store.
    pub store: Arc<LocalStore>,
    /// metad.
    pub cluster: Arc<dyn Cluster>,
    /// Backends.
    pub backends: Arc<Backends>,
    /// Volume.
    pub volume: VolumeId,
    /// Its present policy.
    pub policy: Arc<Mutex<Policy>>,
    /// Its present key.
    pub key: Arc<Mutex<VolumeKey>>,
    /// Epoch held.
    pub epoch: HeldEpoch,
    /// Saved records of committed datafiles.
    pub saved_records: Arc<SavedRecords>,
    /// Plaintext bytes whose shards were stored since the mount began, for progress.
    pub stored_bytes: Arc<AtomicU64>,
}

impl TransferContext {
    /// The policy of the volume now.
    pub fn policy(&self) -> Policy {
        *self.policy.lock()
    }

    /// Whether the push of this datafile may take its time now.
    fn may_pause(&self, file: &LocalFile) -> bool {
        let space = || volume_space(&self.backends, &self.store, self.policy().geometry);
        file.copies
            && self.store.is_in_use()
            && self.store.queued_bytes() == 0
            && !space().is_some_and(VolumeSpace::is_low)
    }
}

/// Encodes a datafile and stores its shards durably. Calls `encoded` when the object is encoded.
pub async fn transfer(
    context: &TransferContext,
    file: &Arc<LocalFile>,
    encoded: impl FnOnce() + Send,
) -> Result<StoredStripe, TransferError> {
    unfinished::abandon_earlier(context, file.name.id).await?;
    let ids = ObjectIds {
        volume: context.volume,
        stream: file.name.stream,
        datafile: file.name.id,
        epoch: context.epoch.get(),
        salt: Salt::random(&mut rand::rng()),
    };
    let (header, spool) = {
        let (context, file) = (context.clone(), Arc::clone(file));
        let span = Span::current();
        let encode = move || {
            let key = context.key.lock().clone();
            let may_pause = || context.may_pause(&file);
            span.in_scope(|| encode_paced(&context.store, &file, &key, &ids, &may_pause))
        };
        tokio::task::spawn_blocking(encode).await??
    };
    encoded();
    let policy = context.policy();
    let stripe = Stripe::of_object(&header, policy.geometry, PIECE_BYTES)?;
    drop(header);
    let upload = Upload {
        context,
        policy,
        file,
        turn: tokio::sync::Mutex::default(),
        stripe,
        encoder: Arc::new(StripeEncoder::new(stripe)),
        spool: Arc::new(spool),
        hashes: Mutex::new(ShardHashes::new(&stripe)),
        reached_backend: AtomicBool::new(false),
    };
    let stored = upload.run().await;
    if !upload.reached_backend.into_inner() {
        // There is nothing to delete. During an outage, every try would leave tombstones.
        unfinished::note(&context.store, file.name.id, &[]).await;
    }
    stored
}

struct Upload<'a> {
    context: &'a TransferContext,
    /// The policy when the stripe was made.
    policy: Policy,
    file: &'a LocalFile,
    /// Held by the step that runs while the push takes its time.
    turn: tokio::sync::Mutex<()>,
    stripe: Stripe,
    encoder: Arc<StripeEncoder>,
    spool: Arc<Spool>,
    hashes: Mutex<ShardHashes>,
    /// Whether a piece was stored.
    reached_backend: AtomicBool,
}

impl Upload<'_> {
    async fn run(&self) -> Result<StoredStripe, TransferError> {
        let total = self.stripe.layout().geometry().total();
        let mut kept: Vec<Option<BackendId>> = vec![None; total];
        let mut unfit = BTreeSet::new();
        let mut last_error = String::new();
        let (mut tried, no_hashes) = (Vec::new(), vec![ShardHash::from_bytes([0; 32]); total]);
        for _ in 0..PLACEMENTS_MAX {
            let placement = match self.place(&kept, &unfit).await {
                Ok(placement) => placement,
                Err(TransferError::Placement(missing)) if !last_error.is_empty() => {
                    return Err(TransferError::Backends(format!("{last_error}; {missing}")));
                }
                Err(error) => return Err(error),
            };
            let wanted: Vec<Option<BackendId>> = placement
                .backends
                .iter()
                .zip(&kept)
                .map(|(backend, kept)| if kept.is_some() { None } else { Some(*backend) })
                .collect();
            tried.push(self.stripe.record(&no_hashes, &placement.backends)?);
            unfinished::note(&self.context.store, tried[0].datafile, &tried).await;
            let failed = self.store_shards(&wanted).await?;
            if failed.is_empty() {
                return self.finish(&placement, &last_error);
            }
            for (shard, backend) in placement.backends.iter().enumerate() {
                if let Some(error) = failed.get(&shard) {
                    unfit.insert(*backend);
                    last_error = error.to_string();
                    tracing::warn!(
                        shard, %backend, %error,
                        "a shard could not be stored; another backend is chosen for it"
                    );
                } else {
                    kept[shard] = Some(*backend);
                }
            }
        }
        Err(TransferError::Backends(last_error))
    }

    fn finish(
        &self,
        placement: &Placement,
        last_error: &str,
    ) -> Result<StoredStripe, TransferError> {
        let hashes = self.hashes.lock().all();
        let hashes = hashes.expect("every row was encoded at least once");
        let record = self.stripe.record(&hashes, &placement.backends)?;
        let full_policy = placement.full_policy;
        // With the last error, which names the address that could not be reached.
        let missing = match last_error {
            _ if full_policy => String::new(),
            "" => placement.missing.clone(),
            error => format!("{} ({error})", placement.missing),
        };
        Ok(StoredStripe {
            record,
            full_policy,
            missing,
        })
    }

    /// The placement that metad chose, unless one of its backends failed for this client: then the client chooses.
    async fn place(
        &self,
        kept: &[Option<BackendId>],
        unfit: &BTreeSet<BackendId>,
    ) -> Result<Placement, TransferError> {
        let context = self.context;
        let shard_bytes = self.stripe.layout().stored_shard_bytes();
        let mut without = context.backends.unfit();
        if kept.iter().all(Option::is_none) {
            let answer = context
                .cluster
                .placement(context.volume, shard_bytes)
                .await?;
            // metad may already place for a newer policy.
            if answer.backends.len() == kept.len()
                && !answer
                    .backends
                    .iter()
                    .any(|backend| without.contains(backend) || unfit.contains(backend))
            {
                let (backends, full_policy, missing) =
                    (answer.backends, answer.full_policy, answer.missing);
                return Ok(Placement {
                    backends,
                    full_policy,
                    missing,
                });
            }
        }
        context.backends.refresh(Duration::from_secs(1)).await?;
        without.extend(unfit);
        let choose_without = |without: &BTreeSet<BackendId>| {
            let candidates = context.backends.candidates(without);
            choose(
                &self.policy,
                self.policy.geometry,
                shard_bytes,
                &candidates,
                kept,
            )
        };
        choose_without(&without)
            // Rather than nothing, backends that failed earlier, but not those that failed in this transfer.
            .or_else(|_| choose_without(unfit))
            .map_err(|unplaceable| TransferError::Placement(unplaceable.missing))
    }

    /// Stores all pieces of the wanted shards. Returns the shards that failed.
    async fn store_shards(
        &self,
        wanted: &[Option<BackendId>],
    ) -> Result<BTreeMap<usize, ClientError>, TransferError> {
        let geometry = self.stripe.layout().geometry();
        let rows_at_once = (ROW_BYTES_MAX / (geometry.total() * PIECE_BYTES as usize)).clamp(1, 16);
        let failed: Mutex<BTreeMap<usize, ClientError>> = Mutex::default();
        let first = wanted.iter().all(Option::is_some);
        let row_plain = self.stripe.plain_bytes() / u64::from(self.encoder.rows()).max(1);
        let mut rows = stream::iter(0..self.encoder.rows())
            .map(|row| {
                let failed = &failed;
                async move {
                    let pieces = self.paced(self.encode_row(row)).await?;
                    if first {
                        let mut hashes = self.hashes.lock();
                        pieces.iter().for_each(|piece| hashes.add(&piece.header));
                    }
                    self.store_row(pieces, wanted, failed).await;
                    if first {
                        self.context
                            .stored_bytes
                            .fetch_add(row_plain, Ordering::Relaxed);
                    }
                    Ok::<(), TransferError>(())
                }
            })
            .buffer_unordered(rows_at_once);
        while let Some(row) = rows.next().await {
            row?;
        }
        drop(rows);
        Ok(failed.into_inner())
    }

    /// Runs a step, alone and with a pause after it if the push may take its time.
    async fn paced<T>(&self, step: impl Future<Output = T>) -> T {
        let turn = self.turn.lock().await;
        if !self.context.may_pause(self.file) {
            drop(turn);
            return step.await;
        }
        let (begun, mut step) = (Instant::now(), std::pin::pin!(step));
        let Ok(done) = tokio::time::timeout(TURN_MAX, &mut step).await else {
            drop(turn);
            return step.await;
        };
        tokio::time::sleep(pause_after(begun)).await;
        done
    }

    async fn encode_row(&self, row: u32) -> Result<Vec<EncodedPiece>, TransferError> {
        let (encoder, spool) = (Arc::clone(&self.encoder), Arc::clone(&self.spool));
        let span = Span::current();
        let read = move |offset: u64, buf: &mut [u8]| spool.read_at(offset, buf);
        let encode = move || span.in_scope(|| encoder.encode_row(row, read));
        tokio::task::spawn_blocking(encode)
            .await?
            .map_err(TransferError::Spool)
    }

    async fn store_row(
        &self,
        pieces: Vec<EncodedPiece>,
        wanted: &[Option<BackendId>],
        failed: &Mutex<BTreeMap<usize, ClientError>>,
    ) {
        let stores =
            pieces
                .into_iter()
                .zip(wanted)
                .enumerate()
                .filter_map(|(shard, (piece, backend))| {
                    let backend = (*backend)?;
                    (!failed.lock().contains_key(&shard)).then_some((shard, piece, backend))
                });
        let stores = stores.map(|(shard, piece, backend)| {
            let store = async move {
                if let Err(error) = self.paced(self.store_piece(&piece, backend)).await {
                    failed.lock().entry(shard).or_insert(error);
                }
            };
            store.instrument(tracing::info_span!("store_piece", shard, %backend))
        });
        futures::future::join_all(stores).await;
    }

    async fn store_piece(
        &self,
        piece: &EncodedPiece,
        backend: BackendId,
    ) -> Result<(), ClientError> {
        let backends = &self.context.backends;
        let unknown = || ClientError::Unreachable {
            endpoint: format!("backend {backend}"),
            reason: "metad does not list it".to_owned(),
        };
        let client = backends.client(backend).await.ok_or_else(unknown)?;
        let key = piece.header.key().to_bytes();
        for again in 0..PIECE_TRIES {
            match client.set(&key, piece.value.clone()).await {
                Ok(()) => {
                    self.reached_backend.store(true, Ordering::Relaxed);
                    backends.note_ok(backend);
                    qsfs_metrics::transferred("shards", "write", piece.value.len());
                    backends.note_stored(backend, piece.value.len() as u64);
                    return Ok(());
                }
                // Storing the same value under the same key twice is harmless.
                Err(ClientError::Unreachable { .. } | ClientError::Timeout { .. })
                    if again + 1 < PIECE_TRIES => {}
                Err(error) => {
                    match &error {
                        ClientError::Full { .. } | ClientError::ReadOnly { .. } => {
                            backends.note_full(backend)
                        }
                        _ => backends.note_failed(backend),
                    }
                    return Err(error);
                }
            }
        }
        unreachable!("the last try returns")
    }
}
