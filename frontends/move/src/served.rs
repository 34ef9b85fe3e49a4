//! Finds the directories that an unknown FUSE filesystem may be showing. They stay, unless the user calls them idle.
//!
//! A lease shows that a file is open. But an overlay also needs the closed files of its layers.

use super::pool::MountedPools;
use qsfs_admin::mount_users::{Device, LocalInode, entries, processes};
use std::collections::BTreeMap;
use std::path::Path;

/// The beginnings of the names of the FUSE programs of which the move knows what they need.
const KNOWN_FUSE_PROGRAMS: [&str; 3] = ["qsfs", "mergerfs", "bindfs"];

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
