//! Lists the journals and stripes from which a client reads a stranded history.

use super::{JournalAge, age};
use crate::state::State;
use crate::state::kv::{Kv, KvError, after, prefix_end};
use crate::state::retention::RecordView;
use crate::state::row::{Key, PAGE_ROWS, Table, decode};
use crate::state::tombstones::Tombstone;
use qsfs_types::api::RetainedState;
use qsfs_types::internal::{VolumeFork, VolumeForks};
use qsfs_zstor::id::{DatafileId, Stream, VolumeId};
use qsfs_zstor::record::EncodingRecord;
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;

/// Returns the record of a tombstone, with the backends that still have its shards.
fn kept_record(tombstone: &Tombstone) -> EncodingRecord {
    let mut record = tombstone.record.clone();
    for (backend, index) in tombstone.kept_copies() {
        let shard = &mut record.shards[index as usize];
        if !tombstone
            .kept_copies()
            .any(|kept| kept == (shard.backend, index))
        {
            shard.backend = backend;
        }
    }
    record
}

impl<K: Kv> State<K> {
    /// The record of a datafile, and those of its tombstones.
    #[doc(hidden)]
    pub fn known_stripes(
        &self,
        volume: VolumeId,
        datafile: DatafileId,
    ) -> Result<Vec<EncodingRecord>, KvError> {
        let mut stripes = Vec::from_iter(self.record(volume, datafile)?);
        stripes.extend(
            self.tombstones_of_datafile(volume, datafile)?
                .iter()
                .map(kept_record),
        );
        Ok(stripes)
    }

    /// The known and the stranded stripes of these datafiles.
    #[doc(hidden)]
    pub fn stored_stripes(
        &self,
        volume: VolumeId,
        datafiles: &[DatafileId],
    ) -> Result<Vec<EncodingRecord>, KvError> {
        let mut stripes = Vec::new();
        for datafile in datafiles {
            stripes.extend(self.known_stripes(volume, *datafile)?);
            stripes.extend(self.stranded_stripes(volume, *datafile)?);
        }
        Ok(stripes)
    }

    /// Returns the meta datafiles with these ids from a table whose keys begin with the volume and the datafile.
    pub(in crate::state) fn journals_in<T: DeserializeOwned>(
        &self,
        (table, volume): (Table, VolumeId),
        (first, last): (DatafileId, DatafileId),
        record_of: fn(T) -> EncodingRecord,
    ) -> Result<BTreeSet<JournalAge>, KvError> {
        let key = |id: DatafileId| Key::of(table).bytes(volume.as_bytes()).number(id.0).done();
        let mut from = key(first);
        let mut journals = BTreeSet::new();
        loop {
            let page = self.range(&from, &prefix_end(&key(last)), PAGE_ROWS)?;
            for (key, value) in &page {
                let record = record_of(decode(key, value)?);
                journals.extend((record.stream == Stream::Meta).then(|| age(&record)));
            }
            match page.last() {
                Some((last, _)) if page.len() == PAGE_ROWS => from = after(last),
                _ => return Ok(journals),
            }
        }
    }

    /// What a client needs to read the stranded histories of a volume.
    #[doc(hidden)]
    pub fn volume_forks(&self, volume: VolumeId) -> Result<VolumeForks, KvError> {
        let breaks = self.breaks(volume)?;
        let mut forks = Vec::new();
        for fork in self.forks_of(volume)? {
            let mut common = BTreeSet::new();
            let mut stranded = BTreeSet::new();
            if fork.is_stranded() {
                // A later writer of the losing side may continue a retained state to which it has rolled back.
                let oldest = self
                    .retained_states(volume, 0, 1)?
                    .pop()
                    .filter(|_| fork.newest.0 > fork.former_epoch);
                let first = oldest
                    .map_or(fork.head, |state| state.head)
                    .recover_from
                    .min(fork.head.recover_from);
                let chain = (first, fork.head.datafile);
                common = self.journals_in((Table::Record, volume), chain, |record| record)?;
                common.extend(self.journals_in(
                    (Table::Tombstone, volume),
                    (DatafileId(0), chain.1),
                    |row: Tombstone| row.record,
                )?);
                let all = (DatafileId(0), DatafileId(u64::MAX));
                stranded =
                    self.journals_in((Table::StrandedStripe, volume), all, |record| record)?;
                stranded.retain(|journal| fork.is_losing(*journal));
                stranded.insert(fork.newest);
            }
            let left = breaks.at(fork.epoch);
            forks.push(VolumeFork {
                tail: left.map_or_else(Vec::new, |left| left.left_tail.clone()),
                state: left
                    .filter(|left| left.is_kept)
                    .map_or(0, |left| left.left_state),
                epoch: fork.epoch,
                former_epoch: fork.former_epoch,
                head: fork.head.datafile,
                common: common.into_iter().map(|(_, id)| id).collect(),
                stranded: stranded.into_iter().map(|(_, id)| id).collect(),
                is_continued: self.volume(volume)?.is_some()
                    && breaks.rollback_epoch() < fork.epoch,
                successors: fork.successors,
            });
        }
        Ok(VolumeForks {
            forks,
            unsearched: self.unsearched_backends()?.len() as u64,
            set_aside: self.set_aside_branches(volume)?,
        })
    }

    /// A takeover notes the state from which it goes on right after the one that it sets aside.
    fn set_aside_branches(&self, volume: VolumeId) -> Result<Vec<VolumeFork>, KvError> {
        let mut branches = Vec::new();
        for number in self.set_aside_numbers(volume)? {
            let states = (
                self.retained_state(volume, number)?,
                self.retained_state(volume, number + 1)?,
            );
            if let (Some(left), Some(next)) = states {
                branches.push(VolumeFork {
                    epoch: next.epoch,
                    former_epoch: left.epoch,
                    head: next.head.datafile,
                    common: self.journals_of(volume, &next)?,
                    stranded: self.journals_of(volume, &left)?,
                    tail: self.set_aside_segments(volume, Some(number))?,
                    state: number,
                    ..VolumeFork::default()
                });
            }
        }
        Ok(branches)
    }

    fn journals_of(
        &self,
        volume: VolumeId,
        state: &RetainedState,
    ) -> Result<Vec<DatafileId>, KvError> {
        let ids = (state.head.recover_from, state.head.datafile);
        let mut journals = Vec::new();
        for (_, id) in self.journals_in((Table::Record, volume), ids, |record| record)? {
            if let Some(record) = self.record(volume, id)?
                && self.is_in_view(RecordView::State(state.number), &record)?
            {
                journals.push(id);
            }
        }
        Ok(journals)
    }
}
