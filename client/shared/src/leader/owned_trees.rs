//! Carries out the queued operations of the mounts that own trees, and recalls these trees for other mounts.

use super::calls::split;
use super::{Leader, MemberLink};
use crate::blocking;
use crate::change::{Change, NewFile};
use crate::late_work::date_of;
use crate::protocol::{Answer, ExpiredOwner, QueuedOperations, ToMount, Unsent, WriteData};
use crate::seeded_bugs::SeededBug;
use qsfs_fs::filesystem::FsError;
use qsfs_fs::internal::OwnedTree;
use qsfs_fs::namespace::{Action, ApplyError, Ino, MountId, Time};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// A call that has waited this long for the queue of its mount is sent again.
const QUEUE_WAIT_MAX: Duration = Duration::from_secs(10);
/// A recall that has waited this long is answered with the owner, and is then sent again.
const RECALL_WAIT_MAX: Duration = Duration::from_secs(1);
/// The most inode numbers that a new directory gets because its owner has been busy.
const MORE_INODES_MAX: u32 = 4096;

/// Returns the inode whose contents or attributes an action changes.
const fn changed_file(action: &Action) -> Option<Ino> {
    match action {
        Action::Write { ino, .. }
        | Action::Punch { ino, .. }
        | Action::SetAttr { ino, .. }
        | Action::SetXattr { ino, .. }
        | Action::RemoveXattr { ino, .. }
        | Action::SetFlags { ino, .. } => Some(*ino),
        _ => None,
    }
}

impl MemberLink {
    /// Returns the further inode numbers that the tree of this change gets at once. A mount that has just filled one
    /// directory will probably fill the next one too, and so need not wait for numbers. It can lose at most twice as
    /// many numbers as it has used.
    pub(super) fn more_inodes_for(&self, change: &Change) -> u32 {
        let is_directory = matches!(
            change,
            Change::Create {
                file: NewFile::Directory(_),
                ..
            }
        );
        match is_directory {
            true => {
                2 * self
                    .queued_inodes
                    .swap(0, Ordering::Relaxed)
                    .min(MORE_INODES_MAX / 2)
            }
            false => 0,
        }
    }
}

impl Leader {
    /// Waits until the queue of a mount is carried out up to this position. Returns false if that takes long.
    pub(super) async fn until_queue_reaches(&self, link: &MemberLink, position: u64) -> bool {
        let deadline = Instant::now() + QUEUE_WAIT_MAX;
        loop {
            let changed = self.trees_changed.notified();
            let progress = blocking(|| self.filesystem.namespace().queue_progress(link.mount));
            if progress.is_ok_and(|progress| progress >= position) {
                return true;
            }
            if timeout_at(deadline, changed).await.is_err() {
                return false;
            }
        }
    }

    pub(super) fn release_trees(&self, mount: MountId, roots: &[Ino]) -> Result<(), FsError> {
        for &root in roots {
            self.filesystem
                .release_tree(OwnedTree { root, mount }, Time::now())?;
            self.trees_changed.notify_waiters();
        }
        Ok(())
    }

    /// Carries out those of these operations that the journal does not have yet.
    pub(super) fn run_queued(
        &self,
        link: &MemberLink,
        queued: &QueuedOperations,
        unsent: Option<&Unsent>,
    ) -> Result<Answer, FsError> {
        let (filesystem, mount) = (&self.filesystem, link.mount);
        let progress = filesystem.namespace().queue_progress(mount)?;
        // The volume has gone back to an earlier state, or has forgotten the mount.
        if progress < queued.after
            && queued
                .operations
                .first()
                .is_some_and(|first| !first.actions.is_empty())
        {
            return Ok(Answer::Lost(None));
        }
        let lengths = queued.operations.iter().map(|operation| operation.bytes);
        let inline = match &queued.data {
            WriteData::Inline(data) => split(data, lengths.filter(|bytes| *bytes > 0))?,
            WriteData::Staged(_) => Vec::new(),
        };
        // The lock keeps staged data protected until the journal refers to it.
        let staged = link.staged.lock();
        let extents_of = |part: usize| match &queued.data {
            WriteData::Inline(_) => Ok(filesystem.store().append_data(inline[part])?),
            WriteData::Staged(number) => staged
                .get(number)
                .and_then(|data| data.extents.get(queued.skipped_parts + part).cloned())
                .ok_or(FsError::Invalid("the data is not staged")),
        };
        let now = Time::for_files(filesystem.store().clock());
        let marks = unsent.map(|unsent| self.begin_marks((mount, progress), (queued, unsent), now));
        let mut marks = marks.transpose()?.unwrap_or_default();
        let mut parts = 0;
        for operation in &queued.operations {
            let (root, part) = (operation.root, parts);
            parts += usize::from(operation.bytes > 0);
            if operation.position <= progress && !SeededBug::RepeatsQueue.is_seeded() {
                continue;
            }
            let owner = filesystem.namespace().owners().of(root);
            if !operation.actions.is_empty() && owner != Some(OwnedTree { root, mount }) {
                return Ok(Answer::Lost(Some(root)));
            }
            let executed = filesystem.execute_queued(
                (mount, operation.position),
                date_of(operation.time, now),
                || {
                    let mut actions = operation.actions.clone();
                    // A file without a name is removed once its owner has closed it or has expired.
                    if let Some(ino) = actions.first().and_then(changed_file)
                        && filesystem.namespace().attributes(ino)?.is_none()
                    {
                        actions.retain(|action| matches!(action, Action::NoteResult { .. }));
                    }
                    if let (Some(Action::Write { extents, .. }), 1..) =
                        (actions.first_mut(), operation.bytes)
                    {
                        *extents = extents_of(part)?;
                    }
                    marks.add_to(&mut actions, operation.position);
                    Ok(actions)
                },
            );
            match executed {
                Err(FsError::Apply(error)) if !matches!(error, ApplyError::Table(_)) => {
                    tracing::error!(%error, root = root.0, "a queued operation does not fit its tree");
                    return Ok(Answer::Lost(Some(root)));
                }
                executed => executed?,
            }
            if matches!(operation.actions.first(), Some(Action::Create { .. })) {
                link.queued_inodes.fetch_add(1, Ordering::Relaxed);
            }
        }
        self.trees_changed.notify_waiters();
        Ok(Answer::Done(0))
    }

    /// Asks the owner of a tree to give it up, and returns the answer for the mount that needs it.
    pub(super) fn owned(&self, root: Ino) -> Answer {
        let state = self.state.lock();
        let tree = self.filesystem.namespace().owners().of(root);
        let owner = tree.and_then(|tree| state.members.get(&tree.mount));
        if let Some(link) = owner.and_then(|owner| owner.link.as_ref()) {
            link.send(ToMount::Recall(root));
        }
        Answer::Owned(
            root,
            owner
                .map(|owner| owner.host_name.clone())
                .unwrap_or_default(),
        )
    }

    /// Waits a moment for living mounts to give up these trees.
    pub(super) async fn recall(&self, roots: &[Ino], expired: ExpiredOwner) -> Answer {
        let deadline = Instant::now() + RECALL_WAIT_MAX;
        let mut is_asked = false;
        loop {
            let changed = self.trees_changed.notified();
            let executing = self.executing.lock().await;
            if !self.has_lease() {
                return Answer::Again;
            }
            let owners = self.filesystem.namespace().owners();
            let (living, dead): (Vec<_>, Vec<_>) =
                (roots.iter().filter_map(|root| owners.of(*root)))
                    .partition(|tree| self.state.lock().members.contains_key(&tree.mount));
            for tree in dead
                .into_iter()
                .filter(|_| expired == ExpiredOwner::LosesTree)
            {
                if blocking(|| self.release_trees(tree.mount, &[tree.root])).is_err() {
                    return Answer::Again;
                }
            }
            drop(executing);
            let Some(first) = living.first() else {
                return Answer::Done(0);
            };
            if !std::mem::replace(&mut is_asked, true) {
                living.iter().for_each(|tree| drop(self.owned(tree.root)));
            }
            if timeout_at(deadline, changed).await.is_err() {
                return self.owned(first.root);
            }
        }
    }
}
