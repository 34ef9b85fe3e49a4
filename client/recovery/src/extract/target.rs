//! The directory that gets the files. Every access goes through descriptors of directories that were opened one name
//! at a time, so no symlink is followed, and no path is too long.

use super::work_dir::ExtractDir;
use crate::disks::DiskError;
use crate::local_file::{LocalFile, is_same, mtime_error_ns};
use qsfs_fs::namespace::{Attributes, Time};
use rustix::fs::{AtFlags, FsWord, Mode, OFlags, Stat};
use rustix::io::Errno;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

const DIRECTORY: OFlags = OFlags::DIRECTORY
    .union(OFlags::NOFOLLOW)
    .union(OFlags::CLOEXEC);
/// Two files are compared in blocks of this size.
const COMPARED_BYTES: usize = 256 << 10;
/// The type that `statfs` gives for every FUSE filesystem.
const FUSE_TYPE: FsWord = 0x6573_5546;

/// What the target has at the place of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Existing {
    Nothing,
    /// An earlier extraction wrote the file.
    Same,
    Other,
}

pub(super) struct Target {
    root: OwnedFd,
    /// The directory that was used last. The next file is usually in it too.
    last: Option<(PathBuf, OwnedFd)>,
    /// The most by which the filesystem rounds times. That is two seconds on FAT.
    rounding_ns: u128,
    /// Whether the target may be a part of a damaged volume, whose files keep their size and time.
    may_be_damaged: bool,
}

/// Splits a path of the target into its directory and its name.
pub(super) fn split(path: &Path) -> (&Path, &OsStr) {
    let dir = path.parent().unwrap_or(Path::new(""));
    (dir, path.file_name().unwrap_or_default())
}

/// Whether a file begins with the bytes of the file at `other`.
fn begins_with(mut file: File, other: &Path) -> io::Result<bool> {
    let mut found = vec![0; COMPARED_BYTES];
    let mut other = BufReader::with_capacity(COMPARED_BYTES, File::open(other)?);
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
    pub(super) fn open(dir: &ExtractDir) -> Result<Self, DiskError> {
        let root = rustix::fs::open(dir.target(), DIRECTORY, Mode::empty());
        let probe = dir.scratch().join("time");
        let file = File::create(&probe).map_err(DiskError::io("create", &probe))?;
        let time = Time {
            seconds: 1_700_000_001,
            nanos: 999_999_999,
        };
        let set = LocalFile::Open(file.as_fd()).set_times(time, time);
        let kept = set.and_then(|()| rustix::fs::fstat(&file));
        let is_fuse = rustix::fs::fstatfs(&file).is_ok_and(|found| found.f_type == FUSE_TYPE);
        Ok(Self {
            may_be_damaged: is_fuse && !dir.is_new_target(),
            root: root.map_err(DiskError::io("open", dir.target()))?,
            last: None,
            rounding_ns: kept.map_or(0, |kept| mtime_error_ns(&kept, time).min(2_000_000_000)),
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
        Ok(match self.stat(path)? {
            None => Existing::Nothing,
            Some(found) if is_same(&found, file, self.rounding_ns) => Existing::Same,
            Some(_) => Existing::Other,
        })
    }

    /// Whether reading an existing file gives an I/O error. It is tried only where damage is the likely reason for the
    /// extraction, because a continued extraction would otherwise read all finished files again.
    pub(super) fn is_unreadable(&mut self, path: &Path, file: &Attributes) -> bool {
        self.may_be_damaged
            && file.kind() == libc::S_IFREG
            && self.open_file(path).is_ok_and(|mut found| {
                let read = io::copy(&mut found, &mut io::sink());
                read.is_err_and(|error| error.raw_os_error() == Some(libc::EIO))
            })
    }

    /// Whether `path` is a regular file with the size and time of `file`, and with the bytes of `part`.
    pub(super) fn has_copy_of(&mut self, path: &Path, file: &Attributes, part: &Path) -> bool {
        file.kind() == libc::S_IFREG
            && self.existing(path, file) == Ok(Existing::Same)
            && self
                .open_file(path)
                .is_ok_and(|found| begins_with(found, part).unwrap_or(false))
    }

    /// Makes a directory that only this user can enter, until it gets its attributes. Returns false if it was there.
    pub(super) fn make_directory(&mut self, path: &Path) -> Result<bool, Errno> {
        let (dir, name) = split(path);
        match rustix::fs::mkdirat(self.directory(dir)?, name, Mode::RWXU) {
            Err(Errno::EXIST) => {}
            made => return made.map(|()| true),
        }
        let found = self.stat(path)?.ok_or(Errno::NOENT)?;
        if found.st_mode & libc::S_IFMT != libc::S_IFDIR {
            return Err(Errno::EXIST);
        }
        // An earlier extraction may have made it read-only. Root needs no permissions, and must not risk a symlink.
        let mode = Mode::from_raw_mode(found.st_mode);
        if !mode.contains(Mode::RWXU) && !nix::unistd::geteuid().is_root() {
            let dir = self.directory(dir)?;
            rustix::fs::chmodat(dir, name, mode | Mode::RWXU, AtFlags::empty())?;
        }
        Ok(false)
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
