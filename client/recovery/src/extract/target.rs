//! The directory that gets the files. Every access goes through descriptors of directories that were opened one name
//! at a time, so no symlink is followed, and no path is too long.

use super::list_file::LIST_FILE;
use super::probe::TargetFeatures;
use super::work_dir::{ExtractDir, WORK_DIR};
use crate::disks::DiskError;
use crate::local_file::is_same;
use qsfs_fs::namespace::Attributes;
use rustix::fs::{AtFlags, Dir, Mode, OFlags, Stat};
use rustix::io::Errno;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

const DIRECTORY: OFlags = OFlags::DIRECTORY
    .union(OFlags::NOFOLLOW)
    .union(OFlags::CLOEXEC);
/// Two files are compared in blocks of this size.
const COMPARED_BYTES: usize = 256 << 10;
/// The times that FAT and exFAT can hold in every time zone, from 1980 to 2107.
const FAT_SECONDS: Range<i64> = 315_619_200..4_354_732_800;
/// What filesystems and desktops put into the root of a disk.
const SYSTEM_NAMES: [&str; 3] = ["lost+found", "System Volume Information", "$RECYCLE.BIN"];

/// What the target has at the place of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Existing {
    Nothing,
    /// It has the type, the size and the time of the file.
    Same,
    Other,
}

pub(super) struct Target {
    root: OwnedFd,
    /// The directory that was used last. The next file is usually in it too.
    last: Option<(PathBuf, OwnedFd)>,
    pub(super) features: TargetFeatures,
}

/// Splits a path of the target into its directory and its name.
pub(super) fn split(path: &Path) -> (&Path, &OsStr) {
    let dir = path.parent().unwrap_or(Path::new(""));
    (dir, path.file_name().unwrap_or_default())
}

/// Whether this entry of a directory is no file of the owner.
pub(super) fn is_negligible(dir: &Path, name: &[u8]) -> bool {
    let mut names = [WORK_DIR, LIST_FILE].into_iter().chain(SYSTEM_NAMES);
    dir.as_os_str().is_empty() && names.any(|known| known.as_bytes() == name)
}

/// Whether a file begins with the bytes of `other`.
fn begins_with(mut file: File, other: File) -> io::Result<bool> {
    let mut found = vec![0; COMPARED_BYTES];
    let mut other = BufReader::with_capacity(COMPARED_BYTES, other);
    loop {
        let expected = other.fill_buf()?;
        let bytes = expected.len();
        file.read_exact(&mut found[..bytes])?;
        if bytes == 0 || found[..bytes] != *expected {
            return Ok(bytes == 0);
        }
        other.consume(bytes);
    }
}

impl Target {
    pub(super) fn open(dir: &ExtractDir, features: TargetFeatures) -> Result<Self, DiskError> {
        let root = rustix::fs::open(dir.target(), DIRECTORY, Mode::empty());
        Ok(Self {
            root: root.map_err(DiskError::io("open", dir.target()))?,
            last: None,
            features,
        })
    }

    pub(super) fn root(&self) -> BorrowedFd<'_> {
        self.root.as_fd()
    }

    /// Opens a directory. `path` is relative to the target, and has only plain names.
    pub(super) fn directory(&mut self, path: &Path) -> Result<BorrowedFd<'_>, Errno> {
        let last = self.last.take();
        let (known, mut dir) = match last.filter(|(last, _)| path.starts_with(last)) {
            Some((last, dir)) => (last.iter().count(), dir),
            None => (0, rustix::io::fcntl_dupfd_cloexec(&self.root, 0)?),
        };
        for name in path.iter().skip(known) {
            dir = rustix::fs::openat(&dir, name, DIRECTORY, Mode::empty())?;
        }
        Ok(self.last.insert((path.to_owned(), dir)).1.as_fd())
    }

    pub(super) fn stat(&mut self, path: &Path) -> Result<Option<Stat>, Errno> {
        let (dir, name) = split(path);
        match rustix::fs::statat(self.directory(dir)?, name, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => Ok(None),
            found => found.map(Some),
        }
    }

    pub(super) fn existing(&mut self, path: &Path, file: &Attributes) -> Result<Existing, Errno> {
        let rounding_ns =
            match self.features.has_all_times || FAT_SECONDS.contains(&file.mtime.seconds) {
                true => self.features.rounding_ns,
                false => u128::MAX,
            };
        Ok(match self.stat(path)? {
            None => Existing::Nothing,
            Some(found) if is_same(&found, file, rounding_ns) => Existing::Same,
            Some(_) => Existing::Other,
        })
    }

    /// Whether `path` is a regular file with the size and time of `file`, and with the bytes of `other`.
    pub(super) fn has_copy_of(
        &mut self,
        path: &Path,
        file: &Attributes,
        other: io::Result<File>,
    ) -> bool {
        file.kind() == libc::S_IFREG
            && self.existing(path, file) == Ok(Existing::Same)
            && self.open_file(path).is_ok_and(|found| {
                other
                    .and_then(|other| begins_with(found, other))
                    .unwrap_or(false)
            })
    }

    pub(super) fn read_link(&mut self, path: &Path) -> Result<Vec<u8>, Errno> {
        let (dir, name) = split(path);
        Ok(rustix::fs::readlinkat(self.directory(dir)?, name, Vec::new())?.into_bytes())
    }

    /// Lists the names in a directory.
    pub(super) fn entries(
        &mut self,
        path: &Path,
    ) -> Result<impl Iterator<Item = Result<Vec<u8>, Errno>> + use<>, Errno> {
        let names = Dir::read_from(self.directory(path)?)?
            .map(|entry| Ok(entry?.file_name().to_bytes().to_vec()));
        Ok(names.filter(|name| !matches!(name.as_deref(), Ok(b"." | b".."))))
    }

    pub(super) fn is_empty(&mut self, path: &Path) -> bool {
        let entries = self.entries(path);
        entries.is_ok_and(|mut names| {
            names.all(|name| name.is_ok_and(|name| is_negligible(path, &name)))
        })
    }

    /// Whether something has this path, although its directory does not list it.
    pub(super) fn hides(&mut self, path: &Path) -> bool {
        let (dir, name) = split(path);
        let is_listed =
            |found: Result<Vec<u8>, Errno>| found.is_ok_and(|found| found == name.as_bytes());
        matches!(self.stat(path), Ok(Some(_)))
            && self
                .entries(dir)
                .is_ok_and(|mut names| !names.any(is_listed))
    }

    pub(super) fn remove(&mut self, path: &Path) -> Result<(), Errno> {
        let (dir, name) = split(path);
        rustix::fs::unlinkat(self.directory(dir)?, name, AtFlags::empty())
    }

    /// Gives the file at `first` a further name.
    pub(super) fn link(&mut self, first: &Path, further: &Path) -> Result<(), Errno> {
        let (from_dir, from_name) = split(first);
        let from_dir = rustix::io::fcntl_dupfd_cloexec(self.directory(from_dir)?, 0)?;
        let (dir, name) = split(further);
        let dir = self.directory(dir)?;
        rustix::fs::linkat(from_dir, from_name, dir, name, AtFlags::empty())
    }

    pub(super) fn open_file(&mut self, path: &Path) -> Result<File, Errno> {
        let (dir, name) = split(path);
        let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        rustix::fs::openat(self.directory(dir)?, name, flags, Mode::empty()).map(File::from)
    }
}
