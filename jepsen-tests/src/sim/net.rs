//! Simulated connections without TLS: the client sends its identity in a first message, and the server trusts
//! it. Identities, roles and permissions are those of a real cluster; only the proof is missing.

use super::world::SimWorld;
use async_trait::async_trait;
use bytes::Bytes;
use qsfs_proto::dial::{ByteStream, Dial};
use qsfs_proto::identity::PeerIdentity;
use qsfs_proto::raft::RaftRpc;
use qsfs_proto::server::RaftTransport;
use qsfs_zstor::id::MetadId;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use turmoil::net::{TcpListener, TcpStream};

#[doc(hidden)]
pub use crate::compat::sim_net::*;

/// Port on which every node listens.
pub const PORT: u16 = 7400;
/// Maximum size of the first message.
const NAME_BYTES_MAX: usize = 512;

/// Connects with an identity.
pub struct SimDial {
    /// Identity to send.
    pub me: PeerIdentity,
}

#[async_trait]
impl Dial for SimDial {
    async fn dial(&self, address: &str) -> io::Result<Box<dyn ByteStream>> {
        let mut stream = TcpStream::connect(address).await?;
        let text = serde_json::to_vec(&(self.me.cluster, self.me.role, &self.me.subject))?;
        let length = u16::try_from(text.len()).map_err(io::Error::other)?;
        stream.write_all(&length.to_le_bytes()).await?;
        stream.write_all(&text).await?;
        Ok(Box::new(stream))
    }
}

async fn read_identity(
    mut stream: TcpStream,
) -> io::Result<(Box<dyn ByteStream>, Option<PeerIdentity>)> {
    let mut length = [0; 2];
    stream.read_exact(&mut length).await?;
    let length = usize::from(u16::from_le_bytes(length));
    if length > NAME_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut text = vec![0; length];
    stream.read_exact(&mut text).await?;
    let (cluster, role, subject): (_, _, String) = serde_json::from_slice(&text)?;
    let peer = PeerIdentity::new(cluster, role, subject).map_err(io::Error::other)?;
    Ok((Box::new(stream), Some(peer)))
}

/// Accepts connections and reads their identities.
pub fn accept(
    listener: TcpListener,
) -> mpsc::Receiver<(Box<dyn ByteStream>, Option<PeerIdentity>)> {
    let (ready, connections) = mpsc::channel(16);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let ready = ready.clone();
            tokio::spawn(async move {
                if let Ok(Ok(connection)) =
                    tokio::time::timeout(Duration::from_secs(5), read_identity(stream)).await
                {
                    // Sending fails if the node is stopping.
                    drop(ready.send(connection).await);
                }
            });
        }
    });
    connections
}

/// Delivers Raft messages to a node, but loses, delays or duplicates some of them.
pub struct UnreliableRaft {
    /// Decides what happens to each message.
    pub world: Arc<SimWorld>,
    /// Index of the node.
    pub node: usize,
    /// The real handler.
    pub inner: Arc<dyn RaftTransport>,
}

#[async_trait]
impl RaftTransport for UnreliableRaft {
    async fn handle(&self, from: MetadId, rpc: RaftRpc, payload: Bytes) -> Result<Bytes, String> {
        let payload = super::broken::inbound(&self.world, self.node, rpc, payload);
        let fate = self.world.draw_fate();
        if fate.lost {
            // The caller gives up at its deadline.
            std::future::pending::<()>().await;
        }
        if let Some(later) = fate.again_after {
            let inner = Arc::clone(&self.inner);
            let copy = payload.clone();
            tokio::spawn(async move {
                tokio::time::sleep(later).await;
                drop(inner.handle(from, rpc, copy).await);
            });
        }
        let answer = self.inner.handle(from, rpc, payload).await;
        if fate.answer_lost {
            std::future::pending::<()>().await;
        }
        answer
    }
}
