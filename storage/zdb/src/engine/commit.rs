//! Group commit: decide a batch of operations in order, append the resulting entries, sync once,
//! publish them in the index, and answer.
//!
//! The next batch may be decided and appended while the previous one is synced
//! ([`super::pipeline`]). It sees the pending entries of the previous batch ([`super::pending`])
//! and therefore depends on them: after a failed sync, nothing that was appended later is
//! acknowledged.

mod planner;

use super::index::{EntryLocation, PhysicalEntry};
use super::settings::NamespaceSettings;
use super::store::DatafileStore;
use super::{EngineError, SyncPolicy};
use bytes::Bytes;
use parking_lot::RwLock;
use planner::{BatchPlanner, Repeated};
use qsfs_disk::datafile::{SyncHandle, frame_bytes};
use std::time::Instant;

/// The requested change.
#[derive(Debug, Clone)]
pub(super) enum WriteAction {
    Set {
        value: Bytes,
        /// CRC-32 of the value, computed by the submitting thread to relieve the commit thread.
        crc: u32,
        timestamp: Option<u32>,
        /// The value is imported from another 0-db, see [`super::Namespace::restore`].
        restores: bool,
        /// An intact value under the key must not be replaced, see [`super::Namespace::submit_set_once`].
        once: bool,
    },
    Delete {
        timestamp: Option<u32>,
    },
}

#[derive(Debug, Clone)]
pub(super) struct WriteOperation {
    /// Empty for a new key in a sequential namespace.
    pub(super) key: Bytes,
    pub(super) action: WriteAction,
}

impl WriteOperation {
    pub(super) fn bytes(&self) -> usize {
        self.key.len()
            + match &self.action {
                WriteAction::Set { value, .. } => value.len(),
                WriteAction::Delete { .. } => 0,
            }
    }
}

/// The result of a successful operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum WriteEffect {
    Stored(Bytes),
    Unchanged,
    Deleted,
}

impl WriteEffect {
    /// The key of a stored value.
    pub(super) fn key(self) -> Option<Bytes> {
        match self {
            Self::Stored(key) => Some(key),
            Self::Unchanged | Self::Deleted => None,
        }
    }
}

/// An entry to append for one operation.
pub(super) struct PlannedEntry {
    pub(super) operation: usize,
    pub(super) key: Bytes,
    pub(super) kind: u8,
    pub(super) header: Vec<u8>,
    pub(super) value: Bytes,
    pub(super) value_crc: u32,
    pub(super) version: u64,
    previous: Option<u64>,
    timestamp: u32,
    pub(super) deleted: bool,
    pub(super) live_bytes_change: i64,
    pub(super) location: EntryLocation,
}

impl PlannedEntry {
    fn payload_bytes(&self) -> u64 {
        (self.header.len() + self.value.len()) as u64
    }

    pub(super) fn frame_bytes(&self) -> u64 {
        frame_bytes(self.payload_bytes())
    }

    fn physical(&self) -> PhysicalEntry {
        PhysicalEntry {
            version: self.version,
            previous: self.previous,
            location: self.location,
            value_bytes: u32::try_from(self.value.len()).unwrap_or(u32::MAX),
            value_crc: self.value_crc,
            timestamp: self.timestamp,
            deleted: self.deleted,
        }
    }
}

pub(super) type WriteResult = Result<WriteEffect, EngineError>;

/// A batch that was decided and appended, with the outcomes to answer once it is durable.
pub(super) struct StagedBatch {
    outcomes: Vec<WriteResult>,
    /// The appended entries.
    entries: Vec<PlannedEntry>,
    /// Syncs the active datafile; completed datafiles are already durable. `None` if no sync is
    /// needed.
    sync: Option<SyncHandle>,
}

impl StagedBatch {
    fn refused(operations: usize, error: &EngineError) -> Self {
        Self {
            outcomes: (0..operations).map(|_| Err(error.clone())).collect(),
            entries: Vec::new(),
            sync: None,
        }
    }

    /// Bytes that were appended.
    pub(super) fn bytes(&self) -> usize {
        let bytes: u64 = self.entries.iter().map(PlannedEntry::frame_bytes).sum();
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }

    /// True if the batch must be synced.
    pub(super) fn needs_sync(&self) -> bool {
        self.sync.is_some()
    }

    /// True if nothing was appended and a deletion failed because the disk is full. The whole batch
    /// can then be staged again.
    pub(super) fn lacked_space_to_delete(&self, operations: &[WriteOperation]) -> bool {
        let mut answered = operations.iter().zip(&self.outcomes);
        self.entries.is_empty()
            && answered.any(|(operation, outcome)| {
                matches!(operation.action, WriteAction::Delete { .. })
                    && matches!(outcome, Err(EngineError::NoSpace))
            })
    }

    /// The outcomes, to be taken after [`DatafileStore::sync_and_publish`].
    pub(super) fn into_outcomes(self) -> Vec<WriteResult> {
        self.outcomes
    }
}

impl DatafileStore {
    /// Decide a batch and append its entries. Nothing may be answered before
    /// [`DatafileStore::sync_and_publish`].
    pub(super) fn stage(
        &self,
        operations: &[WriteOperation],
        settings: &RwLock<NamespaceSettings>,
        now: u32,
    ) -> StagedBatch {
        let ready = self.check_running();
        let ready = ready.and_then(|()| self.check_directory_recently());
        if let Err(error) = ready {
            return StagedBatch::refused(operations.len(), &error);
        }
        let mut writer = self.writer.lock();
        // Read the settings after taking the writer: they change only while it is held.
        let settings = &settings.read().clone();
        let live_bytes = {
            let state = self.state.read();
            state.pending.live_bytes(state.index.live_value_bytes())
        };
        let disk_free_bytes = self.writable_bytes(&mut writer);
        let mut batch = BatchPlanner::new(self, settings, now, live_bytes, disk_free_bytes);
        let mut outcomes: Vec<WriteResult> = operations
            .iter()
            .enumerate()
            .map(|(number, operation)| batch.decide(&mut writer, number, operation))
            .collect();
        let BatchPlanner {
            planned: mut entries,
            repeated,
            ..
        } = batch;
        writer
            .free_space
            .take(entries.iter().map(PlannedEntry::frame_bytes).sum());
        self.append_planned(&mut writer, &mut entries, &mut outcomes);
        entries.retain(|entry| outcomes[entry.operation].is_ok());
        for Repeated { operation, of } in repeated {
            if let Err(error) = &outcomes[of] {
                outcomes[operation] = Err(error.clone());
            }
        }
        let syncs = !entries.is_empty() && self.sync == SyncPolicy::Always;
        StagedBatch {
            outcomes,
            sync: syncs.then(|| writer.active.sync_handle()),
            entries,
        }
    }

    /// Let decisions about later batches see the entries of this one, which is not published yet.
    pub(super) fn add_pending_keys(&self, staged: &StagedBatch) {
        self.state.write().pending.add_keys(&staged.entries);
    }

    /// Sync batches, all at once, publish them in the index and finalize their outcomes. Batches
    /// must be passed in the order in which they were staged. With [`SyncPolicy::Interval`] the
    /// sync is skipped.
    pub(super) fn sync_and_publish<'a>(&self, batches: impl Iterator<Item = &'a mut StagedBatch>) {
        let mut batches: Vec<&mut StagedBatch> = batches.collect();
        let newest = batches.iter().rev().find_map(|batch| batch.sync.as_ref());
        let mut stored = self.check_running();
        if let (Ok(()), Some(handle)) = (&stored, newest) {
            let began = Instant::now();
            stored = handle.sync().map(drop).map_err(EngineError::from);
            let bytes = batches.iter().map(|batch| batch.bytes()).sum();
            self.pace.note_sync(bytes, began.elapsed());
            self.observer.note_request(bytes, began..Instant::now());
        }
        for batch in &mut batches {
            stored = stored.and_then(|()| self.publish(&batch.entries));
            if let Err(error) = &stored {
                let stopped = self.stopped_by(error);
                // It is unknown what a restart will find of these entries, and later decisions
                // depend on them.
                batch.outcomes.fill(Err(stopped));
            }
        }
        self.notify_pending();
    }

    fn stopped_by(&self, error: &EngineError) -> EngineError {
        if matches!(error, EngineError::Stopped { .. }) {
            return error.clone();
        }
        self.stop(error.to_string());
        EngineError::Stopped {
            reason: error.to_string(),
        }
    }

    /// Add the entries to the index.
    fn publish(&self, entries: &[PlannedEntry]) -> Result<(), EngineError> {
        if entries.is_empty() {
            return Ok(());
        }
        let mut state = self.state.write();
        for entry in entries {
            let replaced = state.index.add(&entry.key, &entry.physical(), false)?;
            state.dirty.insert(entry.location.file);
            state.replaced.extend(replaced.map(|old| old.location.file));
            state.pending.remove(entry);
        }
        Ok(())
    }
}
