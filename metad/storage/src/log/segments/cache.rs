//! Keeps the newest entries decoded, so that replication and apply need not read them from disk.

use crate::raft::LogEntry;
use openraft::RaftLogId;
use std::collections::VecDeque;

/// Maximum number of entries that are kept decoded.
pub const CACHED_ENTRIES_MAX: usize = 2_048;

/// Maximum encoded size of the entries that are kept decoded.
pub const CACHED_BYTES_MAX: usize = 2 << 20;

/// The newest entries, decoded.
#[derive(Debug, Default)]
pub(super) struct EntryCache {
    entries: VecDeque<(u64, u32, LogEntry)>,
    bytes: usize,
}

impl EntryCache {
    pub(super) fn push(&mut self, entry: LogEntry, bytes: u32) {
        self.bytes += bytes as usize;
        self.entries
            .push_back((entry.get_log_id().index, bytes, entry));
        while self.entries.len() > CACHED_ENTRIES_MAX || self.bytes > CACHED_BYTES_MAX {
            let Some((_, bytes, _)) = self.entries.pop_front() else {
                break;
            };
            self.bytes -= bytes as usize;
        }
    }

    pub(super) fn cut(&mut self, keep: impl Fn(u64) -> bool) {
        self.entries.retain(|(index, ..)| keep(*index));
        self.bytes = self
            .entries
            .iter()
            .map(|(_, bytes, _)| *bytes as usize)
            .sum();
    }

    pub(super) fn get(&self, index: u64) -> Option<&LogEntry> {
        let first = self.entries.front()?.0;
        let position = usize::try_from(index.checked_sub(first)?).ok()?;
        self.entries
            .get(position)
            .filter(|(found, ..)| *found == index)
            .map(|(_, _, entry)| entry)
    }
}
