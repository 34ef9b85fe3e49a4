//! Removes the files that have lost their last name, once no mount has them open.
//!
//! Opening a file takes no round trip, so the leader does not know what is open when a name is removed. Instead, every
//! mount lists its open files without a name in its pings.

use super::Leader;
use crate::blocking;
use qsfs_fs::filesystem::FsError;
use qsfs_fs::internal::QueueState;
use qsfs_fs::namespace::{Ino, Time};
use std::collections::BTreeSet;
use std::time::Duration;

/// The number of files that are removed before other tasks get a turn.
const REAPED_AT_ONCE: usize = 64;

impl Leader {
    pub(super) async fn reap_orphans(&self) {
        let mut looked_at = None;
        loop {
            self.reported.notified().await;
            let sequence = self.applied();
            if looked_at == Some(sequence) && self.state.lock().open_orphans.is_empty() {
                continue;
            }
            match self.reap_closed().await {
                Ok(()) => looked_at = Some(sequence),
                Err(error) => tracing::debug!(%error, "cannot remove files without a name now"),
            }
        }
    }

    async fn reap_closed(&self) -> Result<(), FsError> {
        let mut orphans = blocking(|| self.filesystem.namespace().orphans())?;
        let queued: Vec<_> = blocking(|| {
            orphans
                .extract_if(.., |ino| self.is_left_to_queue(*ino))
                .collect()
        });
        // A file that is linked and unlinked again meanwhile may have had a name when its mount reported.
        let changed_at = |ino: Ino| self.filesystem.getattr(ino).ok().map(|file| file.ctime);
        let orphans: Vec<_> = blocking(|| {
            orphans
                .into_iter()
                .map(|ino| (ino, changed_at(ino)))
                .collect()
        });
        let sequence = self.applied();
        let open = match orphans.is_empty() {
            true => BTreeSet::new(),
            false => self.open_orphans_at(sequence).await,
        };
        // An owner may have expired during the wait, and its report with it.
        let is_kept = |ino: &Ino| open.contains(ino) || self.is_left_to_queue(*ino);
        let (kept, closed): (Vec<_>, Vec<_>) =
            blocking(|| orphans.into_iter().partition(|(ino, _)| is_kept(ino)));
        for files in closed.chunks(REAPED_AT_ONCE) {
            if !self.has_lease() {
                return Err(FsError::ReadOnly("the lease may have ended"));
            }
            self.state.lock().reaped_at = Some(Duration::MAX);
            let reaped = blocking(|| {
                files
                    .iter()
                    .filter(|(ino, before)| changed_at(*ino) == *before)
                    .try_for_each(|(ino, _)| self.filesystem.reap(*ino, Time::now()))
            });
            self.state.lock().reaped_at = Some(self.host.now());
            reaped?;
            tokio::task::yield_now().await;
        }
        self.state.lock().open_orphans =
            kept.into_iter().map(|(ino, _)| ino).chain(queued).collect();
        Ok(())
    }

    /// Whether a file must stay because the owner of its tree may have queued changes of it. A living owner reports
    /// such files as open, unless it has version 0.8.0.
    fn is_left_to_queue(&self, ino: Ino) -> bool {
        let namespace = self.filesystem.namespace();
        let Some(tree) = namespace.owners().of(ino) else {
            return false;
        };
        match namespace.queue_state(tree.mount) {
            Ok(QueueState::Sent) => false,
            Ok(QueueState::Unsent) => !self.state.lock().members.contains_key(&tree.mount),
            Ok(QueueState::Unknown) | Err(_) => true,
        }
    }

    /// Waits until every mount has reported on the files that were without a name at this operation, and returns those
    /// that are open.
    async fn open_orphans_at(&self, sequence: u64) -> BTreeSet<Ino> {
        loop {
            let open = {
                let members = &self.state.lock().members;
                let reports = members.values().map(|member| &member.orphans);
                let is_complete = reports.clone().all(|report| report.up_to >= sequence);
                is_complete.then(|| reports.flat_map(|report| &report.files).copied().collect())
            };
            match open {
                Some(open) => return open,
                None => self.reported.notified().await,
            }
        }
    }

    /// Whether an attempt that began at `begun` and found no space may succeed later. That is so if files without a
    /// name are not known to be open, and also if they have been removed since the attempt counted them.
    pub(super) fn may_free_space(&self, begun: Duration) -> bool {
        let orphans = blocking(|| self.filesystem.namespace().orphans()).unwrap_or_default();
        let state = self.state.lock();
        state.reaped_at >= Some(begun)
            || orphans.iter().any(|ino| !state.open_orphans.contains(ino))
    }
}
