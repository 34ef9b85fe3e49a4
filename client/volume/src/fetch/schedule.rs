//! Decides which pieces are requested next, and which pieces stay in memory. No I/O and no clock.
//!
//! ```text
//! want(piece) -> step() -> requests -> complete(request) -> step() ... -> the waiter gets its pieces
//! ```
//!
//! Each step goes through all wanted pieces, the most urgent one first, and lets [`super::choice`] choose their
//! sources. A chosen piece is requested only if the window of its backend has room. Otherwise it just adds to the
//! backlog that later choices of this step see, and the next step chooses again with newer measurements.
//!
//! A want may be for a part of a piece. The same part of all pieces of its row is then treated as a row of its own.
//!
//! Invariants: a piece is never requested while it is in memory or on its way; a row gets more than `k` pieces only by
//! a hedge; each class has its own windows, so that a program waits for room behind read-ahead only in rows that are
//! read ahead.

#[cfg(test)]
mod simulation;
mod stretches;

use super::choice::{Offer, RowOffers, Supply};
use super::speeds::{Forecast, Observation, Speeds};
use super::{
    FetchError, Object, PIECE_MEMORY_BYTES, PieceFailure, READ_AHEAD_BYTES_MAX, ReaderPosition,
};
use bytes::Bytes;
use qsfs_fs::read_ahead::NEAR_BYTES;
use qsfs_link::Class;
use qsfs_zdb::internal::WantedBytes;
use qsfs_zstor::codec::{PIECE_BYTES, PieceRef, TooFewShards};
use qsfs_zstor::id::{BackendId, DatafileId, Salt};
use qsfs_zstor::record::{Shard, ShardState};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Instant;
use stretches::Stretches;
use tokio::sync::oneshot;

/// The window of a backend limits the bytes requested from it at once. It covers this many round trips: more than one,
/// so that the measured rate can grow.
const WINDOW_ROUND_TRIPS: f64 = 2.0;
/// Extra time that the window of a backend covers, for the backend's disk and for our own delays.
const WINDOW_SLACK_S: f64 = 0.02;
/// Requests that no program waits for may occupy the whole link for this time, in addition to their round trips.
const LINK_WINDOW_S: f64 = 0.5;
/// Requests that no program waits for may exceed `LINK_WINDOW_S` by some pieces, so that several sites send at once
/// even on the slowest link. With the smallest number, the pieces of far sites fill the window while a near site is
/// idle. So it is as many pieces as the link carries in `LINK_WINDOW_PIECES_S`.
const LINK_WINDOW_PIECES: (f64, f64) = (3.0, 8.0);
const LINK_WINDOW_PIECES_S: f64 = 2.5;
/// Part of the fetched bytes that may be fetched again because a backend is slow.
const HEDGED_PART: f64 = 0.04;
/// Limit on the bytes that hedges may use in a burst. A hedge requests other pieces of a row to replace a late piece.
const HEDGE_BURST_BYTES: f64 = 6.0 * 1024.0 * 1024.0;
/// A piece counts as at least this large, which limits the number of small pieces.
const COUNTED_BYTES_MIN: usize = 64 << 10;
/// Limit on the bytes of wanted pieces that are requested ahead, for all readers together.
const AHEAD_BYTES_MAX: u64 = READ_AHEAD_BYTES_MAX + (8 << 20);
/// The read-ahead of one reader ends at this many parts of pieces. Each costs a seek, which is wasted if the reader
/// stops before it.
pub(super) const AHEAD_PARTS_MAX: usize = 128;

/// A row of a stripe, with the start and end of the part if the row does not have whole pieces.
type RowId = (DatafileId, Salt, Option<(usize, usize)>, u32);

/// The answer to a waiting read: the wanted piece, or `k` other pieces of its row.
#[derive(Debug)]
pub(super) struct Delivery {
    pub(super) pieces: Vec<(PieceRef, Bytes)>,
    /// Whether the wanted piece must be reconstructed because a piece has failed or was late.
    pub(super) degraded: bool,
}

/// Who wants a piece.
#[derive(Debug)]
pub(super) enum Need {
    /// A read that is in progress. Dropping the receiver ends the need.
    Waiter(oneshot::Sender<Result<Delivery, FetchError>>),
    /// A sequential reader, until it has passed all `ends`.
    Reader {
        position: Weak<ReaderPosition>,
        /// For each group of chunks in the piece, the offset in the file by which the reader has first needed that
        /// group. From then on the group is cached, so later uses do not need the piece.
        ends: BTreeMap<u32, u64>,
    },
}

/// A wanted data piece.
#[derive(Debug)]
pub(super) struct Want {
    pub(super) object: Arc<Object>,
    pub(super) piece: PieceRef,
    /// The wanted bytes of the payload, if not all.
    pub(super) part: Option<Range<usize>>,
    pub(super) class: Class,
    pub(super) need: Need,
    /// The shards that must not be used, or have failed, each with the reason.
    pub(super) failed: Vec<(usize, String)>,
    /// The tracing span in which the requests for this piece run.
    pub(super) span: tracing::Span,
}

impl Want {
    fn may_use(&self, shard: usize) -> bool {
        self.failed.iter().all(|(failed, _)| *failed != shard)
    }

    fn piece_bytes(&self) -> usize {
        let whole = || self.object.stripe().layout().piece_len(self.piece.piece);
        self.part.as_ref().map_or_else(whole, Range::len)
    }
}

/// A piece to fetch. When the fetch ends, the request must be passed to [`Schedule::complete`].
#[derive(Debug)]
pub(super) struct PieceRequest {
    pub(super) object: Arc<Object>,
    pub(super) piece: PieceRef,
    /// The bytes of the payload to fetch, if not all.
    pub(super) part: Option<Range<usize>>,
    /// What the disk should read together with this piece, if that is known.
    pub(super) wanted: Option<WantedBytes>,
    pub(super) backend: BackendId,
    pub(super) class: Class,
    pub(super) span: tracing::Span,
}

#[derive(Debug, Clone, Copy)]
struct InFlight {
    backend: BackendId,
    class: Class,
    bytes: f64,
    /// Requests are numbered in the order in which they are made.
    number: u64,
    /// Whether other pieces were requested to replace this late piece.
    hedged: bool,
}

#[derive(Debug, Default)]
struct Slot {
    payload: Option<Bytes>,
    request: Option<InFlight>,
    /// The last step in which the piece arrived or was delivered.
    used_in: u64,
    /// The last step that chose this piece as a source.
    chosen_in: u64,
    /// The last step in which the piece had to stay in memory.
    kept_in: u64,
}

#[derive(Debug)]
struct QueuedWant {
    want: Want,
    /// The class with which the want was added. Each step derives the class of the requests from it.
    urgency: Class,
    /// Order within the class: the arrival of a waiter, or the distance from a reader.
    rank: u64,
    /// Whether the piece is needed soon enough to be fetched.
    active: bool,
}

#[derive(Debug, Default)]
struct Row {
    /// One slot for each shard, in the order of the shards.
    slots: Vec<Slot>,
    wants: Vec<QueuedWant>,
    degraded: bool,
}

impl Row {
    fn is_satisfied(&self, want: &Want) -> bool {
        self.is_here(want, want.piece.shard)
            || self.here(want).count() >= want.object.record().geometry.data()
    }

    fn is_here(&self, want: &Want, shard: usize) -> bool {
        self.slots[shard].payload.is_some() && want.may_use(shard)
    }

    fn here(&self, want: &Want) -> impl Iterator<Item = usize> {
        (0..self.slots.len()).filter(move |shard| self.is_here(want, *shard))
    }

    fn deliver(&mut self, want: Want, step: u64) {
        let is_direct = self.is_here(&want, want.piece.shard);
        let shards: Vec<usize> = match is_direct {
            true => vec![want.piece.shard],
            false => self.here(&want).collect(),
        };
        let pieces = shards.into_iter().filter_map(|shard| {
            let slot = &mut self.slots[shard];
            slot.used_in = step;
            let piece = want.piece.piece;
            Some((PieceRef { shard, piece }, slot.payload.clone()?))
        });
        let delivery = Delivery {
            pieces: pieces.collect(),
            degraded: self.degraded && !is_direct,
        };
        if let Need::Waiter(waiter) = want.need {
            // Sending fails if the read was cancelled, which is harmless.
            let _ = waiter.send(Ok(delivery));
        }
    }
}

/// The wanted pieces, the requests in progress and the pieces in memory.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    rows: BTreeMap<RowId, Row>,
    speeds: Speeds,
    steps: u64,
    /// The last number that was given to a waiter or a request.
    numbers: u64,
    /// Hedged bytes that are not paid for yet. Each fetched byte pays for [`HEDGED_PART`] of a byte.
    hedge_debt_bytes: f64,
}

fn row_id(object: &Object, row: u32, part: Option<&Range<usize>>) -> RowId {
    let part = part.map(|part| (part.start, part.end));
    (object.record().datafile, object.record().salt, part, row)
}

fn counted_bytes(bytes: usize) -> usize {
    bytes.max(COUNTED_BYTES_MIN)
}

impl Schedule {
    /// Adds a wanted piece. Returns false if it was delivered from memory, so that no step is needed.
    pub(super) fn want(&mut self, want: Want) -> bool {
        let id = row_id(&want.object, want.piece.piece, want.part.as_ref());
        let row = self.rows.entry(id).or_default();
        let shards = want.object.record().shards.len().max(row.slots.len());
        row.slots.resize_with(shards, Slot::default);
        match &want.need {
            Need::Waiter(_) if row.is_satisfied(&want) => {
                row.deliver(want, self.steps);
                return false;
            }
            Need::Waiter(_) => {}
            // A file with small extents has many extents in one piece, so extend an existing want instead of adding
            // another.
            Need::Reader { position, ends } => {
                for known in &mut row.wants {
                    if let Need::Reader {
                        position: other,
                        ends: known_ends,
                    } = &mut known.want.need
                        && other.ptr_eq(position)
                        && known.want.piece == want.piece
                    {
                        for (group, end) in ends {
                            let known_end = known_ends.entry(*group).or_insert(*end);
                            *known_end = (*known_end).min(*end);
                        }
                        return true;
                    }
                }
            }
        }
        self.numbers += 1;
        row.wants.push(QueuedWant {
            urgency: want.class,
            want,
            rank: self.numbers,
            active: true,
        });
        true
    }

    /// Records the end of a request: its payload, or its failure.
    pub(super) fn complete(
        &mut self,
        request: &PieceRequest,
        outcome: Result<Bytes, PieceFailure>,
    ) {
        let bytes = outcome.as_ref().map_or(0, Bytes::len);
        self.speeds.completed(request.backend, bytes as u64);
        self.hedge_debt_bytes = (self.hedge_debt_bytes - bytes as f64 * HEDGED_PART).max(0.0);
        let id = row_id(&request.object, request.piece.piece, request.part.as_ref());
        let row = self.rows.get_mut(&id).expect("rows with a request stay");
        let shard = request.piece.shard;
        row.slots[shard].request = None;
        match outcome {
            Ok(payload) => {
                row.slots[shard].payload = Some(payload);
                row.slots[shard].used_in = self.steps;
                while let Some(at) = row.wants.iter().position(|queued| {
                    matches!(queued.want.need, Need::Waiter(_)) && row.is_satisfied(&queued.want)
                }) {
                    let queued = row.wants.swap_remove(at);
                    row.deliver(queued.want, self.steps);
                }
            }
            Err(failure) => {
                let reason = failure.describe(shard, request.backend);
                row.degraded = true;
                for QueuedWant { want, .. } in &mut row.wants {
                    // A newer record may place the shard on another backend, which has not failed.
                    let place = want.object.record().shards.get(shard);
                    if place.is_some_and(|place| place.backend == request.backend) {
                        want.failed.push((shard, reason.clone()));
                    }
                }
            }
        }
    }

    /// Notes that a group of chunks is cached now, so that no sequential reader needs this piece for it.
    pub(super) fn note_cached(&mut self, object: &Object, piece: PieceRef, group: u32) {
        let row = self.rows.get_mut(&row_id(object, piece.piece, None));
        for queued in row.into_iter().flat_map(|row| &mut row.wants) {
            if let Need::Reader { ends, .. } = &mut queued.want.need {
                ends.remove(&group);
            }
        }
    }

    /// Whether a data piece is in memory or can be reconstructed from there.
    pub(super) fn has(&self, object: &Object, piece: PieceRef) -> bool {
        let row = self.rows.get(&row_id(object, piece.piece, None));
        let slots = row.map_or(&[][..], |row| &row.slots);
        let is_here = |slot: &&Slot| slot.payload.is_some();
        slots.get(piece.shard).filter(is_here).is_some()
            || slots.iter().filter(is_here).count() >= object.record().geometry.data()
    }

    /// Whether a whole data piece is in memory or wanted.
    pub(super) fn expects(&self, object: &Object, piece: PieceRef) -> bool {
        let row = self.rows.get(&row_id(object, piece.piece, None));
        let mut wants = row.into_iter().flat_map(|row| &row.wants);
        wants.any(|queued| queued.want.piece == piece) || self.has(object, piece)
    }

    /// Whether a sequential reader wants these bytes of a data piece, or all of it.
    pub(super) fn is_read_ahead(
        &self,
        object: &Object,
        piece: PieceRef,
        part: &Range<usize>,
    ) -> bool {
        let rows = [None, Some(part)].map(|part| self.rows.get(&row_id(object, piece.piece, part)));
        let mut wants = rows.into_iter().flatten().flat_map(|row| &row.wants);
        wants.any(|queued| {
            queued.want.piece == piece && matches!(queued.want.need, Need::Reader { .. })
        })
    }

    /// Whether a sequential reader of a file will read more of this object.
    pub(super) fn has_reader(&self, object: &Object) -> bool {
        let rows = self
            .rows
            .range(row_id(object, 0, None)..=row_id(object, u32::MAX, None));
        rows.flat_map(|(_, row)| &row.wants).any(|queued| {
            matches!(&queued.want.need, Need::Reader { position, .. } if position.strong_count() > 0)
        })
    }

    /// Returns the backends for which the next step needs an observation.
    pub(super) fn backends(&self) -> BTreeSet<BackendId> {
        let mut backends: BTreeSet<_> = self.speeds.busy().collect();
        let mut last = None;
        for queued in self.rows.values().flat_map(|row| &row.wants) {
            let object = &queued.want.object;
            if last.replace(Arc::as_ptr(object)) != Some(Arc::as_ptr(object)) {
                backends.extend(object.record().shards.iter().map(|shard| shard.backend));
            }
        }
        backends
    }

    /// Whether requests are in progress, whose speed has to be watched.
    pub(super) fn is_busy(&self) -> bool {
        self.speeds.busy().next().is_some()
    }

    /// When requested bytes last arrived.
    pub(super) const fn progress(&self) -> Option<Instant> {
        self.speeds.progress()
    }

    /// Size of the pieces in memory.
    pub(super) fn bytes(&self) -> usize {
        let slots = self.rows.values().flat_map(|row| &row.slots);
        slots.flat_map(|slot| &slot.payload).map(Bytes::len).sum()
    }

    /// Drops the pieces in memory. The next step requests again those that are still wanted.
    pub(super) fn drop_pieces(&mut self) {
        let slots = self.rows.values_mut().flat_map(|row| &mut row.slots);
        slots.for_each(|slot| slot.payload = None);
    }

    /// Drops the pieces in memory and cancels the read-ahead.
    pub(super) fn clear(&mut self) {
        self.drop_pieces();
        for row in self.rows.values_mut() {
            row.degraded = false;
            row.wants
                .retain(|queued| matches!(queued.want.need, Need::Waiter(_)));
        }
    }

    /// Returns the pieces to request now. `observed` describes the [`Schedule::backends`].
    pub(super) fn step(
        &mut self,
        observed: &BTreeMap<BackendId, Observation>,
        limit_bytes_per_s: Option<u64>,
        now: Instant,
    ) -> Vec<PieceRequest> {
        self.steps += 1;
        let forecast = self.speeds.forecast(observed, limit_bytes_per_s, now);
        let mut rows: Vec<&mut Row> = self.rows.values_mut().collect();
        let order = order_wants(&mut rows, now);
        let mut plan = Plan::new(forecast, &rows, self.steps);
        let mut requests = Vec::new();
        let mut hopeless = Vec::new();
        for (row_index, want_index) in order {
            let row = &mut *rows[row_index];
            row.wants[want_index].want.class = plan.class_of(row, want_index);
            let want = &row.wants[want_index].want;
            let is_waiter = matches!(want.need, Need::Waiter(_));
            if !is_waiter && plan.kept_bytes >= PIECE_MEMORY_BYTES {
                continue;
            }
            if !row.is_satisfied(want) {
                if is_waiter {
                    plan.hedge(row, want_index, &mut self.hedge_debt_bytes);
                }
                match plan.choose(row, want_index) {
                    Some(shards) => requests.extend(shards.into_iter().filter_map(|shard| {
                        plan.request(row, want_index, shard, &mut self.numbers)
                    })),
                    None if is_waiter => hopeless.push((row_index, want_index)),
                    // The read that needs the piece tries again, and reports the failure.
                    None => {}
                }
            }
            plan.keep(row, want_index);
        }
        hopeless.sort_unstable();
        for (row_index, want_index) in hopeless.into_iter().rev() {
            refuse(rows[row_index].wants.swap_remove(want_index).want);
        }
        for request in &requests {
            self.speeds.requested(request.backend);
        }
        self.evict();
        requests
    }

    /// Drops pieces while the memory limit is exceeded. Pieces of rows that nobody wants go first, and pieces that a
    /// reader will reach go last.
    fn evict(&mut self) {
        let mut bytes = 0;
        let mut evictable = Vec::new();
        for Row { slots, wants, .. } in self.rows.values_mut() {
            for (shard, slot) in slots.iter_mut().enumerate() {
                let Some(payload) = &slot.payload else {
                    continue;
                };
                bytes += counted_bytes(payload.len());
                if slot.kept_in != self.steps {
                    let is_wanted = wants.iter().any(|queued| queued.want.piece.shard == shard);
                    evictable.push(((is_wanted, !wants.is_empty(), slot.used_in), slot));
                }
            }
        }
        if bytes > PIECE_MEMORY_BYTES {
            evictable.sort_by_key(|(order, _)| *order);
        }
        for (_, slot) in evictable {
            if bytes <= PIECE_MEMORY_BYTES {
                break;
            }
            bytes -= counted_bytes(slot.payload.take().map_or(0, |payload| payload.len()));
        }
        // A part serves only one chunk, which the fetcher keeps decrypted.
        self.rows.retain(|(_, _, part, _), row| {
            let is_used =
                |slot: &Slot| slot.request.is_some() || (slot.payload.is_some() && part.is_none());
            !row.wants.is_empty() || row.slots.iter().any(is_used)
        });
    }
}

/// Drops the wants that have ended, and returns the active wants as indices of row and want, the most urgent first.
fn order_wants(rows: &mut [&mut Row], now: Instant) -> Vec<(usize, usize)> {
    let mut order = Vec::new();
    for (row_index, row) in rows.iter_mut().enumerate() {
        row.wants.retain_mut(|queued| match &queued.want.need {
            Need::Waiter(waiter) => !waiter.is_closed(),
            Need::Reader { position, ends } => {
                let nearest = |at: Arc<ReaderPosition>| {
                    ends.values().filter_map(|end| at.distance(*end, now)).min()
                };
                let distance = position.upgrade().and_then(nearest);
                distance.inspect(|bytes| queued.rank = *bytes).is_some()
            }
        });
        for (want_index, queued) in row.wants.iter().enumerate() {
            let is_reader = matches!(queued.want.need, Need::Reader { .. });
            let urgency = (queued.urgency, is_reader, queued.rank);
            order.push((urgency, row_index, want_index));
        }
    }
    order.sort_unstable();
    let mut active = Vec::with_capacity(order.len());
    let mut ahead_bytes = 0;
    let mut parts_by_reader = BTreeMap::new();
    for (_, row_index, want_index) in order {
        let queued = &mut rows[row_index].wants[want_index];
        if let Need::Reader { position, .. } = &queued.want.need {
            let parts = parts_by_reader.entry(position.as_ptr()).or_insert(0);
            *parts += usize::from(queued.want.part.is_some());
            let is_near = *parts <= AHEAD_PARTS_MAX;
            if is_near {
                ahead_bytes += counted_bytes(queued.want.piece_bytes()) as u64;
            }
            queued.active = is_near && ahead_bytes <= AHEAD_BYTES_MAX;
        }
        active.extend(queued.active.then_some((row_index, want_index)));
    }
    active
}

/// Tells a waiter that too few shards are left.
fn refuse(want: Want) {
    let geometry = want.object.record().geometry;
    let failed: Vec<_> = (0..geometry.total())
        .filter(|shard| !want.may_use(*shard))
        .collect();
    let few = TooFewShards {
        row: want.piece.piece,
        usable: geometry.total() - failed.len(),
        needed: geometry.data(),
        failed,
    };
    let reasons: Vec<_> = want.failed.into_iter().map(|(_, reason)| reason).collect();
    if let Need::Waiter(waiter) = want.need {
        // Sending fails if the read was cancelled, which is harmless.
        let _ = waiter.send(Err(FetchError::TooFewShards(few, reasons.join("; "))));
    }
}

/// What one backend has to deliver.
#[derive(Debug, Default)]
struct Load {
    /// Requested bytes, by class.
    requested: [f64; Class::ALL.len()],
    /// Bytes of the pieces that this step has chosen but not requested, because a window was full.
    waiting: f64,
}

/// The state of one step.
struct Plan {
    step: u64,
    forecast: Forecast,
    stretches: Stretches,
    in_flight: Vec<InFlight>,
    loads: BTreeMap<BackendId, Load>,
    /// Requested bytes by class, without the requests to silent backends.
    link_load: [f64; Class::ALL.len()],
    /// Bytes of the pieces that must stay in memory, or will have to.
    kept_bytes: usize,
    /// Limit on the bytes that each class may have requested at once. [`Class::Read`] has no such limit.
    link_window: f64,
}

impl Plan {
    fn new(forecast: Forecast, rows: &[&mut Row], step: u64) -> Self {
        let round_trips = forecast.backends.values().map(|speed| speed.round_trip_s);
        let round_trips_s = WINDOW_ROUND_TRIPS * round_trips.fold(0.0, f64::max);
        let pieces = forecast.link_bytes_per_s * LINK_WINDOW_PIECES_S / f64::from(PIECE_BYTES);
        let link_window = forecast.link_bytes_per_s * (round_trips_s + LINK_WINDOW_S)
            + pieces.clamp(LINK_WINDOW_PIECES.0, LINK_WINDOW_PIECES.1) * f64::from(PIECE_BYTES);
        let mut plan = Self {
            step,
            forecast,
            stretches: Stretches::of(rows),
            in_flight: Vec::new(),
            loads: BTreeMap::new(),
            link_load: Default::default(),
            kept_bytes: 0,
            link_window,
        };
        let slots = rows.iter().flat_map(|row| &row.slots);
        for request in slots.filter_map(|slot| slot.request) {
            plan.count(request);
        }
        plan
    }

    fn count(&mut self, request: InFlight) {
        self.in_flight.push(request);
        let load = self.loads.entry(request.backend).or_default();
        load.requested[request.class as usize] += request.bytes;
        if !self.forecast.backends[&request.backend].silent {
            self.link_load[request.class as usize] += request.bytes;
        }
    }

    /// Describes one piece of the row from the view of a want.
    fn offer(&self, row: &Row, want: &Want, shard: usize) -> Offer {
        let place = &want.object.record().shards[shard];
        let slot = &row.slots[shard];
        let backend = slot
            .request
            .map_or(place.backend, |request| request.backend);
        let speed = self.forecast.backends[&backend];
        let is_waiter = matches!(want.need, Need::Waiter(_));
        let supply = match slot.request {
            _ if !want.may_use(shard) => Supply::Failed,
            _ if slot.payload.is_some() => Supply::Here,
            Some(request) if request.hedged || (is_waiter && speed.silent) => Supply::Late,
            Some(_) => Supply::Coming,
            None if slot.chosen_in == self.step => Supply::Coming,
            None => Supply::Available,
        };
        let backlog_bytes = self.loads.get(&backend).map_or(0.0, |load| {
            let before: f64 = load.requested[..=want.class as usize].iter().sum();
            (before - speed.partial_bytes).max(0.0) + load.waiting
        });
        Offer {
            supply,
            speed,
            backlog_bytes,
            last_resort: speed.silent || speed.avoided || place.state != ShardState::Stored,
        }
    }

    /// Describes the whole row from the view of a want.
    fn offers(&self, row: &Row, want: &Want) -> RowOffers {
        let shards = 0..want.object.record().shards.len();
        let offers: Vec<_> = shards.map(|shard| self.offer(row, want, shard)).collect();
        let data_shards = want.object.record().geometry.data();
        let is_open = |shard: &usize| {
            let mut wants = row.wants.iter();
            !matches!(offers[*shard].supply, Supply::Here | Supply::Coming)
                && wants.any(|other| other.active && other.want.piece.shard == *shard)
        };
        RowOffers {
            open_wants: (0..data_shards).filter(is_open).count(),
            offers,
            data_shards,
            piece_bytes: want.piece_bytes() as f64,
            link_bytes_per_s: self.forecast.link_bytes_per_s,
        }
        .preferring_home()
    }

    fn link_has_room(&self, class: Class) -> bool {
        class == Class::Read || self.link_load[class as usize] < self.link_window
    }

    /// Returns the shards to request in order to get one wanted piece of the row. The list is empty if nothing is to be
    /// requested now. Returns `None` if too few shards are left.
    fn choose(&self, row: &mut Row, want_index: usize) -> Option<Vec<usize>> {
        let want = &row.wants[want_index].want;
        let shard = want.piece.shard;
        let own = self.offer(row, want, shard);
        row.degraded |= own.supply == Supply::Late;
        // Most wants of most steps end here, which keeps a step cheap.
        if own.supply == Supply::Coming || !self.link_has_room(want.class) {
            return Some(Vec::new());
        }
        if own.is_obvious() && !own.speed.is_remote {
            return Some(vec![shard]);
        }
        let offers = self.offers(row, want);
        match offers.offers[shard].is_obvious() {
            true => Some(vec![shard]),
            false => offers.choose(shard),
        }
    }

    /// Marks requests as hedged if they keep a program waiting although other backends are far faster. Other pieces of
    /// the row are then requested instead.
    fn hedge(&self, row: &mut Row, want_index: usize, debt_bytes: &mut f64) {
        let want = &row.wants[want_index].want;
        if want.class != Class::Read {
            return;
        }
        let direct = row.slots[want.piece.shard].request;
        let awaited = match direct {
            Some(request) if !request.hedged => want.piece.shard..want.piece.shard + 1,
            _ => 0..want.object.record().shards.len(),
        };
        for shard in awaited {
            let Some(request) = row.slots[shard].request.filter(|request| !request.hedged) else {
                continue;
            };
            if request.class == Class::ReadAhead && self.most_backends_read_ahead(want) {
                continue;
            }
            let speed = self.forecast.backends[&request.backend];
            let before = self
                .in_flight
                .iter()
                .filter(|other| other.backend == request.backend && other.number <= request.number);
            let left_bytes = before.map(|other| other.bytes).sum::<f64>() - speed.partial_bytes;
            let offers = self.offers(row, want);
            let expected = offers.count(Supply::Here) + offers.count(Supply::Coming);
            let cost = (offers.data_shards + 1).saturating_sub(expected) as f64 * request.bytes;
            if *debt_bytes < HEDGE_BURST_BYTES && offers.is_outpaced(shard, 0.0, left_bytes) {
                *debt_bytes += cost;
                row.slots[shard].request = Some(InFlight {
                    hedged: true,
                    ..request
                });
            }
        }
    }

    /// Returns the class of the requests for a want. A sequential reader that has caught up with its read-ahead stays
    /// in the read-ahead class, and is served first within that class. A connection of a more urgent class would start
    /// with a small window, and all read-ahead would give way to that connection.
    fn class_of(&self, row: &Row, want_index: usize) -> Class {
        let QueuedWant { want, urgency, .. } = &row.wants[want_index];
        let is_reader = |other: &&QueuedWant| {
            other.urgency != Class::Read && matches!(other.want.need, Need::Reader { .. })
        };
        let mut ahead = row.wants.iter().filter(is_reader).peekable();
        // The kernel sends several reads at once, so the reader may have passed this piece already.
        let has_caught_up = *urgency == Class::Read
            && ahead.peek().is_some()
            && ahead.all(|other| other.want.piece != want.piece || other.rank <= NEAR_BYTES);
        match has_caught_up && self.most_backends_read_ahead(want) {
            true => Class::ReadAhead,
            false => *urgency,
        }
    }

    /// Whether more than half of the backends of a want are busy with read-ahead. The link is then in use while a
    /// sequential reader waits, and a hedge would only add bytes.
    fn most_backends_read_ahead(&self, want: &Want) -> bool {
        let shards = &want.object.record().shards;
        let loads = shards
            .iter()
            .filter_map(|place| self.loads.get(&place.backend));
        let busy = loads.filter(|load| load.requested[Class::ReadAhead as usize] > 0.0);
        let is_at_home = |place: &&Shard| !self.forecast.backends[&place.backend].is_remote;
        let at_home = shards.iter().filter(is_at_home).count();
        let sources = if at_home >= want.object.record().geometry.data() {
            at_home
        } else {
            shards.len()
        };
        2 * busy.count() > sources
    }

    /// Marks a piece as chosen, and returns its request if the windows have room for it.
    fn request(
        &mut self,
        row: &mut Row,
        want_index: usize,
        shard: usize,
        numbers: &mut u64,
    ) -> Option<PieceRequest> {
        let want = &row.wants[want_index].want;
        let backend = want.object.record().shards[shard].backend;
        let class = want.class;
        let bytes = want.piece_bytes() as f64;
        let speed = self.forecast.backends[&backend];
        let round_trips_s = WINDOW_ROUND_TRIPS * speed.round_trip_s;
        let window = speed.pace * (round_trips_s + WINDOW_SLACK_S) + f64::from(PIECE_BYTES);
        let link_has_room = self.link_has_room(class);
        let load = self.loads.entry(backend).or_default();
        row.slots[shard].chosen_in = self.step;
        if load.requested[class as usize] >= window || !link_has_room {
            load.waiting += bytes;
            return None;
        }
        *numbers += 1;
        let request = InFlight {
            backend,
            class,
            bytes,
            number: *numbers,
            hedged: false,
        };
        row.slots[shard].request = Some(request);
        self.count(request);
        Some(PieceRequest {
            object: Arc::clone(&want.object),
            piece: PieceRef {
                shard,
                ..want.piece
            },
            part: want.part.clone(),
            wanted: self.stretches.around(&row.wants[want_index]),
            backend,
            class,
            span: want.span.clone(),
        })
    }

    /// Keeps the pieces in memory that will serve a want: the wanted piece itself, or else the whole row.
    fn keep(&mut self, row: &mut Row, want_index: usize) {
        let want = &row.wants[want_index].want;
        let step = self.step;
        let is_expected = |slot: &Slot| {
            slot.payload.is_some() || slot.request.is_some() || slot.chosen_in == step
        };
        let own = &row.slots[want.piece.shard];
        let is_direct = want.may_use(want.piece.shard)
            && is_expected(own)
            && (own.payload.is_some() || matches!(want.need, Need::Reader { .. }));
        for (shard, slot) in row.slots.iter_mut().enumerate() {
            if (shard == want.piece.shard || !is_direct)
                && is_expected(slot)
                && slot.kept_in != step
            {
                slot.kept_in = step;
                self.kept_bytes += counted_bytes(want.piece_bytes());
            }
        }
    }
}
