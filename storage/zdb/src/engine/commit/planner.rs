//! Decides the operations of a batch in order, and plans the entries that carry them out.

use super::{PlannedEntry, WriteAction, WriteEffect, WriteOperation, WriteResult};
use crate::engine::entry::{EntryHeader, header_bytes};
use crate::engine::index::{EntryLocation, crc_byte, id_of};
use crate::engine::settings::NamespaceSettings;
use crate::engine::store::{ActiveDatafile, DatafileStore};
use crate::engine::{EngineError, Mode};
use bytes::Bytes;
use qsfs_disk::datafile::frame_bytes;
use std::collections::HashMap;

/// The effect of an earlier operation in the same batch on a key.
struct BatchedWrite {
    value: Option<Bytes>,
    version: u64,
    /// Index of the operation in the batch.
    operation: usize,
}

/// The arguments of a SET.
#[derive(Clone, Copy)]
struct Set<'a> {
    key: &'a Bytes,
    value: &'a Bytes,
    crc: u32,
    timestamp: Option<u32>,
    restores: bool,
    once: bool,
}

/// The parameters of an entry to append.
struct EntryPlan<'a> {
    key: &'a Bytes,
    /// `None` for a deletion.
    set: Option<Set<'a>>,
    timestamp: Option<u32>,
    /// The previous version, if it is kept as history.
    previous: Option<u64>,
    /// Length of the value that is replaced or deleted.
    old_bytes: u64,
}

/// The value of a key at the time of the decision.
#[derive(Clone, Copy)]
struct LiveValue {
    bytes: u64,
    version: u64,
    /// A part of the value's checksum if the value is in the index; `None` if it is pending.
    crc_byte: Option<u8>,
}

/// Decides the operations of one batch.
pub(super) struct BatchPlanner<'a> {
    store: &'a DatafileStore,
    settings: &'a NamespaceSettings,
    now: u32,
    /// The effects of the operations decided so far.
    overlay: HashMap<Bytes, BatchedWrite>,
    live_bytes: u64,
    disk_free_bytes: u64,
    pub(super) planned: Vec<PlannedEntry>,
    /// Operations answered with "unchanged" because an earlier operation in the batch writes the same value. They fail
    /// if the earlier operation fails.
    pub(super) repeated: Vec<Repeated>,
}

/// An operation that repeats an earlier one of the batch.
#[derive(Clone, Copy)]
pub(super) struct Repeated {
    pub(super) operation: usize,
    /// The earlier operation.
    pub(super) of: usize,
}

impl<'a> BatchPlanner<'a> {
    /// Creates a planner for one batch. `live_bytes` includes pending entries, and `disk_free_bytes` may be used
    /// without touching the reserve.
    pub(super) fn new(
        store: &'a DatafileStore,
        settings: &'a NamespaceSettings,
        now: u32,
        live_bytes: u64,
        disk_free_bytes: u64,
    ) -> Self {
        Self {
            store,
            settings,
            now,
            overlay: HashMap::new(),
            live_bytes,
            disk_free_bytes,
            planned: Vec::new(),
            repeated: Vec::new(),
        }
    }
}

impl BatchPlanner<'_> {
    /// Decide one operation and plan its entry.
    pub(super) fn decide(
        &mut self,
        writer: &mut ActiveDatafile,
        number: usize,
        operation: &WriteOperation,
    ) -> WriteResult {
        if self.settings.frozen {
            return Err(EngineError::Frozen);
        }
        if self.settings.locked {
            return Err(EngineError::Locked);
        }
        match &operation.action {
            WriteAction::Set {
                value,
                crc,
                timestamp,
                restores,
                once,
            } => {
                let set = Set {
                    key: &operation.key,
                    value,
                    crc: *crc,
                    timestamp: *timestamp,
                    restores: *restores,
                    once: *once,
                };
                self.decide_set(writer, number, set)
            }
            WriteAction::Delete { timestamp } => {
                self.decide_delete(writer, number, &operation.key, *timestamp)
            }
        }
    }

    fn decide_set(
        &mut self,
        writer: &mut ActiveDatafile,
        number: usize,
        set: Set<'_>,
    ) -> WriteResult {
        let Set { key, value, .. } = set;
        let sequential = self.settings.mode == Mode::Sequential;
        let old = self.current_value(key)?;
        if sequential && !key.is_empty() && old.is_none() && !set.restores {
            return Err(EngineError::UpdateOnly);
        }
        if self.settings.worm && old.is_some() {
            return Err(EngineError::Worm);
        }
        let is_unchanged = match old {
            Some(_) if set.once => self.repeats_intact_value(&set)?,
            Some(old) => !set.restores && self.is_unchanged(&set, old),
            None => false,
        };
        if is_unchanged {
            // If the same value is pending in an earlier batch, that batch is published first anyway.
            let of = self.overlay.get(key).map(|pending| pending.operation);
            self.repeated.extend(of.map(|of| Repeated {
                operation: number,
                of,
            }));
            return Ok(WriteEffect::Unchanged);
        }
        let key = if sequential && key.is_empty() {
            Bytes::copy_from_slice(&writer.counters.next_id.to_le_bytes())
        } else {
            key.clone()
        };
        let linked = old.filter(|_| self.settings.history_versions > 0);
        let after = self.live_bytes - old.map_or(0, |old| old.bytes) + value.len() as u64;
        let quota = self.settings.maxsize_bytes;
        let header = header_bytes(key.len(), linked.is_some());
        let disk = frame_bytes((header + value.len()) as u64);
        let possible = self.store.state.read().index.accepts(&key);
        if (quota > 0 && after > quota) || disk > self.disk_free_bytes || !possible {
            return Err(EngineError::NoSpace);
        }
        self.live_bytes = after;
        self.disk_free_bytes -= disk;
        writer.counters.next_id += 1;
        if set.restores
            && let Some(id) = sequential.then(|| id_of(&key)).flatten()
        {
            writer.counters.next_id = writer.counters.next_id.max(id + 1);
        }
        let write = EntryPlan {
            key: &key,
            set: Some(set),
            timestamp: set.timestamp,
            previous: linked.map(|old| old.version),
            old_bytes: old.map_or(0, |old| old.bytes),
        };
        self.plan(writer, number, write);
        Ok(WriteEffect::Stored(key))
    }

    fn decide_delete(
        &mut self,
        writer: &mut ActiveDatafile,
        number: usize,
        key: &Bytes,
        timestamp: Option<u32>,
    ) -> WriteResult {
        if self.settings.worm {
            return Err(EngineError::Worm);
        }
        let Some(old) = self.current_value(key)? else {
            return Err(EngineError::KeyNotFound);
        };
        self.live_bytes -= old.bytes;
        let write = EntryPlan {
            key,
            set: None,
            timestamp,
            previous: None,
            old_bytes: old.bytes,
        };
        self.plan(writer, number, write);
        Ok(WriteEffect::Deleted)
    }

    fn plan(&mut self, writer: &mut ActiveDatafile, operation: usize, write: EntryPlan<'_>) {
        let version = writer.counters.next_version;
        writer.counters.next_version += 1;
        let key = write.key;
        let value = write.set.map(|set| set.value.clone());
        let timestamp = write.timestamp.unwrap_or(self.now);
        let header = EntryHeader {
            version,
            previous: write.previous,
            timestamp,
            deleted: value.is_none(),
            key,
        };
        let new_bytes = value.as_ref().map_or(0, Bytes::len);
        self.planned.push(PlannedEntry {
            operation,
            key: key.clone(),
            kind: header.kind(),
            header: header.encode(),
            deleted: value.is_none(),
            value: value.clone().unwrap_or_default(),
            // The CRC-32 of an empty value is 0.
            value_crc: write.set.map_or(0, |set| set.crc),
            version,
            previous: write.previous,
            timestamp,
            live_bytes_change: i64::try_from(new_bytes).unwrap_or(i64::MAX)
                - i64::try_from(write.old_bytes).unwrap_or(i64::MAX),
            location: EntryLocation { file: 0, offset: 0 },
        });
        let pending = BatchedWrite {
            value,
            version,
            operation,
        };
        self.overlay.insert(key.clone(), pending);
    }

    fn current_value(&self, key: &Bytes) -> Result<Option<LiveValue>, EngineError> {
        if let Some(pending) = self.overlay.get(key) {
            return Ok(pending.value.as_ref().map(|value| LiveValue {
                bytes: value.len() as u64,
                version: pending.version,
                crc_byte: None,
            }));
        }
        let state = self.store.state.read();
        if let Some(pending) = state.pending.get(key) {
            return Ok(pending.value.as_ref().map(|value| LiveValue {
                bytes: value.len() as u64,
                version: pending.version,
                crc_byte: None,
            }));
        }
        Ok(state.index.get(key)?.map(|entry| LiveValue {
            bytes: u64::from(entry.value_bytes),
            version: entry.version,
            crc_byte: Some(entry.crc_byte),
        }))
    }

    /// Whether the value that waits for its sync equals that of the SET. `None` if nothing waits under the key.
    fn equals_pending(&self, set: &Set<'_>) -> Option<bool> {
        if let Some(pending) = self.overlay.get(set.key) {
            return Some(pending.value.as_ref() == Some(set.value));
        }
        let state = self.store.state.read();
        Some(state.pending.get(set.key)?.value.as_ref() == Some(set.value))
    }

    /// Decide a SET that may not replace the value of an existing key: true if the value is the same, and false if the
    /// stored value is damaged. Any other failure to read it is no proof of damage, and refuses the SET.
    fn repeats_intact_value(&self, set: &Set<'_>) -> Result<bool, EngineError> {
        let is_same = match self.equals_pending(set) {
            Some(is_same) => is_same,
            None => match self.store.get(set.key) {
                Ok(Some(stored)) => stored.value == *set.value,
                Ok(None) | Err(EngineError::Corrupt(_)) => return Ok(false),
                Err(error) => return Err(error),
            },
        };
        is_same.then_some(true).ok_or(EngineError::Worm)
    }

    /// Compare the stored bytes only if size and checksum agree. A value that cannot be read counts
    /// as changed.
    fn is_unchanged(&self, set: &Set<'_>, old: LiveValue) -> bool {
        let Set {
            key, value, crc, ..
        } = *set;
        if let Some(is_same) = self.equals_pending(set) {
            return is_same;
        }
        old.bytes == value.len() as u64
            && old.crc_byte == Some(crc_byte(crc))
            && matches!(self.store.get(key), Ok(Some(stored)) if stored.value == *value)
    }
}
