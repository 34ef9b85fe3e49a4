//! What a session does about a rollback of its volume.
//!
//! A rollback begins a new epoch, and whatever a client has from an earlier epoch does not continue the volume. Unlike
//! after a restore of metad, nothing is pushed again and no later key is announced again. A session that starts drops
//! its local state. A running session keeps what it shows and stops, because the same inode numbers mean other files
//! after the rollback.
//!
//! metad is asked only when the epoch of the volume has changed, so an idle session causes no traffic.

use crate::cluster::Cluster;
use crate::error::MountError;
use crate::kit::{KitError, RecoveryKit};
use crate::lease::HeldLease;
use crate::session::{Session, requests::keys};
use parking_lot::Mutex;
use qsfs_proto::api::Volume;
use qsfs_proto::internal::VolumeBreaks;
use qsfs_zstor::id::{Epoch, KeyId, VolumeId};
use qsfs_zstor::key::VolumeKey;
use std::sync::Arc;

#[derive(Debug)]
struct SeenBreaks {
    /// No rollback up to this epoch has abandoned the state of the session.
    checked: Epoch,
    /// The newest rollback that was ever seen. A restore of metad may have forgotten it since.
    rollback: Epoch,
    breaks: VolumeBreaks,
}

/// Finds out whether the volume was rolled back since the session recovered its state.
pub(in crate::session) struct RollbackWatch {
    cluster: Arc<dyn Cluster>,
    volume: VolumeId,
    seen: Mutex<SeenBreaks>,
}

impl RollbackWatch {
    /// Watches for a session whose state belongs to `volume` at its epoch.
    pub(in crate::session) fn new(
        cluster: &Arc<dyn Cluster>,
        volume: &Volume,
        breaks: VolumeBreaks,
    ) -> Arc<Self> {
        Arc::new(Self {
            cluster: Arc::clone(cluster),
            volume: volume.id,
            seen: Mutex::new(SeenBreaks {
                checked: volume.epoch,
                rollback: breaks.rollback_epoch(),
                breaks,
            }),
        })
    }

    /// Whether a rollback is known to have abandoned the state of the session. This is final.
    pub(in crate::session) fn is_abandoned(&self) -> bool {
        let seen = self.seen.lock();
        seen.rollback > seen.checked
    }

    /// Like [`Self::is_abandoned`], but knows of all rollbacks up to this epoch of the volume.
    pub(in crate::session) async fn is_abandoned_at(
        &self,
        epoch: Epoch,
    ) -> Result<bool, MountError> {
        let checked = self.seen.lock().checked;
        if epoch > checked && !self.is_abandoned_now().await? {
            let mut seen = self.seen.lock();
            if seen.rollback <= seen.checked {
                seen.checked = seen.checked.max(epoch);
            }
        }
        Ok(self.is_abandoned())
    }

    /// Like [`Self::is_abandoned`], but knows of all rollbacks before this call.
    pub(in crate::session) async fn is_abandoned_now(&self) -> Result<bool, MountError> {
        if !self.is_abandoned() {
            self.read_breaks().await?;
        }
        Ok(self.is_abandoned())
    }

    /// Asks metad for the breaks of the volume.
    pub(in crate::session) async fn read_breaks(&self) -> Result<VolumeBreaks, MountError> {
        let breaks = read_breaks(self.cluster.as_ref(), self.volume).await?;
        let mut seen = self.seen.lock();
        seen.rollback = seen.rollback.max(breaks.rollback_epoch());
        if breaks.last_epoch() >= seen.breaks.last_epoch() {
            seen.breaks.clone_from(&breaks);
        }
        Ok(breaks)
    }

    /// Returns the epoch that the last known break began, or 0.
    pub(in crate::session) fn last_break(&self) -> Epoch {
        self.seen.lock().breaks.last_epoch()
    }

    /// Returns the epoch that the last known rollback or start of the cluster began, even if the volume is younger.
    pub(in crate::session) fn last_rollback_or_start(&self) -> Epoch {
        self.seen
            .lock()
            .rollback
            .max(Epoch(self.cluster.began_anew()))
    }

    /// See [`keys::after_breaks`].
    pub(in crate::session) fn usable_key(&self, key: &VolumeKey) -> VolumeKey {
        keys::after_breaks(key, &self.seen.lock().breaks)
    }

    /// Whether the last known rollback began this epoch.
    pub(in crate::session) fn has_begun(&self, epoch: Epoch) -> bool {
        epoch != Epoch(0) && self.seen.lock().rollback == epoch
    }

    /// Whether the volume was rolled back since the last restore of metad.
    fn is_after_restore(&self) -> bool {
        self.seen.lock().rollback.0 > self.cluster.began_anew()
    }
}

/// Returns the breaks of a volume.
pub(in crate::session) async fn read_breaks(
    cluster: &dyn Cluster,
    volume: VolumeId,
) -> Result<VolumeBreaks, MountError> {
    let breaks = cluster.breaks(volume).await;
    breaks.map_err(MountError::metad("look for a rollback of the volume"))
}

/// Returns the key of the kit without the rotations after the key with this id. `None` if the kit lacks that key.
fn key_up_to(kit: &RecoveryKit, id: KeyId) -> Option<VolumeKey> {
    let leads_to_kit = |count: &usize| {
        let later = kit.key.generations().skip(*count);
        later.fold(id, |id, key| key.id_after(id)) == kit.key_id
    };
    let count = (1..=kit.key.generations().count()).find(leads_to_kit)?;
    let kept = kit.key.generations().take(count);
    kept.reduce(|key, next| key.rotated(&next))
}

impl Session {
    /// Makes a new writer and metad agree on the key. `volume` must have been read under the lease.
    ///
    /// A kit with a later key than the volume usually comes from an interrupted rotation, which is then completed.
    /// After a rollback, the later key may be that of an intruder, and using it would lock the owner's kit out again.
    /// So the session writes with the key of the volume. The kit keeps all its keys, because other states need them.
    pub(in crate::session) async fn agree_on_key(
        &self,
        lease: &HeldLease,
        volume: &Volume,
    ) -> Result<(), MountError> {
        if self.rollbacks.is_after_restore() {
            return self.follow_rolled_back_key(volume);
        }
        let key = self.context.key.lock().clone();
        keys::announce(
            self.context.cluster.as_ref(),
            lease,
            self.local().dir(),
            &key,
        )
        .await
    }

    /// After a rollback, makes the key of the volume the key of this session. Shared mounts that do not lead need it
    /// for their link.
    pub(in crate::session) fn follow_rolled_back_key(
        &self,
        volume: &Volume,
    ) -> Result<(), MountError> {
        let is_rotated = self.context.key.lock().generations().count() > 1;
        if self.rollbacks.is_after_restore() && is_rotated {
            let key = key_up_to(
                &RecoveryKit::load(&self.local().dir().kit())?,
                volume.key_id,
            );
            *self.context.key.lock() = key.ok_or_else(|| MountError::WrongKey {
                volume: volume.name.to_string(),
                reason: KitError::FormerKey.to_string(),
            })?;
        }
        Ok(())
    }
}
