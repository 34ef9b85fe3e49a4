//! Refuses reads at once while the cluster is known to be away, so that programs do not wait for a deadline per read.
//!
//! The session polls metad and reports the outcome here. metad counts as away only after [`AWAY_AFTER`], which is
//! longer than any read waits for it. Even then the backends are read for as long as one of them answers, because a
//! datafile whose record is in memory does not need metad.

use super::Fetcher;
use parking_lot::Mutex;
use qsfs_fs::store_api::StoreError;
use qsfs_zstor::id::DatafileId;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// metad counts as away when all polls have failed for this long.
const AWAY_AFTER: Duration = Duration::from_secs(30);
/// The pause between two checks of the backends while metad is away.
const PING_EVERY: Duration = Duration::from_millis(500);
/// How long the first read after a pause waits for the cluster. The network may have returned just before that read.
const GRACE: Duration = Duration::from_secs(1);
/// A read gets the grace if no read was refused for this long.
const GRACE_AFTER: Duration = Duration::from_secs(5);

/// Which part of the cluster answers, as far as is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Reach {
    /// metad answers, or has not been silent for long.
    #[default]
    Cluster,
    /// metad is away, but backends may answer.
    OnlyBackends,
    Nothing,
}

impl Reach {
    const fn allows_read(self, has_record: bool) -> bool {
        match self {
            Self::Cluster => true,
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
}

impl Fetcher {
    pub(crate) fn reach(&self) -> Reach {
        *self.reachability.reach.borrow()
    }

    /// Notes that metad has answered.
    pub(crate) fn note_metad_answers(&self) {
        if self.reach() != Reach::Cluster {
            self.reachability.reach.send_replace(Reach::Cluster);
            tracing::info!("the cluster answers again");
        }
    }

    /// Notes that metad is away.
    pub(crate) fn note_metad_is_away(&self) {
        if self.reach() == Reach::Cluster {
            self.reachability.reach.send_replace(Reach::OnlyBackends);
            tracing::warn!(
                "the cluster is away; reads of data that is not local fail until it answers again"
            );
        }
    }

    /// Checks whether a backend answers whenever metad is away. Runs until the future is dropped.
    pub(crate) async fn watch_backends(self: Arc<Self>) {
        let reach = &self.reachability.reach;
        let mut changes = reach.subscribe();
        while changes.wait_for(|now| *now != Reach::Cluster).await.is_ok() {
            let found = match self.backends.any_answers().await {
                true => Reach::OnlyBackends,
                false => Reach::Nothing,
            };
            reach.send_if_modified(|now| {
                *now != Reach::Cluster && std::mem::replace(now, found) != found
            });
            tokio::time::sleep(PING_EVERY).await;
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
        if tokio::time::timeout(grace, allowed).await.is_ok() {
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
