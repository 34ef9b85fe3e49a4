//! Makes this machine a client of a cluster.

use qsfs_proto::api::Role;
use qsfs_proto::context::Context;
use qsfs_proto::internal::{JoinSettings, given_first, join_with};
use qsfs_proto::join::Joiner;
use qsfs_proto::token::JoinToken;
use std::path::Path;

/// Exchanges a client's token for a certificate, and writes the cluster file `target`.
pub async fn join_as_client(
    token: &JoinToken,
    name: String,
    target: &Path,
    settings: &JoinSettings,
) -> anyhow::Result<()> {
    let joiner = Joiner {
        role: Role::Client,
        name,
        location: String::new(),
        address: String::new(),
    };
    let (identity, grant) = join_with(token, joiner, settings).await?;
    // A given address may be the only way from this machine to the cluster.
    let endpoints = given_first(&settings.given_addresses, &grant.endpoints);
    Ok(Context::new(endpoints, identity, None).save(target)?)
}
