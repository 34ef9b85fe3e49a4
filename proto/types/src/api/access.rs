//! Roles, tokens, and how a node or client joins.

use qsfs_zstor::id::{ClusterId, MetadId, VolumeId};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// Default lifetime of a leaf certificate: two years. It is renewed after about two thirds of it.
pub const LEAF_VALIDITY: Duration = Duration::from_secs(2 * 366 * 24 * 3_600);
/// Lifetime of the CA certificate: twenty years. No leaf certificate is valid for longer.
pub const CA_VALIDITY: Duration = Duration::from_secs(20 * 366 * 24 * 3_600);
/// Shortest lifetime of a leaf certificate. A shorter one would leave no time for its renewal.
pub const LEAF_VALIDITY_MIN: Duration = Duration::from_secs(5);

/// What the holder of a certificate or token may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// A metadata node.
    Metad,
    /// A storage agent.
    Agent,
    /// A mount or a person's read access.
    Client,
    /// Full control of the cluster: volumes, tokens, backends, settings.
    Admin,
}

/// The text names no [`Role`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("it must be metad, agent, client or admin")]
pub struct UnknownRole;

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Metad => "metad",
            Self::Agent => "agent",
            Self::Client => "client",
            Self::Admin => "admin",
        })
    }
}

impl FromStr for Role {
    type Err = UnknownRole;

    fn from_str(text: &str) -> Result<Self, UnknownRole> {
        match text {
            "metad" => Ok(Self::Metad),
            "agent" => Ok(Self::Agent),
            "client" => Ok(Self::Client),
            "admin" => Ok(Self::Admin),
            _ => Err(UnknownRole),
        }
    }
}

/// A password, key or other secret. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// A join token in listings, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenInfo {
    /// First 8 hexadecimal digits of the hash.
    pub prefix: String,
    /// Role that the joining process gets.
    pub role: Role,
    /// Expiry, ms since the epoch.
    pub expires_ms: u64,
    /// Whether a process has joined with it.
    pub used: bool,
    /// The only volume that the client may access; `None` for all volumes, and for other roles.
    #[serde(default)]
    pub volume: Option<VolumeId>,
    /// Whether the client may only read.
    #[serde(default)]
    pub read_only: bool,
}

/// Request for a certificate. The private key stays with the process that asks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// Secret of the join token.
    pub secret: Secret,
    /// Requested role; it must be that of the token.
    pub role: Role,
    /// PEM certificate signing request.
    pub csr_pem: String,
    /// Name of the node (metad, agent) or of the client.
    pub name: String,
    /// Location; empty for clients.
    pub location: String,
    /// `host:port` on which a new metadata node or agent listens; empty for clients and for the renewal of a
    /// certificate.
    pub address: String,
}

/// Answer to a [`JoinRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinGrant {
    /// Id of the cluster.
    pub cluster: ClusterId,
    /// PEM certificate.
    pub cert_pem: String,
    /// PEM certificate of the cluster's CA.
    pub ca_pem: String,
    /// Addresses of the metadata nodes, `host:port`.
    pub endpoints: Vec<String>,
    /// Raft id of the new node; for metadata nodes only.
    pub metad_id: Option<MetadId>,
    /// Key of the CA, for metadata nodes only: every one of them has a copy, so that it is never lost with a single
    /// node.
    pub ca_key_pem: Option<Secret>,
}

/// The certificate of a client, an admin, a recovery kit or a node, with all its renewals.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownClient {
    /// Unique name, such as `laptop-3fa9c1d2`.
    pub name: String,
    /// Role of the certificate.
    pub role: Role,
    /// Subject of the certificate.
    pub subject: String,
    /// When it was first seen, in ms since the epoch; 0 if that is not known.
    pub since_ms: u64,
    /// Whether it is refused.
    pub fenced: bool,
    /// Names of the recovery kits that it has written or used.
    pub kits: Vec<String>,
}
