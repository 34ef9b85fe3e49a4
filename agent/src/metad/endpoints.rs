//! Keeps the list of metad nodes in the agent's configuration up to date. An agent joins through one node, and must
//! find the others when that node is gone, also after a restart.
//!
//! Every change of the members grows the log, so the agent sends a report within a heartbeat, and the answer names the
//! new members. The routine refresh is for nodes of earlier versions, and for reports that do not get through.

use crate::config::{AgentConfig, AgentDir};
use qsfs_proto::api::MetadError;
use qsfs_proto::client::MetadClient;
use qsfs_proto::identity::LiveIdentity;
use qsfs_proto::internal::given_first;
use qsfs_proto::ticks::next_idle_tick;
use qsfs_zstor::id::ClientId;
use qsfs_zstor::random::os_rng;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Time between two refreshes while three nodes or more are known.
const REFRESH_INTERVAL: Duration = Duration::from_secs(15);
/// While nothing seems to change in the cluster, this many intervals pass between two refreshes. No refresh is needed
/// while the leader confirms that its log has not grown.
const IDLE_PAUSES: u32 = 4;
/// Time between two refreshes while two nodes are known, when a third node is probably about to join.
const REFRESH_INTERVAL_PAIR: Duration = Duration::from_secs(5);
/// Time between two refreshes while only one node is known. If that node fails, the agent cannot learn of any other
/// node.
const REFRESH_INTERVAL_ALONE: Duration = Duration::from_millis(500);

/// How to give a new address to an agent that finds no node.
const ADVICE: &str = "If the cluster has moved, give the agent the address of one metadata node: add \
    `QSFS_METAD=HOST:PORT` to /etc/default/qsfs-agent and run `systemctl restart qsfs-agent`, or start \
    `qsfs agent serve` with `--metad HOST:PORT`";

/// Returns a client that tries the addresses that the user has given, and those of the configuration.
pub(crate) fn client(
    given: &[String],
    config: &AgentConfig,
    identity: impl Into<LiveIdentity>,
) -> Result<MetadClient, MetadError> {
    let own = ClientId::random(&mut os_rng());
    let client = MetadClient::new(given_first(given, &config.metad), identity, own)?;
    Ok(client
        .with_address_advice(ADVICE.to_owned())
        .following_members())
}

/// Task that asks metad for its nodes and saves their addresses.
pub(crate) struct EndpointRefresh {
    pub(crate) client: MetadClient,
    pub(crate) config: AgentConfig,
    pub(crate) data: Arc<AgentDir>,
    pub(crate) shutdown: CancellationToken,
    /// Whether the last attempt to save has failed, which was logged.
    pub(crate) has_failed_to_save: bool,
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
        let mut has_warned = false;
        loop {
            let applied = self.client.applied();
            let asked = self
                .client
                .monotonic(|client| async move { client.members().await });
            // After an error the client keeps the known addresses, and the next round asks again.
            let answer = asked.await;
            let is_answered = answer.is_ok();
            match answer {
                Ok(_) => has_warned = false,
                Err(error @ MetadError::Unreachable(_)) if !has_warned => {
                    has_warned = true;
                    tracing::warn!("{error}");
                }
                Err(_) => {}
            }
            let learned = self.client.learned_addresses();
            self.save(learned.merge(&self.config.metad));
            let pause = match learned.members().len() {
                0 | 1 => REFRESH_INTERVAL_ALONE,
                2 => REFRESH_INTERVAL_PAIR,
                _ => REFRESH_INTERVAL,
            };
            for pauses in 1_u32.. {
                self.save_news_for(pause).await;
                let is_due =
                    pauses >= IDLE_PAUSES && self.client.confirmed_index() != Some(applied);
                // The answers to the agent's reports show whether the log has grown, as it does with a new member.
                if is_due
                    || !is_answered
                    || pause < REFRESH_INTERVAL
                    || self.client.applied() != applied
                {
                    break;
                }
            }
        }
    }

    /// Waits, and meanwhile saves what the answers to other requests have taught the client.
    async fn save_news_for(&mut self, pause: Duration) {
        let mut end = std::pin::pin!(tokio::time::sleep(pause));
        loop {
            tokio::select! {
                () = &mut end => return,
                () = next_idle_tick(), if !self.has_failed_to_save => {}
            }
            self.save(self.client.learned_addresses().merge(&self.config.metad));
        }
    }

    fn save(&mut self, endpoints: Vec<String>) {
        if endpoints == self.config.metad {
            return;
        }
        let before = std::mem::replace(&mut self.config.metad, endpoints);
        match self.data.save(&self.config) {
            Ok(()) => {
                self.has_failed_to_save = false;
                tracing::info!(
                    endpoints = self.config.metad.join(" "),
                    "saved the addresses of the metad nodes"
                );
            }
            Err(error) => {
                // The next round tries again.
                self.config.metad = before;
                if !std::mem::replace(&mut self.has_failed_to_save, true) {
                    tracing::warn!(%error, "cannot save the addresses of the metad nodes");
                }
            }
        }
    }
}
