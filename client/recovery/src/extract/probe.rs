//! Finds out by trying what the filesystem of the target can hold. Its type would not tell, because the options of a
//! mount change that, and FUSE has one type for all.

use crate::disks::DiskError;
use crate::local_file::mtime_error_ns;
use qsfs_fs::internal::LocalFile;
use qsfs_fs::namespace::Time;
use rustix::fs::{CWD, FileType, Mode};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

/// What the filesystem of the target has.
#[derive(Debug, Clone, Copy)]
pub(super) struct TargetFeatures {
    /// The most by which it rounds times. That is two seconds on FAT.
    pub(super) rounding_ns: u128,
    /// Whether it keeps times before 1980.
    pub(super) has_all_times: bool,
    pub(super) has_permissions: bool,
    pub(super) has_symlinks: bool,
    /// Pipes, sockets and devices.
    pub(super) has_special_files: bool,
    pub(super) ignores_case: bool,
}

/// An empty directory on the filesystem of the target.
pub(super) struct ProbeDir(PathBuf);

impl ProbeDir {
    pub(super) fn create(dir: PathBuf) -> Result<Self, DiskError> {
        fs::create_dir(&dir).map_err(DiskError::io("create", &dir))?;
        Ok(Self(dir))
    }

    /// Whether `make` gives the directory an entry with exactly this name. A full disk proves nothing, so it fails.
    fn keeps(
        &self,
        name: &[u8],
        make: impl FnOnce(&Path) -> io::Result<()>,
    ) -> Result<bool, DiskError> {
        let attempt = || {
            let is_made = match make(&self.0.join(OsStr::from_bytes(name))) {
                Err(error)
                    if matches!(
                        error.kind(),
                        ErrorKind::StorageFull | ErrorKind::QuotaExceeded
                    ) =>
                {
                    return Err(error);
                }
                made => made.is_ok(),
            };
            let mut is_listed = false;
            for entry in fs::read_dir(&self.0)?.collect::<io::Result<Vec<_>>>()? {
                is_listed |= entry.file_name().as_bytes() == name;
                fs::remove_file(entry.path())?;
            }
            Ok(is_made && is_listed)
        };
        attempt().map_err(DiskError::io("write to", &self.0))
    }

    /// Whether a file can have this name.
    pub(super) fn keeps_name(&self, name: &[u8]) -> Result<bool, DiskError> {
        self.keeps(name, |path| File::create(path).map(drop))
    }

    pub(super) fn features(&self) -> Result<TargetFeatures, DiskError> {
        let mut found = TargetFeatures {
            rounding_ns: 0,
            has_all_times: true,
            has_permissions: true,
            has_symlinks: self.keeps(b"symlink", |path| symlink("target", path))?,
            // exfat-fuse makes a regular file instead, and the kernel then reports an I/O error.
            has_special_files: self.keeps(b"pipe", |path| {
                Ok(rustix::fs::mknodat(
                    CWD,
                    path,
                    FileType::Fifo,
                    Mode::RUSR,
                    0,
                )?)
            })?,
            ignores_case: false,
        };
        self.keeps(b"file", |path| {
            let file = File::create(path)?;
            let error_ns = |seconds| {
                let time = Time {
                    seconds,
                    nanos: 999_999_999,
                };
                let set = LocalFile::Open(file.as_fd()).set_times(time, time);
                set.and_then(|()| rustix::fs::fstat(&file))
                    .map_or(0, |kept| mtime_error_ns(&kept, time))
            };
            found.rounding_ns = error_ns(1_700_000_001).min(2_000_000_000);
            found.has_all_times = error_ns(1) <= 2_000_000_000;
            let keeps_mode = |mode| {
                let set = rustix::fs::fchmod(&file, Mode::from_raw_mode(mode));
                set.and_then(|()| rustix::fs::fstat(&file))
                    .is_ok_and(|kept| kept.st_mode & 0o777 == mode)
            };
            found.has_permissions = keeps_mode(0o640) && keeps_mode(0o600);
            found.ignores_case = path.with_file_name("FILE").exists();
            Ok(())
        })?;
        Ok(found)
    }
}
