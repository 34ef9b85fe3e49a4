//! The process of one home. As a daemon does, it starts again whenever it has stood down or has got a new id.

use super::{DroppingApplier, HomesBug, HomesWorld, PowerSwitch, name, work};
use crate::sim::host::{address, genesis};
use crate::sim::net::{self, PORT, SimDial};
use crate::sim::world::{CLUSTER, NodeHandles};
use qsfs_metad::NodeError;
use qsfs_metad::environment::Environment;
use qsfs_metad::internal::SimulatedHome;
use qsfs_metad::node::datadir::{DataDir, NodeFile};
use qsfs_metad::node::simulated_node::{SimulatedNode, SimulatedNodeOptions};
use qsfs_metad::state::command::{Admission, Command, Reply};
use qsfs_proto::api::Role;
use qsfs_proto::ca::CertificateAuthority;
use qsfs_proto::identity::PeerIdentity;
use qsfs_zstor::id::{LocationName, MetadId, NodeName};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use turmoil::net::TcpListener;

/// The time between a token and its use.
const JOIN_TIME: Duration = Duration::from_secs(2);
/// The same among three voters. A follower stands down seconds after its leader, and both should then have a token.
const CONTESTED_JOIN_TIME: Duration = Duration::from_secs(10);

pub(super) fn place(home: usize) -> (NodeName, LocationName) {
    let location = format!("loc{}", home + 1);
    (
        name(home).parse().expect("a name"),
        location.parse().expect("a name"),
    )
}

fn dir(generation: u32) -> PathBuf {
    format!("/metad-{generation}").into()
}

fn authority(homes: &HomesWorld) -> Result<CertificateAuthority, NodeError> {
    let (certificate, key) = &homes.world.authority;
    Ok(CertificateAuthority::from_pem(certificate, key)?)
}

pub(super) async fn run(homes: Arc<HomesWorld>, home: usize) -> turmoil::Result {
    let id = homes.world.nodes.lock()[home].id;
    if let Some(id) = id {
        match Box::pin(live(&homes, home, id)).await {
            Ok(()) | Err(NodeError::Removed { .. }) => {
                homes.switches.lock().push((home, PowerSwitch::On))
            }
            Err(NodeError::StaysOut(why)) => {
                homes.world.note(&name(home), format_args!("{why}"));
                homes.slots.lock()[home].stays_out = true;
            }
            Err(error) => {
                return Err(format!("recovery: {} has failed: {error}", name(home)).into());
            }
        }
    }
    std::future::pending().await
}

async fn live(homes: &Arc<HomesWorld>, home: usize, id: MetadId) -> Result<(), NodeError> {
    homes.slots.lock()[home].stays_out = false;
    let slot = homes.slots.lock()[home].clone();
    let address = address(&name(home));
    let me = PeerIdentity::new(CLUSTER, Role::Admin, format!("metad-{id}")).expect("a subject");
    let machine = SimulatedHome {
        marks: DataDir::lock(
            &homes
                .marks
                .path()
                .join(format!("{home}-{}", slot.generation)),
        )?,
        dir: dir(slot.generation),
        environment: Environment {
            applier: Arc::new(DroppingApplier {
                bug: homes.options.bug,
                takes_over: slot.takes_over,
            }),
            ..homes.world.environment(home)
        },
        node: NodeFile::new(CLUSTER, id, place(home), (address.clone(), address)),
        authority: authority(homes)?,
        admin: Arc::new(SimDial { me }),
    };
    let id = if slot.takes_over {
        machine.take_over(&dir(slot.generation + 1)).await?
    } else if machine.marks.is_renewing() {
        rejoin(homes, home, &machine, &slot.peers).await?
    } else {
        return serve(homes, home, &machine).await;
    };
    homes.world.note(&name(home), format_args!("is {id}"));
    homes.world.nodes.lock()[home].id = Some(id);
    homes.slots.lock()[home] = super::HomeSlot {
        generation: slot.generation + 1,
        ..Default::default()
    };
    Ok(())
}

async fn rejoin(
    homes: &HomesWorld,
    home: usize,
    machine: &SimulatedHome,
    peers: &[String],
) -> Result<MetadId, NodeError> {
    loop {
        let token = machine.get_token(peers.to_vec()).await;
        if let Err(refusal @ NodeError::StaysOut(_)) = token {
            return Err(refusal);
        }
        homes.world.note(
            &name(home),
            format_args!("returns: {:?}", token.as_ref().map(drop)),
        );
        sleep(if peers.len() > 1 {
            CONTESTED_JOIN_TIME
        } else {
            JOIN_TIME
        })
        .await;
        if let Ok(hash) = token
            && let Some(id) = admit(homes, home, hash).await
        {
            return Ok(id);
        }
    }
}

/// Offers the token to each leader. The call that joins needs TLS, so this proposes its command.
pub(super) async fn admit(homes: &HomesWorld, home: usize, hash: [u8; 32]) -> Option<MetadId> {
    let (name, location) = place(home);
    let admission = Admission {
        hash,
        csr: hash,
        address: address(name.as_str()),
        name,
        location,
    };
    for other in 0..homes.options.homes {
        let Some(leader) = homes.handles(other).filter(|node| node.consensus.leads()) else {
            continue;
        };
        let admitted = leader
            .consensus
            .propose_internal(Command::AdmitMetad(admission.clone()));
        if let Ok(Ok(Reply::Admitted(id))) = timeout(JOIN_TIME, admitted).await {
            return Some(id);
        }
    }
    None
}

async fn serve(
    homes: &Arc<HomesWorld>,
    home: usize,
    machine: &SimulatedHome,
) -> Result<(), NodeError> {
    let world = &homes.world;
    let id = machine.node.id;
    let me = world.identity_of(id);
    let took_part = !homes.slots.lock()[home].peers.is_empty();
    let options = SimulatedNodeOptions {
        ground: machine.environment.clone(),
        dir: machine.dir.clone(),
        cluster: CLUSTER,
        id,
        took_part,
        dial: Arc::new(SimDial { me: me.clone() }),
        authority: authority(homes)?,
    };
    let node = SimulatedNode::start(options).await?;
    if id == MetadId(1) && !took_part {
        node.initialize(genesis(world)).await?;
    }
    let watches = homes.options.bug != Some(HomesBug::NeverStandsDown);
    if watches {
        machine.check_at_start(&node).await?;
    }
    let handles = NodeHandles {
        consensus: node.consensus().clone(),
        machine: node.machine().clone(),
    };
    world.nodes.lock()[home].handles = Some(handles.clone());
    tokio::spawn(keep_peers(Arc::clone(homes), home, handles.clone()));
    tokio::spawn(work::run(Arc::clone(homes), home, handles));
    let listener = TcpListener::bind(("0.0.0.0", PORT))
        .await
        .expect("the port is free");
    let connections = ReceiverStream::new(net::accept(listener));
    let shutdown = CancellationToken::new();
    let serving = qsfs_proto::server::serve_known(
        connections,
        me,
        node.service(),
        node.transport(),
        shutdown,
    );
    tokio::select! {
        served = serving => Ok(served?),
        why = node.failed() => Err(NodeError::Raft(why)),
        lost = machine.until_taken_over(&node), if watches => Err(lost),
    }
}

async fn keep_peers(homes: Arc<HomesWorld>, home: usize, node: NodeHandles) {
    let mut metrics = node.consensus.raft().server_metrics();
    while metrics.changed().await.is_ok() {
        let now = metrics.borrow_and_update().clone();
        let peers = now
            .membership_config
            .nodes()
            .filter(|(id, _)| **id != now.id);
        homes.slots.lock()[home].peers = peers.map(|(_, peer)| peer.addr.clone()).collect();
    }
}
