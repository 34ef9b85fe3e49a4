//! The number of datafiles that the files of a volume use although they have no record.
//!
//! Only a holder of the key can know that. A recovery that finds nothing of a datafile sets the number, and each writer
//! corrects it. It outlives the writer, because the status and the mirrors rely on it.

use super::kv::{Kv, KvError, RowKey};
use super::settings::single;
use super::{ApplyCommandError, State};
use qsfs_types::api::Applied;
use qsfs_zstor::id::{Epoch, VolumeId};

pub(super) fn key(volume: VolumeId) -> RowKey {
    single(&format!("unrecorded-{volume}"))
}

pub(super) fn report<K: Kv>(
    state: &mut State<K>,
    (volume, epoch): (VolumeId, Epoch),
    datafiles: u64,
) -> Result<Applied, ApplyCommandError> {
    state.volume_for_writer(volume, epoch)?;
    state.set_unrecorded(volume, datafiles);
    Ok(Applied::Done)
}

impl<K: Kv> State<K> {
    /// Returns how many of the datafiles that a volume uses have no record.
    #[doc(hidden)]
    pub fn unrecorded(&self, volume: VolumeId) -> Result<u64, KvError> {
        Ok(self.row(&key(volume))?.unwrap_or(0))
    }

    /// Sets that number.
    #[doc(hidden)]
    pub fn set_unrecorded(&mut self, volume: VolumeId, datafiles: u64) {
        match datafiles {
            0 => self.delete(key(volume)),
            _ => self.put_row(key(volume), &datafiles),
        }
    }
}
