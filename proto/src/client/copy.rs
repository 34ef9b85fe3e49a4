//! Reads from the metadata node of the second home while the main home is off.
//!
//! With two homes, only the main one votes, and the node of the other keeps a copy. That node can never be part of a
//! majority, so a read-only mount beside it would stop whenever the main home is off. A client that may read copies
//! uses such a node once the node has lost contact with its leader, and until a leader answers again.

use super::retry::{AttemptError, OpenNode};
use super::{MONOTONIC_AGE_MS, MetadClient, wrong_answer};
use crate::api::MetadError;
use crate::internal::Homes;
use crate::query::{Answer, Query};
use crate::server::Consistency;
use crate::wire::{Wire as _, pb};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Time before each search for a copy. A leader usually answers sooner, so that no other node is asked.
const SEARCH_PAUSE: Duration = Duration::from_secs(1);
/// Pause between two attempts to reach a leader while the copy is in use.
const LEADER_PAUSE: Duration = Duration::from_secs(2);

/// The address of the node whose copy the reads use now.
#[derive(Debug, Default)]
pub(super) struct CopyInUse {
    address: Mutex<Option<String>>,
    is_forbidden: AtomicBool,
}

impl CopyInUse {
    fn address(&self) -> MutexGuard<'_, Option<String>> {
        self.address.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether an old answer to this query only shows an earlier state of the files. That is not so for access rules.
pub(super) const fn may_answer(query: &Query) -> bool {
    matches!(
        query,
        Query::Volume(_)
            | Query::VolumeById(_)
            | Query::Volumes
            | Query::Records { .. }
            | Query::ReleasedRecord { .. }
            | Query::ListRecords { .. }
            | Query::Backends
            | Query::BackendFacts
            | Query::Agents
            | Query::Settings
            | Query::Members
            | Query::Tail(_)
            | Query::SetAsideTail { .. }
            | Query::Retention(_)
            | Query::Breaks(_)
            | Query::History { .. }
            | Query::StateRecords { .. }
            | Query::ListStateRecords { .. }
            | Query::StorageLimits { .. }
            | Query::Locations { .. }
            | Query::RequiredDisks(_)
            | Query::Homes
    )
}

impl MetadClient {
    /// The same client, whose reads use the copy at the second home while the main home does not answer.
    #[doc(hidden)]
    #[must_use]
    pub fn reading_copies(self) -> Self {
        Self {
            copy: Some(Arc::default()),
            ..self
        }
    }

    /// Keeps this client and its clones from using the answers of a copy, or lets them do so again.
    #[doc(hidden)]
    pub fn forbid_copies(&self, is_forbidden: bool) {
        if let Some(copy) = &self.copy {
            copy.is_forbidden.store(is_forbidden, Ordering::Release);
        }
    }

    /// Whether the reads of this client use a copy now, or would if that were not forbidden.
    #[doc(hidden)]
    pub fn reads_copy(&self) -> bool {
        self.copy
            .as_ref()
            .is_some_and(|copy| copy.address().is_some())
    }

    /// Reads the main location. The clusters of older versions have none.
    #[doc(hidden)]
    pub async fn homes(&self) -> Result<Homes, MetadError> {
        match self.ask(Query::Homes).await {
            Ok(Answer::Homes(homes)) => Ok(homes),
            Ok(_) => Err(wrong_answer()),
            Err(MetadError::Invalid(_)) => Ok(Homes::default()),
            Err(error) => Err(error),
        }
    }

    pub(super) async fn ask_nodes_or_copy(
        &self,
        copy: &Arc<CopyInUse>,
        query: Query,
    ) -> Result<Answer, MetadError> {
        if let Some(answer) = self.ask_copy(copy, &query).await {
            return answer;
        }
        let from_copy = async {
            loop {
                sleep(SEARCH_PAUSE).await;
                self.search_copy(copy).await;
                if let Some(answer) = self.ask_copy(copy, &query).await {
                    return answer;
                }
            }
        };
        tokio::select! {
            biased;
            answer = self.ask_nodes(query.clone()) => answer,
            answer = from_copy => answer,
        }
    }

    /// Returns the answer of the copy, or `None` if no copy is in use or if it does not answer.
    async fn ask_copy(
        &self,
        copy: &CopyInUse,
        query: &Query,
    ) -> Option<Result<Answer, MetadError>> {
        if copy.is_forbidden.load(Ordering::Acquire) {
            return None;
        }
        let address = copy.address().clone()?;
        match self.ask_one(&address, query).await {
            Ok(reply) => Some(self.stale().open_reply(reply)),
            Err(AttemptError::Final { error, .. }) => Some(Err(error)),
            Err(_) => None,
        }
    }

    /// Begins to use a node that keeps a copy and has lost its leader, if there is one.
    async fn search_copy(&self, copy: &Arc<CopyInUse>) {
        let addresses = self.shared.nodes.addresses().into_iter();
        let asked = addresses.map(|address| async move {
            let reply = self.ask_one(&address, &Query::Homes).await.ok()?;
            let is_cut_off = reply.age_ms.is_none_or(|age_ms| age_ms >= MONOTONIC_AGE_MS);
            let is_copy = matches!(Answer::from_wire(reply.answer), Ok(Answer::Homes(homes)) if homes.is_copy);
            is_copy.then_some((address, is_cut_off))
        });
        let mut asked: FuturesUnordered<_> = asked.collect();
        while let Some(found) = asked.next().await {
            let Some((address, is_cut_off)) = found else {
                continue;
            };
            if is_cut_off && copy.address().replace(address.clone()).is_none() {
                tracing::warn!(
                    address,
                    "the main home does not answer; reading the copy of the metadata"
                );
                let to_leader = Self {
                    consistency: Consistency::Linearizable,
                    observed: None,
                    copy: None,
                    ..self.clone()
                };
                tokio::spawn(to_leader.wait_for_leader(Arc::downgrade(copy)));
            }
            return;
        }
    }

    /// Ends the use of the copy when a leader answers.
    async fn wait_for_leader(self, copy: Weak<CopyInUse>) {
        while copy.strong_count() > 0 && self.ask_nodes(Query::Homes).await.is_err() {
            sleep(LEADER_PAUSE).await;
        }
        if let Some(copy) = copy.upgrade() {
            tracing::info!("a leader of the metadata nodes answers again");
            *copy.address() = None;
        }
    }

    /// Asks one node once for what it has applied.
    pub(super) async fn ask_one(
        &self,
        address: &str,
        query: &Query,
    ) -> Result<pb::AskReply, AttemptError> {
        let nodes = &self.shared.nodes;
        let call = |at: OpenNode| {
            let mut stub = at.open.stub.stub;
            let request = pb::AskRequest {
                resumes: true,
                members_digest: None,
                stale: true,
                query: query.to_wire(),
            };
            async move { Ok(stub.ask(request).await?.into_inner()) }
        };
        let deadline = Instant::now() + nodes.timing.read;
        nodes
            .attempt(address, deadline, nodes.timing.attempt, &call)
            .await
    }
}
