//! Decides whether the signals of a program end its wait for an answer.
//!
//! Programs do not expect EINTR from regular files, and many get signals all the time: timers, ended children, the
//! scheduler of Go. So a wait ends only for a signal that ends the process or asks it to stop.

use super::caller_identity::status_fields;
use nix::errno::Errno;
use nix::unistd::{Pid, getsid};
use std::time::Duration;

/// A read or sync that is answered within this time is never interrupted, as on a local disk.
const BRIEF_WAIT: Duration = Duration::from_millis(200);
/// How long a request must have waited before it is interrupted, if we cannot tell which signal the caller got. This is
/// longer than `BRIEF_WAIT` because the signal may be harmless.
const BRIEF_WAIT_FOR_UNKNOWN_SIGNAL: Duration = Duration::from_millis(600);
/// A request that waits for the leader of shared mounts is never interrupted within this time.
const BRIEF_WAIT_FOR_LEADER: Duration = Duration::from_secs(2);

/// The bit of a signal in the masks of `/proc/PID/status`.
const fn bit(signal: i32) -> u64 {
    1 << (signal - 1)
}

/// Signals that ask a program to stop, even if it has a handler for them.
const ASK_TO_STOP: u64 = bit(libc::SIGINT) | bit(libc::SIGTERM);
/// Signals that do not end a program even if it has no handler for them; see signal(7).
const HARMLESS_BY_DEFAULT: u64 = bit(libc::SIGCHLD)
    | bit(libc::SIGCONT)
    | bit(libc::SIGSTOP)
    | bit(libc::SIGTSTP)
    | bit(libc::SIGTTIN)
    | bit(libc::SIGTTOU)
    | bit(libc::SIGURG)
    | bit(libc::SIGWINCH);

/// What a request waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WaitKind {
    /// Data for the kernel's page cache. If the request fails, every program that needs the pages asks for them again.
    CachedRead,
    /// Data for `O_DIRECT`.
    DirectRead,
    /// Free space for a write, or the end of the delay that slows a writer down.
    Write,
    /// Free space for pages that were changed through a mapping, or the end of the delay that slows their writeback
    /// down.
    Writeback,
    /// A sync, or the writeback of mappings that precedes a request.
    Sync,
    /// The sync that ends a write with `O_SYNC` or `O_DSYNC`. Programs do not repeat this sync after an interruption.
    SyncOfWrite,
    /// The leader of shared mounts, or a change of another mount.
    Leader,
    /// A lock that another program holds. Programs expect every signal to end this wait, and use that for timeouts.
    Lock,
}

/// State of the thread that has sent a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CallerState {
    /// The thread has no reason to stop waiting.
    Waits,
    /// The thread has a signal that ends it or asks it to stop.
    Stops,
    /// The thread has ended.
    Gone,
    /// The thread is outside of our PID namespace, `/proc` hides it, or the kernel itself has sent the request.
    Hidden,
}

impl CallerState {
    /// Reads the state and the pending signals of a thread from `/proc`.
    pub(super) fn of(thread: u32) -> Self {
        let Ok(thread @ 1..) = i32::try_from(thread) else {
            return Self::Hidden;
        };
        // Read the file as bytes, because it contains the name of the program, which need not be UTF-8.
        match std::fs::read(format!("/proc/{thread}/status")) {
            Ok(status) => Self::parse(&String::from_utf8_lossy(&status)).unwrap_or(Self::Hidden),
            Err(_) if getsid(Some(Pid::from_raw(thread))) == Err(Errno::ESRCH) => Self::Gone,
            Err(_) => Self::Hidden,
        }
    }

    fn parse(status: &str) -> Option<Self> {
        let mask = |name| u64::from_str_radix(status_fields(status, name).next()?, 16).ok();
        let pending = (mask("SigPnd:")? | mask("ShdPnd:")?) & !mask("SigBlk:")? & !mask("SigIgn:")?;
        let ending = !mask("SigCgt:")? & !HARMLESS_BY_DEFAULT;
        Some(if pending & (ending | ASK_TO_STOP) != 0 {
            Self::Stops
        } else if matches!(status_fields(status, "State:").next()?, "Z" | "X") {
            Self::Gone
        } else {
            Self::Waits
        })
    }
}

/// Decides whether a waiting request is interrupted. `signalled` says whether the kernel has reported that the caller
/// got a signal.
pub(super) fn ends_wait(
    kind: WaitKind,
    caller: CallerState,
    signalled: bool,
    waited: Duration,
) -> bool {
    match caller {
        // Never interrupt a writeback, because the kernel would discard the data.
        _ if kind == WaitKind::Writeback => false,
        _ if kind == WaitKind::Lock => signalled || caller == CallerState::Stops,
        // The outcome of an interrupted change is unknown, so the change gets the time that it usually needs.
        _ if kind == WaitKind::Leader && waited < BRIEF_WAIT_FOR_LEADER => false,
        CallerState::Waits => false,
        // Interrupt a write at once: a long write consists of many requests, whose brief waits would add up.
        CallerState::Stops => kind == WaitKind::Write || waited >= BRIEF_WAIT,
        // If the caller has ended, interrupt only cached reads. Read-ahead keeps pages locked, and a later write or
        // truncation would wait for these pages without reacting to signals. Asynchronous direct I/O, however, may
        // outlive the thread that began it.
        CallerState::Gone => kind == WaitKind::CachedRead && waited >= BRIEF_WAIT,
        CallerState::Hidden => {
            signalled && kind != WaitKind::SyncOfWrite && waited >= BRIEF_WAIT_FOR_UNKNOWN_SIGNAL
        }
    }
}

#[cfg(test)]
mod tests {
    use super::CallerState::{Gone, Hidden, Stops, Waits};
    use super::*;

    fn state(pending: u64, blocked: u64, caught: u64) -> Option<CallerState> {
        let text = |own: u64, shared: u64| {
            format!(
                "State:\tD (disk sleep)\nSigPnd:\t{own:016x}\nShdPnd:\t{shared:016x}\nSigBlk:\t{blocked:016x}\n\
                 SigIgn:\t0000000000001000\nSigCgt:\t{caught:016x}\n"
            )
        };
        let of_thread = CallerState::parse(&text(pending, 0));
        assert_eq!(of_thread, CallerState::parse(&text(0, pending)));
        of_thread
    }

    #[test]
    fn only_signals_that_end_a_program_or_ask_it_to_stop_count() {
        for signal in [
            libc::SIGKILL,
            libc::SIGQUIT,
            libc::SIGALRM,
            libc::SIGHUP,
            64,
        ] {
            assert_eq!(state(bit(signal), 0, 0), Some(Stops), "{signal}");
        }
        for signal in [libc::SIGINT, libc::SIGTERM].map(bit) {
            assert_eq!(state(signal, 0, signal), Some(Stops));
            assert_eq!(state(signal, signal, 0), Some(Waits));
        }
        for signal in [libc::SIGALRM, libc::SIGHUP, libc::SIGURG, 64].map(bit) {
            assert_eq!(state(signal, 0, signal), Some(Waits));
            assert_eq!(state(signal | bit(libc::SIGKILL), 0, signal), Some(Stops));
        }
        for signal in [libc::SIGCHLD, libc::SIGTSTP, libc::SIGWINCH, libc::SIGPIPE] {
            assert_eq!(state(bit(signal), 0, 0), Some(Waits), "{signal}");
        }
    }

    #[test]
    fn threads_are_found_in_proc() {
        assert_eq!(CallerState::of(std::process::id()), Waits);
        assert_eq!(CallerState::of(0), Hidden);
        assert_eq!(CallerState::of(i32::MAX.unsigned_abs()), Gone);
    }

    #[test]
    fn brief_waits_and_asynchronous_io_are_left_alone() {
        let brief = Duration::ZERO;
        let long = Duration::from_secs(1);
        assert!(!ends_wait(WaitKind::Sync, Stops, true, brief));
        assert!(ends_wait(WaitKind::Write, Stops, true, brief));
        assert!(!ends_wait(WaitKind::Sync, Waits, true, long));
        assert!(ends_wait(WaitKind::DirectRead, Stops, false, long));
        assert!(ends_wait(WaitKind::CachedRead, Gone, false, long));
        assert!(!ends_wait(WaitKind::DirectRead, Gone, false, long));
        assert!(!ends_wait(WaitKind::Writeback, Stops, true, long));
        assert!(!ends_wait(WaitKind::Write, Hidden, false, long));
        assert!(!ends_wait(WaitKind::Write, Hidden, true, brief));
        assert!(ends_wait(WaitKind::Write, Hidden, true, long));
        assert!(!ends_wait(WaitKind::SyncOfWrite, Hidden, true, long));
    }
}
