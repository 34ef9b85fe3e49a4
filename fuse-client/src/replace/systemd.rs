//! Makes the new process the main process of a systemd service.

use nix::unistd::getppid;
use sd_notify::NotifyState;
use std::time::{Duration, Instant};

/// The longest wait for the end of the command that has started the new process.
const COMMAND_END_MAX: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(2);

/// Whether this process belongs to a service that takes notifications.
pub(super) fn is_service() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// Names the next main process, once that process has become a child of systemd. When systemd stops a service, it does
/// not wait for a main process that had another parent, so the last push would be killed. Blocking.
pub(super) fn set_main_process(pid: i32) -> std::io::Result<()> {
    let own_parent = format!("\nPPid:\t{}\n", getppid());
    let has_other_parent = || {
        std::fs::read_to_string(format!("/proc/{pid}/status"))
            .is_ok_and(|status| !status.contains(&own_parent))
    };
    let begun = Instant::now();
    while is_service() && has_other_parent() && begun.elapsed() < COMMAND_END_MAX {
        std::thread::sleep(LOOK_EVERY);
    }
    sd_notify::notify(&[NotifyState::MainPid(pid.unsigned_abs())])
}
