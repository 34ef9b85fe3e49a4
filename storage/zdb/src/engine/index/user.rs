//! The entries of a namespace in user mode, in memory. Similar keys share a [`KeyGroup`], which hash tables find by
//! its name.
//!
//! The scan order has one mark for each group and each *span* of versions in which the group has live entries. The
//! mark is the lowest of these versions. A scan sorts the entries of one span at a time.

use super::OrderedKey;
use super::group::{GroupName, KeyGroup, Member};
use super::order::ScanOrder;
use super::record::IndexEntry;
use hashbrown::HashTable;
use std::hash::{BuildHasher, RandomState};

/// Number of hash tables. Each grows on its own, so that growing never blocks the namespace for
/// long.
const TABLES: usize = 256;
/// Number of groups for which room is allocated at a time.
const CHUNK_GROUPS: usize = 256;
/// Number of versions in a span.
const SPAN_VERSIONS: u64 = 256;

/// Number of groups whose ends are remembered.
const ENDS: usize = 64;

/// The number of a group in [`Groups`].
pub(super) type GroupSlot = u32;

#[derive(Debug, Default)]
struct Groups {
    chunks: Vec<Vec<KeyGroup>>,
    free: Vec<GroupSlot>,
}

impl Groups {
    fn get(&self, slot: GroupSlot) -> &KeyGroup {
        &self.chunks[slot as usize / CHUNK_GROUPS][slot as usize % CHUNK_GROUPS]
    }

    fn get_mut(&mut self, slot: GroupSlot) -> &mut KeyGroup {
        &mut self.chunks[slot as usize / CHUNK_GROUPS][slot as usize % CHUNK_GROUPS]
    }

    fn insert(&mut self, group: KeyGroup) -> GroupSlot {
        if let Some(slot) = self.free.pop() {
            *self.get_mut(slot) = group;
            return slot;
        }
        if self
            .chunks
            .last()
            .is_none_or(|last| last.len() == CHUNK_GROUPS)
        {
            self.chunks.push(Vec::with_capacity(CHUNK_GROUPS));
        }
        let chunk = self.chunks.len() - 1;
        let slot = chunk * CHUNK_GROUPS + self.chunks[chunk].len();
        self.chunks[chunk].push(group);
        GroupSlot::try_from(slot).expect("the memory ends before four thousand million groups")
    }

    fn remove(&mut self, slot: GroupSlot) {
        *self.get_mut(slot) = KeyGroup::default();
        self.free.push(slot);
    }
}

/// The end of a group that was changed lately. The next piece of a shard is added without decoding its group, which
/// halves the time of a start.
#[derive(Debug, Clone, Copy)]
struct GroupEnd {
    slot: GroupSlot,
    /// A live member with the highest key and the highest live version.
    last: Member,
}

#[derive(Debug)]
pub(super) struct UserKeyTable {
    tables: Vec<HashTable<GroupSlot>>,
    groups: Groups,
    hasher: RandomState,
    order: ScanOrder,
    ends: [Option<GroupEnd>; ENDS],
    scratch: Vec<u8>,
}

fn table_of(hash: u64) -> usize {
    // Choose the table by bits from the middle, because each table uses the lowest bits and the highest 7 bits
    // itself.
    (hash >> 40) as usize % TABLES
}

/// The version of an entry that a scan shows.
fn live_version(entry: &IndexEntry) -> Option<u64> {
    (!entry.deleted).then_some(entry.version)
}

fn is_same_span(one: u64, other: u64) -> bool {
    one / SPAN_VERSIONS == other / SPAN_VERSIONS
}

impl UserKeyTable {
    pub(super) fn new() -> Self {
        Self {
            tables: (0..TABLES).map(|_| HashTable::new()).collect(),
            groups: Groups::default(),
            hasher: RandomState::new(),
            order: ScanOrder::default(),
            ends: [None; ENDS],
            scratch: Vec::new(),
        }
    }

    /// Returns the hash of a name, and its group if there is one.
    fn find(&self, name: &GroupName) -> (u64, Option<GroupSlot>) {
        let hash = self.hasher.hash_one(name.bytes());
        let is_named = |slot: &GroupSlot| self.groups.get(*slot).name() == name.bytes();
        (
            hash,
            self.tables[table_of(hash)].find(hash, is_named).copied(),
        )
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<IndexEntry> {
        let (name, bits) = GroupName::split(key)?;
        self.groups.get(self.find(&name).1?).get(bits)
    }

    /// Inserts, replaces or removes the entry of a key, and returns its former entry.
    pub(super) fn set(&mut self, key: &[u8], entry: Option<IndexEntry>) -> Option<IndexEntry> {
        let (name, bits) = GroupName::split(key).expect("keys are checked to be at most 255 bytes");
        let (hash, found) = self.find(&name);
        let slot = found.unwrap_or_else(|| self.insert_group(hash, &name));
        let group = self.groups.get_mut(slot);
        let mut last = entry
            .filter(|entry| !entry.deleted)
            .map(|entry| Member { bits, entry });
        let follows = |new: &Member, other: &Member| {
            new.bits > other.bits && new.entry.version > other.entry.version
        };
        let end = &mut self.ends[slot as usize % ENDS];
        if let Some((new, end)) = last.zip(end.as_mut())
            && end.slot == slot
            && follows(&new, &end.last)
        {
            group.push(&end.last, &new, &mut self.scratch);
            if !is_same_span(end.last.entry.version, new.entry.version) {
                self.order.insert(new.entry.version, slot);
            }
            end.last = new;
            return None;
        }
        let mut others = [0; 64];
        let mut count = 0;
        let old = group.set(bits, entry, &mut self.scratch, |other| {
            last = last.filter(|new| follows(new, other));
            others[count] = other.entry.version;
            count += usize::from(!other.entry.deleted);
        });
        *end = last.map(|last| GroupEnd { slot, last });
        if group.is_empty() {
            if let Ok(found) = self.tables[table_of(hash)].find_entry(hash, |other| *other == slot)
            {
                found.remove();
            }
            self.groups.remove(slot);
        }
        let before = old.as_ref().and_then(live_version);
        let after = entry.as_ref().and_then(live_version);
        if before != after {
            self.move_marks(slot, &others[..count], before, after);
        }
        old
    }

    fn insert_group(&mut self, hash: u64, name: &GroupName) -> GroupSlot {
        let slot = self.groups.insert(KeyGroup::new(name));
        let rehash = |slot: &GroupSlot| self.hasher.hash_one(self.groups.get(*slot).name());
        self.tables[table_of(hash)].insert_unique(hash, slot, rehash);
        slot
    }

    /// Updates the scan order after the live version of a member has changed. `others` are the live versions of the
    /// other members.
    fn move_marks(
        &mut self,
        slot: GroupSlot,
        others: &[u64],
        before: Option<u64>,
        after: Option<u64>,
    ) {
        let mark_of_others = |version: u64| {
            let in_span = others.iter().filter(|other| is_same_span(**other, version));
            in_span.min().copied()
        };
        if let Some(version) = before {
            let next = mark_of_others(version);
            if next.is_none_or(|next| version < next) {
                self.order.remove(version);
                next.into_iter()
                    .for_each(|next| self.order.insert(next, slot));
            }
        }
        if let Some(version) = after {
            let former = mark_of_others(version);
            if former.is_none_or(|former| version < former) {
                former
                    .into_iter()
                    .for_each(|former| self.order.remove(former));
                self.order.insert(version, slot);
            }
        }
    }

    /// Live keys after (`up`) or before a position, in the order of their versions.
    pub(super) fn walk(&self, position: Option<u64>, up: bool, keys_max: usize) -> Vec<OrderedKey> {
        // A mark on the other side of the position may stand for entries on this side, so begin with the whole span.
        let span_start = position.map(|position| position - position % SPAN_VERSIONS);
        let marks: Box<dyn Iterator<Item = (u64, GroupSlot)>> = match up {
            true => Box::new(
                self.order
                    .after(span_start.and_then(|start| start.checked_sub(1))),
            ),
            false => Box::new(self.order.before(position)),
        };
        let is_wanted = |version: u64| match position {
            Some(position) if up => version > position,
            Some(position) => version < position,
            None => true,
        };
        let mut found = Vec::new();
        let mut last_mark = None;
        for (mark, slot) in marks {
            let begins_span = last_mark
                .replace(mark)
                .is_none_or(|last| !is_same_span(last, mark));
            if begins_span && found.len() >= keys_max {
                break;
            }
            let group = self.groups.get(slot);
            for member in group.members() {
                if live_version(&member.entry)
                    .is_some_and(|live| is_same_span(live, mark) && is_wanted(live))
                {
                    found.push(OrderedKey {
                        position: member.entry.version,
                        key: group.key_of(&member).into(),
                        entry: member.entry,
                    });
                }
            }
        }
        found.sort_unstable_by_key(|key| if up { key.position } else { !key.position });
        found.truncate(keys_max);
        found
    }

    /// Allocated memory in bytes, including keys.
    #[cfg(test)]
    pub(super) fn memory_bytes(&self) -> usize {
        let chunks = &self.groups.chunks;
        let slots = chunks.len() * CHUNK_GROUPS * size_of::<KeyGroup>()
            + self.groups.free.capacity() * size_of::<GroupSlot>();
        let groups: usize = chunks.iter().flatten().map(KeyGroup::memory_bytes).sum();
        let tables: usize = self.tables.iter().map(HashTable::allocation_size).sum();
        slots + groups + tables + self.order.memory_bytes()
    }
}
