//! Sessions with agents: reports come in, orders go out.

use super::leader_memory::{LeaderMemory, LeaderTerm, SessionHandle};
use crate::node::consensus::Consensus;
use crate::node::witnesses::disks::{self, Objected};
use crate::plan::free_space::is_short;
use crate::state::command::Command;
use crate::state::tombstones::Place;
use qsfs_proto::api::{AgentOrder, AgentReport, BackendFacts, Intent, MetadError, Verdict};
use qsfs_proto::server::{CallError, SESSION_QUEUE_MAX};
use qsfs_zstor::id::AgentId;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// Maximum number of deletions of one agent that are recorded concurrently.
const DELETIONS_MAX: usize = 256;

/// Queues an order for an agent. Returns false if the queue is full or the agent is not connected; the order is then
/// planned again.
pub(super) fn send(term: &LeaderTerm, agent: AgentId, order: AgentOrder) -> bool {
    let session = term.sessions.get(&agent);
    session.is_some_and(|session| session.orders.try_send(order).is_ok())
}

/// Sends an order to all agents. An agent with a full queue loses its session, because it must not miss the order; it
/// opens a new one.
pub(super) fn broadcast(term: &mut LeaderTerm, order: &AgentOrder) {
    term.sessions
        .retain(|_, session| session.orders.try_send(order.clone()).is_ok());
}

/// Opens a session for an agent and queues the current settings and backends.
pub(crate) fn open_session(
    consensus: &Consensus,
    memory: &Arc<LeaderMemory>,
    agent: AgentId,
    reports: mpsc::Receiver<AgentReport>,
) -> Result<mpsc::Receiver<AgentOrder>, CallError> {
    let (orders, queue) = mpsc::channel(SESSION_QUEUE_MAX);
    let now_ms = consensus.now_ms();
    let opened = memory.with_term(|term| {
        let first = [
            AgentOrder::Settings(term.index.settings().clone()),
            AgentOrder::Backends(term.index.backends().cloned().collect()),
        ];
        for order in first {
            if orders.try_send(order).is_err() {
                return None;
            }
        }
        let serial = term.next_serial();
        term.facts.session_began(agent, now_ms);
        term.witnesses
            .iter_mut()
            .for_each(|all| all.end_session(agent));
        // The agent may have brought a disk with shards that were reported as missing, so failed rebuilds may work now.
        term.facts.failed.clear();
        term.index.retry_blocked();
        term.sessions
            .insert(agent, SessionHandle { serial, orders });
        Some(serial)
    });
    let Some(Some(serial)) = opened else {
        return Err(CallError::NotLeader { leader: None });
    };
    memory.replan();
    tracing::info!(%agent, "agent session opened");
    tokio::spawn(handle_reports(
        consensus.clone(),
        Arc::clone(memory),
        (agent, serial),
        reports,
    ));
    Ok(queue)
}

async fn handle_reports(
    consensus: Consensus,
    memory: Arc<LeaderMemory>,
    (agent, serial): (AgentId, u64),
    mut reports: mpsc::Receiver<AgentReport>,
) {
    let mut deletions = JoinSet::new();
    while let Some(report) = reports.recv().await {
        let mine = memory.with_term(|term| is_current(term, agent, serial));
        if mine != Some(true) {
            return;
        }
        if !matches!(report, AgentReport::ShardDeleted { .. }) {
            handle_report(&consensus, &memory, agent, report).await;
            continue;
        }
        // Recording a deletion waits for Raft, so it runs in a task. Otherwise a heartbeat would wait behind it and be
        // older than it claims, and writers would count on space that is gone.
        while deletions.try_join_next().is_some() {}
        if deletions.len() >= DELETIONS_MAX {
            deletions.join_next().await;
        }
        let consensus = consensus.clone();
        let memory = Arc::clone(&memory);
        deletions.spawn(async move { handle_report(&consensus, &memory, agent, report).await });
    }
    memory.with_term(|term| {
        if is_current(term, agent, serial) {
            term.sessions.remove(&agent);
            term.facts.session_ended(agent);
            term.witnesses
                .iter_mut()
                .for_each(|all| all.end_session(agent));
        }
    });
    tracing::info!(%agent, "agent session ended");
    memory.replan();
}

fn is_current(term: &LeaderTerm, agent: AgentId, serial: u64) -> bool {
    let session = term.sessions.get(&agent);
    session.is_some_and(|session| session.serial == serial)
}

async fn handle_report(
    consensus: &Consensus,
    memory: &Arc<LeaderMemory>,
    agent: AgentId,
    report: AgentReport,
) {
    let now_ms = consensus.now_ms();
    match report {
        AgentReport::Heartbeat { facts, checks } => {
            let changed = memory.with_term(|term| {
                let reached = term.facts.record_address_checks(agent, checks);
                Ok(heartbeat(term, agent, facts, now_ms)? || reached)
            });
            match changed {
                Some(Ok(true)) => memory.replan(),
                Some(Err(Objected)) => memory.end_term(),
                Some(Ok(false)) | None => {}
            }
        }
        AgentReport::Reencoded { .. } => {
            // An answer that nobody waits for belongs to an attempt that was given up.
            memory.with_term(|term| term.reencoding.as_ref()?.try_send((agent, report)).ok());
        }
        AgentReport::RebuildDone {
            volume,
            datafile,
            shard,
            bytes,
            error,
        } => {
            match &error {
                None => tracing::debug!(%agent, %volume, %datafile, shard, "rebuild finished"),
                Some(error) => {
                    tracing::warn!(%agent, %volume, %datafile, shard, error, "a rebuild failed");
                }
            }
            memory.with_term(|term| {
                let running = term.facts.running.get(&(volume, datafile));
                let awaited = running.map(|job| (job.agent, job.shard) == (agent, shard));
                if let Some(job) = running.filter(|_| awaited == Some(true) && error.is_none()) {
                    term.index.note_rebuilt((volume, datafile), job.to);
                }
                // An agent that reports its traffic has counted these bytes already.
                if error.is_none() && term.repairs.fetched_bytes(agent).is_none() {
                    term.record_rebuild(bytes, now_ms);
                }
                let name = (volume, datafile);
                if awaited == Some(true)
                    && term
                        .rebalancer
                        .end_move(&mut term.facts, name, error.as_deref(), now_ms)
                {
                    return;
                }
                // The result may belong to an order that was given up or came from another leader, and not to the
                // running job.
                if awaited == Some(true) || awaited.is_none() && error.is_none() {
                    term.facts.rebuild_done(name, error, now_ms);
                }
            });
            memory.replan();
        }
        AgentReport::ShardDeleted {
            backend,
            volume,
            datafile,
            salt,
            shard,
        } => {
            let place = Place {
                backend,
                volume,
                datafile,
                salt,
                shard,
            };
            let own = memory.with_term(|term| {
                let backend = term.index.sites().backend(backend);
                backend.is_some_and(|backend| backend.agent == agent)
            });
            if own != Some(true) {
                tracing::warn!(
                    %agent, %backend, %volume, %datafile,
                    "an agent reported a deletion on a backend that it does not host"
                );
                return;
            }
            let told = consensus
                .propose_internal(Command::ShardDeleted(place))
                .await;
            if let Err(error) = told {
                tracing::warn!(
                    %agent, %backend, %volume, %datafile, shard, ?error,
                    "a deletion was not recorded; it will be ordered again"
                );
            }
            memory.with_term(|term| term.facts.deletion_done(&place, consensus.now_ms()));
            memory.replan();
        }
    }
}

/// Records the facts about the backends that the agent hosts, and ignores facts about other backends. Returns whether
/// the plan may change.
fn heartbeat(
    term: &mut LeaderTerm,
    agent: AgentId,
    facts: Vec<BackendFacts>,
    now_ms: u64,
) -> Result<bool, Objected> {
    let mut own: Vec<_> = facts
        .into_iter()
        .filter(|fact| {
            let backend = term.index.sites().backend(fact.backend);
            backend.is_some_and(|backend| backend.agent == agent)
        })
        .collect();
    let held_deletions = disks::hold_deletions(term);
    disks::hear(term, &mut own)?;
    let is_checked = held_deletions && !disks::hold_deletions(term);
    disks::send_orders(term, false);
    own.extend(unreported(term, agent, &own, now_ms));
    let not_up = own.iter().any(|fact| {
        let backend = term.index.sites().backend(fact.backend);
        fact.healthy && backend.is_some_and(|backend| backend.verdict != Verdict::Up)
    });
    // Deletions make room on backends that are short of space, and rebuilds may wait for that room.
    let mut short = false;
    let mut freed = false;
    for fact in &own {
        let old = term.facts.backends.get(&fact.backend);
        let old_bytes = old.map_or(0, |old| old.free_bytes);
        short |= old.is_some_and(|old| fact.overdrawn_bytes < old.overdrawn_bytes);
        if let Some(backend) = term.index.sites().backend(fact.backend)
            && fact.free_bytes != old_bytes
        {
            short |= is_short(backend, fact);
            freed |= old.is_some_and(|old| is_short(backend, old)) && fact.free_bytes > old_bytes;
        }
    }
    let changed = term.facts.heartbeat(agent, own, now_ms);
    if changed || freed {
        term.index.retry_blocked();
    }
    let witnesses = term.witnesses.as_ref();
    let needs_term_id = witnesses.is_some_and(|all| matches!(all.missing_term_id(), Ok(Some(_))));
    Ok(changed || not_up || short || freed || needs_term_id || is_checked)
}

/// Returns facts for the backends that an agent has left out of its heartbeat, as after it has joined again with only
/// some of its disks. Without such facts, these backends would keep their verdicts for as long as the agent runs.
fn unreported(
    term: &LeaderTerm,
    agent: AgentId,
    reported: &[BackendFacts],
    now_ms: u64,
) -> Vec<BackendFacts> {
    let patience_ms = term.index.settings().down_after_ms;
    let missing = term.index.backends().filter(|backend| {
        // A backend is registered shortly before its agent opens it.
        let is_new = backend.verdict == Verdict::Up
            && !term.facts.backends.contains_key(&backend.id)
            && now_ms < backend.verdict_since_ms.saturating_add(patience_ms);
        backend.agent == agent
            && backend.intent != Intent::Retire
            && !is_new
            && !reported.iter().any(|facts| facts.backend == backend.id)
    });
    let facts = missing.map(|backend| BackendFacts {
        backend: backend.id,
        problem: "its agent was not given this disk; run `qsfs backend attach DIR=SIZE --apply` on the machine that \
                  has the disk"
            .to_owned(),
        ..BackendFacts::default()
    });
    facts.collect()
}

/// Returns the newest facts about all backends, with their current age and the bytes that wait for deletion.
pub(crate) fn backend_facts(term: &LeaderTerm, now_ms: u64) -> Vec<BackendFacts> {
    let aged = |facts: &BackendFacts| {
        let said_ms = facts.age_ms?;
        let heard_ms = term
            .facts
            .heard_ms(term.index.sites().backend(facts.backend)?.agent);
        Some(said_ms.saturating_add(now_ms.saturating_sub(heard_ms)))
    };
    let all = term.facts.backends.values();
    all.map(|facts| BackendFacts {
        age_ms: aged(facts),
        // Space that an agent keeps for its delay does not return while a writer waits for it.
        deleting_bytes: match facts.delete_delay_ms {
            0 => term.deleting.on(facts.backend),
            _ => 0,
        },
        names_reserve_bytes: term
            .index
            .sites()
            .backend(facts.backend)
            .map_or(0, |backend| term.index.names_reserve_bytes(backend)),
        // Only the status needs these names, and mounts ask often.
        disks: match term.index.sites().disk_of(facts.backend) {
            own if own == facts.backend => Vec::new(),
            other => vec![other.0.to_string()],
        },
        path: String::new(),
        model: String::new(),
        serial: String::new(),
        place: String::new(),
        absent_tails: None,
        disk_condition: None,
        ..facts.clone()
    })
    .collect()
}

/// Starts a scrub of one backend or of all.
pub(crate) fn start_scrub(
    memory: &LeaderMemory,
    backend: Option<qsfs_zstor::id::BackendId>,
) -> Result<(), CallError> {
    let ordered = memory.with_term(|term| {
        let targets: Vec<_> = term
            .index
            .backends()
            .filter(|b| backend.is_none_or(|id| id == b.id))
            .map(|b| (b.agent, b.id, b.intent))
            .collect();
        if targets.is_empty() {
            let which = backend.map_or("any backend".into(), |id| format!("backend {id}"));
            return Err(CallError::from(MetadError::NotFound(which)));
        }
        let mut silent = Vec::new();
        for (agent, id, intent) in targets {
            if intent != Intent::Retire && !send(term, agent, AgentOrder::Scrub { backend: id }) {
                silent.push(id.to_string());
            }
        }
        if silent.is_empty() {
            return Ok(());
        }
        let text = format!(
            "the agents of backends {} are not connected; the scrub of the others has started",
            silent.join(", ")
        );
        Err(MetadError::Invalid(text).into())
    });
    ordered.unwrap_or(Err(CallError::NotLeader { leader: None }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::index::Index;
    use qsfs_metad_state::testing::MemoryCluster;
    use qsfs_zstor::id::BackendId;

    /// The backend stayed up for as long as its agent ran, so its shards were never rebuilt.
    #[test]
    fn a_backend_that_its_agent_leaves_out_is_unhealthy_unless_it_is_new() {
        let twin = MemoryCluster::new();
        let index = Index::build(&twin.state()).expect("a state");
        let mut term = LeaderTerm::new(index, twin.now_ms);
        let mut health_at = |now_ms| {
            let first = BackendFacts {
                backend: BackendId(1),
                healthy: true,
                ..BackendFacts::default()
            };
            heartbeat(&mut term, AgentId(1), vec![first], now_ms).expect("no witness");
            let all = term.facts.backends.values();
            all.map(|facts| facts.healthy).collect::<Vec<_>>()
        };
        assert_eq!(health_at(twin.now_ms + 1), [true]);
        assert_eq!(health_at(twin.now_ms + 60_000), [true, false]);
    }

    #[test]
    fn facts_grow_old_from_when_they_were_found() {
        let twin = MemoryCluster::new();
        let index = Index::build(&twin.state()).expect("a state");
        let mut term = LeaderTerm::new(index, 10_000);
        let found = |backend: u64, age_ms| BackendFacts {
            backend: BackendId(backend),
            healthy: true,
            age_ms,
            ..BackendFacts::default()
        };
        // Backends 1 and 2 belong to agent 1, 3 and 4 to agent 2, which runs an older program.
        heartbeat(
            &mut term,
            AgentId(1),
            vec![found(1, Some(30)), found(2, Some(0))],
            10_100,
        )
        .expect("no witness");
        heartbeat(&mut term, AgentId(2), vec![found(3, None)], 10_200).expect("no witness");
        let ages = |term: &LeaderTerm, now_ms| {
            let facts = backend_facts(term, now_ms).into_iter();
            facts
                .map(|facts| (facts.backend.0, facts.age_ms))
                .collect::<Vec<_>>()
        };
        assert_eq!(
            ages(&term, 10_100),
            [(1, Some(30)), (2, Some(0)), (3, None)]
        );
        assert_eq!(
            ages(&term, 12_100),
            [(1, Some(2_030)), (2, Some(2_000)), (3, None)]
        );
        heartbeat(&mut term, AgentId(1), vec![found(1, Some(5))], 12_100).expect("no witness");
        assert_eq!(ages(&term, 12_100)[0], (1, Some(5)));
    }
}
