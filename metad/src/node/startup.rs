//! Opens the log and the state of a data directory and starts Raft on them.

mod sole_voter;

use super::NodeError;
use super::datadir::{DataDir, NodeFile};
use super::membership::rejoin;
use super::peers::network::{Network, Outbound, Transport};
use crate::environment::{self, Environment};
use crate::log::LogError;
use crate::log::apply_after_sync::ApplyAfterSync;
use crate::log::storage::LogStore;
use crate::raft::Raft;
use crate::state_machine::{StateMachine, StateMachineError};
use qsfs_proto::ca::CertificateAuthority;
use qsfs_proto::identity::{Identity, LiveIdentity};
use qsfs_zstor::id::{ClusterId, MetadId};
use std::path::{Path, PathBuf};
use tokio_util::sync::CancellationToken;

/// The open log and state of a data directory, with Raft running on them.
pub(crate) struct Core {
    pub(crate) raft: Raft,
    pub(crate) machine: StateMachine,
    pub(crate) network: Network,
    pub(crate) log: LogStore,
}

/// A sole voter repairs one damaged file after the other, and has no more than this many that it can repair.
const REPAIRS_MAX: usize = 4;

/// Opens the data directory. If its log or state is damaged beyond repair, the node first rejoins the cluster as a new
/// member.
pub(super) async fn open_or_rejoin(
    dir: &DataDir,
    node: NodeFile,
    identity: Identity,
    authority: &CertificateAuthority,
    given: &[String],
    shutdown: &CancellationToken,
) -> Result<(NodeFile, LiveIdentity, Core), NodeError> {
    if !dir.is_renewing() {
        let identity = LiveIdentity::new(identity);
        match start_or_repair(dir, &node, &identity).await {
            Ok(core) => return Ok((node, identity, core)),
            Err(error) if rejoin::is_damage(&error) => {
                tracing::error!(
                    metad = %node.id, %error,
                    "the log or state is damaged; this metad rejoins the cluster. If it was the only voter of two \
                     homes, run `qsfs takeover --apply` at the other home"
                );
                dir.begin_renewal(&error.to_string())?;
            }
            Err(error) => return Err(error),
        }
    }
    let (node, identity) = rejoin::rejoin(dir, &node, authority, given, shutdown).await?;
    let identity = LiveIdentity::new(identity);
    let core = start(dir, &node, &identity).await?;
    Ok((node, identity, core))
}

/// Starts Raft. If that fails because of damage that a sole voter can repair, repairs it and tries again.
async fn start_or_repair(
    dir: &DataDir,
    node: &NodeFile,
    identity: &LiveIdentity,
) -> Result<Core, NodeError> {
    for _ in 0..REPAIRS_MAX {
        let error = match start(dir, node, identity).await {
            Err(error) if rejoin::is_damage(&error) => error,
            started => return started,
        };
        let path = dir.path().to_owned();
        let id = node.id;
        let repairing = tokio::task::spawn_blocking(move || {
            match sole_voter::repair(&Environment::real(), &path, id, &error) {
                Ok(true) => Ok(()),
                // A full disk, for one, is no reason to give the node up.
                Err(other) if !rejoin::is_damage(&other) => Err(other),
                Ok(false) | Err(_) => Err(error),
            }
        });
        let repaired = repairing.await;
        repaired.map_err(|error| NodeError::Raft(error.to_string()))??;
    }
    start(dir, node, identity).await
}

/// Keeps the addresses of this node and its peers on disk, so that it can rejoin them if its log and state are damaged.
pub(super) async fn store_peers(raft: Raft, path: PathBuf, own: u64) {
    let mut metrics = raft.server_metrics();
    let mut kept = (Vec::new(), None);
    loop {
        let members = metrics.borrow_and_update().membership_config.clone();
        let peers = members.nodes().filter(|(id, _)| **id != own);
        let peers: Vec<String> = peers.map(|(_, node)| node.addr.clone()).collect();
        let address = members
            .membership()
            .get_node(&own)
            .map(|node| node.addr.clone());
        let addresses = (peers.clone(), address.clone());
        if addresses != kept {
            let path = path.clone();
            let peers_changed = peers != kept.0;
            let written = tokio::task::spawn_blocking(move || {
                if peers_changed {
                    DataDir::keep_peers(&path, &peers)?;
                }
                DataDir::set_addresses(&path, None, address)
            });
            match written.await {
                Ok(Ok(())) => kept = addresses,
                Ok(Err(error)) => tracing::warn!(%error, "cannot store the addresses of the peers"),
                Err(_) => return,
            }
        }
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// Opens log and state and starts Raft.
pub(crate) async fn start(
    dir: &DataDir,
    node: &NodeFile,
    identity: impl Into<LiveIdentity>,
) -> Result<Core, NodeError> {
    let environment = Environment::real();
    let took_part = dir.took_part()?;
    let network = Network::new(Transport::Tls(identity.into()), node.id);
    let core = start_with(
        &environment,
        dir.path(),
        (node.cluster, node.id),
        took_part,
        network,
    )
    .await?;
    let log = core.log.clone();
    let kept = environment::run_blocking(&environment.work, move || log.keep_parity()).await;
    kept.map_err(|error| NodeError::Raft(error.to_string()))?;
    Ok(core)
}

/// [`start`] with a given environment and network, as simulations need it.
pub(crate) async fn start_with(
    environment: &Environment,
    dir: &Path,
    (cluster, id): (ClusterId, MetadId),
    took_part: bool,
    network: Network,
) -> Result<Core, NodeError> {
    let standing = environment.clone();
    let path = dir.to_owned();
    let opening = move || open(&standing, &path, cluster, took_part);
    let opened = environment::run_blocking(&environment.work, opening).await;
    let (log, machine) = opened.map_err(|error| NodeError::Raft(error.to_string()))??;
    let log = log.with_node_id(id.0);
    log.spawn_durable_end_task();
    let raft = Raft::new(
        id.0,
        super::peers::heartbeat_timer::raft_config(),
        Outbound::new(network.clone(), log.clone(), machine.clone()),
        log.clone(),
        ApplyAfterSync::new(machine.clone(), log.clone()),
    )
    .await
    .map_err(|error| NodeError::Raft(error.to_string()))?;
    Ok(Core {
        raft,
        machine,
        network,
        log,
    })
}

/// Opens the log and state of a stopped node. An incomplete log is returned with its error: such a node must not vote,
/// but its data may be all that is left. A damaged log ends before the first lost entry that the state lacks.
pub(crate) fn open_stopped(
    path: &Path,
    cluster: ClusterId,
) -> Result<(LogStore, StateMachine, Option<LogError>), NodeError> {
    let mut short = None;
    let mut note = |error| {
        short.get_or_insert(error);
        Ok(())
    };
    let environment = Environment::real();
    let (log, machine) = match open_with(&environment, path, cluster, true, &mut note) {
        Err(NodeError::Log(error)) if error.is_damage() => {
            let machine = StateMachine::open_on(&environment, path)?;
            let applied = machine.raft_row().applied;
            let log = LogStore::open_after(&environment, &path.join("log"), applied, &mut note)?;
            log.check_complete().or_else(&mut note)?;
            log.check_vote(true).or_else(&mut note)?;
            check_cluster(path, cluster, &log, &machine)?;
            machine.catch_up(log.bounds().0)?;
            if log.bounds().0.is_none() && log.genesis()?.is_none() {
                // Not even the creation of the cluster is left.
                return Err(error.into());
            }
            (log, machine)
        }
        opened => opened?,
    };
    Ok((log, machine, short))
}

/// Opens the log and state of a node that will never vote with them again, so the end of the log may be missing.
pub(crate) fn open_given_up(
    environment: &Environment,
    path: &Path,
    cluster: ClusterId,
) -> Result<(LogStore, StateMachine), NodeError> {
    open_with(environment, path, cluster, false, &mut |_| Ok(()))
}

fn open(
    environment: &Environment,
    path: &Path,
    cluster: ClusterId,
    took_part: bool,
) -> Result<(LogStore, StateMachine), NodeError> {
    open_with(environment, path, cluster, took_part, &mut Err)
}

/// Opens log and state. If the log has lost its end, the callback `short` gets the error and decides whether it is
/// fatal.
fn open_with(
    environment: &Environment,
    path: &Path,
    cluster: ClusterId,
    took_part: bool,
    short: &mut dyn FnMut(LogError) -> Result<(), LogError>,
) -> Result<(LogStore, StateMachine), NodeError> {
    let log = LogStore::open(environment, &path.join("log"))?;
    log.check_complete().or_else(&mut *short)?;
    log.check_vote(took_part)?;
    let machine = StateMachine::open_on(environment, path)?;
    check_cluster(path, cluster, &log, &machine)?;
    machine.catch_up(log.bounds().0)?;
    if let Some(applied) = machine.raft_row().applied {
        // Entries that came with a snapshot were never in this log.
        if !machine.is_covered_by_snapshot()? {
            log.check_covers(applied).or_else(&mut *short)?;
        }
        log.discard_conflicting(applied)?;
    }
    log.restore_commit_index(
        machine.raft_row().applied,
        environment.sizes.applied_at_once,
    );
    Ok((log, machine))
}

fn check_cluster(
    path: &Path,
    cluster: ClusterId,
    log: &LogStore,
    machine: &StateMachine,
) -> Result<(), NodeError> {
    let found = machine.read(|state| state.cluster());
    let found = found
        .map_err(StateMachineError::from)?
        .map(|found| found.id);
    // Rows that were not flushed yet are replayed from the log, so the log must be of this cluster too.
    for found in [found, log.genesis()?].into_iter().flatten() {
        if found != cluster {
            return Err(NodeError::OtherCluster {
                path: path.to_owned(),
                found,
                expected: cluster,
            });
        }
    }
    Ok(())
}
