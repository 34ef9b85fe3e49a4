#![expect(clippy::unwrap_used, reason = "tests")]
//! Three metads without TLS and join tokens, over loopback sockets. Each has its own runtime and environment: small
//! sizes, a disk that corrupts data or fails, or an older or newer program. Everything above that is as in a daemon.

#[path = "nodes/alone.rs"]
mod alone;
#[path = "nodes/bounded.rs"]
mod bounded;
#[path = "nodes/faulty.rs"]
mod faulty;
#[path = "nodes/installed.rs"]
mod installed;
#[path = "nodes/rotten.rs"]
mod rotten;
#[path = "nodes/shortened.rs"]
mod shortened;
#[path = "nodes/upgraded.rs"]
mod upgraded;

use async_trait::async_trait;
use faulty::{FaultyMedia, FaultyStores, Switch};
use qsfs_metad::NodeError;
use qsfs_metad::environment::{CommandSet, Environment, Sizes};
use qsfs_metad::log::segments::LogSize;
use qsfs_metad::node::simulated_node::{SimulatedNode, SimulatedNodeOptions};
use qsfs_metad::state::command::{Admission, Command, Genesis, MemberRow, Reply};
use qsfs_proto::api::{ClusterSettings, Mutation, Role};
use qsfs_proto::ca::CertificateAuthority;
use qsfs_proto::dial::{ByteStream, Dial};
use qsfs_proto::identity::PeerIdentity;
use qsfs_proto::server::{CallError, serve_known};
use qsfs_wait::until;
use qsfs_zstor::id::{ClusterId, MetadId};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

const CLUSTER: ClusterId = ClusterId::from_bytes([0xc5; 16]);
const DEADLINE: Duration = Duration::from_secs(60);
const DAY_MS: u64 = 86_400_000;

/// Sizes that a few dozen commits exceed.
const SMALL: Sizes = Sizes {
    segment_bytes: 16 << 10,
    snapshot_cost_min: 64 << 10,
    snapshot_cost_max: 256 << 10,
    kept: LogSize {
        entries: 8,
        bytes: 4 << 10,
    },
    applied_at_once: LogSize {
        entries: 8,
        bytes: 4 << 10,
    },
};

/// Connects and sends its id.
struct PlainDial(PeerIdentity);

#[async_trait]
impl Dial for PlainDial {
    async fn dial(&self, address: &str) -> io::Result<Box<dyn ByteStream>> {
        let mut stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let text = serde_json::to_vec(&(self.0.cluster, self.0.role, &self.0.subject))?;
        stream.write_u16(u16::try_from(text.len()).unwrap()).await?;
        stream.write_all(&text).await?;
        Ok(Box::new(stream))
    }
}

type Known = (Box<dyn ByteStream>, Option<PeerIdentity>);

async fn greeted(mut stream: TcpStream) -> io::Result<Known> {
    let length = stream.read_u16().await?;
    let mut text = vec![0; usize::from(length)];
    stream.read_exact(&mut text).await?;
    let (cluster, role, subject): (_, _, String) = serde_json::from_slice(&text)?;
    let peer = PeerIdentity::new(cluster, role, subject).map_err(io::Error::other)?;
    Ok((Box::new(stream), Some(peer)))
}

fn accept(listener: TcpListener) -> mpsc::Receiver<Known> {
    let (ready, connections) = mpsc::channel(16);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let ready = ready.clone();
            tokio::spawn(async move {
                if let Ok(connection) = greeted(stream).await {
                    drop(ready.send(connection).await);
                }
            });
        }
    });
    connections
}

fn identity(id: MetadId) -> PeerIdentity {
    PeerIdentity::new(CLUSTER, Role::Metad, id.to_string()).unwrap()
}

struct Node {
    id: MetadId,
    dir: PathBuf,
    address: String,
    sizes: Sizes,
    program: CommandSet,
    took_part: bool,
    /// Faults of its disk and of its rows; new ones with every start.
    switch: Switch,
    runtime: Option<Runtime>,
    simulated: Option<Arc<SimulatedNode>>,
}

impl Node {
    fn new(root: &Path, number: u64) -> Self {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        Self {
            id: MetadId(number),
            dir: root.join(format!("m{number}")),
            address: listener.local_addr().unwrap().to_string(),
            sizes: SMALL,
            program: CommandSet::default(),
            took_part: false,
            switch: Switch::default(),
            runtime: None,
            simulated: None,
        }
    }

    fn environment(&self) -> Environment {
        let real = Environment::real();
        Environment {
            media: Arc::new(FaultyMedia::over(real.media.clone(), &self.switch)),
            stores: Arc::new(FaultyStores::over(real.stores.clone(), &self.switch)),
            sizes: self.sizes,
            program: self.program,
            ..real
        }
    }

    /// Starts the node on its existing files.
    async fn start(&mut self) -> Result<(), NodeError> {
        assert!(self.runtime.is_none(), "it runs");
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        let options = SimulatedNodeOptions {
            ground: self.environment(),
            dir: self.dir.clone(),
            cluster: CLUSTER,
            id: self.id,
            took_part: self.took_part,
            dial: Arc::new(PlainDial(identity(self.id))),
            authority: CertificateAuthority::create(CLUSTER).unwrap(),
        };
        let me = identity(self.id);
        let address = self.address.clone();
        let started = runtime.spawn(async move {
            let simulated = Arc::new(SimulatedNode::start(options).await?);
            let deadline = Instant::now() + DEADLINE;
            let listener = loop {
                match TcpListener::bind(&address).await {
                    Ok(listener) => break listener,
                    Err(error) => assert!(Instant::now() < deadline, "{error}"),
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            };
            let service = simulated.service();
            let raft = simulated.transport();
            let connections = ReceiverStream::new(accept(listener));
            tokio::spawn(serve_known(
                connections,
                me,
                service,
                raft,
                CancellationToken::new(),
            ));
            Ok::<_, NodeError>(simulated)
        });
        let started = started.await.unwrap();
        self.runtime = Some(runtime);
        match started {
            Ok(simulated) => {
                self.simulated = Some(simulated);
                self.took_part = true;
                Ok(())
            }
            Err(error) => {
                self.kill();
                Err(error)
            }
        }
    }

    /// Drops everything of the node, as if it were killed.
    fn kill(&mut self) {
        self.simulated = None;
        if let Some(runtime) = self.runtime.take() {
            // A runtime must not be dropped inside another one.
            let dropper =
                std::thread::spawn(move || runtime.shutdown_timeout(Duration::from_secs(30)));
            dropper.join().unwrap();
        }
        self.switch = Switch::default();
    }

    fn node(&self) -> &SimulatedNode {
        self.simulated.as_ref().expect("it runs")
    }

    fn leads(&self) -> bool {
        self.simulated.as_ref().is_some_and(|simulated| {
            let metrics = simulated.consensus().raft().metrics();
            let metrics = metrics.borrow();
            metrics.running_state.is_ok()
                && metrics.current_leader == Some(self.id.0)
                && metrics.state == openraft::ServerState::Leader
        })
    }

    fn applied(&self) -> u64 {
        let row = self.node().machine().raft_row();
        row.applied.map_or(0, |id| id.index)
    }

    fn purged(&self) -> u64 {
        self.node().log().bounds().0.map_or(0, |id| id.index)
    }

    /// Hash of all rows, and the last applied entry.
    fn state(&self) -> (u64, blake3::Hash) {
        let copy = self.dir.join("copy");
        loop {
            if copy.exists() {
                std::fs::remove_file(&copy).unwrap();
            }
            let applied = self.applied();
            self.node().machine().copy_to(&copy).unwrap();
            // The copy may lack an entry that was applied meanwhile.
            if self.applied() == applied {
                return (applied, blake3::hash(&std::fs::read(&copy).unwrap()));
            }
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
    }
}

struct Nodes {
    nodes: Vec<Node>,
    tokens: u64,
    _root: tempfile::TempDir,
}

/// A change that adds a row.
fn add(number: u64) -> Command {
    let mut hash = [0xff; 32];
    hash[..8].copy_from_slice(&number.to_le_bytes());
    Command::Mutation(Mutation::CreateToken {
        hash,
        role: Role::Client,
        ttl_ms: DAY_MS,
    })
}

fn genesis(first: &Node) -> Genesis {
    Genesis {
        cluster: CLUSTER,
        ca_pem: "none".into(),
        settings: ClusterSettings::default(),
        member: MemberRow {
            id: first.id,
            name: "m1".parse().unwrap(),
            location: "loc1".parse().unwrap(),
            address: first.address.clone(),
            removed: false,
        },
        tokens: (1..=9).map(|n| ([n; 32], Role::Metad, DAY_MS)).collect(),
    }
}

impl Nodes {
    async fn start(count: u64, arrange: impl Fn(&mut Node)) -> Self {
        let root = tempfile::tempdir().unwrap();
        let mut first = Node::new(root.path(), 1);
        arrange(&mut first);
        first.start().await.unwrap();
        first.node().initialize(genesis(&first)).await.unwrap();
        let mut nodes = Self {
            nodes: vec![first],
            tokens: 0,
            _root: root,
        };
        for number in 2..=count {
            let mut node = Node::new(nodes._root.path(), number);
            arrange(&mut node);
            let token = u8::try_from(number).unwrap();
            let admit = Command::AdmitMetad(Admission {
                hash: [token; 32],
                csr: [token; 32],
                name: format!("m{number}").parse().unwrap(),
                location: format!("loc{number}").parse().unwrap(),
                address: node.address.clone(),
            });
            let Reply::Admitted(id) = nodes.insist(admit).await else {
                panic!("not admitted")
            };
            node.id = id;
            node.start().await.unwrap();
            nodes.nodes.push(node);
            until("one voter more", async || nodes.voters() == number).await;
        }
        nodes
    }

    fn voters(&self) -> u64 {
        let Some(leader) = self.nodes.iter().find(|node| node.leads()) else {
            return 0;
        };
        let metrics = leader.node().consensus().raft().metrics();
        let metrics = metrics.borrow();
        let membership = metrics.membership_config.membership();
        // During a change, majorities of both the old and the new voters are needed.
        let changes = membership.get_joint_config().len() > 1;
        let voters = u64::try_from(membership.voter_ids().count()).unwrap();
        if changes { 0 } else { voters }
    }

    async fn leader(&self) -> usize {
        until("nobody leads", async || self.nodes.iter().any(Node::leads)).await;
        self.nodes.iter().position(Node::leads).unwrap_or(0)
    }

    async fn propose(&self, command: Command) -> Result<Reply, CallError> {
        let leader = self.leader().await;
        let consensus = self.nodes[leader].node().consensus().clone();
        consensus.propose_internal(command).await
    }

    /// Raft metrics of every node, for failure messages.
    fn picture(&self) -> String {
        let of = |node: &Node| {
            let simulated = node.simulated.as_ref()?;
            let metrics = simulated.consensus().raft().metrics();
            let metrics = metrics.borrow();
            Some(format!("{:?}", *metrics))
        };
        let nodes = self.nodes.iter();
        let all = nodes.map(|node| of(node).unwrap_or_else(|| "it does not run".into()));
        all.collect::<Vec<_>>().join("\n")
    }

    /// Repeats a proposal until it succeeds; it may be refused while the leader changes.
    async fn insist(&self, command: Command) -> Reply {
        until("the command is applied", async || {
            let proposed = self.propose(command.clone()).await;
            proposed.map_err(|error| format!("{error:?}\n{}", self.picture()))
        })
        .await
    }

    /// Adds this many rows.
    async fn grow(&mut self, by: u64) {
        for _ in 0..by {
            self.tokens += 1;
            self.insist(add(self.tokens)).await;
        }
    }

    /// Waits until all nodes have applied the same entries, then checks that their states are equal.
    async fn agree(&self) {
        let leader = self.leader().await;
        let newest = self.nodes[leader].applied();
        until("a node stays behind", async || {
            self.nodes.iter().all(|node| node.applied() >= newest)
        })
        .await;
        let states = until("the nodes come to rest", async || {
            let states: Vec<_> = self.nodes.iter().map(Node::state).collect();
            // A leader may have written an entry of its own meanwhile.
            match states.iter().all(|(applied, _)| *applied == states[0].0) {
                true => Ok(states),
                false => Err(self.picture()),
            }
        })
        .await;
        assert!(states.iter().all(|(_, hash)| *hash == states[0].1));
    }
}
