//! Options of mount(8) that fuser cannot pass to the kernel.
//!
//! They must be given when the filesystem is mounted. A later remount would not reach the copies of the mount in other
//! mount namespaces, such as those of containers.

use fuser::{Config, Filesystem, MountOption, Session, SessionACL};
use nix::mount::{MsFlags, mount};
use nix::unistd::{geteuid, getgid, getuid};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

/// Options of mount(8) in addition to [`super::MountFlags`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct MoreMountFlags {
    /// Makes every access update the access time. Has an effect only together with `relatime`.
    pub strictatime: bool,
    /// Reading a directory does not update its access time.
    pub nodiratime: bool,
    /// Timestamps need not be durable before the next sync. QSFS always behaves like this, even without the flag.
    pub lazytime: bool,
    /// Symbolic links are not followed when paths are resolved; only root can enable this.
    pub nosymfollow: bool,
    /// Maximum size in bytes of one read request of the kernel.
    pub max_read: Option<u32>,
    /// The kernel merges writes in its cache until the file is closed or synced. Only for the sole writer of a volume.
    pub writeback: bool,
    /// The kernel opens files and directories without a request, and caches listings. Only for the sole writer of a
    /// volume. The filesystem must hide its snapshots, because nothing could refuse to run their set-id programs.
    pub noopen: bool,
}

impl MoreMountFlags {
    /// An unlisted attribute of a mount's root that holds [`Self::cache_options`], which the mount table cannot show.
    pub const CACHE_OPTIONS_XATTR: &str = "system.qsfs.cache_options";

    /// Returns those of the options `writeback` and `noopen` that are set, separated by a comma.
    pub fn cache_options(self) -> String {
        let set = [
            self.writeback.then_some("writeback"),
            self.noopen.then_some("noopen"),
        ];
        set.into_iter().flatten().collect::<Vec<_>>().join(",")
    }

    /// The flags for mount(2).
    pub fn for_kernel(self) -> MsFlags {
        let mut flags = MsFlags::empty();
        flags.set(MsFlags::MS_STRICTATIME, self.strictatime);
        flags.set(MsFlags::MS_NODIRATIME, self.nodiratime);
        flags.set(MsFlags::MS_LAZYTIME, self.lazytime);
        flags.set(
            MsFlags::from_bits_retain(libc::MS_NOSYMFOLLOW),
            self.nosymfollow,
        );
        flags
    }
}

/// Mounts the filesystem. Only root can pass the flags of `more` to the kernel. Other users can do without the flags
/// for access times, because the adapter handles access times itself.
pub(super) fn start_session<A: Filesystem>(
    adapter: A,
    mount_point: &Path,
    config: Config,
    more: MoreMountFlags,
) -> io::Result<Session<A>> {
    if geteuid().is_root() && !more.for_kernel().is_empty() {
        let device = mount_as_root(mount_point, &config, more.for_kernel())?;
        return Session::from_fd(adapter, device.into(), config.acl, config);
    }
    if more.nosymfollow {
        return Err(io::Error::other(
            "only root can give the option nosymfollow",
        ));
    }
    Session::new(adapter, mount_point, &config)
}

/// Mounts by calling mount(2) directly. Returns the FUSE device from which the requests are read.
fn mount_as_root(mount_point: &Path, config: &Config, mut flags: MsFlags) -> io::Result<File> {
    let device = File::options().read(true).write(true).open("/dev/fuse")?;
    let descriptor = device.as_raw_fd();
    let uid = getuid();
    let gid = getgid();
    let mut data = format!("fd={descriptor},rootmode=40000,user_id={uid},group_id={gid}");
    let mut source = "";
    flags |= MsFlags::MS_NODEV | MsFlags::MS_NOSUID;
    for option in &config.mount_options {
        match option {
            MountOption::FSName(name) => source = name,
            MountOption::CUSTOM(text) => data = format!("{data},{text}"),
            MountOption::DefaultPermissions => data.push_str(",default_permissions"),
            MountOption::Dev => flags.remove(MsFlags::MS_NODEV),
            MountOption::Suid => flags.remove(MsFlags::MS_NOSUID),
            MountOption::NoAtime => flags.insert(MsFlags::MS_NOATIME),
            MountOption::NoExec => flags.insert(MsFlags::MS_NOEXEC),
            MountOption::Sync => flags.insert(MsFlags::MS_SYNCHRONOUS),
            MountOption::DirSync => flags.insert(MsFlags::MS_DIRSYNC),
            MountOption::RO => flags.insert(MsFlags::MS_RDONLY),
            other => {
                return Err(io::Error::other(format!(
                    "cannot pass the option {other:?}"
                )));
            }
        }
    }
    if config.acl != SessionACL::Owner {
        data.push_str(",allow_other");
    }
    mount(
        Some(source),
        mount_point,
        Some("fuse"),
        flags,
        Some(data.as_str()),
    )?;
    Ok(device)
}
