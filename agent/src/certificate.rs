//! `qsfs certificate renew --data DIR` for an agent. A running agent renews its certificate automatically
//! ([`serve`](fn@crate::serve)); with a token, this also works after the certificate has expired.
//!
//! The agent may be running: it starts to use the new certificate. Its location, node name and backends stay the same.

use crate::AgentError;
use crate::config::{AgentConfig, AgentDir};
use crate::join::parse_token;
use qsfs_proto::api::Role;
use qsfs_proto::client::MetadClient;
use qsfs_proto::clock;
use qsfs_proto::identity::{Identity, IdentityError};
use qsfs_proto::internal::{JoinSettings, given_first, join_with};
use qsfs_proto::join::Joiner;
use qsfs_proto::renewal::{self, IdentityDir, IdentityStore, RenewalError};
use qsfs_zstor::id::ClientId;
use qsfs_zstor::random::os_rng;
use std::path::Path;

/// What the operator has to do when the certificate has expired.
pub(crate) const REJOIN_ADVICE: &str = "make a token with `qsfs token create --role agent`, \
    give it with `qsfs certificate renew --data DIR --token-file FILE`, \
    and start the agent again; its backends stay as they are";

/// Refuses an expired certificate, which no other process would accept.
pub(crate) fn check(identity: &Identity) -> Result<(), AgentError> {
    Ok(identity.check_not_ended(clock::now_ms(), REJOIN_ADVICE)?)
}

/// Gets a new certificate for the agent of a data directory: with its present certificate, or with a join token if that
/// has expired.
pub async fn renew_certificate(data: &Path, token: Option<&str>) -> Result<Identity, AgentError> {
    renew_certificate_with(data, token, &[]).await
}

/// [`renew_certificate`] that tries the `given` addresses of metad first.
pub async fn renew_certificate_with(
    data: &Path,
    token: Option<&str>,
    given: &[String],
) -> Result<Identity, AgentError> {
    let config = AgentDir::read(data)?.ok_or_else(|| AgentError::NotJoined(data.to_owned()))?;
    let home = IdentityDir(AgentDir::identity_of(data));
    let current = Identity::load(&home.0)?;
    let renewed = match token {
        Some(token) => join_again(data, &config, &current, token, given).await?,
        None => {
            check(&current)?;
            let own = ClientId::random(&mut os_rng());
            let client = MetadClient::new(given_first(given, &config.metad), &current, own)?;
            renewal::request(&client, &current).await?
        }
    };
    Ok(home.keep(&renewed)?)
}

async fn join_again(
    data: &Path,
    config: &AgentConfig,
    current: &Identity,
    token: &str,
    given: &[String],
) -> Result<Identity, AgentError> {
    let token = parse_token(token)?;
    if token.cluster() != config.cluster {
        return Err(AgentError::OtherCluster {
            path: data.to_owned(),
            found: config.cluster.to_string(),
            wanted: token.cluster().to_string(),
        });
    }
    let joiner = Joiner {
        role: Role::Agent,
        name: config.node.to_string(),
        location: config.location.to_string(),
        address: String::new(),
    };
    let settings = JoinSettings {
        given_addresses: given.to_vec(),
        keys_file: None,
    };
    let (renewed, grant) = join_with(&token, joiner, &settings).await?;
    renewed
        .authority()
        .check_not_replaced_by(&current.authority())?;
    if renewed.peer() != current.peer() {
        let other = IdentityError::OtherIdentity {
            found: renewed.peer().clone(),
            wanted: current.peer().clone(),
        };
        return Err(RenewalError::from(other).into());
    }
    // The holder of the former key could have given the agent other addresses. A running agent owns its configuration.
    if renewed.has_newer_authority_than(current)
        && let Ok(stopped) = AgentDir::open(data)
    {
        stopped.save(&AgentConfig {
            metad: grant.endpoints,
            ..config.clone()
        })?;
    }
    Ok(renewed)
}
