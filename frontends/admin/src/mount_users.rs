//! Finds processes that use a mount, from their entries in `/proc`: open files, working and root directories,
//! mappings.
//!
//! This sends no requests to other filesystems, because a dead mount elsewhere must not block the search.

use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use std::collections::BTreeMap;
use std::fmt;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

/// A process that uses a mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountUser {
    pid: i32,
    name: String,
}

impl MountUser {
    fn of(pid: i32) -> Self {
        let name = std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
        Self {
            pid,
            name: name.trim().to_owned(),
        }
    }
}

impl fmt::Display for MountUser {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (pid {})", self.name, self.pid)
    }
}

/// Device number of a filesystem: the same for all its files, even if it is mounted several times.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Device {
    major: u32,
    minor: u32,
}

impl Device {
    /// Device number of the filesystem that contains `path`, from the kernel's cached attributes.
    pub fn of(path: &Path) -> std::io::Result<Self> {
        Ok(LocalInode::of(path)?.device)
    }
}

/// Identifies a file on this machine, whichever path leads to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LocalInode {
    pub device: Device,
    number: u64,
}

impl LocalInode {
    /// Identifies the file that `path` leads to, from the kernel's cached attributes.
    pub fn of(path: &Path) -> std::io::Result<Self> {
        Self::find(path, AtFlags::empty())
    }

    /// Like [`Self::of`], but follows no symlink and starts no automount at the end of the path.
    pub fn of_entry(path: &Path) -> std::io::Result<Self> {
        Self::find(path, AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT)
    }

    fn find(path: &Path, flags: AtFlags) -> std::io::Result<Self> {
        // FUSE refuses any requested field on the mount of another user. Other mounts give the inode number unasked.
        let (major, minor, number) = match statx(
            CWD,
            path,
            flags | AtFlags::STATX_DONT_SYNC,
            StatxFlags::empty(),
        ) {
            Ok(found) => (found.stx_dev_major, found.stx_dev_minor, found.stx_ino),
            // Before Linux 4.11 there is only `stat`, which may ask the filesystem.
            Err(rustix::io::Errno::NOSYS) => {
                let found = rustix::fs::statat(CWD, path, flags)?;
                (
                    rustix::fs::major(found.st_dev),
                    rustix::fs::minor(found.st_dev),
                    found.st_ino,
                )
            }
            Err(error) => return Err(error.into()),
        };
        Ok(Self {
            device: Device { major, minor },
            number,
        })
    }
}

/// A shared mapping of a file in one process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mapping {
    /// Link in `/proc` that exists as long as the mapping. Privileged processes can open the file with it, even
    /// if it was renamed.
    pub link: PathBuf,
    pub path: PathBuf,
}

/// Lists processes that use the filesystem, as far as this process may see them.
pub fn find(device: Device) -> Vec<MountUser> {
    let uses = |pid: &i32| {
        let process = PathBuf::from(format!("/proc/{pid}"));
        let open = entries(&process.join("fd"));
        let places = ["cwd", "root", "exe"].map(|place| process.join(place));
        places
            .into_iter()
            .chain(open)
            .any(|file| Device::of(&file).is_ok_and(|of| of == device))
            || maps(*pid)
                .lines()
                .any(|line| parse(*pid, line).is_some_and(|line| line.device == device))
    };
    pids().filter(uses).map(MountUser::of).collect()
}

/// Lists the processes whose mount namespace has a mount of a volume with this device number.
pub fn with_mount_of(device: Device) -> Vec<MountUser> {
    let number = format!("{}:{}", device.major, device.minor);
    let has_it = |pid: &i32| {
        let table = std::fs::read(format!("/proc/{pid}/mountinfo")).unwrap_or_default();
        let is_it =
            |line: &str| line.split(' ').nth(2) == Some(&number) && line.contains(" - fuse.qsfs ");
        String::from_utf8_lossy(&table).lines().any(is_it)
    };
    pids().filter(has_it).map(MountUser::of).collect()
}

/// Lists all files of the filesystem that have a shared mapping, by inode number.
pub fn mapped_files(device: Device) -> BTreeMap<u64, Vec<Mapping>> {
    let mut files = BTreeMap::<u64, Vec<Mapping>>::new();
    for pid in pids() {
        for line in maps(pid).lines().filter_map(|line| parse(pid, line)) {
            if line.shared && line.device == device {
                files.entry(line.ino).or_default().push(line.mapping);
            }
        }
    }
    files
}

/// Lists the links in `/proc` to the regular files of the filesystem that are open for writing.
pub fn written_files(device: Device) -> impl Iterator<Item = PathBuf> {
    descriptors().filter(move |link| {
        // The permissions of such a link show how the file was opened.
        let is_written = link
            .symlink_metadata()
            .is_ok_and(|link| !link.permissions().readonly());
        is_written && Device::of(link).is_ok_and(|of| of == device) && link.is_file()
    })
}

/// Lists the links in `/proc` to the named pipes of the filesystem that are open.
pub fn open_pipes(device: Device) -> impl Iterator<Item = PathBuf> {
    descriptors().filter(move |link| {
        Device::of(link).is_ok_and(|of| of == device)
            && link.metadata().is_ok_and(|file| file.file_type().is_fifo())
    })
}

/// Lists the directories of all processes in `/proc`.
pub fn processes() -> impl Iterator<Item = PathBuf> {
    pids().map(|pid| format!("/proc/{pid}").into())
}

fn descriptors() -> impl Iterator<Item = PathBuf> {
    processes().flat_map(|process| entries(&process.join("fd")))
}

fn pids() -> impl Iterator<Item = i32> {
    entries(Path::new("/proc"))
        .into_iter()
        .filter_map(|entry| entry.file_name()?.to_str()?.parse().ok())
}

/// Lists a directory; empty if the process has exited or belongs to another user.
pub fn entries(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}

fn maps(pid: i32) -> String {
    let bytes = std::fs::read(format!("/proc/{pid}/maps")).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

/// A line of `/proc/PID/maps`.
#[derive(Debug, PartialEq, Eq)]
struct MapsLine {
    shared: bool,
    device: Device,
    ino: u64,
    mapping: Mapping,
}

/// Parses `START-END rwxs OFFSET MAJOR:MINOR INODE      PATH`. All numbers except the inode are hexadecimal.
fn parse(pid: i32, line: &str) -> Option<MapsLine> {
    let mut fields = line.splitn(6, ' ');
    let (start, end) = fields.next()?.split_once('-')?;
    let shared = fields.next()?.ends_with('s');
    let (major, minor) = fields.nth(1)?.split_once(':')?;
    let ino = fields.next()?.parse().ok()?;
    let path = fields.next()?.trim_start();
    // The names of the links have no leading zeroes.
    let number = |text| u64::from_str_radix(text, 16).ok();
    let start = number(start)?;
    let end = number(end)?;
    Some(MapsLine {
        shared,
        device: Device {
            major: u32::from_str_radix(major, 16).ok()?,
            minor: u32::from_str_radix(minor, 16).ok()?,
        },
        ino,
        mapping: Mapping {
            link: format!("/proc/{pid}/map_files/{start:x}-{end:x}").into(),
            // Resolve the path from the root of that process, which may run in a container.
            path: format!("/proc/{pid}/root{path}").into(),
        },
    })
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;

    #[test]
    fn a_maps_line_is_parsed() {
        let line = "00400000-7f0000001000 rw-s 00000000 00:2a 17                         /mnt/a b";
        let read = parse(5, line).unwrap();
        assert_eq!((read.shared, read.ino), (true, 17));
        let device = Device {
            major: 0,
            minor: 0x2a,
        };
        assert_eq!(read.device, device);
        assert_eq!(
            read.mapping.link,
            Path::new("/proc/5/map_files/400000-7f0000001000")
        );
        assert_eq!(read.mapping.path, Path::new("/proc/5/root/mnt/a b"));
        let anonymous = parse(5, "7f00-7f01 rw-p 00000000 00:00 0 ").unwrap();
        assert!(!anonymous.shared && anonymous.device != device);
    }

    #[test]
    fn a_process_uses_the_filesystem_of_its_binary() {
        let device = Device::of(Path::new("/proc/self/exe")).unwrap();
        let me = std::process::id().cast_signed();
        assert!(find(device).iter().any(|user| user.pid == me));
    }
}
