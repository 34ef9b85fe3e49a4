//! Unreadable records that only retained states have, and whose loss the owner has accepted.
//!
//! Such a record stays as it is until its states expire, so they keep all bytes that are left. But the status does not
//! count it, and its shards on lost backends do not keep these from being retired. It counts again when it can be
//! repaired, when it loses another backend, or when a rollback brings it back.

use super::content_faults::ContentFault;
use super::kv::{Kv, KvError, RowKey};
use super::records::RELEASE_MAX;
use super::row::{Key, Table};
use super::{ApplyCommandError, State};
use crate::placement::SiteMap;
use crate::plan::assess::{ShardHealth, shard_health};
use qsfs_types::api::{Applied, MetadError};
use qsfs_zstor::id::{BackendId, DatafileId, Epoch, VolumeId};
use qsfs_zstor::record::EncodingRecord;
use std::collections::BTreeSet;

fn key(record: &EncodingRecord) -> RowKey {
    key_of(record.volume, record.datafile)
}

fn key_of(volume: VolumeId, datafile: DatafileId) -> RowKey {
    Key::of(Table::AcceptedLoss)
        .bytes(volume.as_bytes())
        .number(datafile.0)
        .done()
}

/// Returns the lost backends of a record, or `None` if the other backends have enough good shards.
fn lost_backends(record: &EncodingRecord, sites: &SiteMap) -> Option<BTreeSet<BackendId>> {
    let mut lost = BTreeSet::new();
    let mut good = 0;
    for shard in &record.shards {
        match shard_health(shard, sites.backend(shard.backend)) {
            ShardHealth::Gone => lost.extend([shard.backend]),
            ShardHealth::Bad => {}
            ShardHealth::Live | ShardHealth::Leaving | ShardHealth::Absent => good += 1,
        }
    }
    (good < record.geometry.data()).then_some(lost)
}

pub(super) fn accept<K: Kv>(
    state: &mut State<K>,
    (volume, epoch): (VolumeId, Epoch),
    datafiles: &[DatafileId],
) -> Result<Applied, ApplyCommandError> {
    state.volume_for_writer(volume, epoch)?;
    if datafiles.len() > RELEASE_MAX {
        return Err(
            MetadError::Invalid(format!("{} losses accepted at once", datafiles.len())).into(),
        );
    }
    let sites = SiteMap::new(state.backends()?);
    for datafile in datafiles {
        let Some(record) = state.record(volume, *datafile)? else {
            continue;
        };
        if state.is_present(&record)? {
            continue;
        }
        if state.is_undecryptable(&record)? {
            state.set_content_fault(&record, Some(ContentFault::Accepted))?;
        }
        if let Some(lost) = lost_backends(&record, &sites) {
            put(state, &record, &lost)?;
        }
    }
    Ok(Applied::Done)
}

/// Accepts a loss again that was accepted in a backup, unless the present has the datafile.
pub(super) fn import<K: Kv>(
    state: &mut State<K>,
    backup: &State<impl Kv>,
    (volume, datafile): (VolumeId, DatafileId),
) -> Result<(), KvError> {
    if let Some(lost) = backup.row::<BTreeSet<BackendId>>(&key_of(volume, datafile))?
        && let Some(record) = state.record(volume, datafile)?
        && !state.is_present(&record)?
    {
        put(state, &record, &lost)?;
    }
    Ok(())
}

fn put<K: Kv>(
    state: &mut State<K>,
    record: &EncodingRecord,
    lost: &BTreeSet<BackendId>,
) -> Result<(), KvError> {
    state.count(record, false)?;
    state.put_row(key(record), lost);
    state.count(record, true)?;
    let name = (record.volume, record.datafile);
    state.changed_keys().records.insert(name);
    Ok(())
}

impl<K: Kv> State<K> {
    /// If the loss of a record was accepted, returns the backends that were lost then.
    pub(super) fn accepted_loss(
        &self,
        record: &EncodingRecord,
    ) -> Result<Option<BTreeSet<BackendId>>, KvError> {
        self.row(&key(record))
    }

    /// Whether a record is lost, and the owner has accepted all of that loss.
    pub(crate) fn is_loss_accepted(
        &self,
        record: &EncodingRecord,
        sites: &SiteMap,
    ) -> Result<bool, KvError> {
        let both = self
            .accepted_loss(record)?
            .zip(lost_backends(record, sites));
        Ok(both.is_some_and(|(accepted, lost)| lost.is_subset(&accepted)))
    }

    /// Lets a record count like any other again.
    pub(super) fn forget_accepted_loss(&mut self, record: &EncodingRecord) -> Result<(), KvError> {
        if self.accepted_loss(record)?.is_some() {
            self.count(record, false)?;
            self.delete(key(record));
            self.count(record, true)?;
        }
        Ok(())
    }
}
