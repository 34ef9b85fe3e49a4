//! Registration with metad: the agent, its backends, and the address at which others reach them. It happens when the
//! agent joins, and again when the agent is started with another address, or when the cluster was restored from a
//! backup that is older than the agent. A running agent also learns here that another agent has taken a backend over.

use crate::backends::store::BackendStores;
use crate::config::{AgentConfig, HostedConfig};
use crate::join::{register_agent, register_backends};
use crate::metad::claims::Claimant;
use crate::{AgentError, AgentServeOptions};
use qsfs_proto::api::{Backend, Intent, MetadError, Mutation, Secret};
use qsfs_proto::client::MetadClient;
use qsfs_proto::ticks::next_tick;
use qsfs_zstor::id::{AgentId, BackendId};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Time after which a claim that metad has refused is made again.
const CLAIM_PAUSE: Duration = Duration::from_secs(60);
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

/// Keeps the agent registered, with its current addresses and its claims of the backends.
pub(crate) struct Registration {
    pub(crate) client: MetadClient,
    pub(crate) config: AgentConfig,
    pub(crate) data: PathBuf,
    pub(crate) stores: Arc<BackendStores>,
    /// The backends of the configuration that another agent is known to have taken over.
    pub(crate) superseded: BTreeSet<BackendId>,
}

/// What the running agent has to follow.
pub(crate) enum RegistrationChange {
    /// metad has assigned new ids, which this configuration has.
    NewIds(Box<AgentConfig>),
    /// These are now the backends that another agent has taken over.
    Superseded(BTreeSet<BackendId>),
}

/// The outcome of the claims of all backends.
#[derive(Default)]
struct ClaimOutcomes {
    accepted: BTreeSet<BackendId>,
    superseded: BTreeSet<BackendId>,
    /// Whether a claim was refused for a reason that may pass.
    should_repeat: bool,
}

impl Registration {
    /// Runs until something has changed.
    pub(crate) async fn run(self) -> RegistrationChange {
        loop {
            let before = self.outline();
            match self.register().await {
                Ok(ControlFlow::Break(change)) => return change,
                Ok(ControlFlow::Continue(repeat_at)) => {
                    while self.outline() == before && repeat_at.is_none_or(|at| Instant::now() < at)
                    {
                        next_tick(CHECK_INTERVAL).await;
                    }
                }
                Err(error) => {
                    tracing::debug!(%error, endpoint = self.config.endpoint, "cannot register the agent yet");
                    tokio::time::sleep(CHECK_INTERVAL).await;
                }
            }
        }
    }

    fn key_of(&self, backend: &HostedConfig) -> Option<Secret> {
        self.stores.handler.backend(&backend.namespace)?.key()
    }

    /// Returns all that makes another registration necessary when it changes: the last restore of the cluster, the keys
    /// on the disks, and the backends that metad lists differently.
    fn outline(&self) -> impl PartialEq + Send + use<> {
        let listed = self.stores.listed();
        let of_backend = |own: &HostedConfig| {
            let listed = listed.iter().find(|listed| Some(listed.id) == own.id);
            let entry = listed.map(|it| (Some(it.agent), it.address.clone(), it.capacity_bytes));
            let wanted = (
                self.config.agent,
                own.address(&self.config.endpoint),
                own.capacity_bytes,
            );
            (self.key_of(own), entry.filter(|entry| *entry != wanted))
        };
        let backends: Vec<_> = self.config.backend.iter().map(of_backend).collect();
        (self.client.began_anew(), backends)
    }

    /// Registers whatever metad does not know. If the agent need not change, returns when to do this again.
    async fn register(
        &self,
    ) -> Result<ControlFlow<RegistrationChange, Option<Instant>>, AgentError> {
        let known = self.client.backends().await?;
        let mut config = self.config.clone();
        let find = |id| known.iter().find(|backend| Some(backend.id) == id);
        let hosted = config.backend.iter().map(|hosted| hosted.id);
        let ids: Vec<_> = hosted
            .chain(config.attached.iter().map(|attached| attached.id))
            .collect();
        let is_all_own = |agent: &AgentId| {
            ids.iter()
                .all(|id| find(*id).is_some_and(|it| it.agent == *agent))
        };
        let agent = match config.agent.filter(is_all_own) {
            Some(agent) => agent,
            None => register_agent(&mut config, &self.client).await?,
        };
        let claims = self.claim_backends(agent, &known).await?;
        if ids.iter().all(|id| find(*id).is_some()) {
            let mut unclaimed = known.clone();
            unclaimed.retain(|it| {
                !claims.accepted.contains(&it.id) && !claims.superseded.contains(&it.id)
            });
            update_address(&self.client, &config, &unclaimed).await?;
        } else {
            register_backends(&mut config, &self.client, agent, &claims.superseded).await?;
        }
        Ok(if config != self.config {
            ControlFlow::Break(RegistrationChange::NewIds(Box::new(config)))
        } else if claims.superseded != self.superseded {
            ControlFlow::Break(RegistrationChange::Superseded(claims.superseded))
        } else {
            ControlFlow::Continue(claims.should_repeat.then(|| Instant::now() + CLAIM_PAUSE))
        })
    }

    async fn claim_backends(
        &self,
        agent: AgentId,
        known: &[Backend],
    ) -> Result<ClaimOutcomes, MetadError> {
        let claimant = Claimant {
            client: &self.client,
            agent,
            config: &self.config,
            data: &self.data,
        };
        let mut outcomes = ClaimOutcomes::default();
        let mut knows_claims = true;
        for own in &self.config.backend {
            let Some(listed) = known.iter().find(|listed| Some(listed.id) == own.id) else {
                continue;
            };
            let answer = match knows_claims && listed.intent != Intent::Retire {
                true => claimant.renew(own, self.key_of(own)).await,
                false => None,
            };
            let mut is_superseded = listed.agent != agent;
            match answer {
                None => {}
                Some(Ok(())) => {
                    outcomes.accepted.insert(listed.id);
                    is_superseded = false;
                }
                Some(Err(MetadError::VersionConflict { .. })) => is_superseded = true,
                // The metadata nodes have an older version.
                Some(Err(MetadError::Invalid(_))) => {
                    knows_claims = false;
                    outcomes.should_repeat = true;
                }
                // Another agent serves the backend now. After a restore, this agent may still have the newer claim.
                Some(Err(MetadError::Exists(_))) => outcomes.should_repeat = true,
                Some(Err(error @ MetadError::Denied(_))) => {
                    tracing::warn!(backend = %listed.id, %error, "metad refuses this agent's claim of the backend");
                    outcomes.should_repeat = true;
                }
                Some(Err(error)) => return Err(error),
            }
            outcomes
                .superseded
                .extend(is_superseded.then_some(listed.id));
        }
        Ok(outcomes)
    }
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
