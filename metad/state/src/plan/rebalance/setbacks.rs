//! The moves that went wrong, and what a pass avoids because of them.

use crate::plan::facts::RecordName;
use qsfs_zstor::id::BackendId;
use std::collections::{BTreeMap, VecDeque};

/// After this many failed moves in a row, a backend gets no more shards until the next pass. It would otherwise stay
/// the emptiest backend, and no other one would get a turn.
const FAILURES_MAX: u32 = 3;

/// How long an agent may still work on a move that the leader has given up. Meanwhile no other shard of the record
/// moves: two moves that are each safe can put their shards on the same node. Current agents notice that themselves,
/// but older ones do not. Those ignore limits and pauses, so their moves end long before this time.
const UNANSWERED_FOR_MS: u64 = 60 * 60_000;

/// Maximum number of unanswered moves that are remembered.
const UNANSWERED_MAX: usize = 256;

/// The moves to one backend that have failed in a row.
#[derive(Debug, Default)]
struct TargetFailures {
    count: u32,
    last_error: String,
}

#[derive(Debug, Default)]
pub(super) struct MoveSetbacks {
    targets: BTreeMap<BackendId, TargetFailures>,
    /// The records of moves that ended without a report, and until when they stay here. The oldest comes first.
    unanswered: VecDeque<(RecordName, u64)>,
}

impl MoveSetbacks {
    pub(super) fn note_success(&mut self, target: BackendId) {
        self.targets.remove(&target);
    }

    pub(super) fn note_failure(&mut self, target: BackendId, error: &str) {
        let failures = self.targets.entry(target).or_default();
        failures.count += 1;
        error.clone_into(&mut failures.last_error);
    }

    pub(super) fn note_unanswered(&mut self, name: RecordName, target: BackendId, now_ms: u64) {
        self.note_failure(target, "its agent did not answer");
        if self.unanswered.len() == UNANSWERED_MAX {
            self.unanswered.pop_front();
        }
        self.unanswered
            .push_back((name, now_ms + UNANSWERED_FOR_MS));
    }

    /// Drops the unanswered moves that must have ended by now. Returns whether there were any.
    pub(super) fn expire(&mut self, now_ms: u64) -> bool {
        let before = self.unanswered.len();
        self.unanswered.retain(|(_, until_ms)| now_ms < *until_ms);
        self.unanswered.len() < before
    }

    /// Lets all backends get shards again.
    pub(super) fn forgive_targets(&mut self) {
        self.targets.clear();
    }

    pub(super) fn keeps_failing(&self, target: BackendId) -> bool {
        let failures = self.targets.get(&target);
        failures.is_some_and(|failures| failures.count >= FAILURES_MAX)
    }

    /// Whether an agent may still be moving a shard of this record.
    pub(super) fn may_still_move(&self, name: RecordName) -> bool {
        self.unanswered.iter().any(|(other, _)| *other == name)
    }

    /// Describes the backend with the most failures in a row, for the status.
    pub(super) fn worst_target(&self) -> Option<String> {
        let targets = self.targets.iter();
        let (backend, failures) = targets.max_by_key(|(_, failures)| failures.count)?;
        let error = &failures.last_error;
        Some(format!("the last move to disk {backend} failed: {error}"))
    }
}
