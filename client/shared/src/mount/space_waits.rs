//! Gives each program one deadline for its waits for space. Otherwise each of its buffered batches, and each of its
//! files, would wait for the whole time anew.

use parking_lot::Mutex;
use qsfs_fs::namespace::Ino;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

/// A program that has not been refused for this long begins a new wait.
pub(super) const FORGOTTEN_AFTER: Duration = Duration::from_secs(15);

/// Those who share a deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Waiter {
    Thread(u32),
    /// The batches of a file whose writer is not known.
    File(Ino),
    /// A queue of write-behind that was blocked a moment ago. It waits no more, because removals may be behind it.
    BlockedQueue,
}

impl Waiter {
    pub(super) fn of(thread: Option<u32>) -> Option<Self> {
        thread.filter(|thread| *thread != 0).map(Self::Thread)
    }
}

/// The first and the last refusal of each waiter.
#[derive(Debug, Default)]
pub(super) struct SpaceWaits(Mutex<HashMap<Waiter, (Instant, Instant)>>);

impl SpaceWaits {
    /// Notes a refusal that may pass, and returns for how long the waiter has been refused.
    pub(super) fn note_refusal(&self, waiter: Waiter) -> Duration {
        if waiter == Waiter::BlockedQueue {
            return Duration::MAX;
        }
        let now = Instant::now();
        let mut waits = self.0.lock();
        waits.retain(|_, (_, last)| now - *last < FORGOTTEN_AFTER);
        let (first, last) = waits.entry(waiter).or_insert((now, now));
        *last = now;
        now - *first
    }

    /// Ends the wait, because the waiter has got space or has freed some.
    pub(super) fn end(&self, waiter: Waiter) {
        self.0.lock().remove(&waiter);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_wait_goes_on_until_there_is_space_or_a_pause() {
        let (waits, waiter) = (SpaceWaits::default(), Waiter::Thread(5));
        let refused_after = async |seconds| {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            waits.note_refusal(waiter).as_secs()
        };
        assert_eq!(refused_after(3).await, 0);
        assert_eq!(refused_after(10).await, 10);
        assert_eq!(refused_after(10).await, 20);
        assert_eq!(waits.note_refusal(Waiter::Thread(6)), Duration::ZERO);
        waits.end(waiter);
        assert_eq!(refused_after(1).await, 0);
        assert_eq!(refused_after(15).await, 0);
    }
}
