//! The waits of [`qsfs_wait`], with pauses that suit checks of other processes.

use crate::binary::CommandOutput;
use std::fmt::Display;
use std::time::Duration;

/// Interval at which the condition is checked at first.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A long wait checks less often, because most checks start a process: it pauses for this part of the time so far.
const PAUSE_DIVISOR: u32 = 20;

/// The longest pause of a long wait.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Deadline of [`wait_for`]: far above what any condition needs, so that a slow machine does not fail a test.
pub const PATIENCE: Duration = qsfs_wait::PATIENCE;

/// Calls `look` until it returns `Ok`. Panics with its last error after [`PATIENCE`].
#[track_caller]
pub fn wait_for<T, E: Display>(what: &str, look: impl FnMut() -> Result<T, E>) -> T {
    wait_within(PATIENCE, what, look)
}

/// Calls `look` until it returns `Ok`. Panics with its last error after `patience`.
#[track_caller]
pub fn wait_within<T, E: Display>(
    patience: Duration,
    what: &str,
    look: impl FnMut() -> Result<T, E>,
) -> T {
    let pause = |waited: Duration| (waited / PAUSE_DIVISOR).clamp(POLL_INTERVAL, PAUSE_MAX);
    qsfs_wait::block_within(patience, pause, what, look)
}

/// Repeats a command until it succeeds, and returns its output. Panics with its last output after [`PATIENCE`].
#[track_caller]
pub fn wait_for_success(what: &str, mut run: impl FnMut() -> CommandOutput) -> CommandOutput {
    wait_for(what, || match run() {
        output if output.code == 0 => Ok(output),
        output => Err(output.stdout + &output.stderr),
    })
}

/// Calls `look` at every `interval` until it returns `Ok`. Returns its last error after `patience`.
pub fn poll<T, E>(
    patience: Duration,
    interval: Duration,
    look: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    qsfs_wait::poll(patience, |_| interval, look)
}

/// Converts a condition to a result for [`wait_for`]; `complaint` is the error.
pub fn holds(condition: bool, complaint: impl Display) -> Result<(), String> {
    if condition {
        Ok(())
    } else {
        Err(complaint.to_string())
    }
}
