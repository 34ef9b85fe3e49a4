//! What a mount does while the leader refuses its queue, so that a full volume can always be emptied.
//!
//! Removals go on. The writes to removed files leave the queue, and the bytes that the volume has of such files are
//! freed ahead of the queue. If a change needs a tree whose work still does not fit, that work is stranded.

use super::Stage;
use super::calls::TreeCall;
use super::stranding::Cause;
use super::waits::QueueFailure;
use crate::blocking;
use crate::change::Change;
use crate::error::SharedError;
use crate::mount::space_waits::{FORGOTTEN_AFTER, Waiter};
use crate::mount::{Result, SharedMount};
use crate::protocol::{Call, ExpiredOwner};
use crate::seeded_bugs::SeededBug;
use qsfs_fs::filesystem::{Caller, FileSystem, FsError};
use qsfs_fs::namespace::Ino;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The leader repeats a recall every second for as long as a change waits.
const RECALL_LASTS: Duration = Duration::from_secs(3);

/// Returns the changes that remove the chosen entries below a directory, each with its inode. Blocking.
fn removals_below(
    filesystem: &FileSystem,
    top: Ino,
    is_chosen: impl Fn(Ino) -> bool,
) -> std::result::Result<Vec<(Change, Ino)>, FsError> {
    let (mut removals, mut directories) = (Vec::new(), vec![top]);
    while let Some(parent) = directories.pop() {
        let entries = filesystem
            .namespace()
            .entries_by_name(parent, b"", usize::MAX)?;
        for entry in entries.into_iter().filter(|entry| is_chosen(entry.ino)) {
            let (name, ino) = (entry.name, entry.ino);
            if entry.kind == libc::S_IFDIR {
                directories.push(ino);
                removals.push((Change::Rmdir { parent, name }, ino));
            } else {
                removals.push((Change::Unlink { parent, name }, ino));
            }
        }
    }
    removals.reverse();
    Ok(removals)
}

impl SharedMount {
    pub(super) fn is_blocked(&self) -> bool {
        self.write_behind.has_failed() && self.write_behind.state.lock().blocked.is_some()
    }

    /// Returns what decides for how long the queue waits for space that is expected.
    pub(super) fn queue_waiter(&self) -> Option<Waiter> {
        let refused_at = self.write_behind.state.lock().refused_at?;
        (self.host.now() < refused_at + FORGOTTEN_AFTER).then_some(Waiter::BlockedQueue)
    }

    /// Notes that the leader has refused the oldest operation.
    pub(super) fn note_blocked(&self, error: &SharedError) {
        let (behind, errno) = (&self.write_behind, error.errno());
        behind.has_failed.store(true, Ordering::Release);
        behind.state.lock().refused_at = Some(self.host.now());
        if self.is_blocked() {
            behind.state.lock().blocked = Some(errno);
            return;
        }
        tracing::error!(%error, "the changes that write-behind has queued cannot be sent; they are kept");
        let sources = behind.sources.lock().all();
        let oldest = {
            let state = &mut *behind.state.lock();
            (state.blocked, state.blocked_sources) = (Some(errno), sources);
            state.done + 1
        };
        self.fail_waits(Some(oldest), QueueFailure::Blocked(errno));
    }

    /// Takes out of a blocked queue what stands in the way of others. Returns whether there was anything.
    pub(super) async fn make_way(self: &Arc<Self>) -> Result<bool> {
        let (queue, local) = {
            let state = self.write_behind.state.lock();
            (state.queue.clone(), state.filesystem.clone())
        };
        let Some(queue) = queue.filter(|_| !SeededBug::StaysBlocked.is_seeded()) else {
            return Ok(false);
        };
        let has_cancelled = blocking(|| {
            let nameless = local.map(|local| local.namespace().orphans().unwrap_or_default());
            let is_gone = |ino: &Ino| self.open_file(*ino).is_none();
            queue.cancel_useless_writes(nameless.into_iter().flatten().filter(is_gone).collect())
        });
        let mut has_dropped = false;
        {
            let state = &mut *self.write_behind.state.lock();
            for (root, tree) in &mut state.trees {
                if tree.is_removed && tree.last > state.done {
                    queue.cancel(*root);
                    (tree.stage, tree.last, has_dropped) = (Stage::Absent, 0, true);
                }
            }
        }
        if has_cancelled || has_dropped {
            self.write_behind.endable.notify_one();
            return Ok(true);
        }
        let wanted: BTreeSet<_> = {
            let (now, state) = (self.host.now(), self.write_behind.state.lock());
            let trees = state
                .trees
                .iter()
                .filter(|(_, tree)| tree.last > state.done);
            let wanted = trees
                .filter(|(_, tree)| tree.recalled_at.is_some_and(|at| now < at + RECALL_LASTS));
            wanted.map(|(root, _)| *root).collect()
        };
        if wanted.is_empty() {
            return Ok(false);
        }
        self.strand(wanted, Cause::NoSpace).await.map(|()| true)
    }

    /// Prepares the `rmdir` of a directory, if it is the root of a tree of this mount and the queue is blocked. The
    /// volume may then still have the entries that were removed here, and lack those that were made.
    pub(in crate::mount) async fn clear_blocked_root(
        self: &Arc<Self>,
        root: Ino,
        caller: Caller,
    ) -> Result<()> {
        if !self.is_blocked() || SeededBug::StaysBlocked.is_seeded() {
            return Ok(());
        }
        let Some(tree) = self.own_tree(root).await?.filter(|tree| tree.root == root) else {
            return Ok(());
        };
        let (local, owners) = (tree.filesystem, tree.owners);
        drop(tree.view);
        let is_in_tree = |ino| owners.of(ino).is_some_and(|tree| tree.root == root);
        let check_empty = || {
            let first = local.namespace().entries_by_name(root, b"", 1);
            match first.map_err(FsError::from)?.is_empty() {
                true => Ok(()),
                false => Err(SharedError::Refused(libc::ENOTEMPTY)),
            }
        };
        // A directory that is not empty stays owned, and nothing can be created in one that has ended.
        check_empty()?;
        self.end_trees(&[root]).await;
        check_empty()?;
        drop(local);
        // The writes to a removed file that is still open are stranded, so that its program gets an error.
        let is_unused = !self.open_files().iter().any(|file| is_in_tree(file.ino));
        if let Some(tree) = self.write_behind.state.lock().trees.get_mut(&root) {
            tree.is_removed = is_unused;
        }
        self.recall(vec![root], ExpiredOwner::LosesTree).await?;
        let replica = self.view().await?.filesystem;
        let removals = blocking(move || removals_below(&replica, root, is_in_tree))?;
        let mut outcome = Ok(());
        for (removal, ino) in removals {
            let removed = self
                .change_at_leader(removal, (caller, None), Some(ino))
                .await;
            outcome = outcome.and(removed.map(drop));
        }
        outcome
    }

    /// Frees what the volume has of a file that a program has just removed or emptied behind blocked work.
    pub(super) async fn free_ahead(&self, root: Ino, ino: Ino) {
        let replica = self.filesystem();
        let has_bytes = replica
            .is_some_and(|replica| replica.getattr(ino).is_ok_and(|file| file.allocated > 0));
        if !has_bytes || self.check_not_source(ino, false).is_err() {
            return;
        }
        let freeing = async {
            if self.leader_knows_questions().await? {
                let call = Call::Free { root, ino };
                self.call(TreeCall { call, follows: 0 }, None).await?;
            }
            Result::Ok(())
        };
        if let Err(error) = freeing.await {
            tracing::debug!(%error, "the space of a removed file returns only when the queue is sent");
        }
    }
}
