//! Decides what is read ahead for the readers of whole shards. A disk that seeks loses 10 ms with each jump between two
//! readers, so each of them needs runs of several MiB. There is no I/O here.
//!
//! The pieces of a shard are a *series*: their keys differ only in a big-endian number at the end. A mount says which
//! bytes of a series it wants. For other readers, such as repairs, that is guessed.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::{Duration, Instant};

/// Smaller values are no pieces of a long shard.
pub(super) const LARGE_VALUE_BYTES: u64 = 256 << 10;
/// A shard of a datafile of the default size, with four data shards.
pub(super) const AHEAD_BYTES: u64 = 17 << 20;
/// The same while programs read small files, each of which waits for the run that has begun.
pub(super) const SHORT_AHEAD_BYTES: u64 = 4 << 20;
/// A read within this many bytes of the start of a series begins to read all of it. Requests arrive in any order.
const BEGINNING_BYTES: u64 = 2 << 20;
/// After this time, a run is requested again, because the kernel may have dropped it. That costs little if it has not.
const RUN_LIFE: Duration = Duration::from_secs(3);
/// The head passes over this many bytes in the time of a seek.
const GAP_BYTES_MAX: u64 = 1_500_000;
const REQUESTS_MAX: usize = 64;

/// So many values are remembered of which a part was read. They are 2 GiB of pieces.
const SAMPLED_VALUES: usize = 4096;

/// A place in a series.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SeriesOffset {
    /// The number at the end of a key.
    pub number: u32,
    /// The offset in the value of that key.
    pub offset: u32,
}

/// The bytes of a series that a reader is about to request, so that the disk can read them in one run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WantedBytes {
    /// The first byte.
    pub start: SeriesOffset,
    /// The place after the last byte.
    pub end: SeriesOffset,
}

impl WantedBytes {
    /// All values from this number on.
    pub(super) const fn rest_from(number: u32) -> Self {
        Self {
            start: SeriesOffset { number, offset: 0 },
            end: SeriesOffset {
                number: u32::MAX,
                offset: u32::MAX,
            },
        }
    }

    /// Whether these bytes lie in at most two values.
    pub(super) const fn is_short(&self) -> bool {
        self.end.number.saturating_sub(self.start.number) <= 1
    }

    /// Returns all of the values in which these bytes lie.
    pub(super) const fn whole_values(mut self) -> Self {
        (self.start.offset, self.end.offset) = (0, u32::MAX);
        self
    }

    /// Returns the bytes with which the read of this value begins. Values far before it are left to their own reads,
    /// because a run from there might not reach this value.
    pub(super) fn near(self, number: u32, value_bytes: u64) -> Self {
        let start = match u64::from(number.saturating_sub(self.start.number)) * value_bytes {
            ..=BEGINNING_BYTES => self.start,
            _ => SeriesOffset { number, offset: 0 },
        };
        Self { start, ..self }
    }

    /// Returns the wanted bytes of the frame that holds the value with this number from `value_start` on.
    pub(super) fn within(&self, number: u32, frame: Range<u64>, value_start: u64) -> Range<u64> {
        let at = |place: SeriesOffset| frame.end.min(value_start + u64::from(place.offset));
        let start = match self.start {
            place if place.number == number && place.offset > 0 => at(place),
            _ => frame.start,
        };
        match self.end.number == number {
            true => start..at(self.end).max(start),
            false => start..frame.end,
        }
    }
}

/// Returns the number at the end of a key.
pub(super) fn number_of(key: &[u8]) -> Option<u32> {
    key.last_chunk().copied().map(u32::from_be_bytes)
}

/// The values of which a part was read lately. Each place holds a hash of the last value that has fallen on it.
#[derive(Debug, Default)]
pub(super) struct SampledValues(Vec<u32>);

impl SampledValues {
    /// Notes the read of a part, and returns whether this value or a neighbour had one before. It then probably holds
    /// small files that are all read in some order, and one seek should serve them all.
    pub(super) fn is_repeated(&mut self, prefix: &[u8], number: u32) -> bool {
        self.0.resize(SAMPLED_VALUES, 0);
        let hash = |number: u32| crc32fast::hash(prefix).wrapping_add(number);
        let place = |number: u32| hash(number) as usize % SAMPLED_VALUES;
        let mut near = number.saturating_sub(1)..=number.saturating_add(1);
        let is_repeated = near.any(|other| self.0[place(other)] == hash(other));
        self.0[place(number)] = hash(number);
        is_repeated
    }
}

/// Returns what the keys of a series have in common.
pub(crate) fn prefix_of(key: &[u8]) -> &[u8] {
    &key[..key.len().saturating_sub(size_of::<u32>())]
}

/// Joins the places of the first `bytes_max` of these values into runs, in the order of the disk. The runs leave
/// out what other writers have put between the values, unless the head would pass over that anyway. Such gaps take
/// page cache too, so they at most double the limit.
pub(super) fn runs_of(values: impl Iterator<Item = Range<u64>>, bytes_max: u64) -> Vec<Range<u64>> {
    let mut bytes = 0;
    let mut runs = Vec::from_iter(values.take_while(|value| {
        bytes += value.end - value.start;
        bytes <= bytes_max
    }));
    runs.sort_unstable_by_key(|run| run.start);
    let mut room_for_gaps = bytes_max;
    runs.dedup_by(|next, run| {
        let gap = next.start.saturating_sub(run.end);
        let is_near = gap <= GAP_BYTES_MAX.min(room_for_gaps);
        if is_near {
            room_for_gaps -= gap;
            run.end = next.end;
        }
        is_near
    });
    runs
}

/// The bytes of a datafile that were requested from the disk for a series.
#[derive(Debug)]
struct Request {
    prefix: Vec<u8>,
    file: u32,
    runs: Vec<Range<u64>>,
    time: Instant,
}

/// The runs that were requested lately. The newest request is last.
#[derive(Debug, Default)]
pub(super) struct RecentRuns(VecDeque<Request>);

impl RecentRuns {
    /// Whether these bytes of a datafile are in memory or on their way there.
    pub(super) fn covers(&self, file: u32, read: &Range<u64>, now: Instant) -> bool {
        let has_read = |run: &Range<u64>| run.start <= read.start && read.end <= run.end;
        self.0.iter().any(|request| {
            request.file == file
                && now.saturating_duration_since(request.time) < RUN_LIFE
                && request.runs.iter().any(has_read)
        })
    }

    /// Returns the number from which a series is requested with the read of this value, which has `bytes`. A single
    /// read further on may be a sample, and gets only its own bytes.
    pub(super) fn first_to_request(&self, key: &[u8], bytes: u64) -> Option<u32> {
        let (prefix, number) = (prefix_of(key), number_of(key)?);
        if u64::from(number) * bytes <= BEGINNING_BYTES {
            return Some(0);
        }
        let is_known = self.0.iter().any(|request| request.prefix == prefix);
        is_known.then_some(number)
    }

    /// Notes that the kernel has queued the reads of these runs.
    pub(super) fn add(&mut self, key: &[u8], file: u32, runs: Vec<Range<u64>>, now: Instant) {
        if self.0.len() == REQUESTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Request {
            prefix: prefix_of(key).to_vec(),
            file,
            runs,
            time: now,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PIECE: u64 = 512 << 10;
    const PIECES: u64 = 32;

    /// Reads a piece of shards that follow each other in one datafile, and returns the requested bytes.
    fn read(runs: &mut RecentRuns, shard: u32, piece: u32, now: Instant) -> u64 {
        let key = [shard.to_be_bytes(), piece.to_be_bytes()].concat();
        let place = |piece: u64| {
            let start = (u64::from(shard) * PIECES + piece) * PIECE;
            start..start + PIECE
        };
        if runs.covers(0, &place(piece.into()), now) {
            return 0;
        }
        let requested = match runs.first_to_request(&key, PIECE) {
            Some(first) => runs_of((first.into()..PIECES).map(place), AHEAD_BYTES),
            None => vec![place(piece.into())],
        };
        let bytes = requested.iter().map(|run| run.end - run.start).sum();
        runs.add(&key, 0, requested, now);
        bytes
    }

    #[test]
    fn each_of_two_readers_gets_the_rest_of_its_shard_in_one_run() {
        let (mut runs, now) = (RecentRuns::default(), Instant::now());
        let pieces = [2, 0, 1].into_iter().chain(3..22);
        let pieces = pieces.flat_map(|piece| [(0, piece), (7, piece + 10)]);
        let requested = pieces.map(|(shard, piece)| read(&mut runs, shard, piece, now) / PIECE);
        assert_eq!(
            Vec::from_iter(requested.filter(|pieces| *pieces > 0)),
            [32, 1, 22]
        );
    }

    #[test]
    fn a_sample_of_each_shard_costs_only_itself() {
        let (mut runs, now) = (RecentRuns::default(), Instant::now());
        assert!((0..200).all(|shard| read(&mut runs, shard, 5 + shard % 27, now) == PIECE));
        assert_eq!(runs.0.len(), REQUESTS_MAX);
    }

    #[test]
    fn small_reads_of_neighbouring_pieces_count_as_repeated_in_any_order() {
        let mut sampled = SampledValues::default();
        let repeated = [9, 8, 7, 7, 20, 27, 10].map(|number| sampled.is_repeated(b"a", number));
        assert_eq!(repeated.map(u8::from), [0, 1, 1, 1, 0, 0, 1]);
        assert!(!sampled.is_repeated(b"b", 9));
    }

    #[test]
    fn runs_leave_out_the_shards_of_other_writers_but_not_their_single_pieces() {
        let runs = |places: &[u64]| {
            let runs = runs_of(
                places.iter().map(|at| at * PIECE..(at + 1) * PIECE),
                AHEAD_BYTES,
            );
            Vec::from_iter(runs.iter().map(|run| (run.start / PIECE, run.end / PIECE)))
        };
        assert_eq!(runs(&[33, 38, 0, 35, 34]), [(0, 1), (33, 39)]);
        assert_eq!(runs(&Vec::from_iter(0..64)), [(0, AHEAD_BYTES / PIECE)]);
        let scattered = runs(&Vec::from_iter((0..200).step_by(3)));
        let pieces: u64 = scattered.iter().map(|(start, end)| end - start).sum();
        assert_eq!(pieces * PIECE, 2 * AHEAD_BYTES);
    }

    #[test]
    fn only_the_first_and_the_last_value_are_wanted_in_part() {
        let at = |number, offset| SeriesOffset { number, offset };
        let wanted = WantedBytes {
            start: at(3, 100),
            end: at(9, 50),
        };
        let within = |wanted: WantedBytes, number| wanted.within(number, 1_000..2_000, 1_020);
        assert_eq!(
            [3, 4, 9].map(|number| within(wanted, number)),
            [1_120..2_000, 1_000..2_000, 1_000..1_070]
        );
        assert_eq!(wanted.near(7, PIECE), wanted);
        assert_eq!(wanted.near(8, PIECE).start, at(8, 0));
        let nonsense = WantedBytes {
            start: at(3, u32::MAX),
            end: at(3, 0),
        };
        assert_eq!(within(nonsense, 3), 2_000..2_000);
    }

    #[test]
    fn a_shard_that_is_read_again_later_is_requested_again() {
        let (mut runs, now) = (RecentRuns::default(), Instant::now());
        for now in [now, now + RUN_LIFE] {
            let requested: u64 = (0..32).map(|piece| read(&mut runs, 0, piece, now)).sum();
            assert_eq!(requested, PIECES * PIECE);
        }
    }
}
