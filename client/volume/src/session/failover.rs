//! Changes the role of a mounted session: a standby takes over when the lease ends, and a writer hands over when it is
//! asked to.

use super::FOLLOWER_CACHE_MAX;
use super::Session;
use super::follower::Follower;
use super::renewal::KeptLease;
use super::view::VolumeView;
use crate::backlog::WaitLimit;
use crate::error::MountError;
use crate::kit::RecoveryKit;
use crate::lease;
use qsfs_fs::filesystem::Caller;
use qsfs_proto::api::Mutation;
use qsfs_zstor::id::DatafileId;
use std::time::{Duration, Instant};
use tokio::task::block_in_place;
use tokio_util::sync::CancellationToken;

/// A standby asks for a lease that was not renewed for so long. metad decides whether it has ended, so no clocks are
/// compared.
const ASK_AFTER: Duration = Duration::from_secs(5);
/// Pause after a takeover that failed, in which other standbys can try.
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// A handover pushes while programs still write: so often, or until a push is this quick. Little is left for the pause
/// then.
const EARLY_PUSHES: (usize, Duration) = (3, Duration::from_millis(300));
/// Longest time in which one of these pushes moves nothing.
const EARLY_STALL_MAX: Duration = Duration::from_secs(600);
/// The same for the last push, during which programs cannot write. After it, the writer keeps the volume.
const LAST_STALL_MAX: Duration = Duration::from_secs(20);

impl Session {
    /// Runs until it is cancelled. `write_back` makes the kernel write the changed pages of mappings, and may block.
    pub async fn change_roles(&self, write_back: impl Fn() + Sync, cancelled: &CancellationToken) {
        let mut views = self.views.subscribe();
        let mut unchanged = (None, Instant::now());
        // Views from before a change of the role are outdated.
        let mut not_before = Instant::now();
        // The head at which this mount has stepped down, until its successor writes.
        let mut handed_over = None;
        while cancelled
            .run_until_cancelled(views.changed())
            .await
            .is_some()
            && self.local().fenced().is_none()
        {
            let view = views.borrow_and_update().clone();
            if view.volume.lease != unchanged.0 {
                unchanged = (view.volume.lease.clone(), Instant::now());
                if unchanged
                    .0
                    .as_ref()
                    .is_some_and(|lease| lease.client != self.holder_id)
                {
                    *self.takeover_failure.lock() = None;
                }
            }
            let is_free = view.volume.lease.is_none()
                && view
                    .successor()
                    .is_none_or(|client| client == self.holder_id);
            let is_due = is_free || unchanged.1.elapsed() > ASK_AFTER;
            if view.asked < not_before {
                continue;
            }
            handed_over = handed_over.filter(|head| self.awaits_successor(&view, *head));
            if self.lease().is_some()
                && view.successor().is_some()
                && view.volume.epoch == self.epoch()
            {
                match self.hand_over(&write_back, cancelled).await {
                    Ok(head) => handed_over = Some(head),
                    Err(error) => {
                        tracing::warn!(%error, "the handover failed; this mount stays the writer");
                        if self.views.borrow().successor() == view.successor() {
                            self.end_request().await;
                        }
                    }
                }
                (not_before, unchanged.1) = (Instant::now(), Instant::now());
            } else if self.lease().is_some()
                && view
                    .tail
                    .handover
                    .is_some_and(|request| request.epoch < self.epoch())
            {
                self.end_request().await;
            } else if self.lease().is_none()
                && (self.options.standby || handed_over.is_some())
                && is_due
            {
                let outcome = cancelled.run_until_cancelled(self.take_over(&view)).await;
                not_before = Instant::now();
                let failure = outcome.and_then(Result::err);
                if let Some(error) = &failure {
                    tracing::warn!(%error, "this mount cannot take over; it tries again");
                    not_before += RETRY_PAUSE;
                }
                *self.takeover_failure.lock() = failure.map(|error| error.to_string());
            }
        }
    }

    /// Whether nobody has become the writer since this mount stepped down at `head`. Then it may take the volume back
    /// even if it is no standby, because all that the kernel has cached is still true.
    fn awaits_successor(&self, view: &VolumeView, head: DatafileId) -> bool {
        let epoch = self.epoch();
        let tail = &view.tail;
        let is_open = tail.handover.is_some_and(|request| request.epoch == epoch);
        self.lease().is_none()
            && (is_open || view.volume.epoch == epoch)
            && view.volume.head.datafile == head
            && tail
                .log
                .segments
                .iter()
                .all(|segment| segment.id.epoch <= epoch)
    }

    /// Tells `qsfs volume handover` that its request is settled. If that fails, the next view shows the request again.
    async fn end_request(&self) {
        let end = Mutation::SetHandover {
            volume: self.volume.id,
            handover: None,
        };
        let _ = self
            .context
            .cluster
            .mutate(end, lease::RELEASE_DEADLINE)
            .await;
    }

    /// Becomes the writer, unless the lease is still held.
    async fn take_over(&self, view: &VolumeView) -> Result<(), MountError> {
        self.check_standby(view)?;
        let cluster = &self.context.cluster;
        let acquired =
            lease::acquire(cluster.as_ref(), self.volume.id, self.holder_id, false).await;
        let Some(mut lease) = lease::if_free(acquired)? else {
            return Ok(());
        };
        self.context.epoch.set(lease.epoch.get());
        lease.epoch = self.context.epoch.clone();
        let kept = KeptLease::start(cluster, lease);
        self.stop_following().await;
        if let Err(error) = self.prepare_to_write(&kept).await {
            if self.options.standby {
                self.start_following();
            }
            return Err(error);
        }
        *self.kept.lock() = Some(kept.confirmed());
        // The kernel must not append at a size that it has cached from before.
        let changed_at = self.follower.lock().await.changed_at;
        tokio::time::sleep_until(
            (changed_at + FOLLOWER_CACHE_MAX + FOLLOWER_CACHE_MAX / 10).into(),
        )
        .await;
        block_in_place(|| self.filesystem.start_writing(Caller::current()))?;
        tracing::info!(epoch = %self.epoch(), "this mount is the writer now");
        if view.successor().is_some() {
            self.end_request().await;
        }
        Ok(())
    }

    async fn prepare_to_write(&self, kept: &KeptLease) -> Result<(), MountError> {
        let cluster = self.context.cluster.as_ref();
        let view = VolumeView::read(cluster, self.volume.id).await?;
        self.check_standby(&view)?;
        let backends = &self.context.backends;
        let measured = async {
            backends.refresh(Duration::ZERO).await?;
            backends
                .wait_for_measurements(view.asked, view.volume.policy.geometry)
                .await
        };
        measured
            .await
            .map_err(MountError::metad("list the backends"))?;
        super::keys::announce(cluster, &kept.lease, self.local().dir(), &{
            self.context.key.lock().clone()
        })
        .await?;
        block_in_place(|| {
            let mut file = self.client_file.lock();
            file.set_epoch(self.epoch());
            file.save(self.local().dir())
        })?;
        self.start_pushing(kept, &view).await
    }

    /// Fails if only a new mount can write correctly.
    pub(super) fn check_standby(&self, view: &VolumeView) -> Result<(), MountError> {
        let has_key = || {
            RecoveryKit::load(&self.local().dir().kit())
                .is_ok_and(|kit| kit.verify(&view.volume).is_ok())
        };
        let why = if view.volume.key_id != self.volume.key_id && !has_key() {
            "the key of the volume was rotated, and the new recovery kit is needed"
        } else if !self.mount.cache.may_evict() {
            "the metadata nodes were restored from a backup"
        } else if self.mount.gap.is_some() {
            "journals of the volume are missing"
        } else if self.local().unpushed_bytes() > 0 {
            "an earlier takeover failed halfway"
        } else {
            // If it is busy, the takeover checks it.
            return self
                .follower
                .try_lock()
                .map_or(Ok(()), |follower| follower.check());
        };
        Err(MountError::StandbyOutdated(why))
    }

    /// Pushes everything and releases the lease, if the standby can take over. Returns the head.
    async fn hand_over(
        &self,
        write_back: &(impl Fn() + Sync),
        cancelled: &CancellationToken,
    ) -> Result<DatafileId, String> {
        let accepted = async || {
            let accepted = cancelled
                .run_until_cancelled(self.until_successor_accepts())
                .await;
            accepted.unwrap_or_else(|| Err("the mount ends".to_owned()))
        };
        accepted().await?;
        let push = async |time: Duration| {
            let mut views = self.views.subscribe();
            tokio::select! {
                pushed = self.sync_within(WaitLimit::NoProgressFor(time), true, &|_| {}) => {
                    pushed.map_err(|error| error.to_string())
                }
                _ = views.wait_for(|view| view.successor().is_none()) => {
                    Err("the request was withdrawn".to_owned())
                }
                () = cancelled.cancelled() => Err("the mount ends".to_owned()),
            }
        };
        for _ in 0..EARLY_PUSHES.0 {
            let begun = Instant::now();
            push(EARLY_STALL_MAX).await?;
            if begun.elapsed() < EARLY_PUSHES.1 {
                break;
            }
        }
        // On a slow link, the pushes may have taken hours.
        accepted().await?;
        block_in_place(write_back);
        // Compaction and checkpoints would add datafiles after the last push.
        let events = self.stop_event_loop().await.ok_or("the mount ends")?;
        block_in_place(|| self.filesystem.stop_writing());
        let outcome = match push(LAST_STALL_MAX).await {
            Ok(_) => Ok(self.step_down().await),
            Err(error) => {
                self.filesystem.resume_writing();
                Err(error)
            }
        };
        self.start_event_loop(events);
        outcome
    }

    /// Ends the writing when everything is committed, and returns the head. Only a standby goes on to follow: otherwise
    /// the kernel caches too much.
    async fn step_down(&self) -> DatafileId {
        let store = self.local();
        store.set_read_only();
        self.stop_pushing(true).await;
        self.store.tail.with(|tail| tail.durable = u64::MAX);
        let pusher = self.mount.pusher.lock().take();
        let head = pusher
            .map(|pusher| pusher.status().head.datafile)
            .unwrap_or_default();
        let lease = self.kept.lock().take().map(|kept| kept.lease.clone());
        if let Some(lease) = lease {
            lease::release(self.context.cluster.as_ref(), &lease).await;
        }
        tracing::info!("this mount has handed the volume over and is read-only now");
        let problem =
            "it has handed the volume over, and was not mounted with --standby; mount it again";
        self.age.send_modify(|age| {
            (age.current_at, age.problem) = (Instant::now(), problem.to_owned())
        });
        // The next writer may use these ids again if they were released.
        for file in store
            .catalog()
            .all()
            .iter()
            .filter(|file| file.name.id > head)
        {
            store.evict(file.name.id);
        }
        *self.follower.lock().await = Follower::new(
            &self.context,
            &self.fetcher,
            self.filesystem.namespace(),
            head,
        );
        if self.options.standby {
            self.start_following();
        }
        head
    }
}
