//! An assessment of every record, kept up to date from the changes of `apply`. So no heartbeat has to walk through all
//! records.
//!
//! When a record changes, it is assessed again; when a backend changes, all records on it are. There may be millions of
//! them, so this happens in small steps ([`Index::advance`]) that block neither `apply` nor the agents.

use super::assess::{Assessment, assess_with_disks};
use super::deletions::QueueCursor;
use super::exposure::{Exposure, NamedLoss};
use super::facts::RecordName;
use super::limit_shortage::LimitShortage;
use super::locations::{ConfinedVolumes, Whereabouts};
use super::names::NameMargins;
use super::names_reserve::NamesReserve;
use super::room_shortage::WantedRoom;
use super::safe_state::FoundStates;
use super::waiting::BlockReason;
use crate::placement::SiteMap;
use crate::state::content_faults::ContentFault;
use crate::state::kv::{Kv, KvError};
use crate::state::record_set::{RUN, RecordSet};
use crate::state::required_disks::RequiredDisks;
use crate::state::{ChangedKeys, State};
use qsfs_types::api::{Absence, Backend, ClusterSettings, Volume};
use qsfs_types::internal::VolumeLocations;
use qsfs_types::status::LossBudget;
use qsfs_zstor::id::{BackendId, DatafileId, Stream, VolumeId};
use qsfs_zstor::internal::VolumePolicy;
use qsfs_zstor::record::EncodingRecord;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::ops::Bound;
use std::sync::OnceLock;

/// Maximum number of records that one step assesses.
pub const PAGE: usize = 256;

/// After backends change, all records are scanned if these backends hold at least one shard per this many records.
/// Otherwise only the records on these backends are scanned.
const ROUND_SHARE: u64 = 4;

/// Maximum number of blocked records whose reason is kept.
const REASONS_MAX: usize = 1_024;

/// Why a record is blocked.
#[derive(Debug, Clone)]
pub(crate) struct KnownReason {
    pub(crate) reason: BlockReason,
    /// Filled only by the deprecated `Index::stuck`, which returns a reference to the reason as text.
    pub(crate) text: OnceLock<String>,
}

/// Sums of the assessments of one volume.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VolumeHealth {
    /// Records that do not satisfy the policy now.
    pub below_policy: u64,
    /// Records with fewer than `k` readable shards.
    pub unreadable: u64,
    damaged: u64,
    undecryptable: u64,
    journals_without_extra_parity: u64,
    /// Records whose shards must move to meet the policy.
    pub(super) misplaced: u64,
    /// The misplaced records that need nothing else, and survive the loss of a disk.
    only_misplaced: u64,
    /// Records with the geometry of a former policy.
    pub to_reencode: u64,
    /// Number of records by how many lost locations they survive. The next two count nodes and backends.
    locations: BTreeMap<u32, u64>,
    nodes: BTreeMap<u32, u64>,
    backends: BTreeMap<u32, u64>,
}

impl VolumeHealth {
    /// The number of unreadable records with a shard that was reported as missing or corrupt.
    #[doc(hidden)]
    pub const fn damaged(&self) -> u64 {
        self.damaged
    }

    /// The number of other records of which a part does not decrypt.
    #[doc(hidden)]
    pub const fn undecryptable(&self) -> u64 {
        self.undecryptable
    }

    /// The number of journals and checkpoints that lack their extra parity.
    #[doc(hidden)]
    pub const fn journals_without_extra_parity(&self) -> u64 {
        self.journals_without_extra_parity
    }

    /// Whether the records below the policy are intact and redundant, and only wait to be moved.
    #[doc(hidden)]
    pub const fn only_awaits_moves(&self) -> bool {
        self.only_misplaced == self.below_policy
    }

    /// The losses that every record of the volume survives. `None` if it has no records.
    pub fn budget(&self) -> Option<LossBudget> {
        let least = |counts: &BTreeMap<u32, u64>| counts.keys().next().copied();
        Some(LossBudget {
            locations: least(&self.locations)?,
            nodes: least(&self.nodes)?,
            backends: least(&self.backends)?,
        })
    }

    fn count(&mut self, one: &Assessment, add: bool) {
        let step = |sum: &mut u64, yes: bool| match (yes, add) {
            (true, true) => *sum += 1,
            (true, false) => *sum -= 1,
            _ => {}
        };
        step(&mut self.below_policy, one.below_policy);
        step(&mut self.misplaced, one.misplaced);
        step(
            &mut self.only_misplaced,
            one.misplaced && one.to_rebuild == 0 && one.budget.backends > 0,
        );
        step(&mut self.unreadable, one.unreadable);
        step(&mut self.damaged, one.unreadable && one.bad > 0);
        step(&mut self.to_reencode, one.to_reencode);
        let budget = one.budget;
        for (counts, value) in [
            (&mut self.locations, budget.locations),
            (&mut self.nodes, budget.nodes),
            (&mut self.backends, budget.backends),
        ] {
            let sum = counts.entry(value).or_default();
            step(sum, true);
            if *sum == 0 {
                counts.remove(&value);
            }
        }
    }
}

/// The assessments of all records. Few assessments differ, so each distinct assessment is stored once and a record
/// holds only its number: about three bytes per record.
#[derive(Debug, Default)]
struct Assessments {
    kinds: Vec<Assessment>,
    numbers: HashMap<Assessment, u32>,
    runs: BTreeMap<(VolumeId, u64), AssessmentRun>,
}

/// The assessments of neighbouring records, grouped as in a [`RecordSet`].
#[derive(Debug, Default)]
struct AssessmentRun {
    /// Bit set of the records that exist.
    there: u64,
    /// The number of the assessment of each existing record, in order.
    kinds: Vec<u32>,
}

impl Assessments {
    fn number(&mut self, one: Assessment) -> u32 {
        let next = u32::try_from(self.kinds.len()).expect("a few thousand are possible");
        let number = *self.numbers.entry(one).or_insert(next);
        if number == next {
            self.kinds.push(one);
        }
        number
    }

    fn get(&self, (volume, datafile): RecordName) -> Option<Assessment> {
        let run = self.runs.get(&(volume, datafile.0 / RUN))?;
        let bit = 1u64 << (datafile.0 % RUN);
        let at = (run.there & (bit - 1)).count_ones() as usize;
        (run.there & bit != 0).then(|| self.kinds[run.kinds[at] as usize])
    }

    /// Sets or removes the assessment of a record. Returns the previous one.
    fn set(
        &mut self,
        (volume, datafile): RecordName,
        new: Option<Assessment>,
    ) -> Option<Assessment> {
        let number = new.map(|new| self.number(new));
        let key = (volume, datafile.0 / RUN);
        if number.is_none() && !self.runs.contains_key(&key) {
            return None;
        }
        let run = self.runs.entry(key).or_default();
        let bit = 1u64 << (datafile.0 % RUN);
        let at = (run.there & (bit - 1)).count_ones() as usize;
        let old = (run.there & bit != 0).then(|| run.kinds[at]);
        match (old, number) {
            (None, Some(number)) => run.kinds.insert(at, number),
            (Some(_), Some(number)) => run.kinds[at] = number,
            (Some(_), None) => drop(run.kinds.remove(at)),
            (None, None) => {}
        }
        match number {
            Some(_) => run.there |= bit,
            None => run.there &= !bit,
        }
        if run.there == 0 {
            self.runs.remove(&key);
        }
        old.map(|old| self.kinds[old as usize])
    }

    /// Removes all assessments of a volume. Returns how many records had each.
    fn remove_volume(&mut self, volume: VolumeId) -> BTreeMap<u32, u64> {
        let mut gone = self.runs.split_off(&(volume, 0));
        let mut behind = gone.split_off(&(volume, u64::MAX));
        self.runs.append(&mut behind);
        let mut counts = BTreeMap::new();
        for number in gone.into_values().flat_map(|run| run.kinds) {
            *counts.entry(number).or_default() += 1;
        }
        counts
    }
}

/// A shard in the order in which a backend lists its shards.
pub(super) type PlacedShard = (VolumeId, DatafileId, u32);

/// A scan over all records. If backends change meanwhile, the scan does not start over. After the last record it wraps
/// around, and continues up to the record that it had reached at the change.
#[derive(Debug, Default, Clone, Copy)]
struct Round {
    /// The record that was assessed last.
    at: Option<RecordName>,
    /// Where the scan was when backends changed. After the last record it continues from the first one up to here.
    until: Option<RecordName>,
    /// The scan has passed the last record and continues from the first one.
    again: bool,
}

impl Round {
    fn at_the_end(self) -> Option<Self> {
        let again = self.until.is_some() && !self.again;
        again.then_some(Self {
            at: None,
            again: true,
            ..self
        })
    }
}

/// The assessments of all records, and the queues of records that need work.
#[derive(Debug, Default)]
pub struct Index {
    sites: SiteMap,
    settings: ClusterSettings,
    pub(super) absences: Vec<Absence>,
    /// Log time at which the grace of tombstones was last seen to change.
    grace_since_ms: u64,
    /// The times that leader time has skipped while this process has led, the oldest first.
    pub(super) time_jumps: Vec<std::ops::Range<u64>>,
    /// All volumes whose records are kept, also removed ones.
    volumes: BTreeMap<VolumeId, Volume>,
    required_disks: RequiredDisks,
    assessments: Assessments,
    health: BTreeMap<VolumeId, VolumeHealth>,
    /// Records that need work, by the number of spare shards, and by whether they come after the journals.
    work: BTreeMap<(i8, bool), RecordSet>,
    /// The journals and checkpoints of the present that need work. No file that was pushed after one of them can be
    /// found without it.
    journals: RecordSet,
    /// Records that need work but cannot be re-silvered with the current backends. They are tried again when backends
    /// change.
    blocked: RecordSet,
    /// The reasons of the first [`REASONS_MAX`] blocked records.
    reasons: BTreeMap<RecordName, KnownReason>,
    /// Records of which a shard was just rebuilt, with the backend that got it.
    just_rebuilt: BTreeMap<RecordName, BackendId>,
    pending_shards: u64,
    bad_shards: u64,
    /// Records to assess again.
    changed: RecordSet,
    /// Backends whose records are to be assessed again, each with the last shard that was done.
    rescans: VecDeque<(BackendId, Option<PlacedShard>)>,
    /// The scan over all records, if one is in progress.
    round: Option<Round>,
    pub(super) exposure: Exposure,
    pub(super) margins: NameMargins,
    pub(super) confined: ConfinedVolumes,
    names_reserve: NamesReserve,
    /// The records with enough shards whose contents do not decrypt.
    undecryptable: BTreeMap<VolumeId, BTreeSet<DatafileId>>,
    /// The records below their policy that only retained states have.
    pub(super) held_below_policy: BTreeMap<VolumeId, RecordSet>,
    pub(super) found_states: BTreeMap<VolumeId, FoundStates>,
    pub(super) cursors: BTreeMap<BackendId, QueueCursor>,
    /// The volumes that are about to reach their storage limit, and may have needed shards.
    pub(super) shortages: BTreeMap<VolumeId, LimitShortage>,
    /// The volumes whose writers wait for room.
    pub(super) wanted: BTreeMap<VolumeId, WantedRoom>,
    /// No further needed copies give way before this time.
    pub(super) next_portion_ms: u64,
    /// For each volume that is not safe yet, a backend on which needed copies were chosen for deletion.
    pub(super) copies_deleted_on: BTreeMap<VolumeId, BackendId>,
    /// The number of changes that were noted.
    pub(super) changes: u64,
}

impl Index {
    /// Creates an index without any record. [`Self::advance`] then scans all of them.
    pub fn begin<K: Kv>(state: &State<K>) -> Result<Self, KvError> {
        let mut index = Self {
            settings: state.settings()?,
            absences: state.absences()?,
            sites: state.sites()?,
            round: Some(Round::default()),
            ..Self::default()
        };
        index.exposure.failed = state.failed_backends()?;
        index.reload_volumes(state)?;
        index
            .confined
            .reload(state, &index.volumes, &index.sites, true)?;
        Ok(index)
    }

    /// Creates the index and assesses all records at once.
    pub fn build<K: Kv>(state: &State<K>) -> Result<Self, KvError> {
        let mut index = Self::begin(state)?;
        while index.advance(state)? {}
        Ok(index)
    }

    /// Records the changes of `apply`, and assesses all affected records at once.
    pub fn follow<K: Kv>(
        &mut self,
        state: &State<K>,
        changes: &ChangedKeys,
    ) -> Result<(), KvError> {
        self.note(state, changes)?;
        while self.advance(state)? {}
        Ok(())
    }

    /// Records the changes of `apply`. Settings, volumes and backends are updated at once, records by
    /// [`Self::advance`].
    pub fn note<K: Kv>(&mut self, state: &State<K>, changes: &ChangedKeys) -> Result<(), KvError> {
        self.changes += u64::from(!changes.is_empty());
        if changes.settings {
            let settings = state.settings()?;
            if settings.tombstone_grace_ms != self.settings.tombstone_grace_ms {
                self.grace_since_ms = state.log_time_ms()?;
            }
            self.settings = settings;
            self.absences = state.absences()?;
        }
        if changes.volumes {
            self.reload_volumes(state)?;
        }
        if !changes.backends.is_empty() {
            let intact = self.presumed_intact();
            self.sites = state.sites()?;
            self.exposure.failed = state.failed_backends()?;
            self.found_states.clear();
            // Former copies count too, and no backend lists the records of those.
            let affects_all = self.presumed_intact() != intact;
            self.changed.extend(
                self.exposure
                    .records(|loss| affects_all || *loss == NamedLoss::Present),
            );
            self.changed.extend(self.margins.crowded.clone());
            self.rescan(state, &changes.backends)?;
            self.retry_blocked();
        }
        let have_backends_changed = !changes.backends.is_empty();
        if (changes.volumes || have_backends_changed)
            && self
                .confined
                .reload(state, &self.volumes, &self.sites, have_backends_changed)?
        {
            self.begin_round();
        }
        self.changed.extend(changes.records.clone());
        Ok(())
    }

    /// Assesses the next [`PAGE`] records. The steps are small because others wait for the state and for this index.
    /// Returns whether any records are left.
    pub fn advance<K: Kv>(&mut self, state: &State<K>) -> Result<bool, KvError> {
        if !self.changed.is_empty() {
            for name in self.changed.take_first(PAGE) {
                self.assess_record(state, name)?;
            }
        } else if let Some((backend, after)) = self.rescans.pop_front() {
            self.advance_backend(state, backend, after)?;
        } else if let Some(round) = self.round.take() {
            self.round = self.advance_round(state, round)?;
        }
        self.names_reserve.count(&self.volumes);
        Ok(!self.is_complete())
    }

    /// Whether every record is assessed as it is now.
    pub fn is_complete(&self) -> bool {
        self.changed.is_empty() && self.rescans.is_empty() && self.round.is_none()
    }

    /// Whether a scan over all records is in progress: after [`Self::begin`], or after backends changed that hold many
    /// shards.
    pub fn is_counting(&self) -> bool {
        self.round.is_some()
    }

    fn presumed_intact(&self) -> Vec<BackendId> {
        let intact = self
            .backends()
            .filter(|backend| self.exposure.is_presumed_intact(backend));
        intact.map(|backend| backend.id).collect()
    }

    fn rescan<K: Kv>(
        &mut self,
        state: &State<K>,
        backends: &BTreeSet<BackendId>,
    ) -> Result<(), KvError> {
        let mut shards = 0;
        let mut records = 0;
        for backend in backends {
            shards += state.backend_load(*backend)?.shards;
        }
        for volume in self.volumes.keys() {
            records += state.volume_totals(*volume)?.datafiles;
        }
        if shards >= records / ROUND_SHARE {
            // Reading all records in their order is faster than reading a large part of them in the order of backends.
            self.begin_round();
            return Ok(());
        }
        for backend in backends {
            if !self.rescans.contains(&(*backend, None)) {
                self.rescans.push_back((*backend, None));
            }
        }
        Ok(())
    }

    fn begin_round(&mut self) {
        let at = self.round.and_then(|round| round.at);
        self.round = Some(Round {
            at,
            until: at,
            again: false,
        });
        self.rescans.clear();
    }

    fn reload_volumes<K: Kv>(&mut self, state: &State<K>) -> Result<(), KvError> {
        let volumes: BTreeMap<_, _> = state
            .kept_volumes()?
            .into_iter()
            .map(|v| (v.id, v))
            .collect();
        let known = std::mem::replace(&mut self.volumes, volumes);
        let known_disks = std::mem::replace(&mut self.required_disks, state.required_disks()?);
        let were_removed = known.keys().any(|id| !self.volumes.contains_key(id));
        self.names_reserve
            .follow_volumes(&self.volumes, were_removed);
        for (volume, before) in known {
            if let Some(now) = self.volumes.get(&volume) {
                let is_new_policy = self.policy_of(now) != known_disks.policy_of(&before);
                if is_new_policy || now.epoch != before.epoch {
                    self.found_states.remove(&volume);
                }
                if is_new_policy {
                    self.begin_round();
                }
                continue;
            }
            for (number, count) in self.assessments.remove_volume(volume) {
                let one = self.assessments.kinds[number as usize];
                self.pending_shards -= u64::from(one.to_rebuild) * count;
                self.bad_shards -= u64::from(one.bad) * count;
            }
            for work in self.work.values_mut() {
                work.remove_volume(volume);
            }
            self.journals.remove_volume(volume);
            self.blocked.remove_volume(volume);
            self.reasons.retain(|name, _| name.0 != volume);
            self.held_below_policy.remove(&volume);
            self.undecryptable.remove(&volume);
            self.health.remove(&volume);
            self.exposure.remove_volume(volume);
            self.margins.remove_volume(volume);
            self.found_states.remove(&volume);
            self.wanted.remove(&volume);
        }
        Ok(())
    }

    fn advance_backend<K: Kv>(
        &mut self,
        state: &State<K>,
        backend: BackendId,
        after: Option<PlacedShard>,
    ) -> Result<(), KvError> {
        let page = state.shards_on(backend, after, PAGE)?;
        let mut last = None;
        for (volume, datafile, _) in &page {
            if last != Some((*volume, *datafile)) {
                self.assess_record(state, (*volume, *datafile))?;
                last = Some((*volume, *datafile));
            }
        }
        if page.len() == PAGE {
            self.rescans.push_front((backend, page.last().copied()));
        }
        Ok(())
    }

    fn advance_round<K: Kv>(
        &mut self,
        state: &State<K>,
        mut round: Round,
    ) -> Result<Option<Round>, KvError> {
        let from = round
            .at
            .map_or(Bound::Unbounded, |(volume, _)| Bound::Included(volume));
        let volume = self.volumes.range((from, Bound::Unbounded)).next();
        let Some((id, policy)) = volume.map(|(id, volume)| (*id, self.policy_of(volume))) else {
            return Ok(round.at_the_end());
        };
        let after = round.at.filter(|(volume, _)| *volume == id);
        let page = state.records_after(id, after.map_or(DatafileId(0), |at| at.1), PAGE)?;
        for record in &page {
            self.assess(state, record, &policy)?;
        }
        round.at = match page.last() {
            Some(last) if page.len() == PAGE => Some((id, last.datafile)),
            _ => {
                let behind = (Bound::Excluded(id), Bound::Unbounded);
                let Some((next, _)) = self.volumes.range(behind).next() else {
                    return Ok(round.at_the_end());
                };
                Some((*next, DatafileId(0)))
            }
        };
        let done = round.again && round.at >= round.until;
        Ok((!done).then_some(round))
    }

    pub(super) fn assess_record<K: Kv>(
        &mut self,
        state: &State<K>,
        name: RecordName,
    ) -> Result<(), KvError> {
        let policy = self
            .volumes
            .get(&name.0)
            .map(|volume| self.policy_of(volume));
        match (policy, state.record(name.0, name.1)?) {
            (Some(policy), Some(record)) => self.assess(state, &record, &policy)?,
            _ => self.set(name, None),
        }
        Ok(())
    }

    fn assess<K: Kv>(
        &mut self,
        state: &State<K>,
        record: &EncodingRecord,
        policy: &VolumePolicy,
    ) -> Result<(), KvError> {
        let mut one = assess_with_disks(record, policy, &self.sites);
        one.misplaced |= self.confined.is_outside(record);
        let name = (record.volume, record.datafile);
        if one.unreadable && state.is_loss_accepted(record, &self.sites)? {
            self.set(name, None);
            return Ok(());
        }
        let fault = state.content_fault(record)?;
        let is_undecryptable = match fault {
            Some(ContentFault::Undecryptable) => true,
            Some(ContentFault::Accepted) => state.is_present(record)?,
            Some(ContentFault::WrongParity) | None => false,
        };
        one.to_reencode = fault.map_or(one.to_reencode, |fault| fault == ContentFault::WrongParity);
        if fault == Some(ContentFault::WrongParity) {
            (one.below_policy, one.budget) = (true, LossBudget::default());
        }
        self.set(name, Some(one));
        if is_undecryptable && !one.unreadable {
            self.undecryptable.entry(name.0).or_default().insert(name.1);
        }
        self.confined.add(record, &self.sites);
        let own_sites = self
            .confined
            .get(name.0)
            .map_or(&self.sites, |volume| &volume.sites);
        self.margins.add(record, policy, own_sites);
        self.names_reserve.add(record);
        if one.needs_work() {
            if record.stream == Stream::Meta && state.is_present(record)? {
                self.journals.insert(name);
            }
            self.queue_of(name, one).insert(name);
        }
        if one.below_policy && state.is_present(record)? {
            let former = state.tombstone_of(record)?;
            self.exposure
                .add(record, former.as_ref(), policy, &self.sites);
        } else if one.below_policy {
            self.held_below_policy
                .entry(name.0)
                .or_default()
                .insert(name);
        }
        Ok(())
    }

    fn queue_of(&mut self, name: RecordName, one: Assessment) -> &mut RecordSet {
        // Spare shards do not help a datafile that waits at home, and has lost a disk, if they share the next disk.
        let spare = match one.lacks_shards_and_moves() && one.budget.backends == 0 {
            true => one.spare.min(0),
            false => one.spare,
        };
        self.work
            .entry((spare, !self.journals.contains(name)))
            .or_default()
    }

    fn set(&mut self, name: RecordName, new: Option<Assessment>) {
        self.exposure.remove(name);
        self.margins.remove(name);
        self.confined.remove(name);
        self.names_reserve.remove(name);
        if let Some(held) = self.held_below_policy.get_mut(&name.0) {
            held.remove(name);
        }
        if let Some(undecryptable) = self.undecryptable.get_mut(&name.0) {
            undecryptable.remove(&name.1);
        }
        if let Some(old) = self.assessments.set(name, new) {
            if old.needs_work() {
                self.queue_of(name, old).remove(name);
                self.journals.remove(name);
                if self.blocked.remove(name) {
                    self.reasons.remove(&name);
                }
                if self.reasons.is_empty() && !self.blocked.is_empty() {
                    // The reasons of the other blocked records are no longer known.
                    self.retry_blocked();
                }
            }
            self.pending_shards -= u64::from(old.to_rebuild);
            self.bad_shards -= u64::from(old.bad);
            if let Some(health) = self.health.get_mut(&name.0) {
                health.count(&old, false);
            }
        }
        if let Some(new) = new {
            self.pending_shards += u64::from(new.to_rebuild);
            self.bad_shards += u64::from(new.bad);
            self.health.entry(name.0).or_default().count(&new, true);
        }
    }

    /// Sets a record aside until backends change.
    pub(super) fn set_blocked(&mut self, name: RecordName, reason: BlockReason) {
        let Some(one) = self.assessments.get(name) else {
            return;
        };
        self.queue_of(name, one).remove(name);
        self.blocked.insert(name);
        let text = OnceLock::new();
        self.reasons.insert(name, KnownReason { reason, text });
        if self.reasons.len() > REASONS_MAX {
            self.reasons.pop_last();
        }
    }

    /// Tries one record again if it is blocked.
    pub(super) fn retry(&mut self, name: RecordName) {
        if self.blocked.remove(name)
            && let Some(one) = self.assessments.get(name)
        {
            self.reasons.remove(&name);
            self.queue_of(name, one).insert(name);
            if self.reasons.is_empty() {
                // The reasons of the other blocked records are no longer known.
                self.retry_blocked();
            }
        }
    }

    /// Tries all blocked records again, because backends changed or have free space again.
    pub fn retry_blocked(&mut self) {
        self.reasons.clear();
        for name in std::mem::take(&mut self.blocked).iter() {
            if let Some(one) = self.assessments.get(name) {
                self.queue_of(name, one).insert(name);
            }
        }
    }

    /// All backends, by id.
    pub fn backends(&self) -> impl Iterator<Item = &Backend> {
        self.sites.backends()
    }

    /// All backends with their locations and nodes.
    pub fn sites(&self) -> &SiteMap {
        &self.sites
    }

    /// The bytes that contents leave free on a backend, for journals and checkpoints.
    #[doc(hidden)]
    pub fn names_reserve_bytes(&self, backend: &Backend) -> u64 {
        self.names_reserve.bytes(backend.capacity_bytes)
    }

    /// Whether a record that needs work is a journal or checkpoint of the present.
    pub(super) fn is_present_journal(&self, name: RecordName) -> bool {
        self.journals.contains(name)
    }

    /// The cluster settings.
    pub fn settings(&self) -> &ClusterSettings {
        &self.settings
    }

    /// Since when the grace of tombstones has been as it is now, in log time. 0 if it did not change while this node
    /// led.
    pub fn grace_since_ms(&self) -> u64 {
        self.grace_since_ms
    }

    /// The volume with this id, unless its records are being deleted.
    pub fn volume(&self, id: VolumeId) -> Option<&Volume> {
        self.volumes.get(&id)
    }

    /// Completes the policy of a volume with its number of disks.
    pub(super) fn policy_of(&self, volume: &Volume) -> VolumePolicy {
        self.required_disks.policy_of(volume)
    }

    /// All volumes whose records are kept, by id: also removed ones that can be brought back.
    pub fn volumes(&self) -> impl Iterator<Item = &Volume> {
        self.volumes.values()
    }

    /// The sums of the assessments of a volume.
    pub fn health(&self, id: VolumeId) -> VolumeHealth {
        VolumeHealth {
            undecryptable: self
                .undecryptable
                .get(&id)
                .map_or(0, |ids| ids.len() as u64),
            journals_without_extra_parity: self.margins.without_extra_parity(id),
            ..self.health.get(&id).cloned().unwrap_or_default()
        }
    }

    /// The datafiles from `first` on that have enough shards, and do not decrypt.
    pub(super) fn undecryptable(
        &self,
        volume: VolumeId,
        first: DatafileId,
    ) -> impl Iterator<Item = DatafileId> {
        let all = self.undecryptable.get(&volume).into_iter();
        all.flat_map(move |ids| ids.range(first..).copied())
    }

    /// Where a volume stays, and where its data is. `None` if it may be anywhere, or if there is only one location.
    #[doc(hidden)]
    pub fn whereabouts(&self, id: VolumeId) -> Option<Whereabouts> {
        self.confined.whereabouts(id)
    }

    /// The locations whose loss would cost files of a volume now. Disks that are only switched off count as intact.
    #[doc(hidden)]
    pub fn needed_locations(&self, id: VolumeId) -> VolumeLocations {
        if let Some(whereabouts) = self.whereabouts(id) {
            return VolumeLocations::of(&whereabouts.depends_on);
        }
        if self
            .volume(id)
            .is_some_and(|volume| volume.policy.survive_locations > 0)
        {
            return VolumeLocations::of(self.exposure.fatal_locations(id));
        }
        // The cluster has only one location.
        let has_records = self
            .health
            .get(&id)
            .and_then(VolumeHealth::budget)
            .is_some();
        let used = self
            .backends()
            .filter(|one| has_records && one.intent != qsfs_types::api::Intent::Retire);
        VolumeLocations::of(used.map(|one| &one.location))
    }

    /// The locations that any volume may use.
    #[doc(hidden)]
    pub fn locations_in_use(&self) -> VolumeLocations {
        let all: Option<Vec<_>> = self
            .volumes
            .keys()
            .map(|id| self.confined.get(*id))
            .collect();
        let all = all.unwrap_or_default();
        VolumeLocations::of(all.iter().flat_map(|volume| &volume.locations().names))
    }

    pub(super) fn assessment(&self, name: RecordName) -> Option<Assessment> {
        self.assessments.get(name)
    }

    /// The datafiles from `first` on that cannot be read, and have a shard to rebuild.
    pub(super) fn lost(
        &self,
        volume: VolumeId,
        first: DatafileId,
    ) -> impl Iterator<Item = DatafileId> {
        let has_any = self
            .health
            .get(&volume)
            .is_some_and(|health| health.unreadable > 0);
        let is_lost = |one: Assessment| one.unreadable && one.to_rebuild > 0;
        let found = has_any.then(|| self.datafiles_where(volume, first, is_lost));
        found.into_iter().flatten()
    }

    /// The datafiles from `first` on whose assessment passes this test.
    pub(super) fn datafiles_where(
        &self,
        volume: VolumeId,
        first: DatafileId,
        test: impl Fn(Assessment) -> bool + Copy,
    ) -> impl Iterator<Item = DatafileId> {
        let all = &self.assessments;
        all.runs
            .range((volume, first.0 / RUN)..=(volume, u64::MAX))
            .filter(move |(_, run)| run.kinds.iter().any(|kind| test(all.kinds[*kind as usize])))
            .flat_map(|((_, run), _)| (0..RUN).map(move |bit| DatafileId(run * RUN + bit)))
            .filter(move |id| *id >= first && all.get((volume, *id)).is_some_and(test))
    }

    /// Whether a record belongs to a volume that is kept, and needs no repair.
    pub(super) fn is_healthy(&self, name: RecordName) -> bool {
        let assessment = self.assessments.get(name);
        assessment.is_some_and(|one| !one.needs_work())
    }

    /// Whether a record needs work, and is not blocked.
    pub(super) fn is_queued(&self, name: RecordName) -> bool {
        self.work.values().any(|work| work.contains(name))
    }

    /// The first `max` records that need work: those with the fewest spare shards first, and of those the journals.
    pub(super) fn work(&self, max: usize) -> Vec<RecordName> {
        let work = self.work.values().flat_map(RecordSet::iter);
        work.take(max).collect()
    }

    /// Notes that a shard of a record was rebuilt on a backend, so that the planner can continue with that record.
    pub fn note_rebuilt(&mut self, name: RecordName, on: BackendId) {
        self.just_rebuilt.insert(name, on);
    }

    /// Takes the notes of [`Self::note_rebuilt`] whose records have further shards to rebuild.
    pub(super) fn take_just_rebuilt(&mut self) -> BTreeMap<RecordName, BackendId> {
        let mut noted = std::mem::take(&mut self.just_rebuilt);
        noted.retain(|name, _| {
            let assessment = self.assessments.get(*name);
            assessment.is_some_and(|one| one.to_rebuild > 0)
        });
        noted
    }

    /// The first known reason why a record is blocked, and the number of blocked records.
    pub fn blocked(&self) -> Option<(&BlockReason, usize)> {
        let (known, count) = self.first_blocked()?;
        Some((&known.reason, count))
    }

    /// Whether intact shards of a volume have to move, and find no place.
    pub(super) fn has_blocked_moves(&self, volume: VolumeId) -> bool {
        let mut names = self
            .reasons
            .range((volume, DatafileId(0))..=(volume, DatafileId(u64::MAX)));
        names.any(|(name, _)| {
            self.assessment(*name)
                .is_some_and(|one| one.misplaced && !one.unreadable)
        })
    }

    /// The first datafile of a volume's present that can be read, may not survive a loss, and whose repair is blocked.
    pub(super) fn first_blocked_of(&self, volume: VolumeId) -> Option<DatafileId> {
        let exposed = self
            .exposure
            .of(volume)
            .flat_map(|(_, exposed)| exposed.possibly.iter().take(REASONS_MAX));
        let mut blocked = exposed.filter(|name| self.blocked.contains(*name));
        let (_, datafile) =
            blocked.find(|name| self.assessment(*name).is_some_and(|one| !one.unreadable))?;
        Some(datafile)
    }

    pub(crate) fn first_blocked(&self) -> Option<(&KnownReason, usize)> {
        let first = self.reasons.values().next()?;
        Some((first, self.blocked.len()))
    }

    /// The number of shards to rebuild, and how many of these shards were reported as missing or corrupt.
    pub fn pending_shards(&self) -> (u64, u64) {
        (self.pending_shards, self.bad_shards)
    }

    /// The number of records that need work and are not blocked.
    pub fn pending_records(&self) -> usize {
        self.work.values().map(RecordSet::len).sum()
    }

    #[cfg(test)]
    pub(super) fn assessments(&self) -> BTreeMap<RecordName, Assessment> {
        let runs = self.assessments.runs.iter();
        let names = runs.flat_map(|((volume, run), held)| {
            let bits = (0..RUN).filter(|bit| held.there >> bit & 1 == 1);
            bits.map(move |bit| (*volume, DatafileId(run * RUN + bit)))
        });
        let pairs = names.map(|name| (name, self.assessments.get(name).expect("it is there")));
        pairs.collect()
    }
}
