//! Writes back what only the kernel has. Data stored through shared mappings, or written to a mount with the option
//! `writeback`, stays in the page cache until the kernel writes it to the mount.
//!
//! `syncfs` is not enough: for a FUSE filesystem it starts the writeback but does not wait for it (Linux 6.18
//! returns before the first page is written). `fsync` waits, but only for one file, so it is called for every
//! such file. Files that were unmapped and closed earlier are already written, or being written.
//!
//! This must run outside of the mount process: a process that waits for its own filesystem cannot even be
//! killed.

use crate::mount_users::{Device, Mapping, mapped_files, written_files};
use anyhow::{Context as _, bail};
use qsfs_fuse_client::fuse::MoreMountFlags;
use qsfs_volume::control::{Client, MountLocation, requests};
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};

/// Maximum wait of any command. The mount has the same limit.
const WAIT_MAX: Duration = Duration::from_secs(24 * 3600);
/// Without a timeout, a command gives up after this long without progress. The mount does the same.
const NO_PROGRESS_MAX: Duration = Duration::from_secs(600);
/// Time limit for the mount to say whether its push moves.
const REPORT_WAIT_MAX: Duration = Duration::from_secs(10);
const NO_ANSWER: &str = "the thread ended without an answer";

/// How long a command waits for a mount.
#[derive(Debug, Clone, Copy)]
pub struct CommandDeadline {
    pub at: Instant,
    /// Whether the deadline holds even if the push moves bytes.
    is_total: bool,
}

impl CommandDeadline {
    /// A timeout limits the whole command. Without one, only the time without progress is limited.
    pub fn new(timeout: Option<Duration>) -> Self {
        Self {
            at: Instant::now() + timeout.unwrap_or(NO_PROGRESS_MAX).min(WAIT_MAX),
            is_total: timeout.is_some(),
        }
    }

    /// The timeout for a request to the mount.
    pub fn timeout_ms(self) -> Option<u64> {
        let left = self.at.saturating_duration_since(Instant::now());
        self.is_total.then(|| qsfs_proto::clock::millis(left))
    }
}

/// Writes back all cached data of the mount, until the deadline.
pub async fn write_back(found: &MountLocation, deadline: CommandDeadline) -> anyhow::Result<()> {
    let client = Client::new(found.socket.clone());
    // Check first that the mount answers: a process that waits for pages of a hanging mount cannot be
    // interrupted.
    let report = timeout_at(deadline.at, client.call(requests::Report)).await;
    let report = report.map_err(|_| timeout_error(&found.root))??;
    if report.shared.is_none() && (report.read_only || report.fenced_by.is_some()) {
        // The mount accepts no writes; the following request reports that.
        return Ok(());
    }
    let root = found.root.clone();
    let mut written = start_thread(move || write_all(&root))?;
    let mut until = deadline.at;
    loop {
        match timeout_at(until, &mut written).await {
            Ok(outcome) => return outcome.context(NO_ANSWER)?,
            // Keep waiting while the push moves, because the mount accepts the pages only as fast as it pushes them.
            Err(_) if !deadline.is_total && push_moves(&client).await => until += NO_PROGRESS_MAX,
            Err(_) => return Err(timeout_error(&found.root)),
        }
    }
}

async fn push_moves(client: &Client) -> bool {
    let answer = timeout(REPORT_WAIT_MAX, client.call(requests::Report)).await;
    matches!(answer, Ok(Ok(report)) if report.backlog.moving)
}

/// Runs a call that blocks in the kernel while the mount does not answer. The call is abandoned at the
/// deadline.
pub async fn run_until<T: Send + 'static>(
    root: &Path,
    deadline: Instant,
    call: impl FnOnce() -> T + Send + 'static,
) -> anyhow::Result<T> {
    let outcome = timeout_at(deadline, start_thread(call)?).await;
    outcome.map_err(|_| timeout_error(root))?.context(NO_ANSWER)
}

fn start_thread<T: Send + 'static>(
    call: impl FnOnce() -> T + Send + 'static,
) -> anyhow::Result<oneshot::Receiver<T>> {
    let (done, is_done) = oneshot::channel();
    // Use a plain thread, because the runtime would wait for its own blocking threads at exit.
    std::thread::Builder::new()
        .name("pages".into())
        .spawn(move || done.send(call()).ok())
        .context("starting a thread")?;
    Ok(is_done)
}

fn timeout_error(root: &Path) -> anyhow::Error {
    anyhow::anyhow!(
        "the mount at {} did not answer in time, or did not accept written data: it hangs, or its local disk is slow \
         or full; see `qsfs status` and the log of the mount",
        root.display()
    )
}

/// Returns those of the options `writeback` and `noopen` that the mount at `root` has.
pub fn cache_options(root: &Path) -> Vec<String> {
    let mut value = [0; 64];
    // Mounts that cannot have these options do not know the attribute.
    let bytes =
        rustix::fs::getxattr(root, MoreMountFlags::CACHE_OPTIONS_XATTR, &mut value).unwrap_or(0);
    String::from_utf8_lossy(&value[..bytes])
        .split(',')
        .map(str::to_owned)
        .collect()
}

fn write_all(root: &Path) -> anyhow::Result<()> {
    let dir = File::open(root).with_context(|| format!("opening {}", root.display()))?;
    nix::unistd::syncfs(&dir)
        .with_context(|| format!("writing back the cached pages of {}", root.display()))?;
    let device = Device::of(root)
        .with_context(|| format!("reading the device number of {}", root.display()))?;
    for mappings in mapped_files(device).values() {
        write_file(mappings)?;
    }
    if cache_options(root)
        .iter()
        .any(|option| option == "writeback")
    {
        written_files(device).try_for_each(|link| write_open_file(&link))?;
    }
    Ok(())
}

/// Writes back the file behind a link in `/proc/PID/fd`.
fn write_open_file(link: &Path) -> anyhow::Result<()> {
    // The program may have closed the file meanwhile, and the number may now be that of a pipe or a socket.
    let opened = File::options()
        .read(true)
        .custom_flags(nix::libc::O_NONBLOCK)
        .open(link);
    match opened.and_then(|file| file.sync_all()) {
        Err(error) if error.kind() != ErrorKind::NotFound && link.is_file() => {
            let path = link.read_link().unwrap_or_else(|_| link.to_owned());
            Err(error).with_context(|| format!("writing back the open file {}", path.display()))
        }
        _ => Ok(()),
    }
}

/// Writes back one file, through the first of its mappings that can be opened.
fn write_file(mappings: &[Mapping]) -> anyhow::Result<()> {
    for mapping in mappings {
        // Only privileged processes may open the link; others open the file by name.
        let opened = File::open(&mapping.link).or_else(|_| File::open(&mapping.path));
        let error = match opened {
            Ok(file) => {
                return file.sync_all().with_context(|| {
                    format!("writing back the mapped file {}", mapping.path.display())
                });
            }
            Err(error) => error,
        };
        // A file that was unmapped meanwhile has been written back. A deleted file needs no sync.
        let is_gone = std::fs::symlink_metadata(&mapping.link)
            .is_err_and(|error| error.kind() == ErrorKind::NotFound);
        let is_removed = mapping
            .path
            .as_os_str()
            .to_string_lossy()
            .ends_with(" (deleted)");
        if !is_gone && !is_removed {
            bail!(
                "{} is mapped by a program and cannot be opened to sync it: {error}; run this command as root",
                mapping.path.display()
            );
        }
    }
    Ok(())
}
