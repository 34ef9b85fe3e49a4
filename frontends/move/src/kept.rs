//! The reasons for which an original stays. All but [`Kept::Configured`] make the command fail in the end.

use qsfs_admin::units;
use rustix::io::Errno;
use std::io;
use std::path::PathBuf;

/// Why an original stays.
#[derive(Debug, thiserror::Error)]
pub(super) enum Kept {
    #[error("a program is changing it")]
    Changed,
    #[error("a program has it open")]
    Open,
    #[error("it is mounted elsewhere, as in a container; stop the container, or unmount it")]
    Mounted,
    #[error("it belongs to a mounted overlay; stop its container, or unmount {}", .0.display())]
    Layer(PathBuf),
    #[error("the FUSE filesystem {0} may be showing it; unmount that, or add --assume-idle")]
    Served(String),
    #[error("it is the working directory of a program; leave it, or stop the program")]
    WorkingDirectory,
    #[error("/etc/fstab, a mount unit or the configuration of QSFS needs this path")]
    Configured,
    #[error("its own disk is too full to rename it before its removal; free a few KiB there")]
    SourceFull,
    #[error(
        "the kernel does not tell whether it is in use ({0}); run the command as root, or add --assume-idle"
    )]
    UnknownUse(io::Error),
    #[error(
        "the volume has damaged datafiles, and its copy may be in one of them; see `qsfs status`"
    )]
    NearDamage,
    #[error("the move has stopped before it")]
    Stopped,
    #[error("it has appeared during the move")]
    Appeared,
    #[error("the volume has another file of that name; rename or remove one of them")]
    Conflict,
    #[error(
        "the volume has an older file of that name; if an interrupted move has left it, remove it from the volume"
    )]
    OlderConflict,
    #[error("it is a hard link of {}, which stays", .0.display())]
    HardLink(PathBuf),
    #[error("its hard link {} is a separate file in the volume; rename or remove that file", .0.display())]
    SeparateLink(PathBuf),
    #[error("it has too many hard links; copy them with `cp -a`")]
    TooManyLinks,
    #[error("its copy was different when it was read back")]
    Differs,
    #[error("somebody has changed, renamed or removed its copy in the volume")]
    CopyChanged,
    #[error(
        "the source shows the volume itself here; give the disk that has the originals, not a pool or a view"
    )]
    ShowsVolume,
    #[error(
        "another filesystem is mounted at its place in the volume; unmount it, or choose another destination"
    )]
    OutsideVolume,
    #[error(
        "it is private, and {} admits other users; give both the same rights, or move it to a new directory",
        .0.display()
    )]
    MoreOpen(PathBuf),
    #[error(
        "its NFSv4 ACL cannot be kept, and its mode alone may admit more users; replace the ACL by a mode, or add \
         --drop-nfs4-acls"
    )]
    Nfs4Acl,
    #[error(
        "{} lacks its ACLs or extended attributes; copy them, or remove the empty original with `rmdir`",
        .0.display()
    )]
    OtherAttributes(PathBuf),
    #[error("a move has renamed it, and cannot give it its name back; rename it yourself")]
    Aside,
    #[error("it needs {}, and the volume has {} free; add a disk", units::bytes(*.bytes), units::bytes(*.free_bytes))]
    NoRoom { bytes: u64, free_bytes: u64 },
    #[error(transparent)]
    Failed(#[from] io::Error),
}

impl From<Errno> for Kept {
    fn from(errno: Errno) -> Self {
        Self::Failed(errno.into())
    }
}

/// Fails for this reason unless the condition holds.
pub(super) fn require(condition: bool, why: Kept) -> Result<(), Kept> {
    if condition { Ok(()) } else { Err(why) }
}
