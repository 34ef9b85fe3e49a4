//! Finds out from `/proc` which processes use a shared mount, so that it can fence those that have lost a lock.

use crate::fuse::caller_identity::status_fields;
use crate::fuse::mount_table;
use qsfs_fs::namespace::Ino;
use qsfs_shared::internal::Processes;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::Path;

/// The limit on the ancestors of a process. It ends the search if process ids are used again meanwhile.
const ANCESTORS_MAX: usize = 256;

/// The processes of this machine.
pub(in crate::fuse) struct LocalProcesses {
    /// The major and minor number of the mount's device.
    device: (u32, u32),
}

/// Returns the device and the inode number of a file. No filesystem is asked, because any of them may hang.
fn identify(path: &Path) -> io::Result<((u32, u32), u64)> {
    let found = statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::INO)?;
    Ok(((found.stx_dev_major, found.stx_dev_minor), found.stx_ino))
}

impl LocalProcesses {
    pub(in crate::fuse) fn of(mount_point: &Path) -> Self {
        // The mount table is asked, because the mount answers no request yet.
        let device = mount_table::mounted_at(mount_point).and_then(|line| {
            let (major, minor) = line.device.split_once(':')?;
            major.parse().ok().zip(minor.parse().ok())
        });
        // No file has this device, so that only the processes that have asked for locks are fenced.
        let device = device.unwrap_or((0, 0));
        Self { device }
    }
}

/// Returns the process of a thread, and the parent of that process.
fn process_and_parent(thread: u32) -> Option<(u32, u32)> {
    let status = std::fs::read(format!("/proc/{thread}/status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    let id = |name| status_fields(&status, name).next()?.parse().ok();
    id("Tgid:").zip(id("PPid:"))
}

impl Processes for LocalProcesses {
    fn all(&self) -> Vec<u32> {
        let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        entries
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
            .collect()
    }

    fn open_files(&self, process: u32) -> Option<BTreeSet<Ino>> {
        if process == 0 || self.device == (0, 0) {
            return None;
        }
        let mut files = BTreeSet::new();
        for link in std::fs::read_dir(format!("/proc/{process}/fd"))
            .ok()?
            .flatten()
        {
            match identify(&link.path()) {
                Ok((device, ino)) if device == self.device => drop(files.insert(Ino(ino))),
                Err(error)
                    if error.kind() == ErrorKind::PermissionDenied
                        && link.path().read_link().is_err() =>
                {
                    return None;
                }
                _ => {}
            }
        }
        Some(files)
    }

    fn lineage(&self, thread: u32) -> Vec<u32> {
        if thread == 0 {
            return vec![0];
        }
        let parent = |(_, parent): &(u32, u32)| process_and_parent(*parent);
        let lineage = std::iter::successors(process_and_parent(thread), parent);
        lineage
            .take(ANCESTORS_MAX)
            .map(|(process, _)| process)
            .collect()
    }
}
