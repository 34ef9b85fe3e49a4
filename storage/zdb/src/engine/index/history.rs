//! The history of keys: the older versions that the index keeps of each.

use super::{IndexEntry, KeyIndex, PhysicalEntry};
use crate::engine::EngineError;
use std::collections::VecDeque;

impl KeyIndex {
    /// A version from the history of a key, and its previous version.
    pub(in crate::engine) fn older(
        &self,
        key: &[u8],
        version: u64,
    ) -> Option<(IndexEntry, Option<u64>)> {
        let kept = self.older.get(key)?;
        let at = kept.iter().position(|entry| entry.version == version)?;
        Some((kept[at], kept.get(at + 1).map(|entry| entry.version)))
    }

    /// The newest version in the history of a key.
    pub(in crate::engine) fn newest_older(&self, key: &[u8]) -> Option<u64> {
        Some(self.older.get(key)?.front()?.version)
    }

    /// Keep the entry that was just replaced as history, if the new one refers to it.
    pub(super) fn keep_older(&mut self, key: &[u8], new: &IndexEntry, old: IndexEntry) {
        if !new.linked || old.deleted {
            self.drop_older(key, 0);
            return;
        }
        self.count_needed(key, &old);
        self.history_bytes += u64::from(old.value_bytes);
        self.older.entry(key.into()).or_default().push_front(old);
        self.drop_older(key, self.history_versions);
    }

    /// Limit the history of a key to this many versions.
    pub(super) fn drop_older(&mut self, key: &[u8], keep: usize) {
        let Some(kept) = self.older.get_mut(key) else {
            return;
        };
        let dropped = kept.split_off(keep.min(kept.len()));
        if kept.is_empty() {
            self.older.remove(key);
        }
        for entry in dropped {
            self.history_bytes -= u64::from(entry.value_bytes);
            self.uncount_needed(key, &entry);
        }
    }

    /// Change how many older versions are kept. A higher limit applies to future versions only.
    pub(in crate::engine) fn set_history(&mut self, versions: u32) {
        self.history_versions = versions as usize;
        let keys: Vec<Box<[u8]>> = self.older.keys().cloned().collect();
        for key in keys {
            self.drop_older(&key, self.history_versions);
        }
    }

    /// Drop the older half of every key's history.
    pub(in crate::engine) fn halve_history(&mut self) {
        let kept = self.older.iter();
        let halves: Vec<(Box<[u8]>, usize)> = kept
            .map(|(key, older)| (key.clone(), older.len() / 2))
            .collect();
        for (key, half) in halves {
            self.drop_older(&key, half);
        }
    }

    /// Second pass of loading, after all entries were added: remember an entry that may be part of
    /// its key's history.
    pub(in crate::engine) fn add_history_candidate(
        &mut self,
        key: &[u8],
        physical: &PhysicalEntry,
    ) -> Result<(), EngineError> {
        let Some(current) = self.table.get(key)? else {
            return Ok(());
        };
        if current.linked && !current.deleted && !physical.deleted {
            let candidate = (physical.entry(), physical.previous);
            self.history_candidates
                .entry(key.into())
                .or_default()
                .push(candidate);
        }
        Ok(())
    }

    /// End of loading: build the history of every key by following the links from version to
    /// version.
    pub(in crate::engine) fn build_history(&mut self) -> Result<(), EngineError> {
        for (key, mut candidates) in std::mem::take(&mut self.history_candidates) {
            let Some(current) = self.table.get(&key)? else {
                continue;
            };
            // Of several copies, use the one in the newest file.
            candidates.sort_by_key(|(entry, _)| std::cmp::Reverse((entry.version, entry.location)));
            let find = |version: u64| {
                candidates
                    .iter()
                    .find(|(entry, _)| entry.version == version)
            };
            let mut chain = VecDeque::new();
            let mut next = find(current.version).and_then(|(_, previous)| *previous);
            while let Some((entry, previous)) = next.and_then(find) {
                if chain.len() >= self.history_versions {
                    break;
                }
                chain.push_back(*entry);
                next = previous.filter(|previous| *previous < entry.version);
            }
            for entry in &chain {
                self.count_needed(&key, entry);
                self.history_bytes += u64::from(entry.value_bytes);
            }
            if !chain.is_empty() {
                self.older.insert(key, chain);
            }
        }
        Ok(())
    }
}
