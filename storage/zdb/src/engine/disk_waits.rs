//! Tells for how long the disk has kept a read or a sync waiting. A disk that hangs returns no error, so only this time
//! shows it.

use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// The start times of the calls that wait for the disk. There is at most one per thread.
#[derive(Default)]
pub(super) struct DiskWaits(Mutex<Vec<Instant>>);

impl DiskWaits {
    /// Runs a call that may wait for the disk.
    pub(super) fn during<T>(&self, call: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        self.0.lock().push(began);
        let result = call();
        let mut waits = self.0.lock();
        if let Some(at) = waits.iter().position(|other| *other == began) {
            waits.swap_remove(at);
        }
        result
    }

    pub(super) fn longest(&self) -> Duration {
        self.0
            .lock()
            .iter()
            .min()
            .map_or(Duration::ZERO, Instant::elapsed)
    }
}
