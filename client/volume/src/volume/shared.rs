//! A volume that is mounted for writing on several machines. [`qsfs_shared`] has the protocol; this module connects it
//! to a [`Volume`] that runs as a standby.
//!
//! A leader that has lost the lease may have operations that the next leader lacks. It cannot follow with that state,
//! so the volume is closed and opened again while the front end goes on.

pub(super) mod commands;
mod host;
mod relays;

use super::frontend::NoFrontend;
use super::{CloseOptions, Frontend, Services, Volume, VolumeOptions};
use crate::backlog::WaitLimit;
use crate::control::LimitsChange;
use crate::error::MountError;
use crate::lease;
use crate::session::{FOLLOWER_CACHE_MAX, Session};
use futures::future::{OptionFuture, join};
use host::VolumeHost;
use qsfs_fs::namespace::MountId;
use qsfs_proto::api::MetadError;
use qsfs_proto::backoff::Backoff;
use qsfs_shared::{MountIdentity, SharedMount, SharedOptions};
use qsfs_zstor::random::os_random;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::{JoinHandle, block_in_place};
use tokio_util::sync::{CancellationToken, DropGuard};

/// Pauses between the attempts to open the volume again. They stay short, because programs wait meanwhile.
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(1));
/// Time between two checks whether the former namespace is still in use, or whether buffered writes make progress.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// An open volume that other machines write too. It must be used within a multi-threaded Tokio runtime.
///
/// Programs use it through [`Self::mount`], while [`Self::serve`] runs. End it with [`Self::close_with`].
pub struct SharedVolume {
    options: VolumeOptions,
    host: Arc<VolumeHost>,
    mount: Arc<SharedMount>,
    /// `None` while the volume is opened again.
    current: Option<RunningVolume>,
    /// The limits that commands had set in the former session.
    commanded_limits: LimitsChange,
}

/// A volume with the task in which the shared mount runs on it.
struct RunningVolume {
    volume: Volume,
    /// Ends by itself if the volume must be opened again.
    task: Option<(JoinHandle<()>, DropGuard)>,
    /// The last restore of metad before the volume was opened.
    began_anew: u64,
}

impl std::fmt::Debug for SharedVolume {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("SharedVolume").field(&self.options).finish()
    }
}

impl SharedVolume {
    /// Opens a volume and joins its other shared mounts. `start` gets the mount when it has reached the leader, and
    /// starts the front end. The options `takeover`, `read_only` and `allow_offline` have no effect, and the tail
    /// cannot be switched off.
    pub async fn open_with<F: Frontend>(
        mut options: VolumeOptions,
        sharing: SharedOptions,
        start: impl AsyncFnOnce(Arc<SharedMount>) -> Result<F, MountError>,
    ) -> Result<(Self, Arc<F>), MountError> {
        options.shared = Some(sharing);
        options.tail.standby = true;
        (
            options.takeover,
            options.read_only,
            options.allow_offline,
            options.tail.off,
        ) = (false, false, false, false);
        options.limits.set_rates();
        let (volume, services) = Volume::recover(&options).await?;
        let host = Arc::new(VolumeHost::new(&volume.session));
        let identity = MountIdentity {
            mount: MountId(os_random()),
            holder: volume.session.holder_id(),
            host_name: lease::host_name(),
        };
        // A volume that is opened again continues no other process.
        let inherited = options.inherited.take();
        let suspended = inherited.as_ref().map(|inherited| &inherited.session);
        let mount = match suspended.and_then(|session| session.shared.as_ref()) {
            Some(suspended) => Ok(suspended.resume(host.clone(), identity, sharing)),
            None => {
                block_in_place(|| SharedMount::with_left_queue(host.clone(), identity, sharing))
            }
        };
        let mount = match mount {
            Ok(mount) => mount,
            Err(error) => {
                let queue = volume.session.local().dir().write_behind();
                let _ = volume
                    .close_with(CloseOptions::new(WaitLimit::Until(Instant::now())))
                    .await;
                return Err(crate::state::io("read", &queue, &error));
            }
        };
        let checked = volume.session.check_sharing();
        let mut shared = Self {
            options,
            host,
            mount,
            current: None,
            commanded_limits: suspended
                .map(|session| session.limits.clone())
                .unwrap_or_default(),
        };
        let started = async {
            shared.run_on(volume, services, checked)?;
            let joined = tokio::select! {
                joined = shared.mount.until_ready() => joined.map_err(|error| error.to_string()),
                () = shared.options.stop_serving.cancelled() => Err("this mount was stopped first".to_owned()),
            };
            joined.map_err(|reason| MountError::Metad {
                step: "join the other shared mounts",
                reason: MetadError::Unreachable(reason),
            })?;
            shared.mount.until_trees_are_allowed().await;
            // The replica now has the term of the leader.
            if let Some(session) = shared.session() {
                session.remove_copies();
            }
            start(Arc::clone(&shared.mount)).await
        };
        match started.await {
            Ok(frontend) => {
                let frontend = Arc::new(frontend);
                shared.host.frontend.set(frontend.clone());
                Ok((shared, frontend))
            }
            Err(error) if inherited.is_some() => {
                shared.abandon().await;
                Err(error)
            }
            Err(error) => {
                // The first error is more useful than an error of closing.
                let limit = WaitLimit::Until(Instant::now() + super::FAILED_START_PUSH);
                let _ = shared.close_with(CloseOptions::new(limit)).await;
                Err(error)
            }
        }
    }

    /// Stops without leaving. The locks and the lease stay, because the former process continues.
    async fn abandon(mut self) {
        let Some(RunningVolume {
            mut volume, task, ..
        }) = self.current.take()
        else {
            return;
        };
        volume.keep_role().await;
        if let Some((task, stop)) = task {
            drop(stop);
            let _ = task.await;
        }
        volume.session.stop().await;
    }

    /// Joins the other shared mounts and leaves at once, in order to finish what a killed mount has left in the state
    /// directory. Its changes are pushed, or deleted if another mount has taken them over from the tail.
    pub async fn finish_killed_mount(options: VolumeOptions) -> Result<(), MountError> {
        let limit = WaitLimit::NoProgressFor(options.shutdown_timeout);
        let sharing = SharedOptions::default();
        let (volume, _) = Self::open_with(options, sharing, async |_| Ok(NoFrontend)).await?;
        volume.close_with(CloseOptions::new(limit)).await
    }

    /// Makes this the current volume. Unless `checked` is an error, it starts the services and the shared mount.
    fn run_on(
        &mut self,
        volume: Volume,
        services: Services,
        checked: Result<(), MountError>,
    ) -> Result<(), MountError> {
        let session = Arc::clone(&volume.session);
        let began_anew = session.context.cluster.began_anew();
        let current = self.current.insert(RunningVolume {
            volume,
            task: None,
            began_anew,
        });
        checked?;
        session.change_limits(&self.options.limits);
        session.command_limits(&self.commanded_limits);
        session.cache().set_max_age(self.options.cache_max_age);
        session.set_shared_mount(&self.mount);
        let identity = services.identity.clone();
        let handler = current
            .volume
            .serve(services, self.host.frontend.clone(), &self.options)?;
        self.host.attach(handler, &identity)?;
        let (host, mount) = (Arc::clone(&self.host), Arc::clone(&self.mount));
        let kit = self
            .options
            .kit
            .clone()
            .unwrap_or_else(|| session.local().dir().kit());
        let stop = CancellationToken::new();
        let guard = stop.clone().drop_guard();
        let running = async move {
            let filesystem = &session.filesystem;
            let following = filesystem.watch_replay(FOLLOWER_CACHE_MAX);
            let keeping = OptionFuture::from(
                following
                    .as_deref()
                    .map(|following| filesystem.keep_retained_files(following)),
            );
            let watching = async {
                tokio::select! {
                    () = stop.cancelled() => {}
                    () = session.publish_leadership(&host.leadership) => stop.cancel(),
                    _ = join(keeping, session.follow_kit(&kit)) => {}
                }
            };
            tokio::join!(watching, mount.run(Arc::clone(filesystem), &stop));
        };
        current.task = Some((tokio::spawn(running), guard));
        Ok(())
    }

    /// Returns the mount, whose methods are the calls of programs.
    pub const fn mount(&self) -> &Arc<SharedMount> {
        &self.mount
    }

    /// Returns the session. It is `None` while the volume is opened again.
    pub fn session(&self) -> Option<&Session> {
        self.volume().map(Volume::session)
    }

    /// Returns the volume on which the mount runs. It is `None` while that is opened again.
    #[doc(hidden)]
    pub fn volume(&self) -> Option<&Volume> {
        Some(&self.current.as_ref()?.volume)
    }

    /// Opens the volume again whenever this mount has lost the lease as the leader. Completes only if a task has
    /// panicked. It may be cancelled, but only in order to close the volume.
    pub async fn serve(&mut self) -> MountError {
        let Err(error) = self.serve_until(std::future::pending::<Infallible>()).await;
        error
    }

    /// As [`Self::serve`], until `event` completes. The event is not polled while the volume is opened again.
    #[doc(hidden)]
    pub async fn serve_until<T>(
        &mut self,
        event: impl Future<Output = T>,
    ) -> Result<T, MountError> {
        let mut event = std::pin::pin!(event);
        while let Some(RunningVolume {
            volume,
            task: running @ Some(_),
            ..
        }) = &mut self.current
        {
            let (task, _) = running.as_mut().expect("the pattern has matched");
            let ended = tokio::select! {
                ended = task => ended,
                error = volume.failed() => return Err(error),
                happened = &mut event => return Ok(happened),
            };
            *running = None;
            ended.map_err(|error| MountError::Task(error.to_string()))?;
            match self.obstacle_to_reopening().await {
                Some(why) => {
                    if let Some(session) = self.session() {
                        session.stop_awaiting_term();
                    }
                    self.mount.give_up(why.to_owned());
                }
                None => self.reopen().await,
            }
        }
        Ok(event.await)
    }

    async fn obstacle_to_reopening(&self) -> Option<&'static str> {
        if self.mount.has_unsettled_answers() {
            return Some(
                "another mount has taken over, and may lack the last changes that were made here with leader_async; \
                 unmount this mount and mount it again",
            );
        }
        let current = self.current.as_ref()?;
        let mut pauses = RETRY_PAUSES;
        loop {
            match current
                .volume
                .session
                .check_history(current.began_anew)
                .await
            {
                Ok(obstacle) => return obstacle,
                Err(error) => {
                    tracing::debug!(%error, "cannot find out whether this mount can go on")
                }
            }
            tokio::time::sleep(pauses.next_pause()).await;
        }
    }

    async fn reopen(&mut self) {
        tracing::warn!(
            "this mount has stopped leading, and recovers in order to join the new leader"
        );
        let mut pauses = RETRY_PAUSES;
        loop {
            self.discard_current().await;
            let opened = Volume::recover(&self.options).await;
            match opened.and_then(|(volume, services)| self.run_on(volume, services, Ok(()))) {
                Ok(()) => return,
                Err(error) => self
                    .mount
                    .note_problem(format!("this mount cannot recover: {error}")),
            }
            tokio::time::sleep(pauses.next_pause()).await;
        }
    }

    /// Closes the volume without a push, and waits until its state directory can be used again.
    async fn discard_current(&mut self) {
        self.host.detach();
        let Some(RunningVolume { volume, .. }) = self.current.take() else {
            return;
        };
        self.commanded_limits = volume.session.commanded_limits();
        let namespace = Arc::downgrade(volume.filesystem().namespace());
        // The error only says that the volume was taken over.
        let _ = volume
            .close_with(CloseOptions::new(WaitLimit::Until(Instant::now())))
            .await;
        // A read that waits for a backend still uses the namespace.
        while namespace.strong_count() > 0 {
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// Leaves the other shared mounts and closes the volume, after the front end has stopped. A leader pushes all
    /// changes and releases the lease, so that another mount takes over at once.
    pub async fn close_with(mut self, mut options: CloseOptions) -> Result<(), MountError> {
        let Some(RunningVolume {
            mut volume, task, ..
        }) = self.current.take()
        else {
            return Ok(());
        };
        volume.keep_role().await;
        let mut left = Ok(());
        if let Some((task, stop)) = task {
            // The other mounts wait during the last push, so most is pushed while they are still served.
            if self.mount.leads() && !push_while_serving(&volume.session, &options).await {
                options.limit = WaitLimit::Until(Instant::now());
            }
            left = tokio::select! {
                left = self.mount.leave() => left,
                () = options.abort.cancelled() => Ok(()),
                () = self.until_overdue(options.limit) => Ok(()),
            };
            drop(stop);
            let _ = task.await;
        }
        let unsent_bytes = self.mount.report().buffered_bytes;
        let queued_bytes = self.mount.queue_backlog().0;
        self.host.detach();
        volume.session.stop_awaiting_term();
        volume.close_with(options).await?;
        match left {
            _ if queued_bytes > 0 => Err(MountError::Task(format!(
                "{queued_bytes} bytes that --write-behind has queued have not reached the leading mount; they stay in \
                 the state directory, and the next shared mount sends them"
            ))),
            Err(error) => Err(MountError::Task(format!(
                "writes to files that were still open have failed: {error}"
            ))),
            Ok(()) if unsent_bytes > 0 => Err(MountError::Task(format!(
                "{unsent_bytes} bytes that were written to files that are still open have not reached the leading mount"
            ))),
            Ok(()) => Ok(()),
        }
    }

    /// Completes when the limit has passed. Progress means that buffered writes reach the leader.
    async fn until_overdue(&self, limit: WaitLimit) {
        let mut progressed = Instant::now();
        let mut buffered_bytes = 0;
        while Instant::now() < limit.deadline(progressed) {
            tokio::time::sleep(LOOK_EVERY).await;
            let before = std::mem::replace(&mut buffered_bytes, self.mount.report().buffered_bytes);
            if buffered_bytes < before {
                progressed = Instant::now();
            }
        }
    }
}

impl Drop for SharedVolume {
    fn drop(&mut self) {
        self.host.detach();
    }
}

/// Pushes what the leader has, and returns whether that has worked within the limit.
async fn push_while_serving(session: &Session, options: &CloseOptions) -> bool {
    let progress = |step| {
        if let Some(on_progress) = &options.on_progress {
            on_progress(step);
        }
    };
    let pushing = session.sync_within(options.limit, true, &progress);
    matches!(
        options.abort.run_until_cancelled(pushing).await,
        Some(Ok(_))
    )
}
