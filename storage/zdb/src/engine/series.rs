//! Decides what is read ahead for the readers of whole shards. A disk that seeks loses 10 ms with each jump between two
//! readers, so each of them needs runs of several MiB. There is no I/O here.
//!
//! The pieces of a shard are a *series*: their keys differ only in a big-endian number at the end.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::{Duration, Instant};

/// Smaller values are no pieces of a long shard.
pub(super) const LARGE_VALUE_BYTES: u64 = 256 << 10;
/// A shard of a datafile of the default size, with four data shards.
const AHEAD_BYTES: u64 = 17 << 20;
/// A read within this many bytes of the start of a series begins to read all of it. Requests arrive in any order.
const BEGINNING_BYTES: u64 = 2 << 20;
/// After this time, a run is requested again, because the kernel may have dropped it. That costs little if it has not.
const RUN_LIFE: Duration = Duration::from_secs(3);
const RUNS_MAX: usize = 64;

/// Returns what the keys of a series have in common.
pub(super) fn prefix_of(key: &[u8]) -> &[u8] {
    &key[..key.len().saturating_sub(size_of::<u32>())]
}

/// The bytes of a datafile that were requested from the disk for a series.
#[derive(Debug)]
struct Run {
    prefix: Vec<u8>,
    file: u32,
    bytes: Range<u64>,
    requested: Instant,
}

/// The runs that were requested lately. The newest is last.
#[derive(Debug, Default)]
pub(super) struct RecentRuns(VecDeque<Run>);

impl RecentRuns {
    /// Whether these bytes of a datafile are in memory or on their way there.
    pub(super) fn covers(&self, file: u32, read: &Range<u64>, now: Instant) -> bool {
        self.0.iter().any(|run| {
            run.file == file
                && run.bytes.start <= read.start
                && read.end <= run.bytes.end
                && now.saturating_duration_since(run.requested) < RUN_LIFE
        })
    }

    /// Returns the bytes within which the series is requested with the read of this value. `first` is the offset of the
    /// first value of the series, if that is in the same datafile. A single read further on may be a sample, and gets
    /// only its own bytes.
    pub(super) fn limits_for(
        &self,
        key: &[u8],
        read: &Range<u64>,
        first: Option<u64>,
    ) -> Range<u64> {
        let beginning = read.start.saturating_sub(BEGINNING_BYTES)..=read.start;
        match first.filter(|first| beginning.contains(first)) {
            Some(first) => first..first + AHEAD_BYTES,
            None if self.0.iter().any(|run| run.prefix == prefix_of(key)) => {
                read.start..read.start + AHEAD_BYTES
            }
            None => read.clone(),
        }
    }

    /// Notes that the kernel has queued the reads of these bytes.
    pub(super) fn add(&mut self, key: &[u8], file: u32, bytes: Range<u64>, now: Instant) {
        if self.0.len() == RUNS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Run {
            prefix: prefix_of(key).to_vec(),
            file,
            bytes,
            requested: now,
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
        let start = (u64::from(shard) * PIECES + u64::from(piece)) * PIECE;
        let shard_end = u64::from(shard + 1) * PIECES * PIECE;
        let read = start..start + PIECE;
        if runs.covers(0, &read, now) {
            return 0;
        }
        let limits = runs.limits_for(&key, &read, Some(shard_end - PIECES * PIECE));
        let end = limits.end.min(shard_end);
        runs.add(&key, 0, limits.start..end, now);
        end - limits.start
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
        assert_eq!(runs.0.len(), RUNS_MAX);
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
