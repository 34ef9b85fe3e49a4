//! What a mount and an agent exchange before their connection is spliced. `docs/internals/format.md` has the bytes.

use super::RelayName;
use qsfs_link::Class;
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// The ALPN protocol that selects the relay.
pub(crate) const ALPN: &[u8] = b"qsfs-relay";
const RELAY_VERSION: u8 = 1;

/// Which end of a spliced connection a mount is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RelayRole {
    Accept = 1,
    Dial = 2,
}

/// The first message of a mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RelayRequest {
    pub(crate) role: RelayRole,
    pub(crate) class: Class,
    pub(crate) name: RelayName,
}

impl RelayRequest {
    pub(crate) async fn send(self, stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let mut bytes = vec![RELAY_VERSION, self.role as u8, self.class as u8];
        bytes.extend(self.name.volume);
        bytes.extend(self.name.epoch.to_le_bytes());
        stream.write_all(&bytes).await?;
        stream.flush().await
    }

    /// Returns `None` for a request that this version does not understand.
    pub(crate) async fn receive(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Self>> {
        if stream.read_u8().await? != RELAY_VERSION {
            return Ok(None);
        }
        let role = match stream.read_u8().await? {
            1 => RelayRole::Accept,
            2 => RelayRole::Dial,
            _ => return Ok(None),
        };
        let Some(&class) = Class::ALL.get(usize::from(stream.read_u8().await?)) else {
            return Ok(None);
        };
        let mut volume = [0; 16];
        stream.read_exact(&mut volume).await?;
        let epoch = stream.read_u64_le().await?;
        let name = RelayName { volume, epoch };
        Ok(Some(Self { role, class, name }))
    }
}

/// A message of the agent. A mount that accepts echoes the first two kinds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RelaySignal {
    /// The connection is still parked.
    Heartbeat,
    /// All later bytes are those of the other mount.
    Paired,
    /// The request is not permitted or not understood.
    Refused(String),
    /// The request may succeed later, or at another agent.
    Unavailable(String),
}

impl RelaySignal {
    pub(crate) async fn send(&self, stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let with_text = |kind: u8, text: &str| {
            let length = u8::try_from(text.len()).unwrap_or(u8::MAX);
            [&[kind, length], &text.as_bytes()[..usize::from(length)]].concat()
        };
        let bytes = match self {
            Self::Heartbeat => vec![0],
            Self::Paired => vec![1],
            Self::Refused(text) => with_text(2, text),
            Self::Unavailable(text) => with_text(3, text),
        };
        stream.write_all(&bytes).await?;
        stream.flush().await
    }

    /// Reads no byte beyond the signal. Cancelling this loses nothing of a signal without text.
    pub(crate) async fn receive(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let with_text = match stream.read_u8().await? {
            0 => return Ok(Self::Heartbeat),
            1 => return Ok(Self::Paired),
            2 => Self::Refused,
            3 => Self::Unavailable,
            _ => return Err(io::ErrorKind::InvalidData.into()),
        };
        let mut text = vec![0; usize::from(stream.read_u8().await?)];
        stream.read_exact(&mut text).await?;
        Ok(with_text(String::from_utf8_lossy(&text).into_owned()))
    }
}
