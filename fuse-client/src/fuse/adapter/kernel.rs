//! What the kernel is told about this filesystem: its capabilities, and what may be cached for how long.

use super::{Adapter, handles};
use crate::fuse::FOLLOWER_TTL;
use crate::fuse::convert::ino;
use fuser::{FileHandle, FopenFlags, INodeNo, InitFlags, KernelConfig};
use qsfs_fs::filesystem::FsError;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

/// Largest write request, and about the size of read requests.
const REQUEST_BYTES_MAX: u32 = 1 << 20;
/// Most background requests, such as read-ahead, that the kernel may send before it gets answers.
const BACKGROUND_REQUESTS_MAX: u16 = 64;

impl Adapter {
    /// Chooses among the capabilities of the kernel.
    pub(super) fn negotiate(&mut self, config: &mut KernelConfig) {
        let mut wanted = vec![
            InitFlags::FUSE_PARALLEL_DIROPS,
            InitFlags::FUSE_ASYNC_DIO,
            InitFlags::FUSE_EXPORT_SUPPORT,
            InitFlags::FUSE_DO_READDIRPLUS,
            InitFlags::FUSE_READDIRPLUS_AUTO,
            InitFlags::FUSE_HANDLE_KILLPRIV_V2,
            InitFlags::FUSE_POSIX_ACL,
            // A default ACL replaces the umask, so the filesystem must apply it.
            InitFlags::FUSE_DONT_MASK,
        ];
        // FUSE_ATOMIC_O_TRUNC is not used: it truncates a file before the kernel notices that it is a running program.
        if self.allows_idmap {
            wanted.push(InitFlags::FUSE_ALLOW_IDMAP);
        }
        if self.exclusive {
            wanted.push(InitFlags::FUSE_CACHE_SYMLINKS);
            wanted.push(InitFlags::FUSE_EXPLICIT_INVAL_DATA);
        } else {
            wanted.push(InitFlags::FUSE_AUTO_INVAL_DATA);
        }
        for flag in wanted {
            // Older kernels work without it.
            if config.add_capabilities(flag).is_err() {
                tracing::debug!(?flag, "the kernel does not support this feature");
            }
        }
        // This capability and the check were both added in Linux 5.13.
        self.checks_flags = config.capabilities().contains(InitFlags::FUSE_SETXATTR_EXT);
        // An error only means that the kernel uses smaller requests.
        let _ = config.set_max_write(REQUEST_BYTES_MAX);
        let _ = config.set_max_background(BACKGROUND_REQUESTS_MAX);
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

    /// How long the kernel of the only writer may cache that a name is missing. The hidden directory appears with the
    /// next snapshot, and it can get any name that begins with a dot.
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

    /// Refuses changes through a file that was opened before a handover.
    pub(super) fn check_handle(&self, handle: FileHandle) -> Result<(), FsError> {
        self.filesystem.check_period(handles::write_period(handle))
    }

    pub(super) fn open_flags(&self) -> FopenFlags {
        if self.exclusive {
            FopenFlags::FOPEN_KEEP_CACHE
        } else {
            FopenFlags::empty()
        }
    }
}
