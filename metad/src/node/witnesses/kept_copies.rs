//! Finds the shards without a record that an older copy of a disk lacks.
//!
//! The agent checks the shards of records. But the safe state also counts on shards that wait for their deletion, which
//! only the leader can list. It orders the deletion of those that are missing, and nothing counts on them afterwards.

use crate::node::consensus::Consensus;
use crate::node::planning::leader_memory::LeaderMemory;
use crate::state::command::Command;
use crate::state::tombstones::Place;
use futures::future::try_join_all;
use qsfs_proto::api::Role;
use qsfs_proto::ca::CertificateAuthority;
use qsfs_proto::internal::{DatafileSpan, IN_MEMORY_LIFE};
use qsfs_shards::ShardClients;
use qsfs_zstor::codec::Stripe;
use qsfs_zstor::id::BackendId;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// The number of shards that are looked up at once.
const PAGE_SHARDS: usize = 64;
const RETRY_PAUSE: Duration = Duration::from_secs(5);

type CheckFailure = Box<dyn std::error::Error + Send + Sync>;

/// The task that checks. It works only while this node leads.
pub(crate) struct KeptCopyCheck {
    pub(crate) consensus: Consensus,
    pub(crate) memory: Arc<LeaderMemory>,
    pub(crate) authority: CertificateAuthority,
    /// Notified when an agent has checked a disk.
    pub(crate) due: Arc<Notify>,
}

impl KeptCopyCheck {
    /// Runs until it is dropped.
    pub(crate) async fn run(self) {
        loop {
            let due = self.memory.with_term(|term| {
                let all = term.witnesses.as_ref()?;
                Some(all.unchecked_copies())
            });
            let mut has_failed = false;
            for (backend, unchecked) in due.flatten().unwrap_or_default() {
                if let Err(error) = self.check(backend, &unchecked.only).await {
                    tracing::info!(%backend, %error, "cannot check the kept copies of a disk; it is tried again");
                    has_failed = true;
                    continue;
                }
                self.memory.with_term(|term| {
                    let all = term.witnesses.as_mut()?;
                    all.note_checked_copies(backend, &unchecked);
                    Some(())
                });
                self.memory.replan();
            }
            match has_failed {
                true => tokio::time::sleep(RETRY_PAUSE).await,
                false => self.due.notified().await,
            }
        }
    }

    /// If `only` is not empty, the shards of other datafiles are skipped.
    async fn check(&self, backend: BackendId, only: &[DatafileSpan]) -> Result<(), CheckFailure> {
        let machine = self.consensus.machine();
        let backends = Vec::from_iter(machine.read(|state| state.backend(backend))?);
        let admin = (self.authority).issue_for(Role::Admin, "check", IN_MEMORY_LIFE)?;
        let clients = ShardClients::new(&backends, &admin)?;
        let may_be_missing = |place: &Place| {
            let covers = |span: &DatafileSpan| {
                span.volume == place.volume && (span.first..=span.last).contains(&place.datafile)
            };
            only.is_empty() || only.iter().any(covers)
        };
        let mut after = None;
        loop {
            let page =
                machine.read(|state| state.tombstones_due_after(backend, after, PAGE_SHARDS))?;
            if page.is_empty() {
                return Ok(());
            }
            after = page.last().copied();
            let places = page.iter().map(|(place, _)| *place).filter(may_be_missing);
            let found = try_join_all(places.map(|place| self.if_missing(&clients, place))).await?;
            let missing = Vec::from_iter(found.into_iter().flatten());
            if !missing.is_empty() {
                tracing::info!(%backend, missing = missing.len(), "the disk lacks copies that were kept");
                let order = Command::OrderEarlyDeletes(missing);
                self.consensus.propose_internal(order).await?;
            }
            tokio::task::yield_now().await;
        }
    }

    /// Returns the place if the backend says that it lacks a piece of that shard.
    async fn if_missing(
        &self,
        clients: &ShardClients,
        place: Place,
    ) -> Result<Option<Place>, CheckFailure> {
        let tombstone = (self.consensus.machine()).read(|state| state.tombstone(&place))?;
        // An invalid record says nothing about the disk.
        let Some(stripe) = tombstone.and_then(|tombstone| Stripe::of(&tombstone.record).ok())
        else {
            return Ok(None);
        };
        let client = clients.client(place.backend)?;
        let keys = Vec::from_iter(stripe.shard_keys(place.shard).map(|key| key.to_bytes()));
        let present = try_join_all(keys.iter().map(|key| client.exists(key))).await?;
        Ok(present.contains(&false).then_some(place))
    }
}
