//! Watches whether a standby can continue in place. [`crate::session::role::dead_end`] has the decision.

use crate::error::MountError;
use crate::fetch::reach::Reach;
use crate::session::Session;
use crate::session::role::Role;
use crate::session::role::dead_end::{DeadEnd, Prospects, ShownHistory};
use crate::session::view::{VolumeView, read_main_home};
use qsfs_proto::internal::BreakKind;
use qsfs_zstor::id::Epoch;
use std::time::{Duration, Instant};

/// The longest time between two looks. A writer gets no views without a leader.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// A look that takes longer begins again.
const LOOK_MAX: Duration = Duration::from_secs(60);
/// For how long a shared mount waits for a leader, before it gives way to a mount that reads the copy.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(15);

impl Session {
    /// Completes when only a new mount can go on.
    pub(crate) async fn until_dead_end(&self) {
        let reason = tokio::select! {
            reason = self.find_dead_end() => reason,
            () = self.succession.needs_new_mount.cancelled() => match self.filesystem.namespace().is_damaged() {
                true => DeadEnd::DamagedNamespace,
                false => DeadEnd::OtherRole,
            },
        };
        tracing::warn!("{reason}; the volume is mounted again");
    }

    async fn find_dead_end(&self) -> DeadEnd {
        let mut views = self.views.subscribe();
        let mut leaderless_since = None;
        let mut owners_rollback_at = None;
        let mut has_warned = false;
        loop {
            let _ = tokio::time::timeout(LOOK_EVERY, views.changed()).await;
            let view = views.borrow_and_update().clone();
            let is_leaderless =
                self.context.cluster.reads_copy() || self.fetcher.reach() == Reach::CutOffNode;
            leaderless_since = is_leaderless.then(|| leaderless_since.unwrap_or_else(Instant::now));
            let role = self.mount.role.get();
            let looking = async {
                let view = self.view_for(role, view).await?;
                let history = self
                    .shown_history(role, &view, &mut owners_rollback_at)
                    .await?;
                Ok::<_, MountError>((view, history))
            };
            let (view, history) = match tokio::time::timeout(LOOK_MAX, looking).await {
                Ok(Ok(found)) => found,
                failed => {
                    if role == Role::Fenced && !std::mem::replace(&mut has_warned, true) {
                        let error = failed
                            .ok()
                            .and_then(Result::err)
                            .map(tracing::field::display);
                        tracing::warn!(
                            error,
                            "this mount cannot find out yet how the volume has continued"
                        );
                    }
                    continue;
                }
            };
            let prospects = Prospects {
                kind: self.terms.home_kind(),
                role,
                history,
                main: view.main,
                may_ask_for_lease: self.may_ask_for_lease(&view),
                is_exclusive: self.filesystem.is_exclusive(),
                is_leader_gone: leaderless_since
                    .is_some_and(|since| since.elapsed() > LEADER_WAIT_MAX),
            };
            if let Some(reason) = prospects.dead_end() {
                return reason;
            }
        }
    }

    /// A fenced home shows outdated files until it starts again, so it asks the leader itself. The routine polls of a
    /// writer may go to any node, also to one that is just leaving or joining the cluster.
    async fn view_for(&self, role: Role, polled: VolumeView) -> Result<VolumeView, MountError> {
        let Some(home) = self.terms.home.as_ref().filter(|_| role == Role::Fenced) else {
            return Ok(polled);
        };
        let cluster = self.context.cluster.as_ref();
        let view = VolumeView::read(cluster, self.volume.id).await?;
        let main = read_main_home(cluster, home)
            .await
            .map_err(MountError::metad("look up the main home"))?;
        Ok(VolumeView { main, ..view })
    }

    /// `owners_rollback_at` is the epoch at which the last rollback was found to be no takeover, which saves asking.
    async fn shown_history(
        &self,
        role: Role,
        view: &VolumeView,
        owners_rollback_at: &mut Option<Epoch>,
    ) -> Result<ShownHistory, MountError> {
        let volume = &view.volume;
        if self.rollbacks.is_abandoned_at(volume.epoch).await? {
            if *owners_rollback_at != Some(volume.epoch) {
                let breaks = self.rollbacks.read_breaks().await?;
                let last = breaks.last_rollback();
                if last.is_some_and(|last| last.kind == BreakKind::FallBack) {
                    return Ok(ShownHistory::WentBack);
                }
                *owners_rollback_at = Some(volume.epoch);
            }
            return Ok(match self.mount.cache.may_evict() {
                true => ShownHistory::RolledBack,
                false => ShownHistory::Lost,
            });
        }
        // A shared mount recovers from the loss of its lease by itself.
        let is_overtaken = volume.epoch > self.epoch() && !self.filesystem.is_shared();
        let history = match role {
            Role::Fenced if is_overtaken => ShownHistory::Lost,
            Role::Follower { .. } if is_overtaken && self.local().unpushed_bytes() > 0 => {
                ShownHistory::Lost
            }
            Role::Follower { .. } => self.following.replica.history(),
            _ => ShownHistory::Continues,
        };
        Ok(
            match history == ShownHistory::Lost || self.mount.cache.may_evict() {
                true => history,
                false => ShownHistory::Uncompared,
            },
        )
    }
}
