//! The flags of `chattr`: immutable and append-only files and directories.
//!
//! The kernel checks who may set the flags (CAP_LINUX_IMMUTABLE) but does not enforce them. This module enforces them,
//! for root as well, with the same errnos as other filesystems.

use super::{Caller, FileSystem, FsError};
use crate::namespace::{Action, ApplyError, Attributes, FLAGS_KEPT, Ino, PlanContext, Time};

/// `FS_IMMUTABLE_FL`: nothing about the file can change.
pub(super) const IMMUTABLE: u32 = 0x10;
/// `FS_APPEND_FL`: a file can only grow; a directory can only get new names.
pub(super) const APPEND: u32 = 0x20;

fn refused<T>() -> Result<T, FsError> {
    Err(FsError::NotPermitted(
        "the file or directory is immutable or append-only (see lsattr)",
    ))
}

impl PlanContext<'_, '_> {
    fn flags(&self, ino: Ino) -> Result<u32, FsError> {
        Ok(self.attributes(ino)?.map_or(0, |found| found.flags))
    }

    fn refuse(&self, ino: Ino, flags: u32) -> Result<(), FsError> {
        if self.flags(ino)? & flags == 0 {
            Ok(())
        } else {
            refused()
        }
    }

    /// Refuses to remove or replace a name if its file or its directory is immutable or append-only. A name that does
    /// not exist passes here, because the namespace refuses it later.
    fn may_remove(&self, parent: Ino, name: &[u8]) -> Result<(), FsError> {
        let Some((ino, _)) = self.entry(parent, name)? else {
            return Ok(());
        };
        self.refuse(parent, IMMUTABLE | APPEND)?;
        self.refuse(ino, IMMUTABLE | APPEND)
    }

    fn may_write(&self, ino: Ino, offset: u64) -> Result<(), FsError> {
        match self.attributes(ino)? {
            Some(file) if file.flags & IMMUTABLE != 0 => refused(),
            Some(file) if file.flags & APPEND != 0 && offset < file.size => refused(),
            _ => Ok(()),
        }
    }
}

/// Refuses an action that the flags of its files forbid.
pub(super) fn check(plan: &PlanContext<'_, '_>, action: &Action) -> Result<(), FsError> {
    match action {
        Action::Create { parent, .. } => plan.refuse(*parent, IMMUTABLE),
        Action::Link { ino, parent, .. } => {
            plan.refuse(*ino, IMMUTABLE | APPEND)?;
            plan.refuse(*parent, IMMUTABLE)
        }
        Action::Unlink { parent, name, .. } | Action::Rmdir { parent, name } => {
            plan.may_remove(*parent, name)
        }
        Action::Rename {
            parent,
            name,
            new_parent,
            new_name,
            ..
        } => {
            plan.may_remove(*parent, name)?;
            plan.may_remove(*new_parent, new_name)?;
            plan.refuse(*new_parent, IMMUTABLE)
        }
        Action::SetAttr {
            ino,
            mode,
            uid,
            gid,
            size,
            atime,
            mtime,
            ..
        } => {
            // `touch` may set the times of an append-only file to the current time.
            let past = |time: &Option<Time>| time.is_some_and(|time| time != plan.now);
            let more = mode.or(*uid).or(*gid).is_some() || size.is_some();
            let appending = if more || past(atime) || past(mtime) {
                APPEND
            } else {
                0
            };
            plan.refuse(*ino, IMMUTABLE | appending)
        }
        Action::Write { ino, offset, .. } => plan.may_write(*ino, *offset),
        Action::Share { to, to_offset, .. } => plan.may_write(*to, *to_offset),
        Action::Punch { ino, bytes, .. } => plan.refuse(
            *ino,
            if *bytes > 0 {
                IMMUTABLE | APPEND
            } else {
                IMMUTABLE
            },
        ),
        Action::SetXattr { ino, .. } | Action::RemoveXattr { ino, .. } => {
            plan.refuse(*ino, IMMUTABLE | APPEND)
        }
        Action::Reap { .. }
        | Action::Released { .. }
        | Action::Relocate { .. }
        | Action::JoinExtents { .. }
        | Action::MarkLost { .. }
        | Action::CreateSnapshot { .. }
        | Action::RemoveSnapshot { .. }
        | Action::PruneSnapshot { .. }
        | Action::RestartRestore
        | Action::HoldSnapshot { .. }
        | Action::SetSnapshotDirectory { .. }
        | Action::BeginTerm { .. }
        | Action::SetMember { .. }
        | Action::NoteResult { .. }
        | Action::OwnTree { .. }
        | Action::ReleaseTree { .. }
        | Action::SetKeepRule { .. }
        | Action::BeginRestore { .. }
        | Action::ContinueRestore
        | Action::SetQuota { .. }
        | Action::JoinQuota { .. }
        | Action::LeaveQuota { .. }
        | Action::SetFlags { .. } => Ok(()),
    }
}

/// Whether the `chattr` flags of the file allow opening it with `flags`, the flags of `open(2)`.
fn may_open(file: &Attributes, flags: i32) -> bool {
    let writes = flags & libc::O_ACCMODE != libc::O_RDONLY;
    let truncates = flags & libc::O_TRUNC != 0;
    let appends = flags & libc::O_APPEND != 0;
    let forbidden = |flag, uses| file.flags & flag != 0 && uses;
    !forbidden(IMMUTABLE, writes || truncates)
        && !forbidden(APPEND, truncates || (writes && !appends))
}

impl FileSystem {
    /// Refuses to open an immutable file for writing, and an append-only file for anything but reading and appending.
    /// A file that write-behind has sent only partly is not opened for reading.
    pub fn check_open(&self, ino: Ino, flags: i32) -> Result<(), FsError> {
        if ino.snapshot() != 0 && flags & libc::O_ACCMODE != libc::O_RDONLY {
            return Err(ApplyError::InSnapshot.into());
        }
        self.check_privileges(ino, flags)?;
        if self.is_standby() && !self.is_shared() && flags & libc::O_ACCMODE != libc::O_RDONLY {
            self.writable()?;
        }
        match self.namespace.attributes(ino)? {
            Some(file) if !may_open(&file, flags) => refused(),
            Some(_) if flags & libc::O_ACCMODE != libc::O_WRONLY && flags & libc::O_TRUNC == 0 => {
                self.check_whole(ino)
            }
            _ => Ok(()),
        }
    }

    /// Sets the flags of `chattr`. `flags` has the bit values of `FS_IOC_SETFLAGS`. The kernel has already checked that
    /// the caller may set them.
    pub fn set_flags(&self, ino: Ino, flags: u32, caller: Caller) -> Result<(), FsError> {
        if flags & !FLAGS_KEPT != 0 {
            return Err(FsError::NotSupported(
                "flags other than immutable, append-only and no dump",
            ));
        }
        self.execute(caller.now, |_| Ok(Action::SetFlags { ino, flags }))
    }
}
