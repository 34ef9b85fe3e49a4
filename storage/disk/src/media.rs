//! The filesystem as a trait.
//!
//! Everything built on [`crate::datafile`] accesses files only through [`Media`]. [`DiskMedia`] is
//! the filesystem of the operating system. [`SimMedia`] is an in-memory filesystem for tests: it
//! can lose unsynced data, flip bits, run full and fail syncs.
//!
//! Invariants of every implementation:
//! - Written bytes are durable once `sync_data` of the file has succeeded, not before.
//! - A created, renamed or removed name is durable once `sync_dir` of its directory has succeeded.
//! - Reads see all earlier writes of the same process.

mod disk;
pub(crate) mod open_files;
mod sim;

pub use disk::DiskMedia;
pub use sim::{DiskFault, SimMedia};

#[doc(hidden)]
pub use crate::compat::media::*;

use std::io;
use std::path::Path;

/// Offsets, lengths and memory addresses for [`MediaFile::past_cache`] must be multiples of this. The
/// kernel's own pages may be larger.
pub const PAGE_BYTES: usize = 4096;

/// How to open a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    /// Open an existing file for reading.
    Read,
    /// Open an existing file for reading and writing.
    ReadWrite,
    /// Create a file for reading and writing. Fails if it exists.
    CreateNew,
}

/// Identifies a file or directory independently of its name, which can be reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct FileIdentity {
    /// Device number.
    pub device: u64,
    /// Inode number.
    pub inode: u64,
}

/// Disk space of a filesystem.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// Size of the filesystem in bytes.
    pub total_bytes: u64,
    /// Bytes available to this process.
    pub free_bytes: u64,
}

impl Space {
    /// Used for filesystems that do not report their size, such as some network filesystems. Large
    /// enough that nothing is rejected because of it, and small enough that many can be added up.
    /// Writes report when such a filesystem is full.
    pub const UNKNOWN: Self = Self {
        total_bytes: 1 << 50,
        free_bytes: 1 << 50,
    };
}

/// An exclusive lock on a directory, released on drop.
pub trait MediaLock: Send + Sync + std::fmt::Debug {}

/// A filesystem.
pub trait Media: Send + Sync + std::fmt::Debug {
    /// Open a file.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn MediaFile>>;
    /// Create a directory and its parents. They are durable when this returns.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;
    /// Remove a file. Open handles remain usable.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Remove an empty directory.
    fn remove_dir(&self, path: &Path) -> io::Result<()>;
    /// Rename a file, replacing any file with the new name.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// The names in a directory, sorted.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Make created, renamed and removed names in a directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// True if a file or directory exists at this path.
    fn exists(&self, path: &Path) -> bool;
    /// The identity of the file or directory at this path.
    fn identity(&self, path: &Path) -> io::Result<FileIdentity>;
    /// Disk space of the filesystem that contains this path.
    fn space(&self, path: &Path) -> io::Result<Space>;
    /// Lock a file exclusively, creating it if necessary. Fails with `WouldBlock` if it is locked.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn MediaLock>>;
    /// Repair a small file from its spare copy, or bring that copy up to date. Only real disks keep such copies.
    #[doc(hidden)]
    fn check_spare(&self, _path: &Path, _is_usable: &dyn Fn(&[u8]) -> bool) {}
}

/// An open file. Every call takes an explicit offset, so that threads can share a handle.
pub trait MediaFile: Send + Sync + std::fmt::Debug {
    /// Read at an offset. May return fewer bytes than requested, and 0 at the end of the file.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Like [`MediaFile::read_at`], but without waiting for the disk: returns `None` or fewer bytes
    /// if the data is not in memory.
    fn read_cached_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<Option<usize>> {
        let _ = (buffer, offset);
        Ok(None)
    }
    /// Like [`MediaFile::read_exact_at`], but bypasses the page cache if possible. That takes much
    /// less processor time for a long read of data that is not cached. Nothing is read ahead.
    fn read_uncached_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_exact_at(buffer, offset)
    }
    /// Ask the kernel to read these bytes into its cache.
    #[doc(hidden)]
    fn read_ahead(&self, _bytes: std::ops::Range<u64>) {}
    /// Ask the kernel to drop the synced pages of the file from its cache.
    fn drop_cached(&self) {}
    /// Keep the file readable through this handle even if its name is removed. Only the handles of `OpenFiles` need
    /// this.
    fn keep_open(&self) -> io::Result<()> {
        Ok(())
    }
    /// Write all bytes at an offset.
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// A second handle to the same file for direct I/O, which bypasses the page cache. Offset,
    /// length and memory address must be multiples of [`PAGE_BYTES`]; the filesystem may require
    /// more and then fails with `InvalidInput`. Such writes also need a sync to be durable. `None`
    /// if direct I/O is not available.
    fn past_cache(&self) -> Option<Box<dyn MediaFile>> {
        None
    }
    /// Write all parts consecutively, starting at an offset.
    fn write_vectored_at(&self, parts: &[&[u8]], offset: u64) -> io::Result<()>;
    /// Write a range from the page cache to the disk and wait for that. This does not make it
    /// durable: the data may still be in the disk's cache, and the file length may be lost in a
    /// crash. Treat an error like one of [`MediaFile::sync_data`], because a later sync may not
    /// report it again. Does nothing if the filesystem does not support it.
    fn write_out(&self, offset: u64, length: u64) -> io::Result<()> {
        let _ = (offset, length);
        Ok(())
    }
    /// Begin to write all changed pages to the disk, without waiting. The next sync reports errors.
    fn start_write_out(&self) {}
    /// Make the content and length durable.
    fn sync_data(&self) -> io::Result<()>;
    /// Reserve disk space and extend the file with zeros up to `offset + length`.
    fn allocate(&self, offset: u64, length: u64) -> io::Result<()>;
    /// Truncate the file, or extend it with zeros.
    fn truncate(&self, length: u64) -> io::Result<()>;
    /// Length of the file in bytes.
    fn length(&self) -> io::Result<u64>;

    /// Read until the buffer is full. Fails with `UnexpectedEof` if the file ends before that.
    fn read_exact_at(&self, mut buffer: &mut [u8], mut offset: u64) -> io::Result<()> {
        while !buffer.is_empty() {
            match self.read_at(buffer, offset) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(read) => {
                    buffer = buffer.split_at_mut(read).1;
                    offset += read as u64;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// True if the error means that the disk is full or a disk quota is exceeded.
pub fn is_disk_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// True if the error concerns only the part of the disk that was read, such as a bad sector.
pub fn is_unreadable(error: &io::Error) -> bool {
    let errno = error.raw_os_error();
    errno.is_some_and(|errno| [libc::EIO, libc::ENODATA, libc::EILSEQ].contains(&errno))
}
