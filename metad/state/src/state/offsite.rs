//! The setting `--offsite-within` of a volume.

use super::kv::{Kv, KvError, RowKey};
use super::settings::single;
use super::{ApplyCommandError, State};
use qsfs_types::api::{Applied, MetadError};
use qsfs_types::internal::OFFSITE_WITHIN_MS;
use qsfs_zstor::id::VolumeId;

pub(super) fn key(volume: VolumeId) -> RowKey {
    single(&format!("offsite-within-{volume}"))
}

pub(super) fn set<K: Kv>(
    state: &mut State<K>,
    volume: VolumeId,
    within_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    state.existing_volume(volume)?;
    if !OFFSITE_WITHIN_MS.contains(&within_ms) {
        return Err(
            MetadError::Invalid("--offsite-within must be between 20m and 30d".into()).into(),
        );
    }
    state.put_row(key(volume), &within_ms);
    Ok(Applied::Done)
}

impl<K: Kv> State<K> {
    /// Returns for how long new data of a volume may be only at home.
    #[doc(hidden)]
    pub fn offsite_within_ms(&self, volume: VolumeId) -> Result<u64, KvError> {
        Ok(self
            .row(&key(volume))?
            .unwrap_or(*OFFSITE_WITHIN_MS.start()))
    }
}
