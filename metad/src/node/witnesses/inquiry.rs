//! Asks the witnesses when a voter starts, and tells the owner what to do for as long as one objects.
//!
//! Witnesses can be late, as after a boot without the internet, so the node goes on without them after a short wait.
//! The leader hears them later ([`super::disks`], [`compare_peer`]), and then starts again as a node that never leads.

use super::position::{HistoryPosition, NodePosition, Relation, last_entry};
use super::went_back::{self, AskedPeer, Objection, WentBack};
use super::{Testimony, Witnesses};
use crate::log::storage::LogStore;
use crate::node::datadir::NodeFile;
use crate::node::peers::network::Network;
use crate::node::{Core, NodeError};
use crate::raft::{Raft, Vote};
use crate::state::kv::KvError;
use crate::state_machine::{StateMachine, StateMachineError};
use futures::future::join_all;
use qsfs_proto::api::{Backend, Intent, Role, Verdict};
use qsfs_proto::ca::CertificateAuthority;
use qsfs_proto::identity::Identity;
use qsfs_proto::internal::IN_MEMORY_LIFE;
use qsfs_shards::agent_client;
use qsfs_zdb::client::ClientError;
use qsfs_zstor::id::{BackendId, MetadId};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How long an agent or a node has to answer.
const ASK_DEADLINE: Duration = Duration::from_secs(2);
/// How long a voter waits for the disks of its own machine, whose agent starts beside it. A set-up starts its agent
/// only when there is a leader, and waits for that for 15 seconds.
const OWN_DISKS_WAIT: Duration = Duration::from_secs(10);
/// How long it waits for that agent once the agent accepts connections.
const OWN_AGENT_WAIT: Duration = Duration::from_secs(45);
const OWN_DISKS_PAUSE: Duration = Duration::from_millis(100);
/// Pause between two rounds of questions while a witness objects.
const OBJECTION_PAUSE: Duration = Duration::from_secs(2);

/// What has come of a question to an agent.
enum AgentAnswer {
    Absent,
    /// It has not answered in time, as while it opens its disks.
    Starting,
    /// It does not know the command, because it has an older version.
    NoWitness,
    /// The backends whose disks are there.
    Disks(BTreeSet<BackendId>),
}

impl AgentAnswer {
    /// Whether a voter that has waited for so long asks again for a disk of its own machine.
    fn is_awaited(&self, backend: &Backend, waited: Duration) -> bool {
        match self {
            Self::Absent => waited < OWN_DISKS_WAIT,
            Self::Starting => waited < OWN_AGENT_WAIT,
            Self::NoWitness => false,
            Self::Disks(present) => {
                let is_expected = backend.verdict < Verdict::Down;
                is_expected && !present.contains(&backend.id) && waited < OWN_DISKS_WAIT
            }
        }
    }
}

/// The task that asks the witnesses of one node.
pub(crate) struct Inquiry {
    raft: Raft,
    machine: StateMachine,
    log: LogStore,
    network: Network,
    node: NodeFile,
    dir: PathBuf,
    admin: Identity,
}

impl Inquiry {
    /// From this call on, a voter takes part in no election until [`Self::run`] has asked the witnesses.
    pub(crate) fn begin(
        core: &Core,
        (node, dir): (&NodeFile, &Path),
        authority: &CertificateAuthority,
    ) -> Result<Self, NodeError> {
        let inquiry = Self {
            raft: core.raft.clone(),
            machine: core.machine.clone(),
            log: core.log.clone(),
            network: core.network.clone(),
            node: node.clone(),
            dir: dir.to_owned(),
            admin: authority.issue_for(Role::Admin, "witnesses", IN_MEMORY_LIFE)?,
        };
        let witnesses = inquiry.witnesses();
        witnesses.set_key(&authority.key_pem().0);
        witnesses.metrics.get_or_init(|| core.raft.metrics());
        witnesses.heard.send_replace(Testimony {
            is_awaited: inquiry.voters().contains(&node.id.0),
            objection: WentBack::of(dir, node.id).map(|saved| saved.objection),
            finding: None,
        });
        Ok(inquiry)
    }

    /// Returns the error with which the node must end, if a witness objects after the node has begun to lead.
    pub(crate) async fn run(self) -> NodeError {
        match self.follow().await {
            Ok(advice) => NodeError::Raft(advice),
            Err(error) => error,
        }
    }

    async fn follow(&self) -> Result<String, NodeError> {
        let heard = &self.witnesses().heard;
        if heard.borrow().is_awaited {
            self.ask_at_start().await.map_err(unreadable)?;
            heard.send_modify(|heard| heard.is_awaited = false);
        }
        let mut changes = heard.subscribe();
        loop {
            let Some(objection) = self.witnesses().objection() else {
                WentBack::remove(&self.dir);
                drop(changes.wait_for(|heard| heard.objection.is_some()).await);
                if self.leads() {
                    return self.explain(&[]).await.map(Option::unwrap_or_default);
                }
                continue;
            };
            if objection.is_met_by(last_entry(&self.log)) {
                // The node has merely been off, or has got the lost entries back from a leader.
                heard.send_if_modified(|heard| {
                    heard.finding = None;
                    heard.objection.take_if(|now| *now == objection).is_some()
                });
                continue;
            }
            if objection.is_final && self.leads() {
                return self.explain(&[]).await.map(Option::unwrap_or_default);
            }
            self.ask_disks(&self.backends().map_err(unreadable)?)
                .await
                .map_err(unreadable)?;
            let peers = self.ask_peers().await.map_err(unreadable)?;
            self.explain(&peers).await?;
            sleep(OBJECTION_PAUSE).await;
        }
    }

    fn witnesses(&self) -> &Witnesses {
        &self.network.witnesses
    }

    fn leads(&self) -> bool {
        self.raft.metrics().borrow().current_leader == Some(self.node.id.0)
    }

    fn voters(&self) -> BTreeSet<u64> {
        let metrics = self.raft.metrics();
        metrics.borrow().membership_config.voter_ids().collect()
    }

    /// The hosted backends that are not retired.
    fn backends(&self) -> Result<Vec<Backend>, KvError> {
        let mut backends = self.machine.read(|state| state.backends())?;
        backends.retain(|backend| backend.address.tls && backend.intent != Intent::Retire);
        Ok(backends)
    }

    async fn ask_at_start(&self) -> Result<(), KvError> {
        let began = Instant::now();
        let mut awaited = self.backends()?;
        let (answers, peers) = tokio::join!(self.ask_disks(&awaited), self.ask_peers());
        peers?;
        let mut answers = answers?;
        loop {
            let answer_of = |backend: &Backend| answers.get(&backend.address.endpoint);
            awaited.retain(|backend| {
                let is_own =
                    (&backend.location, &backend.node) == (&self.node.location, &self.node.name);
                is_own
                    && answer_of(backend).is_some_and(|it| it.is_awaited(backend, began.elapsed()))
            });
            if awaited.is_empty() {
                return Ok(());
            }
            sleep(OWN_DISKS_PAUSE).await;
            answers = self.ask_disks(&awaited).await?;
        }
    }

    /// Asks the agents of these backends. Returns their answers by their addresses.
    async fn ask_disks(
        &self,
        backends: &[Backend],
    ) -> Result<BTreeMap<String, AgentAnswer>, KvError> {
        let agents = backends.iter().map(|one| (&one.address.endpoint, one));
        let ask = async |(endpoint, known): (&String, &Backend)| {
            let Ok(client) = agent_client(endpoint, &self.admin) else {
                return Ok((endpoint.clone(), AgentAnswer::Absent));
            };
            let answer = match timeout(ASK_DEADLINE, client.positions()).await {
                Ok(Ok(lines)) => {
                    let mut present = BTreeSet::new();
                    for (id, sealed) in parse_positions(&String::from_utf8_lossy(&lines)) {
                        present.insert(id);
                        self.hear_disk(
                            &Backend {
                                id,
                                ..known.clone()
                            },
                            sealed,
                        )?;
                    }
                    AgentAnswer::Disks(present)
                }
                Ok(Err(ClientError::Unreachable { .. })) => AgentAnswer::Absent,
                Ok(Err(ClientError::Timeout { .. })) | Err(_) => AgentAnswer::Starting,
                Ok(Err(_)) => AgentAnswer::NoWitness,
            };
            Ok((endpoint.clone(), answer))
        };
        let answers = join_all(BTreeMap::from_iter(agents).into_iter().map(ask)).await;
        answers.into_iter().collect()
    }

    fn hear_disk(&self, backend: &Backend, sealed: &str) -> Result<(), KvError> {
        let witnesses = self.witnesses();
        if let Some(stored) = witnesses.key.get().and_then(|key| key.open(sealed)) {
            let seen = stored.position;
            let relation = seen.relation_to_log(&self.machine, &self.log)?;
            let is_at_home = backend.location == self.node.location;
            // A later start elsewhere is that of a second cluster, between which the owner chooses.
            if relation == Relation::Lacking || (relation == Relation::LaterStart && is_at_home) {
                witnesses.object(Objection {
                    witness: super::disks::describe(backend),
                    seen,
                    is_final: relation == Relation::LaterStart,
                });
            }
        }
        Ok(())
    }

    /// Asks the other members. One that has started the cluster again is left to the watch for takeovers.
    async fn ask_peers(&self) -> Result<Vec<AskedPeer>, KvError> {
        let mut members = self.machine.read(|state| state.members())?;
        members.retain(|member| member.id != self.node.id);
        let voters = self.voters();
        let ask = async |member: crate::state::command::MemberRow| {
            let asked = self
                .network
                .request_position(member.id, &member.address, ASK_DEADLINE);
            AskedPeer {
                position: asked.await.ok().flatten(),
                votes: voters.contains(&member.id.0),
                member,
            }
        };
        let peers = join_all(members.into_iter().map(ask)).await;
        for peer in &peers {
            if let Some(NodePosition { applied, .. }) = peer.position
                && applied.relation_to_log(&self.machine, &self.log)? == Relation::Lacking
            {
                self.witnesses().object(Objection {
                    witness: format!("the metadata node {}", peer.member.name),
                    seen: applied,
                    is_final: false,
                });
            }
        }
        Ok(peers)
    }

    /// Shows and saves the objection, if it proves that the voters have gone back. Returns the advice.
    async fn explain(&self, peers: &[AskedPeer]) -> Result<Option<String>, NodeError> {
        let objection = self.witnesses().objection().filter(|objection| {
            !objection.is_met_by(last_entry(&self.log)) && went_back::is_proven(objection, peers)
        });
        let Some(objection) = objection else {
            return Ok(None);
        };
        let finding = went_back::finding((&self.node, &self.dir), &objection, peers);
        let saved = WentBack {
            node: self.node.id,
            objection,
            advice: finding.text.clone(),
            agents: endpoints(&self.backends().map_err(unreadable)?),
        };
        if self.witnesses().finding().as_ref() != Some(&finding) {
            tracing::error!("{}", finding.text);
            let dir = self.dir.clone();
            let written = tokio::task::spawn_blocking(move || saved.save(&dir)).await;
            written.map_err(|error| NodeError::Raft(error.to_string()))??;
        }
        let advice = finding.text.clone();
        let heard = &self.witnesses().heard;
        heard.send_modify(|heard| heard.finding = Some(finding));
        Ok(Some(advice))
    }
}

fn unreadable(error: KvError) -> NodeError {
    StateMachineError::from(error).into()
}

fn endpoints(backends: &[Backend]) -> Vec<String> {
    let all = backends.iter().map(|it| it.address.endpoint.clone());
    Vec::from_iter(BTreeSet::from_iter(all))
}

fn parse_positions(lines: &str) -> impl Iterator<Item = (BackendId, &str)> {
    lines.lines().filter_map(|line| {
        let (id, sealed) = line.split_once(' ')?;
        Some((BackendId(id.parse().ok()?), sealed))
    })
}

/// The leader sends a peer nothing for now.
#[derive(Debug, thiserror::Error)]
#[error("the history of the peer has not been compared with that of this node yet")]
pub(crate) struct NotCompared;

/// Lets the leader with this vote send entries to a peer. A sole voter first makes sure that it has all that the peer
/// has applied, because it may have repeated terms and indexes, and Raft would then mix the two histories.
pub(crate) async fn compare_peer(
    network: &Network,
    (machine, log): (&StateMachine, &LogStore),
    vote: &Vote,
    (peer, address): (MetadId, &str),
) -> Result<(), NotCompared> {
    let witnesses = &network.witnesses;
    if witnesses.is_compared(peer.0) {
        return Ok(());
    }
    if machine.raft_row().membership.voter_ids().count() == 1 && !witnesses.needs_other_votes() {
        let asked = network.request_position(peer, address, ASK_DEADLINE).await;
        if let Some(NodePosition { applied: seen, .. }) = asked.map_err(|_| NotCompared)? {
            let own = HistoryPosition::applied_by(machine).map_err(|_| NotCompared)?;
            // A new leader has not applied all that is committed, and a peer may apply an entry before its leader.
            let is_pending = own.index < seen.index && seen.is_reached_by(last_entry(log));
            if own.term != vote.leader_id().term || is_pending {
                return Err(NotCompared);
            }
            let relation = seen.relation_to_leader(machine, log);
            if relation.map_err(|_| NotCompared)? == Relation::Lacking {
                let member = machine.read(|state| state.member(peer)).ok().flatten();
                let name = member.map_or(peer.to_string(), |member| member.name.to_string());
                witnesses.object(Objection {
                    witness: format!("the metadata node {name}"),
                    seen,
                    is_final: true,
                });
                return Err(NotCompared);
            }
        }
    }
    witnesses.set_compared(peer.0, true);
    Ok(())
}
