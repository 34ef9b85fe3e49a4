//! Disaster recovery: creates a cluster with one node from a backup, or from the only survivor after the majority was
//! lost.
//!
//! ```text
//! backup or survivor -> rows -> a new metad id, all old ids removed -> a new log
//!     -> snapshot, log purged -> others join
//! ```
//!
//! The id is new and the log starts empty, so that no node of the old cluster can vote in the new one, or the reverse.
//! The log is purged before anybody joins: a new member must take the snapshot, because the log alone does not lead to
//! this state.
//!
//! An interrupted recovery can be continued. The directory is marked first, then the survivor's data is saved, and both
//! stay until the new node is complete. Meanwhile the directory belongs to no cluster, and only another recovery opens
//! it.

pub(crate) mod authority;
pub(crate) mod history;

use crate::backup::{self, BackupFacts};
use crate::environment::{Environment, WallClock};
use crate::log::storage::LogStore;
use crate::node::datadir::{DataDir, NodeFile};
use crate::node::membership::winner::RecoveryOrigin;
use crate::node::witnesses::went_back::WentBack;
use crate::node::{self, Core, NodeError};
use crate::options::{BOOTSTRAP_TOKEN_TTL_MS, RecoverOptions, Recovery, RestoreOptions, Restored};
use crate::raft::Raft;
use crate::state::command::{Command, Entry, MemberRow};
use crate::state_machine::rows::MemoryPressure;
use crate::state_machine::{StateMachine, StateMachineError};
use openraft::{BasicNode, EntryPayload, Membership};
use qsfs_proto::api::{Mutation, Role};
use qsfs_proto::ca::CertificateAuthority;
use qsfs_proto::client::{MetadClient, Timing};
use qsfs_proto::clock;
use qsfs_proto::context::Context;
use qsfs_proto::identity::Identity;
use qsfs_proto::internal::IN_MEMORY_LIFE;
use qsfs_proto::status::FindingKind;
use qsfs_proto::token::JoinToken;
use qsfs_zstor::id::{ClientId, MetadId};
use qsfs_zstor::random::{os_random, os_rng};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Number of join tokens that are created for the other metads.
const METAD_TOKENS: usize = 2;
/// Name in the admin certificate that is issued.
const ADMIN_NAME: &str = "admin";
/// Longest wait for each step of the single Raft node.
const DEADLINE: Duration = Duration::from_secs(60);
/// Longest wait for an answer of the other metads.
const ASK_DEADLINE: Duration = Duration::from_secs(3);

fn failed(error: impl std::fmt::Display) -> NodeError {
    NodeError::Raft(error.to_string())
}

/// Verifies a backup. If the cluster of the backup still has a leader, also returns the addresses of the metads that
/// answer. Such a cluster needs no restore, except as a test.
pub async fn look_at_backup(path: &Path) -> Result<(BackupFacts, Vec<String>), NodeError> {
    let (whole, authority) = backup::read_with_key(path)?;
    let live = LiveMetads::probe(&authority, whole.voters.into_values().collect()).await?;
    let living = match live.have_leader {
        true => live.answering,
        false => Vec::new(),
    };
    Ok((whole.facts, living))
}

/// Creates the first metad of a cluster from a backup. Run it with [`serve`](fn@crate::serve); the others join with the
/// returned tokens.
pub async fn restore(options: RestoreOptions) -> Result<Restored, NodeError> {
    let advertise =
        crate::create::advertised_address(&options.listen, options.advertise.as_deref())?;
    let (whole, authority) = backup::read_with_key(&options.backup)?;
    let facts = whole.facts;
    let dir = DataDir::lock_new(&options.data)?;
    let member = |id| MemberRow {
        id,
        name: options.name.clone(),
        location: options.location.clone(),
        address: advertise.clone(),
        removed: false,
    };
    let id = only_member(StateMachine::from_backup(
        dir.path(),
        &options.backup,
        member,
    )?)?;
    let node = NodeFile::new(
        facts.cluster,
        id,
        (options.name.clone(), options.location.clone()),
        (options.listen.clone(), advertise.clone()),
    );
    let identity = authority.issue(Role::Metad, &id.to_string())?;
    let tokens = start_cluster(
        &dir,
        &node,
        &identity,
        &authority,
        &[Role::Metad; METAD_TOKENS],
    )
    .await?;
    dir.initialise(&node, &identity, authority.key_pem())?;
    let admin = authority.issue(Role::Admin, ADMIN_NAME)?;
    Ok(Restored {
        context: Context::new(vec![advertise], admin, None),
        tokens,
        facts,
    })
}

/// Turns the stopped survivor of a lost majority into a cluster with one node. Without `apply` it only reports what
/// would happen.
///
/// # Errors
/// Refused while the other metads can still form a majority.
pub async fn recover(options: RecoverOptions) -> Result<Recovery, NodeError> {
    let dir = DataDir::lock_node(&options.data)?;
    authority::check_finished(&dir)?;
    recover_locked(&dir, options.apply).await
}

/// Starts the cluster again in the directory of a stopped node, with the state in a backup file instead of its own.
/// That is a takeover: what the disks have beyond this state is kept as stranded data.
pub async fn recover_from_file(data: &Path, backup: &Path) -> Result<(), NodeError> {
    let dir = DataDir::lock_node(data)?;
    authority::check_finished(&dir)?;
    let saved = dir.recovered();
    let part = saved.with_extension("part");
    let copied = std::fs::copy(backup, &part).and_then(|_| std::fs::File::open(&part)?.sync_all());
    copied.map_err(StateMachineError::io("write", &part))?;
    backup::verify(&part)?;
    dir.begin_recovery()?;
    std::fs::rename(&part, &saved).map_err(StateMachineError::io("rename", &part))?;
    backup::sync_parent(&saved)?;
    recover_locked(&dir, true).await.map(drop)
}

/// The time of day, but not before a certain time in ms since the epoch.
#[derive(Debug)]
struct ClockNotBefore(u64);

impl WallClock for ClockNotBefore {
    fn now_ms(&self) -> u64 {
        clock::now_ms().max(self.0)
    }
}

async fn recover_locked(dir: &DataDir, apply: bool) -> Result<Recovery, NodeError> {
    let (node, _, authority) = dir.load()?;
    let saved = dir.recovered();
    let interrupted = dir.is_recovering();
    let survivor = Survivor::open(dir, &node, interrupted)?;
    check_majority_lost(dir, &node, &authority, &survivor.state.membership).await?;
    if !apply {
        return Ok(Recovery::Plan {
            name: node.name,
            applied: survivor.state.applied,
            term: survivor.state.term,
            time_ms: survivor.state.time_ms,
            interrupted,
            short: survivor.short,
        });
    }
    if let Some((_, machine)) = &survivor.memory {
        let start_s = machine
            .read(|state| state.restarted_at_s())
            .map_err(StateMachineError::from)?;
        RecoveryOrigin {
            id: node.id,
            start_s,
        }
        .save(dir.path())?;
    }
    if !interrupted {
        dir.begin_recovery()?;
    }
    let facts = survivor.save(&saved)?;
    dir.set_aside(&node)?;
    // The new start must be later than any that a witness has seen, or the node would stop again.
    let seen_s = WentBack::of(dir.path(), node.id).map_or(0, |found| found.seen_start_s());
    let environment = Environment {
        clock: Arc::new(ClockNotBefore((seen_s + 1).saturating_mul(1_000))),
        ..Environment::real()
    };
    let id = only_member(StateMachine::from_survivor_on(
        &environment,
        dir.path(),
        &saved,
        member_row(&node, node.id),
    )?)?;
    let renewed = NodeFile { id, ..node.clone() };
    let identity = authority.issue(Role::Metad, &id.to_string())?;
    let tokens = start_cluster(
        dir,
        &renewed,
        &identity,
        &authority,
        &[Role::Metad; METAD_TOKENS],
    )
    .await?;
    dir.become_node(&renewed, &identity)?;
    std::fs::remove_file(&saved).map_err(StateMachineError::io("remove", &saved))?;
    let admin = authority.issue(Role::Admin, ADMIN_NAME)?;
    Ok(Recovery::Done(Box::new(Restored {
        context: Context::new(vec![node.advertise], admin, None),
        tokens,
        facts,
    })))
}

pub(crate) fn member_row(node: &NodeFile, id: MetadId) -> MemberRow {
    MemberRow {
        id,
        name: node.name.clone(),
        location: node.location.clone(),
        address: node.advertise.clone(),
        removed: false,
    }
}

/// The stopped node from which a cluster starts again.
struct Survivor {
    state: SurvivorState,
    /// Its log and state, unless an interrupted attempt has saved them.
    memory: Option<(LogStore, StateMachine)>,
    /// The backup that takes their place, because they are damaged.
    backup: Option<PathBuf>,
    /// Why the end of its log is missing, if it is.
    short: Option<String>,
}

impl Survivor {
    fn open(dir: &DataDir, node: &NodeFile, interrupted: bool) -> Result<Self, NodeError> {
        let saved = dir.recovered();
        if interrupted && saved.exists() {
            // An interrupted recovery may have set the log and state aside already, so read the saved copy.
            return Ok(Self {
                state: SurvivorState::from_backup(&saved)?,
                memory: None,
                backup: None,
                short: None,
            });
        }
        let opened = node::open_stopped(dir.path(), node.cluster);
        let (log, machine, short) = match opened {
            Err(error) if node::is_damage(&error) => {
                let backup = Self::from_own_backup(dir, node, error.to_string());
                return backup.ok_or_else(|| with_advice(&error, dir.path()));
            }
            opened => opened?,
        };
        let own = Self {
            state: SurvivorState::from_disk(&log, &machine)?,
            memory: Some((log, machine)),
            backup: None,
            short: short.map(|error| error.to_string()),
        };
        let backup = own
            .short
            .clone()
            .and_then(|short| Self::from_own_backup(dir, node, short));
        let is_later = |backup: &Self| backup.state.time_ms > own.state.time_ms;
        Ok(backup.filter(is_later).unwrap_or(own))
    }

    /// The newest intact backup of a node whose log or state has this damage.
    fn from_own_backup(dir: &DataDir, node: &NodeFile, damage: String) -> Option<Self> {
        let kept = backup::all_kept(dir.path()).ok()?.into_iter().rev();
        let whole = |path: PathBuf| {
            let whole = backup::full_backup(&path, path.parent()?);
            whole
                .inspect_err(|error| tracing::warn!(%error, "a newer backup cannot be used"))
                .ok()
        };
        let path = kept
            .filter_map(whole)
            .find(|path| backup::verify(path).is_ok_and(|facts| facts.cluster == node.cluster))?;
        Some(Self {
            state: SurvivorState::from_backup(&path).ok()?,
            memory: None,
            short: Some(format!("{damage}; the backup {} is used", path.display())),
            backup: Some(path),
        })
    }

    /// Closes the log and state, and leaves a verified copy of them in `saved`.
    fn save(self, saved: &Path) -> Result<BackupFacts, NodeError> {
        if let Some(error) = &self.short {
            tracing::warn!(%error, "the new cluster lacks entries that this node once had");
        }
        if let Some((log, machine)) = self.memory {
            save_survivor(&log, &machine, saved)?;
        }
        if let Some(backup) = &self.backup {
            let part = saved.with_extension("part");
            drop(std::fs::remove_file(&part));
            backup::copy_private(backup, &part)?;
            std::fs::rename(&part, saved).map_err(StateMachineError::io("rename", &part))?;
            backup::sync_parent(saved)?;
        }
        backup::verify(saved)
    }
}

/// Adds the alternatives to an error about a damaged survivor.
fn with_advice(error: &NodeError, data: &Path) -> NodeError {
    NodeError::Option(format!(
        "{error}. No cluster can be created from this directory, and {} has no whole backup: recover another node, or \
         move the directory away and run `qsfs recover --from-backends`",
        data.join("backups").display()
    ))
}

/// What the only surviving node has stored about the cluster.
struct SurvivorState {
    applied: u64,
    term: u64,
    time_ms: u64,
    membership: Voters,
}

/// Voters as far as a survivor knows.
#[derive(Debug, Default, PartialEq, Eq)]
struct Voters {
    /// The memberships that may make decisions. The newest one counts even if it is not committed, and in that case the
    /// previous one counts too. During a change, a membership needs a majority of the old voters and of the new ones.
    memberships: Vec<Vec<BTreeSet<u64>>>,
    addresses: BTreeMap<u64, String>,
}

impl Voters {
    fn of(before: &Membership<u64, BasicNode>, newest: &Membership<u64, BasicNode>) -> Self {
        let both = [before, newest];
        let with_voters = both.iter().filter(|of| of.voter_ids().next().is_some());
        let nodes = both.iter().flat_map(|of| of.nodes());
        let mut memberships = Vec::from_iter(with_voters.map(|of| of.get_joint_config().clone()));
        // The others may have finished a change of which this node has seen only the beginning.
        if let [_, .., new] = &newest.get_joint_config()[..] {
            memberships.push(vec![new.clone()]);
        }
        Self {
            memberships,
            addresses: nodes.map(|(id, node)| (*id, node.addr.clone())).collect(),
        }
    }

    /// Voters of the newest membership.
    fn newest(&self) -> BTreeSet<u64> {
        self.memberships
            .iter()
            .flatten()
            .last()
            .cloned()
            .unwrap_or_default()
    }

    /// Whether the answering metads may have a majority, together with node `own` if it continues. An unknown metad may
    /// have joined later and counts as a voter.
    fn may_have_majority(&self, answering: &[String], own: Option<u64>) -> bool {
        let is_there = |id: &u64| {
            let address = self.addresses.get(id);
            own == Some(*id) || address.is_some_and(|address| answering.contains(address))
        };
        let known = |address: &&String| self.addresses.values().any(|known| known == *address);
        let unknown = answering.iter().filter(|address| !known(address)).count();
        let has_majority = |set: &BTreeSet<u64>| {
            set.iter().filter(|id| is_there(id)).count() + unknown > set.len() / 2
        };
        self.memberships
            .iter()
            .any(|sets| sets.iter().all(has_majority))
    }
}

impl SurvivorState {
    fn from_backup(saved: &Path) -> Result<Self, NodeError> {
        let whole = backup::read(saved)?;
        Ok(Self {
            applied: whole.facts.applied,
            term: whole.facts.term,
            time_ms: whole.facts.time_ms,
            membership: Voters {
                memberships: vec![vec![whole.voters.keys().copied().collect()]],
                addresses: whole.voters,
            },
        })
    }

    fn from_disk(log: &LogStore, machine: &StateMachine) -> Result<Self, NodeError> {
        let raft = machine.raft_row();
        let newest = log.bounds().1.max(raft.applied);
        let (applied, term) = newest.map_or((0, 0), |id| (id.index, id.leader_id.term));
        let mut time_ms = machine
            .read(|state| state.log_time_ms())
            .map_err(StateMachineError::from)?;
        // The state on disk is from the last clean shutdown or snapshot. Newer memberships are in the log after it.
        let mut next = raft.applied.map_or(0, |id| id.index + 1);
        let mut newest = raft.membership.membership().clone();
        let mut before = newest.clone();
        loop {
            let entries = log.entries(next)?;
            let Some(last) = entries.last() else { break };
            next = last.log_id.index + 1;
            for entry in entries {
                match entry.payload {
                    EntryPayload::Normal(proposal) => time_ms = time_ms.max(proposal.time_ms),
                    EntryPayload::Membership(membership) => {
                        before = std::mem::replace(&mut newest, membership);
                    }
                    EntryPayload::Blank => {}
                }
            }
        }
        Ok(Self {
            applied,
            term,
            time_ms,
            membership: Voters::of(&before, &newest),
        })
    }
}

/// Applies all that a stopped node has, including uncommitted entries: they may exist nowhere else.
pub(crate) fn apply_whole_log(log: &LogStore, machine: &StateMachine) -> Result<(), NodeError> {
    let mut next = machine.raft_row().applied.map_or(0, |id| id.index + 1);
    loop {
        let entries = log.entries(next)?;
        let Some(newest) = entries.last() else { break };
        next = newest.log_id.index + 1;
        if machine.apply(entries)?.1 != MemoryPressure::Room {
            machine.flush_memory()?;
        }
    }
    Ok(())
}

fn save_survivor(log: &LogStore, machine: &StateMachine, saved: &Path) -> Result<(), NodeError> {
    apply_whole_log(log, machine)?;
    machine.flush()?;
    let part = saved.with_extension("part");
    machine.copy_to(&part)?;
    std::fs::rename(&part, saved).map_err(StateMachineError::io("rename", &part))?;
    backup::sync_parent(saved)
}

/// Refuses a recovery while the cluster works without this node, or would work with it: there would be two clusters
/// with the same id.
async fn check_majority_lost(
    dir: &DataDir,
    node: &NodeFile,
    authority: &CertificateAuthority,
    voters: &Voters,
) -> Result<(), NodeError> {
    let name = &node.name;
    let data = dir.path().display();
    let newest = voters.newest();
    // Voters that have gone back elect nobody, however many of them answer.
    let went_back = WentBack::of(dir.path(), node.id).is_some();
    if newest == BTreeSet::from([node.id.0]) && !dir.is_renewing() && !went_back {
        return Err(NodeError::Option(format!(
            "{name} is the only voter of its cluster, so there is nothing to recover: start it (`systemctl start \
             qsfs-metad`, or `qsfs metad serve --data {data}`). `qsfs certificate renew --authority {data}` writes a \
             missing cluster file, `qsfs token create --role metad` creates tokens for others"
        )));
    }
    let mut others: BTreeSet<String> = voters.addresses.values().cloned().collect();
    others.extend(dir.peers()?);
    others.remove(&node.advertise);
    let live = LiveMetads::probe(authority, others).await?;
    let advice = match dir.is_recovering() {
        true => format!(
            "remove {name}, whose recovery was started, with `qsfs metad remove {name} --apply`, and join with an \
             empty directory"
        ),
        false => format!(
            "start {name} (`systemctl start qsfs-metad`, or `qsfs metad serve --data {data}`), or remove it with `qsfs \
             metad remove {name} --apply`"
        ),
    };
    // This node would count as one more vote, unless its log has been given up already.
    let own = (!dir.is_renewing()).then_some(node.id.0);
    // After the restore of an image, each of two nodes may take the other for the only voter. Neither asks for votes.
    let is_voter = |id| {
        voters
            .memberships
            .iter()
            .flatten()
            .any(|set| set.contains(&id))
    };
    let has_candidate = live.have_candidate || own.is_some_and(is_voter);
    let answering = live.answering.join(", ");
    let state = if live.have_leader {
        "and have a leader: the cluster still works"
    } else if !went_back && has_candidate && voters.may_have_majority(&live.answering, own) {
        "and are enough for a majority: the cluster is not lost"
    } else {
        return Ok(());
    };
    Err(NodeError::Option(format!(
        "there is nothing to recover: of {} voters those at {answering} answer, {state}. {advice}",
        newest.len()
    )))
}

/// The other metads that answer.
pub(crate) struct LiveMetads {
    pub(crate) have_leader: bool,
    /// Whether one of them takes itself for a voter.
    have_candidate: bool,
    pub(crate) answering: Vec<String>,
}

impl LiveMetads {
    pub(crate) async fn probe(
        authority: &CertificateAuthority,
        others: BTreeSet<String>,
    ) -> Result<Self, NodeError> {
        // Every metad has the key of the certificate authority, so it may issue an admin certificate to itself.
        let admin = authority.issue_for(Role::Admin, ADMIN_NAME, IN_MEMORY_LIFE)?;
        let timing = Timing {
            read: ASK_DEADLINE,
            ..Timing::default()
        };
        let client = |endpoints: Vec<String>| {
            let own = ClientId::from_bytes(os_random());
            MetadClient::with_timing(endpoints, &admin, own, timing)
        };
        if others.is_empty() {
            return Ok(Self {
                have_leader: false,
                have_candidate: false,
                answering: Vec::new(),
            });
        }
        let all = client(others.iter().cloned().collect())?;
        let each: Vec<_> = others
            .into_iter()
            .map(|address| Ok((client(vec![address.clone()])?.stale(), address)))
            .collect::<Result<_, NodeError>>()?;
        let each = each.iter().map(|(client, address)| async move {
            let members = client.members().await.ok()?;
            let is_learner = members
                .iter()
                .any(|one| one.address == *address && !one.voter);
            (!has_gone_back(client).await).then(|| (address.clone(), !is_learner))
        });
        let (led, answering) = futures::join!(all.members(), futures::future::join_all(each));
        let (answering, votes): (_, Vec<_>) = answering.into_iter().flatten().unzip();
        Ok(Self {
            have_leader: led.is_ok(),
            have_candidate: votes.contains(&true),
            answering,
        })
    }
}

/// Whether this node has gone back in time. It answers, but takes part in no majority.
async fn has_gone_back(node: &MetadClient) -> bool {
    let findings = node.status().await.map(|status| status.findings);
    let mut findings = findings.iter().flatten();
    findings.any(|finding| finding.is(FindingKind::MetadWentBack))
}

/// Closes the state of a cluster that starts again, and returns the new id of its node.
pub(crate) fn only_member(machine: StateMachine) -> Result<MetadId, NodeError> {
    let members = machine.read(|state| state.members());
    let members = members.map_err(StateMachineError::from)?;
    let own = members.first().ok_or_else(|| failed("no member"))?;
    Ok(own.id)
}

/// Starts the new node alone and writes the first entries and a snapshot, after which the log begins.
async fn start_cluster(
    dir: &DataDir,
    node: &NodeFile,
    identity: &Identity,
    authority: &CertificateAuthority,
    token_roles: &[Role],
) -> Result<Vec<JoinToken>, NodeError> {
    node::consensus::time_witness::note_restored(dir.path()).map_err(failed)?;
    let core = node::start(dir, node, identity).await?;
    let begun = first_entries(&core, node, authority, token_roles).await;
    let stopped = core.raft.shutdown().await;
    stopped.map_err(failed)?;
    core.machine.flush()?;
    begun
}

pub(crate) async fn first_entries(
    core: &Core,
    node: &NodeFile,
    authority: &CertificateAuthority,
    token_roles: &[Role],
) -> Result<Vec<JoinToken>, NodeError> {
    let raft = &core.raft;
    let members = BTreeMap::from([(node.id.0, BasicNode::new(node.advertise.clone()))]);
    raft.initialize(members).await.map_err(failed)?;
    let leads = raft.wait(Some(DEADLINE));
    let leads = leads.current_leader(node.id.0, "the only metad leads");
    leads.await.map_err(failed)?;
    let mut tokens = Vec::new();
    for &role in token_roles {
        let token = JoinToken::new(
            role,
            authority.cluster(),
            authority.fingerprint(),
            vec![node.advertise.clone()],
            &mut os_rng(),
        )?;
        let create = Mutation::CreateToken {
            hash: token.secret_hash(),
            role,
            ttl_ms: BOOTSTRAP_TOKEN_TTL_MS,
        };
        let entry = Entry::internal(clock::now_ms(), Command::Mutation(create));
        let written = raft.client_write(entry.into()).await.map_err(failed)?;
        match written.data.0 {
            Some(Ok(_)) => tokens.push(token),
            Some(Err(refusal)) => return Err(refusal.into()),
            None => return Err(failed("a token was not applied")),
        }
    }
    compact_log(raft).await?;
    Ok(tokens)
}

async fn compact_log(raft: &Raft) -> Result<(), NodeError> {
    let waiting = raft.wait(Some(DEADLINE));
    // Without a token, no write has waited for the first entries of the leader.
    let applied = waiting.metrics(
        |metrics| {
            metrics.last_applied.is_some_and(|last| {
                Some(last.index) == metrics.last_log_index
                    && last.leader_id.term == metrics.current_term
            })
        },
        "all entries are applied",
    );
    let upto = applied.await.map_err(failed)?.last_applied;
    let upto = upto.ok_or_else(|| failed("nothing is applied"))?;
    raft.trigger().snapshot().await.map_err(failed)?;
    let taken = waiting.metrics(
        |metrics| metrics.snapshot >= Some(upto),
        "a snapshot of all",
    );
    taken.await.map_err(failed)?;
    raft.trigger().purge_log(upto.index).await.map_err(failed)?;
    let cut = waiting.metrics(
        |metrics| metrics.purged >= Some(upto),
        "the log begins after it",
    );
    cut.await.map_err(failed)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn membership(sets: &[&[u64]]) -> Membership<u64, BasicNode> {
        let sets: Vec<BTreeSet<u64>> = sets
            .iter()
            .map(|set| set.iter().copied().collect())
            .collect();
        let all: BTreeSet<u64> = sets.iter().flatten().copied().collect();
        let node = |id: u64| (id, BasicNode::new(format!("m{id}")));
        Membership::new(sets, all.into_iter().map(node).collect::<BTreeMap<_, _>>())
    }

    fn decides(before: &[&[u64]], newest: &[&[u64]], answering: &[&str], own: Option<u64>) -> bool {
        let answering: Vec<String> = answering.iter().map(ToString::to_string).collect();
        Voters::of(&membership(before), &membership(newest)).may_have_majority(&answering, own)
    }

    #[test]
    fn whoever_may_still_decide_is_no_lost_cluster() {
        let three: &[&[u64]] = &[&[1, 2, 3]];
        assert!(!decides(three, three, &[], Some(3)));
        assert!(decides(three, three, &["m2"], Some(3)));
        assert!(
            !decides(three, three, &["m2"], None),
            "its own memory is given up"
        );
        assert!(decides(three, three, &["m1", "m2"], None));
        // Five voters became three: two of those are enough.
        let five: &[&[u64]] = &[&[1, 2, 3, 4, 5]];
        assert!(decides(five, three, &["m2"], Some(3)));
        // Three voters became five, which may not be committed.
        assert!(decides(three, five, &["m2"], Some(3)));
        assert!(!decides(five, five, &["m2"], Some(3)));
        assert!(decides(three, &[&[1, 2, 3], &[3, 4, 5]], &["m4"], Some(3)));
        // The first of three machines took itself for a majority, because it had been the only voter.
        assert!(!decides(&[&[1], &[1, 2, 3]], three, &[], Some(1)));
        // A metad that joined after this node went offline.
        assert!(decides(three, three, &["m9"], Some(3)));
    }
}
