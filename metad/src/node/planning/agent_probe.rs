//! Connects to the addresses at which agents could not reach each other. If the leader cannot reach such an address
//! either, the backends there count as down (see [`crate::plan::unreachable`]).

use super::leader_memory::{LeaderMemory, LeaderTerm};
use crate::plan::unreachable::UnreachableAddress;
use futures::{StreamExt, stream};
use qsfs_proto::agent_probe::AgentProbe;
use qsfs_proto::api::Backend;
use qsfs_proto::identity::LiveIdentity;
use qsfs_proto::ticks::next_idle_tick;
use qsfs_proto::tls::client_config;
use qsfs_zdb::client::{ClientConfig, Password, ZdbClient};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// Number of addresses tried in parallel.
const CONCURRENCY: usize = 32;

/// Tries the addresses every two seconds until `stop`. Does nothing while the node does not lead.
pub(crate) async fn run(
    memory: Arc<LeaderMemory>,
    identity: LiveIdentity,
    stop: CancellationToken,
) {
    let probe = match client_config(identity) {
        Ok(config) => AgentProbe::new(config),
        Err(error) => {
            tracing::error!(%error, "cannot check the addresses of agents");
            return;
        }
    };
    loop {
        tokio::select! {
            () = next_idle_tick() => {}
            () = stop.cancelled() => return,
        }
        let Some(accused) = memory.with_term(accused) else {
            continue;
        };
        let tries = accused.into_iter().map(|(accused, backend)| {
            let probe = &probe;
            async move { (!is_reachable(&backend, probe).await).then_some(accused) }
        });
        let unreached = stream::iter(tries).buffer_unordered(CONCURRENCY);
        let unreached: Vec<UnreachableAddress> =
            unreached.filter_map(std::future::ready).collect().await;
        if memory.with_term(|term| term.facts.set_unreachable(unreached)) == Some(true) {
            memory.replan();
        }
    }
}

/// The addresses to try, each with a backend that is served there.
fn accused(term: &mut LeaderTerm) -> Vec<(UnreachableAddress, Backend)> {
    let accused = term.facts.suspected_unreachable().into_iter();
    let found = accused.filter_map(|accused| {
        let is_there =
            |b: &&Backend| b.agent == accused.agent && b.address.endpoint == accused.endpoint;
        let backend = term.index.backends().find(is_there)?.clone();
        Some((accused, backend))
    });
    found.collect()
}

/// Both kinds of check have their own deadlines.
async fn is_reachable(backend: &Backend, probe: &AgentProbe) -> bool {
    let address = &backend.address;
    if address.tls {
        return probe.check(backend).await.is_ok();
    }
    let password = address.password.as_ref();
    let client = ZdbClient::new(ClientConfig {
        password: password.map(|password| Password::new(password.0.clone())),
        ..ClientConfig::new(address.endpoint.clone(), address.namespace.clone())
    });
    client.ping().await.is_ok()
}
