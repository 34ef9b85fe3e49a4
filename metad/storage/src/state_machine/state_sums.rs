//! Lets nodes compare their states, although they are rarely at the same entry.
//!
//! All nodes choose the same entries by their contents: the first of each term, and the first of each hour. A node
//! keeps a view of the state after the newest such entry, and sums its rows in the background.

use super::StateMachine;
use super::rows::View;
use crate::raft::{LogEntry, LogId};
use openraft::EntryPayload;
use qsfs_metad_state::state::kv::{Kv, KvError, RowKey, after};
use qsfs_metad_state::state::row::{PAGE_ROWS, Table};
use serde::{Deserialize, Serialize};

const HOUR_MS: u64 = 3_600_000;

/// The tables that say where data is, and when it is deleted. Others have texts, which differ between versions.
const SUMMED_TABLES: [Table; 6] = [
    Table::Record,
    Table::RecordByBackend,
    Table::Tombstone,
    Table::Lifetime,
    Table::Held,
    Table::Volume,
];

/// The sum of the rows after one entry of the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateSum {
    /// The term and the index of the entry.
    pub entry: (u64, u64),
    /// The first bytes of a hash of the rows.
    pub sum: u64,
}

/// The state after an entry that all nodes have chosen.
#[derive(Debug)]
pub struct ComparedState {
    entry: LogId,
    view: View,
}

impl ComparedState {
    /// Reads all summed rows. Blocking.
    pub fn sum(self) -> Result<StateSum, KvError> {
        let mut hasher = blake3::Hasher::new();
        for table in SUMMED_TABLES.map(|table| table as u8) {
            let mut from = RowKey::from_slice(&[table]);
            loop {
                let page = self.view.range(&from, &[table + 1], PAGE_ROWS)?;
                for (key, value) in &page {
                    hasher.update(key).update(value);
                }
                let Some((last, _)) = page.last() else { break };
                from = after(last);
            }
        }
        let hash = hasher.finalize();
        Ok(StateSum {
            entry: (self.entry.leader_id.term, self.entry.index),
            sum: u64::from_le_bytes(std::array::from_fn(|at| hash.as_bytes()[at])),
        })
    }
}

/// Holds the newest state that waits for its sum.
#[derive(Debug, Default)]
pub(super) struct ComparedStates {
    /// A view keeps replaced pages on the disk, so none is made until somebody asks for it.
    is_wanted: std::sync::atomic::AtomicBool,
    newest: parking_lot::Mutex<Option<ComparedState>>,
    ready: tokio::sync::Notify,
}

impl StateMachine {
    /// Waits for the next state that the nodes compare.
    #[doc(hidden)]
    pub async fn next_compared_state(&self) -> ComparedState {
        let compared = &self.shared.compared;
        compared
            .is_wanted
            .store(true, std::sync::atomic::Ordering::Relaxed);
        loop {
            if let Some(state) = compared.newest.lock().take() {
                return state;
            }
            compared.ready.notified().await;
        }
    }

    /// Returns the position of the last one of these entries after which the state is compared.
    pub(super) fn last_compared(&self, entries: &[LogEntry]) -> Result<Option<usize>, KvError> {
        let is_wanted = &self.shared.compared.is_wanted;
        if !is_wanted.load(std::sync::atomic::Ordering::Relaxed) {
            return Ok(None);
        }
        let mut hour = self.read(|state| state.log_time_ms())? / HOUR_MS;
        let chosen = entries
            .iter()
            .enumerate()
            .filter(|(_, entry)| match &entry.payload {
                EntryPayload::Blank => true,
                EntryPayload::Normal(proposal) => {
                    let before = hour;
                    hour = hour.max(proposal.time_ms / HOUR_MS);
                    hour > before
                }
                EntryPayload::Membership(_) => false,
            });
        Ok(chosen.fold(None, |_, (at, _)| Some(at)))
    }

    pub(super) fn keep_for_comparison(&self) {
        let current = self.shared.current.read();
        let state = current.raft.applied.map(|entry| ComparedState {
            entry,
            view: current.kv.view(),
        });
        *self.shared.compared.newest.lock() = state;
        self.shared.compared.ready.notify_one();
    }
}
