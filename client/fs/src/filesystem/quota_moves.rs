//! Checks renames that cross the border of a directory quota.
//!
//! A directory with entries cannot be renamed into or out of a quota: the call fails with EXDEV, and `mv` copies the
//! directory instead. Two things must not follow from that:
//!
//! - The copy of a directory has no quota. So a move that would end in such a copy is refused with another error.
//! - `mv` tries to rename each entry before it copies the entry. If that worked, a `mv` that fails halfway would leave
//!   some files only in its partial copy. So entries of the refused directory get EXDEV too, if their new directory was
//!   made after the refusal. All other files can be renamed from one quota into another.
//!
//! These checks are not part of applying an operation, because journals of older versions contain such renames.

use super::FsError;
use crate::namespace::{ApplyError, Ino, PlanContext, RenameMode};
use parking_lot::Mutex;
use std::collections::VecDeque;

/// Number of refused directories that are remembered.
const REFUSED_MAX: usize = 4096;

/// A directory whose rename was refused with EXDEV.
#[derive(Debug, Clone, Copy)]
struct RefusedMove {
    directory: Ino,
    /// The next free inode number at the time of the refusal. Directories that `mv` creates for its copy have this
    /// number or a higher one.
    copies_from: Ino,
}

/// Remembers the directories whose rename was refused with EXDEV, so that their entries are refused too.
#[derive(Debug, Default)]
pub(super) struct QuotaMoves(Mutex<VecDeque<RefusedMove>>);

impl QuotaMoves {
    /// Refuses a rename that would lose a quota, nest two quotas, or move an entry into the partial copy that `mv` is
    /// making. Runs before the rename is applied.
    pub(super) fn check(
        &self,
        plan: &PlanContext<'_, '_>,
        (parent, name): (Ino, &[u8]),
        (new_parent, new_name): (Ino, &[u8]),
        mode: RenameMode,
    ) -> Result<(), FsError> {
        let Some((moved, kind)) = plan.entry(parent, name)? else {
            return Ok(());
        };
        let is_directory = kind == libc::S_IFDIR;
        let crosses = plan.quota_in(parent)? != plan.quota_in(new_parent)?;
        match (mode, plan.entry(new_parent, new_name)?) {
            (RenameMode::NoReplace, Some(_)) => return Ok(()),
            (RenameMode::Replace, Some((replaced, _)))
                if is_directory && replaced != moved && plan.has_quota(replaced)? =>
            {
                return refuse("the rename would replace a directory that has a quota");
            }
            (RenameMode::Exchange, Some((other, libc::S_IFDIR))) if crosses => {
                check_nesting(plan, other, parent)?;
            }
            _ => {}
        }
        if !crosses {
            return Ok(());
        }
        if is_directory {
            check_nesting(plan, moved, new_parent)?;
        }
        let mut refused = self.0.lock();
        let mut ancestor = Some(parent);
        while let Some(directory) = ancestor {
            let is_copied = |known: &RefusedMove| {
                known.directory == directory && known.copies_from <= new_parent
            };
            if refused.iter().any(is_copied) {
                return Err(ApplyError::OtherQuota.into());
            }
            ancestor = plan.parent(directory)?;
        }
        // The namespace will refuse to move a directory with entries, so record that refusal now.
        if plan.has_entries(moved)? && !refused.iter().any(|known| known.directory == moved) {
            if refused.len() == REFUSED_MAX {
                refused.pop_front();
            }
            refused.push_back(RefusedMove {
                directory: moved,
                copies_from: plan.new_ino,
            });
        }
        Ok(())
    }
}

/// Refuses to move a directory that has or contains a quota into another quota.
fn check_nesting(plan: &PlanContext<'_, '_>, moved: Ino, parent: Ino) -> Result<(), FsError> {
    if plan.quota_in(parent)?.is_none() {
        return Ok(());
    }
    for directory in plan.quota_directories()? {
        let mut ancestor = Some(directory);
        while let Some(directory) = ancestor {
            if directory == moved {
                return refuse("the rename would move a quota into a quota");
            }
            ancestor = plan.parent(directory)?;
        }
    }
    Ok(())
}

fn refuse(why: &'static str) -> Result<(), FsError> {
    // Log the reason, because the errno cannot express it.
    tracing::warn!("{why}, so it is refused; remove the quota first with `qsfs quota rm`");
    Err(FsError::NotPermitted(why))
}
