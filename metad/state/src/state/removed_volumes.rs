//! Removed volumes, which can be brought back during their grace.
//!
//! ```text
//! volume --remove--> removed --expire (grace is over), purge--> deleting --reap--> tombstones
//!   ^                   |
//!   +----- undelete ----+
//! ```
//!
//! A removed volume has no name and no writer, and clients do not find it. Its records stay, so its shards are scrubbed
//! and rebuilt like all others. A volume with retention stays removed for at least that time, however it was deleted.

use super::graces::{self, Grace};
use super::kv::{Kv, KvError, RowKey};
use super::row::{Key, Table};
use super::settings::single;
use super::{ApplyCommandError, State, volumes};
use qsfs_types::api::{Applied, MetadError, RemovedVolume, Volume};
use qsfs_zstor::id::{VolumeId, VolumeName};

/// How long a removed volume can be brought back, unless the cluster has another setting: a week, so that a mistake is
/// noticed even after some days off.
pub const VOLUME_GRACE_MS: u64 = 7 * 24 * 3_600_000;

fn key(id: VolumeId) -> RowKey {
    Key::of(Table::RemovedVolume).bytes(id.as_bytes()).done()
}

fn missing(id: VolumeId) -> ApplyCommandError {
    MetadError::NoSuchVolume(format!("{id} is not among the removed volumes")).into()
}

/// Removes a volume and starts its grace.
pub(super) fn remove<K: Kv>(
    state: &mut State<K>,
    id: VolumeId,
    now_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    let grace_ms = state.volume_grace_ms()?;
    keep_for(state, id, grace_ms, now_ms)
}

/// Removes a volume, and keeps it for `grace_ms` or for its retention, whichever is longer.
pub(super) fn keep_for<K: Kv>(
    state: &mut State<K>,
    id: VolumeId,
    grace_ms: u64,
    now_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    let mut volume = volumes::take(state, id, now_ms)?;
    volume.lease = None;
    let removed = RemovedVolume {
        bytes: state.volume_totals(id)?.bytes,
        volume,
        removed_ms: now_ms,
        delete_ms: now_ms.saturating_add(grace_ms.max(state.retain_ms(id)?)),
    };
    state.put_row(key(id), &removed);
    Ok(Applied::Done)
}

/// Brings a removed volume back under `name`.
pub(super) fn undelete<K: Kv>(
    state: &mut State<K>,
    id: VolumeId,
    name: &VolumeName,
) -> Result<Applied, ApplyCommandError> {
    let removed = state.removed_volume(id)?.ok_or_else(|| missing(id))?;
    if state.volume_id(name)?.is_some() {
        return Err(MetadError::Exists(format!("volume {name}")).into());
    }
    let volume = Volume {
        name: name.clone(),
        ..removed.volume
    };
    state.delete(key(id));
    volumes::add(state, &volume);
    Ok(Applied::Volume(Box::new(volume)))
}

/// Deletes a removed volume for good, if its grace ends no later than `until_ms`.
pub(super) fn purge<K: Kv>(
    state: &mut State<K>,
    id: VolumeId,
    until_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    let removed = state.removed_volume(id)?.ok_or_else(|| missing(id))?;
    if removed.delete_ms <= until_ms {
        state.delete(key(id));
        volumes::start_reaping(state, id);
    }
    Ok(Applied::Done)
}

/// Ends the grace of a removed volume, but not its retention.
pub(super) fn purge_early<K: Kv>(
    state: &mut State<K>,
    id: VolumeId,
) -> Result<Applied, ApplyCommandError> {
    let mut removed = state.removed_volume(id)?.ok_or_else(|| missing(id))?;
    let retain_ms = state.retain_ms(id)?;
    if retain_ms == 0 {
        return purge(state, id, u64::MAX);
    }
    removed.delete_ms = removed.removed_ms.saturating_add(retain_ms);
    state.put_removed_volume(&removed);
    state.changed_keys().volumes = true;
    Ok(Applied::Done)
}

pub(super) fn set_grace<K: Kv>(
    state: &mut State<K>,
    grace_ms: u64,
    now_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    let change = (state.volume_grace_ms()?, grace_ms);
    let grace_ms = graces::request(state, Grace::Volume, change, now_ms)?;
    state.put_volume_grace_ms(grace_ms);
    Ok(Applied::Done)
}

impl<K: Kv> State<K> {
    pub(super) fn put_volume_grace_ms(&mut self, grace_ms: u64) {
        self.put_row(single("volume-grace"), &grace_ms);
    }

    /// The volume with this id, if it exists or can be brought back.
    pub fn kept_volume(&self, id: VolumeId) -> Result<Option<Volume>, KvError> {
        match self.volume(id)? {
            Some(volume) => Ok(Some(volume)),
            None => Ok(self.removed_volume(id)?.map(|removed| removed.volume)),
        }
    }

    /// How long a volume that is removed now can be brought back.
    pub fn volume_grace_ms(&self) -> Result<u64, KvError> {
        let set: Option<u64> = self.row(&single("volume-grace"))?;
        Ok(set.unwrap_or(VOLUME_GRACE_MS))
    }

    /// The removed volumes that can be brought back, by id.
    pub fn removed_volumes(&self) -> Result<Vec<RemovedVolume>, KvError> {
        self.rows(&Key::of(Table::RemovedVolume).done())
    }

    /// The removed volume with this id.
    pub fn removed_volume(&self, id: VolumeId) -> Result<Option<RemovedVolume>, KvError> {
        self.row(&key(id))
    }

    /// All volumes whose records are kept: those that exist, and the removed ones that can be brought back.
    pub fn kept_volumes(&self) -> Result<Vec<Volume>, KvError> {
        let mut kept = self.volumes()?;
        let removed = self.removed_volumes()?.into_iter();
        kept.extend(removed.map(|removed| removed.volume));
        Ok(kept)
    }

    pub(super) fn put_removed_volume(&mut self, removed: &RemovedVolume) {
        self.put_row(key(removed.volume.id), removed);
    }
}
