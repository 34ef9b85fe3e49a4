//! The owner of a session's role. Every change of the role, and of the lease and the tasks that belong to it, happens
//! in this file.

use super::{Duty, Role, RoleEvent, RoleSettings, RoleStep, WriterFacts};
use crate::Frontend;
use crate::error::MountError;
use crate::lease::{self, HeldLease};
use crate::push::Pusher;
use crate::session::damage::healing;
use crate::session::follower::{self, Follower};
use crate::session::history::comparison::Comparison;
use crate::session::history::{reencoded, verification};
use crate::session::mount::Mount;
use crate::session::requests::keys;
use crate::session::role::renewal::{KeptLease, LeaseRenewal};
use crate::session::start::inventory::Inventory;
use crate::session::task::SessionTask;
use crate::session::view::VolumeView;
use crate::session::{Session, checkpoints, stored_names};
use crate::store::ids::is_unique;
use crate::tail::replicator::Replicator;
use parking_lot::Mutex;
use qsfs_fs::filesystem::{Caller, FsError};
use qsfs_fs::namespace::{KeepRule, Time, WriterTerm};
use qsfs_proto::api::{Backend, Intent, TailLog, Verdict};
use qsfs_tail::reader::MayDiscard;
use qsfs_zstor::id::{DatafileId, Epoch};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::task::block_in_place;
use tokio_util::sync::CancellationToken;

/// The maximum time to wait for metad to drop the committed segments of the tail. After a timeout, the next writer
/// drops them.
const FINISH_WAIT_MAX: Duration = Duration::from_secs(1);

/// Holds the role of a session, with everything that exists only in some roles.
pub(in crate::session) struct RoleOwner {
    settings: RoleSettings,
    state: Mutex<RoleState>,
    /// Announces each change of the role.
    pub(in crate::session) changes: watch::Sender<()>,
}

#[derive(Default)]
struct RoleState {
    role: Role,
    lease: Option<KeptLease>,
    /// The push queue. It stays set after the session has stopped, so that the session's report still shows the head.
    pusher: Option<Pusher>,
    following: Option<SessionTask<Option<()>>>,
    pushing: Option<PushTasks>,
    /// The head at which the session has last handed the volume over.
    handed_over_at: DatafileId,
    /// What the last takeover has found; see [`WriterTerm::next`].
    tail_intact_since: Option<Epoch>,
    /// Whether the state directory has all that is in the tail, so that the next takeover needs no member of it.
    has_whole_tail: bool,
}

/// The tasks of a session that pushes.
struct PushTasks {
    push: SessionTask<()>,
    replicator: SessionTask<Replicator>,
    /// Keeps the records of metad and the saved records in agreement, and uploads checkpoints.
    records: SessionTask<Option<()>>,
}

impl RoleOwner {
    /// `continues_writer` is set if the session takes the place of a suspended writer.
    pub(in crate::session) fn new(settings: RoleSettings, continues_writer: bool) -> Self {
        Self {
            settings,
            state: Mutex::new(RoleState {
                has_whole_tail: continues_writer,
                ..RoleState::default()
            }),
            changes: watch::Sender::default(),
        }
    }

    pub(in crate::session) fn get(&self) -> Role {
        self.state.lock().role
    }

    pub(in crate::session) fn duty(&self, facts: WriterFacts) -> Option<Duty> {
        self.get().duty(facts, self.settings)
    }

    /// Returns the lease, unless the session is a follower or is still taking over.
    pub(in crate::session) fn lease(&self) -> Option<HeldLease> {
        self.acquired_lease().filter(|_| self.get().holds_lease())
    }

    /// Returns the lease, also during a takeover.
    pub(in crate::session) fn acquired_lease(&self) -> Option<HeldLease> {
        Some(self.state.lock().lease.as_ref()?.lease.clone())
    }

    pub(in crate::session) fn renewal(&self) -> Option<Arc<LeaseRenewal>> {
        Some(Arc::clone(&self.state.lock().lease.as_ref()?.renewal))
    }

    /// Returns the push queue, unless the session is read-only.
    pub(in crate::session) fn pusher(&self) -> Option<Pusher> {
        self.state.lock().pusher.clone()
    }

    pub(in crate::session) fn handed_over_at(&self) -> DatafileId {
        self.state.lock().handed_over_at
    }

    /// Notes that the session has begun as the writer, so that the lease is released only by an orderly end.
    pub(in crate::session) fn confirm_lease(&self) {
        if let Some(kept) = &mut self.state.lock().lease {
            kept.confirm();
        }
    }

    /// Ends the tasks and the renewal of the lease, without waiting. This breaks a reference cycle: both refer to the
    /// mount, which holds this `RoleOwner`.
    pub(in crate::session) fn abandon(&self) {
        let state = std::mem::take(&mut *self.state.lock());
        drop(state);
    }

    /// Enters a role, unless the session was fenced while the steps to that role were carried out.
    fn enter(&self, role: Role) {
        let mut state = self.state.lock();
        if state.role != Role::Fenced {
            state.role = role;
        }
        self.changes.send_replace(());
    }
}

impl Mount {
    /// Stops all writes at once, because another writer has taken over at this epoch. Unlike the other changes of the
    /// role, this one does not wait for a change that is in progress.
    pub(in crate::session) fn fence(&self, epoch: Epoch) {
        let Some((role, steps)) = self
            .role
            .get()
            .after(RoleEvent::Superseded, self.role.settings)
        else {
            return;
        };
        debug_assert_eq!(steps, [RoleStep::RefuseWrites]);
        self.store.fence(epoch);
        self.filesystem.fence();
        self.role.enter(role);
        self.notify_pusher();
        if self.filesystem.is_shared() {
            return tracing::info!(taken_over_at = %epoch, "this shared mount has lost the lease of the volume");
        }
        tracing::error!(
            volume = %self.volume, taken_over_at = %epoch, at_risk_bytes = self.store.at_risk().bytes,
            "another writer took this volume over, or it was rolled back; writing stops. Unmount it: what was not \
             pushed is then kept aside, and `qsfs cache export` gets it back"
        );
    }
}

impl Session {
    fn role_state(&self) -> parking_lot::MutexGuard<'_, RoleState> {
        self.mount.role.state.lock()
    }

    /// Changes the role because the session has acquired this lease.
    pub(in crate::session) async fn lease_acquired(
        &self,
        kept: KeptLease,
        view: &VolumeView,
    ) -> Result<(), MountError> {
        self.role_state().lease = Some(kept);
        self.change_role(RoleEvent::LeaseAcquired, view).await
    }

    /// Changes the role as the event demands. Only one task may call this. For [`RoleEvent::Prepared`], `view` must
    /// have been read under the new lease.
    pub(in crate::session) async fn change_role(
        &self,
        event: RoleEvent,
        view: &VolumeView,
    ) -> Result<(), MountError> {
        let owner = &self.mount.role;
        if let Some((role, steps)) = owner.get().after(event, owner.settings) {
            for step in steps {
                self.carry_out(step, view).await?;
            }
            owner.enter(role);
        }
        Ok(())
    }

    async fn carry_out(&self, step: RoleStep, view: &VolumeView) -> Result<(), MountError> {
        match step {
            RoleStep::StartFollowing => self.start_following(),
            RoleStep::StopFollowing => self.stop_following().await,
            RoleStep::StartPushing => self.start_pushing(view).await?,
            RoleStep::StopPushing => self.step_down().await,
            RoleStep::AcceptWrites => {
                let founder = Caller {
                    now: Time::now(),
                    ..self.terms.founder
                };
                let is_new = self.filesystem.namespace().applied_sequence() == 0;
                block_in_place(|| self.filesystem.start_writing(founder))?;
                if is_new {
                    block_in_place(|| {
                        self.filesystem
                            .set_keep_rule(KeepRule::OF_NEW_VOLUMES, founder.now)
                    })?;
                }
                // Without the term, former writers only keep copies that they could delete.
                if let Err(error) = block_in_place(|| self.begin_term()) {
                    tracing::warn!(%error, "cannot record that this mount has taken the volume over");
                }
            }
            RoleStep::PauseWrites => block_in_place(|| self.filesystem.stop_writing()),
            RoleStep::ResumeWrites => self.filesystem.resume_writing(),
            RoleStep::HoldLeaseIdle => self.attach_to_lease(None),
            RoleStep::DropLease => self.role_state().lease = None,
            RoleStep::ReleaseLease => {
                let lease = self
                    .role_state()
                    .lease
                    .take()
                    .map(|kept| kept.lease.clone());
                if let Some(lease) = lease {
                    lease::release(self.context.cluster.as_ref(), &lease).await;
                }
            }
            RoleStep::RefuseWrites => {
                unreachable!("`Mount::fence` handles the only event that has this step")
            }
        }
        Ok(())
    }

    /// Tells former leading mounts, through the journal, whether their changes are all in the volume. Blocking.
    fn begin_term(&self) -> Result<(), FsError> {
        let former = self.filesystem.namespace().writer_term()?;
        let intact_since = self.role_state().tail_intact_since.take();
        match WriterTerm::next(
            former,
            intact_since,
            self.epoch(),
            self.terms.answers_from_tail,
        ) {
            Some(term) => self.filesystem.begin_term(term, Time::now()),
            None => Ok(()),
        }
    }

    fn attach_to_lease(&self, comparison: Option<Comparison>) {
        if let Some(renewal) = self.mount.role.renewal() {
            renewal.attach(Arc::clone(&self.mount), comparison);
        }
    }

    /// Stops the renewal of the lease and all tasks of the role, without pushing.
    pub(in crate::session) async fn stop_role(&self) {
        if let Some(kept) = &self.role_state().lease {
            kept.stop_renewing();
        }
        self.stop_following().await;
        self.stop_pushing(false).await;
    }

    fn start_following(&self) {
        // A follower has nothing that an `fsync` could wait for.
        self.store.tail.with(|tail| tail.durable = u64::MAX);
        let following = follower::run(
            Arc::clone(&self.following.follower),
            self.views.subscribe(),
            self.following.age.clone(),
        );
        let healing = healing::run(self.context.clone(), Arc::clone(&self.fetcher), None);
        let both = async {
            tokio::select! {
                () = following => {}
                () = healing => {}
            }
        };
        self.role_state().following = Some(SessionTask::spawn(|cancelled| {
            cancelled.run_until_cancelled_owned(both)
        }));
    }

    /// Stops tracking the writer, so that the namespace changes only in [`Self::follow_now`].
    pub async fn stop_following(&self) {
        let task = self.role_state().following.take();
        if let Some(task) = task {
            task.stop().await;
        }
    }

    /// Reads the newest state of a read-only session once.
    pub async fn follow_now(&self) -> Result<(), MountError> {
        let view = VolumeView::read(self.context.cluster.as_ref(), self.volume.id).await?;
        self.following.follower.lock().await.look(&view).await
    }

    /// Whether this state directory has written the tail, and the only disks of it that may not answer are ones that
    /// the owner has replaced. Waiting for those would never end. A disk that is only being drained may return, and
    /// have changes that a restored state directory lacks.
    async fn is_own_tail_replaced(&self, log: &TailLog) -> bool {
        if log.writer != Some(self.terms.client) {
            return false;
        }
        let mut members = self.context.cluster.backends().await.unwrap_or_default();
        members.retain(|one| log.segments.iter().any(|s| s.members.contains(&one.id)));
        members.retain(|one| one.verdict != Verdict::Up);
        let is_gone = |one: &Backend| match one.intent {
            Intent::Serve => false,
            Intent::Drain => one.verdict == Verdict::Lost,
            Intent::Retire => true,
        };
        !members.is_empty() && members.iter().all(is_gone)
    }

    /// Takes the changes that the former writer has left in its tail. Returns the log that this writer continues.
    async fn take_tail_over(&self, view: &VolumeView) -> Result<TailLog, MountError> {
        let epoch = self.epoch();
        let has_whole_tail = std::mem::take(&mut self.role_state().has_whole_tail);
        // At a home, the option means the tail that the mount finds at its start, and not those of later takeovers.
        let is_meant = self.terms.home.is_none() || epoch == self.volume.epoch;
        let is_given_up = self.terms.tail.discard_unreadable && is_meant && !has_whole_tail;
        let may_discard = match self.terms.tail {
            _ if is_given_up || has_whole_tail => MayDiscard::Everything,
            // The owner has chosen to go back to a safe state, whose tail the agents may have deleted long ago.
            _ if self.rollbacks.has_begun(view.tail.log.epoch) => MayDiscard::NotRequired,
            // Only a person may decide to lose data.
            options if options.standby && !self.is_own_tail_replaced(&view.tail.log).await => {
                MayDiscard::Nothing
            }
            _ => MayDiscard::NotRequired,
        };
        let mut follower = self.following.follower.lock().await;
        let log = follower.read_left_tail(view, may_discard).await?;
        let is_whole = log.segments.len() == view.tail.log.segments.len();
        let is_discarded = !is_whole && !has_whole_tail;
        // A state directory has all of its own tail, so it does not wait for it. But it may be from an image.
        let is_own = view.tail.log.writer == Some(self.terms.client);
        let is_unchecked = is_own && !has_whole_tail && follower.may_lack_own_tail(&log).await?;
        if is_unchecked {
            tracing::warn!(
                "the tail cannot be read, so the mount continues with the changes in its state directory. If that \
                 directory was restored from an image, the changes after the image are lost"
            );
        }
        let is_own_given_up = is_own && is_given_up && !view.tail.log.segments.is_empty();
        let loses_tail = is_discarded || is_unchecked || is_own_given_up;
        self.suspend_grants_before_loss(&view.tail.log, loses_tail)
            .await
            .map_err(MountError::metad("suspend public access before a takeover"))?;
        let writer = (self.terms.client, epoch);
        let log = follower.take_over(view, log, writer).await?;
        drop(follower);
        if is_discarded {
            tracing::warn!("{}", crate::tail::TAIL_DISCARDED);
        }
        let since = view
            .tail
            .log
            .epoch
            .max(self.rollbacks.last_rollback_or_start());
        self.role_state().tail_intact_since = is_whole.then_some(since);
        Ok(log)
    }

    async fn start_pushing(&self, view: &VolumeView) -> Result<(), MountError> {
        let context = &self.context;
        let mount = &self.mount;
        let namespace = self.filesystem.namespace();
        let epoch = self.epoch();
        let log = self.take_tail_over(view).await?;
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
        self.role_state().pusher = Some(pusher.clone());
        let replicator = Replicator::new(
            context,
            namespace,
            pusher.clone(),
            &self.store.tail,
            self.terms.tail,
            log,
            self.filesystem.is_shared(),
        );
        let records = futures::future::join5(
            stored_names::run(
                context.clone(),
                Arc::clone(mount),
                Arc::clone(&self.fetcher),
            ),
            healing::run(
                context.clone(),
                Arc::clone(&self.fetcher),
                Some(Arc::clone(mount)),
            ),
            verification::run(context.clone(), Arc::clone(mount)),
            reencoded::run(context.clone(), Arc::clone(mount)),
            checkpoints::run(context.clone(), Arc::clone(mount), pusher.clone()),
        );
        let records = futures::FutureExt::map(records, drop);
        let tasks = PushTasks {
            push: SessionTask::new(push, cancelled),
            replicator: SessionTask::spawn(|cancelled| replicator.run(cancelled)),
            records: SessionTask::spawn(|cancelled| cancelled.run_until_cancelled_owned(records)),
        };
        self.role_state().pushing = Some(tasks);
        let comparison = Comparison {
            context: context.clone(),
            holder_id: self.terms.holder_id,
            rollbacks: Arc::clone(&self.rollbacks),
            tasks: self.tasks.clone(),
            client_file: Arc::clone(&self.client_file),
            mount: Arc::clone(mount),
            pusher,
        };
        self.attach_to_lease(Some(comparison));
        keys::send_label_secret(context, &self.tasks);
        Ok(())
    }

    /// Stops the push and the replication. If `finish` is set, what is committed is dropped from the tail.
    pub(in crate::session) async fn stop_pushing(&self, finish: bool) {
        let Some(tasks) = self.role_state().pushing.take() else {
            return;
        };
        tasks.push.stop().await;
        tasks.records.stop().await;
        if let Some(replicator) = tasks.replicator.stop().await
            && finish
        {
            let _ = tokio::time::timeout(FINISH_WAIT_MAX, replicator.finish()).await;
        }
    }

    /// Ends the push when everything is committed, and prepares to follow from the last commit.
    async fn step_down(&self) {
        let store = self.local();
        store.set_read_only();
        self.stop_pushing(true).await;
        self.store.tail.with(|tail| tail.durable = u64::MAX);
        let pusher = self.role_state().pusher.take();
        let head = pusher
            .map(|pusher| pusher.status().head.datafile)
            .unwrap_or_default();
        self.role_state().handed_over_at = head;
        let problem =
            "it has handed the volume over, and was not mounted with --standby; mount it again";
        self.following.age.send_modify(|age| {
            age.current_at = Instant::now();
            age.problem = match self.terms.tail.standby {
                true => String::new(),
                false => problem.to_owned(),
            };
        });
        // The next writer may use a counted id after the head again. Other datafiles there belong to the last push, and
        // stay while files use them, because that push may be below the policy.
        for file in store.catalog().all() {
            let id = file.name.id;
            let is_used = || !matches!(self.filesystem.namespace().live_bytes(id), Ok(0));
            if id > head && !(is_unique(id) && block_in_place(is_used)) {
                store.evict(id);
            }
        }
        let follower = Follower::new(
            &self.context,
            &self.fetcher,
            self.filesystem.namespace(),
            &self.rollbacks,
            &self.following.replica,
            head,
        );
        // The cluster may have started anew during the handover, and then lack this head.
        let compared = self.client_file.lock().began_anew();
        let mut locked = Arc::clone(&self.following.follower).lock_owned().await;
        *locked = follower.compared_with(compared);
        // Every replay needs the follower, and so waits for this. The next writer need not wait.
        if let Some(frontend) = self.following.frontend.get().and_then(Weak::upgrade) {
            tokio::task::spawn_blocking(move || {
                let _no_replay = locked;
                if let Err(error) = frontend.expire_caches() {
                    tracing::warn!(%error, "this mount may show outdated names and sizes; mount it again");
                }
            });
        }
    }

    /// Names the front end whose caches must expire when this session stops writing.
    pub(crate) fn set_frontend(&self, frontend: Weak<dyn Frontend>) {
        let _ = self.following.frontend.set(frontend);
    }
}
