//! Ends a run in which a system call on a mount never returns.

use crate::process;
use nix::sys::signal::Signal;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::time::Duration;

/// Longer than all waits of the test.
const STALL_MAX: Duration = Duration::from_secs(300);

/// Kills the processes of the test if it makes no progress. The call that hangs then fails.
pub(super) struct StallWatchdog(SyncSender<()>);

impl StallWatchdog {
    /// Watches the test that has this directory, until the watchdog is dropped.
    pub(super) fn start(base: PathBuf) -> Self {
        let (sender, progress) = mpsc::sync_channel(1);
        std::thread::spawn(move || {
            let mut waits = std::iter::repeat_with(|| progress.recv_timeout(STALL_MAX));
            if waits.find_map(Result::err) == Some(RecvTimeoutError::Timeout) {
                eprintln!("a step has hung for {STALL_MAX:?}, so all processes are killed");
                for (pid, _) in process::all_naming(&base) {
                    process::signal(pid, Signal::SIGKILL);
                }
            }
        });
        Self(sender)
    }

    pub(super) fn note_progress(&self) {
        let _ = self.0.try_send(());
    }
}
