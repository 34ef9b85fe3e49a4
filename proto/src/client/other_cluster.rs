//! Finds out whether nodes of two starts of the cluster both have a leader.
//!
//! A client may reach two clusters that cannot reach each other. It names a node of the earlier one in its reports.
//! It searches soon when it has seen two starts, and otherwise every few minutes: a client whose leader keeps
//! answering would never contact the winner.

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
/// Time between two searches without a suspicion. Each costs one connection to every node.
const ROUTINE_PAUSE: Duration = Duration::from_secs(300);
/// A suspicion ends when so many searches in a row have found nothing.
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

    /// Whether a search is due. If so, it counts as begun.
    fn begin_search(&mut self, now: Instant) -> bool {
        let pause = if self.searches_left > 0 {
            SEARCH_PAUSE
        } else {
            ROUTINE_PAUSE
        };
        let is_due = now >= *self.searched.get_or_insert(now) + pause;
        if is_due {
            self.searches_left = self.searches_left.saturating_sub(1);
            self.searched = Some(now);
        }
        is_due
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
        if earlier.begin_search(Instant::now())
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let client = self.clone();
            runtime.spawn(async move {
                let nodes = &client.shared.nodes;
                let mut unused = nodes.addresses();
                unused.retain(|address| nodes.connector(address).current().is_none());
                let found = client.find_other_cluster().await;
                // An open connection would cost an idle client its keep-alives.
                for address in unused {
                    nodes.drop_connection(&address);
                }
                let mut earlier = nodes.earlier();
                if found.is_some() {
                    earlier.searches_left = EMPTY_SEARCHES_MAX;
                }
                earlier.found = found;
            });
        }
        earlier.found.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_searches_rarely_unless_it_has_seen_two_starts() {
        let began = Instant::now();
        let mut nodes = EarlierNodes::default();
        let searched_s = Vec::from_iter((0..800).filter(|second| {
            nodes.note_start(u64::from(*second >= 400));
            nodes.begin_search(began + Duration::from_secs(*second))
        }));
        assert_eq!(searched_s, [300, 400, 403, 406, 706]);
    }
}
