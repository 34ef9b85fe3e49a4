//! What this process tells the cluster and its service manager about itself.

use crate::api::ProcessReport;
use std::sync::{LazyLock, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

/// Time between two reports of a mount that is in use.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// Time between two reports of an agent. From the answer, the agent learns of fenced clients, and that the leader runs.
pub const AGENT_REPORT_INTERVAL: Duration = Duration::from_secs(4);

/// The time for which a noted index of the log counts. A metadata node notes it about every six seconds.
const LOG_INDEX_LIFE: Duration = Duration::from_secs(15);

static LOG_INDEX: Mutex<Option<(Instant, u64)>> = Mutex::new(None);
static OWN: LazyLock<Mutex<ProcessReport>> = LazyLock::new(|| Mutex::new(kernel_facts()));
static VERSION: OnceLock<&'static str> = OnceLock::new();

/// The kernel is asked only once. If BBR is loaded later, the connections that exist by then still lack it.
fn kernel_facts() -> ProcessReport {
    let system = nix::sys::utsname::uname();
    let release = system.map(|system| system.release().to_string_lossy().into_owned());
    ProcessReport {
        kernel: release.unwrap_or_default(),
        lacks_bbr: qsfs_link::internal::lacks_bbr(),
        ..ProcessReport::default()
    }
}

/// Sets the version of the program. Only the first call has an effect. The program adds its commit to the version in
/// this way, because cargo would rebuild a library after each commit if the library knew the commit.
pub fn set_version(version: &'static str) {
    VERSION.get_or_init(|| version);
}

/// The version that this process reports: the one given to [`set_version`], or else the version of the libraries.
pub fn version() -> &'static str {
    VERSION.get().copied().unwrap_or(env!("CARGO_PKG_VERSION"))
}

/// Sets facts that all further reports contain.
pub fn describe(change: impl FnOnce(&mut ProcessReport)) {
    change(&mut OWN.lock().unwrap_or_else(PoisonError::into_inner));
}

/// The part of a report that is the same for all roles.
pub fn report() -> ProcessReport {
    ProcessReport {
        pid: std::process::id(),
        version: version().to_owned(),
        clock_ms: crate::clock::now_ms(),
        repaired_file: qsfs_disk::repair_notes::newest().map(|path| path.display().to_string()),
        memory_error: qsfs_disk::memory_errors::newest(),
        ..OWN.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Notes the commit index that the leader has just told the metadata node of this process.
#[doc(hidden)]
pub fn note_log_index(index: u64) {
    *LOG_INDEX.lock().unwrap_or_else(PoisonError::into_inner) = Some((Instant::now(), index));
}

/// Returns the commit index of the cluster, if this process is a metadata node that is in contact with a majority.
#[doc(hidden)]
pub fn log_index() -> Option<u64> {
    let (at, index) = (*LOG_INDEX.lock().unwrap_or_else(PoisonError::into_inner))?;
    (at.elapsed() < LOG_INDEX_LIFE).then_some(index)
}

/// Tells systemd that the process serves. Does nothing if systemd has not started it.
pub fn notify_ready() {
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        tracing::warn!(%error, "cannot tell systemd that this process is ready");
    }
}

/// Tells systemd that the start makes progress, so that it waits for another half hour. Does nothing if systemd has not
/// started the process.
#[doc(hidden)]
pub fn notify_progress() {
    const PATIENCE_US: u32 = 30 * 60 * 1_000_000;
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::ExtendTimeoutUsec(PATIENCE_US)])
    {
        tracing::debug!(%error, "cannot tell systemd that the start makes progress");
    }
}
