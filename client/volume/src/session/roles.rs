//! Starts and stops what a session does as a follower and as the writer. Every writer begins as a follower that takes
//! over.

use super::comparison::Comparison;
use super::event_loop::EventLoop;
use super::inventory::Inventory;
use super::renewal::KeptLease;
use super::task::SessionTask;
use super::view::VolumeView;
use super::{Session, follower, keys, reencoded, verification};
use crate::error::MountError;
use crate::push::Pusher;
use crate::store::StoreEvents;
use crate::tail::replicator::Replicator;
use qsfs_tail::reader::MayDiscard;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Longest wait for metad to drop the segments of a tail that is committed. Otherwise the next writer does it.
const FINISH_WAIT_MAX: Duration = Duration::from_secs(1);

/// The tasks that run now.
#[derive(Default)]
pub(super) struct RoleTasks {
    following: Option<SessionTask<Option<()>>>,
    writing: Option<(SessionTask<()>, SessionTask<Replicator>)>,
    /// Keeps the records of metad and the saved ones true.
    records: Option<SessionTask<Option<((), ())>>>,
    event_loop: Option<SessionTask<StoreEvents>>,
}

impl Session {
    pub(super) fn start_event_loop(&self, events: StoreEvents) {
        let event_loop = EventLoop::new(&self.mount, &self.context, events);
        self.running.lock().event_loop =
            Some(SessionTask::spawn(|cancelled| event_loop.run(cancelled)));
    }

    /// Waits for the jobs that have begun.
    pub(super) async fn stop_event_loop(&self) -> Option<StoreEvents> {
        let task = self.running.lock().event_loop.take();
        task?.stop().await
    }

    pub(super) fn start_following(&self) {
        // A follower has nothing that an `fsync` could wait for.
        self.store.tail.with(|tail| tail.durable = u64::MAX);
        let following = follower::run(
            Arc::clone(&self.follower),
            self.views.subscribe(),
            self.age.clone(),
        );
        self.running.lock().following = Some(SessionTask::spawn(|cancelled| {
            cancelled.run_until_cancelled_owned(following)
        }));
    }

    pub(crate) async fn stop_following(&self) {
        let task = self.running.lock().following.take();
        if let Some(task) = task {
            task.stop().await;
        }
    }

    /// Reads the newest state of a read-only session once.
    pub(crate) async fn follow_now(&self) -> Result<(), MountError> {
        let view = VolumeView::read(self.context.cluster.as_ref(), self.volume.id).await?;
        self.follower.lock().await.look(&view).await
    }

    /// Takes over the tail, and starts push and replication. `view` must have been read under this lease. The
    /// filesystem is not writable yet.
    pub(super) async fn start_pushing(
        &self,
        kept: &KeptLease,
        view: &VolumeView,
    ) -> Result<(), MountError> {
        let context = &self.context;
        let mount = &self.mount;
        let namespace = self.filesystem.namespace();
        let epoch = kept.lease.epoch.get();
        let may_discard = match self.options {
            options if options.discard_unreadable => MayDiscard::Everything,
            // Only a person may decide to lose data.
            options if options.standby => MayDiscard::Nothing,
            _ => MayDiscard::NotRequired,
        };
        let log = self
            .follower
            .lock()
            .await
            .take_over(view, (self.client, epoch), may_discard)
            .await?;
        let inventory = Inventory {
            context: context.clone(),
            mount: Arc::clone(mount),
            epoch,
        };
        let below_policy = inventory.begin().await?;
        let cancelled = CancellationToken::new();
        let (pusher, push) = Pusher::start_after(
            context.clone(),
            view.volume.head,
            below_policy,
            Arc::clone(&mount.committed),
            cancelled.clone(),
        );
        *mount.pusher.lock() = Some(pusher.clone());
        let replicator = Replicator::new(
            context,
            namespace,
            pusher.clone(),
            &self.store.tail,
            self.options,
            log,
        );
        self.running.lock().writing = Some((
            SessionTask::new(push, cancelled),
            SessionTask::spawn(|cancelled| replicator.run(cancelled)),
        ));
        let records = futures::future::join(
            verification::run(context.clone(), Arc::clone(mount)),
            reencoded::run(context.clone(), Arc::clone(mount)),
        );
        self.running.lock().records = Some(SessionTask::spawn(|cancelled| {
            cancelled.run_until_cancelled_owned(records)
        }));
        let comparison = Comparison {
            context: context.clone(),
            holder_id: self.holder_id,
            tasks: self.tasks.clone(),
            client_file: Arc::clone(&self.client_file),
            mount: Arc::clone(mount),
            pusher,
        };
        kept.renewal.attach(Arc::clone(mount), Some(comparison));
        keys::send_label_secret(context, &self.tasks);
        Ok(())
    }

    /// Stops push and replication. If `finish` is set, what is committed leaves the tail.
    pub(super) async fn stop_pushing(&self, finish: bool) {
        let Some((push, tail)) = self.running.lock().writing.take() else {
            return;
        };
        push.stop().await;
        let records = self.running.lock().records.take();
        if let Some(records) = records {
            records.stop().await;
        }
        if let Some(replicator) = tail.stop().await
            && finish
        {
            let _ = tokio::time::timeout(FINISH_WAIT_MAX, replicator.finish()).await;
        }
    }
}
