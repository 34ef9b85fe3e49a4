//! Keeps the list of metad nodes in the agent's configuration up to date. An agent joins through one node, and must
//! find the others when that node is gone, also after a restart.

use crate::config::{AgentConfig, AgentDir};
use qsfs_proto::client::MetadClient;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Time between two refreshes while three nodes or more are known.
const REFRESH_INTERVAL: Duration = Duration::from_secs(15);
/// Time between two refreshes while two nodes are known, when a third node is probably about to join.
const REFRESH_INTERVAL_PAIR: Duration = Duration::from_secs(5);
/// Time between two refreshes while only one node is known. If that node fails, the agent cannot learn of any other
/// node.
const REFRESH_INTERVAL_ALONE: Duration = Duration::from_millis(500);

/// Task that asks metad for its nodes and saves their addresses.
pub(crate) struct EndpointRefresh {
    pub(crate) client: MetadClient,
    pub(crate) config: AgentConfig,
    pub(crate) data: Arc<AgentDir>,
    pub(crate) shutdown: CancellationToken,
}

impl EndpointRefresh {
    /// Runs until shutdown.
    pub(crate) async fn run(mut self) {
        let shutdown = self.shutdown.clone();
        tokio::select! {
            () = self.run_loop() => {}
            () = shutdown.cancelled() => {}
        }
    }

    async fn run_loop(&mut self) {
        loop {
            // After an error the client keeps the known addresses, and the next round asks again.
            if let Ok(members) = self
                .client
                .monotonic(|client| async move { client.members().await })
                .await
            {
                let mut endpoints: Vec<String> =
                    members.into_iter().map(|member| member.address).collect();
                endpoints.sort_unstable();
                self.save(endpoints);
            }
            let pause = match self.config.metad.len() {
                0 | 1 => REFRESH_INTERVAL_ALONE,
                2 => REFRESH_INTERVAL_PAIR,
                _ => REFRESH_INTERVAL,
            };
            tokio::time::sleep(pause).await;
        }
    }

    fn save(&mut self, endpoints: Vec<String>) {
        if endpoints.is_empty() || endpoints == self.config.metad {
            return;
        }
        self.config.metad = endpoints;
        match self.data.save(&self.config) {
            Ok(()) => {
                tracing::info!(
                    endpoints = self.config.metad.join(" "),
                    "saved the addresses of the metad nodes"
                );
            }
            Err(error) => tracing::warn!(%error, "cannot save the addresses of the metad nodes"),
        }
    }
}
