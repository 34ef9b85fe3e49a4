//! Examines a directory whose contents are to be moved, and refuses it if the move could not be safe.

use super::kept::Kept;
use super::own_data::OwnData;
use super::removal_watch::RemovalWatch;
use super::reporter::MoveReporter;
use super::run::MoveOptions;
use super::usage::{FileUsers, LeaseRule, sees_all_processes};
use super::{nfs4_acl, pool};
use anyhow::{Context as _, bail, ensure};
use qsfs_admin::mount_users::Device;
use qsfs_fuse_client::internal::MountId;
use qsfs_volume::control;
use std::fs::{File, TryLockError};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// The filesystems that keep their files themselves, although they do not have the number of a block device.
const LOCAL_TYPES: [&str; 7] = [
    "bcachefs", "btrfs", "ramfs", "rootfs", "tmpfs", "ubifs", "zfs",
];

/// A directory with originals, which is locked against a second move.
pub(super) struct SourceTree {
    pub(super) root: PathBuf,
    /// The directory of the pool, if `root` is one of its branches.
    pooled: Option<PathBuf>,
    device: Device,
    pub(super) users: FileUsers,
    /// Whether its filesystem may show the files of another one, which could be the volume.
    pub(super) is_view: bool,
    pub(super) drop_nfs4_acls: bool,
    mount: MountId,
    _lock: File,
}

impl SourceTree {
    pub(super) fn open(
        root: PathBuf,
        source: &Path,
        own_data: &OwnData,
        options: &MoveOptions,
        reporter: &dyn MoveReporter,
    ) -> anyhow::Result<Self> {
        let MoveOptions {
            assume_idle,
            drop_nfs4_acls,
            ..
        } = *options;
        let shown = root.display();
        let lock = File::open(&root).with_context(|| format!("opening {shown}"))?;
        let mount = MountId::of(&root).with_context(|| format!("finding the mount of {shown}"))?;
        // Through a second mount of the volume, a file would be its own copy.
        ensure!(
            !mount.is_volume() && control::find(&root).is_err(),
            "{shown} is in a volume already; use `mv` or `cp`"
        );
        ensure!(
            !pool::is_pooled(&root),
            "{shown} shows a pool, which would also remove files that it hides; move the directory of each disk instead"
        );
        let mut paths = mount.other_paths_of(&root);
        paths.push(root.clone());
        let pooled = (source != root).then(|| source.to_owned());
        for path in paths.iter().chain(&pooled) {
            if let Some(needed) = path.ancestors().find(|dir| own_data.has_directory(dir)) {
                bail!(
                    "{} holds data of QSFS itself, which must stay where it is",
                    needed.display()
                );
            }
        }
        let kind = mount
            .filesystem_type()
            .unwrap_or_else(|| "unknown".to_owned());
        let is_view =
            rustix::fs::major(lock.metadata()?.dev()) == 0 && !LOCAL_TYPES.contains(&kind.as_str());
        let sees_users = !is_view || kind == "overlay";
        ensure!(
            sees_users || assume_idle,
            "{shown} is on a filesystem of the type {kind}, where the kernel cannot tell which files are in use; give \
             the disk that has the files, or stop all programs that use them and add --assume-idle"
        );
        let leases = match assume_idle {
            false => LeaseRule::Required,
            true if sees_users || kind.starts_with("fuse") => LeaseRule::IfSupported,
            true => LeaseRule::Unused,
        };
        let mut users = FileUsers::new(&root, leases)?;
        if !assume_idle && !is_view && !sees_all_processes() {
            users.removals = Some(RemovalWatch::new(!kind.starts_with("fuse")).context(
                "this command does not see all processes, and cannot watch the files instead; raise \
                 fs.inotify.max_user_instances, or stop all containers that use the files and add --assume-idle",
            )?);
        }
        for path in &paths {
            if let Err(why @ (Kept::Layer(_) | Kept::Served(_))) = users.check_layers(path) {
                bail!("{shown} stays: {why}");
            }
        }
        nfs4_acl::check_parents(&root, drop_nfs4_acls, reporter)?;
        if let Err(TryLockError::WouldBlock) = lock.try_lock() {
            bail!("another `qsfs move` is moving {shown}");
        }
        Ok(Self {
            device: Device::of(&root)?,
            root,
            users,
            pooled,
            is_view,
            drop_nfs4_acls,
            mount,
            _lock: lock,
        })
    }

    /// Returns the path at which the pool shows a path of this branch.
    pub(super) fn in_pool(&self, path: &Path) -> Option<PathBuf> {
        Some(
            self.pooled
                .as_ref()?
                .join(path.strip_prefix(&self.root).ok()?),
        )
    }

    /// Whether a directory belongs to this tree, and is not a mount or a subvolume below it.
    pub(super) fn has(&self, dir: &Path) -> std::io::Result<bool> {
        Ok(Device::of(dir)? == self.device && MountId::of(dir)? == self.mount)
    }
}
