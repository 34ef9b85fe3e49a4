//! Connections to all backends, and reads of single pieces through them.

use crate::source::PieceSource;
use bytes::Bytes;
use futures::stream::{self, StreamExt};
use parking_lot::Mutex;
use qsfs_link::Class;
use qsfs_proto::api::{Backend, BackendAddress};
use qsfs_proto::identity::Identity;
use qsfs_proto::tls::{AGENT_SERVER_NAME, TlsError, client_config};
use qsfs_zdb::client::{ClientConfig, ClientError, ClientTls, Password, ZdbClient};
use qsfs_zstor::codec::Stripe;
use qsfs_zstor::id::BackendId;
use qsfs_zstor::piece::{PIECE_HEADER_BYTES, PieceHeader, PieceKey, verify_piece};
use std::collections::BTreeMap;
use std::sync::Arc;

const _: () = assert!(qsfs_zdb::server::PEEK_BYTES == PIECE_HEADER_BYTES);
/// Maximum number of headers in one request. A hard disk must be able to seek to all of them before its silence counts
/// as a failure.
const PEEK_KEYS: usize = 256;
/// Whole pieces that are read at once from a backend that cannot send headers alone.
const GETS_MAX: usize = 8;

/// Why a piece cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PieceFault {
    /// The backend of the piece does not answer.
    Unreachable,
    /// The backend does not have the piece.
    Missing,
    /// The piece fails verification.
    Corrupt,
}

fn tls(identity: &Identity) -> Result<ClientTls, TlsError> {
    Ok(ClientTls {
        config: client_config(identity)?,
        server_name: AGENT_SERVER_NAME.to_owned(),
    })
}

/// Returns a client of an agent that selects no backend, for a caller that does not know the agent's backends.
pub fn agent_client(endpoint: &str, identity: &Identity) -> Result<ZdbClient, TlsError> {
    Ok(ZdbClient::new(ClientConfig {
        tls: Some(tls(identity)?),
        ..ClientConfig::new(endpoint, "")
    }))
}

/// The clients of all backends for one job. A backend that has failed is not asked again, so that it costs only one
/// timeout.
pub struct ShardClients {
    clients: BTreeMap<BackendId, ZdbClient>,
    failed: Mutex<BTreeMap<BackendId, ClientError>>,
    /// The backends that are read without their agents.
    sources: BTreeMap<BackendId, Arc<dyn PieceSource>>,
    /// Has the pieces of all other backends, wherever a record places them.
    common_source: Option<Arc<dyn PieceSource>>,
}

impl ShardClients {
    /// Creates the clients. Each client connects when its backend is first used.
    pub fn new(backends: &[Backend], identity: &Identity) -> Result<Self, TlsError> {
        let tls = tls(identity)?;
        let connect = |address: &BackendAddress| {
            ZdbClient::new(ClientConfig {
                password: address
                    .password
                    .as_ref()
                    .map(|password| Password::new(&password.0)),
                tls: address.tls.then(|| tls.clone()),
                ..ClientConfig::new(&address.endpoint, &address.namespace)
            })
        };
        Ok(Self {
            clients: backends
                .iter()
                .map(|backend| (backend.id, connect(&backend.address)))
                .collect(),
            failed: Mutex::default(),
            sources: BTreeMap::new(),
            common_source: None,
        })
    }

    /// Reads all pieces from one source, and connects to no backend.
    #[doc(hidden)]
    pub fn of_source(source: Arc<dyn PieceSource>) -> Self {
        Self {
            clients: BTreeMap::new(),
            failed: Mutex::default(),
            sources: BTreeMap::new(),
            common_source: Some(source),
        }
    }

    /// Reads the pieces of a backend from this source instead of its agent.
    #[doc(hidden)]
    pub fn read_from(&mut self, backend: BackendId, source: Arc<dyn PieceSource>) {
        self.clients.remove(&backend);
        self.sources.insert(backend, source);
    }

    /// Returns about how many pieces a backend has, or 0 if it does not answer.
    #[doc(hidden)]
    pub async fn count_pieces(&self, backend: BackendId) -> u64 {
        match self.source(backend) {
            Some(source) => source.pieces(),
            None => {
                let info = async { self.client(backend)?.nsinfo().await }.await;
                info.map_or(0, |info| info.entries)
            }
        }
    }

    pub(crate) fn source(&self, backend: BackendId) -> Option<&dyn PieceSource> {
        let source = self.sources.get(&backend).or(self.common_source.as_ref());
        source.map(Arc::as_ref)
    }

    /// Fails if the backend has failed.
    pub(crate) fn check(&self, backend: BackendId) -> Result<(), ClientError> {
        let failed = self.failed.lock().get(&backend).cloned();
        failed.map_or(Ok(()), Err)
    }

    /// Sends all requests in this class of traffic.
    #[must_use]
    pub fn in_class(mut self, class: Class) -> Self {
        for client in self.clients.values_mut() {
            *client = client.with_class(class);
        }
        self
    }

    /// The client of a backend that has not failed.
    pub fn client(&self, backend: BackendId) -> Result<&ZdbClient, ClientError> {
        self.check(backend)?;
        self.clients
            .get(&backend)
            .ok_or_else(|| ClientError::Unreachable {
                endpoint: backend.to_string(),
                reason: "it is not in service".to_owned(),
            })
    }

    /// The backends that have failed, and why.
    pub fn failed(&self) -> BTreeMap<BackendId, ClientError> {
        self.failed.lock().clone()
    }

    pub(crate) fn note_failed(&self, backend: BackendId, error: ClientError) -> PieceFault {
        self.failed.lock().insert(backend, error);
        PieceFault::Unreachable
    }

    async fn get(&self, backend: BackendId, key: PieceKey) -> Result<Bytes, PieceFault> {
        match self
            .client(backend)
            .map_err(|_| PieceFault::Unreachable)?
            .get(&key.to_bytes())
            .await
        {
            Ok(value) => value.ok_or(PieceFault::Missing),
            Err(ClientError::Corrupt { .. }) => Err(PieceFault::Corrupt),
            Err(error) => Err(self.note_failed(backend, error)),
        }
    }

    /// Reads and verifies a piece, and returns its header and its payload.
    pub(crate) async fn piece(
        &self,
        backend: BackendId,
        stripe: &Stripe,
        key: PieceKey,
    ) -> Result<(PieceHeader, Bytes), PieceFault> {
        let (header, payload) = match self.source(backend) {
            Some(source) => source.piece(key).await?,
            None => {
                let value = self.get(backend, key).await?;
                let (header, _) = verify_piece(&value).map_err(|_| PieceFault::Corrupt)?;
                (header, value.slice(PIECE_HEADER_BYTES..))
            }
        };
        header
            .expect(stripe, key.shard, key.piece)
            .map_err(|_| PieceFault::Corrupt)?;
        Ok((header, payload))
    }

    /// Returns the lengths of the first `count` pieces of the shard that `first` belongs to. Returns `None` if the
    /// backend has failed, or is an attached 0-db or an older agent, which do not know `LENGTHS`.
    pub(crate) async fn lengths(
        &self,
        backend: BackendId,
        first: PieceKey,
        count: u32,
    ) -> Option<Vec<Option<u32>>> {
        let key = first.to_bytes();
        let prefix = &key[..key.len() - size_of::<u32>()];
        match self.client(backend).ok()?.lengths(prefix, count).await {
            Ok(lengths) => Some(lengths),
            Err(ClientError::Refused { .. }) => None,
            Err(error) => {
                self.note_failed(backend, error);
                None
            }
        }
    }

    async fn starts_from(
        &self,
        backend: BackendId,
        source: &dyn PieceSource,
        keys: &[PieceKey],
    ) -> Vec<Result<Bytes, PieceFault>> {
        let mut starts = Vec::new();
        for key in keys {
            starts.push(source.start(*key).await);
        }
        if starts.contains(&Err(PieceFault::Unreachable)) {
            let error = ClientError::Unreachable {
                endpoint: backend.to_string(),
                reason: "its directory cannot be read".to_owned(),
            };
            self.note_failed(backend, error);
        }
        starts
    }

    /// Reads the headers of these pieces. Returns each header both decoded and as raw bytes.
    pub(crate) async fn headers(
        &self,
        backend: BackendId,
        keys: &[PieceKey],
    ) -> Vec<Result<(PieceHeader, Bytes), PieceFault>> {
        let mut starts = Vec::new();
        for keys in keys.chunks(PEEK_KEYS) {
            if let Some(source) = self.source(backend) {
                starts.extend(self.starts_from(backend, source, keys).await);
                continue;
            }
            let raw: Vec<_> = keys.iter().map(PieceKey::to_bytes).collect();
            let raw: Vec<&[u8]> = raw.iter().map(|key| &key[..]).collect();
            match async { self.client(backend)?.peek(&raw).await }.await {
                Ok(found) => starts.extend(
                    found
                        .into_iter()
                        .map(|start| start.ok_or(PieceFault::Missing)),
                ),
                // An attached 0-db or an older agent does not know `PEEK`, so read the whole pieces.
                Err(ClientError::Refused { .. }) => {
                    let start = async |key| {
                        self.get(backend, key)
                            .await
                            .map(|value| value.iter().take(PIECE_HEADER_BYTES).copied().collect())
                    };
                    starts.extend(
                        stream::iter(keys.to_vec())
                            .map(start)
                            .buffered(GETS_MAX)
                            .collect::<Vec<_>>()
                            .await,
                    );
                }
                Err(error) => {
                    starts.extend(vec![Err(self.note_failed(backend, error)); keys.len()])
                }
            }
        }
        let decode = |(start, key): (Result<Bytes, PieceFault>, &PieceKey)| {
            let start = start?;
            let header = PieceHeader::decode(&start)
                .ok()
                .filter(|header| header.key() == *key);
            Ok((header.ok_or(PieceFault::Corrupt)?, start))
        };
        starts.into_iter().zip(keys).map(decode).collect()
    }
}
