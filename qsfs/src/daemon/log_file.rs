//! Reopens the log file after log rotation, and limits its size if nothing rotates it.
//!
//! A daemon logs to standard error. If that is a regular file, its path is recorded at startup. Log rotation
//! renames the file and sends SIGHUP; the daemon then continues in a new file at the old path.

use nix::sys::stat::{FileStat, fstat};
use nix::unistd::{dup2_stderr, dup2_stdout};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Log file of a mount in the background, in its state directory. No other program rotates it.
const MOUNT_LOG: &str = "mount.log";
/// Size at which the log file is renamed to `mount.log.1`, replacing an older one.
const MOUNT_LOG_BYTES_MAX: u64 = 16 << 20;

static LOG: Mutex<Option<LogFile>> = Mutex::new(None);

#[derive(Debug)]
struct LogFile {
    path: PathBuf,
    /// Size of the file, as far as this process knows.
    bytes: u64,
    bytes_max: Option<u64>,
}

fn log() -> MutexGuard<'static, Option<LogFile>> {
    LOG.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Records the path of standard error if it is a file. Must be called at startup, before the file can be
/// renamed.
pub(super) fn find() {
    let found = fs::read_link("/proc/self/fd/2").ok().and_then(|path| {
        let stat = fstat(io::stderr()).ok()?;
        let file = fs::metadata(&path).ok()?;
        let bytes_max = path.ends_with(MOUNT_LOG).then_some(MOUNT_LOG_BYTES_MAX);
        (file.is_file() && is_same(&file, &stat)).then_some(LogFile {
            path,
            bytes: file.len(),
            bytes_max,
        })
    });
    *log() = found;
}

/// Reopens the log file. Does nothing if standard error is not a file.
pub(crate) fn reopen() {
    let outcome = log().as_mut().map(LogFile::reopen);
    match outcome {
        Some(Ok(())) => tracing::info!("reopened the log file"),
        Some(Err(error)) => {
            tracing::error!(%error, "cannot reopen the log file; logging continues in the old one")
        }
        None => {}
    }
}

fn is_same(file: &fs::Metadata, stat: &FileStat) -> bool {
    (file.dev(), file.ino()) == (stat.st_dev, stat.st_ino)
}

fn redirect(path: &Path) -> io::Result<()> {
    let file = File::options().create(true).append(true).open(path)?;
    // With `>> log 2>&1`, standard output must be redirected too, or it keeps the old file open.
    let out = fstat(io::stdout())?;
    let err = fstat(io::stderr())?;
    if (out.st_dev, out.st_ino) == (err.st_dev, err.st_ino) {
        dup2_stdout(&file)?;
    }
    dup2_stderr(&file)?;
    Ok(())
}

impl LogFile {
    fn reopen(&mut self) -> io::Result<()> {
        redirect(&self.path)?;
        self.bytes = fs::metadata(&self.path)?.len();
        Ok(())
    }

    /// Starts a new file if `more` bytes would exceed the size limit. If that fails, the next attempt is made when the
    /// file has grown by the limit again.
    fn rotate_before(&mut self, more: u64) {
        self.bytes += more;
        if self.bytes_max.is_none_or(|most| self.bytes <= most) {
            return;
        }
        self.bytes = more;
        let replaced = match (fs::metadata(&self.path), fstat(io::stderr())) {
            (Ok(file), Ok(stat)) => !is_same(&file, &stat),
            _ => true,
        };
        let mut old = self.path.clone().into_os_string();
        old.push(".1");
        // If another program has renamed the file, do not rename it again.
        if replaced || fs::rename(&self.path, old).is_ok() {
            let _ = redirect(&self.path);
        }
    }
}

/// Writer for tracing. Never returns an error, because tracing would panic: a closed terminal or a full disk
/// must not stop a daemon.
#[derive(Debug, Clone, Copy)]
pub(super) struct LogWriter;

impl Write for LogWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if let Some(file) = log().as_mut() {
            file.rotate_before(bytes.len() as u64);
        }
        let _ = io::stderr().lock().write_all(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
