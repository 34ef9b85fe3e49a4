//! The replicated state: everything that the cluster agrees on, and [`apply`], the only function that changes it.
//!
//! ```text
//! Entry { time, request, command } -> apply(&mut State<K>) -> reply or refusal
//! ```
//!
//! Pure: the time comes with the entry, and the only I/O is reading from the key-value store behind [`kv::Kv`].
//! Everything is iterated in key order, so two nodes that apply the same entries store the same bytes. An entry that is
//! refused leaves no changes except log time and its session. The caller commits the changes together with the id of
//! the last applied entry.
//!
//! Answers are stored for retries, and so are the texts of refusals. If two versions have different texts, their nodes
//! store different bytes.
//!
//! One file per kind of object: [`volumes`], [`removed_volumes`], [`records`], [`backends`] (with agents), [`tokens`],
//! [`clients`], [`members`], [`tombstones`], [`sessions`] (so that retries are applied once), [`settings`] (with the
//! cluster's identity, id counters and log time), [`retention`] (earlier states of volumes), [`audit`].

mod accepted_losses;
mod access_rules;
pub mod audit;
pub(crate) mod authority;
pub mod backends;
mod breaks;
pub mod changes;
#[doc(hidden)]
pub(crate) mod choices;
pub mod clients;
pub mod command;
pub(crate) mod content_faults;
mod custody;
pub(crate) mod forks;
pub mod graces;
mod key_proofs;
pub mod kv;
mod lease_holders;
pub(crate) mod locations;
#[doc(hidden)]
pub(crate) mod lost_changes;
mod main_location;
pub mod members;
mod mirrors;
mod offsite;
mod push_log;
pub mod record_set;
pub mod records;
mod recovering;
pub mod recovery;
pub mod removed_volumes;
mod repair_controls;
pub(crate) mod required_disks;
pub mod retention;
pub mod row;
pub mod sessions;
pub mod settings;
mod storage_limits;
pub mod stranded;
mod tails;
mod time_correction;
pub mod tokens;
pub mod tombstones;
mod unrecorded;
pub(crate) mod volume_rows;
pub mod volumes;
mod witnessed;

#[cfg(test)]
pub mod tests;

use changes::Changes;
use command::{Command, Entry, Reply};
use kv::{Changed, Kv, KvError, RowKey};
use qsfs_types::api::{Applied, MetadError, Mutation};
use qsfs_zstor::id::BackendId;
use record_set::RecordSet;
use std::collections::{BTreeMap, BTreeSet};

#[doc(hidden)]
pub use crate::compat::state::*;

/// The result of a command: an answer, or a refusal that changed nothing.
pub type Outcome = Result<Reply, MetadError>;

/// Why a command was not applied.
#[derive(Debug, thiserror::Error)]
pub enum ApplyCommandError {
    /// The command was refused. This is part of the replicated history: every node refuses it.
    #[error(transparent)]
    Refused(#[from] MetadError),
    /// The store of this node failed. Apply must not continue.
    #[error(transparent)]
    Store(#[from] KvError),
}

/// What `apply` may have changed, for the index of the planner. Except for sums, it holds only the ids of objects; the
/// rows are read again.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ChangedKeys {
    /// Records that were written or removed.
    pub records: RecordSet,
    /// Backends that were written.
    pub backends: BTreeSet<BackendId>,
    /// Volumes were created, altered or deleted.
    pub volumes: bool,
    /// The cluster settings changed.
    pub settings: bool,
    /// Tombstones were added or removed.
    pub tombstones: bool,
    /// For each backend, the change in the bytes of shards that wait for deletion.
    pub deleting_bytes: BTreeMap<BackendId, i64>,
}

impl ChangedKeys {
    /// Whether nothing changed that a plan depends on.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Adds the changes of `other`.
    pub fn merge(&mut self, other: Self) {
        self.records.extend(other.records);
        self.backends.extend(other.backends);
        self.volumes |= other.volumes;
        self.settings |= other.settings;
        self.tombstones |= other.tombstones;
        self.add_deleting_bytes(other.deleting_bytes);
    }

    fn add_deleting_bytes(&mut self, changes: BTreeMap<BackendId, i64>) {
        for (backend, bytes) in changes {
            *self.deleting_bytes.entry(backend).or_default() += bytes;
        }
    }
}

/// A view of the store with the changes since the last commit.
#[derive(Debug)]
pub struct State<K> {
    kv: K,
    batch: Changes,
    /// The rows that the current entry changed, oldest first, each with its earlier value in the batch. A refusal
    /// restores these values.
    undo: Vec<(RowKey, Option<Option<Vec<u8>>>)>,
    changed_keys: ChangedKeys,
    /// The part of [`ChangedKeys::deleting_bytes`] that the current entry changed, which is undone if the entry is
    /// refused.
    deleting_bytes: BTreeMap<BackendId, i64>,
    /// Keys of watched rows that changed since they were last taken. `None`: they are not recorded.
    watched_changes: Option<Vec<RowKey>>,
}

impl<K: Kv> State<K> {
    /// A view without changes.
    pub fn new(kv: K) -> Self {
        Self {
            kv,
            batch: Changes::default(),
            undo: Vec::new(),
            changed_keys: ChangedKeys::default(),
            deleting_bytes: BTreeMap::new(),
            watched_changes: None,
        }
    }

    /// A view that also records changes of watched rows.
    pub fn recording_watched(kv: K) -> Self {
        Self {
            watched_changes: Some(Vec::new()),
            ..Self::new(kv)
        }
    }

    /// The watched rows that changed since the last call, each once, in key order.
    pub fn take_watched_changes(&mut self) -> Vec<Changed> {
        let mut keys = self
            .watched_changes
            .as_mut()
            .map(std::mem::take)
            .unwrap_or_default();
        keys.sort_unstable();
        keys.dedup();
        let changed = keys.into_iter().filter_map(|key| {
            let value = self.batch.get(&key)?.clone();
            Some((key, value))
        });
        changed.collect()
    }

    /// Returns the changes since the view was created, which must be committed atomically, and the ids of the changed
    /// objects.
    pub fn into_changes(self) -> (Changes, ChangedKeys) {
        (self.batch, self.changed_keys)
    }

    /// Calls `read` with the value of a key, and returns whether the key has a value.
    pub fn read_with(&self, key: &[u8], read: &mut dyn FnMut(&[u8])) -> Result<bool, KvError> {
        match self.batch.get(key) {
            Some(Some(value)) => {
                read(value);
                Ok(true)
            }
            Some(None) => Ok(false),
            None => self.kv.read_with(key, read),
        }
    }

    /// Whether there is a row with this key.
    pub fn has(&self, key: &[u8]) -> Result<bool, KvError> {
        self.read_with(key, &mut |_| ())
    }

    /// The rows of `[from, until)` in key order, at most `max`. Fewer are returned only at the end of the range.
    pub fn range(&self, from: &[u8], until: &[u8], max: usize) -> Result<Vec<kv::Pair>, KvError> {
        if self.batch.range(from, until).next().is_none() {
            return self.kv.range(from, until, max);
        }
        let page_rows = max.min(row::PAGE_ROWS);
        let mut page = Vec::new().into_iter();
        let mut next = Some(RowKey::from_slice(from));
        let stored = || {
            if let Some(pair) = page.next() {
                return Ok(Some(pair));
            }
            let Some(cursor) = next.take() else {
                return Ok(None);
            };
            let read: Vec<kv::Pair> = self.kv.range(&cursor, until, page_rows)?;
            if read.len() == page_rows {
                next = read.last().map(|(last, _)| kv::after(last));
            }
            page = read.into_iter();
            Ok(page.next())
        };
        kv::overlaid(&[&self.batch], stored, (from, until), max)
    }

    /// Writes a row.
    pub fn put(&mut self, key: RowKey, value: Vec<u8>) {
        self.change(key, Some(value));
    }

    /// Deletes a row.
    pub fn delete(&mut self, key: RowKey) {
        self.change(key, None);
    }

    fn change(&mut self, key: RowKey, value: Option<Vec<u8>>) {
        let before = self.batch.insert(&key, value);
        self.undo.push((key, before));
    }

    /// What the commands have changed so far.
    pub fn changed_keys(&mut self) -> &mut ChangedKeys {
        &mut self.changed_keys
    }

    /// Makes a change that no command can make. Only for simulations that test their own checkers.
    pub fn write_past_rules(
        &mut self,
        change: impl FnOnce(&mut Self) -> Result<(), KvError>,
    ) -> Result<(), KvError> {
        change(self)?;
        self.finish_entry();
        Ok(())
    }

    /// Adds `bytes` to the bytes that wait for deletion on a backend. The number is negative for shards that no longer
    /// wait.
    fn count_deleting(&mut self, backend: BackendId, bytes: i64) {
        *self.deleting_bytes.entry(backend).or_default() += bytes;
    }

    fn finish_entry(&mut self) {
        let deleting_bytes = std::mem::take(&mut self.deleting_bytes);
        self.changed_keys.add_deleting_bytes(deleting_bytes);
        let changed = self.undo.drain(..).map(|(key, _)| key);
        let Some(watched_changes) = &mut self.watched_changes else {
            return;
        };
        watched_changes.extend(changed.filter(|key| row::is_watched(key)));
    }

    fn undo_entry(&mut self) {
        self.deleting_bytes.clear();
        // Newest first, so that a row that was changed twice gets its first value back.
        for (key, before) in self.undo.drain(..).rev() {
            match before {
                Some(value) => self.batch.insert(&key, value),
                None => self.batch.remove(&key),
            };
        }
    }
}

/// Applies one log entry. Nothing else changes replicated state.
///
/// A retry of a request that was already applied gets the first answer. A refusal changes nothing but log time and the
/// session. An error always comes from the store, never from the command: the caller must stop applying.
pub fn apply<K: Kv>(state: &mut State<K>, entry: &Entry) -> Result<Outcome, KvError> {
    match &entry.command {
        Command::Group(entries) => {
            let outcomes = entries.iter().map(|entry| apply_one(state, entry));
            Ok(Ok(Reply::Group(outcomes.collect::<Result<_, _>>()?)))
        }
        _ => apply_one(state, entry),
    }
}

fn apply_one<K: Kv>(state: &mut State<K>, entry: &Entry) -> Result<Outcome, KvError> {
    let now_ms = settings::advance_time(state, entry.time_ms)?;
    sessions::sweep(state, now_ms)?;
    state.finish_entry();
    let mut asker = None;
    if let Some(request) = &entry.request {
        let (session, answer) = sessions::answered(state, request)?;
        if let Some(answer) = answer {
            return Ok(answer);
        }
        asker = Some((request, session));
    }
    let outcome = match run(state, &entry.command, now_ms) {
        Ok(reply) => {
            state.finish_entry();
            Ok(reply)
        }
        Err(ApplyCommandError::Refused(refusal)) => {
            state.undo_entry();
            Err(refusal)
        }
        Err(ApplyCommandError::Store(error)) => return Err(error),
    };
    if let Some((request, session)) = asker {
        sessions::remember(state, request, session, &outcome, now_ms)?;
        state.finish_entry();
    }
    Ok(outcome)
}

fn run<K: Kv>(
    state: &mut State<K>,
    command: &Command,
    now_ms: u64,
) -> Result<Reply, ApplyCommandError> {
    match command {
        Command::Mutation(mutation) => Ok(Reply::Applied(mutate(state, mutation, now_ms)?)),
        Command::Initialize(cluster) => settings::initialize(state, cluster, now_ms),
        Command::SetVerdicts(verdicts) => backends::set_verdicts(state, verdicts, now_ms),
        Command::ConsumeToken { hash, role, csr } => {
            tokens::consume(state, hash, *role, csr, now_ms)?;
            Ok(Reply::Applied(Applied::Done))
        }
        Command::AdmitMetad(admission) => members::admit(state, admission, now_ms),
        Command::RemoveMetad(id) => members::remove(state, *id),
        Command::OrderDeletes(places) => tombstones::order(state, places, now_ms),
        Command::OrderEarlyDeletes(places) => tombstones::order(state, places, u64::MAX),
        Command::ShardDeleted(place) => tombstones::deleted(state, place),
        Command::ReapVolume(volume) => volumes::reap(state, *volume, now_ms),
        Command::ExpireVolume(volume) => {
            let expired = removed_volumes::purge(state, *volume, now_ms)?;
            Ok(Reply::Applied(expired))
        }
        Command::RecordClient(client) => clients::record(state, client).map(Reply::Applied),
        Command::ReplaceStripe(record) => {
            records::replace_stripe(state, record, now_ms).map(Reply::Applied)
        }
        Command::DiscardStripe(record) => {
            records::discard(state, record, now_ms)?;
            Ok(Reply::Applied(Applied::Done))
        }
        Command::Audited(event, command) => {
            let reply = run(state, command, now_ms)?;
            lease_holders::follow(state, command, &event.actor)?;
            audit::append(state, event, now_ms)?;
            Ok(reply)
        }
        Command::Audit(event) => {
            audit::append(state, event, now_ms)?;
            Ok(Reply::Applied(Applied::Done))
        }
        Command::ExpireAuditEvents(reached_ms) => {
            audit::expire(state, now_ms.min(*reached_ms), row::PAGE_ROWS)?;
            Ok(Reply::Applied(Applied::Done))
        }
        Command::AdvanceRetention(volume, agreed_ms) => {
            retention::advance(state, *volume, now_ms, *agreed_ms)?;
            Ok(Reply::Applied(Applied::Done))
        }
        Command::ApplyDelayedGraces(agreed_ms) => {
            graces::apply_due(state, now_ms.min(*agreed_ms))?;
            Ok(Reply::Applied(Applied::Done))
        }
        Command::ReportSpareShards(reports) => {
            records::report(state, reports, records::Markable::Spare).map(Reply::Applied)
        }
        Command::SetTimeBack(to_ms) => {
            time_correction::set_back(state, now_ms, *to_ms, time_correction::EXCESS_MAX_MS)?;
            Ok(Reply::Applied(Applied::Done))
        }
        Command::UndoTimeJump(to_ms) => {
            time_correction::set_back(state, now_ms, *to_ms, 0)?;
            Ok(Reply::Applied(Applied::Done))
        }
        Command::UpdatePushLog {
            volume,
            keep_from,
            copies_deleted_on,
        } => {
            push_log::update(state, *volume, *keep_from, *copies_deleted_on, now_ms)?;
            Ok(Reply::Applied(Applied::Done))
        }
        Command::NoteUnknownStripes(stripes, searched) => {
            forks::note_found(state, stripes, *searched, now_ms)?;
            Ok(Reply::Applied(Applied::Done))
        }
        Command::ConfirmRollback(volume, epoch) => {
            push_log::confirm_rollback(state, *volume, *epoch)?;
            Ok(Reply::Applied(Applied::Done))
        }
        Command::SetFailedBackends(failed) => {
            backends::set_failed(state, failed)?;
            Ok(Reply::Applied(Applied::Done))
        }
        Command::SetSharedDisks(disks) => backends::set_shared_disks(state, disks),
        Command::MergeChoices(merge) => {
            lost_changes::merge(state, merge, now_ms)?;
            Ok(Reply::Applied(Applied::Done))
        }
        Command::BeginTerm { term, id, index } => {
            witnessed::begin_term(state, *term, *id, *index)?;
            Ok(Reply::Applied(Applied::Done))
        }
        Command::LimitTokenToCopy(hash) => members::limit_token_to_copy(state, hash),
        Command::NoteLocations(volume) => {
            locations::note(state, *volume)?;
            Ok(Reply::Applied(Applied::Done))
        }
        Command::AllowLastBackend => Ok(records::allow_last_backend(state)),
        Command::Group(_) => Err(MetadError::Invalid("a group within a group".into()).into()),
    }
}

#[expect(clippy::too_many_lines, reason = "one arm for each kind of mutation")]
fn mutate<K: Kv>(
    state: &mut State<K>,
    mutation: &Mutation,
    now_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    match mutation {
        Mutation::CreateVolume { .. } => volumes::create(state, mutation, now_ms),
        Mutation::RecoverVolume { .. } => recovering::begin(state, mutation, now_ms),
        Mutation::AlterVolume { volume, settings } => volumes::alter(state, *volume, settings),
        Mutation::DeleteVolume { volume } => volumes::delete(state, *volume, now_ms),
        Mutation::AcquireLease {
            volume,
            client,
            holder,
            takeover,
        } => volumes::acquire(state, *volume, (*client, holder), *takeover, now_ms),
        Mutation::RenewLease { volume, epoch, .. } => {
            volumes::renew(state, *volume, *epoch, now_ms)
        }
        Mutation::ReleaseLease { volume, epoch } => volumes::release(state, *volume, *epoch),
        Mutation::CommitDatafiles {
            volume,
            epoch,
            records,
            head,
        } => {
            let applied =
                records::commit(state, (*volume, *epoch), records, head.as_ref(), now_ms)?;
            storage_limits::check_records(state, *volume).map(|()| applied)
        }
        Mutation::ReleaseDatafiles {
            volume,
            epoch,
            datafiles,
        } => records::release(state, (*volume, *epoch), datafiles, now_ms),
        Mutation::AcceptLoss {
            volume,
            epoch,
            datafiles,
        } => accepted_losses::accept(state, (*volume, *epoch), datafiles),
        Mutation::ReportUnrecorded {
            volume,
            epoch,
            datafiles,
        } => unrecorded::report(state, (*volume, *epoch), *datafiles),
        Mutation::AbandonStripes {
            volume,
            epoch,
            records,
        } => records::abandon(state, (*volume, *epoch), records, now_ms),
        Mutation::SwapShard { .. } => records::swap(state, mutation, now_ms),
        Mutation::ReportContents {
            volume,
            datafile,
            salt,
            is_undecryptable,
            has_wrong_parity,
        } => {
            let faults = (*is_undecryptable, *has_wrong_parity);
            content_faults::report(state, (*volume, *datafile, *salt), faults)
        }
        Mutation::ReportShards { reports } => {
            records::report(state, reports, records::Markable::All)
        }
        Mutation::RegisterAgent { location, node } => {
            backends::register_agent(state, location, node)
        }
        Mutation::RegisterBackend {
            agent,
            address,
            capacity_bytes,
        } => backends::register(state, *agent, address, *capacity_bytes, now_ms),
        Mutation::SetBackendIntent { backend, intent } => {
            backends::set_intent(state, *backend, *intent)
        }
        Mutation::SetSettings(settings) => settings::set(state, settings, now_ms),
        Mutation::CreateToken { hash, role, ttl_ms } => {
            tokens::create(state, hash, *role, *ttl_ms, now_ms)
        }
        Mutation::RevokeToken { prefix } => tokens::revoke(state, prefix),
        Mutation::SetCertificateLife { life_ms } => settings::set_certificate_life(state, *life_ms),
        Mutation::RemoveVolume { volume } => removed_volumes::remove(state, *volume, now_ms),
        Mutation::UndeleteVolume { volume, name } => {
            removed_volumes::undelete(state, *volume, name)
        }
        Mutation::PurgeVolume { volume } => removed_volumes::purge_early(state, *volume),
        Mutation::SetVolumeGrace { grace_ms } => {
            removed_volumes::set_grace(state, *grace_ms, now_ms)
        }
        Mutation::RenameVolume { volume, name } => volumes::rename(state, *volume, name),
        Mutation::SetPolicy { volume, policy } => volumes::set_policy(state, *volume, *policy),
        Mutation::SetLocations {
            volume,
            policy,
            locations,
        } => locations::set(state, *volume, *policy, locations),
        Mutation::SetPolicyWithDisks {
            volume,
            policy,
            disks,
            locations,
        } => required_disks::set(state, *volume, policy.with_disks(*disks), locations),
        Mutation::SetTailLog { volume, log } => tails::set_log(state, *volume, log),
        Mutation::SetOffsiteWithin { volume, within_ms } => {
            offsite::set(state, *volume, *within_ms, now_ms)
        }
        Mutation::SetFsync { volume, mode } => {
            tails::change(state, *volume, |tail| tail.fsync = *mode)
        }
        Mutation::RequestSnapshot {
            volume,
            request,
            done,
        } => tails::request_snapshot(state, *volume, request, *done),
        Mutation::SetHandover { volume, handover } => {
            tails::change(state, *volume, |tail| tail.handover = *handover)
        }
        Mutation::SetLabelSecret { volume, .. }
        | Mutation::SetKitRecovery { volume, .. }
        | Mutation::ScheduleDrills { volume, .. }
        | Mutation::RecordDrill { volume, .. } => {
            recovery::change(state, *volume, mutation, now_ms)
        }
        Mutation::RotateKey {
            volume,
            epoch,
            key_id,
        } => volumes::rotate_key(state, (*volume, *epoch), *key_id, now_ms),
        Mutation::GiveUpBackend { backend, drain } => {
            backends::give_up(state, *backend, *drain, now_ms)
        }
        Mutation::SetMemberAddress { member, address } => {
            members::set_address(state, *member, address)
        }
        Mutation::FenceClients { names } => clients::fence(state, names),
        Mutation::ReplaceRecord { epoch, record } => {
            let applied = records::replace_record(state, *epoch, record, now_ms)?;
            storage_limits::check_records(state, record.volume).map(|()| applied)
        }
        Mutation::SetStranded {
            volume,
            client,
            data,
        } => stranded::set(state, (*volume, *client), data.as_ref(), now_ms),
        Mutation::ReportMirror {
            volume,
            report,
            forget,
        } => mirrors::set(state, *volume, report, *forget, now_ms),
        Mutation::ControlRepairs(change) => repair_controls::change(state, change, now_ms),
        Mutation::SetRetention { volume, retain_ms } => {
            retention::set(state, *volume, *retain_ms, now_ms)
        }
        Mutation::RollBack {
            volume,
            state: number,
            takeover,
        } => retention::rollback::begin(state, *volume, *number, *takeover, now_ms),
        Mutation::ReportRewrite {
            volume,
            epoch,
            rewrite,
        } => retention::alarms::report(state, (*volume, *epoch), rewrite, now_ms),
        Mutation::CreateVolumeToken { .. } => tokens::create_for_volume(state, mutation, now_ms),
        Mutation::SetKeyVerifier { volume, .. } | Mutation::RequireKeyProof { volume, .. } => {
            key_proofs::change(state, *volume, mutation)
        }
        Mutation::SetAccessRule {
            volume,
            name,
            value,
        } => access_rules::set(state, *volume, name, value),
        Mutation::SetStorageLimit {
            volume,
            limit_bytes,
        } => storage_limits::set(state, *volume, *limit_bytes),
        Mutation::ClaimStorage(claim) => storage_limits::claim(state, claim, now_ms),
        Mutation::ClaimBackend(claim) => custody::claim(state, claim, now_ms),
        Mutation::SetMainLocation { location } => main_location::set(state, location),
        Mutation::FallBack {
            volume,
            position,
            missing,
        } => retention::fallback::fall_back(state, *volume, *position, missing, now_ms),
        Mutation::RetireKeys {
            volume,
            epoch,
            count,
        } => breaks::retire_keys(state, (*volume, *epoch), *count),
        Mutation::RetainBranch { volume, page } => {
            retention::left_branch::retain(state, *volume, page, now_ms)
        }
        Mutation::ReportTails { backend, segments } => forks::note_tails(state, *backend, segments),
        Mutation::SettleFork {
            volume,
            journal,
            discard,
        } => forks::settle(state, (*volume, *journal), *discard, now_ms),
        Mutation::DiscardSetAside { volume } => {
            retention::fallback::discard(state, *volume, now_ms)
        }
        Mutation::DismissLostChanges => {
            lost_changes::dismiss(state)?;
            Ok(Applied::Done)
        }
        Mutation::MergeChoices { .. } => {
            Err(MetadError::Invalid("only the result of a merge is logged".into()).into())
        }
        Mutation::AcquireLeaseWithProof { .. } => {
            Err(MetadError::Invalid("the proof of a key must not be logged".into()).into())
        }
    }
}
