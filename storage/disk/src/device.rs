//! Finds out what lies below a directory: the disks, the free space that it shares, and whether the filesystem keeps
//! what was synced.
//!
//! Only `/proc` and `/sys` are read, because the services cannot see `/dev`. The device number of a file is not enough:
//! each partition, logical volume and btrfs subvolume of one disk has its own.

#[cfg(test)]
mod tests;

use rand::TryRng as _;
use rand::rngs::SysRng;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// The FUSE filesystems that pass `fsync` on to their storage. For all others, the kernel reports success even if they
/// do not implement it, and those for cloud storage send a file only after it is closed.
const SYNCING_FUSE_TYPES: [&str; 12] = [
    "bindfs",
    "ceph",
    "ceph-fuse",
    "encfs",
    "fuse-overlayfs",
    "glusterfs",
    "gocryptfs",
    "juicefs",
    "mergerfs",
    "mfs",
    "ntfs-3g",
    "shfs",
];
/// The filesystems that exist only in memory.
const MEMORY_TYPES: [&str; 4] = ["devtmpfs", "ramfs", "rootfs", "tmpfs"];
/// The mount options with which ext4, btrfs, f2fs, cifs or overlayfs confirm an `fsync` before the data is durable.
const UNSAFE_OPTIONS: [&str; 6] = [
    "barrier=0",
    "fsync=volatile",
    "fsync_mode=nobarrier",
    "nobarrier",
    "nostrictsync",
    "volatile",
];
/// Maximum number of block devices that are followed downwards, as from LVM over LUKS over RAID to a disk.
const LAYERS_MAX: usize = 16;

/// Tells this running kernel from all others. Containers on one machine have the same.
static KERNEL_ID: LazyLock<String> = LazyLock::new(|| {
    let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let own = || format!("{:08x}", SysRng.try_next_u32().unwrap_or_default());
    boot_id.get(..8).map_or_else(own, str::to_owned)
});

/// What a directory is stored on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DirectoryDevice {
    /// The disks, each as `KERNEL/NAME`, so that the same name on two machines differs. A filesystem whose disks cannot
    /// be seen counts as one disk. The list is empty if nothing is known.
    pub disks: Vec<String>,
    /// The type of the filesystem, such as `fuse.rclone`, if it may lose what was synced.
    pub unsafe_filesystem: Option<String>,
    /// The free space from which the directory takes, if that is known.
    pub space: Option<SpaceId>,
    /// For a dataset of ZFS, whose size may be its quota: where the topmost visible dataset of its pool is mounted.
    pub pool_dir: Option<PathBuf>,
    /// The directory, or else its nearest parent that exists, as `KERNEL/DEVICE/PATH IN THE FILESYSTEM`. Every mount of
    /// every container gives the same name, also a bind mount that hides the directories above it.
    pub place: Option<PathBuf>,
}

/// Identifies free space on this machine. The subvolumes of a btrfs and the datasets of a ZFS pool share theirs, and
/// the partitions of a disk do not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SpaceId(u64);

impl SpaceId {
    /// Returns the id that stands for this name of a filesystem or a pool.
    pub fn named(name: &str) -> Self {
        Self(BuildHasherDefault::<DefaultHasher>::default().hash_one(name))
    }
}

/// Whether what is written below one path leaves less room below the other. The paths need not exist yet.
pub fn share_space(one: &Path, other: &Path) -> bool {
    let space = |path| MountLine::of(path).map(|mount| mount.space());
    space(one).is_some_and(|one| Some(one) == space(other))
}

impl DirectoryDevice {
    /// Examines a directory, or the place where it would be created. Blocks while its filesystem hangs.
    pub fn of(dir: &Path) -> Self {
        let Some(mount) = MountLine::of(dir) else {
            return Self::default();
        };
        let names = mount.disk_names(Path::new("/sys")).into_iter();
        Self {
            disks: names.map(|name| format!("{}/{name}", *KERNEL_ID)).collect(),
            unsafe_filesystem: mount.unsafe_filesystem(),
            space: Some(mount.space()),
            pool_dir: mount.pool_dir(&read_table().unwrap_or_default()),
            place: mount.place_of(dir),
        }
    }

    /// Returns a warning if the filesystem of `dir` may lose `what`, which is stored there.
    pub fn warning_of_loss(dir: &Path, what: &str) -> Option<String> {
        let filesystem = MountLine::of(dir)?.unsafe_filesystem()?;
        let cause = match MEMORY_TYPES.contains(&filesystem.as_str()) {
            true => "exists only in memory, so a reboot loses",
            false => "may not keep what was synced, so a crash can lose",
        };
        Some(format!(
            "{} is on {filesystem}, which {cause} {what}; keep that directory on a local disk",
            dir.display()
        ))
    }
}

/// The line of `/proc/self/mountinfo` about one mount.
#[derive(Debug)]
struct MountLine {
    /// `MAJOR:MINOR` of the filesystem. The subvolumes of a btrfs have the same.
    number: String,
    /// The directory of the filesystem that is mounted. It is `/`, except for bind mounts and subvolumes.
    root: PathBuf,
    path: PathBuf,
    kind: String,
    source: String,
    options: String,
}

impl MountLine {
    fn of(dir: &Path) -> Option<Self> {
        let open = |dir| {
            let mut options = File::options();
            options.read(true).custom_flags(libc::O_PATH).open(dir).ok()
        };
        let handle = std::path::absolute(dir).ok()?.ancestors().find_map(open)?;
        let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", handle.as_raw_fd())).ok()?;
        let id = info.lines().find_map(|line| line.strip_prefix("mnt_id:"))?;
        let table = read_table()?;
        let is_wanted = |line: &&str| line.split(' ').next() == Some(id.trim());
        Self::parse(table.lines().find(is_wanted)?)
    }

    /// Parses `ID PARENT MAJOR:MINOR ROOT MOUNT-POINT OPTIONS [FIELDS…] - TYPE SOURCE SUPER-OPTIONS`.
    fn parse(line: &str) -> Option<Self> {
        let (mount, filesystem) = line.split_once(" - ")?;
        let mut fields = filesystem.split(' ').map(str::to_owned);
        Some(Self {
            number: mount.split(' ').nth(2)?.to_owned(),
            root: mount.split(' ').nth(3)?.replace("\\040", " ").into(),
            path: mount.split(' ').nth(4)?.replace("\\040", " ").into(),
            kind: fields.next()?,
            source: fields.next()?,
            options: fields.next()?,
        })
    }

    fn place_of(&self, dir: &Path) -> Option<PathBuf> {
        let real = dir.ancestors().find_map(|dir| dir.canonicalize().ok())?;
        let mut place = Path::new(&*KERNEL_ID).join(&self.number);
        place.extend(self.root.strip_prefix("/").ok()?);
        place.extend(real.strip_prefix(&self.path).ok()?);
        Some(place)
    }

    fn unsafe_filesystem(&self) -> Option<String> {
        let kind = self.kind.as_str();
        // Drivers for local disks, such as ntfs-3g, have the type `fuseblk`.
        let is_unsafe = match kind.strip_prefix("fuse.") {
            Some(subtype) => !SYNCING_FUSE_TYPES.contains(&subtype),
            // MooseFS names itself only in the source.
            None if kind == "fuse" => !self.source.starts_with("mfs"),
            None => MEMORY_TYPES.contains(&kind),
        };
        if is_unsafe {
            return Some(kind.to_owned());
        }
        let mut options = self.options.split(',');
        match options.find(|option| UNSAFE_OPTIONS.contains(option)) {
            Some(option) => Some(format!("{kind} with {option}")),
            None => self.upper_layer()?.unsafe_filesystem(),
        }
    }

    /// The mount to which an overlay writes, if that is visible. In a container it is not.
    fn upper_layer(&self) -> Option<Self> {
        let mut options = self.options.split(',');
        let dir = Path::new(options.find_map(|option| option.strip_prefix("upperdir="))?);
        Self::of(dir).filter(|upper| dir.exists() && upper.kind != "overlay")
    }

    /// The pool, if this is a dataset of ZFS.
    fn pool(&self) -> Option<&str> {
        let is_dataset = ["zfs", "fuse.zfs"].contains(&self.kind.as_str());
        self.source.split('/').next().filter(|_| is_dataset)
    }

    fn pool_dir(&self, table: &str) -> Option<PathBuf> {
        let pool = Some(self.pool()?);
        let datasets = table
            .lines()
            .filter_map(Self::parse)
            .filter(|other| other.pool() == pool);
        Some(
            datasets
                .min_by_key(|dataset| dataset.source.matches('/').count())?
                .path,
        )
    }

    /// The name of the pool, or else of the filesystem.
    fn name(&self) -> String {
        match self.pool() {
            Some(pool) => format!("pool {pool}"),
            None => format!("{} {}", self.kind, self.number),
        }
    }

    fn space(&self) -> SpaceId {
        SpaceId::named(&self.name())
    }

    /// The names of the disks below this mount. `sys` is where sysfs is mounted.
    fn disk_names(&self, sys: &Path) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for device in self.block_devices(sys) {
            add_disks(&device, LAYERS_MAX, &mut names);
        }
        if names.is_empty() {
            names.insert(self.name());
        }
        names
    }

    /// The directories in sysfs of the block devices that hold this filesystem.
    fn block_devices(&self, sys: &Path) -> Vec<PathBuf> {
        let numbered = sys.join("dev/block").join(&self.number);
        if numbered.exists() {
            return vec![numbered];
        }
        // A btrfs has a number of its own, and its source names only one of its devices.
        let is_source = |device: &PathBuf| {
            let mapped = fs::read_to_string(device.join("dm/name"));
            let is_mapped = |name: String| self.source == format!("/dev/mapper/{}", name.trim());
            let name = device.file_name().unwrap_or_default();
            Path::new("/dev").join(name) == Path::new(&self.source) || mapped.is_ok_and(is_mapped)
        };
        let filesystems = entries(&sys.join("fs/btrfs")).into_iter();
        filesystems
            .map(|filesystem| entries(&filesystem.join("devices")))
            .find(|devices| devices.iter().any(is_source))
            .unwrap_or_default()
    }
}

fn read_table() -> Option<String> {
    let table = fs::read("/proc/self/mountinfo").ok()?;
    Some(String::from_utf8_lossy(&table).into_owned())
}

/// Adds the names of the whole disks below a block device.
fn add_disks(device: &Path, layers_left: usize, names: &mut BTreeSet<String>) {
    let Ok(mut device) = device.canonicalize() else {
        return;
    };
    if device.join("partition").exists() {
        device.pop();
    }
    let lower = entries(&device.join("slaves"));
    if lower.is_empty() || layers_left == 0 {
        names.extend(device.file_name().map(|name| name.display().to_string()));
        return;
    }
    for device in lower {
        add_disks(&device, layers_left - 1, names);
    }
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}
