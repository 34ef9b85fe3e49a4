//! Applies the tail of another writer, and keeps its items until they are committed. At a takeover, this mount adopts
//! the items as its own changes.
//!
//! If a tail is discarded, the volume continues from an earlier state than its followers show. The followers notice
//! this because every writer sends and pushes everything after the head, so a follower gets some operations twice, and
//! both versions must be the same.
//!
//! A tail may also be of another history than the head, if its writer was put back to an earlier image. Such a tail
//! begins before the head, so it contains a different version of the head's last operation. Nothing after that
//! operation is applied.
//!
//! After a break, the former writer may have pushed the datafiles of the tail whole. The next writer has only their
//! beginning, and gives it new ids. Followers that get a known operation with other ids take these ids.
//!
//! All calls block.

use crate::error::MountError;
use crate::recover::replay::{Beginning, MetaDatafile, checkpoint_in, visit};
use crate::store::LocalStore;
use crate::store::append::KIND_RECORD;
use crate::store::layout::Stage;
use bytes::Bytes;
use qsfs_fs::internal::RenamableRecord;
use qsfs_fs::namespace::{Namespace, Operation};
use qsfs_tail::TailError;
use qsfs_tail::entry::TailItem;
use qsfs_zstor::id::{DatafileId, Stream};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Why a tail is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reading {
    /// Programs see what the present writer sends.
    Following,
    /// Programs see a tail from before the last break, whose ids the next writer changes.
    FollowingFormer,
    /// This mount is about to write, and nobody sees the operations yet.
    TakingOver,
}

pub(crate) struct TailReceiver {
    store: Arc<LocalStore>,
    namespace: Arc<Namespace>,
    /// Sequence number of the last operation of the head.
    committed: u64,
    /// The records after the head that were applied. The size limit of the tail also limits this map.
    records: BTreeMap<u64, Bytes>,
    /// The received datafiles, each with the sequence number of an operation. A datafile is committed no later than
    /// that operation.
    datafiles: BTreeMap<DatafileId, u64>,
    /// Whether the namespace has operations that are not part of the volume.
    diverged: bool,
    /// Whether programs may have seen the received operations.
    is_shown: bool,
    /// Whether the tail that is being read is of another history than the namespace.
    is_foreign: bool,
    /// The last operation that was received before a restore of metad. It is cleared when a journal or the tail
    /// confirms that operation.
    doubted: Option<u64>,
    reading: Reading,
    /// The last operation that has the ids from before a break. It is cleared when the next writer has shown its ids.
    with_former_ids: Option<u64>,
}

impl TailReceiver {
    /// Creates a receiver. The namespace must be at the head.
    pub(crate) fn new(store: &Arc<LocalStore>, namespace: &Arc<Namespace>) -> Self {
        namespace.forget_undo(u64::MAX);
        Self {
            store: Arc::clone(store),
            namespace: Arc::clone(namespace),
            committed: namespace.applied_sequence(),
            records: BTreeMap::new(),
            datafiles: BTreeMap::new(),
            diverged: false,
            is_shown: false,
            is_foreign: false,
            doubted: None,
            reading: Reading::Following,
            with_former_ids: None,
        }
    }

    pub(crate) fn check(&self) -> Result<(), TailError> {
        match self.diverged {
            true => Err(TailError::local(
                "this mount shows changes that a takeover or a restore has discarded; unmount it and mount it again",
            )),
            false => Ok(()),
        }
    }

    pub(crate) fn begin_reading(&mut self, reading: Reading) {
        self.is_shown |= reading != Reading::TakingOver;
        self.is_foreign = false;
        self.reading = reading;
    }

    /// The sequence number of the last operation of the head.
    pub(crate) const fn committed(&self) -> u64 {
        self.committed
    }

    /// Whether reading stopped because the tail belongs to another history.
    pub(crate) const fn found_foreign_tail(&self) -> bool {
        self.is_foreign
    }

    /// Notes that metad was restored from a backup. A restored metad has forgotten the tail, so the received operations
    /// need to be confirmed again.
    pub(crate) fn note_restore(&mut self) {
        self.doubted = self.records.last_key_value().map(|(last, _)| *last);
        self.with_former_ids = self.doubted;
    }

    /// Returns whether the namespace has operations from before a restore of metad that no writer has confirmed since.
    pub(crate) const fn is_ahead_of_restore(&self) -> bool {
        self.doubted.is_some()
    }

    /// Applies the items of an entry, and skips items that were applied before. An item of another history is reported
    /// as a gap.
    pub(crate) fn apply(&mut self, items: Vec<TailItem>) -> Result<(), TailError> {
        for item in items {
            let sequence = item.sequence;
            if self.is_foreign || sequence > self.namespace.applied_sequence() + 1 {
                return Err(TailError::Gap(sequence));
            }
            let fits = match sequence.cmp(&self.committed) {
                Ordering::Equal if item.place.is_none() => self.ends_head(&item.bytes),
                Ordering::Less | Ordering::Equal => Ok(true),
                Ordering::Greater => self.apply_item(item),
            };
            if !fits.map_err(TailError::local)? {
                self.diverged |= self.is_shown && sequence > self.committed;
                self.check()?;
                self.is_foreign = true;
                return Err(TailError::Gap(sequence));
            }
        }
        Ok(())
    }

    /// Applies the next record, which the leader of shared mounts has sent before the tail was read. Its data follows
    /// with the tail. Returns whether the namespace has the operation now.
    pub(crate) fn apply_settled(
        &mut self,
        sequence: u64,
        record: Bytes,
    ) -> Result<bool, MountError> {
        let is_next = sequence == self.namespace.applied_sequence() + 1;
        if is_next && !self.diverged && !self.is_ahead_of_restore() {
            self.is_shown = true;
            self.apply_item(TailItem {
                sequence,
                place: None,
                bytes: record,
            })?;
        }
        Ok(sequence <= self.namespace.applied_sequence())
    }

    /// Whether this record can be the last operation of the head.
    fn ends_head(&self, record: &[u8]) -> Result<bool, MountError> {
        let operation = Operation::decode(record).map_err(TailError::local)?;
        // If a checkpoint has replaced the journal with that operation, only the time can be compared.
        let mut fits = operation.time <= self.namespace.clock();
        if let Some(head) = self.store.catalog().at(Stream::Meta, Stage::Pushed).last() {
            let file = MetaDatafile {
                id: head.name.id,
                path: self.store.path_of(head),
            };
            if let Some(Beginning::Checkpoint(_)) = Beginning::of(self.store.media(), &file) {
                return Ok(fits);
            }
            visit(self.store.media(), &file, |frame| {
                if frame.kind == KIND_RECORD
                    && Namespace::record_sequence(frame.payload)? == operation.sequence
                {
                    fits = RenamableRecord(frame.payload).is_same_as(record);
                }
                Ok(())
            })?;
        }
        Ok(fits)
    }

    /// Applies one item that comes after the head. Returns false if the item contradicts what was received before.
    fn apply_item(
        &mut self,
        TailItem {
            sequence,
            place,
            bytes,
        }: TailItem,
    ) -> Result<bool, MountError> {
        if self.is_empty() {
            self.store.begin_receiving()?;
        }
        if let Some((id, offset)) = place {
            let id = self.store.present_id(id);
            self.datafiles.entry(id).or_insert(sequence);
            self.store.receive(id, offset, &bytes)?;
            return Ok(true);
        }
        if self.records.contains_key(&sequence) {
            // A follower takes the ids of the writer. The next writer keeps those that it has.
            let is_same = self.confirm(sequence, &bytes, self.reading != Reading::TakingOver)?;
            self.doubted.take_if(|last| is_same && *last == sequence);
            let is_final = is_same && self.reading == Reading::Following;
            self.with_former_ids
                .take_if(|last| is_final && *last == sequence);
            return Ok(is_same);
        }
        let bytes = self.with_present_ids(bytes)?;
        for extent in Namespace::record_extents(&bytes).map_err(TailError::local)? {
            if self.store.has_received(&extent) {
                let mut data = vec![0; extent.bytes as usize];
                self.store
                    .read_data(extent.datafile, extent.offset, &mut data)?;
                if crc32fast::hash(&data) != extent.crc {
                    return Ok(false);
                }
            }
        }
        self.namespace.replay_undoable(&bytes)?;
        self.records.insert(sequence, bytes);
        if self.reading == Reading::FollowingFormer {
            self.with_former_ids = Some(sequence);
        }
        Ok(true)
    }

    fn with_present_ids(&self, record: Bytes) -> Result<Bytes, MountError> {
        if !self.store.has_renamed() {
            return Ok(record);
        }
        let renamed = RenamableRecord(&record).with_ids(|id| self.store.present_id(id));
        Ok(renamed.map_err(TailError::local)?.into())
    }

    /// Returns whether a record is the operation that was applied under its number. If it has other ids, these replace
    /// the known ones if `takes_ids` is set, and stand for the known ones otherwise.
    fn confirm(
        &mut self,
        sequence: u64,
        record: &[u8],
        takes_ids: bool,
    ) -> Result<bool, MountError> {
        let Some(known) = self.records.get(&sequence) else {
            return Ok(true);
        };
        let Some(renamings) = RenamableRecord(known).renamings_in(record) else {
            return Ok(false);
        };
        for (own, other) in renamings {
            let (from, to) = if takes_ids {
                (own, other)
            } else {
                (other, own)
            };
            if !self.rename(from, to)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Gives a datafile another id in the namespace, in the records and in the store. Returns false if that cannot be
    /// done, because committed operations use the datafile too.
    fn rename(&mut self, from: DatafileId, to: DatafileId) -> Result<bool, MountError> {
        let mut renamed = Vec::new();
        for (sequence, record) in &self.records {
            match RenamableRecord(record).with_ids(|id| if id == from { to } else { id }) {
                Ok(new) if new == *record => {}
                Ok(new) => renamed.push((*sequence, Bytes::from(new))),
                Err(_) => return Ok(false),
            }
        }
        // The bytes must be there under both ids while the namespace changes.
        let mut done = self
            .store
            .copy_received(from, to)
            .map_err(MountError::from)
            .map(|()| true);
        if done.is_ok() {
            let records = self.records.values().map(|record| &record[..]);
            done = self
                .namespace
                .rename_datafile((from, to), records)
                .map_err(MountError::from);
        }
        if !matches!(done, Ok(true)) {
            if !self.datafiles.contains_key(&to) {
                self.store.drop_received(to);
            }
            return done;
        }
        self.records.extend(renamed);
        self.store.replace_received(from, to);
        if let Some(sequence) = self.datafiles.remove(&from) {
            self.datafiles.entry(to).or_insert(sequence);
        }
        // No replay repeats this change. After a crash, the rows of operations that count as applied would have the
        // former id.
        let flushed = self.namespace.flush();
        flushed.inspect_err(|_| self.diverged = true)?;
        Ok(true)
    }

    /// Gives new ids to all received datafiles that are not among the `committed` ones.
    pub(crate) fn renew_ids(&mut self, committed: &BTreeSet<DatafileId>) -> Result<(), MountError> {
        let known = committed.last().max(self.datafiles.keys().next_back());
        let mut next = self
            .store
            .unused_id_after(known.copied().unwrap_or_default());
        let mut former = Vec::from_iter(self.datafiles.keys().copied());
        former.retain(|id| !committed.contains(id));
        for id in former {
            if !self.rename(id, next)? {
                tracing::warn!(datafile = %id, "a datafile from the tail keeps its id");
            }
            next = next.next();
        }
        Ok(())
    }

    fn is_empty(&self) -> bool {
        self.records.is_empty() && self.datafiles.is_empty()
    }

    /// Compares the next committed meta datafile with what was received, and drops the received items that the datafile
    /// includes.
    pub(crate) fn note_committed(&mut self, file: &MetaDatafile) -> Result<(), MountError> {
        let media = self.store.media();
        let checkpoint = checkpoint_in(media, file)?;
        if let Some(sequence) = checkpoint {
            return self.note_checkpoint(sequence);
        }
        let mut last = 0;
        let mut differing = Vec::new();
        visit(media, file, |frame| {
            if frame.kind == KIND_RECORD {
                last = Namespace::record_sequence(frame.payload)?;
                if self
                    .records
                    .get(&last)
                    .is_some_and(|known| known != frame.payload)
                {
                    differing.push((last, frame.payload.to_vec()));
                }
            }
            Ok(())
        })?;
        for (sequence, record) in differing {
            self.diverged = self.diverged || !self.confirm(sequence, &record, true)?;
        }
        self.drop_committed(last)
    }

    /// Like [`Self::note_committed`], for a checkpoint at this operation.
    pub(crate) fn note_checkpoint(&mut self, sequence: u64) -> Result<(), MountError> {
        // A checkpoint does not tell which operations have led to it, nor with which ids.
        self.diverged |= self.is_ahead_of_restore()
            || (self.with_former_ids.is_some() && !self.datafiles.is_empty());
        self.drop_committed(sequence)
    }

    fn drop_committed(&mut self, last: u64) -> Result<(), MountError> {
        self.check()?;
        self.committed = self.committed.max(last);
        self.doubted.take_if(|doubted| *doubted <= last);
        self.with_former_ids.take_if(|former| *former <= last);
        self.records = self.records.split_off(&(last + 1));
        self.namespace.forget_undo(last);
        for (id, _) in self
            .datafiles
            .extract_if(.., |_, sequence| *sequence <= last)
        {
            self.store.drop_received(id);
        }
        Ok(())
    }

    /// Lets the next mount reuse the namespace if all received operations are committed.
    pub(crate) fn end_if_empty(&self) -> Result<(), MountError> {
        if self.is_empty() {
            self.store.end_receiving()?;
        }
        Ok(())
    }

    /// Lets the next mount take back the received operations, instead of rebuilding the namespace.
    pub(crate) fn save_undo(&self) {
        let record = self.namespace.undo_record(self.committed);
        if let Some(record) = record.filter(|_| !self.diverged) {
            self.store.save_undo(&record);
        }
    }

    /// Returns the datafiles that were received, and the datafiles that the received records refer to.
    pub(crate) fn datafiles(&self) -> Result<BTreeSet<DatafileId>, TailError> {
        let mut all: BTreeSet<_> = self.datafiles.keys().copied().collect();
        for record in self.records.values() {
            let extents = Namespace::record_extents(record).map_err(TailError::local)?;
            all.extend(extents.iter().map(|extent| extent.datafile));
        }
        Ok(all)
    }

    /// Checks that the data of all received records was received too, or is in these committed datafiles.
    pub(crate) fn check_data(&mut self, committed: &BTreeSet<DatafileId>) -> Result<(), TailError> {
        for record in self.records.values() {
            let extents = Namespace::record_extents(record).map_err(TailError::local)?;
            self.diverged |= !extents.iter().all(|extent| {
                committed.contains(&extent.datafile) || self.store.has_received(extent)
            });
        }
        self.check()
    }

    /// Writes all received items to the local store as if this mount had made the changes, and seals them. The store
    /// then accepts writes.
    pub(crate) fn adopt(&mut self, committed: &BTreeSet<DatafileId>) -> Result<(), MountError> {
        for id in self.datafiles.keys().filter(|id| committed.contains(id)) {
            self.store.drop_received(*id);
        }
        let last_known = committed.last().copied().unwrap_or_default();
        self.store
            .adopt_received(last_known, self.records.values())?;
        *self = Self::new(&self.store, &self.namespace);
        Ok(())
    }
}
