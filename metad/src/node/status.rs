//! Gathers the cluster status, whose format is a contract for scripts. [`findings`] decides what the facts mean,
//! without I/O.

mod absent_tails;
mod advice;
mod capacity;
pub mod certificates;
mod clocks;
mod disk_names;
pub(super) mod divergence;
mod failing_machines;
mod fenced_followers;
pub mod findings;
mod forecast;
mod kits;
mod layout;
mod locations;
mod margin;
mod metads;
mod mirrors;
mod mounts;
mod offsite;
mod other_side;
mod outages;
mod pauses;
mod record_scan;
mod recovery;
mod retention;
mod safe_state;
mod second_home;
pub(super) mod shared_mounts;
mod sick_disks;
mod stranded;
mod tails;
pub mod unreachable;

use super::consensus::Consensus;
use super::membership::{copies, members};
use super::peers::network::Network;
use super::peers::node_info::NodeInfo;
use super::planning::leader_memory::{LeaderMemory, LeaderTerm, WriterReport};
use crate::placement::{SiteMap, largest_volume};
use crate::plan::facts::Facts;
use crate::plan::index::{Index, VolumeHealth};
use crate::plan::unreachable::UnreachableAddress;
use crate::state::State;
use crate::state::backends::BackendLoad;
use crate::state::command::MemberRow;
use crate::state::kv::KvError;
use crate::state::stranded::StrandedReport;
use crate::state::volumes::VolumeTotals;
use crate::state_machine::rows::Rows;
use crate::stored_backup::writer::StoredBackupState;
use capacity::ClusterCapacity;
use certificates::Certificates;
pub(crate) use clocks::{ClockFaults, ClockProber};
pub(crate) use fenced_followers::FencedFollowers;
use findings::{StatusInputs, VolumeInputs};
pub(super) use forecast::UsageHistory;
pub(crate) use kits::KitGapAges;
use kits::{KitAccess, VolumeKit};
use layout::Layout;
use margin::FailureDomains;
use qsfs_metad_state::internal::RequiredDisks;
use qsfs_proto::api::Drills;
use qsfs_proto::api::{Absence, RepairControls, Role};
use qsfs_proto::api::{Backend, BackendFacts, Intent, Member, Verdict, Volume};
use qsfs_proto::api::{ClientReport, FollowerReport, TailSegment};
use qsfs_proto::clock;
use qsfs_proto::identity::PeerIdentity;
use qsfs_proto::internal::{MirrorReport, VolumeLocations, with_local_admin};
use qsfs_proto::server::may_access_volume;
use qsfs_proto::status::{
    BackendState, BackendStatus, Finding, LossBudget, QuorumStatus, ResilverStatus, RotStatus,
    SCHEMA_VERSION, Status, StatusVerdict, VolumeStatus,
};
use qsfs_zstor::id::{BackendId, MetadId};
use qsfs_zstor::internal::DiskShares;
use qsfs_zstor::placement::RequiredSurvival;
pub(super) use record_scan::RecordScans;
use shared_mounts::SharedMounts;
use std::collections::BTreeMap;
use unreachable::UnreachableAgent;

/// Age at which the report of a writer is ignored.
pub const REPORT_FRESH_MS: u64 = 30_000;

/// What only the leader knows, copied from its memory.
struct LeaderView {
    stored_backup: StoredBackupState,
    followers: Vec<FollowerReport>,
    shared_mounts: SharedMounts,
    facts: BTreeMap<BackendId, BackendFacts>,
    writers: BTreeMap<qsfs_zstor::id::VolumeId, WriterReport>,
    /// The name of the certificate with which each mount has last reported, by its `host:pid`.
    mount_certificates: BTreeMap<String, String>,
    /// Whether a mount writes while its location is the main home, by its `host:pid`. Older mounts are missing.
    home_writers: BTreeMap<String, bool>,
    /// The copies at a second home that lack a change.
    copies_behind: Vec<MetadId>,
    health: BTreeMap<qsfs_zstor::id::VolumeId, VolumeHealth>,
    safe_states: safe_state::SafeStates,
    offsite: BTreeMap<qsfs_zstor::id::VolumeId, qsfs_proto::internal::OffsiteStatus>,
    whereabouts: locations::AllWhereabouts,
    needed_locations: locations::NeededLocations,
    resilver: ResilverStatus,
    bad_shards: u64,
    unreached: Vec<UnreachableAgent>,
    clock_faults: ClockFaults,
    /// The findings about clocks, kits and other clusters, which need more of the leader's memory than this copy.
    findings: Vec<Finding>,
    leader_since_ms: Option<u64>,
    /// Whether some records have not been assessed yet.
    counting: bool,
}

impl LeaderView {
    fn needs_locations(&self, volume: &Volume) -> Vec<String> {
        let needed = self.needed_locations.get(&volume.id).into_iter();
        let names = needed.flat_map(|needed| &needed.names);
        names.map(ToString::to_string).collect()
    }

    fn locations_of(&self, volume: &Volume) -> VolumeLocations {
        let known = self.whereabouts.get(&volume.id);
        known
            .map(|known| known.locations.clone())
            .unwrap_or_default()
    }
}

/// What is read from the replicated state.
struct StateView {
    volumes: Vec<(Volume, VolumeTotals, Drills)>,
    kits: Vec<VolumeKit>,
    backends: Vec<(Backend, BackendLoad)>,
    sites: SiteMap,
    largest_volume: Option<Volume>,
    required_disks: RequiredDisks,
    /// The volumes whose tails a backend holds.
    tails: BTreeMap<BackendId, Vec<Volume>>,
    segments: BTreeMap<qsfs_zstor::id::VolumeId, Vec<TailSegment>>,
    /// The epoch of the last break of each volume, and the reports of its clients.
    stranded: BTreeMap<qsfs_zstor::id::VolumeId, (qsfs_zstor::id::Epoch, Vec<StrandedReport>)>,
    mirrors: BTreeMap<qsfs_zstor::id::VolumeId, Vec<MirrorReport>>,
    unrecorded: BTreeMap<qsfs_zstor::id::VolumeId, u64>,
    /// For the volumes with a storage limit, the part of it that shards may take.
    storage_limits: BTreeMap<qsfs_zstor::id::VolumeId, u64>,
    unsearched: Vec<Backend>,
    fork_findings: Vec<Finding>,
    unfinished_recoveries: Vec<Finding>,
    safe_state_findings: BTreeMap<qsfs_zstor::id::VolumeId, Vec<Finding>>,
    set_aside: BTreeMap<qsfs_zstor::id::VolumeId, qsfs_proto::internal::SetAsideStatus>,
    members: Vec<MemberRow>,
    /// The members that keep a copy at a second home.
    copies: Vec<MemberRow>,
    /// The names of the fenced certificates.
    fenced: Vec<String>,
    has_main_home: bool,
    others_joined: bool,
    retention: retention::RetentionView,
    rot: RotStatus,
    controls: RepairControls,
    absences: Vec<Absence>,
}

impl StateView {
    /// Fills in what the replicated state says about a volume.
    fn add_to(&self, id: qsfs_zstor::id::VolumeId, status: &mut VolumeStatus) {
        self.retention.add_to(id, status);
        status.set_aside = self.set_aside.get(&id).copied();
        status.mirrors = self.mirrors.get(&id).cloned().unwrap_or_default();
        status.unrecorded = self.unrecorded.get(&id).copied().unwrap_or(0);
    }
}

/// The status as `caller` may see it: only the volumes that its certificate permits.
pub(super) async fn gather(
    caller: &PeerIdentity,
    consensus: &Consensus,
    memory: &LeaderMemory,
    network: &Network,
    (scans, usage, certificates): (&RecordScans, &UsageHistory, &Certificates),
) -> Result<Status, KvError> {
    let copies_behind = copies::behind(consensus, network).await;
    let now_ms = consensus.now_ms();
    let wall_ms = consensus.machine().environment().clock.now_ms();
    // Clocks are compared with that of the majority, because the leader's own clock may be the wrong one.
    let leader_ahead_ms = consensus.certain_ms().map_or(0, |certain_ms| {
        wall_ms.wrapping_sub(certain_ms).cast_signed()
    });
    let clock = (wall_ms, leader_ahead_ms);
    let of_leader = |term: &mut LeaderTerm| {
        let (safe_states, offsite) = consensus.machine().read(|state| {
            let safe_states = safe_state::of_all(state, &mut term.index, now_ms)?;
            Ok::<_, KvError>((safe_states, offsite::of_all(state, term, now_ms)?))
        })?;
        Ok::<_, KvError>(LeaderView {
            offsite,
            ..leader_view(term, safe_states, now_ms, clock)
        })
    };
    let mut view = match memory.with_term(of_leader) {
        Some(view) => view?,
        None => follower_view(consensus, scans).await,
    };
    view.copies_behind = copies_behind;
    view.findings.extend(network.witnesses.finding());
    memory.with_term(|term| {
        view.findings
            .extend(other_side::find_clusters(term, wall_ms));
        view.findings
            .extend(other_side::find_later_agent(term, now_ms));
    });
    let lost = consensus.machine().read(|state| state.lost_changes())?;
    view.findings.extend(other_side::find_changes(lost, caller));
    let mut state = consensus
        .machine()
        .read(|state| state_view(state, now_ms))?;
    let ttl_ms = consensus
        .machine()
        .read(|state| state.settings())?
        .lease_ttl_ms;
    memory.with_term(|term| {
        let volumes = state.tails.values_mut().flatten();
        volumes.for_each(|volume| term.holders.update_expiry(volume, ttl_ms, now_ms));
    });
    let gaps = kits::gaps(&state.kits, &state.backends, &view.stored_backup);
    let gaps = memory.with_term(|term| term.kit_gaps.lasting(gaps, now_ms));
    let mut gaps = gaps.unwrap_or_default();
    if caller.role == Role::Client {
        // A gap of the whole cluster may name any volume.
        let sees_all = |kits: &[VolumeKit]| {
            let mut ids = kits.iter().map(|kit| kit.id);
            ids.all(|id| may_access_volume(caller, id))
        };
        gaps.retain(|gap| match gap.volume {
            Some(id) => may_access_volume(caller, id),
            None => sees_all(&state.kits),
        });
        let may_see = |volume: &Volume| may_access_volume(caller, volume.id);
        state.volumes.retain(|(volume, ..)| may_see(volume));
        state
            .retention
            .removed
            .retain(|removed| may_see(&removed.volume));
        for volumes in state.tails.values_mut() {
            volumes.retain(may_see);
        }
    }
    let members = members::list(consensus.raft(), network, &state.members);
    let mut nodes: Vec<_> = members
        .iter()
        .map(|member| network.info_of(member.id))
        .collect();
    for info in nodes.iter_mut().flatten() {
        info.clock_ahead_ms = info.clock_ahead_ms.saturating_add(leader_ahead_ms);
    }
    view.findings
        .extend(gaps.into_iter().map(|gap| gap.finding));
    let reported =
        memory.with_term(|term| find_in_reports(term, &nodes, (caller, &state), wall_ms));
    view.findings.extend(reported.unwrap_or_default());
    let rows = state.members.iter().chain(&state.copies);
    view.findings
        .extend(divergence::among(rows, consensus, network));
    let capacity = ClusterCapacity::new(
        (&state.sites, &state.required_disks),
        &state.backends,
        &view.facts,
    );
    let largest = state.largest_volume.as_ref();
    let room_bytes =
        largest.and_then(|volume| capacity.room_for_shards(volume, &view.locations_of(volume)));
    let full_in_s =
        room_bytes.and_then(|room| usage.full_in_s(capacity.stored_bytes, room, wall_ms));
    Ok(assemble(
        now_ms,
        &view,
        &state,
        (&members, &nodes, certificates),
        (capacity, full_in_s),
        quorum(consensus, &members),
    ))
}

/// Derives the findings from what processes report about their machines. A client learns only of its own volumes.
fn find_in_reports(
    term: &LeaderTerm,
    nodes: &[Option<NodeInfo>],
    (caller, state): (&PeerIdentity, &StateView),
    wall_ms: u64,
) -> Vec<Finding> {
    let current = || failing_machines::current(term.processes.values(), wall_ms);
    let of_nodes = nodes.iter().flatten().map(|info| &info.process);
    let mut found = failing_machines::find(current().chain(of_nodes));
    let may_see = |name: &str| {
        let mut volumes = state.volumes.iter();
        caller.role != Role::Client || volumes.any(|(volume, ..)| volume.name.as_str() == name)
    };
    found.extend(mounts::find(current(), may_see));
    let name_of = |follower: &FollowerReport| {
        let mut volumes = state.volumes.iter();
        let followed = volumes.find(|(volume, ..)| follower.follows(volume.id));
        followed.map(|(volume, ..)| volume.name.as_str())
    };
    found.extend(term.fenced_followers.find(&state.fenced, name_of, wall_ms));
    found
}

fn state_view(state: &State<&Rows>, now_ms: u64) -> Result<StateView, KvError> {
    let mut volumes = Vec::new();
    let mut kits = Vec::new();
    let mut segments = BTreeMap::new();
    let mut stranded = BTreeMap::new();
    let mut mirrors = BTreeMap::new();
    let mut unrecorded = BTreeMap::new();
    let mut storage_limits = BTreeMap::new();
    let mut set_aside = BTreeMap::new();
    let mut safe_state_findings = BTreeMap::new();
    for volume in state.volumes()? {
        set_aside.extend(
            state
                .set_aside_status(volume.id)?
                .map(|aside| (volume.id, aside)),
        );
        safe_state_findings.insert(volume.id, safe_state::find(state, &volume)?);
        segments.insert(volume.id, state.tail(volume.id)?.log.segments);
        let last_break = state.breaks(volume.id)?.last_epoch();
        stranded.insert(volume.id, (last_break, state.stranded_reports(volume.id)?));
        mirrors.insert(volume.id, state.mirror_reports(volume.id)?);
        unrecorded.insert(volume.id, state.unrecorded(volume.id)?);
        let storage = state.volume_storage(volume.id)?;
        storage_limits.extend(storage.map(|storage| (volume.id, storage.piece_bytes_max)));
        let totals = state.volume_totals(volume.id)?;
        let recovery = state.volume_recovery(volume.id)?;
        kits.push(VolumeKit {
            id: volume.id,
            name: volume.name.to_string(),
            access: match recovery.clone().label_secret() {
                Some(_) => KitAccess::Granted,
                None if recovery.is_kit_refused() => KitAccess::Refused,
                None => KitAccess::NoSecret,
            },
            has_data: totals.datafiles > 0,
            has_writer: volume.lease.is_some(),
            survives: RequiredSurvival {
                locations: volume.policy.survive_locations,
                nodes: volume.policy.survive_nodes,
            },
        });
        volumes.push((volume, totals, recovery.drills));
    }
    let mut backends = Vec::new();
    for backend in state.backends()? {
        let load = state.backend_load(backend.id)?;
        backends.push((backend, load));
    }
    let mut absences = state.absences()?;
    absences.retain(|absence| absence.until_ms > now_ms);
    Ok(StateView {
        absences,
        volumes,
        kits,
        backends,
        sites: state.sites()?,
        largest_volume: largest_volume(state)?,
        required_disks: state.required_disks()?,
        tails: state.tails_by_backend()?,
        segments,
        stranded,
        mirrors,
        unrecorded,
        storage_limits,
        unsearched: state.unsearched_backends()?,
        fork_findings: stranded::find_in_forks(state)?,
        unfinished_recoveries: recovery::find_unfinished(state)?,
        safe_state_findings,
        set_aside,
        members: state.members()?,
        copies: state.copies()?,
        fenced: state.fenced_clients()?,
        has_main_home: state.main_location()?.is_some(),
        others_joined: has_had_other_nodes(state)?,
        retention: retention::RetentionView::read(state, now_ms)?,
        rot: state.rot()?,
        controls: state.repair_controls()?,
    })
}

/// An only node gets another id in each recovery, and another name on a new machine. That gives the cluster no second
/// node to miss.
fn has_had_other_nodes(state: &State<&Rows>) -> Result<bool, KvError> {
    let all = [state.members()?, state.removed_members()?].concat();
    let has_homes = state.main_location()?.is_some();
    let differs = all.iter().any(|member| match has_homes {
        true => member.location != all[0].location,
        false => member.name != all[0].name,
    });
    Ok(state.others_joined()? && differs)
}

fn leader_view(
    term: &mut LeaderTerm,
    safe_states: safe_state::SafeStates,
    now_ms: u64,
    (wall_ms, ahead_ms): (u64, i64),
) -> LeaderView {
    let (pending_shards, bad_shards) = term.index.pending_shards();
    let (mut bytes_per_s, shard_bytes) = term.rate(now_ms);
    let running = term.facts.running.len() - term.rebalancer.running(&term.facts);
    let mut rebalancing = term.rebalancer.status(&term.index, &term.facts, now_ms);
    if let Some(rebalancing) = &mut rebalancing
        && rebalancing.waiting_for.is_none()
        && pending_shards == 0
    {
        // Agents count repairs and moves together, and moves run only while there is nothing to repair.
        rebalancing.bytes_per_s = std::mem::take(&mut bytes_per_s);
    }
    let eta_s = (pending_shards * shard_bytes).checked_div(bytes_per_s);
    LeaderView {
        facts: facts_with_reserves(term),
        writers: term.writers.clone(),
        mount_certificates: (term.processes.values())
            .filter(|process| process.role == "mount")
            .map(|mount| (format!("{}:{}", mount.host, mount.pid), mount.name.clone()))
            .collect(),
        home_writers: (term.processes.values())
            .filter_map(|mount| {
                Some((
                    format!("{}:{}", mount.host, mount.pid),
                    mount.writes_at_main_home?,
                ))
            })
            .collect(),
        copies_behind: Vec::new(),
        stored_backup: term
            .stored_backup
            .dated_by(wall_ms.saturating_sub_signed(ahead_ms)),
        followers: tails::followers(term.processes.values(), wall_ms),
        shared_mounts: SharedMounts::new(term.processes.values(), wall_ms),
        health: health(&term.index),
        whereabouts: locations::of_all(&term.index),
        needed_locations: locations::needed_by_all(&term.index),
        safe_states,
        offsite: BTreeMap::new(),
        resilver: ResilverStatus {
            pending_shards: pending_shards.max(term.index.pending_records() as u64),
            running: running as u64,
            bytes_per_s,
            eta_s: eta_s.filter(|_| pending_shards > 0),
            waiting_for: term.plan.waiting_for.as_ref().map(ToString::to_string),
            controls: None,
            working_at: term.working_at(),
            rebalancing,
            absences: Vec::new(),
        },
        bad_shards,
        unreached: unreached(&term.facts),
        clock_faults: term.clock_faults.clone(),
        findings: clocks::of_reporting_agents(term.processes.values(), wall_ms, ahead_ms),
        leader_since_ms: Some(term.facts.leader_since_ms),
        counting: !term.index.is_complete(),
    }
}

fn facts_with_reserves(term: &LeaderTerm) -> BTreeMap<BackendId, BackendFacts> {
    let mut all = term.facts.backends.clone();
    for backend in term.index.backends() {
        if let Some(facts) = all.get_mut(&backend.id) {
            facts.names_reserve_bytes = term.index.names_reserve_bytes(backend);
        }
    }
    all
}

fn unreached(facts: &Facts) -> Vec<UnreachableAgent> {
    let with_metad = |address: UnreachableAddress| UnreachableAgent {
        by_metad: facts.is_unreachable(address.agent, &address.endpoint),
        address,
    };
    facts
        .suspected_unreachable()
        .into_iter()
        .map(with_metad)
        .collect()
}

/// The view of a node that does not lead, and so has no facts about backends.
async fn follower_view(consensus: &Consensus, scans: &RecordScans) -> LeaderView {
    let count = scans.latest(consensus.machine()).await;
    let counted = count.is_some();
    let count = count.unwrap_or_default();
    LeaderView {
        facts: BTreeMap::new(),
        writers: BTreeMap::new(),
        mount_certificates: BTreeMap::new(),
        home_writers: BTreeMap::new(),
        copies_behind: Vec::new(),
        stored_backup: StoredBackupState::default(),
        followers: Vec::new(),
        shared_mounts: SharedMounts::default(),
        health: count.health.clone(),
        whereabouts: count.whereabouts.clone(),
        needed_locations: count.needed_locations.clone(),
        safe_states: count.safe_states.clone(),
        offsite: BTreeMap::new(),
        resilver: ResilverStatus {
            pending_shards: count.pending_shards,
            waiting_for: Some("a leader, because this metadata node does not plan repairs".into()),
            ..ResilverStatus::default()
        },
        bad_shards: count.bad_shards,
        unreached: Vec::new(),
        clock_faults: ClockFaults::new(),
        findings: Vec::new(),
        leader_since_ms: None,
        counting: !counted,
    }
}

fn health(index: &Index) -> BTreeMap<qsfs_zstor::id::VolumeId, VolumeHealth> {
    index
        .volumes()
        .map(|v| (v.id, index.health(v.id)))
        .collect()
}

fn quorum(consensus: &Consensus, members: &[Member]) -> QuorumStatus {
    let metrics = consensus.raft().metrics();
    let metrics = metrics.borrow();
    let voters = || members.iter().filter(|member| member.voter);
    let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    let leader = members.iter().find(|member| member.leader);
    QuorumStatus {
        leader: leader.map_or(String::new(), |member| member.name.to_string()),
        voters: count(voters().count()),
        healthy: count(voters().filter(|member| member.healthy).count()),
        term: metrics.current_term,
        applied: metrics.last_applied.map_or(0, |id| id.index),
    }
}

/// A volume without datafiles has the budget of its policy, of which each disk that is down may have used a part.
fn present_budget(volume: &VolumeStatus, state: &StateView) -> LossBudget {
    let mut budget = volume.loss_budget;
    for (backend, _) in &state.backends {
        let is_down = matches!(backend.verdict, Verdict::Down | Verdict::Lost);
        if volume.datafiles == 0 && backend.intent == Intent::Serve && is_down {
            for left in [
                &mut budget.locations,
                &mut budget.nodes,
                &mut budget.backends,
            ] {
                *left = left.saturating_sub(1);
            }
        }
    }
    budget
}

fn assemble(
    now_ms: u64,
    view: &LeaderView,
    state: &StateView,
    (members, nodes, certificates): (&[Member], &[Option<NodeInfo>], &Certificates),
    (mut capacity, full_in_s): (ClusterCapacity<'_>, Option<u64>),
    quorum: QuorumStatus,
) -> Status {
    let domains = FailureDomains::new(&state.backends, &view.facts, members, nodes)
        .without_counted(&state.sites);
    let layout = Layout::new(members, nodes, &state.copies, view);
    let mut of_space = Vec::new();
    let mut volumes: Vec<_> = state
        .volumes
        .iter()
        .map(|(volume, totals, drills)| {
            let mut inputs = volume_inputs(volume, totals, drills, (view, state), now_ms);
            if let Some(reason) = fence_of_writer(volume, view, &state.fenced) {
                inputs.push_blocked = reason;
            }
            state.add_to(volume.id, &mut inputs.status);
            let budget = present_budget(&inputs.status, state);
            let (left, limited_by) = domains.apply(budget);
            inputs.status.may_still_fail = Some(left);
            inputs.status.limited_by = limited_by;
            let files = domains.of_files(budget);
            inputs.status.survives =
                layout.survives(files, left, &inputs.status, state.has_main_home);
            if let Some(safe) = &inputs.status.safe_state {
                let safe = safe_state::describe(safe, volume, &inputs.status.needs_locations);
                inputs.status.survives = format!("{safe} {}", inputs.status.survives);
            }
            if let Some(exposed) = tails::judge_exposure(state, view, volume, &mut inputs.status) {
                inputs.status.survives = format!("{} {exposed}", inputs.status.survives);
            }
            of_space.extend(describe_space(
                volume,
                (view, state),
                &mut capacity,
                &mut inputs.status,
            ));
            inputs
        })
        .collect();
    let absent_tails = absent_tails::mark(&mut volumes, state, &view.facts);
    let mut resilver = pauses::with_controls(view.resilver.clone(), &state.controls);
    resilver.absences.clone_from(&state.absences);
    let inputs = StatusInputs {
        backends: &state.backends,
        facts: &view.facts,
        volumes: &volumes,
        members,
        others_joined: state.others_joined,
        nodes,
        certificates,
        now_ms,
        leads: view.leader_since_ms.is_some(),
        counting: view.counting,
        bad_shards: view.bad_shards,
        unreached: &view.unreached,
        resilver: &resilver,
    };
    let mut found = findings::find_with_damage(&inputs, &damaged_datafiles(view, state));
    layout.accept_two_homes(&mut found);
    found.extend(second_home::find_behind(members, &view.copies_behind));
    domains.find(&mut found);
    found.extend(view.findings.iter().cloned());
    clocks::explain_silence(&view.clock_faults, members, &state.backends, &mut found);
    clocks::advise(members, &mut found);
    if inputs.leads {
        unreachable::name_lost_address(members, &mut found);
    }
    recovery::find(&inputs, &view.stored_backup, &mut found);
    let is_shown = |one: &&Finding| volumes.iter().any(|shown| shown.status.name == one.subject);
    found.extend(state.unfinished_recoveries.iter().filter(is_shown).cloned());
    pauses::find(&state.controls, now_ms, &mut found);
    found.extend(full_in_s.and_then(forecast::find));
    found.extend(of_space.into_iter().chain(absent_tails));
    tails::find_blocked_drains(&inputs, &state.tails, &mut found);
    stranded::warn_of_unsearched(&state.unsearched, &mut found);
    found.extend(state.fork_findings.iter().cloned());
    state.retention.find_in_cluster(&mut found);
    for (volume, ..) in &state.volumes {
        find_in_volume(volume, view, state, now_ms, &mut found);
    }
    if state.retention.protects_cluster {
        for finding in &mut found {
            finding.text = with_local_admin(&finding.text);
        }
    }
    let verdict = rank(&mut found);
    Status {
        schema_version: SCHEMA_VERSION,
        verdict,
        findings: found,
        quorum,
        volumes: volumes.into_iter().map(|volume| volume.status).collect(),
        resilver,
        full_in_s,
        last_stored_backup_ms: view.stored_backup.newest_ms,
        last_backup_ms: newest_backup_ms(nodes),
        rot: state.rot.clone(),
        backends: backend_statuses(view, state),
    }
}

/// Says where a volume is and what fits into it. Returns the findings if it needs a disk or a copy at another home.
fn describe_space(
    volume: &Volume,
    (view, state): (&LeaderView, &StateView),
    capacity: &mut ClusterCapacity<'_>,
    status: &mut VolumeStatus,
) -> Vec<Finding> {
    let own = view.locations_of(volume);
    let whereabouts = view.whereabouts.get(&volume.id);
    let meant_to_stay = own.names.len() == 1 && whereabouts.is_some_and(|known| known.is_chosen);
    let mut found = Vec::from_iter(capacity.describe(volume, (&own, meant_to_stay), status));
    if let Some(whereabouts) = whereabouts {
        locations::describe(whereabouts, status);
        let limit_bytes = state.storage_limits.get(&volume.id).copied();
        if capacity.has_disks_outside(&own) {
            let copy_elsewhere = || capacity.copy_elsewhere(volume, &own, status, limit_bytes);
            found.extend(locations::find_only_at_home(
                whereabouts,
                status,
                copy_elsewhere,
            ));
        }
    }
    found
}

/// Puts the most severe findings first, otherwise in the order found, and returns the verdict that they give.
fn rank(found: &mut [Finding]) -> StatusVerdict {
    found.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    found
        .first()
        .map_or(StatusVerdict::Ok, |worst| worst.severity)
}

fn backend_statuses(view: &LeaderView, state: &StateView) -> Vec<BackendStatus> {
    let all = state.backends.iter().map(|(backend, load)| {
        let tails = state.tails.get(&backend.id).map_or(&[][..], Vec::as_slice);
        backend_status(backend, load, view.facts.get(&backend.id), tails)
    });
    all.collect()
}

fn newest_backup_ms(nodes: &[Option<NodeInfo>]) -> u64 {
    let times = nodes.iter().flatten().map(|node| node.backup.newest_ms);
    times.max().unwrap_or(0)
}

/// Counts the unreadable datafiles with bad shards, by the name of their volume.
fn damaged_datafiles(view: &LeaderView, state: &StateView) -> BTreeMap<String, u64> {
    let volumes = state.volumes.iter();
    volumes
        .filter_map(|(volume, ..)| {
            Some((
                volume.name.to_string(),
                view.health.get(&volume.id)?.damaged(),
            ))
        })
        .collect()
}

fn find_in_volume(
    volume: &Volume,
    view: &LeaderView,
    state: &StateView,
    now_ms: u64,
    found: &mut Vec<Finding>,
) {
    state.retention.find_in_volume(volume, now_ms, found);
    let whereabouts = view.whereabouts.get(&volume.id);
    found.extend(whereabouts.and_then(|known| locations::find(volume.name.as_str(), known)));
    if let Some((waiting, health)) = view
        .offsite
        .get(&volume.id)
        .zip(view.health.get(&volume.id))
    {
        offsite::judge(volume.name.as_str(), waiting, health, found);
    }
    if let Some(report) = present_report(volume, view) {
        findings::check_snapshots(volume, report, found);
    }
    let reports = state.mirrors.get(&volume.id).into_iter().flatten();
    found.extend(reports.flat_map(|report| mirrors::find(volume, report, now_ms)));
    found.extend(
        state
            .safe_state_findings
            .get(&volume.id)
            .into_iter()
            .flatten()
            .cloned(),
    );
    let (last_break, reports) = &state.stranded[&volume.id];
    let (of_breaks, others): (Vec<_>, Vec<_>) = reports.iter().partition(|report| {
        // The queue of write-behind has the epoch 0.
        (1..last_break.0).contains(&report.data.epoch.0)
    });
    let mounts = view.shared_mounts.of(volume);
    let find = |report| stranded::find(volume, &mounts, report, now_ms);
    stranded::join(
        volume.name.as_str(),
        of_breaks.into_iter().filter_map(find).collect(),
        found,
    );
    found.extend(others.into_iter().filter_map(find));
}

/// Explains that the writer of the volume is fenced, if it is. Such a writer can no longer report that itself.
fn fence_of_writer(volume: &Volume, view: &LeaderView, fenced: &[String]) -> Option<String> {
    let holder = &volume.lease.as_ref()?.holder;
    let name = view.mount_certificates.get(holder)?;
    fenced.contains(name).then(|| {
        format!(
            "its writer {holder} uses the fenced certificate {name}. Follow \"Admit a machine again\" in the manual, \
             or mount the volume on another machine"
        )
    })
}

/// Returns the last report of the present writer of the volume.
fn present_report<'a>(volume: &Volume, view: &'a LeaderView) -> Option<&'a ClientReport> {
    let writer = view.writers.get(&volume.id)?;
    let is_present = writer.epoch == volume.epoch && volume.lease.is_some();
    is_present.then_some(&writer.report)
}

fn volume_inputs(
    volume: &Volume,
    totals: &VolumeTotals,
    drills: &Drills,
    (view, state): (&LeaderView, &StateView),
    now_ms: u64,
) -> VolumeInputs {
    let health = view.health.get(&volume.id).cloned().unwrap_or_default();
    let report = view
        .writers
        .get(&volume.id)
        .filter(|writer| writer.epoch == volume.epoch);
    let age_ms = report.map(|writer| now_ms.saturating_sub(writer.at_ms));
    let fresh = age_ms.is_some_and(|age_ms| age_ms <= REPORT_FRESH_MS);
    // A new leader reports a writer as missing only after it has led long enough to get the writer's report.
    let listening = view
        .leader_since_ms
        .is_some_and(|since| now_ms.saturating_sub(since) > REPORT_FRESH_MS);
    let leads = view.leader_since_ms.is_some();
    let writes = volume.lease.is_some();
    let untouched = || LossBudget {
        locations: volume.policy.survive_locations,
        nodes: volume.policy.survive_nodes,
        backends: DiskShares::of(
            state.required_disks.policy_of(volume),
            &view.locations_of(volume).select(&state.sites.in_service()),
        )
        .losable_disks(),
    };
    let said = report
        .map(|writer| writer.report.clone())
        .unwrap_or_default();
    // The last report of an unmounted writer no longer applies.
    let while_writing =
        |reason: Option<&str>| reason.filter(|_| writes).unwrap_or_default().to_owned();
    let push_blocked = while_writing(said.push_blocked());
    let disk_full = while_writing(said.disk_full());
    VolumeInputs {
        status: VolumeStatus {
            name: volume.name.to_string(),
            policy: volume.policy.to_string(),
            epoch: volume.epoch.0,
            writer: volume.lease.as_ref().map(|lease| lease.holder.clone()),
            head: volume.head.datafile.0,
            datafiles: totals.datafiles,
            below_policy: health.below_policy,
            unreadable: health.unreadable + health.undecryptable(),
            undecryptable: health.undecryptable(),
            journals_without_extra_parity: health.journals_without_extra_parity(),
            to_reencode: health.to_reencode,
            bytes: totals.bytes,
            at_risk_bytes: said.at_risk_bytes,
            at_risk_age_s: said.at_risk_age_s,
            at_risk_unknown: writes && !fresh,
            drills: Some(drills.clone()),
            kit_recovers_cluster: view.stored_backup.kits.contains(&volume.id),
            tail: said.tail.filter(|_| writes && fresh),
            upload: said.upload.filter(|_| writes && fresh),
            followers: view
                .followers
                .iter()
                .filter(|follower| {
                    follower.follows(volume.id)
                        && volume
                            .lease
                            .as_ref()
                            .is_none_or(|lease| lease.client.to_string() != follower.client)
                })
                .cloned()
                .collect(),
            shared_mounts: view.shared_mounts.of(volume),
            retention: None,
            mirrors: Vec::new(),
            set_aside: None,
            tail_absent: false,
            unrecorded: 0,
            capacity: None,
            offsite: view.offsite.get(&volume.id).copied(),
            slowdown: while_writing(fresh.then_some(&said.slowdown))
                .replace("VOLUME", volume.name.as_str()),
            safe_state: view.safe_states.get(&volume.id).cloned(),
            loss_budget: health.budget().unwrap_or_else(untouched),
            may_still_fail: None,
            limited_by: Vec::new(),
            survives: String::new(),
            advice: String::new(),
            locations: Vec::new(),
            depends_on: Vec::new(),
            snapshots: said.snapshots,
            needs_locations: view.needs_locations(volume),
            snapshot_bytes: said.snapshot_bytes,
            excess_dead_bytes: said.excess_dead_bytes,
        },
        push_interval_ms: volume.settings.push_interval_ms,
        push_blocked,
        disk_full,
        silent_writer_s: (writes && !fresh && (listening || !leads || age_ms.is_some()))
            .then(|| age_ms.map(|age_ms| age_ms / 1_000)),
    }
}

fn backend_status(
    backend: &Backend,
    load: &BackendLoad,
    facts: Option<&BackendFacts>,
    tails: &[Volume],
) -> BackendStatus {
    let state = BackendState::new(backend.intent, backend.verdict);
    let takes_shards = matches!(state, BackendState::Up | BackendState::Suspect);
    let scrubbed = facts.map(|facts| facts.last_scrub_ms).filter(|at| *at > 0);
    BackendStatus {
        id: backend.id.0,
        location: backend.location.to_string(),
        node: backend.node.to_string(),
        used_bytes: facts.map_or(load.bytes, |facts| facts.used_bytes),
        capacity_bytes: backend.capacity_bytes,
        shards: load.shards,
        free_bytes: match facts {
            _ if !takes_shards => 0,
            Some(facts) => facts.free_bytes,
            None => backend.capacity_bytes.saturating_sub(load.bytes),
        },
        last_scrub: scrubbed.map(clock::format_rfc3339),
        tails: tails::names(tails.iter()),
        path: facts.map(|facts| facts.path.clone()).unwrap_or_default(),
        model: facts.map(|facts| facts.model.clone()).unwrap_or_default(),
        serial: facts.map(|facts| facts.serial.clone()).unwrap_or_default(),
        place: facts.map(|facts| facts.place.clone()).unwrap_or_default(),
        ..BackendStatus::in_state(state)
    }
}
