//! Shorter graces that wait. While a volume has retention, a shorter tombstone grace or volume grace applies only when
//! the longest retention has run out, so that the owner has that long to notice the request and cancel it.

use super::State;
use super::kv::{Kv, KvError};
use super::retention::shorten_later;
use super::settings::single;
use super::time_correction::Correction;
use qsfs_types::api::DelayedChange;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A time for which the cluster keeps what was deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Grace {
    /// The time for which the shards of released datafiles are kept.
    Tombstone,
    /// The time for which a removed volume can be brought back.
    Volume,
}

/// Requests a grace. Returns the value that applies now.
pub(super) fn request<K: Kv>(
    state: &mut State<K>,
    grace: Grace,
    (present_ms, wanted_ms): (u64, u64),
    now_ms: u64,
) -> Result<u64, KvError> {
    let mut delayed = state.delayed_graces()?;
    let delay_ms = state.longest_retention_ms()?;
    let waiting = delayed.remove(&grace);
    let later = shorten_later(waiting, (present_ms, wanted_ms), delay_ms, now_ms);
    delayed.extend(later.map(|later| (grace, later)));
    if later != waiting {
        state.put_row(single("delayed-graces"), &delayed);
    }
    Ok(later.map_or(wanted_ms, |_| present_ms))
}

pub(super) fn apply_due<K: Kv>(state: &mut State<K>, now_ms: u64) -> Result<(), KvError> {
    let delayed = state.delayed_graces()?.into_iter();
    let (due, waiting): (BTreeMap<_, _>, _) =
        delayed.partition(|(_, change)| change.effective_ms <= now_ms);
    for (grace, change) in due {
        match grace {
            Grace::Tombstone => {
                let mut settings = state.settings()?;
                settings.tombstone_grace_ms = change.value_ms;
                state.put_settings(&settings);
            }
            Grace::Volume => state.put_volume_grace_ms(change.value_ms),
        }
    }
    state.put_row(single("delayed-graces"), &waiting);
    Ok(())
}

pub(super) fn correct<K: Kv>(state: &mut State<K>, correction: Correction) -> Result<(), KvError> {
    let (mut delayed, delay_ms) = (state.delayed_graces()?, state.longest_retention_ms()?);
    for change in delayed.values_mut() {
        correction.limit(&mut change.effective_ms, delay_ms);
    }
    state.put_row(single("delayed-graces"), &delayed);
    Ok(())
}

impl<K: Kv> State<K> {
    /// The shorter graces that do not apply yet.
    pub fn delayed_graces(&self) -> Result<BTreeMap<Grace, DelayedChange>, KvError> {
        Ok(self.row(&single("delayed-graces"))?.unwrap_or_default())
    }
}
