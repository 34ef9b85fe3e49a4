//! Keeps the marks of incomplete files and directories true while queued operations are carried out.
//!
//! A snapshot, a push or a failure can come between any two operations of a call. So an inode is marked before the
//! first of them, or by the operation that creates it, and the last operation that fills it removes the mark.

use super::Leader;
use crate::late_work::is_queued_until;
use crate::protocol::{QueuedOperation, QueuedOperations, Unsent};
use qsfs_fs::filesystem::FsError;
use qsfs_fs::internal::{filled_by, remove_mark, set_mark};
use qsfs_fs::namespace::{Action, ApplyError, Attributes, Ino, MountId, Time};
use std::collections::{BTreeMap, BTreeSet};

/// Stands for the position of an operation that comes with a later call.
const LATER: u64 = u64::MAX;

/// The marks during one call.
#[derive(Default)]
pub(super) struct Marks {
    /// The position of the last operation that fills each inode.
    last: BTreeMap<Ino, u64>,
    /// Those of these inodes that have a mark now.
    marked: BTreeSet<Ino>,
}

impl Marks {
    /// Adds the changes of marks to the actions of the next operation, which has this position.
    pub(super) fn add_to(&mut self, actions: &mut Vec<Action>, position: u64) {
        let mut changes = Vec::new();
        for action in &*actions {
            if let Action::Create { ino, .. } = *action
                && self.last.get(&ino).is_some_and(|last| *last > position)
            {
                self.marked.insert(ino);
                changes.push(set_mark(ino));
            }
            if let Some(ino) = filled_by(action)
                && self.last.get(&ino) == Some(&position)
                && self.marked.remove(&ino)
            {
                changes.push(remove_mark(ino));
            }
        }
        actions.extend(changes);
    }
}

/// Whether nobody has rewritten or accepted an inode since the owner's last work on it, in a tree that was taken.
fn is_left_alone(file: &Attributes, since: Time) -> bool {
    // Only `touch` sets both times.
    let is_accepted = file.atime == file.ctime;
    let has_own_bytes = file.kind() == libc::S_IFDIR || is_queued_until(file.mtime, since);
    is_queued_until(file.ctime, since) || (has_own_bytes && !is_accepted)
}

impl Leader {
    /// Marks the inodes that exist and are going to be filled, by this call or by later ones. The queue of the mount is
    /// carried out up to `progress`.
    pub(super) fn begin_marks(
        &self,
        (mount, progress): (MountId, u64),
        (queued, unsent): (&QueuedOperations, &Unsent),
        now: Time,
    ) -> Result<Marks, FsError> {
        let position_of = |operation: &QueuedOperation| operation.position;
        let end = queued.operations.last().map_or(queued.after, position_of);
        // The volume has gone back, or a call of an earlier link has arrived after the work that it announces.
        if !(queued.after..=end).contains(&progress) {
            return Ok(Marks::default());
        }
        let due = || (queued.operations.iter()).filter(|one| one.position > progress);
        let mut marks = Marks::default();
        let mut created = BTreeSet::new();
        for operation in due() {
            for action in &operation.actions {
                (marks.last).extend(filled_by(action).map(|ino| (ino, operation.position)));
                if let Action::Create { ino, .. } = action {
                    created.insert(*ino);
                }
            }
        }
        (marks.last).extend(unsent.inodes.iter().map(|ino| (*ino, LATER)));
        let namespace = self.filesystem.namespace();
        let owners = namespace.owners();
        let is_own = |ino| owners.of(ino).is_some_and(|tree| tree.mount == mount);
        let next = due().next().map(position_of);
        let mut new = Vec::new();
        for (&ino, &last) in marks.last.iter().filter(|(ino, _)| !created.contains(*ino)) {
            let Some(file) = namespace.attributes(ino)? else {
                continue;
            };
            if self.filesystem.is_incomplete(ino)? {
                marks.marked.insert(ino);
            } else if is_own(ino) {
                // What the next operation completes needs no record of its own.
                new.extend((Some(last) != next).then_some(ino));
            } else if is_left_alone(&file, unsent.since) {
                new.push(ino);
            }
        }
        match self.filesystem.mark_incomplete(&new, now) {
            Ok(()) => marks.marked.extend(new),
            // A file without a name may have been removed meanwhile. The others must get their marks all the same.
            Err(FsError::Apply(error)) if !matches!(error, ApplyError::Table(_)) => {
                for ino in new {
                    if self.filesystem.mark_incomplete(&[ino], now).is_ok() {
                        marks.marked.insert(ino);
                    }
                }
            }
            Err(error) => return Err(error),
        }
        // Operations carry the end themselves. The next process of the owner needs it to notice a lost end.
        if queued.operations.is_empty() && unsent.end > namespace.queue_end(mount)? {
            self.filesystem.note_queue_end(mount, unsent.end, now)?;
        }
        Ok(marks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A new name or a new mode, with which the tree was taken, kept the returning owner from marking the inode.
    #[test]
    fn only_new_bytes_and_an_acceptance_keep_a_taken_inode_unmarked() {
        let at = |seconds| Time { seconds, nanos: 0 };
        for (kind, [atime, mtime, ctime], is_marked) in [
            (libc::S_IFREG, [1, 1, 1], true),
            (libc::S_IFREG, [1, 99, 1], true),
            (libc::S_IFREG, [1, 1, 9], true),
            (libc::S_IFREG, [9, 1, 1], true),
            (libc::S_IFDIR, [1, 9, 9], true),
            (libc::S_IFREG, [1, 9, 9], false),
            (libc::S_IFREG, [9, 1, 9], false),
            (libc::S_IFDIR, [9, 1, 9], false),
        ] {
            let file = Attributes {
                ino: Ino(2),
                mode: kind,
                nlink: 1,
                uid: 0,
                gid: 0,
                rdev: 0,
                size: 0,
                allocated: 0,
                atime: at(atime),
                mtime: at(mtime),
                ctime: at(ctime),
                btime: at(1),
                flags: 0,
            };
            assert_eq!(is_left_alone(&file, at(5)), is_marked, "{file:?}");
        }
    }
}
