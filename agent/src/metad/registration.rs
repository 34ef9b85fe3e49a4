//! Registration with metad: the agent, its backends, and the address at which others reach them. It happens when the
//! agent joins, and again when the agent is started with another address, or when the cluster was restored from a
//! backup that is older than the agent.

use crate::config::AgentConfig;
use crate::join::{register_agent, register_backends};
use crate::{AgentError, AgentServeOptions};
use qsfs_proto::api::{Backend, Mutation};
use qsfs_proto::client::MetadClient;
use qsfs_proto::ticks::next_tick;
use std::net::SocketAddr;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Time between two attempts to register, and between two checks whether the cluster was restored.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The `host:port` at which others reach the listening address.
pub(crate) fn endpoint(listen: SocketAddr, advertise: Option<&str>) -> Result<String, AgentError> {
    match advertise {
        Some(endpoint) => Ok(endpoint.to_owned()),
        None if listen.ip().is_unspecified() => Err(AgentError::Advertise(listen.to_string())),
        None => Ok(listen.to_string()),
    }
}

/// Applies the addresses given in the options. Returns whether the configuration changed.
pub(crate) fn apply_options(
    config: &mut AgentConfig,
    options: &AgentServeOptions,
) -> Result<bool, AgentError> {
    if options.listen.is_none() && options.advertise.is_none() {
        return Ok(false);
    }
    let before = (config.listen, config.endpoint.clone());
    let differed = config.endpoint != config.listen.to_string();
    config.listen = options.listen.unwrap_or(config.listen);
    if options.advertise.is_some() || !differed {
        config.endpoint = endpoint(config.listen, options.advertise.as_deref())?;
    }
    Ok(before != (config.listen, config.endpoint.clone()))
}

/// Keeps the agent registered with its current addresses. Returns when metad assigned new ids, with the configuration
/// that has them; `None` at shutdown.
pub(crate) async fn keep_registered(
    client: MetadClient,
    mut config: AgentConfig,
    shutdown: CancellationToken,
) -> Option<AgentConfig> {
    let registering = async {
        loop {
            let began_anew = client.began_anew();
            match register(&client, &mut config).await {
                Ok(true) => return,
                Ok(false) => {
                    while client.began_anew() == began_anew {
                        next_tick(CHECK_INTERVAL).await;
                    }
                }
                Err(error) => {
                    tracing::debug!(%error, endpoint = config.endpoint, "cannot register the agent yet");
                    tokio::time::sleep(CHECK_INTERVAL).await;
                }
            }
        }
    };
    tokio::select! {
        () = registering => Some(config),
        () = shutdown.cancelled() => None,
    }
}

/// Registers whatever metad does not know. Returns whether metad assigned new ids.
async fn register(client: &MetadClient, config: &mut AgentConfig) -> Result<bool, AgentError> {
    let known = client.backends().await?;
    let ids = |config: &AgentConfig| -> Vec<_> {
        let hosted = config.backend.iter().map(|hosted| hosted.id);
        hosted
            .chain(config.attached.iter().map(|attached| attached.id))
            .collect()
    };
    let before = ids(config);
    let is_known = |id| known.iter().any(|backend| Some(backend.id) == id);
    if before.iter().copied().all(is_known) {
        update_address(client, config, &known).await?;
        return Ok(false);
    }
    let agent = register_agent(config, client).await?;
    register_backends(config, client, agent).await?;
    Ok(ids(config) != before)
}

/// Registers the current address for backends that metad has under another one.
async fn update_address(
    client: &MetadClient,
    config: &AgentConfig,
    known: &[Backend],
) -> Result<(), AgentError> {
    for hosted in &config.backend {
        let mut own = known.iter().filter(|backend| Some(backend.id) == hosted.id);
        let Some(elsewhere) = own.find(|own| own.address.endpoint != config.endpoint) else {
            continue;
        };
        tracing::info!(
            backend = %elsewhere.id,
            from = elsewhere.address.endpoint,
            to = config.endpoint,
            "address of the backend changed"
        );
        let mutation = Mutation::RegisterBackend {
            agent: elsewhere.agent,
            address: hosted.address(&config.endpoint),
            capacity_bytes: elsewhere.capacity_bytes,
        };
        client.mutate(mutation).await?;
    }
    Ok(())
}
