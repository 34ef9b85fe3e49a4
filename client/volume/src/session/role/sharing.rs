//! What a shared mount needs to know of its session, and what it asks the session to do.

use crate::error::MountError;
use crate::kit::RecoveryKit;
use crate::lease;
use crate::session::Session;
use crate::session::role::Role;
use crate::store::staging::StagedDatafiles;
use bytes::Bytes;
use qsfs_fs::store_api::{DataExtent, StoreError};
use qsfs_link::Class;
use qsfs_proto::api::{Handover, MetadError, Mutation, is_shared_holder};
use qsfs_shared::{DatafileState, Leadership, SharedMount};
use qsfs_zstor::id::{ClientId, DatafileId};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// How long a settled record waits for the follower, which may be applying the same operation.
const APPLY_WAIT_MAX: Duration = Duration::from_millis(20);
const ROLLED_BACK: &str = "the volume was rolled back; unmount this mount and mount it again";

impl Session {
    /// Returns the shared mount that runs on this session, if any.
    pub(crate) fn shared_mount(&self) -> Option<Arc<SharedMount>> {
        self.shared.get()?.upgrade()
    }

    pub(crate) fn set_shared_mount(&self, mount: &Arc<SharedMount>) {
        for known in [&self.shared, &self.stranded.shared] {
            known.get_or_init(|| Arc::downgrade(mount));
        }
    }

    pub(crate) const fn holder_id(&self) -> ClientId {
        self.terms.holder_id
    }

    /// Fails if the volume cannot be shared now.
    pub(crate) fn check_sharing(&self) -> Result<(), MountError> {
        let volume = &self.views.borrow().volume;
        if let Some(lease) = volume
            .lease
            .as_ref()
            .filter(|lease| !is_shared_holder(lease.client))
            && self.lease().is_none()
        {
            return Err(MountError::Metad {
                step: "share a volume that is mounted without --shared",
                reason: MetadError::Held {
                    holder: lease.holder.clone(),
                    epoch: volume.epoch,
                },
            });
        }
        let why = if self.mount.gap.is_some() {
            "journals of the volume are missing; mount it without --shared to see which"
        } else if self.context.backends.hosted().is_empty() {
            "shared mounts reach each other through agents, and no agent hosts a backend; add a machine with `qsfs \
             join TOKEN --disk DIR`, or a disk with `qsfs backend attach`"
        } else {
            return Ok(());
        };
        Err(MountError::Metad {
            step: "share the volume",
            reason: MetadError::Invalid(why.to_owned()),
        })
    }

    /// Publishes who leads. Returns when the session must be replaced by a new one.
    pub(crate) async fn publish_leadership(&self, published: &watch::Sender<Leadership>) {
        let mut views = self.views.subscribe();
        let mut roles = self.mount.role.changes.subscribe();
        let mut checked = self.following.replica.checked_epoch.subscribe();
        loop {
            let leadership = self.leadership();
            published
                .send_if_modified(|last| std::mem::replace(last, leadership.clone()) != leadership);
            match self.mount.role.get() {
                Role::Fenced => return,
                // A takeover has failed halfway, so that the session cannot follow any more.
                Role::Follower { .. } if self.local().unpushed_bytes() > 0 => return,
                _ => {}
            }
            tokio::select! {
                _ = views.changed() => {}
                _ = roles.changed() => {}
                _ = checked.changed() => {}
            }
        }
    }

    fn leadership(&self) -> Leadership {
        if self.rollbacks.is_abandoned() {
            return Leadership::Lost(ROLLED_BACK.to_owned());
        }
        let role = self.mount.role.get();
        if let (Role::Writer | Role::HandingOver, Some(lease)) = (role, self.lease()) {
            return Leadership::Here {
                epoch: lease.epoch.get(),
                ttl: lease.ttl,
                was_handed_over: self.succession.was_handed_over(),
            };
        }
        if let Some(Err(error)) = self
            .following
            .replica
            .receiver
            .try_lock()
            .map(|receiver| receiver.check())
        {
            return Leadership::Lost(error.to_string());
        }
        let volume = &self.views.borrow().volume;
        let follows = matches!(role, Role::Follower { .. });
        match volume
            .lease
            .as_ref()
            .filter(|lease| follows && lease.client != self.terms.holder_id)
        {
            Some(lease) if !is_shared_holder(lease.client) => {
                Leadership::Unshared(lease.holder.clone())
            }
            Some(_) if *self.following.replica.checked_epoch.borrow() == volume.epoch => {
                Leadership::Elsewhere(volume.epoch)
            }
            _ => Leadership::Vacant,
        }
    }

    /// Returns why a new session would not continue the history that programs have seen through this session, so that
    /// their open files could turn into other files. `began_anew` is the last restore of metad that they have seen.
    pub(crate) async fn check_history(
        &self,
        began_anew: u64,
    ) -> Result<Option<&'static str>, MountError> {
        Ok(if self.rollbacks.is_abandoned_now().await? {
            Some(ROLLED_BACK)
        } else if self.context.cluster.began_anew() != began_anew {
            Some(
                "the metadata nodes were restored from a backup; unmount this mount and mount it again",
            )
        } else {
            None
        })
    }

    /// Deletes what was kept aside although the volume has it.
    pub(crate) fn remove_copies(&self) {
        tokio::task::block_in_place(|| self.stranded.remove_copies());
    }

    /// Treats what this mount has not pushed like the changes of any writer, because no session follows this one.
    pub(crate) fn stop_awaiting_term(&self) {
        self.stranded.stop_awaiting_term();
    }

    /// Completes when the session has stopped.
    pub(crate) async fn until_stopped(&self) {
        self.tasks.cancelled().await;
    }

    /// After a rotation, begins to use the new key as soon as the kit at this path has it. Runs until the future is
    /// dropped.
    pub(crate) async fn follow_kit(&self, path: &Path) {
        let mut views = self.views.subscribe();
        let mut in_use = views.borrow().volume.key_id;
        while views.changed().await.is_ok() {
            let volume = views.borrow().volume.clone();
            if volume.key_id != in_use
                && RecoveryKit::load(path).is_ok_and(|kit| kit.verify(&volume).is_ok())
                && self.use_kit(path).await.is_ok()
            {
                in_use = volume.key_id;
            }
        }
    }

    /// Returns for how long no other mount can acquire the lease.
    pub(crate) fn lease_left(&self) -> Duration {
        let lease = self.lease().filter(|_| self.local().fenced().is_none());
        lease.map_or(Duration::ZERO, |lease| lease.left())
    }

    /// See [`qsfs_shared::SharedHost::apply`].
    pub(crate) fn apply_settled(&self, sequence: u64, record: Bytes) -> bool {
        // The follower holds the lock for a whole journal, and the caller must go on answering the leader.
        let Some(mut receiver) = self.following.replica.receiver.try_lock_for(APPLY_WAIT_MAX)
        else {
            return false;
        };
        let follows = matches!(self.mount.role.get(), Role::Follower { .. });
        if !follows || self.rollbacks.is_abandoned() {
            return false;
        }
        let applied = receiver.apply_settled(sequence, record);
        applied.unwrap_or_else(|error| {
            tracing::debug!(%error, sequence, "cannot apply a record of the leading mount");
            false
        })
    }

    pub(crate) fn replicated(&self) -> watch::Receiver<u64> {
        self.store.tail.replicated.subscribe()
    }

    pub(crate) fn replicate_now(&self) {
        self.store.tail.wanted.notify_one();
    }

    /// See [`qsfs_shared::SharedHost::prepare_push`].
    pub(crate) fn prepare_push(&self) {
        let backends = &self.context.backends;
        let candidates = backends.candidates(&backends.unfit()).into_iter();
        backends.connect_ahead(Class::Push, candidates.map(|candidate| candidate.backend));
    }

    /// See [`qsfs_shared::SharedHost::stage`].
    pub(crate) fn stage(
        &self,
        parts: &[&[u8]],
    ) -> Result<(Vec<Vec<DataExtent>>, StagedDatafiles), StoreError> {
        // Large writes wait for the next leader, because all changes pause during the last push.
        if self.succession.is_handing_over() {
            return Err(StoreError::ReadOnly);
        }
        self.store
            .admit(parts.iter().map(|part| part.len() as u64).sum())?;
        self.local().stage(parts)
    }

    pub(crate) fn datafile_state(&self, datafile: DatafileId) -> DatafileState {
        let is_blocked = || {
            self.mount
                .pusher()
                .is_none_or(|pusher| pusher.status.borrow().blocked.is_some())
        };
        match self.local().unpushed_data(datafile) {
            None => DatafileState::Committed,
            Some(_) if is_blocked() => DatafileState::Blocked,
            Some(_) => DatafileState::Unpushed,
        }
    }

    /// Asks this session, through metad, to hand the volume over.
    pub(crate) async fn request_handover(&self, to: ClientId) {
        let handover = Some(Handover {
            epoch: self.epoch(),
            to,
        });
        let request = Mutation::SetHandover {
            volume: self.volume.id,
            handover,
        };
        if let Err(error) = self
            .context
            .cluster
            .mutate(request, lease::RELEASE_DEADLINE)
            .await
        {
            tracing::info!(%error, "cannot ask for a handover");
        }
    }
}
