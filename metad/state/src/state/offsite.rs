//! The setting `--offsite-within` of a volume.

use super::kv::{Kv, KvError, RowKey};
use super::settings::single;
use super::{ApplyCommandError, State};
use qsfs_types::api::{Applied, MetadError};
use qsfs_types::internal::OFFSITE_WITHIN_MS;
use qsfs_zstor::id::VolumeId;
use serde::{Deserialize, Serialize};

/// A writer may go on with a former setting for this long.
const FORMER_SETTING_MS: u64 = 60_000;

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct OffsiteSetting {
    within_ms: u64,
    /// Data that was pushed up to this time may be at home because of a setting above the default.
    extended_until_ms: u64,
}

pub(super) fn key(volume: VolumeId) -> RowKey {
    single(&format!("offsite-within-{volume}"))
}

pub(super) fn set<K: Kv>(
    state: &mut State<K>,
    volume: VolumeId,
    within_ms: u64,
    now_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    state.existing_volume(volume)?;
    if !OFFSITE_WITHIN_MS.contains(&within_ms) {
        return Err(
            MetadError::Invalid("--offsite-within must be between 20m and 30d".into()).into(),
        );
    }
    let extended_until_ms = match within_ms > *OFFSITE_WITHIN_MS.start() {
        true => u64::MAX,
        false => state
            .offsite_setting(volume)?
            .extended_until_ms
            .min(now_ms + FORMER_SETTING_MS),
    };
    state.put_row(
        key(volume),
        &OffsiteSetting {
            within_ms,
            extended_until_ms,
        },
    );
    Ok(Applied::Done)
}

impl<K: Kv> State<K> {
    /// Returns for how long new data of a volume may be only at home.
    #[doc(hidden)]
    pub fn offsite_within_ms(&self, volume: VolumeId) -> Result<u64, KvError> {
        Ok(self.offsite_setting(volume)?.within_ms)
    }

    /// Returns the time up to which a writer may have left large copies at home. It is 0 if that was never allowed.
    #[doc(hidden)]
    pub fn offsite_extended_until_ms(&self, volume: VolumeId) -> Result<u64, KvError> {
        Ok(self.offsite_setting(volume)?.extended_until_ms)
    }

    fn offsite_setting(&self, volume: VolumeId) -> Result<OffsiteSetting, KvError> {
        Ok(self.row(&key(volume))?.unwrap_or(OffsiteSetting {
            within_ms: *OFFSITE_WITHIN_MS.start(),
            extended_until_ms: 0,
        }))
    }
}
