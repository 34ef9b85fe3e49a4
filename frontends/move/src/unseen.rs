//! Tells where a move cannot know who needs the files. It then keeps them, unless the user says that they are idle.
//!
//! A lease shows that a file is open, in any namespace. But an overlay also needs the closed files of its layers.

use super::pool::MountedPools;
use qsfs_admin::mount_users::{Device, LocalInode, entries, processes};
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// The inode number that Linux gives to its first PID namespace, `PROC_PID_INIT_INO`.
const HOST_PID_NAMESPACE: u64 = 0xEFFF_FFFC;
/// The beginnings of the names of the FUSE programs of which the move knows what they need.
const KNOWN_FUSE_PROGRAMS: [&str; 2] = ["qsfs", "mergerfs"];

/// Whether `/proc` shows the mounts of all processes of the machine. It does not in a container, or with `hidepid`.
pub(super) fn sees_all_processes() -> bool {
    let namespace = Path::new("/proc/self/ns/pid").metadata();
    // A kernel without PID namespaces lacks that link.
    !namespace.is_ok_and(|namespace| namespace.ino() != HOST_PID_NAMESPACE)
        && std::fs::File::open("/proc/1/mountinfo").is_ok()
}

/// The directories of one filesystem that unknown FUSE programs have open, each with the name of such a program.
#[derive(Default)]
pub(super) struct ServedDirectories(BTreeMap<LocalInode, String>);

impl ServedDirectories {
    pub(super) fn search(device: Device, pools: &MountedPools) -> Self {
        let mut served = BTreeMap::new();
        for process in processes() {
            let handles = entries(&process.join("fd"));
            let is_fuse = |handle| std::fs::read_link(handle).is_ok_and(|to| to == *"/dev/fuse");
            if !handles.iter().any(is_fuse) {
                continue;
            }
            let name = std::fs::read(process.join("comm")).unwrap_or_default();
            let name = String::from_utf8_lossy(&name).trim_end().to_owned();
            if (KNOWN_FUSE_PROGRAMS.iter()).any(|known| name.starts_with(known)) {
                continue;
            }
            let inodes = (handles.iter()).flat_map(|handle| pools.inodes_of_directory(handle));
            let on_source = inodes.filter(|inode| inode.device == device);
            served.extend(on_source.map(|inode| (inode, name.clone())));
        }
        Self(served)
    }

    /// Returns the name of a program that has a directory above this path open, or the path itself.
    pub(super) fn program_of(&self, path: &Path) -> Option<&str> {
        if self.0.is_empty() {
            return None;
        }
        let dirs = path.ancestors().filter(|step| step.is_dir());
        let mut inodes = dirs.flat_map(LocalInode::of_entry);
        inodes.find_map(|inode| self.0.get(&inode).map(String::as_str))
    }
}
