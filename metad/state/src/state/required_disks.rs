//! The number of disks whose loss a volume must survive, which its owner sets with `--survive disk=N`.
//!
//! It has a row of its own, because the format of a policy is fixed. Without that row it is 1. Only
//! [`set`] changes it, so a program that does not know it cannot lower it by setting a policy.

use super::kv::{Kv, KvError, RowKey};
use super::settings::single;
use super::{ApplyCommandError, State, locations, volumes};
use qsfs_types::api::{Applied, MetadError, Volume};
use qsfs_zstor::id::{LocationName, VolumeId};
use qsfs_zstor::internal::{VolumePolicy, check_placeable};
use std::collections::BTreeMap;

const KEY_PREFIX: &str = "required-disks-";

/// The row repeats the id of its volume, so that all rows can be listed without their keys.
type DisksRow = (VolumeId, u32);

/// The numbers of all volumes whose owners have named one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RequiredDisks(BTreeMap<VolumeId, u32>);

impl RequiredDisks {
    /// Completes the policy of a volume with its number.
    pub fn policy_of(&self, volume: &Volume) -> VolumePolicy {
        let disks = self.0.get(&volume.id).copied();
        volume.policy.with_disks(disks.unwrap_or(1))
    }
}

pub(super) fn key(volume: VolumeId) -> RowKey {
    single(&format!("{KEY_PREFIX}{volume}"))
}

/// Stores the number together with the policy that can meet it, and with the locations if any are named.
pub(super) fn set<K: Kv>(
    state: &mut State<K>,
    id: VolumeId,
    policy: VolumePolicy,
    names: &[LocationName],
) -> Result<Applied, ApplyCommandError> {
    let row: DisksRow = (id, policy.survive_disks.max(1));
    state.put_row(key(id), &row);
    match names {
        [] => volumes::set_policy(state, id, *policy),
        _ => locations::set(state, id, *policy, names),
    }
}

/// Refuses a new policy with which the disks at the locations of the volume cannot meet its number.
pub(super) fn check<K: Kv>(state: &State<K>, volume: &Volume) -> Result<(), ApplyCommandError> {
    let policy = state.policy_of(volume)?;
    if !policy.demands_disks() {
        return Ok(());
    }
    let sites = state.sites()?;
    let own = state
        .locations_of(volume, &sites)?
        .select(&sites.in_service());
    check_placeable(policy, &own).map_err(|unmet| {
        MetadError::PolicyUnmet(format!(
            "{unmet}. The volume has --survive disk={}, until that option names another number",
            policy.survive_disks
        ))
        .into()
    })
}

impl<K: Kv> State<K> {
    /// Returns the number that the owner of a volume has named, if any.
    #[doc(hidden)]
    pub fn named_disks(&self, volume: VolumeId) -> Result<Option<u32>, KvError> {
        let row: Option<DisksRow> = self.row(&key(volume))?;
        Ok(row.map(|(_, disks)| disks))
    }

    /// Completes the policy of a volume with its number of disks.
    #[doc(hidden)]
    pub fn policy_of(&self, volume: &Volume) -> Result<VolumePolicy, KvError> {
        let disks = self.named_disks(volume.id)?;
        Ok(volume.policy.with_disks(disks.unwrap_or(1)))
    }

    /// Reads the numbers of all volumes.
    #[doc(hidden)]
    pub fn required_disks(&self) -> Result<RequiredDisks, KvError> {
        let rows: Vec<DisksRow> = self.rows(&single(KEY_PREFIX))?;
        Ok(RequiredDisks(rows.into_iter().collect()))
    }
}
