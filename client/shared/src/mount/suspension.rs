//! Lets a mount in another process continue this one, with its open files and its locks.
//!
//! For the leader, the next mount is the same member on a new link, which reclaims its locks as after any failure of a
//! link. Nothing that is buffered is passed on: all writes are settled first, and all trees are given up.

use super::files::SavedFile;
use super::programs::SavedLostLocks;
use super::publishing::FailedFiles;
use super::{MountIdentity, Result, SharedMount, SharedOptions};
use crate::host::SharedHost;
use crate::locks::FileLock;
use crate::protocol::Request;
use qsfs_fs::namespace::MountId;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// What a mount keeps only in memory. Other versions of the program read the serialized form.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SuspendedMount {
    mount: MountId,
    joined_at: u64,
    /// The leader would take a call with this number or a lower one for a repetition.
    last_call: u64,
    locks: Vec<FileLock>,
    lost_locks: SavedLostLocks,
    files: Vec<SavedFile>,
    failed_files: FailedFiles,
}

impl SharedMount {
    /// Waits until the writes so far are settled or have failed. Fails if the mount does not reach the leader.
    #[doc(hidden)]
    pub async fn prepare_suspension(self: &Arc<Self>) -> Result<()> {
        let files = self.open_files();
        futures::future::join_all(files.iter().map(|file| self.flush_file(file))).await;
        self.settle_answered().await?;
        self.until_ready().await
    }

    /// Gives up the read lease, so that other mounts need not wait for this one. No call may be in progress. The
    /// process must then end, or call [`Self::cancel_suspension`], also if this is cancelled.
    #[doc(hidden)]
    pub async fn suspend(self: &Arc<Self>) -> Result<SuspendedMount> {
        self.prepare_suspension().await?;
        self.give_up_all_trees().await?;
        let (_, link) = self.linked().await?;
        self.update(|state| {
            link.is_paused.store(true, Ordering::Relaxed);
            state.contact.reads_until = Duration::ZERO;
        });
        // A leader of version 0.7.0 ends the link instead. It then treats the pause like any other silence.
        link.ask(Request::Pause).await;
        let _losing = self.losing_locks.lock();
        let (files, failed_files) = (self.save_files(), self.failed_files.lock().clone());
        let lost_locks = self.lost_locks.read();
        let state = self.state.lock();
        Ok(SuspendedMount {
            mount: self.identity.mount,
            joined_at: state.contact.joined_at,
            last_call: self.slots.last_number.load(Ordering::Relaxed),
            locks: state.locks.all().collect(),
            lost_locks: lost_locks.save(),
            files,
            failed_files,
        })
    }

    /// Undoes [`Self::suspend`].
    #[doc(hidden)]
    pub fn cancel_suspension(&self) {
        let link = self.state.lock().contact.link.clone();
        if link.is_some_and(|link| link.is_paused.load(Ordering::Relaxed)) {
            self.greet_again();
        }
    }
}

impl SuspendedMount {
    /// As [`SharedMount::new`], with the id of the suspended mount. The first filesystem must have
    /// [adopted](qsfs_fs::filesystem::FileSystem::adopt) the open files.
    pub fn resume(
        &self,
        host: Arc<dyn SharedHost>,
        mut identity: MountIdentity,
        options: SharedOptions,
    ) -> Arc<SharedMount> {
        identity.mount = self.mount;
        let mount = SharedMount::new(host, identity, options);
        mount.load_stranded();
        mount.restore_files(&self.files);
        *mount.failed_files.lock() = self.failed_files.clone();
        *mount.lost_locks.write() = self.lost_locks.restore();
        let last_call = &mount.slots.last_number;
        last_call.store(self.last_call, Ordering::Relaxed);
        mount.update(|state| {
            state.contact.joined_at = self.joined_at;
            state.locks.replace(self.mount, self.locks.clone());
            state.are_files_adopted = true;
        });
        mount
    }
}
