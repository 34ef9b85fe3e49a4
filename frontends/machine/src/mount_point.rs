//! Keeps programs from writing into a mount point for as long as a machine mounts a volume there.

use qsfs_fuse_client::fuse::MountedVolume;
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
use std::fs::File;
use std::io;
use std::path::Path;

/// Makes the bare mount point immutable. Before the mount starts, a program of root could otherwise create a file
/// there, which would not be in the volume, and would block the mount.
pub fn seal_mount_point(dir: &Path) {
    let set_flag = || {
        let dir = File::open(dir)?;
        let flags = ioctl_getflags(&dir)? | IFlags::IMMUTABLE;
        io::Result::Ok(ioctl_setflags(&dir, flags)?)
    };
    if let Err(error) = set_flag() {
        tracing::info!(%error, "the mount point takes files while the volume is not mounted; `chattr +i` \
                                prevents that");
    }
}

/// Makes a former mount point an ordinary directory again. One that is gone or not immutable needs nothing.
pub(crate) fn unseal(dir: &Path) -> io::Result<()> {
    // A sealed directory is empty, so the flag of any other one is the owner's.
    let is_empty = || dir.read_dir().is_ok_and(|mut names| names.next().is_none());
    if MountedVolume::find(dir).is_some() || !is_empty() {
        return Ok(());
    }
    let dir = File::open(dir)?;
    match ioctl_getflags(&dir) {
        Ok(flags) if flags.contains(IFlags::IMMUTABLE) => {
            Ok(ioctl_setflags(&dir, flags - IFlags::IMMUTABLE)?)
        }
        _ => Ok(()),
    }
}
