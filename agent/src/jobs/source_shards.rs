//! Reads the shards from which a lost shard is rebuilt. For each row it chooses the backends to read from.
//!
//! An existing copy of the wanted piece is preferred, then the shards at this location. The rest of a row is fetched
//! from whichever other locations can take a request first, so that each location contributes what its link and its
//! limit allow. A much slower location is asked only for pieces that no other location has.
//!
//! Invariants: every returned payload was verified and belongs to the requested piece; when a shard's piece is damaged
//! or its backend does not answer, another shard replaces it for that row, and it is read last for further rows.

use super::lane::LaneSlot;
use super::traffic::{self, RepairTraffic, Route};
use crate::backends::store::{BackendStore, BackendStoreError, BackendStores};
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use qsfs_proto::api::{REPAIR_FETCH, ShardReport, Verdict};
use qsfs_zstor::codec::{ShardHashes, Stripe};
use qsfs_zstor::id::BackendId;
use qsfs_zstor::piece::{PIECE_HEADER_BYTES, PieceHeader, verify_piece};
use qsfs_zstor::record::{EncodingRecord, ShardState};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::time::Instant;

/// A source that is this many times slower than another is avoided, because its rows would hold up all others.
const SLOW_FACTOR: usize = 4;

/// Fewer than `k` shards gave an intact piece of a row.
#[derive(Debug, thiserror::Error)]
#[error(
    "row {row}: {good} good shards of {needed} needed; {usable} other shards are on usable backends{}",
    problems.iter().map(|problem| format!("; {problem}")).collect::<String>()
)]
pub(crate) struct TooFewSources {
    row: u32,
    good: usize,
    needed: usize,
    usable: usize,
    problems: Vec<SourceProblem>,
}

/// Why one shard did not contribute to a row.
#[derive(Debug, thiserror::Error)]
#[error("shard {shard} on backend {backend}: {problem}")]
struct SourceProblem {
    shard: u32,
    backend: BackendId,
    problem: PieceProblem,
}

/// Why a piece cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PieceProblem {
    /// The backend does not have the piece.
    #[error("missing")]
    Missing,
    /// The piece does not verify.
    #[error("corrupt ({0})")]
    Corrupt(String),
    /// The backend did not answer, so nothing is known about the piece.
    #[error("unavailable ({0})")]
    Unavailable(String),
}

impl PieceProblem {
    /// State to report to metad; `None` when nothing is known about the piece.
    pub(crate) fn finding(&self) -> Option<ShardState> {
        match self {
            Self::Missing => Some(ShardState::Missing),
            Self::Corrupt(_) => Some(ShardState::Corrupt),
            Self::Unavailable(_) => None,
        }
    }
}

/// Checks that a stored value is the expected piece, complete and undamaged. Returns its header and payload.
pub(crate) fn verify_value(
    got: Result<Option<Bytes>, BackendStoreError>,
    stripe: &Stripe,
    shard: u32,
    piece: u32,
) -> Result<(PieceHeader, Bytes), PieceProblem> {
    let value = match got {
        Ok(Some(value)) => value,
        Ok(None) => return Err(PieceProblem::Missing),
        Err(BackendStoreError::Corrupt(why)) => return Err(PieceProblem::Corrupt(why)),
        Err(error) => return Err(PieceProblem::Unavailable(error.to_string())),
    };
    let corrupt = |error: qsfs_zstor::piece::PieceError| PieceProblem::Corrupt(error.to_string());
    let (header, _) = verify_piece(&value).map_err(corrupt)?;
    header.expect(stripe, shard, piece).map_err(corrupt)?;
    Ok((header, value.slice(PIECE_HEADER_BYTES..)))
}

struct SourceShard {
    shard: u32,
    backend: BackendId,
    rank: u8,
    store: Arc<dyn BackendStore>,
    /// The route from the shard's backend, or `None` if the backend is at this location.
    route: Option<Route>,
}

impl SourceShard {
    fn new(shard: u32, backend: BackendId, stores: &BackendStores) -> Option<Self> {
        let (rank, store) = stores.source(backend)?;
        Some(Self {
            shard,
            backend,
            rank,
            store,
            route: stores.route(backend),
        })
    }
}

/// The rank of a source. Lower is better, and the fields are compared in the order of their declaration.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Preference {
    failures: u32,
    rank: u8,
    is_distant: bool,
    is_slow: bool,
    /// A fixed order for sources that are read in turn instead of competing for a row.
    fixed_place: Option<u32>,
}

#[derive(Default)]
struct SourceHealth {
    /// Number of failed reads by shard. Shards with fewer failures are read first.
    failures: BTreeMap<u32, u32>,
    findings: BTreeMap<u32, ShardState>,
    excluded: Vec<u32>,
    /// The backends whose copies of the wanted shard are not read any more.
    excluded_copies: BTreeSet<BackendId>,
    /// Whether any piece was taken from an existing copy of the wanted shard since the last call of `distrust`.
    copied: bool,
    /// Whether all rows use the same shards, so that the hashes of these shards become known.
    steady: bool,
}

/// The shards of a stripe from which its rows are read.
pub(crate) struct SourceShards {
    stripe: Stripe,
    record: EncodingRecord,
    /// The shard that is rebuilt, if any.
    wanted: Option<u32>,
    /// The other shards.
    sources: Vec<SourceShard>,
    /// The backends at this location that have an intact shard, once for each shard.
    neighbours: Vec<BackendId>,
    /// Places that may have pieces of the wanted shard, the nearest first.
    copies: Vec<SourceShard>,
    traffic: Arc<RepairTraffic>,
    learned: Mutex<SourceHealth>,
    seen: Mutex<ShardHashes>,
}

/// Payloads of one row, by shard.
pub(crate) type RowPayloads = Vec<(usize, Bytes)>;

/// The payloads from which the wanted piece of a row is made.
pub(crate) struct FetchedRow {
    pub(crate) payloads: RowPayloads,
    /// The backend that had the piece itself. If `None`, the payloads are those of `k` other shards.
    pub(crate) copied_from: Option<BackendId>,
}

/// Borrows payloads for the codec.
pub(crate) fn present(payloads: &RowPayloads) -> Vec<(usize, &[u8])> {
    let borrowed = payloads
        .iter()
        .map(|(shard, payload)| (*shard, payload.as_ref()));
    borrowed.collect()
}

impl SourceShards {
    /// All shards of the record, except the wanted one, whose backends can be read.
    pub(crate) fn new(
        record: &EncodingRecord,
        stripe: Stripe,
        wanted: Option<u32>,
        stores: &BackendStores,
    ) -> Self {
        let mut sources = Vec::new();
        let mut neighbours = Vec::new();
        for (index, shard) in (0u32..)
            .zip(&record.shards)
            .filter(|(index, _)| Some(*index) != wanted)
        {
            let Some(mut source) = SourceShard::new(index, shard.backend, stores) else {
                continue;
            };
            let is_up = stores
                .verdict(shard.backend)
                .is_none_or(|verdict| verdict == Verdict::Up);
            if shard.state != ShardState::Stored {
                // A shard that was reported as damaged may still have good pieces, so it is read last.
                source.rank += 4;
            } else if is_up && source.route.is_none() {
                neighbours.push(shard.backend);
            }
            sources.push(source);
        }
        Self {
            stripe,
            record: record.clone(),
            wanted,
            sources,
            neighbours,
            copies: Vec::new(),
            traffic: Arc::clone(&stores.traffic),
            learned: Mutex::new(SourceHealth::default()),
            seen: Mutex::new(ShardHashes::new(&stripe)),
        }
    }

    /// The sources for the rebuild of one shard. `own` are backends of this agent on which earlier jobs may have left
    /// pieces of it.
    pub(crate) fn for_shard(
        record: &EncodingRecord,
        stripe: Stripe,
        wanted: u32,
        mut own: Vec<BackendId>,
        stores: &BackendStores,
    ) -> Self {
        let mut sources = Self::new(record, stripe, Some(wanted), stores);
        if !sources.is_local() {
            // The agent that rebuilt another shard at this location may have made this shard too.
            own.extend(&sources.neighbours);
        }
        own.push(record.shards[wanted as usize].backend);
        let mut listed = BTreeSet::new();
        own.retain(|backend| listed.insert(*backend));
        let copies = own
            .into_iter()
            .filter_map(|backend| SourceShard::new(wanted, backend, stores));
        sources.copies = copies.collect();
        sources
    }

    /// Whether this location has enough shards to compute every other shard.
    fn is_local(&self) -> bool {
        self.neighbours.len() >= self.record.geometry.data()
    }

    /// The other lost shards that will probably be placed at this location, which takes up to `m` shards of a stripe.
    /// Making them from the same rows saves fetching the stripe from other locations again.
    pub(crate) fn also_wanted(&self, stores: &BackendStores) -> Vec<u32> {
        if self.is_local() {
            return Vec::new();
        }
        let lost = (0u32..).zip(&self.record.shards).filter(|(index, shard)| {
            // A damaged shard is rebuilt where it is.
            let damaged_here =
                shard.state != ShardState::Stored && stores.route(shard.backend).is_none();
            Some(*index) != self.wanted
                && (damaged_here || stores.verdict(shard.backend) == Some(Verdict::Lost))
        });
        let room = self
            .record
            .geometry
            .parity()
            .saturating_sub(self.neighbours.len() + 1);
        lost.map(|(index, _)| index).take(room).collect()
    }

    /// The wanted piece itself if a copy has it undamaged, otherwise the pieces of `k` other shards.
    pub(crate) async fn fetch_wanted(&self, row: u32) -> Result<FetchedRow, TooFewSources> {
        // Computing a piece from this location's shards is cheaper than fetching it from another location.
        let is_cheap = |copy: &&SourceShard| copy.route.is_none() || !self.is_local();
        let (cheap, distant): (Vec<_>, Vec<_>) = self.copies.iter().partition(is_cheap);
        if let Some(copied) = self.fetch_copy(cheap, row).await {
            return Ok(copied);
        }
        match self.fetch_row(row).await {
            Ok(payloads) => Ok(FetchedRow {
                payloads,
                copied_from: None,
            }),
            Err(error) => self.fetch_copy(distant, row).await.ok_or(error),
        }
    }

    async fn fetch_copy(&self, copies: Vec<&SourceShard>, row: u32) -> Option<FetchedRow> {
        for copy in copies {
            if self.learned.lock().excluded_copies.contains(&copy.backend) {
                continue;
            }
            let (_, slot) = self.wait_for(copy, row).await;
            match self.fetch(copy, slot, row).await {
                Ok(payload) => {
                    self.learned.lock().copied = true;
                    return Some(FetchedRow {
                        payloads: vec![(copy.shard as usize, payload)],
                        copied_from: Some(copy.backend),
                    });
                }
                // Stop using this copy, or every row would wait for the timeout.
                Err(PieceProblem::Unavailable(_)) => {
                    self.learned.lock().excluded_copies.insert(copy.backend);
                }
                Err(_) => {}
            }
        }
        None
    }

    /// Payloads of one row from any `k` shards other than the wanted one. The error lists every problem that was met.
    pub(crate) async fn fetch_row(&self, row: u32) -> Result<RowPayloads, TooFewSources> {
        let needed = self.stripe.layout().geometry().data();
        let mut unasked = self.order(row);
        let mut waiting = FuturesUnordered::new();
        let mut asked = FuturesUnordered::new();
        let mut good: RowPayloads = Vec::with_capacity(needed);
        let mut problems = Vec::new();
        while good.len() < needed {
            let lacking = needed - good.len() - asked.len();
            if lacking == 0 {
                waiting.clear();
            } else if waiting.is_empty() {
                // Wait for all of the best remaining sources at once, and ask whichever has room first.
                let best = unasked.first().map(|(preference, _)| *preference);
                let equals = unasked
                    .iter()
                    .take_while(|(preference, _)| Some(*preference) == best);
                waiting.extend(equals.map(|(_, source)| self.wait_for(source, row)));
            }
            tokio::select! {
                Some((source, slot)) = waiting.next() => {
                    unasked.retain(|(_, other)| other.shard != source.shard);
                    asked.push(async move { (source, self.fetch(source, slot, row).await) });
                }
                Some((source, got)) = asked.next() => self.take(source, got, &mut good, &mut problems),
                else => {
                    let usable = self.sources.len();
                    return Err(TooFewSources { row, good: good.len(), needed, usable, problems });
                }
            }
        }
        Ok(good)
    }

    fn take(
        &self,
        source: &SourceShard,
        got: Result<Bytes, PieceProblem>,
        good: &mut RowPayloads,
        problems: &mut Vec<SourceProblem>,
    ) {
        match got {
            Ok(payload) => good.push((source.shard as usize, payload)),
            Err(problem) => {
                self.learn(source.shard, &problem);
                problems.push(SourceProblem {
                    shard: source.shard,
                    backend: source.backend,
                    problem,
                });
            }
        }
    }

    fn piece_bytes(&self, row: u32) -> u64 {
        (PIECE_HEADER_BYTES + self.stripe.layout().piece_len(row)) as u64
    }

    /// Waits until a source has room for a request.
    async fn wait_for<'a>(
        &self,
        source: &'a SourceShard,
        row: u32,
    ) -> (&'a SourceShard, Option<LaneSlot<'a>>) {
        let Some(route) = &source.route else {
            self.traffic.heal.pass().await;
            return (source, None);
        };
        let slot = self
            .traffic
            .wait_for_source(route, self.piece_bytes(row))
            .await;
        (source, Some(slot))
    }

    async fn fetch(
        &self,
        source: &SourceShard,
        slot: Option<LaneSlot<'_>>,
        row: u32,
    ) -> Result<Bytes, PieceProblem> {
        if let Some(route) = &source.route {
            self.traffic
                .wait_to_receive(route, self.piece_bytes(row))
                .await;
        }
        let key = self.stripe.piece_key(source.shard, row).to_bytes();
        let begun = Instant::now();
        let got = source.store.get(&key).await;
        let (header, payload) = verify_value(got, &self.stripe, source.shard, row)?;
        if let Some(slot) = slot {
            slot.leave(begun.elapsed());
        }
        traffic::count(REPAIR_FETCH, payload.len());
        self.seen.lock().add(&header);
        Ok(payload)
    }

    /// The sources for a row, the best first.
    fn order(&self, row: u32) -> Vec<(Preference, &SourceShard)> {
        let learned = self.learned.lock();
        let speed = |source: &SourceShard| source.route.as_ref().map(Route::speed);
        let usable = || {
            self.sources
                .iter()
                .filter(|source| !learned.excluded.contains(&source.shard))
        };
        let fastest = usable().filter_map(speed).max().unwrap_or(0);
        let preference = |source: &SourceShard| Preference {
            failures: learned.failures.get(&source.shard).copied().unwrap_or(0),
            rank: source.rank,
            is_distant: source.route.is_some(),
            is_slow: !learned.steady
                && speed(source).is_some_and(|speed| speed * SLOW_FACTOR <= fastest),
            fixed_place: (learned.steady || source.route.is_none()).then_some(source.shard),
        };
        let mut order: Vec<_> = usable()
            .map(|source| (preference(source), source))
            .collect();
        // Equal sources take turns at being first, which spreads the load even if all have room. A disk takes as long
        // for most pieces of a shard as for all, so the turn passes with the datafile if several are read at a time.
        // Datafiles are re-encoded one by one, so there it passes with the row.
        let turn = match self.wanted {
            Some(_) => self.record.datafile.0,
            None => row.into(),
        };
        let turn = turn.checked_rem(order.len() as u64).unwrap_or(0);
        order.rotate_left(usize::try_from(turn).expect("less than a length"));
        order.sort_by_key(|(preference, _)| *preference);
        order
    }

    fn learn(&self, shard: u32, problem: &PieceProblem) {
        let mut learned = self.learned.lock();
        *learned.failures.entry(shard).or_default() += 1;
        if let Some(finding) = problem.finding() {
            learned.findings.entry(shard).or_insert(finding);
        }
    }

    /// Changes the sources after a pass in which every piece verified but the shard had a wrong hash, so that another
    /// pass can succeed. Returns false if nothing is left to try.
    pub(crate) fn distrust(&self) -> bool {
        let found = self.find_corrupt_sources();
        let mut learned = self.learned.lock();
        let copied = std::mem::take(&mut learned.copied);
        let was_steady = std::mem::replace(&mut learned.steady, true);
        // Exclude all copies, because the last pass has stored wrong pieces there too.
        learned
            .excluded_copies
            .extend(self.copies.iter().map(|copy| copy.backend));
        found || copied || !was_steady
    }

    /// Excludes the shards whose pieces all verify but whose hash differs from the record, and notes them for a report.
    /// Returns whether there are any.
    fn find_corrupt_sources(&self) -> bool {
        let seen = self.seen.lock();
        let mut learned = self.learned.lock();
        let before = learned.excluded.len();
        for (index, shard) in (0u32..).zip(&self.record.shards) {
            let differs = seen
                .shard(index as usize)
                .is_some_and(|hash| !shard.hash.admits(hash));
            if differs && !learned.excluded.contains(&index) {
                learned.excluded.push(index);
                learned.findings.insert(index, ShardState::Corrupt);
            }
        }
        learned.excluded.len() > before
    }

    /// Reports of damaged and missing shards that metad does not know of yet. The wanted shard is left out.
    pub(crate) fn reports(&self) -> Vec<ShardReport> {
        let learned = self.learned.lock();
        let news = learned.findings.iter().filter(|(shard, _)| {
            Some(**shard) != self.wanted
                && self.record.shards[**shard as usize].state == ShardState::Stored
        });
        news.map(|(shard, state)| ShardReport {
            volume: self.record.volume,
            datafile: self.record.datafile,
            shard: *shard,
            backend: self.record.shards[*shard as usize].backend,
            state: *state,
            by_scrub: false,
        })
        .collect()
    }
}
