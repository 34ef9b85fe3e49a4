//! Makes and removes the snapshots that another machine asks for through metad.

use crate::backlog::WaitLimit;
use crate::control::SnapshotAction;
use crate::lease;
use crate::session::Session;
use qsfs_fs::filesystem::FsError;
use qsfs_fs::namespace::ApplyError;
use qsfs_proto::api::{Mutation, SnapshotRequest};
use qsfs_proto::backoff::Backoff;
use std::error::Error;
use std::time::Duration;

const PUSH_LIMIT: WaitLimit = WaitLimit::NoProgressFor(Duration::from_secs(600));
/// Pauses after a request has failed.
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(60));

impl Session {
    /// Carries out the snapshot requests that arrive through metad, until the future is dropped. `write_back` is the
    /// same as for [`Self::change_roles`].
    pub(crate) async fn serve_snapshot_requests(&self, write_back: impl Fn()) {
        let mut views = self.views.subscribe();
        let mut pauses = RETRY_PAUSES;
        while views.changed().await.is_ok() && self.local().fenced().is_none() {
            let request = views.borrow_and_update().tail.snapshot_request.clone();
            let Some(request) = request.filter(|_| self.lease().is_some()) else {
                continue;
            };
            tokio::task::block_in_place(&write_back);
            if let Err(error) = self.change_snapshot(request).await {
                tracing::warn!(%error, "a snapshot cannot be made or removed as requested; this is tried again");
                tokio::time::sleep(pauses.next_pause()).await;
            } else {
                pauses.reset();
            }
        }
    }

    /// Makes or removes the requested snapshot, commits the change, and marks the request as done. Repeating a request
    /// is harmless.
    pub async fn change_snapshot(
        &self,
        request: SnapshotRequest,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        let name = request.name.to_string();
        let action = if request.remove {
            SnapshotAction::Remove { name }
        } else {
            SnapshotAction::Create { name: Some(name) }
        };
        match self.snapshots(action).await {
            Ok(_) | Err(FsError::NotFound | FsError::Apply(ApplyError::Exists)) => {}
            // Mark the request as done anyway, because an open request would block all further requests.
            Err(FsError::Apply(ApplyError::SnapshotHeld)) => {
                tracing::warn!(snapshot = %request.name, "this snapshot is not removed as requested, because it has a \
                    hold");
            }
            Err(error) => return Err(error.into()),
        }
        self.sync_within(PUSH_LIMIT, true, &|_| {}).await?;
        let end = Mutation::RequestSnapshot {
            volume: self.volume.id,
            request,
            done: true,
        };
        self.context
            .cluster
            .mutate(end, lease::RELEASE_DEADLINE)
            .await?;
        Ok(())
    }
}
