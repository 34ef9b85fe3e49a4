//! Decides what a worker thread does between two requests.
//!
//! A program such as `tar` sends its next request a few microseconds after the answer. Waking a sleeping processor for
//! it takes several times as long as the request itself. So one worker polls the device for a moment. The kernel would
//! still wake another worker for every request, so the other workers step aside (stop reading requests) while only one
//! program sends short requests.
//!
//! Workers that have stepped aside return when a second program or a long request arrives, and when no request begins
//! for a few milliseconds. That is the case if the mount is idle, or if the last worker is held up.

use super::gate::RequestGate;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use parking_lot::{Condvar, Mutex};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Number of threads that handle requests.
pub const WORKER_THREADS: usize = 4;
/// Maximum time for which a worker polls for the next request. It also limits the processor time that is wasted per
/// request.
const POLL_MAX: Duration = Duration::from_micros(50);
/// A program counts as the only user of the mount after this many requests in a row.
const ALONE_AFTER: u64 = 32;
/// Time between two checks whether a worker that has stepped aside (stopped reading requests) is needed again.
const ASIDE_LOOK_EVERY: Duration = Duration::from_millis(4);

#[derive(Debug, Default)]
struct Activity {
    /// Number of workers that are handling a request or have stepped aside. The other workers wait for a request.
    occupied: usize,
    /// The thread that sent the last request.
    caller: u32,
    /// The number of short requests that this thread has sent in a row.
    in_a_row: u64,
}

/// Decides what a worker does after it has answered a request: it polls for the next request, or steps aside and reads
/// no requests for a while.
#[derive(Debug, Default)]
pub struct Workers {
    activity: Mutex<Activity>,
    needed: Condvar,
    pub(super) gate: Arc<RequestGate>,
    /// The FUSE device, once it is known. The worker that polls holds the lock.
    device: Mutex<Option<OwnedFd>>,
}

/// A worker that is handling a request. When this value is dropped, the worker polls or steps aside.
#[derive(Debug)]
pub struct BusyWorker<'a>(&'a Workers);

impl Workers {
    /// Sets the FUSE device. No worker polls until it is set.
    pub fn set_device(&self, device: OwnedFd) {
        *self.device.lock() = Some(device);
    }

    pub(super) fn duplicate_device(&self) -> std::io::Result<OwnedFd> {
        let device = self.device.lock();
        device
            .as_ref()
            .ok_or(std::io::ErrorKind::NotConnected)?
            .try_clone()
    }

    /// Counts a request and marks its worker as busy. `caller` is the id of the thread that sent the request. It is 0
    /// for the kernel itself, and for all programs outside of the mount's container.
    pub fn begin(&self, caller: u32) -> BusyWorker<'_> {
        let mut activity = self.activity.lock();
        activity.occupied += 1;
        activity.in_a_row += u64::from(caller != 0);
        if caller != 0 && std::mem::replace(&mut activity.caller, caller) != caller {
            drop(activity);
            self.call_back();
        }
        BusyWorker(self)
    }

    /// Wakes all workers that have stepped aside, because more requests may arrive before the present request is
    /// answered.
    pub(super) fn call_back(&self) {
        self.activity.lock().in_a_row = 0;
        self.needed.notify_all();
    }

    /// Polls the FUSE device until a request is ready or `POLL_MAX` has passed, and yields the processor between polls.
    /// Returns at once if another worker is polling.
    pub fn poll(&self) {
        let device = self.device.try_lock();
        let Some(Some(device)) = device.as_deref() else {
            return;
        };
        let mut wanted = [PollFd::new(device.as_fd(), PollFlags::POLLIN)];
        let begun = Instant::now();
        while begun.elapsed() < POLL_MAX && poll(&mut wanted, PollTimeout::ZERO) == Ok(0) {
            std::thread::yield_now();
        }
    }
}

impl Drop for BusyWorker<'_> {
    fn drop(&mut self) {
        let mut activity = self.0.activity.lock();
        let steps_aside = activity.occupied < WORKER_THREADS && activity.in_a_row >= ALONE_AFTER;
        let mut seen = 0;
        while steps_aside && activity.in_a_row >= ALONE_AFTER && activity.in_a_row != seen {
            seen = activity.in_a_row;
            self.0.needed.wait_for(&mut activity, ASIDE_LOOK_EVERY);
        }
        activity.occupied -= 1;
        drop(activity);
        self.0.gate.pass();
        if !steps_aside {
            self.0.poll();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::channel;

    fn with_lone_caller() -> Workers {
        let workers = Workers::default();
        (0..=ALONE_AFTER).for_each(|_| drop(workers.begin(7)));
        assert_eq!(workers.activity.lock().in_a_row, ALONE_AFTER);
        workers
    }

    #[test]
    fn another_program_ends_the_time_alone_and_an_unknown_caller_does_not_count() {
        let workers = with_lone_caller();
        drop(workers.begin(0));
        assert_eq!(workers.activity.lock().in_a_row, ALONE_AFTER);
        drop(workers.begin(8));
        assert_eq!(workers.activity.lock().in_a_row, 0);
    }

    #[test]
    fn workers_return_while_the_last_one_is_held_up() {
        let (workers, (returned, returns)) = (Arc::new(with_lone_caller()), channel());
        let _held_up = workers.begin(7);
        for _ in 1..WORKER_THREADS {
            let workers = workers.clone();
            let returned = returned.clone();
            std::thread::spawn(move || {
                drop(workers.begin(7));
                returned.send(())
            });
        }
        for _ in 1..WORKER_THREADS {
            assert_eq!(returns.recv_timeout(Duration::from_secs(60)), Ok(()));
        }
        assert_eq!(workers.activity.lock().occupied, 1);
    }
}
