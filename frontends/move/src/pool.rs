//! Finds the directories behind a directory of a mergerfs pool.
//!
//! A pool removes a name from all its branches, but shows only one of the files with that name. The others may be
//! different files, or the copy in the volume. So files are moved from the branches, and never through the pool.

use super::{attributes, stamp};
use anyhow::{Context as _, ensure};
use qsfs_admin::mount_users::{Device, LocalInode};
use qsfs_fuse_client::internal::{MountId, MountTables};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

const FILESYSTEM_TYPE: &str = "fuse.mergerfs";
/// The paths of a file on all branches, separated by zeroes.
const ALL_PATHS: &[u8] = b"user.mergerfs.allpaths";
/// The file in the root of a pool whose extended attributes are the settings.
const SETTINGS_FILE: &str = ".mergerfs";
/// The setting with the branches, as in `/disks/a=RW:/disks/b=RO`.
const BRANCHES: &[u8] = b"user.mergerfs.branches";

fn is_mergerfs(dir: &Path) -> bool {
    MountId::of(dir).is_ok_and(|mount| mount.filesystem_type().as_deref() == Some(FILESYSTEM_TYPE))
}

/// Whether a directory is in a pool, or in a view of a pool.
pub(super) fn is_pooled(dir: &Path) -> bool {
    is_mergerfs(dir) || matches!(attributes::xattr(dir, ALL_PATHS), Ok(Some(_)))
}

/// The mounted pools. Whoever uses a path in a pool relies on the files behind it.
pub(super) struct MountedPools(Vec<(MountId, Device)>);

impl MountedPools {
    pub(super) fn new(tables: &MountTables) -> Self {
        let pools = tables.of_type(FILESYSTEM_TYPE).into_iter();
        Self(
            pools
                .filter_map(|(mount, path)| Some((mount, Device::of(path).ok()?)))
                .collect(),
        )
    }

    pub(super) fn mounts(&self) -> impl Iterator<Item = MountId> {
        self.0.iter().map(|(mount, _)| *mount)
    }

    fn has(&self, inode: LocalInode) -> bool {
        self.0.iter().any(|(_, device)| *device == inode.device)
    }

    /// Like [`Self::inodes_at`], for the directory that a path or a symlink leads to.
    pub(super) fn inodes_of_directory(&self, dir: &Path) -> Vec<LocalInode> {
        match LocalInode::of(dir) {
            // Only pools are entered, because even the lookup of `.` waits for a filesystem that hangs.
            Ok(shown) if self.has(shown) => self.inodes_at(&dir.join(".")),
            found => Vec::from_iter(found),
        }
    }

    /// Returns the file or symlink at a path. In a pool, the files of that name on all branches follow.
    pub(super) fn inodes_at(&self, path: &Path) -> Vec<LocalInode> {
        let Ok(shown) = LocalInode::of_entry(path) else {
            return Vec::new();
        };
        let mut inodes = vec![shown];
        if self.has(shown)
            && let Ok(Some(paths)) = attributes::xattr(path, ALL_PATHS)
        {
            let paths = paths.split(|byte| *byte == 0).map(OsStr::from_bytes);
            inodes.extend(paths.map(Path::new).flat_map(LocalInode::of_entry));
        }
        inodes
    }
}

/// Returns the directories whose contents `source` shows, without `destination`. Outside of a pool, that is `source`.
pub(super) fn branches(source: &Path, destination: &Path) -> anyhow::Result<Vec<PathBuf>> {
    if !is_mergerfs(source) {
        return Ok(vec![source.to_owned()]);
    }
    find_branches(source, destination).with_context(|| {
        format!(
            "cannot move {} out of its pool; move the directory of each disk instead",
            source.display()
        )
    })
}

fn find_branches(source: &Path, destination: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let paths = attributes::xattr(source, ALL_PATHS)?;
    let setting = source
        .ancestors()
        .find_map(|dir| attributes::xattr(&dir.join(SETTINGS_FILE), BRANCHES).ok()?);
    let (paths, setting) = paths
        .zip(setting)
        .context("the pool does not name its branches")?;
    let setting = String::from_utf8_lossy(&setting);
    let read_only: Vec<_> = setting
        .split(':')
        .filter_map(|branch| Some(branch.rsplit_once("=RO")?.0))
        .collect();
    let mut branches = Vec::new();
    for path in paths.split(|byte| *byte == 0) {
        let branch = Path::new(OsStr::from_bytes(path));
        let reading = || format!("examining the branch {}", branch.display());
        let found = branch.symlink_metadata().with_context(reading)?;
        if destination
            .metadata()
            .is_ok_and(|destination| stamp::is_same_file(&destination, &found))
        {
            continue;
        }
        ensure!(
            !read_only.iter().any(|root| branch.starts_with(root)),
            "the branch {} is read-only",
            branch.display()
        );
        // In a container, the path may lead to another directory than it does for the pool.
        let is_branch = found.is_dir() && shows(source, branch).with_context(reading)?;
        drop(attributes::copy_times(&found, branch));
        ensure!(
            is_branch,
            "{} is not the directory that the pool shows",
            branch.display()
        );
        branches.push(branch.canonicalize()?);
    }
    Ok(branches)
}

/// Whether a new file in `branch` appears in `pooled`.
fn shows(pooled: &Path, branch: &Path) -> std::io::Result<bool> {
    let probe = tempfile::Builder::new()
        .prefix(".qsfs-move-")
        .tempfile_in(branch)?;
    pooled
        .join(probe.path().file_name().unwrap_or_default())
        .try_exists()
}
