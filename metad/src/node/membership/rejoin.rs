//! Replaces a node whose log, vote or state is damaged by a new member in the same data directory.
//!
//! ```text
//! damage found at open -> mark "renewing" (durable) -> peers: remove the old id, grant a new one
//!     -> damaged files set aside -> start empty
//! ```
//!
//! The damaged data may include votes and entries that the node had acknowledged. Under its old id it could help to
//! elect a second leader or to commit conflicting entries. So it never opens that data again (the mark survives a
//! crash). It asks the cluster, which must have a majority without it, to remove the old id, joins under a new one and
//! copies everything from its peers. If a majority is damaged, nobody can grant that: the nodes wait, log the reason
//! and answer no requests.
//!
//! A node that has lost to a takeover returns in the same way, if `readmission` allows it.

use super::{readmission, takeovers};
use crate::disaster_recovery::member_row;
use crate::node::NodeError;
use crate::node::datadir::{DataDir, NodeFile};
use qsfs_proto::api::{MetadError, Mutation, Role};
use qsfs_proto::backoff::Backoff;
use qsfs_proto::ca::CertificateAuthority;
use qsfs_proto::client::{MetadClient, Timing};
use qsfs_proto::identity::Identity;
use qsfs_proto::internal::IN_MEMORY_LIFE;
use qsfs_proto::join::Joiner;
use qsfs_proto::token::JoinToken;
use qsfs_zstor::id::{ClientId, MetadId};
use qsfs_zstor::random::{os_random, os_rng};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Pauses between the attempts to rejoin.
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(4));

/// Timeout of each request of an attempt.
const REQUEST: Duration = Duration::from_secs(12);

/// Lifetime of the join token that the node creates for itself.
const TOKEN_TTL_MS: u64 = 10 * 60_000;

/// The mark of a node that was entitled to join again, and may have removed its own id since.
const REJOINING: &str = "joining again under a new id";

/// Whether the error means that durable data is damaged, so that the node can only be restored from its peers.
pub fn is_damage(error: &NodeError) -> bool {
    match error {
        NodeError::Log(error) => error.is_damage(),
        NodeError::Machine(error) => error.is_damage(),
        _ => false,
    }
}

/// Waits until the cluster has accepted this node under a new id, and returns its new identity. The data directory is
/// then that of a node that has just joined.
pub(crate) async fn rejoin(
    dir: &DataDir,
    node: &NodeFile,
    authority: &CertificateAuthority,
    shutdown: &CancellationToken,
) -> Result<(NodeFile, Identity), NodeError> {
    let peers = qsfs_proto::internal::with_given_addresses(&dir.peers()?);
    if peers.is_empty() {
        return Err(NodeError::Alone {
            path: dir.path().to_owned(),
        });
    }
    tracing::error!(
        metad = %node.id, name = %node.name, ?peers,
        "this metad does not vote or answer requests until its peers accept it under a new id"
    );
    let has_lost = takeovers::has_stood_down(dir.path());
    let mut pauses = RETRY_PAUSES;
    loop {
        let tried = tokio::select! {
            tried = try_rejoin(dir, node, authority, &peers, has_lost) => tried,
            () = shutdown.cancelled() => return Err(NodeError::Stopped),
        };
        match tried {
            Ok((id, identity)) => {
                let renewed = NodeFile { id, ..node.clone() };
                dir.replace(node, &renewed, &identity)?;
                tracing::warn!(
                    metad = %id, name = %node.name, old_metad = %node.id,
                    "accepted under a new id; copying everything from the peers"
                );
                return Ok((renewed, identity));
            }
            Err(refusal @ NodeError::Option(_)) => return Err(refusal),
            Err(error) => {
                tracing::error!(metad = %node.id, %error, "the peers have not accepted this metad yet; retrying");
            }
        }
        tokio::select! {
            () = tokio::time::sleep(pauses.next_pause()) => {}
            () = shutdown.cancelled() => return Err(NodeError::Stopped),
        }
    }
}

/// Fails with [`NodeError::Option`] if the node must stay out of the cluster.
async fn try_rejoin(
    dir: &DataDir,
    node: &NodeFile,
    authority: &CertificateAuthority,
    peers: &[String],
    has_lost: bool,
) -> Result<(MetadId, Identity), NodeError> {
    let peers = match has_lost {
        true => takeovers::winners(node, authority, peers).await,
        false => peers.to_vec(),
    };
    // Every metad has the key of the certificate authority, so it may issue an admin certificate to itself.
    let admin = authority.issue_for(Role::Admin, &format!("metad-{}", node.id), IN_MEMORY_LIFE)?;
    let timing = Timing {
        read: REQUEST,
        mutation: REQUEST,
        ..Timing::default()
    };
    let own = ClientId::from_bytes(os_random());
    let client = MetadClient::with_timing(peers.clone(), &admin, own, timing)?;
    let members = client.members().await?;
    if has_lost && members.iter().any(|member| member.id == node.id) {
        return Err(
            MetadError::Unreachable("only the cluster that has lost answers".into()).into(),
        );
    }
    let main = client.homes().await?.main;
    let row = member_row(node, node.id);
    let replaced = readmission::check(
        &row,
        dir.is_renewing_for(REJOINING),
        &members,
        main.as_ref(),
    )
    .map_err(|refusal| NodeError::Option(refusal.message(&row)))?;
    dir.begin_renewal(REJOINING)?;
    for id in replaced {
        client.remove_member(id).await?;
    }
    let token = own_token(authority, &peers)?;
    let create = Mutation::CreateToken {
        hash: token.secret_hash(),
        role: Role::Metad,
        ttl_ms: TOKEN_TTL_MS,
    };
    client.mutate(create).await?;
    let joiner = Joiner {
        role: Role::Metad,
        name: node.name.to_string(),
        location: node.location.to_string(),
        address: node.advertise.clone(),
    };
    let (identity, grant) = qsfs_proto::join::join(&token, joiner).await?;
    let incomplete = || MetadError::Invalid("the cluster did not grant what a metad needs".into());
    Ok((grant.metad_id.ok_or_else(incomplete)?, identity))
}

fn own_token(authority: &CertificateAuthority, peers: &[String]) -> Result<JoinToken, NodeError> {
    let cluster = authority.cluster();
    let fingerprint = authority.fingerprint();
    let mut rng = os_rng();
    Ok(JoinToken::new(
        Role::Metad,
        cluster,
        fingerprint,
        peers.to_vec(),
        &mut rng,
    )?)
}
