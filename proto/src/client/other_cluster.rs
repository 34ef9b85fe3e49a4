//! Finds out whether nodes of two starts of the cluster both have a leader.
//!
//! A client may reach two clusters that cannot reach each other. It follows the later start, and names a node of the
//! earlier one in its reports. A client that has seen only one start asks nobody.

use super::MetadClient;
use super::connection::NodeConnection;
use crate::query::Query;
use crate::status::{Finding, FindingKind, StatusVerdict};
use crate::wire::{Wire as _, pb};
use futures::future::join_all;
use qsfs_zstor::id::ClusterId;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// How long a node has for its greeting on a fast network. `qsfs status` waits this long for a node that is off.
const GREETING_DEADLINE: Duration = Duration::from_secs(1);
/// Least time between two searches.
const SEARCH_PAUSE: Duration = Duration::from_secs(3);
/// The searches end when so many in a row have found nothing.
const EMPTY_SEARCHES_MAX: u32 = 3;

/// What a client knows about the nodes of earlier starts.
#[derive(Default)]
pub(super) struct EarlierNodes {
    last_start_s: Option<u64>,
    searches_left: u32,
    searched: Option<Instant>,
    found: Option<String>,
}

impl EarlierNodes {
    /// Notes the start that a node has reported in its greeting.
    pub(super) fn note_start(&mut self, start_s: u64) {
        if self
            .last_start_s
            .replace(start_s)
            .is_some_and(|last_s| last_s != start_s)
        {
            self.searches_left = EMPTY_SEARCHES_MAX;
        }
    }
}

/// Returns the finding about a node of a second cluster. `witness` is whoever that node has answered.
pub fn two_clusters(address: &str, witness: &str) -> Finding {
    let address = address.escape_debug();
    let text = format!(
        "the former metadata node at {address} answers {witness} for a second cluster, and neither cluster gets what \
         is written to the other; stop that node (systemctl disable --now qsfs-metad)"
    );
    Finding::new(
        FindingKind::TwoClusters,
        address,
        StatusVerdict::Critical,
        text,
    )
}

impl MetadClient {
    /// Asks all known nodes. If clusters of two starts have a leader, returns the address of a node of the earlier one.
    #[doc(hidden)]
    pub async fn find_other_cluster(&self) -> Option<String> {
        let nodes = &self.shared.nodes;
        let greeted = nodes.addresses().into_iter().map(|address| async move {
            let open = nodes
                .connector(&address)
                .connect(None, GREETING_DEADLINE)
                .await?
                .ok()?;
            let hello = &open.stub.hello;
            let is_ours = ClusterId::from_wire(hello.cluster.clone()) == Ok(nodes.cluster);
            Some((
                hello.began_anew.filter(|_| is_ours)?,
                address,
                open.stub.clone(),
            ))
        });
        let greeted: Vec<_> = join_all(greeted).await.into_iter().flatten().collect();
        if greeted.windows(2).all(|pair| pair[0].0 == pair[1].0) {
            return None;
        }
        let led = greeted
            .into_iter()
            .map(|(start_s, address, node)| async move {
                self.has_leader(&address, node)
                    .await
                    .then_some((start_s, address))
            });
        let led: Vec<_> = join_all(led).await.into_iter().flatten().collect();
        let (earliest, latest) = led.iter().min().zip(led.iter().max())?;
        (earliest.0 < latest.0).then(|| earliest.1.clone())
    }

    /// Only a node whose cluster has a leader answers a linearizable read.
    async fn has_leader(&self, address: &str, mut node: NodeConnection) -> bool {
        let nodes = &self.shared.nodes;
        let request = pb::AskRequest {
            resumes: true,
            members_digest: None,
            stale: false,
            query: Query::Members.to_wire(),
        };
        let limit = nodes.timing.connect + nodes.allowance(address);
        let has_answered = matches!(timeout(limit, node.stub.ask(request)).await, Ok(Ok(_)));
        if !has_answered {
            // The greeting may have come from a process that has ended since.
            nodes.drop_connection(address);
        }
        has_answered
    }

    /// Returns what the last search has found, and begins the next one if it is due.
    pub(super) fn watch_other_cluster(&self) -> Option<String> {
        let mut earlier = self.shared.nodes.earlier();
        if earlier.searches_left > 0
            && earlier
                .searched
                .is_none_or(|at| at.elapsed() >= SEARCH_PAUSE)
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            earlier.searches_left -= 1;
            earlier.searched = Some(Instant::now());
            let client = self.clone();
            runtime.spawn(async move {
                let found = client.find_other_cluster().await;
                let mut earlier = client.shared.nodes.earlier();
                if found.is_some() {
                    earlier.searches_left = EMPTY_SEARCHES_MAX;
                }
                earlier.found = found;
            });
        }
        earlier.found.clone()
    }
}
