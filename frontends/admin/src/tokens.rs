//! Creates join tokens.

use crate::ClusterConnection;
use qsfs_proto::api::{Mutation, Role};
use qsfs_proto::clock::millis;
use qsfs_proto::token::JoinToken;
use qsfs_zstor::random::os_rng;
use std::time::Duration;

/// Makes a token that metad does not know yet.
pub async fn new_token(connection: &ClusterConnection, role: Role) -> anyhow::Result<JoinToken> {
    let members = connection.members().await?;
    let endpoints = members.into_iter().map(|member| member.address).collect();
    let identity = connection.context().identity();
    let cluster = identity.cluster();
    let ca = identity.ca_fingerprint()?;
    Ok(JoinToken::new(role, cluster, ca, endpoints, &mut os_rng())?)
}

/// Creates a token. metad receives only the hash of its secret.
pub async fn create(
    connection: &ClusterConnection,
    role: Role,
    ttl: Duration,
) -> anyhow::Result<String> {
    let token = new_token(connection, role).await?;
    connection
        .apply(Mutation::CreateToken {
            hash: token.secret_hash(),
            role,
            ttl_ms: millis(ttl),
        })
        .await?;
    Ok(token.to_string())
}
