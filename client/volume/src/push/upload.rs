//! Stores the pieces of one encoded datafile on the backends, and remembers which of them have arrived.
//!
//! Rows of pieces are encoded in parallel and sent to all backends at once, with a limit on the bytes in memory. A
//! backend that was briefly unreachable gets the pieces that it lacks. If that backend fails again, another backend is
//! chosen for its shard; the other shards are kept.
//!
//! Copies that compaction has made hold only data that is committed already. While programs use the mount, they are
//! pushed piece by piece with pauses and as background traffic, unless something waits for them. A staged
//! checkpoint is background traffic at all times.

use super::at_home::HomeDisks;
use super::spool::{GROUP_BUFFERS, Spool};
use super::transfer::{
    PLACEMENTS_MAX, ROW_BYTES_MAX, StoredStripe, TransferContext, TransferError,
};
use super::unfinished;
use crate::backends::Backends;
use crate::cluster::Cluster;
use crate::store::catalog::LocalFile;
use crate::store::copies::pause_after;
use futures::stream::{self, StreamExt};
use parking_lot::Mutex;
use qsfs_link::Class;
use qsfs_proto::api::MetadError;
use qsfs_zdb::client::ClientError;
use qsfs_zstor::codec::{EncodedPiece, MemoryError, PIECE_BYTES, Stripe};
use qsfs_zstor::id::{BackendId, Epoch, ShardHash, Stream};
use qsfs_zstor::internal::{ObjectSum, ProvenEncoder, SpareBuffers, names_geometry, place_names};
use qsfs_zstor::placement::Placement;
use qsfs_zstor::policy::{Geometry, Policy};
use qsfs_zstor::record::EncodingRecord;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::{OwnedMutexGuard, OwnedSemaphorePermit, Semaphore};
use tracing::{Instrument, Span};

/// Limit on the rows that were sent and are not durable yet. A spinning disk needs this many pieces for one sync.
const UNCONFIRMED_ROWS_MAX: usize = 64;
/// A datafile with this many rows waits for its turn to be sent, unless no piece is stored for `STALLED_AFTER`.
const LARGE_ROWS: u32 = 8;
const STALLED_AFTER: Duration = Duration::from_secs(2);
/// If a paced step takes longer than this, it is waiting for a distant or dead backend, and the next step may begin.
const TURN_MAX: Duration = Duration::from_millis(20);
/// Age limit of an upload. Agents delete pieces without a record after two days at the earliest, so an older upload may
/// have lost some pieces.
pub(super) const AGE_MAX: Duration = Duration::from_secs(36 * 3600);
/// An upload that has tried this many placements restarts from the beginning, which deletes the pieces that these
/// placements have left on the backends.
const TRIED_MAX: usize = 4 * PLACEMENTS_MAX;

/// The settings under which an upload began. The upload is not continued after any of them has changed.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Conditions {
    pub(super) policy: Policy,
    pub(super) epoch: Epoch,
    key_generations: usize,
}

impl Conditions {
    /// Returns the conditions for an object that is encrypted already.
    pub(super) const fn without_key(policy: Policy, epoch: Epoch) -> Self {
        Self {
            policy,
            epoch,
            key_generations: 0,
        }
    }

    pub(super) fn of(context: &TransferContext) -> Self {
        Self {
            policy: context.policy(),
            epoch: context.epoch.get(),
            key_generations: context.key.lock().generations().count(),
        }
    }
}

/// Where the pieces of an upload go.
#[derive(Clone, Copy)]
pub(super) struct UploadRoute<'a> {
    pub(super) cluster: &'a dyn Cluster,
    pub(super) backends: &'a Backends,
    /// See [`TransferContext::stored_bytes`].
    pub(super) stored_bytes: &'a AtomicU64,
    /// The mount that pushes, and its datafile. A recovery from a mirror has neither.
    pub(super) local: Option<(&'a TransferContext, &'a LocalFile)>,
}

impl<'a> UploadRoute<'a> {
    pub(super) fn of(context: &'a TransferContext, file: &'a LocalFile) -> Self {
        Self {
            cluster: context.cluster.as_ref(),
            backends: &context.backends,
            stored_bytes: &context.stored_bytes,
            local: Some((context, file)),
        }
    }

    fn may_pause(self) -> bool {
        self.local
            .is_some_and(|(context, file)| context.may_pause(file))
    }

    fn is_background(self) -> bool {
        self.local.is_some_and(|(_, file)| file.staged_in.is_some()) || self.may_pause()
    }
}

/// An encoded datafile on its way to the backends.
pub(super) struct Upload {
    conditions: Conditions,
    /// Whether the other locations are left out, as long as the disks at home take the stripe.
    pub(super) stays_at_home: bool,
    /// When the upload began. This is wall-clock time, because that clock also advances while the machine sleeps.
    begun: SystemTime,
    /// Whether an earlier process has begun the upload, so that only the backends know which pieces have arrived.
    is_resumed: bool,
    stripe: Stripe,
    encoder: Arc<ProvenEncoder>,
    spool: Arc<Spool>,
    group_buffers: SpareBuffers,
    progress: Mutex<Progress>,
}

impl Drop for Upload {
    fn drop(&mut self) {
        self.spool.recycle(&self.group_buffers);
    }
}

struct Progress {
    /// The backends that have acknowledged each piece, by shard and row.
    stored: BTreeMap<(usize, u32), Vec<BackendId>>,
    /// The placements that were tried, as records without hashes.
    tried: Vec<EncodingRecord>,
    /// Whether a backend has refused a piece, for example because it is full.
    refused: bool,
    /// The backends that have not answered in the newest attempt.
    silent: BTreeSet<BackendId>,
}

impl Upload {
    pub(super) fn new(
        stripe: Stripe,
        spool: Spool,
        sum: ObjectSum,
        conditions: Conditions,
    ) -> Self {
        Self {
            conditions,
            stays_at_home: false,
            begun: SystemTime::now(),
            is_resumed: false,
            stripe,
            encoder: Arc::new(ProvenEncoder::new(stripe, sum)),
            spool: Arc::new(spool),
            group_buffers: GROUP_BUFFERS.join(),
            progress: Mutex::new(Progress {
                stored: BTreeMap::new(),
                tried: Vec::new(),
                refused: false,
                silent: BTreeSet::new(),
            }),
        }
    }

    /// Continues the upload of the same object by an earlier process, which has tried these placements.
    pub(super) fn resume(&mut self, begun: SystemTime, tried: Vec<EncodingRecord>) {
        self.begun = begun;
        self.is_resumed = true;
        self.progress.lock().tried = tried;
    }

    pub(super) fn geometry(&self) -> Geometry {
        self.stripe.layout().geometry()
    }

    /// The bytes that a backend stores if it has enough shards to give the datafile.
    pub(super) fn object_bytes(&self) -> u64 {
        self.stripe.layout().stored_shard_bytes() * self.geometry().data() as u64
    }

    pub(super) fn has_names_geometry(&self) -> bool {
        names_geometry(&self.conditions.policy) == Some(self.geometry())
    }

    pub(super) fn silent_backends(&self) -> BTreeSet<BackendId> {
        self.progress.lock().silent.clone()
    }

    pub(super) fn has_stored_pieces(&self) -> bool {
        self.is_resumed || !self.progress.lock().stored.is_empty()
    }

    /// Returns false if the upload should restart from the beginning, so that the space of the pieces stored so far is
    /// freed.
    pub(super) fn is_worth_continuing(&self) -> bool {
        let progress = self.progress.lock();
        !progress.refused && progress.tried.len() < TRIED_MAX
    }

    pub(super) fn may_continue(&self, context: &TransferContext) -> bool {
        self.conditions == Conditions::of(context) && !self.is_too_old()
    }

    fn is_too_old(&self) -> bool {
        self.begun.elapsed().is_ok_and(|age| age > AGE_MAX)
    }

    /// Stores the pieces that are still missing.
    pub(super) async fn run(&self, route: UploadRoute<'_>) -> Result<StoredStripe, TransferError> {
        self.progress.lock().silent.clear();
        let attempt = Attempt {
            upload: self,
            route,
            turn: tokio::sync::Mutex::default(),
        };
        attempt.run().await
    }

    fn has(&self, shard: usize, row: u32, backend: BackendId) -> bool {
        let progress = self.progress.lock();
        let holders = progress.stored.get(&(shard, row));
        holders.is_some_and(|holders| holders.contains(&backend))
    }

    fn rows_on(&self, shard: usize, backend: BackendId) -> usize {
        let rows = 0..self.encoder.rows();
        rows.filter(|row| self.has(shard, *row, backend)).count()
    }

    /// Finds the tried placement whose usable backends hold the most pieces. Returns, for each shard, its backend in
    /// that placement if the backend already holds a piece of the shard.
    fn begun_shards(&self, is_usable: impl Fn(BackendId) -> bool) -> Vec<Option<BackendId>> {
        let tried = self.progress.lock().tried.clone();
        let rows_of = |record: &EncodingRecord| -> Vec<(usize, BackendId)> {
            let backends = record.shards.iter().map(|shard| shard.backend).enumerate();
            let rows = |shard, backend| {
                if is_usable(backend) {
                    self.rows_on(shard, backend) + usize::from(self.is_resumed)
                } else {
                    0
                }
            };
            backends
                .map(|(shard, backend)| (rows(shard, backend), backend))
                .collect()
        };
        // Among equal placements the earliest wins, because the later placements were chosen to avoid a failure.
        let placements = tried.iter().rev().map(rows_of);
        match placements.max_by_key(|shards| shards.iter().map(|(rows, _)| rows).sum::<usize>()) {
            Some(best) => best
                .into_iter()
                .map(|(rows, backend)| (rows > 0).then_some(backend))
                .collect(),
            None => vec![None; self.geometry().total()],
        }
    }
}

/// One attempt to store the missing pieces of an upload.
struct Attempt<'a> {
    upload: &'a Upload,
    route: UploadRoute<'a>,
    /// The lock with which `paced` runs the steps of a push one at a time, unless the push is urgent.
    turn: tokio::sync::Mutex<()>,
}

/// What the rows share while they are sent to one set of backends.
struct Pass {
    /// The round in which each shard is sent. The shards of one disk take turns, so that each lies there in one run.
    rounds: Vec<usize>,
    /// The turn to send, until the last row is on its way.
    sending: Mutex<Option<OwnedMutexGuard<()>>>,
    /// A row has a permit until its last piece is sent.
    rows_in_memory: Arc<Semaphore>,
    /// Rows are encoded at the same time, and wait here to be sent in their order. A disk needs a seek for each piece
    /// that lies out of order.
    order: tokio::sync::Mutex<()>,
    /// The shards whose backend has not answered the newest piece.
    doubted: Mutex<BTreeSet<usize>>,
    failed: Mutex<BTreeMap<usize, ClientError>>,
}

impl Pass {
    fn last_round(&self) -> usize {
        self.rounds.iter().copied().max().unwrap_or(0)
    }
}

impl Attempt<'_> {
    async fn run(&self) -> Result<StoredStripe, TransferError> {
        let backends = self.route.backends;
        let mut kept = self
            .upload
            .begun_shards(|backend| backends.living_site(backend).is_some());
        let mut unfit = BTreeSet::new();
        let mut last_error = String::new();
        for _ in 0..PLACEMENTS_MAX {
            let mut placement = match self.place(&kept, &unfit).await {
                Ok(placement) => placement,
                Err(TransferError::Placement(missing)) if !last_error.is_empty() => {
                    return Err(self.failure(format!("{last_error}; {missing}")));
                }
                Err(error) => return Err(error),
            };
            backends.put_data_at_home(self.upload.geometry(), &mut placement.backends, &kept);
            self.note_tried(&placement).await?;
            let mut failed = self.store_missing(&placement.backends).await?;
            let was_away = |(shard, error): (&usize, &ClientError)| {
                is_silence(error) && self.upload.rows_on(*shard, placement.backends[*shard]) > 0
            };
            // Storing the other shards may have taken minutes, so the silent backend may be back.
            if failed.iter().any(was_away) {
                failed = self.store_missing(&placement.backends).await?;
            }
            if failed.is_empty() {
                return self.finish(&placement, &last_error);
            }
            for (shard, backend) in placement.backends.iter().enumerate() {
                if let Some(error) = failed.get(&shard) {
                    kept[shard] = None;
                    unfit.insert(*backend);
                    if is_silence(error) {
                        self.upload.progress.lock().silent.insert(*backend);
                    }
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
        Err(self.failure(last_error))
    }

    /// Backends refuse a volume at its storage limit as if they were full, so the error names that limit.
    fn failure(&self, mut reason: String) -> TransferError {
        let shards = self.upload.conditions.policy.geometry.total() as u64;
        if self
            .route
            .backends
            .is_limited_below(self.upload.stripe.layout().shard_bytes() * shards)
        {
            reason.insert_str(
                0,
                "the volume is at its --storage-limit, which an admin can raise; ",
            );
        }
        TransferError::Backends(reason)
    }

    /// Notes a placement in the state directory, so that its shards can be deleted if they are never committed.
    async fn note_tried(&self, placement: &Placement) -> Result<(), TransferError> {
        let no_hashes = vec![ShardHash::from_bytes([0; 32]); placement.backends.len()];
        let record = self.upload.stripe.record(&no_hashes, &placement.backends)?;
        let tried = {
            let tried = &mut self.upload.progress.lock().tried;
            if !tried.contains(&record) {
                tried.push(record);
            }
            tried.clone()
        };
        if let Some((context, file)) = self.route.local {
            unfinished::note(&context.store, file.name.id, &tried).await;
        }
        Ok(())
    }

    fn finish(
        &self,
        placement: &Placement,
        last_error: &str,
    ) -> Result<StoredStripe, TransferError> {
        if self.upload.is_too_old() {
            let why = "the upload took so long that agents may have deleted its first pieces";
            return Err(TransferError::Backends(why.to_owned()));
        }
        let hashes = self.upload.encoder.finish(&self.upload.stripe)?;
        if self.upload.encoder.has_recomputed_parity() {
            qsfs_disk::memory_errors::note(&MemoryError::Parity);
        }
        let record = self.upload.stripe.record(&hashes, &placement.backends)?;
        let full_policy = placement.full_policy;
        // Add the last error, because it contains the address that could not be reached.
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

    /// Asks metad for a placement. The client chooses one itself if it continues an upload, uses a narrower geometry,
    /// has seen one of metad's backends fail, or needs the reserve for names to meet the policy.
    async fn place(
        &self,
        kept: &[Option<BackendId>],
        unfit: &BTreeSet<BackendId>,
    ) -> Result<Placement, TransferError> {
        let route = self.route;
        let shard_bytes = self.upload.stripe.layout().stored_shard_bytes();
        let mut without = route.backends.unfit();
        let policy = &self.upload.conditions.policy;
        let geometry = self.upload.geometry();
        if self.upload.stays_at_home
            && let Some(placement) =
                HomeDisks::of(route.backends, unfit).place(policy, geometry, shard_bytes, kept)
        {
            return Ok(placement);
        }
        // The extra parity of names takes only room that contents could have too.
        let stream = match self.upload.has_names_geometry() {
            true => Stream::Data,
            false => self.upload.stripe.ids().stream,
        };
        let mut refusal = None;
        let mut below_policy = None;
        let is_narrowed = geometry != policy.geometry && !self.upload.has_names_geometry();
        if !is_narrowed && kept.iter().all(Option::is_none) {
            let answer = match route
                .cluster
                .placement(self.upload.stripe.ids().volume, shard_bytes)
                .await
            {
                Err(error @ MetadError::PolicyUnmet(_)) => {
                    refusal = Some(error);
                    None
                }
                answer => Some(answer?),
            };
            // Check the number of backends too, because metad may already place shards for a newer policy.
            if let Some(answer) = answer
                && answer.backends.len() == policy.geometry.total()
                && !answer
                    .backends
                    .iter()
                    .any(|backend| without.contains(backend) || unfit.contains(backend))
            {
                let mut backends = answer.backends;
                if self.upload.has_names_geometry() {
                    backends = self
                        .with_margin(backends, answer.full_policy, &(&without | unfit))
                        .await?;
                }
                let full_policy = answer.full_policy;
                let missing = answer.missing;
                let placement = Placement {
                    backends,
                    full_policy,
                    missing,
                };
                if full_policy || stream == Stream::Data {
                    return Ok(placement);
                }
                below_policy = Some(placement);
            }
        }
        route.backends.refresh(Duration::from_secs(1)).await?;
        if let Some(placement) = self.on_last_backend(&BTreeSet::new(), unfit) {
            return Ok(placement);
        }
        let on_last_with_room =
            || self.on_last_backend(&route.backends.full_for(self.upload.object_bytes()), unfit);
        if let Some(error) = refusal {
            return on_last_with_room().ok_or_else(|| error.into());
        }
        let kept = match kept {
            // Both shards are on one backend, because the upload began while no other backend was up. Place the second
            // shard again.
            [first, second] if first == second => &[*first, None],
            kept => kept,
        };
        without.extend(unfit);
        let choose = |stream, without: &BTreeSet<BackendId>| {
            let candidates = route.backends.candidates_for(stream, without);
            route.backends.locations().place(
                route.backends.with_disks(policy),
                geometry,
                shard_bytes,
                &candidates,
                kept,
            )
        };
        let chosen = choose(stream, &without);
        if let Some(placement) = below_policy {
            return Ok(chosen
                .ok()
                .filter(|chosen| chosen.full_policy)
                .unwrap_or(placement));
        }
        chosen
            // As a last resort, use backends that failed earlier, but never a backend that failed in this attempt.
            .or_else(|_| choose(stream, unfit))
            // All later journals wait for this datafile, so it is of no use to keep their reserve from it.
            .or_else(|_| choose(Stream::Meta, unfit))
            .or_else(|unplaceable| {
                on_last_with_room().ok_or(TransferError::Placement(unplaceable.missing))
            })
    }

    /// Puts both shards of a 1+1 stripe on one backend, if all others are down or `full`.
    fn on_last_backend(
        &self,
        full: &BTreeSet<BackendId>,
        unfit: &BTreeSet<BackendId>,
    ) -> Option<Placement> {
        // A backend that is down may return, but a full one gets room only from deletions that wait for this push.
        let may_be_alone = self.upload.conditions.policy.geometry.data() == 1 || !full.is_empty();
        let last = self.route.backends.only_one_left(full)?;
        let state = if full.is_empty() { "is up" } else { "has room" };
        (may_be_alone && self.upload.geometry().total() == 2 && !unfit.contains(&last)).then(|| {
            Placement {
                backends: vec![last; 2],
                full_policy: false,
                missing: format!("only backend {last} {state}, and holds all shards"),
            }
        })
    }

    /// Turns the backends that metad has chosen for contents into those of a journal or a checkpoint.
    async fn with_margin(
        &self,
        chosen: Vec<BackendId>,
        full_policy: bool,
        without: &BTreeSet<BackendId>,
    ) -> Result<Vec<BackendId>, MetadError> {
        let backends = self.route.backends;
        let shard_bytes = self.upload.stripe.layout().stored_shard_bytes();
        let mut first = &chosen[..];
        // Names are spread as far as possible, even where contents share a disk to fill it.
        if full_policy
            && BTreeSet::from_iter(chosen.iter().map(|id| backends.disk_of(*id))).len()
                < chosen.len()
        {
            // metad may have left out a backend because it has just gone down.
            backends.refresh(Duration::from_secs(1)).await?;
            first = &[];
        }
        let placed = place_names(
            &self.upload.conditions.policy,
            shard_bytes,
            &backends.sized_candidates(without),
            first,
        );
        Ok(placed.unwrap_or_else(|| chosen.repeat(self.upload.geometry().total() / chosen.len())))
    }

    /// Stores the pieces that these backends do not have yet. Returns the shards that failed.
    async fn store_missing(
        &self,
        backends: &[BackendId],
    ) -> Result<BTreeMap<usize, ClientError>, TransferError> {
        let rows_at_once = (ROW_BYTES_MAX / (backends.len() * PIECE_BYTES as usize)).clamp(1, 16);
        let rows = self.upload.encoder.rows();
        let disks = Vec::from_iter(backends.iter().map(|id| self.route.backends.disk_of(*id)));
        let round_of = |shard: usize| {
            disks[..shard]
                .iter()
                .filter(|disk| rows > 1 && **disk == disks[shard])
                .count()
        };
        let pass = Pass {
            rounds: (0..backends.len()).map(round_of).collect(),
            sending: Mutex::new(self.wait_for_turn_to_send().await),
            rows_in_memory: Arc::new(Semaphore::new(rows_at_once)),
            order: tokio::sync::Mutex::default(),
            doubted: Mutex::default(),
            failed: Mutex::default(),
        };
        let steps = Vec::from_iter(
            (0..=pass.last_round()).flat_map(|round| (0..rows).map(move |row| (round, row))),
        );
        let mut rows = stream::iter(steps)
            .map(|step| self.store_row(step, backends, &pass))
            .buffer_unordered(UNCONFIRMED_ROWS_MAX);
        while let Some(row) = rows.next().await {
            row?;
        }
        drop(rows);
        let failed = pass.failed.into_inner();
        // The backend keeps the damaged piece under its key, so only an upload with another salt can use that backend.
        let mut is_worth_repeating = false;
        for (shard, _) in failed
            .iter()
            .filter(|(_, error)| error.is_damaged_in_memory())
        {
            match self.route.backends.note_damaged_piece(backends[*shard]) {
                true => drop(self.upload.progress.lock().silent.insert(backends[*shard])),
                false => is_worth_repeating = true,
            }
        }
        match is_worth_repeating {
            true => Err(MemoryError::Piece.into()),
            false => Ok(failed),
        }
    }

    /// Large datafiles are sent one after the other. Otherwise their pieces would alternate on the disks, and a reader
    /// of one would pass over the other. An upload that makes no progress is not waited for.
    async fn wait_for_turn_to_send(&self) -> Option<OwnedMutexGuard<()>> {
        if self.upload.encoder.rows() < LARGE_ROWS || self.route.is_background() {
            return None;
        }
        let mut turn = std::pin::pin!(Arc::clone(&self.route.backends.sending).lock_owned());
        let stored_bytes = || self.route.stored_bytes.load(Ordering::Relaxed);
        loop {
            let before = stored_bytes();
            match tokio::time::timeout(STALLED_AFTER, &mut turn).await {
                Err(_) if stored_bytes() != before => {}
                turn => return turn.ok(),
            }
        }
    }

    /// Runs one step. If the push is not urgent, steps run one at a time, with a pause after each.
    async fn paced<T>(&self, step: impl Future<Output = T>) -> T {
        let turn = self.turn.lock().await;
        if !self.route.may_pause() {
            drop(turn);
            return step.await;
        }
        let begun = Instant::now();
        let mut step = std::pin::pin!(step);
        let Ok(done) = tokio::time::timeout(TURN_MAX, &mut step).await else {
            drop(turn);
            return step.await;
        };
        tokio::time::sleep(pause_after(begun)).await;
        done
    }

    async fn encode_row(
        &self,
        row: u32,
        wanted: Vec<bool>,
    ) -> Result<Vec<EncodedPiece>, TransferError> {
        let encoder = Arc::clone(&self.upload.encoder);
        let spool = Arc::clone(&self.upload.spool);
        let span = Span::current();
        let read = move |offset: u64, buf: &mut [u8]| {
            spool.read_at(offset, buf).map_err(TransferError::Spool)
        };
        let encode =
            move || span.in_scope(|| encoder.encode_pieces(row, |shard| wanted[shard], read));
        tokio::task::spawn_blocking(encode).await?
    }

    async fn store_row(
        &self,
        (round, row): (usize, u32),
        backends: &[BackendId],
        pass: &Pass,
    ) -> Result<(), TransferError> {
        let upload = self.upload;
        let is_wanted = |shard: usize| {
            pass.rounds[shard] == round
                && !upload.has(shard, row, backends[shard])
                && !pass.failed.lock().contains_key(&shard)
        };
        // A piece is not kept until its answer arrives, so a second try encodes the row again.
        for is_second_try in [false, true] {
            let is_done = || !(0..backends.len()).any(is_wanted);
            if is_done() {
                break;
            }
            let memory = Arc::clone(&pass.rows_in_memory).acquire_owned().await;
            let memory = Arc::new(memory.expect("the semaphore is never closed"));
            if is_done() {
                break;
            }
            let wanted = (0..backends.len()).map(is_wanted).collect();
            let encoding = self.paced(self.encode_row(row, wanted));
            let (turn, pieces) = futures::future::join(pass.order.lock(), encoding).await;
            let pieces = pieces?;
            if round == pass.last_round() && row + 1 == upload.encoder.rows() {
                pass.sending.lock().take();
            }
            let wanted = pieces
                .into_iter()
                .map(|piece| (piece.header.shard() as usize, piece))
                .filter(|(shard, _)| is_wanted(*shard));
            let stores = wanted.map(move |(shard, piece)| {
                let (backend, memory) = (backends[shard], Arc::clone(&memory));
                let is_last_try = is_second_try || pass.doubted.lock().contains(&shard);
                let store = async move {
                    let stored = self.store_piece((piece, row), backend, memory, is_last_try);
                    match self.paced(stored).await {
                        Ok(()) => {
                            pass.doubted.lock().remove(&shard);
                            self.note_stored(shard, row, backend);
                        }
                        // Storing the same value under the same key twice is harmless.
                        Err(error) if is_silence(&error) && !is_last_try => {
                            pass.doubted.lock().insert(shard);
                        }
                        Err(error) => {
                            upload.progress.lock().refused |= !is_silence(&error);
                            pass.failed.lock().entry(shard).or_insert(error);
                        }
                    }
                };
                store.instrument(tracing::info_span!("store_piece", shard, %backend))
            });
            let stores: Vec<_> = stores.collect();
            // All rows run in one task, so the next one continues only when these pieces have their places in line.
            drop(turn);
            futures::future::join_all(stores).await;
        }
        Ok(())
    }

    /// Records that a backend has stored a piece. Each piece counts as progress only once, with an equal share of the
    /// plaintext.
    fn note_stored(&self, shard: usize, row: u32, backend: BackendId) {
        let stripe = &self.upload.stripe;
        let pieces =
            u64::from(self.upload.encoder.rows()) * stripe.layout().geometry().total() as u64;
        let stored = &mut self.upload.progress.lock().stored;
        let plain_bytes =
            |stored_pieces: usize| stripe.plain_bytes() * stored_pieces as u64 / pieces;
        let before = plain_bytes(stored.len());
        stored.entry((shard, row)).or_default().push(backend);
        let added = plain_bytes(stored.len()) - before;
        self.route.stored_bytes.fetch_add(added, Ordering::Relaxed);
    }

    async fn store_piece(
        &self,
        (piece, row): (EncodedPiece, u32),
        backend: BackendId,
        memory: Arc<OwnedSemaphorePermit>,
        is_last_try: bool,
    ) -> Result<(), ClientError> {
        let backends = self.route.backends;
        let unknown = || ClientError::Unreachable {
            endpoint: format!("backend {backend}"),
            reason: "metad does not list it".to_owned(),
        };
        let client = backends.client(backend).await.ok_or_else(unknown)?;
        let (key, bytes) = (piece.header.key().to_bytes(), piece.value.len());
        // The last row is always sent, because its answer proves that the earlier ones are durable too.
        if self.upload.is_resumed
            && row + 1 < self.upload.encoder.rows()
            && matches!(client.exists(&key).await, Ok(true))
        {
            return Ok(());
        }
        let class = if self.route.is_background() {
            Class::Background
        } else {
            Class::Push
        };
        let stored = match is_last_try {
            true => client.set_as(class, &key, piece.value),
            false => client.set_and_release(class, &key, piece.value, memory),
        };
        let stored = stored.await;
        match &stored {
            Ok(()) => {
                backends.note_ok(backend);
                qsfs_metrics::transferred("shards", "write", bytes);
                backends.note_stored(backend, bytes as u64);
            }
            Err(error) if (is_silence(error) && !is_last_try) || error.is_damaged_in_memory() => {}
            Err(ClientError::Full { .. } | ClientError::ReadOnly { .. }) => {
                backends.note_full(backend);
            }
            Err(_) => backends.note_failed(backend),
        }
        stored
    }
}

/// True if the backend did not answer, which may be the fault of the link.
const fn is_silence(error: &ClientError) -> bool {
    matches!(
        error,
        ClientError::Unreachable { .. } | ClientError::Timeout { .. }
    )
}
