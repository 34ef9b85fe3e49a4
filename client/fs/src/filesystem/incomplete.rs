//! The marks on files and directories of which the queue of a mount with write-behind has more than the volume.
//!
//! A mark is a hidden extended attribute, so snapshots, followers and mirrors have it like any other row, and versions
//! that do not know it can still open the volume.

use super::{AttributeChange, FileSystem, FsError, TimeChange};
use crate::namespace::{
    Action, ActionGroup, Ino, MemberRole, NamespaceError, PlanContext, Time, XattrMode,
};
use std::sync::atomic::Ordering;

/// The name of the mark. Its value is empty.
pub const INCOMPLETE_XATTR: &str = "trusted.qsfs.incomplete";
/// The most marks that one operation sets, so that its record stays far below the limit.
const MARKS_PER_OPERATION: usize = 4096;

/// Returns the action that marks an inode as incomplete.
pub fn set_mark(ino: Ino) -> Action {
    Action::SetXattr {
        ino,
        name: INCOMPLETE_XATTR.into(),
        value: Vec::new(),
        mode: XattrMode::Any,
    }
}

/// Returns the action that removes the mark of an inode. It fails if there is none.
pub fn remove_mark(ino: Ino) -> Action {
    Action::RemoveXattr {
        ino,
        name: INCOMPLETE_XATTR.into(),
    }
}

/// Returns the file whose bytes an action changes, or the directory to which it adds a name.
pub const fn filled_by(action: &Action) -> Option<Ino> {
    match action {
        Action::Write { ino, .. }
        | Action::Punch { ino, .. }
        | Action::Share { to: ino, .. }
        | Action::SetAttr {
            ino, size: Some(_), ..
        }
        | Action::Create { parent: ino, .. }
        | Action::Link { parent: ino, .. }
        | Action::Rename {
            new_parent: ino, ..
        } => Some(*ino),
        _ => None,
    }
}

/// Whether a change empties a file, or is the `touch -a` with which a user accepts a part. Other changes keep the mark,
/// because programs make them without knowing that something is missing.
pub fn ends_mark(change: AttributeChange) -> bool {
    let acceptance = AttributeChange {
        atime: Some(TimeChange::Now),
        ..AttributeChange::default()
    };
    change.size == Some(0) || change == acceptance
}

/// Returns the action that removes the mark of an inode, if it has one that this change ends.
pub(super) fn follow_change(
    plan: &PlanContext<'_, '_>,
    ino: Ino,
    change: AttributeChange,
) -> Result<Option<Action>, FsError> {
    let is_ended = ends_mark(change) && plan.xattr(ino, INCOMPLETE_XATTR.as_bytes())?.is_some();
    Ok(is_ended.then(|| remove_mark(ino)))
}

impl FileSystem {
    /// Whether a file lacks bytes, or a directory lacks names, that write-behind has not sent.
    #[doc(hidden)]
    pub fn is_incomplete(&self, ino: Ino) -> Result<bool, NamespaceError> {
        if ino.is_snapshot_list() || ino.dated().is_some() {
            return Ok(false);
        }
        let mark = self.namespace.xattr(ino, INCOMPLETE_XATTR.as_bytes())?;
        Ok(mark.is_some())
    }

    /// Fails if an inode is incomplete. On a shared mount, a living owner is asked instead, before the read.
    #[doc(hidden)]
    pub fn check_whole(&self, ino: Ino) -> Result<(), FsError> {
        if !self.is_incomplete(ino)? {
            return Ok(());
        }
        if self.is_shared()
            && let Some(tree) = self.namespace.owners().of(ino)
            && let Some(owner) = self.namespace.members()?.get(&tree.mount)
            && owner.role != MemberRole::Expired
        {
            return Ok(());
        }
        // A program may try again and again.
        if self.last_refused.swap(ino.0, Ordering::Relaxed) != ino.0 {
            tracing::warn!(
                ino = ino.0,
                "a file or directory is not read, because a mount with --write-behind has sent only a part of it; \
                 wait for that mount, or accept that part with `touch -a`"
            );
        }
        Err(FsError::Owned(ino))
    }

    /// Returns the inode for which [`Self::check_whole`] has failed last, if it is still incomplete.
    #[doc(hidden)]
    pub fn last_refused(&self) -> Option<Ino> {
        let ino = Ino(self.last_refused.load(Ordering::Relaxed));
        (ino.snapshot() == 0 && self.is_incomplete(ino).unwrap_or(false)).then_some(ino)
    }

    /// Marks inodes that exist as incomplete, whoever owns them. `time` becomes their ctime.
    #[doc(hidden)]
    pub fn mark_incomplete(&self, inodes: &[Ino], time: Time) -> Result<(), FsError> {
        for inodes in inodes.chunks(MARKS_PER_OPERATION) {
            let mut marks: Vec<_> = inodes.iter().copied().map(set_mark).collect();
            let group = ActionGroup::new(marks.remove(0), marks);
            self.namespace.execute(
                time,
                |_| self.writable().map(|()| group),
                |record| self.store.append_journal(record).map_err(FsError::from),
            )?;
        }
        Ok(())
    }
}
