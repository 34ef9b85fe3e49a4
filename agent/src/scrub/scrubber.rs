//! Scrubs a backend: one task per backend that carries out the actions of its [`ScrubPlanner`].
//!
//! Invariants: pieces are read from the disk and not from a cache, as far as the backend can; a shard that looks
//! damaged is compared with its current record before it is reported, because it may have moved meanwhile; the scrub
//! waits while metad does not answer.

use crate::backends::store::{BackendStore, BackendStoreError};
use crate::gate::Gate;
use crate::jobs::ShardKey;
use crate::jobs::source_shards::{PieceProblem, verify_value};
use crate::maintenance::{self, MaintenanceTime};
use crate::metad::MetadApi;
use crate::scrub::orphans::{ORPHAN_GRACE_MS, Orphans, RESTORED_GRACE_MS, ShardClaim, claim};
use crate::scrub::state_file::ScrubStateFile;
use crate::scrub::{ScrubAction, ScrubEvent, ScrubPlanner};
use bytes::Bytes;
use futures::StreamExt;
use futures::stream;
use parking_lot::Mutex;
use qsfs_proto::api::{ClusterSettings, MetadError, ShardReport};
use qsfs_zstor::codec::{ShardHashes, Stripe};
use qsfs_zstor::id::{BackendId, DatafileId, VolumeId};
use qsfs_zstor::piece::PieceKey;
use qsfs_zstor::record::{EncodingRecord, ShardState};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span};

/// Number of records in one page from metad.
const PAGE_RECORDS: u32 = 64;
/// Number of pieces read ahead.
const READ_AHEAD: usize = 3;
/// Time between two checks whether the time for maintenance has come.
const CLOCK_LOOK_EVERY: Duration = Duration::from_secs(30);

/// Why the search for orphans was interrupted. It is repeated after a pause.
#[derive(Debug, thiserror::Error)]
enum SweepError {
    #[error(transparent)]
    Store(#[from] BackendStoreError),
    #[error(transparent)]
    Metad(#[from] MetadError),
}

/// Progress of the scrubs of a backend, for heartbeats.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ScrubProgress {
    /// End of the last complete scrub in ms since the epoch; 0 is never.
    pub(crate) last_scrub_ms: u64,
    /// Bytes read by the running scrub; `None` when none is running.
    pub(crate) pass_bytes: Option<u64>,
    /// Number of damaged shards found since the agent started.
    pub(crate) found: u64,
    /// Bytes of shards that belong to no record, as the last complete scrub found.
    pub(crate) orphaned_bytes: u64,
}

/// The pieces of a shard in one page of a backend's keys.
#[derive(Debug, Default)]
struct StoredShard {
    /// When the newest of these pieces was written, in ms since the epoch.
    set_ms: u64,
    bytes: u64,
    keys: Vec<Bytes>,
}

/// Task that scrubs one backend.
pub(crate) struct Scrubber {
    pub(crate) backend: BackendId,
    pub(crate) cluster: Arc<dyn MetadApi>,
    pub(crate) store: Arc<dyn BackendStore>,
    pub(crate) file: ScrubStateFile,
    pub(crate) progress: Arc<Mutex<ScrubProgress>>,
    pub(crate) settings: watch::Receiver<Option<ClusterSettings>>,
    pub(crate) orders: mpsc::Receiver<()>,
    pub(crate) gate: Gate,
    /// When periodic scrubs begin. A scrub that has begun runs to its end.
    pub(crate) maintenance_at: Option<MaintenanceTime>,
    pub(crate) shutdown: CancellationToken,
}

impl Scrubber {
    /// Runs until shutdown. No periodic scrub starts before the settings of the cluster are known.
    pub(crate) async fn run(mut self) {
        let (cursor, mut orphans) = self.file.load();
        let mut planner = ScrubPlanner::new(self.backend, cursor);
        let shutdown = self.shutdown.clone();
        let mut event = ScrubEvent::Tick;
        let mut until_ms = None;
        let mut span = Span::none();
        let mut span_started_ms = 0;
        if self.settings.borrow().is_some() {
            self.settings.mark_changed();
        }
        loop {
            // Orders and settings that arrived during the last action.
            let mut actions = Vec::new();
            planner.put_off_by(self.put_off_ms());
            while let Some(early) = self.pending() {
                actions.extend(planner.step(self.now_ms(), early));
            }
            actions.extend(planner.step(self.now_ms(), event));
            self.update_progress(&planner);
            // Each scrub has a span of its own, also when an order restarts it.
            let started_ms = planner.cursor().started_ms;
            if started_ms != span_started_ms {
                span_started_ms = started_ms;
                span = match started_ms {
                    0 => Span::none(),
                    _ => tracing::info_span!("scrub", backend = %self.backend),
                };
            }
            let mut next = None;
            for action in actions {
                match action {
                    ScrubAction::Save(cursor) => self.file.save_cursor(&cursor),
                    ScrubAction::Report(report) => {
                        self.report(report).instrument(span.clone()).await;
                    }
                    ScrubAction::Wait { until_ms: until } => until_ms = Some(until),
                    action => next = Some(action),
                }
            }
            event = match next {
                Some(action) => tokio::select! {
                    event = self.run_action(action, &mut orphans).instrument(span.clone()) => event,
                    () = shutdown.cancelled() => return,
                },
                None => match self.wait(until_ms.take().flatten()).await {
                    Some(event) => event,
                    None => return,
                },
            };
        }
    }

    fn now_ms(&self) -> u64 {
        self.cluster.clock().now_ms()
    }

    fn put_off_ms(&self) -> u64 {
        qsfs_proto::clock::millis(maintenance::put_off_by(self.maintenance_at))
    }

    async fn report(&self, report: ShardReport) {
        tracing::warn!(
            volume = %report.volume,
            datafile = %report.datafile,
            shard = report.shard,
            backend = %report.backend,
            state = ?report.state,
            "scrub found a damaged shard"
        );
        if let Err(error) = self.cluster.report_shards(vec![report]).await {
            tracing::warn!(%error, "cannot report a damaged shard; the next scrub will find it again");
        }
    }

    fn update_progress(&self, planner: &ScrubPlanner) {
        let cursor = planner.cursor();
        *self.progress.lock() = ScrubProgress {
            last_scrub_ms: cursor.last_scrub_ms,
            pass_bytes: cursor.touring.then_some(cursor.bytes),
            found: planner.found(),
            orphaned_bytes: cursor.orphaned_bytes,
        };
    }

    /// Returns new settings or an order if either has arrived, without waiting.
    fn pending(&mut self) -> Option<ScrubEvent> {
        if self.settings.has_changed().unwrap_or(false) {
            return self.take_settings();
        }
        self.orders.try_recv().ok().map(|()| ScrubEvent::Ordered)
    }

    fn take_settings(&mut self) -> Option<ScrubEvent> {
        let settings = self.settings.borrow_and_update().clone()?;
        Some(ScrubEvent::Settings {
            interval_ms: match settings.scrub_interval_ms {
                0 => 0,
                usual_ms => usual_ms.saturating_add(self.put_off_ms()),
            },
            bytes_per_s: settings.scrub_bytes_per_s,
        })
    }

    /// Waits for the given time, an order or new settings. Returns `None` at shutdown.
    async fn wait(&mut self, until_ms: Option<u64>) -> Option<ScrubEvent> {
        let pause =
            until_ms.map(|until| Duration::from_millis(until.saturating_sub(self.now_ms())));
        let pause = match self.maintenance_at {
            Some(_) => pause.map(|pause| pause.min(CLOCK_LOOK_EVERY)),
            None => pause,
        };
        tokio::select! {
            () = self.shutdown.cancelled() => None,
            order = self.orders.recv() => order.map(|()| ScrubEvent::Ordered),
            changed = self.settings.changed() => {
                changed.ok()?;
                Some(self.take_settings().unwrap_or(ScrubEvent::Tick))
            }
            () = tokio::time::sleep(pause.unwrap_or_default()), if pause.is_some() => {
                Some(self.take_settings().unwrap_or(ScrubEvent::Tick))
            }
        }
    }

    async fn run_action(&mut self, action: ScrubAction, orphans: &mut Orphans) -> ScrubEvent {
        self.gate.pass().await;
        match action {
            ScrubAction::FetchPage { after } => {
                if after.1 == DatafileId(0) {
                    // Drop the caches before the first page, so that this scrub reads every piece from the disk.
                    self.store.drop_caches().await;
                }
                match self
                    .cluster
                    .backend_shards(self.backend, after, PAGE_RECORDS)
                    .await
                {
                    Ok(shards) => ScrubEvent::Page(shards),
                    Err(error) => self.unavailable(&error),
                }
            }
            ScrubAction::Check { record, shard } => self.check(&record, shard).await,
            ScrubAction::Sweep => match self.sweep(orphans).await {
                Ok(orphaned_bytes) => ScrubEvent::Swept { orphaned_bytes },
                Err(error) => self.unavailable(&error),
            },
            ScrubAction::Wait { .. } | ScrubAction::Report(_) | ScrubAction::Save(_) => {
                ScrubEvent::Tick
            }
        }
    }

    fn unavailable(&self, error: &dyn std::fmt::Display) -> ScrubEvent {
        tracing::info!(%error, "scrub paused");
        ScrubEvent::Unavailable
    }

    async fn check(&self, record: &EncodingRecord, shard: u32) -> ScrubEvent {
        let finding = match verify_shard(&self.store, record, shard).await {
            Ok(bytes) => {
                return ScrubEvent::Checked {
                    bytes,
                    finding: None,
                };
            }
            Err(problem) => problem,
        };
        let Some(state) = finding.finding() else {
            return self.unavailable(&finding);
        };
        // The shard may have been moved or released since the page was fetched.
        match self
            .cluster
            .records(record.volume, &[record.datafile])
            .await
        {
            Ok(records) => {
                let key = ShardKey::of(record, shard);
                let here = records
                    .iter()
                    .any(|now| claim(&key, self.backend, Some(now), false) == ShardClaim::Here);
                ScrubEvent::Checked {
                    bytes: record.shard_bytes,
                    finding: here.then_some(state),
                }
            }
            Err(error) => self.unavailable(&error),
        }
    }

    /// Looks for shards that belong to no record, and deletes those that have been orphans for long enough. Returns the
    /// bytes of the orphans that remain.
    async fn sweep(&self, orphans: &mut Orphans) -> Result<u64, SweepError> {
        let grace_ms = self
            .settings
            .borrow()
            .as_ref()
            .map_or(ORPHAN_GRACE_MS, |settings| {
                ORPHAN_GRACE_MS.max(2 * settings.tombstone_grace_ms)
            });
        let mut found = BTreeSet::new();
        let mut orphaned_bytes = 0;
        let mut from = None;
        loop {
            self.gate.pass().await;
            let page = self.store.keys(from).await?;
            let mut shards: BTreeMap<ShardKey, StoredShard> = BTreeMap::new();
            for stored in page.keys {
                // In an attached 0-db, other keys may belong to another program.
                if let Some(piece) = PieceKey::from_bytes(&stored.key) {
                    let entry = shards.entry(shard_key(&piece)).or_default();
                    entry.set_ms = entry.set_ms.max(stored.set_ms);
                    entry.bytes += stored.bytes;
                    entry.keys.push(stored.key);
                }
            }
            for key in self.find_deletable(&shards, orphans, grace_ms).await? {
                let deleted = shards.entry(key).or_default();
                deleted.bytes = 0;
                for piece in &deleted.keys {
                    self.store.delete(piece).await?;
                }
                tracing::info!(
                    volume = %key.volume,
                    datafile = %key.datafile,
                    shard = key.shard,
                    "deleted a shard that belongs to no record"
                );
            }
            shards.retain(|key, _| orphans.contains(key));
            orphaned_bytes += shards.values().map(|shard| shard.bytes).sum::<u64>();
            found.extend(shards.into_keys());
            match page.next {
                Some(next) => from = Some(next),
                None => break,
            }
        }
        orphans.keep_met(&found);
        self.file.save_orphans(orphans);
        Ok(orphaned_bytes)
    }

    /// Returns the keys in `shards` whose pieces may be deleted now.
    async fn find_deletable(
        &self,
        shards: &BTreeMap<ShardKey, StoredShard>,
        orphans: &mut Orphans,
        grace_ms: u64,
    ) -> Result<Vec<ShardKey>, SweepError> {
        let mut datafiles: BTreeMap<VolumeId, BTreeSet<DatafileId>> = BTreeMap::new();
        for key in shards.keys() {
            datafiles
                .entry(key.volume)
                .or_default()
                .insert(key.datafile);
        }
        let mut deletable = Vec::new();
        for (volume, wanted) in datafiles {
            let wanted: Vec<DatafileId> = wanted.into_iter().collect();
            let records = self.cluster.records(volume, &wanted).await?;
            let records: BTreeMap<DatafileId, EncodingRecord> = records
                .into_iter()
                .map(|record| (record.datafile, record))
                .collect();
            for (key, stored) in shards.range(first_of(volume)..=last_of(volume)) {
                let record = records.get(&key.datafile);
                let later =
                    record.is_none() && self.cluster.has_later_record(volume, key.datafile).await?;
                let mut claim = claim(key, self.backend, record, later);
                if matches!(claim, ShardClaim::Elsewhere | ShardClaim::Released)
                    && self.cluster.has_tombstone(self.backend, *key).await?
                {
                    claim = ShardClaim::Here;
                }
                let restored_ms = self.cluster.began_anew_s().saturating_mul(1_000);
                let now_ms = self.cluster.clock().dating_ms();
                let time = self.cluster.clock().witnessed();
                let restored = restored_ms > 0 && time.age_ms(restored_ms) < RESTORED_GRACE_MS;
                // The grace is longer by the time that has no witness.
                let grace_ms =
                    grace_ms.saturating_add(now_ms.saturating_sub(time.reached_ms(grace_ms)));
                if orphans.judge(*key, stored.set_ms, claim, now_ms, grace_ms) && !restored {
                    deletable.push(*key);
                }
            }
        }
        Ok(deletable)
    }
}

fn shard_key(piece: &PieceKey) -> ShardKey {
    ShardKey {
        volume: piece.volume,
        datafile: piece.datafile,
        salt: piece.salt,
        shard: piece.shard,
    }
}

/// Lower bound of the keys of a volume's shards.
fn first_of(volume: VolumeId) -> ShardKey {
    ShardKey {
        volume,
        datafile: DatafileId(0),
        salt: qsfs_zstor::id::Salt::from_bytes([0; 16]),
        shard: 0,
    }
}

/// Upper bound of the keys of a volume's shards.
fn last_of(volume: VolumeId) -> ShardKey {
    ShardKey {
        volume,
        datafile: DatafileId(u64::MAX),
        salt: qsfs_zstor::id::Salt::from_bytes([0xff; 16]),
        shard: u32::MAX,
    }
}

/// Reads every piece of a shard and compares the shard's hash with the record. Returns the number of bytes read.
pub(crate) async fn verify_shard(
    store: &Arc<dyn BackendStore>,
    record: &EncodingRecord,
    shard: u32,
) -> Result<u64, PieceProblem> {
    let stripe = match Stripe::of(record) {
        Ok(stripe) => stripe,
        Err(error) => {
            // The record is wrong, not the backend. The shard is skipped, so that the scrub can continue.
            tracing::error!(
                volume = %record.volume,
                datafile = %record.datafile,
                %error,
                "invalid record; its shard is not scrubbed"
            );
            return Ok(0);
        }
    };
    let mut hashes = ShardHashes::new(&stripe);
    let mut pieces = stream::iter(stripe.shard_keys(shard))
        .map(|key| async move { (key.piece, store.get(&key.to_bytes()).await) })
        .buffered(READ_AHEAD);
    while let Some((piece, got)) = pieces.next().await {
        let (header, _) = verify_value(got, &stripe, shard, piece)?;
        hashes.add(&header);
    }
    let expected = record.shards.get(shard as usize).map(|slot| slot.hash);
    let both = expected.zip(hashes.shard(shard as usize));
    if !both.is_some_and(|(expected, found)| expected.admits(found)) {
        let state = ShardState::Corrupt;
        return Err(PieceProblem::Corrupt(format!(
            "{state:?}: every piece verifies, but the hash of the shard differs from the record"
        )));
    }
    Ok(stripe.layout().stored_shard_bytes())
}

#[cfg(test)]
mod tests;
