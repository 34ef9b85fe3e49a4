//! Recognises the layers of mounted overlays.
//!
//! The kernel names a layer as it was given, which may be relative to an unknown directory, or a path of another
//! namespace. So there are three ways to find a layer:
//!
//! 1. Its absolute path leads to it.
//! 2. All names of a group exist in one directory, the *base*. The directories above the mount point and above each
//!    examined path are tried.
//! 3. The overlay shows a file with the name, size and times of the examined one. This costs lookups for each file, so
//!    it is done only if neither absolute paths nor a base above the mount point account for all layers.

use super::kept::Kept;
use super::pool::MountedPools;
use super::stamp;
use qsfs_admin::mount_users::{Device, LocalInode};
use qsfs_fuse_client::internal::MountedOverlay;
use std::collections::BTreeSet;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// A single name, such as `data`, is too common to tell a base.
const GROUP_NAMES_MIN: usize = 2;

/// What is known of the layers of one overlay.
struct LayerSearch {
    overlay: MountedOverlay,
    device: Option<Device>,
    /// The paths of one group are relative to the same base.
    groups: Vec<Vec<PathBuf>>,
    /// The layers, and the symlinks on the way to them, without which the next search would not find them.
    found: BTreeSet<LocalInode>,
    has_unknown_layers: bool,
}

impl LayerSearch {
    fn new(overlay: MountedOverlay, pools: &MountedPools) -> Self {
        let mut search = Self {
            device: Device::of(&overlay.path).ok(),
            overlay,
            groups: Vec::new(),
            found: BTreeSet::new(),
            has_unknown_layers: false,
        };
        let mut relative = Vec::new();
        let mut foreign = Vec::new();
        for layer in search.overlay.layers.clone() {
            let Ok(below) = layer.strip_prefix("/") else {
                relative.push(layer);
                continue;
            };
            let paths = [search.overlay.process_root.join(below), layer.clone()];
            // The path of a layer leads to the overlay itself if that is mounted over it.
            let exists =
                |path: &&PathBuf| Device::of(path).is_ok_and(|of| Some(of) != search.device);
            match paths
                .iter()
                .find(exists)
                .filter(|_| !layer.starts_with("/proc"))
            {
                Some(path) => search.add(path, pools),
                None => foreign.push(layer),
            }
        }
        let mount_point = search.overlay.path.clone();
        for group in [relative, without_common_parent(&foreign)] {
            let mut is_located = group.is_empty();
            if group.iter().filter_map(|name| name.file_name()).count() >= GROUP_NAMES_MIN {
                for base in mount_point.ancestors().skip(1) {
                    is_located |= search.try_base(base, &group, pools);
                }
                search.groups.push(group);
            }
            search.has_unknown_layers |= !is_located;
        }
        search
    }

    fn add(&mut self, layer: &Path, pools: &MountedPools) {
        let links = stamp::way_to(layer)
            .into_iter()
            .filter(|step| step.read_link().is_ok());
        self.found
            .extend(links.flat_map(|link| pools.inodes_at(&link)));
        self.found.extend(pools.inodes_of_directory(layer));
    }

    fn try_base(&mut self, base: &Path, group: &[PathBuf], pools: &MountedPools) -> bool {
        let is_base = group
            .iter()
            .all(|name| Device::of(&base.join(name)).is_ok());
        if is_base {
            for name in group {
                self.add(&base.join(name), pools);
            }
        }
        is_base
    }

    fn try_groups(&mut self, base: &Path, pools: &MountedPools) {
        let groups = std::mem::take(&mut self.groups);
        for group in &groups {
            self.try_base(base, group, pools);
        }
        self.groups = groups;
    }

    fn needs(&self, path: &Path, inode: LocalInode, found: &Metadata) -> bool {
        self.found.contains(&inode)
            || self.has_unknown_layers && (self.shows(path, found) || self.may_work_in(path))
    }

    /// Whether the overlay shows this file at an end of its path. Its root has the attributes of the topmost layer.
    fn shows(&self, path: &Path, found: &Metadata) -> bool {
        let times = |of: &Metadata| (of.ctime(), of.ctime_nsec(), of.created().ok());
        path.ancestors()
            .flat_map(|layer| path.strip_prefix(layer))
            .any(|below| {
                let mut shown = self.overlay.path.join(".");
                // The way must not leave the overlay: a container may have the source itself mounted there.
                let is_inside = below.iter().all(|name| {
                    let is_inside = self.has_directory(&shown);
                    shown.push(name);
                    is_inside
                });
                is_inside
                    && (!found.is_dir() || self.has_directory(&shown))
                    && shown.symlink_metadata().is_ok_and(|shown| {
                        stamp::looks_alike(&shown, found) && times(&shown) == times(found)
                    })
            })
    }

    fn has_directory(&self, dir: &Path) -> bool {
        LocalInode::of_entry(dir).is_ok_and(|dir| Some(dir.device) == self.device)
    }

    /// The overlay does not show its work directory, but the kernel has created `work` in it, without any rights.
    fn may_work_in(&self, dir: &Path) -> bool {
        self.overlay
            .layers
            .iter()
            .any(|layer| layer.file_name() == dir.file_name())
            && dir
                .join("work")
                .symlink_metadata()
                .is_ok_and(|work| work.mode() == libc::S_IFDIR)
    }
}

fn without_common_parent(paths: &[PathBuf]) -> Vec<PathBuf> {
    let mut parents = paths
        .iter()
        .take(1)
        .flat_map(|path| path.ancestors().skip(1));
    let common = parents.find(|dir| paths.iter().all(|path| path.starts_with(dir)));
    let common = common.unwrap_or(Path::new("/"));
    paths
        .iter()
        .flat_map(|path| path.strip_prefix(common))
        .map(Path::to_owned)
        .collect()
}

/// The layers that overlays may have on one filesystem.
pub(super) struct OverlayLayers {
    device: Device,
    searches: Vec<LayerSearch>,
    /// The last path that has passed. The next path usually has the same parents, which need no second check.
    passed: PathBuf,
}

impl OverlayLayers {
    pub(super) fn new(overlays: Vec<MountedOverlay>, device: Device, pools: &MountedPools) -> Self {
        let searches = overlays
            .into_iter()
            .map(|overlay| LayerSearch::new(overlay, pools));
        Self {
            device,
            // Files may be moved out of an overlay itself.
            searches: searches
                .filter(|search| search.device != Some(device))
                .collect(),
            passed: PathBuf::new(),
        }
    }

    /// Fails if a path is a layer, is in a layer, or is a symlink by which an overlay names a layer.
    pub(super) fn check(&mut self, path: &Path, pools: &MountedPools) -> Result<(), Kept> {
        if self.searches.is_empty() {
            return Ok(());
        }
        let steps: Vec<_> = path
            .ancestors()
            .take_while(|step| !self.passed.starts_with(step))
            .collect();
        for step in steps.into_iter().rev() {
            let found = step.symlink_metadata()?;
            let inode = LocalInode::of_entry(step)?;
            // A layer does not include the filesystems that are mounted in it.
            let counts = !found.is_dir() || inode.device == self.device;
            for search in &mut self.searches {
                if found.is_dir() {
                    search.try_groups(step, pools);
                }
                if counts && search.needs(step, inode, &found) {
                    return Err(Kept::Layer(search.overlay.path.clone()));
                }
            }
        }
        path.clone_into(&mut self.passed);
        Ok(())
    }
}
