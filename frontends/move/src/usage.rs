//! Finds out whether a file is in use.
//!
//! The kernel grants a read lease (`F_SETLEASE` in fcntl(2)) only while nobody can write the file, be it a process in
//! another container, a mapping or a loop device. Whoever opens the file for writing later breaks the lease, and waits
//! until it is given up. [`Dependents`] adds what leases miss, such as pipes, mounts, and mappings through an overlay.

use super::dependents::Dependents;
use super::kept::{Kept, require};
use super::removal_watch::RemovalWatch;
use super::{configured, copy, stamp};
use libc::c_int;
use qsfs_admin::mount_users::Device;
use qsfs_fuse_client::internal::{LinuxVersion, MountId};
use std::collections::BTreeSet;
use std::fs::{File, Metadata};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The crate `libc` lacks this command of `fcntl`.
const F_SETSIG: c_int = 10;
/// Earlier kernels also refuse a write lease for files that nobody has open, such as those with hard links.
const EXACT_WRITE_LEASES: LinuxVersion = LinuxVersion(5, 3);
/// The inode number that Linux gives to its first PID namespace, `PROC_PID_INIT_INO`.
const HOST_PID_NAMESPACE: u64 = 0xEFFF_FFFC;
/// A search of `/proc` is too slow to be made for each file, so its result is used for this long.
const SEARCH_AGE_MAX: Duration = Duration::from_secs(2);

/// Whether a file must get a lease before it is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LeaseRule {
    Required,
    /// The user has said that the files are idle. A lease can still prove the opposite.
    IfSupported,
    /// A network filesystem also refuses leases on idle files, so its answer means nothing.
    Unused,
}

/// Notices the programs that open a file, for as long as this value exists.
pub(super) struct FileLease(Option<File>);

#[expect(
    unsafe_code,
    reason = "neither nix nor rustix has the commands for leases"
)]
fn fcntl(file: &File, command: c_int, argument: c_int) -> io::Result<c_int> {
    // SAFETY: The descriptor is open, and the commands in this module take a number, not a pointer.
    let answer = unsafe { libc::fcntl(file.as_raw_fd(), command, argument) };
    Ok(nix::errno::Errno::result(answer)?)
}

impl FileLease {
    /// Fails if a program can write the file.
    pub(super) fn take(path: &Path, found: &Metadata, rule: LeaseRule) -> Result<Self, Kept> {
        if !found.is_file() || rule == LeaseRule::Unused {
            return Ok(Self(None));
        }
        let file = match copy::open(path) {
            // Another program has a write lease, as Samba takes for its clients.
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Err(Kept::Open),
            opened => opened?,
        };
        // A broken lease would send SIGIO, which ends the process. SIGURG is ignored.
        fcntl(&file, F_SETSIG, libc::SIGURG)?;
        match fcntl(&file, libc::F_SETLEASE, libc::F_RDLCK) {
            Ok(_) => Ok(Self(Some(file))),
            Err(error) if error.kind() == ErrorKind::WouldBlock => Err(Kept::Changed),
            Err(_) if rule == LeaseRule::IfSupported => Ok(Self(None)),
            Err(error) => Err(Kept::UnknownUse(error)),
        }
    }

    /// Fails if a program has tried to open the file for writing. That program waits until this value is dropped.
    pub(super) fn check(&self) -> Result<(), Kept> {
        let Some(file) = &self.0 else { return Ok(()) };
        require(
            fcntl(file, libc::F_GETLEASE, 0)? != libc::F_UNLCK,
            Kept::Changed,
        )
    }

    /// Also fails if a program reads or runs the file.
    pub(super) fn check_readers(&self) -> Result<(), Kept> {
        self.check()?;
        match &self.0 {
            Some(file) if EXACT_WRITE_LEASES.is_reached() => require(
                fcntl(file, libc::F_SETLEASE, libc::F_WRLCK).is_ok(),
                Kept::Open,
            ),
            _ => Ok(()),
        }
    }
}

/// Knows which files of one filesystem are in use.
pub(super) struct FileUsers {
    device: Device,
    rule: LeaseRule,
    mount: MountId,
    configured: BTreeSet<PathBuf>,
    /// The time and the result of the last search.
    searched: Mutex<Option<(Instant, Dependents)>>,
    /// Notices afterwards what a search misses if it does not see all processes.
    pub(super) removals: Option<RemovalWatch>,
}

impl FileUsers {
    pub(super) fn new(dir: &Path, rule: LeaseRule) -> io::Result<Self> {
        Ok(Self {
            device: Device::of(dir)?,
            rule,
            mount: MountId::of(dir)?,
            configured: configured::paths(),
            searched: Mutex::new(None),
            removals: None,
        })
    }

    pub(super) fn lease(&self, path: &Path, found: &Metadata) -> Result<FileLease, Kept> {
        FileLease::take(path, found, self.rule)
    }

    /// Fails if a copy of the file would probably be in vain.
    pub(super) fn check_idle(&self, path: &Path, found: &Metadata) -> Result<(), Kept> {
        self.lease(path, found)?.check_readers()?;
        self.check_unleased(path, found)
    }

    /// Fails for the uses that a lease does not show.
    pub(super) fn check_unleased(&self, path: &Path, found: &Metadata) -> Result<(), Kept> {
        self.ask(|dependents| dependents.check(path, found))?;
        require(
            !found.file_type().is_socket() || !is_bound(path)?,
            Kept::Open,
        )
    }

    /// Fails if an overlay needs this path, or all that is below it.
    pub(super) fn check_layers(&self, path: &Path) -> Result<(), Kept> {
        self.ask(|dependents| dependents.check_layers(path))
    }

    /// Makes the next check search again, so that it notices all that has begun until now.
    pub(super) fn forget_search(&self) {
        *self.searched.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    fn ask(&self, check: impl FnOnce(&mut Dependents) -> Result<(), Kept>) -> Result<(), Kept> {
        let mut searched = self.searched.lock().unwrap_or_else(PoisonError::into_inner);
        match &mut *searched {
            Some((time, dependents)) if time.elapsed() <= SEARCH_AGE_MAX => check(dependents),
            outdated => {
                let dependents =
                    Dependents::search(self.device, self.mount, &self.configured, self.rule)?;
                check(&mut outdated.insert((Instant::now(), dependents)).1)
            }
        }
    }
}

/// Whether `/proc` shows the mounts of all processes of the machine. It does not in a container, or with `hidepid`.
pub(super) fn sees_all_processes() -> bool {
    let namespace = Path::new("/proc/self/ns/pid").metadata();
    // A kernel without PID namespaces lacks that link.
    !namespace.is_ok_and(|namespace| namespace.ino() != HOST_PID_NAMESPACE)
        && File::open("/proc/1/mountinfo").is_ok()
}

/// Whether a program may have a socket at this path. It does not notice the question, because nothing is sent.
fn is_bound(path: &Path) -> io::Result<bool> {
    // The path itself may be too long for the address of a socket.
    let handle = stamp::handle(path)?;
    let answer = UnixDatagram::unbound()?.connect(format!("/proc/self/fd/{}", handle.as_raw_fd()));
    Ok(!answer.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused))
}
