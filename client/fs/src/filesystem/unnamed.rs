//! `O_TMPFILE`: files that begin without a name.
//!
//! One operation creates the file and removes its name. From then on it is like any unlinked file that is open, except
//! that it can be linked.

use super::flags::APPEND;
use super::names::NewInode;
use super::{Caller, FileSystem, FsError, NewMode};
use crate::namespace::{Action, ActionGroup, Attributes, Ino};

/// The temporary name that the file has during the operation that creates it. No other file can have this name.
const PASSING_NAME: &[u8] = b"/";

impl FileSystem {
    /// Creates a regular file without a name and opens it. It inherits group, ACL and quota from the directory.
    /// [`FileSystem::release`] removes it, unless [`FileSystem::link`] has given it a name.
    pub fn create_unnamed(
        &self,
        parent: Ino,
        permissions: impl Into<NewMode>,
        caller: Caller,
    ) -> Result<Attributes, FsError> {
        let new = NewInode::of(libc::S_IFREG, permissions.into());
        let file = self.create_open(caller, |plan| {
            let directory = plan.attributes(parent)?.ok_or(FsError::NotFound)?;
            let ActionGroup { action, mut also } =
                new.actions(plan, (parent, PASSING_NAME), caller)?;
            also.push(Action::Unlink {
                parent,
                name: PASSING_NAME.to_vec(),
                reap: false,
            });
            // Restore the directory's mtime, because its entries stay the same. An append-only directory does not allow
            // that.
            if directory.flags & APPEND == 0 {
                also.push(Action::SetAttr {
                    ino: parent,
                    mode: None,
                    uid: None,
                    gid: None,
                    size: None,
                    atime: None,
                    mtime: Some(directory.mtime),
                    clear_privileges: false,
                });
            }
            Ok(ActionGroup { action, also })
        })?;
        self.open_files.mark_unnamed(file.ino);
        Ok(file)
    }
}
