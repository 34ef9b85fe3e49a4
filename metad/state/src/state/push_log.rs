//! The push log: the latest commits, releases and rollbacks of a volume. Undoing them one by one gives its earlier
//! states, of which one may survive a loss that the present does not.
//!
//! The leader begins the log when all nodes know it, and shortens it while the present survives. The log holds no
//! shard; the planner decides what is deleted.

use super::State;
use super::kv::{Kv, KvError, RowKey, prefix_end};
use super::row::{Key, PAGE_ROWS, Table};
use super::time_correction::Correction;
use qsfs_types::api::{Head, TailSegment, Verdict, Volume};
use qsfs_zstor::id::{BackendId, DatafileId, Epoch, KeyId, VolumeId};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Maximum number of entries. That is about 16 TB in one outage, or three years with a push every 15 minutes.
const ENTRIES_MAX: u64 = 1 << 18;
/// Maximum number of segments in an entry. A home that catches up keeps no more.
const SEGMENTS_MAX: usize = 2;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct PushLog {
    /// The position of the oldest stored entry.
    stored_from: u64,
    /// The position of the oldest entry that leads to the present. Those before it are from before a fallback.
    first: u64,
    next: u64,
    copies_deleted_on: Option<BackendId>,
    /// The position of the first rollback of which a second home may not know.
    unconfirmed_rollback: Option<u64>,
}

/// A commit, a release or a step of a rollback.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PushEntry {
    /// The head after the change, and when that head was committed.
    pub(crate) head: Head,
    pub(crate) head_ms: u64,
    /// The new datafiles with their plaintext bytes.
    pub(crate) added: Vec<(DatafileId, u64)>,
    pub(crate) released: Vec<DatafileId>,
    /// The bytes that were added since the head, which has no files in them.
    pub(crate) bytes_after_head: u64,
    /// When the first of these bytes were added. If there are none, this is the time of the change.
    pub(crate) since_ms: u64,
    pub(crate) key_id: KeyId,
    /// The first segments of the tail before the change.
    pub(crate) tail: Vec<TailSegment>,
    /// Whether further steps of a rollback follow, so that the head and the records are no state yet.
    pub(crate) is_partial: bool,
}

impl PushEntry {
    /// An entry that changes nothing.
    pub(super) const fn new(volume: &Volume, head_ms: u64) -> Self {
        Self {
            head: volume.head,
            head_ms,
            added: Vec::new(),
            released: Vec::new(),
            bytes_after_head: 0,
            since_ms: head_ms,
            key_id: volume.key_id,
            tail: Vec::new(),
            is_partial: false,
        }
    }
}

/// Returns [`PushEntry::tail`]. A segment that grows may come to need later datafiles, so it is limited to the
/// operation 0. Only the writer that continues it can find out how much of it fits.
fn first_segments<K: Kv>(state: &State<K>, id: VolumeId) -> Result<Vec<TailSegment>, KvError> {
    let mut ended = Vec::new();
    for mut segment in state.tail(id)?.log.segments.into_iter().take(SEGMENTS_MAX) {
        // Nodes of an older version must apply the command in the same way.
        if state.has_term_ids()? {
            if segment.acknowledged.is_none() && segment.last_sequence.is_none() {
                segment.last_sequence = Some(0);
            }
            ended.push(segment);
            continue;
        }
        for member in std::mem::take(&mut segment.members) {
            if segment.acknowledged.is_some()
                || state
                    .backend(member)?
                    .is_some_and(|backend| backend.verdict != Verdict::Up)
            {
                segment.members.push(member);
            }
        }
        if segment.members.is_empty() {
            break;
        }
        ended.push(segment);
    }
    Ok(ended)
}

fn prefix(id: VolumeId) -> Key {
    Key::of(Table::PushLog).bytes(id.as_bytes())
}

fn entry_key(id: VolumeId, position: u64) -> RowKey {
    prefix(id).number(position).done()
}

impl PushLog {
    fn append<K: Kv>(&mut self, state: &mut State<K>, id: VolumeId, entry: &PushEntry) {
        state.put_row(entry_key(id, self.next), entry);
        self.next += 1;
        self.store_from(state, id, self.next.saturating_sub(ENTRIES_MAX));
    }

    /// Stores the log, and deletes the next of its entries before a position.
    fn store_from<K: Kv>(&mut self, state: &mut State<K>, id: VolumeId, position: u64) {
        self.first = self.first.max(position).min(self.next - 1);
        let end = self.first.min(self.stored_from + PAGE_ROWS as u64);
        for position in std::mem::replace(&mut self.stored_from, end)..end {
            state.delete(entry_key(id, position));
        }
        state.put_row(prefix(id).done(), self);
    }

    fn begin<K: Kv>(&mut self, state: &mut State<K>, volume: &Volume, head_ms: u64) {
        self.first = self.next;
        self.unconfirmed_rollback = None;
        let entry = PushEntry::new(volume, head_ms);
        self.append(state, volume.id, &entry);
    }
}

/// Begins the log of a volume if there is none, and forgets its entries before `keep_from`.
pub(super) fn update<K: Kv>(
    state: &mut State<K>,
    id: VolumeId,
    keep_from: u64,
    copies_deleted_on: Option<BackendId>,
    now_ms: u64,
) -> Result<(), KvError> {
    let Some(volume) = state.kept_volume(id)? else {
        return Ok(());
    };
    let mut log = state.push_log(id)?.unwrap_or_default();
    log.copies_deleted_on = copies_deleted_on;
    match log.next {
        0 => log.begin(state, &volume, now_ms),
        _ => log.store_from(state, id, keep_from),
    }
    Ok(())
}

/// Adds a change, if the volume has a log. The time of the entry counts only if its head is new.
pub(super) fn append<K: Kv>(
    state: &mut State<K>,
    id: VolumeId,
    mut entry: PushEntry,
) -> Result<(), KvError> {
    let Some(mut log) = state.push_log(id)? else {
        return Ok(());
    };
    let last = state.push_entry(id, log.next - 1)?;
    if last.head == entry.head && last.is_partial == entry.is_partial {
        if entry.added.is_empty() && entry.released.is_empty() {
            return Ok(());
        }
        entry.head_ms = last.head_ms;
        if last.bytes_after_head > 0 {
            entry.since_ms = last.since_ms;
        }
        entry.bytes_after_head =
            last.bytes_after_head + entry.added.iter().map(|(_, bytes)| bytes).sum::<u64>();
    }
    entry.tail = first_segments(state, id)?;
    log.append(state, id, &entry);
    Ok(())
}

/// Notes that the next entry begins a rollback. Unlike a push, that changes no disk, so it survives the loss of the
/// main home only when the metadata node of the second home has it.
pub(super) fn begin_rollback<K: Kv>(state: &mut State<K>, id: VolumeId) -> Result<(), KvError> {
    if let Some(mut log) = state.push_log(id)?
        && !state.copies()?.is_empty()
    {
        log.unconfirmed_rollback.get_or_insert(log.next);
        state.put_row(prefix(id).done(), &log);
    }
    Ok(())
}

/// Notes that the second home knows of the rollbacks up to this epoch.
pub(super) fn confirm_rollback<K: Kv>(
    state: &mut State<K>,
    id: VolumeId,
    epoch: Epoch,
) -> Result<(), KvError> {
    if let Some(mut log) = state.push_log(id)?
        && state.retention(id)?.rollback_epoch <= epoch
    {
        log.unconfirmed_rollback = None;
        state.put_row(prefix(id).done(), &log);
    }
    Ok(())
}

/// Lets the log begin with the present, after a takeover has fallen back.
pub(super) fn restart<K: Kv>(
    state: &mut State<K>,
    volume: &Volume,
    head_ms: u64,
) -> Result<(), KvError> {
    if let Some(mut log) = state.push_log(volume.id)? {
        log.begin(state, volume, head_ms);
    }
    Ok(())
}

/// Deletes the next rows of a deleted volume. Returns whether more may be left.
pub(super) fn forget<K: Kv>(state: &mut State<K>, id: VolumeId) -> Result<bool, KvError> {
    let prefix = prefix(id).done();
    let page = state.range(&prefix, &prefix_end(&prefix), PAGE_ROWS)?;
    let is_full = page.len() == PAGE_ROWS;
    page.into_iter().for_each(|(key, _)| state.delete(key));
    Ok(is_full)
}

/// Corrects the entries that are dated in the future.
pub(super) fn correct<K: Kv>(
    state: &mut State<K>,
    id: VolumeId,
    correction: Correction,
) -> Result<(), KvError> {
    for position in state.push_positions(id)?.rev() {
        let mut entry = state.push_entry(id, position)?;
        if entry.head_ms.max(entry.since_ms) <= correction.to_ms {
            break;
        }
        entry.head_ms = correction.shifted(entry.head_ms);
        entry.since_ms = correction.shifted(entry.since_ms);
        state.put_row(entry_key(id, position), &entry);
    }
    Ok(())
}

impl<K: Kv> State<K> {
    fn push_log(&self, id: VolumeId) -> Result<Option<PushLog>, KvError> {
        self.row(&prefix(id).done())
    }

    /// Whether any volume has a push log, which proves that all nodes have reached its feature level.
    pub(super) fn has_push_logs(&self) -> Result<bool, KvError> {
        let table = Key::of(Table::PushLog).done();
        Ok(!self.range(&table, &prefix_end(&table), 1)?.is_empty())
    }

    /// The positions of the entries of a volume. The range is empty until its log has begun.
    pub(crate) fn push_positions(&self, id: VolumeId) -> Result<Range<u64>, KvError> {
        Ok(self.push_log(id)?.map_or(0..0, |log| log.first..log.next))
    }

    /// The entry at one of the [`Self::push_positions`].
    pub(crate) fn push_entry(&self, id: VolumeId, position: u64) -> Result<PushEntry, KvError> {
        self.row(&entry_key(id, position))?
            .ok_or_else(|| KvError::Row {
                key: format!("entry {position} of the push log of volume {id}"),
                reason: "it is missing".into(),
            })
    }

    /// The position of the first rollback of which a second home may not know.
    pub(crate) fn unconfirmed_rollback(&self, id: VolumeId) -> Result<Option<u64>, KvError> {
        Ok(self.push_log(id)?.and_then(|log| log.unconfirmed_rollback))
    }

    /// The backend that has deleted needed copies for lack of space, since the volume was last at its policy.
    #[doc(hidden)]
    pub fn copies_deleted_on(&self, id: VolumeId) -> Result<Option<BackendId>, KvError> {
        Ok(self.push_log(id)?.and_then(|log| log.copies_deleted_on))
    }
}
