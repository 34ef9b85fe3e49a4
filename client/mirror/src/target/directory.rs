//! A mirror in a directory, whose disk may be unplugged at any time.
//!
//! Only [`Target::prepare`] creates the directory of the volume, and all other steps fail without it. So nothing is
//! written to the disk below a mount point. No descriptor stays open, so the disk can be unmounted.

use super::{Contents, Creation, ListedFile, READ_BYTES_MAX, Target, Uplink};
use crate::error::MirrorError;
use crate::format::{LISTS_DIR, OBJECTS_DIR, STATES_DIR};
use async_trait::async_trait;
use bytes::Bytes;
use futures::TryStreamExt;
use qsfs_disk::internal::share_space;
use qsfs_proto::clock::millis;
use qsfs_zstor::random::os_random;
use rustix::io::Errno;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

/// The directory of the files that are being written.
const INCOMING_DIR: &str = "incoming";
/// A file there that is not locked counts as abandoned after this time.
const ABANDONED_AFTER: Duration = Duration::from_secs(10);
/// The room that a mirror leaves on the disk of the system.
const SYSTEM_RESERVE_BYTES: u64 = 1 << 30;
/// Where people and desktops mount disks.
const MOUNT_PARENTS: [&str; 3] = ["/mnt", "/media", "/run/media"];
/// A step that takes longer belongs to a disk or a file server that hangs.
const SILENCE_MAX: Duration = Duration::from_secs(600);
/// The errors of a bad sector. ext4 and XFS report damaged structures with the last two.
const DAMAGE: [Errno; 3] = [Errno::IO, Errno::UCLEAN, Errno::BADMSG];

pub(super) struct DirectoryTarget {
    target: PathBuf,
    root: PathBuf,
    uplink: Arc<Uplink>,
}

/// Runs a step that may block on another thread.
async fn on_disk<T: Send + 'static>(
    step: &'static str,
    path: &Path,
    work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> Result<T, MirrorError> {
    let owned = path.to_owned();
    let running = tokio::task::spawn_blocking(move || work(&owned));
    let outcome = match tokio::time::timeout(SILENCE_MAX, running).await {
        Ok(joined) => joined.map_err(io::Error::other).flatten(),
        Err(_) => Err(io::Error::new(
            ErrorKind::TimedOut,
            "the disk does not answer",
        )),
    };
    outcome.map_err(MirrorError::io(step, path))
}

fn sync_parent(path: &Path) -> io::Result<()> {
    match File::open(path.parent().unwrap_or(path))?.sync_all() {
        // Some network filesystems cannot sync a directory.
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::InvalidInput | ErrorKind::Unsupported
            ) =>
        {
            Ok(())
        }
        other => other,
    }
}

/// Creates a directory, but not its parent.
fn create_dir(dir: &Path) -> io::Result<()> {
    match fs::create_dir(dir) {
        Err(_) if dir.is_dir() => Ok(()),
        created => created.and_then(|()| sync_parent(dir)),
    }
}

/// Whether a path, or else the part of it that exists, is in the same filesystem, subvolume or dataset as `other`.
fn has_device_of(path: &Path, other: &Path) -> bool {
    let device = |path: &Path| fs::metadata(path).ok().map(|found| found.dev());
    path.ancestors().find_map(device) == other.ancestors().find_map(device)
}

/// Returns a mount point of `fstab` that `target` lies below, and that is not in the table `mounts`.
pub(super) fn missing_mount(target: &Path, fstab: &str, mounts: &str) -> Option<PathBuf> {
    let points = |table: &str| -> Vec<PathBuf> {
        let lines = table
            .lines()
            .filter(|line| !line.trim_start().starts_with('#'));
        let points = lines.filter_map(|line| line.split_whitespace().nth(1));
        points
            .map(|point| PathBuf::from(point.replace("\\040", " ")))
            .collect()
    };
    let mounted = points(mounts);
    let is_missing = |point: &PathBuf| {
        point.parent().is_some() && target.starts_with(point) && !mounted.contains(point)
    };
    points(fstab).into_iter().find(is_missing)
}

/// Says why a target seems to lack its disk.
fn doubt_about(target: &Path) -> Option<String> {
    if let Some(parent) = target.parent().filter(|parent| !parent.is_dir()) {
        return Some(format!("{} does not exist", parent.display()));
    }
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    if let Some(point) = missing_mount(target, &read("/etc/fstab"), &read("/proc/self/mounts")) {
        return Some(format!("{} is not mounted", point.display()));
    }
    let parent = MOUNT_PARENTS
        .iter()
        .find(|parent| target.starts_with(parent))?;
    // `/run` is in memory, so it is not on the disk of the system.
    let is_on_system = ["/", "/run"]
        .iter()
        .any(|system| share_space(target, Path::new(system)));
    // A subvolume or a dataset of the system disk was made for the mirror, unless it has all mount points.
    let is_bare = [parent, "/"]
        .iter()
        .any(|above| has_device_of(target, Path::new(above)));
    (is_on_system && is_bare).then(|| "no disk is mounted there".to_owned())
}

fn remove_abandoned(incoming: &Path) -> io::Result<()> {
    for entry in fs::read_dir(incoming)?.flatten() {
        let age = entry
            .metadata()
            .and_then(|found| found.modified())
            .map(|time| time.elapsed());
        let is_old = age.is_ok_and(|age| age.is_ok_and(|age| age > ABANDONED_AFTER));
        if is_old && File::open(entry.path()).is_ok_and(|file| file.try_lock().is_ok()) {
            let _ = fs::remove_file(entry.path());
        }
    }
    Ok(())
}

/// Whether a listing may go on after this error. An object that it lacks counts as missing, but the objects of a state
/// that it lacks would be deleted.
fn may_skip(path: &str, error: &io::Error) -> bool {
    let is_skipped = path
        .strip_prefix(OBJECTS_DIR)
        .is_some_and(|rest| !rest.is_empty())
        && Errno::from_io_error(error).is_some_and(|errno| DAMAGE.contains(&errno));
    if is_skipped {
        tracing::warn!(path, %error, "a part of the mirror cannot be listed");
    }
    is_skipped
}

/// Returns the files and the directories in a directory, each with its name after `prefix`.
fn read_dir(dir: &Path, prefix: &str) -> io::Result<(Vec<ListedFile>, Vec<String>)> {
    let mut files = Vec::new();
    let mut dirs = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let path = format!("{prefix}/{}", entry.file_name().to_string_lossy());
        match entry.metadata() {
            Ok(found) if found.is_dir() => dirs.push(path),
            Ok(found) => files.push(ListedFile {
                path,
                bytes: found.len(),
                stored_ms: found
                    .modified()?
                    .duration_since(UNIX_EPOCH)
                    .map_or(0, millis),
            }),
            // Another copier has just deleted it.
            Err(error) if error.kind() == ErrorKind::NotFound || may_skip(&path, &error) => {}
            Err(error) => return Err(error),
        }
    }
    Ok((files, dirs))
}

/// Removes an unfinished file when its upload fails or is cancelled.
struct IncomingFile(PathBuf);

impl Drop for IncomingFile {
    fn drop(&mut self) {
        let path = std::mem::take(&mut self.0);
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn_blocking(move || fs::remove_file(path));
        }
    }
}

impl DirectoryTarget {
    pub(super) fn new(target: PathBuf, name: &str, uplink: Arc<Uplink>) -> Self {
        Self {
            root: target.join(name),
            target,
            uplink,
        }
    }

    async fn write(&self, path: &str, mut contents: Contents<'_>) -> Result<(), MirrorError> {
        let incoming = IncomingFile(
            self.root
                .join(format!("{INCOMING_DIR}/{:016x}", os_random::<u64>())),
        );
        let file = on_disk("create", &incoming.0, |path| File::create_new(path)).await?;
        // On a filesystem without locks, no file counts as abandoned.
        let _ = file.try_lock();
        let file = Arc::new(file);
        while let Some(part) = contents.try_next().await? {
            self.uplink.admit(part.len() as u64).await;
            let file = Arc::clone(&file);
            on_disk("write", &incoming.0, move |_| (&*file).write_all(&part)).await?;
        }
        let from = incoming.0.clone();
        on_disk("write", &self.root.join(path), move |path| {
            file.sync_all()?;
            create_dir(path.parent().unwrap_or(path))?;
            fs::rename(from, path)?;
            sync_parent(path)
        })
        .await
    }

    async fn check_room(&self, bytes: u64) -> Result<(), MirrorError> {
        let is_short = on_disk("write to", &self.root, move |root| {
            let found = rustix::fs::statvfs(root)?;
            let free_bytes = found.f_bavail.saturating_mul(found.f_frsize);
            Ok(free_bytes < bytes.saturating_add(SYSTEM_RESERVE_BYTES)
                && share_space(root, Path::new("/")))
        });
        match is_short.await? {
            true => Err(MirrorError::SystemDiskFull(self.target.clone())),
            false => Ok(()),
        }
    }
}

#[async_trait]
impl Target for DirectoryTarget {
    async fn is_plugged_in(&self) -> Option<bool> {
        Some(
            on_disk("find", &self.root, |root| Ok(root.is_dir()))
                .await
                .unwrap_or(false),
        )
    }

    async fn prepare(&self, creation: Creation) -> Result<(), MirrorError> {
        if !on_disk("find", &self.root, |root| root.try_exists()).await? {
            let doubt = match creation {
                Creation::Never => Some("it had one before".to_owned()),
                Creation::IfMounted => {
                    on_disk("find", &self.target, |target| Ok(doubt_about(target))).await?
                }
                Creation::Always => None,
            };
            if let Some(reason) = doubt {
                let path = self.target.clone();
                return Err(MirrorError::Unplugged { path, reason });
            }
            on_disk("create", &self.target, |target| {
                fs::create_dir_all(target).and_then(|()| sync_parent(target))
            })
            .await?;
            on_disk("create", &self.root, create_dir).await?;
        }
        for dir in [STATES_DIR, LISTS_DIR, OBJECTS_DIR, INCOMING_DIR] {
            on_disk("create", &self.root.join(dir), create_dir).await?;
        }
        on_disk("list", &self.root.join(INCOMING_DIR), remove_abandoned).await
    }

    async fn list(
        &self,
        dir: &str,
        visit: &mut (dyn FnMut(ListedFile) + Send),
    ) -> Result<(), MirrorError> {
        let mut waiting = vec![dir.to_owned()];
        while let Some(next) = waiting.pop() {
            let is_top = next == dir;
            let path = self.root.join(&next);
            let list = move |path: &Path| match read_dir(path, &next) {
                Err(error) if may_skip(&next, &error) => Ok((Vec::new(), Vec::new())),
                listed => listed,
            };
            let (files, dirs) = on_disk("list", &path, list).await?;
            for file in files {
                visit(file);
            }
            if is_top {
                waiting.extend(dirs);
            }
        }
        Ok(())
    }

    async fn get(&self, path: &str, range: Option<Range<u64>>) -> Result<Bytes, MirrorError> {
        let range = range.unwrap_or(0..READ_BYTES_MAX);
        let read = on_disk("read", &self.root.join(path), move |path| {
            let mut file = File::open(path)?;
            // Every reader begins with the header. Cached pages would hide what the disk has stored wrongly.
            if range.start == 0 {
                let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
            }
            let wanted = range
                .end
                .min(file.metadata()?.len())
                .saturating_sub(range.start);
            let mut bytes = Vec::with_capacity(usize::try_from(wanted).unwrap_or(0));
            file.seek(SeekFrom::Start(range.start))?;
            file.take(wanted).read_to_end(&mut bytes)?;
            Ok(bytes)
        })
        .await;
        let errno = match &read {
            Err(MirrorError::Io { source, .. }) => Errno::from_io_error(source),
            _ => None,
        };
        // These errors concern one file only as long as the disk is there.
        match errno {
            Some(Errno::NOENT | Errno::NOTDIR | Errno::ISDIR)
                if self.is_plugged_in().await == Some(true) =>
            {
                Err(MirrorError::Missing(path.to_owned()))
            }
            Some(errno) if DAMAGE.contains(&errno) && self.is_plugged_in().await == Some(true) => {
                Err(MirrorError::Damaged(path.to_owned()))
            }
            _ => read.map(Bytes::from),
        }
    }

    async fn put(&self, path: &str, bytes: u64, contents: Contents<'_>) -> Result<(), MirrorError> {
        // Without marks, nothing could be deleted.
        if !path.starts_with(STATES_DIR) {
            self.check_room(bytes).await?;
        }
        match self.write(path, contents).await {
            Err(MirrorError::Io { source, .. })
                if matches!(
                    source.kind(),
                    ErrorKind::StorageFull | ErrorKind::QuotaExceeded
                ) =>
            {
                Err(MirrorError::Full(self.target.clone()))
            }
            written => written,
        }
    }

    async fn delete(&self, path: &str) -> Result<(), MirrorError> {
        on_disk(
            "delete",
            &self.root.join(path),
            |path| match fs::remove_file(path) {
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
                removed => removed.and_then(|()| sync_parent(path)),
            },
        )
        .await
    }
}
