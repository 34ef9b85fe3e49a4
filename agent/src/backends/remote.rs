//! Access to backends through a 0-db client: those of other agents, and attached ones.

use crate::backends::store::{BackendStore, BackendStoreError, StoredKey, StoredKeyPage};
use async_trait::async_trait;
use bytes::Bytes;
use qsfs_link::Class;
use qsfs_proto::api::BackendAddress;
use qsfs_zdb::client::{ClientConfig, ClientError, ClientTls, Password, ZdbClient};
use std::time::Duration;

/// Deadline for connecting to an attached 0-db of this agent, with the selection of the namespace.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Deadline for connecting to a backend of another agent. That takes several round trips over a link that may be long,
/// congested and lossy.
const PEER_CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Time for which a connection may move no byte while a request waits.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum bytes in transfer to and from one backend.
const INFLIGHT_BYTES: usize = 8 << 20;
/// Number of connections to one backend.
const CONNECTIONS: usize = 2;

/// Makes a client that fetches from a backend for repairs, and gives way to all other traffic.
/// It uses `tls` unless the backend is an attached 0-db.
pub(crate) fn connect(address: &BackendAddress, tls: &ClientTls) -> ZdbClient {
    client(
        address,
        address.tls.then(|| tls.clone()),
        PEER_CONNECT_TIMEOUT,
    )
    .with_class(Class::Background)
}

/// Makes a client for an attached 0-db, without TLS.
pub(crate) fn connect_plain(address: &BackendAddress) -> ZdbClient {
    client(address, None, CONNECT_TIMEOUT)
}

fn client(
    address: &BackendAddress,
    tls: Option<ClientTls>,
    connect_timeout: Duration,
) -> ZdbClient {
    let mut config = ClientConfig::new(address.endpoint.clone(), address.namespace.clone());
    config.password = address
        .password
        .as_ref()
        .map(|secret| Password::new(secret.0.clone()));
    config.tls = tls;
    config.connect_timeout = connect_timeout;
    config.request_timeout = REQUEST_TIMEOUT;
    config.connections = CONNECTIONS;
    config.inflight_bytes = INFLIGHT_BYTES;
    ZdbClient::new(config)
}

/// A backend behind a 0-db client.
pub(crate) struct RemoteBackend(pub(crate) ZdbClient);

impl From<ClientError> for BackendStoreError {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::Corrupt { .. } => Self::Corrupt(error.to_string()),
            ClientError::Full { .. } => Self::Full(error.to_string()),
            ClientError::Unreachable { .. }
            | ClientError::Timeout { .. }
            | ClientError::ReadOnly { .. }
            | ClientError::Refused { .. } => Self::Unavailable(error.to_string()),
        }
    }
}

#[async_trait]
impl BackendStore for RemoteBackend {
    async fn get(&self, key: &[u8]) -> Result<Option<Bytes>, BackendStoreError> {
        Ok(self.0.get(key).await?)
    }

    async fn set(&self, key: &[u8], value: Bytes) -> Result<(), BackendStoreError> {
        Ok(self.0.set(key, value).await?)
    }

    async fn delete(&self, key: &[u8]) -> Result<bool, BackendStoreError> {
        Ok(self.0.delete(key).await?)
    }

    async fn keys(&self, from: Option<Bytes>) -> Result<StoredKeyPage, BackendStoreError> {
        let Some(page) = self.0.scan(from.as_deref()).await? else {
            return Ok(StoredKeyPage {
                next: None,
                keys: Vec::new(),
            });
        };
        let stored = |entry: qsfs_zdb::client::ScanEntry| StoredKey {
            key: entry.key,
            set_ms: entry.timestamp.saturating_mul(1_000),
            bytes: entry.bytes,
        };
        Ok(StoredKeyPage {
            next: Some(page.cursor),
            keys: page.entries.into_iter().map(stored).collect(),
        })
    }
}
