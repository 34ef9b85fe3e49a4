//! Attached backends: namespaces of separate 0-db servers that this agent manages.
//!
//! Each namespace has a marker under one key that identifies its agent, like the marker file of a hosted backend. A
//! namespace attached to two agents would count as two backends: a stripe on both would lose two shards at once, and
//! each agent would delete the other's shards as orphans.

use crate::AgentError;
use crate::backends::problem::BackendProblem;
use crate::backends::remote::connect_plain;
use crate::backends::{BackendUsage, HealthProbe};
use crate::config::AttachedConfig;
use crate::options::AttachSpec;
use async_trait::async_trait;
use bytes::Bytes;
use qsfs_proto::api::{BackendAddress, Secret};
use qsfs_zdb::client::ZdbClient;
use qsfs_zstor::id::{ClusterId, LocationName, NodeName};
use std::fs;

/// Key of the marker.
const MARKER_KEY: &[u8] = b"qsfs-backend";

/// Value of the marker of an agent's backends.
pub(crate) fn owner(cluster: ClusterId, location: &LocationName, node: &NodeName) -> String {
    format!("agent {location}/{node} of cluster {cluster}")
}

/// Refuses a namespace that has the marker of another agent.
async fn check_owner(client: &ZdbClient, owner: &str) -> Result<(), BackendProblem> {
    match client.get(MARKER_KEY).await? {
        Some(found) if found != owner.as_bytes() => {
            let owner = String::from_utf8_lossy(&found).chars().take(200).collect();
            Err(BackendProblem::OtherOwner { owner })
        }
        _ => Ok(()),
    }
}

/// Checks that the attached backend of an agent can be reached and has the marker of that agent.
pub(crate) async fn check_address(
    address: &BackendAddress,
    owner: &str,
) -> Result<(), BackendProblem> {
    match connect_plain(address).get(MARKER_KEY).await? {
        Some(found) if found == owner.as_bytes() => Ok(()),
        _ => Err(BackendProblem::NotOwnedBy {
            owner: owner.to_owned(),
        }),
    }
}

/// Writes the marker of this agent, unless the namespace belongs to another agent.
pub(crate) async fn mark(attached: &AttachedConfig, owner: &str) -> Result<(), AgentError> {
    let client = connect_plain(&attached.address());
    let marked = async {
        check_owner(&client, owner).await?;
        let marker = Bytes::copy_from_slice(owner.as_bytes());
        let set = client.set(MARKER_KEY, marker).await;
        set.map_err(BackendProblem::from)
    };
    marked.await.map_err(|problem| AgentError::Attach {
        endpoint: attached.endpoint.clone(),
        namespace: attached.namespace.clone(),
        reason: problem.to_string(),
    })
}

/// Reads the password file and checks the namespace. `join` calls this before it uses the token.
pub(crate) async fn inspect(spec: &AttachSpec, owner: &str) -> Result<AttachedConfig, AgentError> {
    let password = match &spec.password_file {
        None => None,
        Some(path) => {
            let text =
                fs::read_to_string(path).map_err(AgentError::io("read password file", path))?;
            Some(Secret(
                text.lines().next().unwrap_or_default().trim().to_owned(),
            ))
        }
    };
    let mut config = AttachedConfig {
        id: None,
        endpoint: spec.endpoint.clone(),
        namespace: spec.namespace.clone(),
        password,
        capacity_bytes: 0,
        synced: spec.synced,
    };
    let refused = |reason: String| AgentError::Attach {
        endpoint: spec.endpoint.clone(),
        namespace: spec.namespace.clone(),
        reason,
    };
    let client = connect_plain(&config.address());
    let info = client.nsinfo().await;
    let info = info.map_err(|error| refused(error.to_string()))?;
    if info.sequential {
        return Err(refused(
            "it chooses keys by itself (mode seq); QSFS needs mode user".to_owned(),
        ));
    }
    check_owner(&client, owner)
        .await
        .map_err(|problem| refused(problem.to_string()))?;
    if !config.synced && !syncs(&client).await {
        tracing::warn!(
            endpoint = config.endpoint,
            namespace = config.namespace,
            "this 0-db may acknowledge data before it is durable, so that a power cut can lose pieces. \
             Start it with --sync, and add &sync=yes to its address"
        );
    }
    config.capacity_bytes = match spec.capacity_bytes {
        Some(capacity_bytes) => capacity_bytes,
        None => info.data_size_bytes + info.free_bytes(),
    };
    Ok(config)
}

/// Whether the server is known to acknowledge only durable data. The server of QSFS says so in INFO. The original 0-db
/// does not report whether it was started with `--sync`, and it has no command to sync: its FLUSH deletes all keys.
async fn syncs(client: &ZdbClient) -> bool {
    let info = client.command(&[b"INFO"]).await;
    let info = info.map_or(String::new(), |answer| format!("{answer:?}"));
    info.contains("server_revision: qsfs-") && !info.contains("-unsynced")
}

/// Health check of an attached backend.
pub(crate) struct AttachedProbe {
    /// Client of the namespace.
    pub(crate) client: ZdbClient,
    /// Expected value of the marker.
    pub(crate) owner: String,
    /// Capacity in bytes.
    pub(crate) capacity_bytes: u64,
    /// The operator stated that the server was started with `--sync`.
    pub(crate) synced: bool,
}

#[async_trait]
impl HealthProbe for AttachedProbe {
    async fn probe(&self) -> Result<BackendUsage, BackendProblem> {
        let info = self.client.nsinfo().await?;
        if info.locked {
            return Err(BackendProblem::Locked);
        }
        check_owner(&self.client, &self.owner).await?;
        let left = self.capacity_bytes.saturating_sub(info.data_size_bytes);
        Ok(BackendUsage {
            used_bytes: info.data_size_bytes,
            free_bytes: left.min(info.free_bytes()),
            pieces: info.entries,
            unsynced: !self.synced && !syncs(&self.client).await,
            ..BackendUsage::default()
        })
    }
}
