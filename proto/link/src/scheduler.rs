//! The state that all connections of a process share.

use crate::clock::PhaseClock;
use crate::windows::{Decision, Observation, Sender, Windows};
use crate::{Class, Throttle};
use parking_lot::Mutex;
use std::net::IpAddr;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

/// Returns the scheduler of this process.
pub fn scheduler() -> &'static Scheduler {
    static SCHEDULER: LazyLock<Scheduler> = LazyLock::new(Scheduler::new);
    &SCHEDULER
}

/// Decides what a process sends next, and keeps its traffic within the rate limits that the user has set.
#[derive(Debug)]
pub struct Scheduler {
    /// One lock covers both, so that the windows never see the time go backwards.
    windows: Mutex<(Windows<IpAddr>, PhaseClock)>,
    started: Instant,
    upload: Throttle,
    download: Throttle,
    sent_bytes: [AtomicU64; Class::ALL.len()],
}

impl Scheduler {
    fn new() -> Self {
        Self {
            windows: Mutex::default(),
            started: Instant::now(),
            upload: Throttle::default(),
            download: Throttle::default(),
            sent_bytes: Default::default(),
        }
    }

    /// The limit for what the process sends to backends.
    pub const fn upload(&self) -> &Throttle {
        &self.upload
    }

    /// The limit for what the process fetches from backends.
    pub const fn download(&self) -> &Throttle {
        &self.download
    }

    /// Counts the bytes of a class that the process has handed to the network.
    pub fn sent_bytes(&self, class: Class) -> u64 {
        self.sent_bytes[class as usize].load(Ordering::Relaxed)
    }

    pub(crate) fn note_sent(&self, class: Class, bytes: usize) {
        self.sent_bytes[class as usize].fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Returns the decision, and the round trip to the peer without our own queue.
    pub(crate) fn decide(&self, sender: Sender<IpAddr>, seen: Observation) -> (Decision, Duration) {
        let (windows, clock) = &mut *self.windows.lock();
        let unix = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let decision = windows.decide(clock.now(self.started.elapsed(), unix), sender, seen);
        (decision, windows.baseline(sender.peer))
    }
}
