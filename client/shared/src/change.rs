//! The changes that a mount asks the leader for, apart from writes.

use qsfs_fs::filesystem::{
    AttributeChange, Caller, FileSystem, FsError, NewMode, PathContents, PutPath, RemovePath,
};
use qsfs_fs::namespace::{Attributes, Ino, RenameMode, XattrMode};
use serde::{Deserialize, Serialize};

/// The type of a new inode.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewFile {
    /// A regular or special file, whose type is part of the mode.
    Node {
        /// Type and permissions.
        mode: NewMode,
        /// The device number of a device.
        rdev: u32,
    },
    /// A directory with these permissions.
    Directory(NewMode),
    /// A symlink with this target.
    Symlink(Vec<u8>),
    /// A regular file with these permissions, which gets no name.
    Unnamed(NewMode),
}

impl NewFile {
    #[doc(hidden)]
    pub fn create(
        &self,
        filesystem: &FileSystem,
        (parent, name): (Ino, &[u8]),
        caller: Caller,
    ) -> Result<Attributes, FsError> {
        match self {
            Self::Node { mode, rdev } => filesystem.mknod(parent, name, *mode, *rdev, caller),
            Self::Directory(mode) => filesystem.mkdir(parent, name, *mode, caller),
            Self::Symlink(target) => filesystem.symlink(parent, name, target, caller),
            // The mount that has asked opens the file itself, and reports that it is open.
            Self::Unnamed(mode) => {
                let file = filesystem.create_unnamed(parent, *mode, caller)?;
                filesystem.release(file.ino, caller.now).map(|()| file)
            }
        }
    }
}

/// A change of the volume. Each variant stands for the method of [`FileSystem`] with a similar name, and has the
/// parameters of that method. New variants must be added at the end, because their order is part of the protocol.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(
    missing_docs,
    reason = "the fields are explained at the methods of `FileSystem`"
)]
pub enum Change {
    Create {
        parent: Ino,
        name: Vec<u8>,
        file: NewFile,
    },
    Link {
        ino: Ino,
        parent: Ino,
        name: Vec<u8>,
        is_unnamed: bool,
    },
    Unlink {
        parent: Ino,
        name: Vec<u8>,
    },
    Rmdir {
        parent: Ino,
        name: Vec<u8>,
    },
    Rename {
        from: (Ino, Vec<u8>),
        to: (Ino, Vec<u8>),
        mode: RenameMode,
        whiteout: bool,
    },
    SetAttr {
        ino: Ino,
        change: AttributeChange,
    },
    SetXattr {
        ino: Ino,
        name: Vec<u8>,
        value: Vec<u8>,
        mode: XattrMode,
    },
    SetAcl {
        ino: Ino,
        name: Vec<u8>,
        value: Vec<u8>,
        clear_setgid: bool,
    },
    RemoveXattr {
        ino: Ino,
        name: Vec<u8>,
    },
    SetFlags {
        ino: Ino,
        flags: u32,
    },
    Fallocate {
        ino: Ino,
        offset: u64,
        bytes: u64,
        mode: i32,
    },
    Copy {
        from: (Ino, u64),
        to: (Ino, u64),
        bytes: u64,
    },
    PutPath(Box<PutPath>),
    RemovePath(RemovePath),
}

impl Change {
    /// Returns the length of the file contents that travel with this change.
    pub(crate) fn content_bytes(&self) -> usize {
        match self {
            Self::PutPath(put) if let PathContents::Bytes(data) = &put.contents => data.len(),
            _ => 0,
        }
    }

    /// Whether this change may free space.
    pub(crate) const fn may_free_space(&self) -> bool {
        match self {
            Self::SetAttr { change, .. } => change.size.is_some(),
            Self::Unlink { .. } | Self::Rename { .. } | Self::RemovePath(_) => true,
            _ => false,
        }
    }

    /// Whether this change only takes something away, and so must be possible on a full volume.
    pub(crate) const fn is_removal(&self) -> bool {
        match self {
            Self::SetAttr { change, .. } => change.size.is_some(),
            Self::Unlink { .. } | Self::Rmdir { .. } | Self::RemovePath(_) => true,
            _ => false,
        }
    }

    /// Returns the directory and the name of what this change removes or replaces.
    pub(crate) fn removed_name(&self) -> Option<(Ino, &[u8])> {
        match self {
            Self::Unlink { parent, name }
            | Self::Rmdir { parent, name }
            | Self::Rename {
                to: (parent, name),
                mode: RenameMode::Replace,
                ..
            } => Some((*parent, name)),
            _ => None,
        }
    }

    /// Returns the files whose buffered writes must reach the leader before this change, apart from those that get a
    /// name.
    pub(crate) fn files(&self) -> Vec<Ino> {
        match self {
            Self::Create { .. } | Self::Unlink { .. } | Self::Rmdir { .. } => Vec::new(),
            Self::Rename { .. } | Self::Link { .. } => Vec::new(),
            // These name the version of their file, which is known only after a flush.
            Self::PutPath(_) | Self::RemovePath(_) => Vec::new(),
            Self::SetAttr { ino, .. }
            | Self::SetXattr { ino, .. }
            | Self::SetAcl { ino, .. }
            | Self::RemoveXattr { ino, .. }
            | Self::SetFlags { ino, .. }
            | Self::Fallocate { ino, .. } => vec![*ino],
            Self::Copy { from, to, .. } => vec![from.0, to.0],
        }
    }

    /// Returns the inodes that this change is made in or on, as far as it names them.
    pub(crate) fn targets(&self) -> Vec<Ino> {
        match self {
            Self::Create { parent, .. }
            | Self::Unlink { parent, .. }
            | Self::Rmdir { parent, .. } => vec![*parent],
            Self::Link { ino, parent, .. } => vec![*parent, *ino],
            Self::Rename { from, to, .. } => vec![from.0, to.0],
            Self::Copy { to, .. } => vec![to.0],
            _ => self.files(),
        }
    }

    /// Carries out the change so that at most one operation records its result. Returns the number of a new inode or of
    /// the copied bytes, and otherwise 0.
    #[doc(hidden)]
    pub fn run(&self, filesystem: &FileSystem, caller: Caller) -> Result<u64, FsError> {
        let clear_privileges = caller.uid != 0;
        let done = match self {
            Self::Create { parent, name, file } => {
                return Ok(file.create(filesystem, (*parent, name), caller)?.ino.0);
            }
            Self::Link {
                ino,
                parent,
                name,
                is_unnamed,
            } => filesystem
                .link_as(*ino, (*parent, name), *is_unnamed, caller)
                .map(drop),
            Self::Unlink { parent, name } => filesystem.unlink(*parent, name, caller),
            Self::Rmdir { parent, name } => filesystem.rmdir(*parent, name, caller),
            Self::Rename {
                from,
                to,
                mode,
                whiteout,
            } => {
                let (from, to) = ((from.0, &from.1[..]), (to.0, &to.1[..]));
                match whiteout {
                    true => filesystem.rename_whiteout(from, to, *mode, caller),
                    false => filesystem.rename(from, to, *mode, caller),
                }
            }
            Self::SetAttr { ino, change } => filesystem.setattr(*ino, *change, caller).map(drop),
            Self::SetXattr {
                ino,
                name,
                value,
                mode,
            } => filesystem.setxattr(*ino, name, value, *mode, caller),
            Self::SetAcl {
                ino,
                name,
                value,
                clear_setgid,
            } => filesystem.set_acl(*ino, name, value, *clear_setgid, caller),
            Self::RemoveXattr { ino, name } => filesystem.removexattr(*ino, name, caller),
            Self::SetFlags { ino, flags } => filesystem.set_flags(*ino, *flags, caller),
            Self::Fallocate {
                ino,
                offset,
                bytes,
                mode,
            } => filesystem.fallocate(*ino, *offset, *bytes, *mode, clear_privileges, caller),
            Self::PutPath(put) => filesystem.put_path(put, caller),
            Self::RemovePath(remove) => filesystem.remove_path(remove, caller),
            Self::Copy { from, to, bytes } => {
                return filesystem.copy_range(*from, *to, *bytes, clear_privileges, caller);
            }
        };
        done.map(|()| 0)
    }
}
