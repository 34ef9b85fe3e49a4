//! Keeps a mount informed about the retention of its volume, and reports unusual changes to metad.
//!
//! What retention holds changes only after the volume has changed, or when a state expires. At other times the mount
//! asks rarely. [`crate::push::rewrites`] decides which changes are unusual.

use super::Session;
use super::mount::Mount;
use crate::fetch::reach::Reach;
use crate::push::transfer::TransferContext;
use crate::volume_store::VolumeStore;
use qsfs_proto::api::{Mutation, Retention};
use qsfs_proto::clock::now_ms;
use qsfs_proto::ticks::{next_idle_tick, next_tick};
use qsfs_zstor::id::DatafileId;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Time between two checks whether there is something to ask or to report.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Time between two reads of the retention while the volume changes, or while held data is due to be freed.
const ASK_EVERY: Duration = Duration::from_secs(3);
/// Time between two reads of the retention at other times.
const IDLE_ASK_EVERY: Duration = Duration::from_secs(50);
/// The volume counts as changing for this long after a change, because releases and a new state follow it.
const CHANGING_TIME: Duration = Duration::from_secs(10);
/// Deadline of a report on a fast network. It is short, because the age in the report is wrong by the time that the
/// report takes to arrive.
const REPORT_DEADLINE: Duration = Duration::from_secs(2);
/// Maximum time for which the end of a mount waits for its last report.
const LAST_REPORT_MAX: Duration = Duration::from_secs(5);

struct RetentionWatch {
    context: TransferContext,
    mount: Arc<Mount>,
    store: Arc<VolumeStore>,
}

impl RetentionWatch {
    /// Runs until the future is dropped.
    async fn run(self) {
        let mut retention = self.ask().await.unwrap_or_default();
        let mut asked = Instant::now();
        let mut progress = self.progress();
        let mut changed = Instant::now();
        loop {
            match changed.elapsed() < CHANGING_TIME {
                true => next_tick(LOOK_EVERY).await,
                false => next_idle_tick().await,
            }
            let now = self.progress();
            if std::mem::replace(&mut progress, now) != now {
                changed = Instant::now();
            }
            let is_freeing = retention
                .first_freed_ms
                .is_some_and(|at_ms| at_ms <= now_ms());
            let pause = match is_freeing || changed.elapsed() < CHANGING_TIME {
                true => ASK_EVERY,
                false => IDLE_ASK_EVERY,
            };
            if asked.elapsed() >= pause {
                asked = Instant::now();
                // A mount that writes must learn of a new storage limit before it has accepted much.
                let (answer, ()) =
                    tokio::join!(self.ask(), self.context.backends.refresh_storage_limit());
                retention = answer.unwrap_or(retention);
            }
            self.report().await;
        }
    }

    /// Returns values that change with every operation, and with every commit of a journal.
    fn progress(&self) -> (u64, Option<DatafileId>) {
        let head = self
            .mount
            .pusher()
            .map(|pusher| pusher.status().head.datafile);
        (self.mount.filesystem.namespace().applied_sequence(), head)
    }

    /// Reads the retention and applies it. Without an answer, the former retention stays.
    async fn ask(&self) -> Option<Retention> {
        let cluster = &self.context.cluster;
        let answer = cluster.retention_after_earlier_reads(self.context.volume);
        let retention = answer.await.ok()?;
        self.store.set_retention(&retention);
        let newest_ms = retention.newest_ms.filter(|_| retention.is_on());
        self.mount.committed.rewrites().note_newest_state(newest_ms);
        Some(retention)
    }

    fn is_writer(&self) -> bool {
        self.mount.pusher().is_some() && self.mount.store.fenced().is_none()
    }

    /// Sends a report if one is due.
    async fn report(&self) {
        let due = self.mount.committed.rewrites().due(Instant::now());
        let Some(rewrite) = due.filter(|_| self.is_writer()) else {
            return;
        };
        let mutation = Mutation::ReportRewrite {
            volume: self.context.volume,
            epoch: self.context.epoch.get(),
            rewrite,
        };
        match self.context.cluster.mutate(mutation, REPORT_DEADLINE).await {
            Ok(_) => {
                self.mount.committed.rewrites().note_reported(&rewrite);
                tracing::warn!(
                    bytes = rewrite.bytes,
                    of_bytes = rewrite.of_bytes,
                    "programs have overwritten or removed an unusual part of the volume; `qsfs status` names the last \
                     state before"
                );
            }
            Err(error) => {
                tracing::debug!(%error, "the report of an unusual change is sent again soon")
            }
        }
    }
}

impl Session {
    fn retention_watch(&self) -> RetentionWatch {
        RetentionWatch {
            context: self.context.clone(),
            mount: Arc::clone(&self.mount),
            store: Arc::clone(&self.store),
        }
    }

    /// Starts the task that reads the retention and reports unusual changes.
    pub(super) fn watch_retention(&self) {
        let watching = self.retention_watch().run();
        tokio::spawn(self.tasks.clone().run_until_cancelled_owned(watching));
    }

    /// Reports an unusual change now, because the session ends.
    pub(super) async fn report_rewrite(&self) {
        let watch = self.retention_watch();
        let may_be_due = self.mount.committed.rewrites().may_be_due(Instant::now());
        if may_be_due && watch.is_writer() && self.fetcher.reach() == Reach::Cluster {
            let reporting = async {
                watch.ask().await;
                watch.report().await;
            };
            // The mount must end even if metad does not answer.
            let _ = tokio::time::timeout(LAST_REPORT_MAX, reporting).await;
        }
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::testing::FakeCluster;
    use crate::testing::sessions::{begin, contents, sync, write};
    use qsfs_fs::filesystem::Caller;
    use qsfs_fs::namespace::{Ino, Time};
    use qsfs_fs::store_api::{Store, StoreError};
    use qsfs_proto::api::BackendFacts;
    use qsfs_zstor::id::BackendId;
    use tokio_util::sync::CancellationToken;

    /// Writes until the store refuses, because it uses a calculated free space for a moment.
    async fn first_refusal(session: &Session) -> StoreError {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            if let Err(refused) = session.store.append_data(b"more") {
                return refused;
            }
            assert!(Instant::now() < deadline, "no write is refused");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn under_retention_a_full_volume_keeps_its_scheduled_snapshots_and_refuses_at_once() {
        let cluster = FakeCluster::new("2+1", 0, 1);
        let temp = tempfile::tempdir().unwrap();
        let session = begin(&cluster, temp.path()).await;
        let filesystem = &session.filesystem;
        write(&session, "removed", &contents(1, 3_000_000));
        filesystem
            .create_snapshot(b"hourly", true, Time::now())
            .unwrap();
        filesystem
            .unlink(Ino::ROOT, b"removed", Caller::current())
            .unwrap();
        sync(&session).await.unwrap();
        session.tasks.cancel();
        session.stop_event_loop().await.unwrap();
        let full = |backend| BackendFacts {
            backend,
            free_bytes: 0,
            ..BackendFacts::default()
        };
        cluster.0.lock().facts = (1..=4).map(BackendId).map(full).collect();
        session
            .context
            .backends
            .refresh(Duration::ZERO)
            .await
            .unwrap();
        for (retain_ms, snapshots) in [(60_000, 1), (0, 0)] {
            session.store.set_retention(&Retention {
                retain_ms,
                ..Retention::default()
            });
            let refused = first_refusal(&session).await;
            assert_eq!(
                matches!(refused, StoreError::VolumeFull(_)),
                retain_ms > 0,
                "{refused}"
            );
            let mount = Arc::clone(&session.mount);
            let compacting =
                tokio::task::spawn_blocking(move || mount.compact(&CancellationToken::new()));
            compacting.await.unwrap();
            assert_eq!(filesystem.snapshots().unwrap().len(), snapshots);
        }
        session.stop().await;
    }
}
