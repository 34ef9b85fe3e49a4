//! File workloads that run in any directory. `qsfs bench` and `just bench` both use them.
//!
//! Contents and paths are prepared before the clock starts, so that a result does not depend on how this code was
//! compiled. Contents are random, so that compression does not flatter a link.

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Size of a small file, and of a small read or write.
pub(crate) const PAGE_BYTES: usize = 4096;
const BLOCK_BYTES: usize = 1 << 20;

/// Is asked after each step of a workload, and ends the workload by returning true.
pub(crate) type Stop<'a> = &'a dyn Fn() -> bool;

/// How many bytes or operations were done in which time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TimedWork {
    pub(crate) amount: u64,
    pub(crate) time: Duration,
}

impl TimedWork {
    pub(crate) fn since(began: Instant, amount: u64) -> Self {
        Self {
            amount,
            time: began.elapsed(),
        }
    }

    pub(crate) fn per_second(self) -> f64 {
        self.amount as f64 / self.time.as_secs_f64()
    }
}

pub(crate) fn random_bytes(count: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; count];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(bytes)
}

/// Times up to `count` steps. Each step gets its number.
pub(crate) fn repeat(
    count: usize,
    stop: Stop<'_>,
    mut step: impl FnMut(usize) -> io::Result<()>,
) -> io::Result<TimedWork> {
    let began = Instant::now();
    let mut done = 0;
    while done < count && (done == 0 || !stop()) {
        step(done)?;
        done += 1;
    }
    Ok(TimedWork::since(began, done as u64))
}

/// Writes a new file in blocks of 1 MiB, with an `fsync` at the end. The block is repeated, which compression cannot
/// use because no chunk is larger.
pub(crate) fn write_large(path: &Path, bytes: u64, stop: Stop<'_>) -> io::Result<TimedWork> {
    let block = random_bytes(BLOCK_BYTES)?;
    let mut file = File::create_new(path)?;
    let began = Instant::now();
    let mut done = 0;
    while done < bytes && (done == 0 || !stop()) {
        let length =
            usize::try_from(bytes - done).map_or(BLOCK_BYTES, |left| left.min(BLOCK_BYTES));
        file.write_all(&block[..length])?;
        done += length as u64;
    }
    file.sync_all()?;
    Ok(TimedWork::since(began, done))
}

/// Reads a file in blocks of 1 MiB.
pub(crate) fn read_large(path: &Path, stop: Stop<'_>) -> io::Result<TimedWork> {
    let mut block = vec![1; BLOCK_BYTES];
    let mut file = File::open(path)?;
    let began = Instant::now();
    let mut done = 0;
    loop {
        let length = file.read(&mut block)?;
        done += length as u64;
        if length == 0 || stop() {
            return Ok(TimedWork::since(began, done));
        }
    }
}

/// Creates, writes and closes files of 4 KiB.
pub(crate) fn create_small(paths: &[PathBuf], stop: Stop<'_>) -> io::Result<TimedWork> {
    let contents = random_bytes(paths.len() * PAGE_BYTES)?;
    let pages: Vec<_> = contents.chunks(PAGE_BYTES).collect();
    repeat(paths.len(), stop, |index| {
        fs::write(&paths[index], pages[index])
    })
}

/// Appends 4 KiB to a new file and calls `fsync`, up to `count` times.
pub(crate) fn append_and_sync(path: &Path, count: usize, stop: Stop<'_>) -> io::Result<TimedWork> {
    let contents = random_bytes(count * PAGE_BYTES)?;
    let mut file = File::create_new(path)?;
    repeat(count, stop, |index| {
        file.write_all(&contents[index * PAGE_BYTES..][..PAGE_BYTES])?;
        file.sync_all()
    })
}

/// Drops the clean pages of a file from the page cache.
pub(crate) fn drop_pages(path: &Path) -> io::Result<()> {
    Ok(posix_fadvise(
        File::open(path)?,
        0,
        0,
        PosixFadviseAdvice::POSIX_FADV_DONTNEED,
    )?)
}
