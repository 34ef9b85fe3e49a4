//! Asks metadata nodes that are cut off from their majority, as the node of a home is while its internet is down.
//!
//! Their answers may be of any age, so they only serve to find bytes, which the cipher then authenticates. The client
//! learns nothing else from them, and what such a node lacks may well exist.

use super::MetadClient;
use crate::api::Backend;
use crate::query::{Answer, Query};
use crate::wire::Wire as _;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use qsfs_zstor::id::{DatafileId, VolumeId};
use qsfs_zstor::record::EncodingRecord;
use std::time::Duration;
use tokio::time::sleep;

/// A node counts as cut off when it has not heard a leader for this long, which is longer than an election takes.
const CUT_OFF_AFTER_MS: u64 = 5_000;
const SEARCH_PAUSE: Duration = Duration::from_secs(1);

impl MetadClient {
    /// Returns the record of a datafile from the first node that has one, also if the datafile is released.
    #[doc(hidden)]
    pub async fn stale_record(
        &self,
        volume: VolumeId,
        datafile: DatafileId,
    ) -> Option<EncodingRecord> {
        let queries = [
            Query::Records {
                volume,
                datafiles: vec![datafile],
            },
            Query::ReleasedRecord { volume, datafile },
        ];
        self.ask_all_nodes(&queries, |answer, _| match answer {
            Answer::Records(records) => records
                .into_iter()
                .find(|record| record.datafile == datafile),
            _ => None,
        })
        .await
    }

    /// Returns the backends from the first node that knows any.
    #[doc(hidden)]
    pub async fn stale_backends(&self) -> Option<Vec<Backend>> {
        self.ask_all_nodes(&[Query::Backends], |answer, _| match answer {
            Answer::Backends(backends) if !backends.is_empty() => Some(backends),
            _ => None,
        })
        .await
    }

    /// Waits until a node answers that has no leader, and cannot become one by itself.
    #[doc(hidden)]
    pub async fn until_node_is_cut_off(&self) {
        // After a start, a node needs this time to find its leader.
        sleep(Duration::from_millis(CUT_OFF_AFTER_MS)).await;
        while !self.finds_cut_off_node().await {
            sleep(SEARCH_PAUSE).await;
        }
    }

    async fn finds_cut_off_node(&self) -> bool {
        let found = self.ask_all_nodes(&[Query::Members], |answer, age_ms| match answer {
            Answer::Members(members) if age_ms.is_none_or(|age_ms| age_ms >= CUT_OFF_AFTER_MS) => {
                (members.iter().filter(|member| member.voter).count() > 1).then_some(())
            }
            _ => None,
        });
        found.await.is_some()
    }

    /// Sends all queries to all nodes at once. `pick` gets each answer with its age, until it returns a value.
    async fn ask_all_nodes<T>(
        &self,
        queries: &[Query],
        pick: impl Fn(Answer, Option<u64>) -> Option<T>,
    ) -> Option<T> {
        let addresses = self.shared.nodes.addresses();
        let mut replies = FuturesUnordered::new();
        for address in &addresses {
            for query in queries {
                replies.push(self.ask_one(address, query));
            }
        }
        while let Some(reply) = replies.next().await {
            if let Ok(reply) = reply
                && let Ok(answer) = Answer::from_wire(reply.answer)
                && let Some(found) = pick(answer, reply.age_ms)
            {
                return Some(found);
            }
        }
        None
    }
}
