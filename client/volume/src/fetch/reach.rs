//! Refuses reads at once while the cluster is known to be away, so that programs do not wait for a deadline per read.
//!
//! The session polls metad and reports the outcome here. metad counts as away only after [`AWAY_AFTER`], which is
//! longer than any read waits for it. Even then the backends are read for as long as one of them answers, because a
//! datafile whose record is in memory does not need metad. Other records come from a node that is cut off from its
//! majority, if one answers.

use super::{FetchError, Fetcher};
use futures::StreamExt;
use parking_lot::Mutex;
use qsfs_fs::store_api::StoreError;
use qsfs_proto::api::{MetadError, Verdict};
use qsfs_zstor::codec::TooFewShards;
use qsfs_zstor::id::{BackendId, DatafileId};
use qsfs_zstor::record::EncodingRecord;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// metad counts as away when all polls have failed for this long.
const AWAY_AFTER: Duration = Duration::from_secs(30);
/// The pause between two checks of the backends while metad is away.
const PING_EVERY: Duration = Duration::from_millis(500);
/// How long the first read after a pause waits for the cluster. The network may have returned just before that read.
const GRACE: Duration = Duration::from_secs(1);
/// A read gets the grace if no read was refused for this long.
const GRACE_AFTER: Duration = Duration::from_secs(5);
/// A read waits this long for the leader, before it asks the other nodes too.
const LEADER_HEAD_START: Duration = Duration::from_secs(1);
/// How long the node of the own home may take for an answer while metad is away.
const STALE_ANSWER_MAX: Duration = Duration::from_secs(5);

/// Which part of the cluster answers, as far as is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Reach {
    /// metad answers, or has not been silent for long.
    #[default]
    Cluster,
    /// A metadata node without a majority answers.
    CutOffNode,
    /// metad is away, but backends may answer.
    OnlyBackends,
    Nothing,
}

impl Reach {
    const fn allows_read(self, has_record: bool) -> bool {
        match self {
            Self::Cluster | Self::CutOffNode => true,
            Self::OnlyBackends => has_record,
            Self::Nothing => false,
        }
    }
}

/// The polls of metad that have failed in a row.
#[derive(Debug, Default)]
pub(crate) struct FailedPolls {
    /// When the first of them began.
    since: Option<Instant>,
}

impl FailedPolls {
    /// Adds a poll that began at `asked` and has failed at `now`. Returns whether metad counts as away. One poll is
    /// never enough, because it also fails if this process was stopped for a while.
    pub(crate) fn add(&mut self, asked: Instant, now: Instant) -> bool {
        let is_repeated = self.since.is_some();
        let since = *self.since.get_or_insert(asked);
        is_repeated && now.saturating_duration_since(since) >= AWAY_AFTER
    }
}

/// What a fetcher knows about the reach of the network.
#[derive(Debug, Default)]
pub(super) struct Reachability {
    reach: watch::Sender<Reach>,
    refused_at: Mutex<Option<Instant>>,
    /// Whether a read has not got its record from the leader since the last successful poll.
    is_leader_late: AtomicBool,
    /// The backends that have not answered their last ping during [`Reach::CutOffNode`].
    silent: Mutex<BTreeSet<BackendId>>,
}

impl Fetcher {
    pub(crate) fn reach(&self) -> Reach {
        *self.reachability.reach.borrow()
    }

    /// Notes that metad has answered.
    pub(crate) fn note_metad_answers(&self) {
        self.reachability
            .is_leader_late
            .store(false, Ordering::Relaxed);
        if self.reach() != Reach::Cluster {
            self.reachability.reach.send_replace(Reach::Cluster);
            tracing::info!("the cluster answers again");
        }
    }

    /// Notes that the copy at the second home answers instead of a leader. It cannot know which backends work now.
    pub(crate) fn note_only_copy_answers(&self) {
        if self.reach() != Reach::CutOffNode {
            self.reachability.silent.lock().clear();
            self.reachability.reach.send_replace(Reach::CutOffNode);
        }
    }

    /// Notes that metad is away.
    pub(crate) fn note_metad_is_away(&self) {
        if self.reach() == Reach::Cluster {
            self.reachability.silent.lock().clear();
            let has_stale_records = self.reachability.is_leader_late.load(Ordering::Relaxed);
            self.reachability.reach.send_replace(if has_stale_records {
                Reach::CutOffNode
            } else {
                Reach::OnlyBackends
            });
            tracing::warn!(
                "the cluster is away; until it answers again, only the cache and the disks at home can be read"
            );
        }
    }

    /// Checks which nodes and backends answer whenever metad is away. Runs until the future is dropped.
    pub(crate) async fn watch_backends(self: Arc<Self>) {
        let reach = &self.reachability.reach;
        let nodes = async {
            let mut changes = reach.subscribe();
            while changes.wait_for(|now| *now != Reach::Cluster).await.is_ok() {
                self.look_for_cut_off_node().await;
                sleep(PING_EVERY).await;
            }
        };
        let backends = async {
            let mut changes = reach.subscribe();
            while changes.wait_for(|now| *now != Reach::Cluster).await.is_ok() {
                self.ping_backends().await;
                sleep(PING_EVERY).await;
            }
        };
        tokio::join!(nodes, backends);
    }

    fn change_reach(&self, from: &[Reach], to: Reach) {
        let reach = &self.reachability.reach;
        reach.send_if_modified(|now| from.contains(now) && std::mem::replace(now, to) != to);
    }

    async fn look_for_cut_off_node(&self) {
        match timeout(STALE_ANSWER_MAX, self.cluster.stale_backends()).await {
            Ok(Some(listed)) => {
                self.backends.add_unknown(listed);
                self.change_reach(&[Reach::OnlyBackends, Reach::Nothing], Reach::CutOffNode);
            }
            _ => self.change_reach(&[Reach::CutOffNode], Reach::OnlyBackends),
        }
    }

    async fn ping_backends(&self) {
        let mut pings = self.backends.ping_all();
        let mut any_answers = false;
        while let Some((id, answers)) = pings.next().await {
            if answers {
                any_answers = true;
                self.reachability.silent.lock().remove(&id);
                self.change_reach(&[Reach::Nothing], Reach::OnlyBackends);
            } else if self.reach() == Reach::CutOffNode {
                self.reachability.silent.lock().insert(id);
            }
        }
        if !any_answers {
            self.change_reach(&[Reach::OnlyBackends], Reach::Nothing);
        }
    }

    /// Whether this home is cut off, and the backend is on the other side. No leader can tell that then.
    pub(super) fn is_cut_off_from(&self, id: BackendId) -> bool {
        self.reach() == Reach::CutOffNode && self.reachability.silent.lock().contains(&id)
    }

    /// Fails if this home is cut off from too many shards of a record.
    pub(super) fn check_shards_in_reach(&self, record: &EncodingRecord) -> Result<(), FetchError> {
        if self.reach() != Reach::CutOffNode {
            return Ok(());
        }
        let shards = 0..record.shards.len();
        let failed = Vec::from_iter(
            shards.filter(|shard| self.is_cut_off_from(record.shards[*shard].backend)),
        );
        let (usable, needed) = (record.shards.len() - failed.len(), record.geometry.data());
        // If no backend answers, the agent of this home may just be starting.
        if usable >= needed
            || self
                .backends
                .hosted()
                .into_iter()
                .all(|id| self.is_cut_off_from(id))
        {
            return Ok(());
        }
        let reason = "the other backends do not answer".to_owned();
        Err(FetchError::TooFewShards(
            TooFewShards {
                row: 0,
                usable,
                needed,
                failed,
            },
            reason,
        ))
    }

    /// Whether metad counts so many backends as down, some of them remote, that a failed read is not worth repeating.
    pub(super) fn needs_absent_home(&self, record: &EncodingRecord) -> bool {
        let is_down = |id: &BackendId| {
            self.backends
                .describe(*id)
                .is_some_and(|one| one.verdict >= Verdict::Down)
        };
        let down = Vec::from_iter(
            record
                .shards
                .iter()
                .map(|shard| shard.backend)
                .filter(is_down),
        );
        down.len() > record.geometry.parity()
            && self.backends.remote().iter().any(|id| down.contains(id))
    }

    /// Returns the record of a datafile from the leader, or from any node if the leader is late. If that record is
    /// outdated, the read fails to find its shards and asks the leader.
    pub(super) async fn record_for_read(
        &self,
        id: DatafileId,
    ) -> Result<EncodingRecord, FetchError> {
        let is_late = &self.reachability.is_leader_late;
        if self.reach() == Reach::CutOffNode {
            let found = timeout(STALE_ANSWER_MAX, self.cluster.stale_record(self.volume, id)).await;
            let reason = "the nodes that answer do not know this datafile";
            return found
                .ok()
                .flatten()
                .ok_or_else(|| MetadError::NoQuorum(reason.to_owned()).into());
        }
        let stale = async {
            if !is_late.load(Ordering::Relaxed) {
                sleep(LEADER_HEAD_START).await;
            }
            self.cluster.stale_record(self.volume, id).await
        };
        tokio::select! {
            biased;
            record = self.record(id) => record,
            Some(record) = stale => {
                is_late.store(true, Ordering::Relaxed);
                Ok(record)
            }
        }
    }

    fn has_record(&self, id: DatafileId) -> bool {
        self.objects.lock().known.contains_key(&id)
    }

    /// Whether the parts of the cluster that a fetch of this datafile needs may answer.
    pub(super) fn is_reachable(&self, id: DatafileId) -> bool {
        let reach = self.reach();
        reach == Reach::Cluster || reach.allows_read(self.has_record(id))
    }

    /// Whether all groups of a range are in memory or in the read cache.
    fn has_groups(&self, id: DatafileId, range: Range<u64>) -> bool {
        self.known_object(id).is_some_and(|object| {
            let has_group = |group| self.is_cached(&object, &object.group(group));
            range.end <= object.header().plain_bytes()
                && object.groups_covering(range).all(has_group)
        })
    }

    /// Fails if a read of this range needs a part of the cluster that is away.
    pub(super) async fn check_reach(
        &self,
        id: DatafileId,
        range: Range<u64>,
    ) -> Result<(), StoreError> {
        if self.is_reachable(id) || self.has_groups(id, range) {
            return Ok(());
        }
        let has_record = self.has_record(id);
        let refused_at = *self.reachability.refused_at.lock();
        let grace = match refused_at {
            Some(at) if at.elapsed() < GRACE_AFTER => Duration::ZERO,
            _ => GRACE,
        };
        let mut changes = self.reachability.reach.subscribe();
        let allowed = changes.wait_for(|reach| reach.allows_read(has_record));
        if timeout(grace, allowed).await.is_ok() {
            return Ok(());
        }
        *self.reachability.refused_at.lock() = Some(Instant::now());
        Err(StoreError::Offline(id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metad_is_away_only_after_repeated_failures_for_a_long_time() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut outage = FailedPolls::default();
        assert!(!outage.add(at(0), at(15)));
        assert!(!outage.add(at(18), at(29)));
        assert!(outage.add(at(29), at(30)));
        let mut stopped_process = FailedPolls::default();
        assert!(!stopped_process.add(at(0), at(3_600)));
    }
}
