//! Volumes: name, policy, lease with its epoch, and head.

use super::command::Reply;
use super::kv::{Kv, KvError, RowKey, prefix_end};
use super::row::{Key, PAGE_ROWS, Table, decode};
use super::{ApplyCommandError, State, records, removed_volumes, retention};
use crate::placement;
use qsfs_types::api::{Applied, Head, Lease, MetadError, Mutation, Volume, VolumeSettings};
use qsfs_zstor::id::{ClientId, DatafileId, Epoch, KeyId, VolumeId, VolumeName};
use qsfs_zstor::policy::Policy;
use qsfs_zstor::record::EncodingRecord;
use serde::{Deserialize, Serialize};

/// Records that one `ReapVolume` turns into tombstones.
pub const REAP_RECORDS: usize = 256;

/// Longest `host:pid` of a lease holder.
pub const HOLDER_BYTES_MAX: usize = 256;

/// Smallest and largest size of a datafile.
pub const DATAFILE_BYTES: std::ops::RangeInclusive<u64> = (64 << 10)..=(4 << 30);

/// Sums over a volume's records, updated by commit and release.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeTotals {
    /// Committed datafiles.
    pub datafiles: u64,
    /// Plaintext bytes of the committed datafiles.
    pub bytes: u64,
}

fn key(id: VolumeId) -> RowKey {
    Key::of(Table::Volume).bytes(id.as_bytes()).done()
}

fn name_key(name: &VolumeName) -> RowKey {
    Key::of(Table::VolumeName)
        .bytes(name.as_str().as_bytes())
        .done()
}

fn totals_key(id: VolumeId) -> RowKey {
    Key::of(Table::VolumeTotals).bytes(id.as_bytes()).done()
}

fn deleting_key(id: VolumeId) -> RowKey {
    Key::of(Table::DeletingVolume).bytes(id.as_bytes()).done()
}

fn check(settings: &VolumeSettings) -> Result<(), MetadError> {
    if settings.push_interval_ms < 100 {
        return Err(MetadError::Invalid(
            "push interval must be at least 100 ms".into(),
        ));
    }
    if !DATAFILE_BYTES.contains(&settings.datafile_bytes) {
        return Err(MetadError::Invalid(
            "datafile size must be 64 KiB to 4 GiB".into(),
        ));
    }
    Ok(())
}

/// Older versions demand a backend for each shard. All nodes must apply an entry in the same way, so that rule holds
/// until the log has an entry that those versions cannot read.
fn check_policy<K: Kv>(state: &State<K>, policy: &Policy) -> Result<(), ApplyCommandError> {
    match state.shared_disks()? {
        None => placement::check_policy(policy, &state.backends()?),
        Some(_) => qsfs_zstor::internal::check_placeable(policy, &state.sites()?.in_service()),
    }
    .map_err(|unmet| MetadError::PolicyUnmet(unmet.to_string()).into())
}

pub(super) fn create<K: Kv>(
    state: &mut State<K>,
    mutation: &Mutation,
    now_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    let Mutation::CreateVolume {
        id,
        name,
        policy,
        key_id,
        settings,
    } = mutation
    else {
        return Err(MetadError::Invalid("not a volume creation".into()).into());
    };
    check(settings)?;
    if let Some(known) = state.volume(*id)? {
        return if known.name == *name && known.key_id == *key_id {
            Ok(Applied::Volume(Box::new(known)))
        } else {
            Err(MetadError::Exists(format!("volume id {id}")).into())
        };
    }
    if state.has(&deleting_key(*id))? {
        return Err(MetadError::Exists(format!("volume id {id}, being deleted")).into());
    }
    if state.removed_volume(*id)?.is_some() {
        return Err(MetadError::Exists(format!("volume id {id}, which was removed")).into());
    }
    if state.volume_id(name)?.is_some() {
        return Err(MetadError::Exists(format!("volume {name}")).into());
    }
    check_policy(state, policy)?;
    let volume = Volume {
        id: *id,
        name: name.clone(),
        policy: *policy,
        key_id: *key_id,
        epoch: Epoch(0),
        lease: None,
        head: Head::default(),
        settings: settings.clone(),
        created_ms: now_ms,
    };
    add(state, &volume);
    Ok(Applied::Volume(Box::new(volume)))
}

pub(super) fn alter<K: Kv>(
    state: &mut State<K>,
    id: VolumeId,
    settings: &VolumeSettings,
) -> Result<Applied, ApplyCommandError> {
    check(settings)?;
    let mut volume = state.existing_volume(id)?;
    volume.settings = settings.clone();
    state.put_volume(&volume);
    Ok(Applied::Volume(Box::new(volume)))
}

pub(super) fn rename<K: Kv>(
    state: &mut State<K>,
    id: VolumeId,
    name: &VolumeName,
) -> Result<Applied, ApplyCommandError> {
    let mut volume = state.existing_volume(id)?;
    if state.volume_id(name)?.is_some() {
        return Err(MetadError::Exists(format!("volume {name}")).into());
    }
    state.delete(name_key(&volume.name));
    volume.name = name.clone();
    add(state, &volume);
    Ok(Applied::Done)
}

pub(super) fn set_policy<K: Kv>(
    state: &mut State<K>,
    id: VolumeId,
    policy: Policy,
) -> Result<Applied, ApplyCommandError> {
    let volume = state.existing_volume(id)?;
    check_policy(state, &policy)?;
    let volume = Volume { policy, ..volume };
    super::locations::follow_policy(state, &volume)?;
    super::required_disks::check(state, &volume)?;
    state.put_volume(&volume);
    Ok(Applied::Done)
}

pub(super) fn rotate_key<K: Kv>(
    state: &mut State<K>,
    (id, epoch): (VolumeId, Epoch),
    key_id: KeyId,
    now_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    let volume = state.volume_for_writer(id, epoch)?;
    retention::volume_changed(state, id, now_ms)?;
    state.put_volume(&Volume { key_id, ..volume });
    Ok(Applied::Done)
}

/// Adds a volume under its name, which must be free.
pub(super) fn add<K: Kv>(state: &mut State<K>, volume: &Volume) {
    state.put_row(name_key(&volume.name), &volume.id);
    state.put_volume(volume);
}

/// Deletes a volume at once, unless it has retention. Its records become tombstones step by step ([`reap`]).
pub(super) fn delete<K: Kv>(
    state: &mut State<K>,
    id: VolumeId,
    now_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    if state.retain_ms(id)? > 0 {
        return removed_volumes::keep_for(state, id, 0, now_ms);
    }
    take(state, id, now_ms)?;
    start_reaping(state, id);
    Ok(Applied::Done)
}

/// Takes a volume that has no writer out of the list of volumes.
pub(super) fn take<K: Kv>(
    state: &mut State<K>,
    id: VolumeId,
    now_ms: u64,
) -> Result<Volume, ApplyCommandError> {
    let volume = state.existing_volume(id)?;
    check_no_writer(&volume, now_ms)?;
    state.delete(key(id));
    state.delete(name_key(&volume.name));
    state.changed_keys().volumes = true;
    Ok(volume)
}

/// Refuses a volume whose lease has not expired.
pub(super) fn check_no_writer(volume: &Volume, now_ms: u64) -> Result<(), MetadError> {
    match &volume.lease {
        Some(lease) if lease.expires_ms > now_ms => Err(held(lease, volume.epoch)),
        _ => Ok(()),
    }
}

/// Marks a volume as deleted, so that `reap` turns its records into tombstones.
pub(super) fn start_reaping<K: Kv>(state: &mut State<K>, id: VolumeId) {
    state.put(deleting_key(id), Vec::new());
    state.changed_keys().volumes = true;
}

/// Turns the next records of a deleted volume into tombstones. Returns whether any are left.
pub(super) fn reap<K: Kv>(
    state: &mut State<K>,
    id: VolumeId,
    now_ms: u64,
) -> Result<Reply, ApplyCommandError> {
    if !state.has(&deleting_key(id))? {
        return Ok(Reply::Remaining(false));
    }
    if retention::forget(state, id)? || super::push_log::forget(state, id)? {
        return Ok(Reply::Remaining(true));
    }
    let due_ms = now_ms.saturating_add(state.settings()?.tombstone_grace_ms);
    let page = state.records_after(id, DatafileId(0), REAP_RECORDS)?;
    for record in &page {
        records::replace_with_tombstone(state, record, due_ms)?;
    }
    let remaining = page.len() == REAP_RECORDS;
    if !remaining {
        state.delete(deleting_key(id));
        state.delete(totals_key(id));
        state.delete(super::recovery::key(id));
        state.delete(super::tails::key(id));
        state.delete(super::tails::dropped_key(id));
        state.delete(super::stranded::key(id));
        state.delete(super::mirrors::key(id));
        state.delete(super::offsite::key(id));
        state.delete(super::locations::key(id));
        state.delete(super::required_disks::key(id));
        state.delete(super::unrecorded::key(id));
        state.delete(super::recovering::key(id));
        state.delete(super::breaks::key(id));
        state.delete(super::lease_holders::key(id));
        state.delete(super::key_proofs::key(id));
        state.delete(super::storage_limits::key(id));
        state.delete_all(&super::access_rules::prefix(id).done())?;
        state.changed_keys().volumes = true;
    }
    Ok(Reply::Remaining(remaining))
}

fn held(lease: &Lease, epoch: Epoch) -> MetadError {
    MetadError::Held {
        holder: lease.holder.clone(),
        epoch,
    }
}

/// Grants the lease under a new epoch, even to the client that already holds it: after a crash, its own old requests
/// must be fenced.
pub(super) fn acquire<K: Kv>(
    state: &mut State<K>,
    id: VolumeId,
    (client, holder): (ClientId, &String),
    takeover: bool,
    now_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    if holder.len() > HOLDER_BYTES_MAX {
        return Err(MetadError::Invalid("lease holder is too long".into()).into());
    }
    let mut volume = state.existing_volume(id)?;
    super::recovering::check_writer(state, &volume, client)?;
    if let Some(lease) = &volume.lease
        && lease.client != client
        && lease.expires_ms > now_ms
        && !takeover
    {
        return Err(held(lease, volume.epoch).into());
    }
    retention::rollback::check_ended(state, &volume)?;
    volume.epoch = volume.epoch.next();
    volume.lease = Some(Lease {
        client,
        holder: holder.clone(),
        expires_ms: now_ms.saturating_add(state.settings()?.lease_ttl_ms),
    });
    state.put_volume(&volume);
    Ok(Applied::Epoch(volume.epoch))
}

/// Renews a lease, even after it has expired, unless another client took it over. Without a takeover, nobody else has
/// written.
pub(super) fn renew<K: Kv>(
    state: &mut State<K>,
    id: VolumeId,
    epoch: Epoch,
    now_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    let mut volume = state.volume_for_writer(id, epoch)?;
    let ttl_ms = state.settings()?.lease_ttl_ms;
    if let Some(lease) = &mut volume.lease {
        lease.expires_ms = now_ms.saturating_add(ttl_ms);
    }
    state.put_row(key(id), &volume);
    Ok(Applied::Done)
}

pub(super) fn release<K: Kv>(
    state: &mut State<K>,
    id: VolumeId,
    epoch: Epoch,
) -> Result<Applied, ApplyCommandError> {
    let mut volume = state.existing_volume(id)?;
    if volume.epoch != epoch {
        return Err(fenced(&volume).into());
    }
    volume.lease = None;
    state.put_volume(&volume);
    Ok(Applied::Done)
}

fn missing(id: VolumeId) -> ApplyCommandError {
    MetadError::NoSuchVolume(id.to_string()).into()
}

fn fenced(volume: &Volume) -> MetadError {
    MetadError::Fenced {
        current: volume.epoch,
    }
}

impl<K: Kv> State<K> {
    /// All volumes, by id.
    pub fn volumes(&self) -> Result<Vec<Volume>, KvError> {
        self.rows(&Key::of(Table::Volume).done())
    }

    /// The volume with this id.
    pub fn volume(&self, id: VolumeId) -> Result<Option<Volume>, KvError> {
        self.row(&key(id))
    }

    /// The id of the volume with this name.
    pub fn volume_id(&self, name: &VolumeName) -> Result<Option<VolumeId>, KvError> {
        self.row(&name_key(name))
    }

    /// Sums over a volume's records.
    pub fn volume_totals(&self, id: VolumeId) -> Result<VolumeTotals, KvError> {
        Ok(self.row(&totals_key(id))?.unwrap_or_default())
    }

    /// Deleted volumes that still have records.
    pub fn deleting_volumes(&self) -> Result<Vec<VolumeId>, KvError> {
        let prefix = Key::of(Table::DeletingVolume).done();
        let page = self.range(&prefix, &prefix_end(&prefix), PAGE_ROWS)?;
        page.iter()
            .map(|(key, _)| super::row::array_at(key, 1).map(VolumeId::from_bytes))
            .collect()
    }

    /// At most `max` records of a volume, with ids above `after`.
    pub fn records_after(
        &self,
        volume: VolumeId,
        after: DatafileId,
        max: usize,
    ) -> Result<Vec<EncodingRecord>, KvError> {
        let prefix = Key::of(Table::Record).bytes(volume.as_bytes());
        let from = prefix.clone().number(after.0.saturating_add(1)).done();
        let page = self.range(&from, &prefix_end(&prefix.done()), max)?;
        page.iter().map(|(key, value)| decode(key, value)).collect()
    }

    pub(super) fn existing_volume(&self, id: VolumeId) -> Result<Volume, ApplyCommandError> {
        self.volume(id)?.ok_or_else(|| missing(id))
    }

    /// The volume, if `epoch` is the epoch of its current lease. Refuses writers with an older epoch or a released
    /// lease.
    pub(super) fn volume_for_writer(
        &self,
        id: VolumeId,
        epoch: Epoch,
    ) -> Result<Volume, ApplyCommandError> {
        let volume = self.existing_volume(id)?;
        if volume.epoch == epoch && volume.lease.is_some() {
            Ok(volume)
        } else {
            Err(fenced(&volume).into())
        }
    }

    /// Stores a volume.
    pub fn put_volume(&mut self, volume: &Volume) {
        self.put_row(key(volume.id), volume);
        self.changed_keys().volumes = true;
    }

    pub(super) fn put_volume_totals(&mut self, id: VolumeId, totals: VolumeTotals) {
        self.put_row(totals_key(id), &totals);
    }
}
