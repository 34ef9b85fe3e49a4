//! Keeps the log short: decides when a snapshot is due and how much of the log is purged after it.
//!
//! ```text
//! log:  purged | kept for late followers | snapshot | not in a snapshot yet ... applied | not applied yet
//!                                                   |------- cost: due at [`snapshot_due_at`] ---|
//! ```
//!
//! A snapshot writes the whole state. With a fixed threshold a large state would be rewritten for every few changes, so
//! the threshold grows with the size of the snapshot: snapshots write at most about twice as much as the log.
//! [`Sizes::snapshot_cost_max`] bounds the log, and with it disk space, the index in memory and the replay at a start.

use crate::environment::{self, Sizes};
use crate::log::segments::LogSize;
use crate::log::storage::LogStore;
use crate::raft::{LogId, Raft};
use crate::state_machine::StateMachine;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Cost of an entry in addition to its bytes: its place in the index of the log, and its share of a replay.
const ENTRY_COST: u64 = 1 << 10;

/// The next snapshot is due when the log has grown by the size of the last snapshot divided by this number, within the
/// bounds in `Sizes`.
const SNAPSHOT_SHARE: u64 = 2;

/// After this time an unfinished snapshot is requested again, because a received snapshot may have replaced it.
/// openraft ignores the request while it builds one.
const SNAPSHOT_RETRY: Duration = Duration::from_secs(10);

/// How often a growing log is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the cost of a part of the log: its bytes plus a fixed cost per entry.
fn cost(amount: LogSize) -> u64 {
    amount.bytes + amount.entries * ENTRY_COST
}

/// Returns the cost of the log at which the next snapshot is due, given the size of the last snapshot.
pub fn snapshot_due_at(sizes: &Sizes, snapshot_bytes: u64) -> u64 {
    let grown = (snapshot_bytes / SNAPSHOT_SHARE).max(sizes.snapshot_cost_min);
    grown.min(sizes.snapshot_cost_max)
}

/// Requests snapshots and purges the log until `stop`.
pub(super) async fn run(raft: Raft, log: LogStore, machine: StateMachine, stop: CancellationToken) {
    let sizes = machine.environment().sizes;
    let mut applied = machine.applied_index();
    let mut known: Option<Option<LogId>> = None;
    let mut snapshot_bytes = 0;
    // When the snapshot in progress was requested.
    let mut building: Option<Instant> = None;
    loop {
        let snapshot = raft.data_metrics().borrow().snapshot;
        if known != Some(snapshot) {
            (known, building) = (Some(snapshot), None);
            snapshot_bytes = size_of_snapshot(&machine).await;
            let upto = snapshot.and_then(|id| log.purgeable(id.index, sizes.kept));
            if let Some(upto) = upto
                && raft.trigger().purge_log(upto).await.is_err()
            {
                // Raft has stopped, which is reported elsewhere.
                return;
            }
        }
        // Purged entries are in a snapshot, but openraft has not reported it yet.
        let unknown = snapshot.is_none() && log.bounds().0.is_some();
        let index = *applied.borrow_and_update();
        let behind = log.amount(snapshot.map(|id| id.index), index);
        let asked = building.is_some_and(|since| since.elapsed() < SNAPSHOT_RETRY);
        if !asked && !unknown && cost(behind) >= snapshot_due_at(&sizes, snapshot_bytes) {
            building = Some(Instant::now());
            if raft.trigger().snapshot().await.is_err() {
                return;
            }
        }
        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            () = stop.cancelled() => return,
        }
        if building.is_some() || unknown {
            continue;
        }
        tokio::select! {
            changed = applied.changed() => if changed.is_err() { return },
            () = stop.cancelled() => return,
        }
    }
}

async fn size_of_snapshot(machine: &StateMachine) -> u64 {
    let work = machine.environment().work.clone();
    let machine = machine.clone();
    let asked = environment::run_blocking(&work, move || machine.snapshot_bytes()).await;
    match asked {
        Ok(Ok(bytes)) => bytes,
        Ok(Err(error)) => {
            tracing::warn!(%error, "cannot determine the size of the newest snapshot");
            0
        }
        Err(_) => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_state_is_not_rewritten_for_every_few_changes_and_the_log_stays_bounded() {
        let sizes = Sizes::default();
        assert_eq!(snapshot_due_at(&sizes, 0), sizes.snapshot_cost_min);
        assert_eq!(snapshot_due_at(&sizes, 100 << 20), 64 << 20);
        assert_eq!(snapshot_due_at(&sizes, 700 << 20), 350 << 20);
        for gib in [2, 20, 1 << 20] {
            assert_eq!(snapshot_due_at(&sizes, gib << 30), sizes.snapshot_cost_max);
        }
    }

    #[test]
    fn many_small_entries_cost_more_than_their_bytes() {
        let small = LogSize {
            entries: 1_000,
            bytes: 250_000,
        };
        let large = LogSize {
            entries: 1,
            bytes: 250_000,
        };
        assert!(cost(small) > 4 * cost(large));
    }
}
