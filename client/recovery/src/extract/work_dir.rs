//! The directory `.qsfs-extract` in the target, which only this user can read:
//!
//! ```text
//! scratch/    the index, the namespace and the plan; every run builds them anew
//! parts/INO   files that are being written
//! position    how far the parts are durable
//! new-target  an empty file if an extraction has created the target, which then gets the attributes of the root
//! ```

use crate::disks::DiskError;
use qsfs_disk::atomic_file::{self, FileMode};
use qsfs_fs::namespace::Ino;
use qsfs_zstor::id::DatafileId;
use serde::{Deserialize, Serialize};
use std::collections::HashSet;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

pub(super) const WORK_DIR: &str = ".qsfs-extract";
const POSITION: &str = "position";
const NEW_TARGET: &str = "new-target";

/// A place in the order of the data: a datafile, and an offset in it.
pub(super) type DataPosition = (DatafileId, u64);

/// The target of an extraction, with its locked work directory.
#[derive(Debug)]
pub struct ExtractDir {
    target: PathBuf,
    work: PathBuf,
    lock: File,
}

fn remove_tree(dir: &Path) -> Result<(), DiskError> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(DiskError::io("remove", dir)(error))
        }
        _ => Ok(()),
    }
}

fn create_private(dir: &Path) -> Result<(), DiskError> {
    match DirBuilder::new().mode(0o700).create(dir) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => {
            Err(DiskError::io("create", dir)(error))
        }
        _ => Ok(()),
    }
}

impl ExtractDir {
    /// Creates the target and its work directory, as far as they do not exist.
    pub fn open(target: &Path) -> Result<Self, DiskError> {
        let is_new = !target.exists();
        fs::create_dir_all(target).map_err(DiskError::io("create", target))?;
        let target = target
            .canonicalize()
            .map_err(DiskError::io("find", target))?;
        let work = target.join(WORK_DIR);
        create_private(&work)?;
        let lock = open_own(&work, &target).map_err(DiskError::io("use", &work))?;
        // A filesystem without locks must not stand between a user and their files.
        if matches!(lock.try_lock(), Err(TryLockError::WouldBlock)) {
            return Err(DiskError::Busy(target));
        }
        // Files would otherwise inherit an ACL from the target.
        let _ = rustix::fs::fremovexattr(&lock, "system.posix_acl_default");
        let dir = Self { target, work, lock };
        if is_new {
            let mark = dir.work.join(NEW_TARGET);
            File::create(&mark).map_err(DiskError::io("create", &mark))?;
        }
        remove_tree(&dir.scratch())?;
        create_private(&dir.scratch())?;
        Ok(dir)
    }

    /// Returns the absolute path of the target.
    pub fn target(&self) -> &Path {
        &self.target
    }

    /// Returns an empty private directory for temporary files.
    pub fn scratch(&self) -> PathBuf {
        self.work.join("scratch")
    }

    pub(super) fn is_new_target(&self) -> bool {
        self.work.join(NEW_TARGET).exists()
    }

    /// Removes the work directory with all saved progress.
    pub(super) fn remove(self) -> Result<(), DiskError> {
        remove_tree(&self.work)
    }
}

impl Drop for ExtractDir {
    /// Removes the decrypted names. An attempt that has written nothing leaves nothing.
    fn drop(&mut self) {
        let _ = remove_tree(&self.scratch());
        if !self.work.join("parts").exists() {
            let is_new = self.is_new_target();
            let _ = remove_tree(&self.work);
            if is_new {
                let _ = fs::remove_dir(&self.target);
            }
        }
        let _ = self.lock.unlock();
    }
}

/// Opens the work directory, unless it is a symlink or another user has put it there. On filesystems without owners,
/// all files have the owner of the target.
fn open_own(work: &Path, target: &Path) -> io::Result<File> {
    let dir = File::options()
        .read(true)
        .custom_flags(libc::O_DIRECTORY | libc::O_NOFOLLOW)
        .open(work)?;
    let owners = [nix::unistd::geteuid().as_raw(), target.metadata()?.uid()];
    match owners.contains(&dir.metadata()?.uid()) {
        true => Ok(dir),
        false => Err(io::Error::other("it belongs to another user; remove it")),
    }
}

/// The content of the file `position`.
#[derive(Debug, Default, Serialize, Deserialize)]
struct SavedPosition {
    /// Identifies the state and the paths. The parts of another job are of no use.
    job: Vec<u8>,
    /// The parts have all their bytes from before this position, except the parts in `incomplete`.
    position: DataPosition,
    incomplete: Vec<Ino>,
}

/// The files that are being written.
pub(super) struct Parts {
    work: PathBuf,
    dir: PathBuf,
    saved: SavedPosition,
    /// The parts that an earlier run has begun.
    begun: HashSet<Ino>,
}

impl Parts {
    /// Keeps the parts of the same job that can be continued, and removes all others.
    pub(super) fn open(dir: &ExtractDir, job: Vec<u8>) -> Result<Self, DiskError> {
        let saved = fs::read(dir.work.join(POSITION)).ok();
        let saved = saved.and_then(|bytes| postcard::from_bytes::<SavedPosition>(&bytes).ok());
        let mut parts = Self {
            work: dir.work.clone(),
            dir: dir.work.join("parts"),
            saved: saved.unwrap_or_default(),
            begun: HashSet::new(),
        };
        if parts.saved.job != job {
            remove_tree(&parts.dir)?;
            parts.saved = SavedPosition {
                job,
                ..SavedPosition::default()
            };
        }
        create_private(&parts.dir)?;
        let incomplete: HashSet<_> = parts.saved.incomplete.iter().copied().collect();
        let list_failed = || DiskError::io("list", &parts.dir);
        for entry in fs::read_dir(&parts.dir).map_err(list_failed())? {
            let entry = entry.map_err(list_failed())?;
            let path = entry.path();
            let ino = entry
                .file_name()
                .to_str()
                .and_then(|name| name.parse().ok());
            let is_regular = entry.file_type().is_ok_and(|kind| kind.is_file());
            // A part that was finished has its final permissions, and may be linked to a file in the target.
            let is_usable = |ino: &Ino| {
                is_regular
                    && !incomplete.contains(ino)
                    && entry.metadata().is_ok_and(|found| found.nlink() == 1)
                    && rustix::fs::access(&path, rustix::fs::Access::WRITE_OK).is_ok()
            };
            match ino.map(Ino).filter(is_usable) {
                Some(ino) => drop(parts.begun.insert(ino)),
                None => fs::remove_file(&path).map_err(DiskError::io("remove", &path))?,
            }
        }
        Ok(parts)
    }

    pub(super) fn path(&self, ino: Ino) -> PathBuf {
        self.dir.join(ino.0.to_string())
    }

    /// Whether an earlier run has written the bytes at this position to the part of a file.
    pub(super) fn has(&self, ino: Ino, position: DataPosition) -> bool {
        position < self.saved.position && self.begun.contains(&ino)
    }

    /// Makes everything in the target durable.
    pub(super) fn sync(&self) -> Result<(), DiskError> {
        let dir = File::open(&self.work);
        dir.and_then(|dir| Ok(rustix::fs::syncfs(dir)?))
            .map_err(DiskError::io("sync the filesystem of", &self.work))
    }

    /// Records that the parts have all their bytes from before `position`, except those in `incomplete`. They must
    /// have been synced.
    pub(super) fn save(
        &mut self,
        position: DataPosition,
        incomplete: Vec<Ino>,
    ) -> Result<(), DiskError> {
        self.saved.position = position;
        self.saved.incomplete = incomplete;
        let path = self.work.join(POSITION);
        let bytes = postcard::to_stdvec(&self.saved).expect("plain data always encodes");
        let replaced = atomic_file::replace(&path, &bytes, FileMode::Private);
        replaced.map_err(|error| DiskError::io("write", &path)(error.source))
    }

    /// Records that a run begins at this position. A part that it begins anew lacks the bytes from there on.
    pub(super) fn begin_at(&mut self, first: DataPosition) -> Result<(), DiskError> {
        self.sync()?;
        self.save(first.min(self.saved.position), Vec::new())
    }
}
