//! What the kernel is told about this filesystem: its capabilities, and what may be cached for how long.
//!
//! The capabilities last as long as the mount, even if its process is replaced. So a change on which the adapter relies
//! needs a new `REPLACE_VERSION`.

use super::{Adapter, handles};
use crate::fuse::FOLLOWER_TTL;
use crate::fuse::convert::ino;
use fuser::{FileHandle, FopenFlags, INodeNo, InitFlags, KernelConfig};
use qsfs_fs::filesystem::{FsError, is_acl};
use qsfs_fs::namespace::Attributes;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

/// Maximum size of a write request. Read requests have about the same limit.
const REQUEST_BYTES_MAX: u32 = 1 << 20;
/// Maximum number of unanswered background requests, such as read-ahead, that the kernel may have.
const BACKGROUND_REQUESTS_MAX: u16 = 64;
/// `FS_APPEND_FL`, the flag of `chattr +a`.
const APPEND_ONLY: u32 = 0x20;

/// The permissions that only newer kernels check. The adapters refuse what the kernel does not check.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct KernelChecks {
    /// Whether the kernel checks who may set the flags of `chattr`.
    pub(super) flags: bool,
    acls: bool,
}

impl KernelChecks {
    fn of(offered: InitFlags) -> Self {
        Self {
            // Linux 5.13 added both this capability and the check of who may set `chattr` flags, so the capability
            // shows that the kernel has the check.
            flags: offered.contains(InitFlags::FUSE_SETXATTR_EXT),
            acls: offered.contains(InitFlags::FUSE_POSIX_ACL),
        }
    }

    /// Whether the kernel checks who may set or remove this extended attribute. Before Linux 4.9, it lets everybody
    /// change an ACL, and with the ACL the mode of the file.
    pub(super) fn covers_xattr(self, name: &OsStr) -> bool {
        self.acls || !is_acl(name.as_bytes())
    }
}

/// Enables the FUSE capabilities that every mount needs and those in `more`, and sets the limits on requests.
pub(super) fn negotiate(
    config: &mut KernelConfig,
    allows_idmap: bool,
    more: InitFlags,
) -> KernelChecks {
    // `FUSE_ATOMIC_O_TRUNC` is not used, because with it a file is truncated before the kernel notices that the file is
    // a running program.
    let mut wanted = more
        | InitFlags::FUSE_PARALLEL_DIROPS
        | InitFlags::FUSE_ASYNC_DIO
        | InitFlags::FUSE_EXPORT_SUPPORT
        | InitFlags::FUSE_HANDLE_KILLPRIV_V2
        | InitFlags::FUSE_POSIX_ACL
        // A default ACL replaces the umask, so the filesystem must apply the umask instead of the kernel.
        | InitFlags::FUSE_DONT_MASK;
    wanted.set(InitFlags::FUSE_ALLOW_IDMAP, allows_idmap);
    for flag in wanted {
        // An older kernel may lack a capability. The mount works without it.
        if config.add_capabilities(flag).is_err() {
            tracing::debug!(?flag, "the kernel does not support this feature");
        }
    }
    // An error only means that the kernel uses smaller requests.
    let _ = config.set_max_write(REQUEST_BYTES_MAX);
    let _ = config.set_max_background(BACKGROUND_REQUESTS_MAX);
    KernelChecks::of(config.capabilities())
}

impl Adapter {
    pub(super) fn negotiate(&mut self, config: &mut KernelConfig) -> io::Result<()> {
        let caching = match self.exclusive {
            true => InitFlags::FUSE_CACHE_SYMLINKS | InitFlags::FUSE_EXPLICIT_INVAL_DATA,
            false => InitFlags::FUSE_AUTO_INVAL_DATA,
        };
        let mut more = caching | InitFlags::FUSE_DO_READDIRPLUS | InitFlags::FUSE_READDIRPLUS_AUTO;
        more.set(InitFlags::FUSE_WRITEBACK_CACHE, self.more_flags.writeback);
        self.kernel_checks = negotiate(config, self.allows_idmap, more);
        // The check of flags shows the version of the kernel. Some older kernels write nothing back at `close`.
        let options = self.more_flags.cache_options();
        match options.is_empty() || (self.exclusive && self.kernel_checks.flags) {
            true => Ok(()),
            false => Err(io::Error::other(format!(
                "-o {options} needs Linux 5.13 and the only writer of the volume"
            ))),
        }
    }

    /// Returns how long the kernel may cache the names of a directory. The names of snapshots change without the
    /// kernel's knowledge.
    pub(super) fn name_ttl(&self, directory: INodeNo) -> Duration {
        if ino(directory).is_snapshot_list() {
            Duration::ZERO
        } else {
            self.ttl
        }
    }

    /// Returns how long the kernel may cache that a name is missing, if this mount is the only writer. Names that begin
    /// with a dot are cached briefly or not at all: the hidden directory appears with the next snapshot, and it can be
    /// renamed to any such name.
    pub(super) fn missing_name_ttl(&self, directory: INodeNo, name: &OsStr) -> Duration {
        match self
            .filesystem
            .is_hidden_entry(ino(directory), name.as_bytes())
        {
            Ok(false) if name.as_bytes().starts_with(b".") => FOLLOWER_TTL,
            Ok(false) => self.ttl,
            Ok(true) | Err(_) => Duration::ZERO,
        }
    }

    /// The handle of a file that is opened with these flags.
    pub(super) fn new_handle(&self, flags: i32) -> FileHandle {
        // `O_SYNC` includes the bit of `O_DSYNC`.
        let syncs_writes = self.flags.sync || flags & libc::O_DSYNC != 0;
        handles::new(self.filesystem.write_period().unwrap_or(0), syncs_writes)
    }

    /// Returns the handle that applies to a request. With `noopen`, the kernel has no handle to send, and any file may
    /// have been opened with `O_DSYNC`.
    pub(super) fn handle(&self, sent: FileHandle) -> FileHandle {
        match self.more_flags.noopen {
            true => self.new_handle(libc::O_DSYNC),
            false => sent,
        }
    }

    /// Refuses changes through a file that was opened before a handover.
    pub(super) fn check_handle(&self, handle: FileHandle) -> Result<(), FsError> {
        self.filesystem
            .check_period(handles::write_period(self.handle(handle)))
    }

    /// Says how the kernel may cache a file that is opened with these flags.
    pub(super) fn open_flags(&self, file: &Attributes, flags: i32) -> FopenFlags {
        if self.more_flags.writeback && file.flags & APPEND_ONLY != 0 && flags & libc::O_APPEND != 0
        {
            // The kernel would write back whole pages, and so overwrite the end of an append-only file.
            FopenFlags::FOPEN_DIRECT_IO
        } else if self.exclusive {
            FopenFlags::FOPEN_KEEP_CACHE
        } else {
            FopenFlags::empty()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acls_can_be_changed_only_if_the_kernel_checks_them() {
        let old = KernelChecks::of(InitFlags::FUSE_DONT_MASK);
        let new = KernelChecks::of(InitFlags::FUSE_DONT_MASK | InitFlags::FUSE_POSIX_ACL);
        for name in ["system.posix_acl_access", "system.posix_acl_default"].map(OsStr::new) {
            assert!(!old.covers_xattr(name) && new.covers_xattr(name));
        }
        assert!(old.covers_xattr(OsStr::new("user.a")));
    }
}
