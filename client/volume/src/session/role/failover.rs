//! Watches who writes the volume. A standby takes over when the lease ends, and a writer hands over when it is asked
//! to, or when its home is no longer the main one.

use crate::error::MountError;
use crate::kit::RecoveryKit;
use crate::lease::{self, HeldLease};
use crate::session::FOLLOWER_CACHE_MAX;
use crate::session::Session;
use crate::session::role::handover::{HandoverError, Recipient};
use crate::session::role::main_home::{HomeMountKind, MainHome, NamedWriter};
use crate::session::role::renewal::KeptLease;
use crate::session::role::{Duty, Role, RoleEvent, WriterFacts};
use crate::session::view::VolumeView;
use parking_lot::Mutex;
use qsfs_proto::api::{Mutation, Volume};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::task::block_in_place;
use tokio_util::sync::CancellationToken;

/// A standby tries to acquire a lease that was not renewed for this long. metad decides whether the lease has expired,
/// so the clocks of different machines are never compared.
const ASK_AFTER: Duration = Duration::from_secs(5);
/// A standby with trouble on its disk waits this long instead, so that any other standby comes first.
const ASK_LAST_AFTER: Duration = Duration::from_secs(25);
/// The pause after a failed takeover, which gives other standbys a chance to take over.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// How the volume has last passed to this session, or is passing from it.
#[derive(Default)]
pub(in crate::session) struct Succession {
    was_handed_over: AtomicBool,
    is_handing_over: AtomicBool,
    takeover_failure: Mutex<Option<String>>,
    /// Cancelled when the session has acquired a lease that only a new mount can use.
    pub(in crate::session) needs_new_mount: CancellationToken,
}

impl Succession {
    /// Whether the former writer had released the lease that this session has last acquired.
    pub(in crate::session) fn was_handed_over(&self) -> bool {
        self.was_handed_over.load(Ordering::Acquire)
    }

    /// Notes that a standby has accepted a handover, for which the backlog is pushed now.
    pub(in crate::session) fn begin_handover(&self) {
        self.is_handing_over.store(true, Ordering::Release);
    }

    pub(in crate::session) fn is_handing_over(&self) -> bool {
        self.is_handing_over.load(Ordering::Acquire)
    }

    /// Returns why the last takeover has failed, unless the volume has a writer again.
    pub(in crate::session) fn takeover_failure(&self) -> Option<String> {
        self.takeover_failure.lock().clone()
    }
}

impl Session {
    /// Takes the volume over or hands it over whenever either is due, until `cancelled` fires or the session is fenced.
    /// `write_back` makes the front end flush its buffered changes, and may block.
    pub async fn change_roles(&self, write_back: impl Fn() + Sync, cancelled: &CancellationToken) {
        let mut views = self.views.subscribe();
        let mut last_lease = None;
        let mut lease_changed_at = Instant::now();
        // Views from before a change of the role are outdated.
        let mut not_before = Instant::now();
        while cancelled
            .run_until_cancelled(views.changed())
            .await
            .is_some()
            && self.local().fenced().is_none()
        {
            let view = views.borrow_and_update().clone();
            if view.volume.lease != last_lease {
                last_lease.clone_from(&view.volume.lease);
                lease_changed_at = Instant::now();
                if last_lease
                    .as_ref()
                    .is_some_and(|lease| lease.client != self.terms.holder_id)
                {
                    *self.succession.takeover_failure.lock() = None;
                }
            }
            if view.asked < not_before {
                continue;
            }
            self.notice_successor(&view).await;
            self.accept_restore();
            match self
                .mount
                .role
                .duty(self.writer_facts(&view, lease_changed_at))
            {
                None => {}
                Some(Duty::EndRequest) => self.end_request().await,
                Some(Duty::Release) => self.release_again().await,
                Some(duty @ (Duty::HandOver | Duty::StepDown)) => {
                    let to = match duty {
                        Duty::StepDown => Recipient::MainHome,
                        _ => Recipient::Standby,
                    };
                    let outcome = self.hand_over(to, &view, &write_back, cancelled).await;
                    self.succession
                        .is_handing_over
                        .store(false, Ordering::Release);
                    self.report_handover(&view, outcome).await;
                    not_before = Instant::now();
                    lease_changed_at = Instant::now();
                }
                Some(duty @ (Duty::TakeOver | Duty::Reconnect)) => {
                    let attempt = async {
                        match duty {
                            Duty::Reconnect => Box::pin(self.reconnect(&view)).await,
                            _ => self.take_over(&view, lease_changed_at).await,
                        }
                    };
                    let outcome = cancelled.run_until_cancelled(attempt).await;
                    if outcome.is_none() {
                        // Give the lease back at once, so that another standby can take over. This cannot fail.
                        let _ = self.change_role(RoleEvent::TakeoverFailed, &view).await;
                    }
                    not_before = Instant::now();
                    let failure = outcome.and_then(Result::err);
                    if let Some(error) = &failure {
                        tracing::warn!(%error, "this mount cannot change its role yet; it tries again");
                        not_before += RETRY_PAUSE;
                    }
                    *self.succession.takeover_failure.lock() =
                        failure.map(|error| error.to_string());
                }
            }
        }
    }

    fn writer_facts(&self, view: &VolumeView, lease_changed_at: Instant) -> WriterFacts {
        let successor = view.successor();
        let is_free = view.volume.lease.is_none()
            && successor.is_none_or(|client| client == self.terms.holder_id);
        let is_named = view.volume.lease.is_some() && view.volume.epoch == self.epoch();
        WriterFacts {
            must_step_down: is_named
                && view.main == MainHome::Elsewhere
                && self.terms.home_kind() == Some(HomeMountKind::InPlace),
            handover_requested: successor.is_some() && view.volume.epoch == self.epoch(),
            request_is_settled: view
                .tail
                .handover
                .is_some_and(|request| request.epoch < self.epoch()),
            lease_may_be_free: match self.mount.disk.problem_of_standby() {
                _ if self.terms.never_leads || !self.may_ask_for_lease(view) => false,
                None => is_free || lease_changed_at.elapsed() > ASK_AFTER,
                Some(_) => lease_changed_at.elapsed() > ASK_LAST_AFTER,
            },
        }
    }

    /// Whether the rule of the main home, if the session has one, lets it become the writer.
    pub(in crate::session) fn may_ask_for_lease(&self, view: &VolumeView) -> bool {
        let began_anew = self.context.cluster.began_anew();
        let writer = NamedWriter::of(
            &view.volume,
            self.terms.holder_id,
            view.successor(),
            began_anew,
        );
        self.terms
            .home_kind()
            .is_none_or(|kind| kind.may_ask_for_lease(view.main, writer))
    }

    /// Does what a start does after a restore of metad, once a follower has found its head in the volume. It has
    /// nothing to push again then, so it may evict, and that of a home may become the writer. Any other standby must be
    /// mounted again.
    fn accept_restore(&self) {
        let began_anew = self
            .following
            .replica
            .checked_restore
            .load(Ordering::Acquire);
        let mut file = self.client_file.lock();
        let store = self.local();
        // The file may know that start already, if this session has begun with the losing side.
        if (self.terms.tail.standby && !self.terms.is_unshared_home())
            || began_anew <= self.mount.cache.last_compared()
            || store.unpushed_bytes() > 0
        {
            return;
        }
        file.set_began_anew(began_anew);
        block_in_place(|| {
            store.catalog().unverified().keep_all(store, began_anew);
            if let Err(error) = file.save(store.dir()) {
                tracing::warn!(%error, "the next mount compares its state with the restored metadata again");
            }
        });
        self.mount.cache.compared(began_anew);
    }

    /// If this call fails, the next view shows the lease again.
    async fn release_again(&self) {
        let release = Mutation::ReleaseLease {
            volume: self.volume.id,
            epoch: self.epoch(),
        };
        let _ = self
            .context
            .cluster
            .mutate(release, lease::RELEASE_DEADLINE)
            .await;
    }

    async fn report_handover(&self, view: &VolumeView, outcome: Result<(), HandoverError>) {
        let Err(error) = outcome else {
            return tracing::info!("this mount has handed the volume over and is read-only now");
        };
        tracing::warn!(%error, "the handover failed; this mount stays the writer");
        if view.successor().is_some() && self.views.borrow().successor() == view.successor() {
            self.end_request().await;
        }
    }

    /// Changes the role of a former writer when another client has become the writer since the handover.
    async fn notice_successor(&self, view: &VolumeView) {
        if self.mount.role.get()
            != (Role::Follower {
                awaits_successor: true,
            })
        {
            return;
        }
        let epoch = self.epoch();
        let is_open = view
            .tail
            .handover
            .is_some_and(|request| request.epoch == epoch);
        let nobody_has_written = (is_open || view.volume.epoch == epoch)
            && view.volume.head.datafile == self.mount.role.handed_over_at()
            && view
                .tail
                .log
                .segments
                .iter()
                .all(|segment| segment.id.epoch <= epoch);
        if !nobody_has_written {
            // This change has no step, so it cannot fail.
            let _ = self.change_role(RoleEvent::SuccessorWrites, view).await;
        }
    }

    /// Clears the handover request in metad, which tells `qsfs volume handover` that the request is settled. If this
    /// call fails, the next view shows the request again.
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
    async fn take_over(
        &self,
        view: &VolumeView,
        lease_changed_at: Instant,
    ) -> Result<(), MountError> {
        // A rollback leaves the volume without a lease, and the follower may not have noticed the rollback yet.
        self.rollbacks.is_abandoned_at(view.volume.epoch).await?;
        let is_home = self.terms.is_unshared_home();
        if is_home && (self.rollbacks.is_abandoned() || !self.mount.cache.may_evict()) {
            // Either the follower soon finds its head in the volume, or the session is at a dead end.
            return Ok(());
        }
        let needs_new_mount = is_home
            && (self.terms.home_kind() == Some(HomeMountKind::Fixed)
                || self.local().unpushed_bytes() > 0);
        if !needs_new_mount {
            self.check_standby(view)?;
        }
        let cluster = &self.context.cluster;
        let key = self.context.key.lock().clone();
        let acquired = lease::acquire_with_key(
            cluster.as_ref(),
            self.volume.id,
            self.terms.holder_id,
            false,
            &key,
        )
        .await;
        let Some(lease) = lease::if_free(acquired)? else {
            return Ok(());
        };
        if needs_new_mount {
            // The next mount has the same holder id, and so gets the lease at once.
            self.succession.needs_new_mount.cancel();
            return Ok(());
        }
        // A writer that was asked for a handover may have released its lease since the view was read, or it may have
        // died. Only a lease that was not renewed for its whole lifetime can have expired.
        let was_handed_over = view.volume.lease.is_none()
            || (view.successor().is_some() && lease_changed_at.elapsed() < lease.ttl);
        self.succession
            .was_handed_over
            .store(was_handed_over, Ordering::Release);
        let lease = self.hold(lease, view).await?;
        let prepared = async {
            let (view, _) = tokio::try_join!(
                VolumeView::read(cluster.as_ref(), self.volume.id),
                self.rollbacks.is_abandoned_at(lease.epoch.get())
            )?;
            self.check_standby(&view)?;
            self.prepare_to_write(&lease, &view).await
        };
        if let Err(error) = prepared.await {
            self.change_role(RoleEvent::TakeoverFailed, view).await?;
            return Err(error);
        }
        self.accept_writes(view).await
    }

    /// Makes a lease that was just acquired the lease of this session, and starts to renew it.
    pub(in crate::session) async fn hold(
        &self,
        mut lease: HeldLease,
        view: &VolumeView,
    ) -> Result<HeldLease, MountError> {
        self.context.epoch.set(lease.epoch.get());
        lease.epoch = self.context.epoch.clone();
        let kept = KeptLease::start(&self.context.cluster, lease.clone());
        self.lease_acquired(kept, view).await?;
        Ok(lease)
    }

    /// Lets programs write, after [`Self::prepare_to_write`].
    pub(in crate::session) async fn accept_writes(
        &self,
        view: &VolumeView,
    ) -> Result<(), MountError> {
        self.mount.role.confirm_lease();
        // Wait until the attributes in the kernel's cache have expired. Otherwise an append could use a file size from
        // before the takeover. On shared mounts, the leader chooses the offset of an append.
        if !self.filesystem.is_shared() {
            let changed_at = self.following.follower.lock().await.changed_at;
            let expired_at = changed_at + FOLLOWER_CACHE_MAX + FOLLOWER_CACHE_MAX / 10;
            tokio::time::sleep_until(expired_at.into()).await;
        }
        self.change_role(RoleEvent::CachesExpired, view).await?;
        tracing::info!(epoch = %self.epoch(), "this mount is the writer now");
        if view.successor().is_some() {
            self.end_request().await;
        }
        Ok(())
    }

    /// Takes the tail over and starts the push. `view` must have been read under the lease.
    pub(in crate::session) async fn prepare_to_write(
        &self,
        lease: &HeldLease,
        view: &VolumeView,
    ) -> Result<(), MountError> {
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
        self.agree_on_key(lease, &view.volume).await?;
        block_in_place(|| {
            let mut file = self.client_file.lock();
            file.set_epoch(self.epoch());
            file.save(self.local().dir())
        })?;
        self.change_role(RoleEvent::Prepared, view).await
    }

    /// Whether the session has the key that the volume uses now.
    pub(in crate::session) fn has_key_of(&self, volume: &Volume) -> bool {
        volume.key_id == self.volume.key_id
            || RecoveryKit::load(&self.local().dir().kit())
                .is_ok_and(|kit| kit.verify(volume).is_ok())
    }

    /// Checks that this standby can become the writer. Fails if the volume must be mounted again to write correctly.
    pub(in crate::session) fn check_standby(&self, view: &VolumeView) -> Result<(), MountError> {
        let why = if self.rollbacks.is_abandoned() {
            "the volume was rolled back"
        } else if !self.has_key_of(&view.volume) {
            "the key of the volume was rotated, and the new recovery kit is needed"
        } else if !self.mount.cache.may_evict() {
            "the metadata nodes were restored from a backup"
        } else if self.shared_mount().is_some_and(|mount| mount.has_ended()) {
            "this shared mount has stopped working"
        } else if self.mount.gap.is_some() {
            "journals of the volume are missing"
        } else if self.local().unpushed_bytes() > 0 {
            "an earlier takeover failed halfway"
        } else {
            // If the follower is locked now, skip this check. The takeover repeats it later.
            return self
                .following
                .follower
                .try_lock()
                .map_or(Ok(()), |follower| follower.check());
        };
        Err(MountError::StandbyOutdated(why))
    }
}
