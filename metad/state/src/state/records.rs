//! Encoding records: commit, swap, report, release, and their index by backend.
//!
//! Invariants:
//! - records change only here, and every change raises the version;
//! - a shard has a row in the index by backend exactly as long as a record places it there;
//! - the sums of backends and volumes agree with the records, without the lost shards of accepted losses.
//!
//! A released record that a retained state needs stays here, so that it is scrubbed and repaired like all others.
//! [`retention`] knows which records belong to the present, and which to earlier states.

use super::command::Reply;
use super::kv::{Kv, KvError, MemoryKv, Pair, RowKey, after, prefix_end};
use super::push_log::{self, PushEntry};
use super::row::{Key, Table, array_at, decode, number_at};
use super::{ApplyCommandError, State, retention, tombstones, witnessed};
use crate::placement;
use qsfs_types::api::{
    Applied, Head, Intent, MetadError, Mutation, RESTORED_GRACE_MS, ShardReport, Volume,
};
use qsfs_zstor::id::{BackendId, DatafileId, Epoch, Stream, VolumeId};
use qsfs_zstor::record::{EncodingRecord, ShardState};
use std::collections::{BTreeSet, HashSet};

/// Maximum number of records in one commit.
pub const COMMIT_RECORDS_MAX: usize = 256;

/// Maximum number of shard reports in one command.
pub const REPORTS_MAX: usize = 1_024;

/// Maximum number of datafiles that one command releases.
pub const RELEASE_MAX: usize = 4_096;

fn key(volume: VolumeId, datafile: DatafileId) -> RowKey {
    Key::of(Table::Record)
        .bytes(volume.as_bytes())
        .number(datafile.0)
        .done()
}

/// Whether a row belongs to the index of the shards by backend, which follows from the records.
#[doc(hidden)]
pub fn is_index_row(key: &[u8]) -> bool {
    key.first() == Some(&(Table::RecordByBackend as u8))
}

/// Returns all rows in key order, with an index of the shards that is made from the records. The index would take
/// more memory than the records, so `kv` need not have it.
#[doc(hidden)]
pub fn rows_with_index(kv: &MemoryKv) -> Result<impl Iterator<Item = Pair>, KvError> {
    let table = |table: u8| RowKey::from_slice(&[table]);
    let records = move || {
        let rows = kv
            .rows()
            .range(table(Table::Record as u8)..table(Table::Record as u8 + 1));
        rows.map(|(key, value)| decode::<EncodingRecord>(key, value))
    };
    let mut backends = BTreeSet::new();
    for record in records() {
        backends.extend(record?.shards.iter().map(|shard| shard.backend));
    }
    let index = backends.into_iter().flat_map(move |backend| {
        records().flatten().flat_map(move |record| {
            let shards = (0..)
                .zip(&record.shards)
                .filter(|(_, shard)| shard.backend == backend);
            let rows = shards.map(|(index, _)| (index_key(backend, &record, index), Vec::new()));
            rows.collect::<Vec<_>>()
        })
    });
    let owned = |(key, value): (&RowKey, &Vec<u8>)| (key.clone(), value.clone());
    let before = kv.rows().range(..table(Table::RecordByBackend as u8));
    let after = kv.rows().range(table(Table::RecordByBackend as u8 + 1)..);
    Ok(before.map(owned).chain(index).chain(after.map(owned)))
}

fn index_key(backend: BackendId, record: &EncodingRecord, shard: u32) -> RowKey {
    Key::of(Table::RecordByBackend)
        .number(backend.0)
        .bytes(record.volume.as_bytes())
        .number(record.datafile.0)
        .shard(shard)
        .done()
}

fn invalid<T>(text: String) -> Result<T, ApplyCommandError> {
    Err(MetadError::Invalid(text).into())
}

/// Commits records and the head, all or nothing. Checks the epoch, geometry, placement and order of heads.
pub(super) fn commit<K: Kv>(
    state: &mut State<K>,
    (id, epoch): (VolumeId, Epoch),
    records: &[EncodingRecord],
    head: Option<&Head>,
    now_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    let volume = state.volume_for_writer(id, epoch)?;
    if records.len() > COMMIT_RECORDS_MAX {
        return invalid(format!("{} records in one commit", records.len()));
    }
    let mut seen = HashSet::new();
    let mut entry = PushEntry::new(&volume, now_ms);
    entry.head = head.copied().unwrap_or(volume.head);
    for record in records {
        check_record(state, record, &volume)?;
        if !seen.insert(record.datafile) {
            return invalid(format!("datafile {} twice in one commit", record.datafile));
        }
        match state.record(id, record.datafile)? {
            // It was committed before, but the client lost the answer and its sequence number.
            Some(known) if known.salt == record.salt && state.is_present(&known)? => {}
            Some(held) if retention::fallback::take_from_tail(state, &held, record, now_ms)? => {
                entry.added.push((record.datafile, record.plain_bytes));
            }
            Some(_) => {
                return Err(MetadError::Exists(format!("datafile {}", record.datafile)).into());
            }
            None if state.tombstone_of(record)?.is_some() => {
                return invalid(format!(
                    "this encoding of datafile {} was released; encode it anew",
                    record.datafile
                ));
            }
            None => {
                state.add(record)?;
                entry.added.push((record.datafile, record.plain_bytes));
            }
        }
    }
    for record in records {
        super::forks::note_committed(state, record)?;
    }
    let shards = records.iter().flat_map(|record| &record.shards);
    witnessed::count_store(state, records, shards.map(|shard| shard.backend))?;
    push_log::append(state, id, entry)?;
    state.forget_tail_before(id, epoch)?;
    if let Some(head) = head {
        check_head(state, &volume, head)?;
        super::recovering::end(state, id, *head)?;
        retention::volume_changed(state, id, now_ms)?;
        state.put_volume(&Volume {
            head: *head,
            ..Volume::clone(&volume)
        });
    }
    Ok(Applied::Done)
}

fn check_record<K: Kv>(
    state: &mut State<K>,
    record: &EncodingRecord,
    volume: &Volume,
) -> Result<(), ApplyCommandError> {
    let name = record.datafile;
    if record.volume != volume.id || record.datafile.0 == 0 || record.version != 0 {
        return invalid(format!(
            "record of datafile {name} names another volume, or a version"
        ));
    }
    if record.epoch > volume.epoch {
        return invalid(format!("datafile {name} was encoded under a future epoch"));
    }
    if record.shards.len() != record.geometry.total() {
        return invalid(format!(
            "datafile {name} has {} shards",
            record.shards.len()
        ));
    }
    let data = record.geometry.data() as u64;
    if record.piece_bytes == 0
        || record.chunk_bytes == 0
        || record.shard_bytes.saturating_mul(data) < record.object_bytes
    {
        return invalid(format!("sizes of datafile {name} contradict each other"));
    }
    for shard in &record.shards {
        if shard.state != ShardState::Stored {
            return invalid(format!("datafile {name} has a shard that is not stored"));
        }
        match state.backend(shard.backend)? {
            Some(backend) if backend.intent != Intent::Retire => {}
            _ => {
                let text = format!("backend {}", shard.backend);
                return Err(MetadError::NotFound(text).into());
            }
        }
    }
    let may_be_alone =
        placement::is_on_last_backend(record) && state.may_use_last_backend(volume)?;
    if !may_be_alone && !placement::survives_one_backend(record) {
        return Err(MetadError::PolicyUnmet(format!(
            "datafile {name} would not survive the loss of one backend"
        ))
        .into());
    }
    Ok(())
}

fn last_backend_key() -> RowKey {
    super::settings::single("last-backend")
}

pub(super) fn allow_last_backend<K: Kv>(state: &mut State<K>) -> Reply {
    state.put_row(last_backend_key(), &true);
    Reply::Applied(Applied::Done)
}

impl<K: Kv> State<K> {
    /// Whether both shards of a 1+1 stripe of this volume may lie on one backend. Nodes before 0.11.0 allow that only
    /// if the policy has one data shard.
    fn may_use_last_backend(&self, volume: &Volume) -> Result<bool, KvError> {
        Ok(volume.policy.geometry.data() == 1 || self.row(&last_backend_key())? == Some(true))
    }

    /// Whether this mutation is refused unless `Command::AllowLastBackend` comes first.
    #[doc(hidden)]
    pub fn needs_last_backend(&self, mutation: &Mutation) -> Result<bool, KvError> {
        match mutation {
            Mutation::CommitDatafiles {
                volume, records, ..
            }
            | Mutation::AbandonStripes {
                volume, records, ..
            } if records.iter().any(placement::is_on_last_backend) => self
                .volume(*volume)?
                .map_or(Ok(false), |volume| Ok(!self.may_use_last_backend(&volume)?)),
            _ => Ok(false),
        }
    }
}

fn check_head<K: Kv>(
    state: &State<K>,
    volume: &Volume,
    head: &Head,
) -> Result<(), ApplyCommandError> {
    let old = volume.head;
    if head.datafile < old.datafile || head.recover_from < old.recover_from {
        return invalid(format!(
            "head would go back from {} to {} (recovery from {} to {})",
            old.datafile, head.datafile, old.recover_from, head.recover_from
        ));
    }
    if head.recover_from > head.datafile {
        return invalid("recovery would begin after the head".into());
    }
    for datafile in [head.datafile, head.recover_from] {
        match state.record(volume.id, datafile)? {
            Some(record) if record.stream == Stream::Meta && state.is_present(&record)? => {}
            _ => {
                return invalid(format!(
                    "meta datafile {datafile} of the head is not committed"
                ));
            }
        }
    }
    Ok(())
}

/// Releases datafiles. Unknown ones are ignored; those that recovery needs are refused.
pub(super) fn release<K: Kv>(
    state: &mut State<K>,
    (id, epoch): (VolumeId, Epoch),
    datafiles: &[DatafileId],
    now_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    let volume = state.volume_for_writer(id, epoch)?;
    if datafiles.len() > RELEASE_MAX {
        return invalid(format!("{} datafiles released at once", datafiles.len()));
    }
    let due_ms = now_ms.saturating_add(state.settings()?.tombstone_grace_ms);
    let mut entry = PushEntry::new(&volume, now_ms);
    for datafile in datafiles {
        let Some(record) = state.record(id, *datafile)? else {
            continue;
        };
        if !state.is_present(&record)? {
            continue;
        }
        if record.stream == Stream::Meta
            && record.datafile >= volume.head.recover_from
            && !state.is_recovering(id)?
        {
            return invalid(format!(
                "meta datafile {datafile} is needed to recover the head"
            ));
        }
        if !retention::release(state, &record, now_ms)? {
            replace_with_tombstone(state, &record, due_ms)?;
        }
        entry.released.push(*datafile);
    }
    push_log::append(state, id, entry)?;
    Ok(Applied::Done)
}

/// Removes a record and schedules its shards for deletion.
pub(super) fn replace_with_tombstone<K: Kv>(
    state: &mut State<K>,
    record: &EncodingRecord,
    due_ms: u64,
) -> Result<(), KvError> {
    state.remove(record)?;
    delete_shards(state, record, due_ms)
}

pub(super) fn delete_shards<K: Kv>(
    state: &mut State<K>,
    record: &EncodingRecord,
    due_ms: u64,
) -> Result<(), KvError> {
    let places = (0u32..)
        .zip(&record.shards)
        .map(|(index, shard)| (shard.backend, index));
    tombstones::add_tombstone(state, record, places, due_ms)
}

/// Schedules the deletion of the shards of pushes that were never committed. Their tombstones refuse a commit that
/// arrives late.
pub(super) fn abandon<K: Kv>(
    state: &mut State<K>,
    (id, epoch): (VolumeId, Epoch),
    records: &[EncodingRecord],
    now_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    let volume = state.volume_for_writer(id, epoch)?;
    if records.len() > COMMIT_RECORDS_MAX {
        return invalid(format!("{} stripes abandoned at once", records.len()));
    }
    let due_ms = now_ms.saturating_add(state.settings()?.tombstone_grace_ms);
    for record in records {
        check_record(state, record, &volume)?;
        discard(state, record, due_ms)?;
    }
    Ok(Applied::Done)
}

/// Schedules the shards of a stripe for deletion, unless it was committed.
pub(super) fn discard<K: Kv>(
    state: &mut State<K>,
    record: &EncodingRecord,
    due_ms: u64,
) -> Result<(), KvError> {
    let committed = state.record(record.volume, record.datafile)?;
    if committed.is_some_and(|committed| committed.salt == record.salt) {
        return Ok(());
    }
    // Mark all shards as missing, so that the tombstone is not mistaken for a released record, which can still be read.
    let mut record = record.clone();
    for shard in &mut record.shards {
        shard.state = ShardState::Missing;
    }
    delete_shards(state, &record, due_ms)
}

/// Replaces the stripe of a datafile by one of the same object in another geometry, if the record has not changed
/// meanwhile.
pub(super) fn replace_stripe<K: Kv>(
    state: &mut State<K>,
    new: &EncodingRecord,
    now_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    let volume = state.existing_volume(new.volume)?;
    let same_object = |old: &EncodingRecord| old.object_bytes == new.object_bytes;
    let applied = exchange(state, &volume, new, same_object, now_ms)?;
    if state.has_wrong_parity(new)? {
        state.set_content_fault(new, None)?;
    }
    Ok(applied)
}

/// As [`replace_stripe`], for the writer. It has encoded the datafile again, so the object may have another size.
pub(super) fn replace_record<K: Kv>(
    state: &mut State<K>,
    epoch: Epoch,
    new: &EncodingRecord,
    now_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    let volume = state.volume_for_writer(new.volume, epoch)?;
    if let Some(old) = state.record(new.volume, new.datafile)?
        && state.is_retained(&old)?
    {
        // metad cannot tell whether the new stripe has the same contents, so the old one must be worthless. Only a
        // restore of the metadata brings back records without shards, and only agents can mark that many shards.
        let restored_ms = state.restarted_at_s()?.saturating_mul(1_000);
        let is_restored = restored_ms > 0 && now_ms < restored_ms.saturating_add(RESTORED_GRACE_MS);
        if !is_restored || stored_shards(&old) >= old.geometry.data() {
            return Err(MetadError::Denied(format!(
                "datafile {} belongs to a retained state, and no scrub has found it lost; run `qsfs scrub start`",
                old.datafile
            ))
            .into());
        }
    }
    state.set_content_fault(new, None)?;
    exchange(state, &volume, new, |_| true, now_ms)
}

fn stored_shards(record: &EncodingRecord) -> usize {
    let shards = record.shards.iter();
    shards
        .filter(|shard| shard.state == ShardState::Stored)
        .count()
}

/// Gives a datafile another stripe, and schedules the shards of the present one for deletion.
fn exchange<K: Kv>(
    state: &mut State<K>,
    volume: &Volume,
    new: &EncodingRecord,
    may_replace: impl FnOnce(&EncodingRecord) -> bool,
    now_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    let Some(old) = state.record(new.volume, new.datafile)? else {
        return Err(MetadError::NotFound(format!("datafile {}", new.datafile)).into());
    };
    let current = old.version;
    let contents = |of: &EncodingRecord| (of.epoch, of.stream, of.plain_bytes);
    if current != new.version
        || contents(&old) != contents(new)
        || !may_replace(&old)
        || old.salt == new.salt
        || state.tombstone_of(new)?.is_some()
    {
        return Err(MetadError::VersionConflict { current }.into());
    }
    let mut new = EncodingRecord {
        version: 0,
        ..new.clone()
    };
    check_record(state, &new, volume)?;
    new.version = current + 1;
    state.forget_accepted_loss(&old)?;
    state.replace(&old, &new)?;
    let backends = new.shards.iter().map(|shard| shard.backend);
    witnessed::count_store(state, std::slice::from_ref(&new), backends)?;
    let due_ms = now_ms.saturating_add(state.settings()?.tombstone_grace_ms);
    delete_shards(state, &old, due_ms)?;
    Ok(Applied::Version(new.version))
}

/// Changes the backend of a shard if the record's version is still the expected one. The copy on the old backend is
/// scheduled for deletion, unless the shard was rebuilt in place.
pub(super) fn swap<K: Kv>(
    state: &mut State<K>,
    mutation: &Mutation,
    now_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    let Mutation::SwapShard {
        volume,
        datafile,
        shard,
        from,
        to,
        version,
    } = mutation
    else {
        return invalid("not a swap".into());
    };
    let Some(old) = state.record(*volume, *datafile)? else {
        return Err(MetadError::NotFound(format!("datafile {datafile} of {volume}")).into());
    };
    let current = old.version;
    let Some(place) = old.shards.get(*shard as usize) else {
        return invalid(format!("datafile {datafile} has no shard {shard}"));
    };
    if current != *version || place.backend != *from {
        return Err(MetadError::VersionConflict { current }.into());
    }
    match state.backend(*to)? {
        Some(backend) if from == to || backend.intent == Intent::Serve => {}
        Some(backend) => return invalid(format!("backend {} takes no shards", backend.id)),
        None => return Err(MetadError::NotFound(format!("backend {to}")).into()),
    }
    let mut new = old.clone();
    let repaired = place.state != ShardState::Stored;
    new.shards[*shard as usize].backend = *to;
    new.shards[*shard as usize].state = ShardState::Stored;
    new.version += 1;
    if !placement::survives_one_backend(&new) {
        return Err(MetadError::PolicyUnmet(format!(
            "datafile {datafile} would not survive the loss of backend {to}"
        ))
        .into());
    }
    if from != to && !tombstones::cancel_deletion(state, &new, *to, *shard)? {
        return invalid(format!(
            "deletion of the old shard on backend {to} is under way"
        ));
    }
    state.forget_accepted_loss(&old)?;
    state.replace(&old, &new)?;
    witnessed::count_store(state, std::slice::from_ref(&new), [*to])?;
    if from != to {
        let due_ms = now_ms.saturating_add(state.settings()?.tombstone_grace_ms);
        tombstones::add_tombstone(state, &new, [(*from, *shard)], due_ms)?;
        if repaired && state.has_push_logs()? {
            // The damaged shard must not count as a former copy.
            tombstones::order(state, &[tombstones::place(&new, *from, *shard)], u64::MAX)?;
        }
    }
    if repaired {
        let mut rot = state.rot()?;
        rot.repaired += 1;
        state.put_rot(&rot);
    }
    Ok(Applied::Version(new.version))
}

/// The shards that a report can mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Markable {
    All,
    /// Only as many shards as the datafile can spare. The rebuild then finds out whether more are bad.
    Spare,
}

/// Marks shards as missing or corrupt. Reports on shards that have moved or are already marked are ignored.
pub(super) fn report<K: Kv>(
    state: &mut State<K>,
    reports: &[ShardReport],
    markable: Markable,
) -> Result<Applied, ApplyCommandError> {
    if reports.len() > REPORTS_MAX {
        return invalid(format!("{} reports at once", reports.len()));
    }
    let mut rot = state.rot()?;
    for report in reports {
        let Some(old) = state.record(report.volume, report.datafile)? else {
            continue;
        };
        if markable == Markable::Spare && stored_shards(&old) <= old.geometry.data() {
            continue;
        }
        let mut new = old.clone();
        match new.shards.get_mut(report.shard as usize) {
            Some(shard)
                if shard.backend == report.backend
                    && shard.state == ShardState::Stored
                    && report.state != ShardState::Stored =>
            {
                shard.state = report.state;
            }
            _ => continue,
        }
        new.version += 1;
        state.replace(&old, &new)?;
        if report.by_scrub {
            rot.found_by_scrub += 1;
        } else {
            rot.found_by_read += 1;
        }
    }
    state.put_rot(&rot);
    Ok(Applied::Done)
}

impl<K: Kv> State<K> {
    /// The record of a datafile.
    pub fn record(
        &self,
        volume: VolumeId,
        datafile: DatafileId,
    ) -> Result<Option<EncodingRecord>, KvError> {
        self.row(&key(volume, datafile))
    }

    /// At most `max` shards on a backend, as `(volume, datafile, shard)`, after the given one.
    pub fn shards_on(
        &self,
        backend: BackendId,
        start_after: Option<(VolumeId, DatafileId, u32)>,
        max: usize,
    ) -> Result<Vec<(VolumeId, DatafileId, u32)>, KvError> {
        let prefix = Key::of(Table::RecordByBackend).number(backend.0);
        let from = match start_after {
            Some((volume, datafile, shard)) => {
                let key = prefix.clone().bytes(volume.as_bytes()).number(datafile.0);
                after(&key.shard(shard.min(u32::from(u8::MAX))).done())
            }
            None => prefix.clone().done(),
        };
        let page = self.range(&from, &prefix_end(&prefix.done()), max)?;
        page.iter()
            .map(|(key, _)| {
                let volume = VolumeId::from_bytes(array_at(key, 9)?);
                let datafile = DatafileId(number_at(key, 25)?);
                Ok((volume, datafile, u32::from(array_at::<1>(key, 33)?[0])))
            })
            .collect()
    }

    /// Stores a new record and counts it.
    pub fn add(&mut self, record: &EncodingRecord) -> Result<(), KvError> {
        let mut totals = self.volume_totals(record.volume)?;
        totals.datafiles += 1;
        totals.bytes += record.plain_bytes;
        self.put_volume_totals(record.volume, totals);
        self.count(record, true)?;
        self.write(record);
        retention::record_added(self, record)
    }

    pub(super) fn remove(&mut self, record: &EncodingRecord) -> Result<(), KvError> {
        let mut totals = self.volume_totals(record.volume)?;
        totals.datafiles -= 1;
        totals.bytes -= record.plain_bytes;
        self.put_volume_totals(record.volume, totals);
        self.forget_accepted_loss(record)?;
        self.set_content_fault(record, None)?;
        self.count(record, false)?;
        self.delete(key(record.volume, record.datafile));
        self.changed_keys()
            .records
            .insert((record.volume, record.datafile));
        Ok(())
    }

    fn replace(&mut self, old: &EncodingRecord, new: &EncodingRecord) -> Result<(), KvError> {
        self.count(old, false)?;
        self.count(new, true)?;
        self.write(new);
        Ok(())
    }

    fn write(&mut self, record: &EncodingRecord) {
        self.put_row(key(record.volume, record.datafile), record);
        self.changed_keys()
            .records
            .insert((record.volume, record.datafile));
    }

    /// Adds a record to the index by backend and to the backends' sums, or removes it.
    pub(super) fn count(&mut self, record: &EncodingRecord, add: bool) -> Result<(), KvError> {
        super::storage_limits::count(self, record, add)?;
        for (index, shard) in (0u32..).zip(&record.shards) {
            let key = index_key(shard.backend, record, index);
            if add {
                self.put(key, Vec::new());
            } else {
                self.delete(key);
            }
        }
        let written_off = self.accepted_loss(record)?.unwrap_or_default();
        for (backend, shards) in placement::per_backend(record) {
            if written_off.contains(&backend) {
                continue;
            }
            let mut load = self.backend_load(backend)?;
            let bytes = shards * record.shard_bytes;
            if add {
                load.shards += shards;
                load.bytes += bytes;
            } else {
                load.shards -= shards;
                load.bytes -= bytes;
            }
            self.put_backend_load(backend, load);
        }
        Ok(())
    }
}
