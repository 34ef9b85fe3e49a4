//! Lets a test read and change what a mount or an agent sees of a volume, also in ways that no command allows.

use super::kv::{Kv, KvError, prefix_end};
use super::row::{Key, Table};
use super::{State, backends, records, tails, volumes};
use qsfs_types::api::{Backend, Volume, VolumeTail};
use qsfs_zstor::id::{DatafileId, VolumeId};
use qsfs_zstor::record::EncodingRecord;
use std::collections::BTreeMap;

/// A copy of the rows of a volume, and of all backends.
#[derive(Debug, Clone, PartialEq)]
pub struct VolumeRows {
    /// The volume itself.
    pub volume: Volume,
    /// Its records.
    pub records: BTreeMap<DatafileId, EncodingRecord>,
    /// The records whose shards wait for their deletion.
    pub tombstones: BTreeMap<DatafileId, EncodingRecord>,
    /// Its tail.
    pub tail: VolumeTail,
    /// The backends of the cluster.
    pub backends: Vec<Backend>,
}

impl<K: Kv> State<K> {
    /// Returns `None` if there is no such volume.
    pub(crate) fn volume_rows(&self, id: VolumeId) -> Result<Option<VolumeRows>, KvError> {
        let Some(volume) = self.volume(id)? else {
            return Ok(None);
        };
        let by_datafile = |record: EncodingRecord| (record.datafile, record);
        let records = self.records_after(id, DatafileId(0), usize::MAX)?;
        let tombstones = self.tombstones_after(None, usize::MAX)?.into_iter();
        let tombstones = tombstones.map(|(_, tombstone)| tombstone.record);
        Ok(Some(VolumeRows {
            volume,
            records: records.into_iter().map(by_datafile).collect(),
            tombstones: tombstones
                .filter(|record| record.volume == id)
                .map(by_datafile)
                .collect(),
            tail: self.tail(id)?,
            backends: self.backends()?,
        }))
    }

    /// Writes what differs from the rows that were read. A change of the tombstones drops those of other volumes.
    pub(crate) fn put_volume_rows(
        &mut self,
        old: &VolumeRows,
        new: &VolumeRows,
    ) -> Result<(), KvError> {
        volumes::add(self, &new.volume);
        self.put_row(tails::key(new.volume.id), &new.tail);
        for backend in &old.backends {
            self.delete(backends::backend_key(backend.id));
        }
        new.backends
            .iter()
            .for_each(|backend| self.put_backend(backend));
        for record in only_in(&old.records, &new.records) {
            self.remove(record)?;
        }
        for record in only_in(&new.records, &old.records) {
            self.add(record)?;
        }
        if old.tombstones != new.tombstones {
            for table in [Table::Tombstone, Table::TombstoneDue].map(|table| Key::of(table).done())
            {
                for (key, _) in self.range(&table, &prefix_end(&table), usize::MAX)? {
                    self.delete(key);
                }
            }
            for record in new.tombstones.values() {
                records::delete_shards(self, record, u64::MAX)?;
            }
        }
        Ok(())
    }
}

type Records = BTreeMap<DatafileId, EncodingRecord>;

fn only_in<'a>(
    these: &'a Records,
    others: &'a Records,
) -> impl Iterator<Item = &'a EncodingRecord> {
    let records = these.values();
    records.filter(|record| others.get(&record.datafile) != Some(record))
}
