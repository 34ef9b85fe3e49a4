//! One search for everything that depends on the files of a filesystem without breaking a lease.
//!
//! Files are known by their inodes, because a mount or a program may reach them by other paths than the move does.

use super::kept::{Kept, require};
use super::overlays::OverlayLayers;
use super::pool::MountedPools;
use super::served::ServedDirectories;
use super::stamp;
use super::usage::LeaseRule;
use qsfs_admin::mount_users::{self, Device, LocalInode};
use qsfs_fuse_client::internal::{MountId, MountTables};
use std::collections::BTreeSet;
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

pub(super) struct Dependents {
    /// The inode numbers of open pipes, and of files that are written or mapped.
    open: BTreeSet<u64>,
    /// Mount points, and the sources of bind mounts.
    mounted: BTreeSet<LocalInode>,
    /// The working and root directories of processes.
    entered: BTreeSet<LocalInode>,
    /// Everything on the way to a configured path.
    configured: BTreeSet<LocalInode>,
    layers: OverlayLayers,
    served: ServedDirectories,
    pools: MountedPools,
}

impl Dependents {
    pub(super) fn search(
        device: Device,
        mount: MountId,
        configured: &BTreeSet<PathBuf>,
        rule: LeaseRule,
    ) -> io::Result<Self> {
        let open = mount_users::written_files(device)
            .chain(mount_users::open_pipes(device))
            .filter_map(|link| Some(link.metadata().ok()?.ino()))
            .chain(mount_users::mapped_files(device).into_keys())
            .collect();
        let tables = MountTables::read()?;
        let pools = MountedPools::new(&tables);
        let inodes = |path: PathBuf| pools.inodes_at(&path);
        let mounted = pools
            .mounts()
            .chain([mount])
            .flat_map(|mount| tables.attached_paths(mount))
            .flat_map(inodes)
            .collect();
        let entered = mount_users::processes()
            .flat_map(|process| ["cwd", "root"].map(|link| process.join(link)))
            .flat_map(|link| pools.inodes_of_directory(&link))
            .collect();
        let configured = configured
            .iter()
            .flat_map(|path| stamp::way_to(path))
            .flat_map(inodes)
            .collect();
        Ok(Self {
            open,
            mounted,
            entered,
            configured,
            layers: OverlayLayers::new(tables.overlays, device, &pools),
            served: match rule {
                LeaseRule::Required => ServedDirectories::search(device, &pools),
                LeaseRule::IfSupported | LeaseRule::Unused => ServedDirectories::default(),
            },
            pools,
        })
    }

    /// Fails if an overlay needs or may need this path, or all that is below it.
    pub(super) fn check_layers(&mut self, path: &Path) -> Result<(), Kept> {
        self.layers.check(path, &self.pools)?;
        let program = self.served.program_of(path);
        program.map_or(Ok(()), |name| Err(Kept::Served(name.to_owned())))
    }

    /// Fails if a file or an empty directory must not be removed.
    pub(super) fn check(&mut self, path: &Path, found: &Metadata) -> Result<(), Kept> {
        let inode = LocalInode::of_entry(path)?;
        require(
            found.is_file() || !self.configured.contains(&inode),
            Kept::Configured,
        )?;
        require(!self.mounted.contains(&inode), Kept::Mounted)?;
        require(!self.entered.contains(&inode), Kept::WorkingDirectory)?;
        require(
            found.is_dir() || !self.open.contains(&found.ino()),
            Kept::Open,
        )?;
        self.check_layers(path)
    }
}
