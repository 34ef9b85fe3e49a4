//! Checks that this machine reaches the port of every node, and finds out why not.
//!
//! A probe is a TLS handshake that fills a packet in each direction. If it stalls, it is repeated with smaller packets.
//! When those pass, the path has an *MTU hole*: it drops large packets without telling the sender.

use futures::future::{join_all, select_ok};
use futures::{StreamExt as _, stream};
use qsfs_admin::connection::ClusterConnection;
use qsfs_proto::api::{Intent, Member};
use qsfs_proto::dial::reach_agent;
use qsfs_proto::internal::probe_clock;
use qsfs_proto::tls::{AGENT_SERVER_NAME, METAD_SERVER_NAME};
use qsfs_zstor::id::LocationName;
use rustls::ClientConfig;
use socket2::SockRef;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpSocket, TcpStream, lookup_host};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_rustls::TlsConnector;

/// This time limit allows for a round trip of 600 ms and several lost packets.
const CONNECT_DEADLINE: Duration = Duration::from_secs(10);
const CONNECTS_AT_ONCE: usize = 64;
/// A request to one node has a short time limit, which one lost packet on a distant link can exceed.
const REQUEST_ATTEMPTS: usize = 4;
/// The sizes of IP packets that are tried after a stall, the largest first.
const SMALLER_PACKETS_BYTES: [u32; 5] = [1_500, 1_400, 1_280, 1_200, 576];
/// The first message of a probe fills a packet of up to this size, which is that of a jumbo frame.
const PADDING_BYTES_MAX: u32 = 9_000;
/// The padding consists of names of protocols, each of this length.
const PADDING_NAME_BYTES: u32 = 250;

/// Why a port does not answer, and what to do about it.
#[derive(Debug, thiserror::Error)]
enum PortFault {
    #[error("the name has no address ({0}); check the name and DNS")]
    Unresolved(io::Error),
    #[error(
        "there is no route ({0}); start that machine, or the network or overlay that leads to it"
    )]
    NoRoute(io::Error),
    #[error("the port is refused, so the machine is up; start the service, or check its --listen")]
    Refused,
    #[error(
        "the port is silent; start that machine or its overlay, or open the port in firewalls and forward it in routers"
    )]
    Silent,
    #[error(
        "the path has an MTU hole: packets of {passing_bytes} bytes pass, but full ones vanish; set the MTU of the \
         overlay or interface to {passing_bytes}"
    )]
    MtuHole { passing_bytes: u32 },
    #[error(
        "the port accepts connections but completes no handshake; restart the service if it hangs, or check what else \
         has that port"
    )]
    Stalled,
}

/// Probes the ports of one kind of node.
#[derive(Clone, Copy)]
struct PortProber<'a> {
    tls: &'a ClientConfig,
    server_name: &'static str,
}

impl PortProber<'_> {
    /// Succeeds if any address of `host:port` completes a handshake.
    async fn diagnose(self, address: &str) -> Result<(), PortFault> {
        let targets = lookup_host(address).await.map_err(PortFault::Unresolved)?;
        let probes: Vec<_> = targets
            .map(|target| Box::pin(self.diagnose_target(target)))
            .collect();
        if probes.is_empty() {
            return Err(PortFault::Unresolved(ErrorKind::NotFound.into()));
        }
        select_ok(probes).await.map(drop)
    }

    async fn diagnose_target(self, target: SocketAddr) -> Result<(), PortFault> {
        match self.probe(target, None).await {
            Err(PortFault::Stalled) => {}
            outcome => return outcome,
        }
        // Full packets get a second try at the same time, so that a short outage is not taken for a hole.
        let smaller = SMALLER_PACKETS_BYTES.map(|bytes| self.probe(target, Some(bytes)));
        let (full, smaller) = tokio::join!(self.probe(target, None), join_all(smaller));
        let mut outcomes = SMALLER_PACKETS_BYTES.into_iter().zip(smaller);
        match outcomes.find(|(_, outcome)| outcome.is_ok()) {
            Some((passing_bytes, _)) if full.is_err() => Err(PortFault::MtuHole { passing_bytes }),
            _ => full,
        }
    }

    /// Connects and shakes hands, with IP packets of at most `packet_bytes` in both directions.
    async fn probe(self, target: SocketAddr, packet_bytes: Option<u32>) -> Result<(), PortFault> {
        let deadline = Instant::now() + CONNECT_DEADLINE;
        let connected = timeout_at(deadline, connect(target, packet_bytes)).await;
        let connected = connected.map_err(|_| PortFault::Silent)?;
        let stream = connected.map_err(|error| match error.kind() {
            ErrorKind::ConnectionRefused => PortFault::Refused,
            ErrorKind::TimedOut => PortFault::Silent,
            _ => PortFault::NoRoute(error),
        })?;
        match timeout_at(deadline, self.shake_hands(stream)).await {
            Ok(Ok(())) => Ok(()),
            // The peer has answered, and TLS objects. The check of the node itself reports that.
            Ok(Err(error)) if error.kind() == ErrorKind::InvalidData => Ok(()),
            Ok(Err(_)) | Err(_) => Err(PortFault::Stalled),
        }
    }

    /// The server's key share and certificate fill a packet anyway. The client's first message is padded with protocols
    /// that the server does not know and therefore ignores.
    async fn shake_hands(self, stream: TcpStream) -> io::Result<()> {
        let padding_bytes = SockRef::from(&stream).tcp_mss()?.min(PADDING_BYTES_MAX);
        let names = (0..padding_bytes.div_ceil(PADDING_NAME_BYTES))
            .map(|number| format!("{number:0width$}", width = PADDING_NAME_BYTES as usize));
        let mut config = self.tls.clone();
        config.alpn_protocols = names.map(String::into_bytes).collect();
        // A metadata node insists on this protocol.
        config.alpn_protocols.push(b"h2".to_vec());
        // A resumed session has no certificate, so the server's answer would be short.
        config.resumption = rustls::client::Resumption::disabled();
        let name = self.server_name.try_into().map_err(io::Error::other)?;
        let connector = TlsConnector::from(Arc::new(config));
        connector.connect(name, stream).await.map(drop)
    }
}

async fn connect(target: SocketAddr, packet_bytes: Option<u32>) -> io::Result<TcpStream> {
    let (socket, header_bytes) = match target {
        SocketAddr::V4(_) => (TcpSocket::new_v4()?, 40),
        SocketAddr::V6(_) => (TcpSocket::new_v6()?, 60),
    };
    if let Some(packet_bytes) = packet_bytes {
        // The peer learns this size when the connection opens, and keeps to it as well.
        SockRef::from(&socket).set_tcp_mss(packet_bytes - header_bytes)?;
    }
    socket.connect(target).await
}

/// What this machine can reach.
pub(super) struct ReachedNodes {
    /// A problem for each node that does not answer.
    pub(super) problems: Vec<String>,
    /// For each location, the address of an agent that answers. It is an error if the nodes cannot be listed.
    pub(super) agents: anyhow::Result<BTreeMap<LocationName, String>>,
}

/// Tries all nodes. If the cluster does not list them, it tries the metadata nodes of the cluster file.
pub(super) async fn reach_nodes(
    connection: &ClusterConnection,
    tls: &Arc<ClientConfig>,
) -> ReachedNodes {
    let prober = PortProber {
        tls,
        server_name: METAD_SERVER_NAME,
    };
    match tokio::try_join!(
        unreachable_metads(connection, prober),
        reach_agents(connection, tls)
    ) {
        Ok((metad_problems, (agent_problems, answering))) => ReachedNodes {
            problems: [metad_problems, agent_problems].concat(),
            agents: Ok(answering),
        },
        Err(error) => {
            let known = connection.context().known_addresses();
            let known =
                qsfs_proto::internal::given_first(connection.context().given_addresses(), &known);
            let tried = known.iter().map(async |address| {
                let fault = prober.diagnose(address).await.err()?;
                Some(format!("metad does not answer at {address}: {fault}"))
            });
            ReachedNodes {
                problems: join_all(tried).await.into_iter().flatten().collect(),
                agents: Err(error),
            }
        }
    }
}

async fn unreachable_metads(
    connection: &ClusterConnection,
    prober: PortProber<'_>,
) -> anyhow::Result<Vec<String>> {
    // Stale reads also work without a majority.
    let members = connection.client().stale().members().await?;
    let probes = members
        .iter()
        .map(|member| prober.diagnose(&member.address));
    let (silent, ports) = tokio::join!(silent_members(connection, &members), join_all(probes));
    let silent = &silent;
    let problems = members.iter().zip(ports).map(async |(member, port)| {
        let reason = match port {
            Err(fault) => fault.to_string(),
            Ok(()) if silent.iter().any(|other| other.address == member.address) => {
                match probe_clock(&member.address, prober.server_name, prober.tls).await {
                    Some(fault) => format!("its clock {fault}; check `date` there"),
                    None => "the port is open, but a request has failed; see the log of that node"
                        .to_owned(),
                }
            }
            Ok(()) => return None,
        };
        Some(format!(
            "metad {} does not answer at {}: {reason}",
            member.name, member.address
        ))
    });
    Ok(join_all(problems).await.into_iter().flatten().collect())
}

/// Returns the members that answer none of several requests.
async fn silent_members(connection: &ClusterConnection, members: &[Member]) -> Vec<Member> {
    let mut silent = members.to_vec();
    for _ in 0..REQUEST_ATTEMPTS {
        let unanswered = connection.unreachable_members(&silent).await;
        silent = unanswered.into_iter().cloned().collect();
    }
    silent
}

/// Returns a problem for each agent that does not answer, and for each location the address of an agent that does.
async fn reach_agents(
    connection: &ClusterConnection,
    tls: &Arc<ClientConfig>,
) -> anyhow::Result<(Vec<String>, BTreeMap<LocationName, String>)> {
    let prober = PortProber {
        tls,
        server_name: AGENT_SERVER_NAME,
    };
    let backends = connection.client().stale().backends().await?.into_iter();
    let agents: BTreeMap<_, _> = backends
        .filter(|backend| backend.address.tls && backend.intent != Intent::Retire)
        .map(|backend| ((backend.location, backend.node), backend.address.endpoint))
        .collect();
    let tried = stream::iter(agents).map(async |(place, address)| {
        let reached = timeout(CONNECT_DEADLINE, reach_agent(&address, tls, &place));
        let (port, reached) = tokio::join!(prober.diagnose(&address), reached);
        let reason = match (port, reached.unwrap_or_else(|elapsed| Err(elapsed.into()))) {
            (Err(fault), _) => Some(fault.to_string()),
            (Ok(()), Err(error)) => Some(format!(
                "{error}; check the address and the log of that agent"
            )),
            (Ok(()), Ok(())) => None,
        };
        (place, address, reason)
    });
    let mut tried = std::pin::pin!(tried.buffered(CONNECTS_AT_ONCE));
    let mut problems = Vec::new();
    let mut answering = BTreeMap::new();
    while let Some(((location, node), address, reason)) = tried.next().await {
        match reason {
            None => {
                answering.entry(location).or_insert(address);
            }
            Some(reason) => problems.push(format!(
                "agent {location}/{node} does not answer at {address}: {reason}"
            )),
        }
    }
    Ok((problems, answering))
}
