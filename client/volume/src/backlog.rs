//! The backlog: data that is written and not pushed yet. This module keeps it small by slowing down writers.
//!
//! ```text
//! push task --sample--> [ gauge: rate, signs of life ] --> [ throttle: limit, delay ] <--bytes-- every write
//! ```
//!
//! `gauge` and `throttle` are pure, and `simulation` runs them against many links. [`Backlog`] adds a lock and a clock.
//!
//! Invariants, while the push makes progress:
//! - The backlog stays below [`MaxAtRisk`] and below the local space, so no write is refused.
//! - Writers are slowed down, never stopped.
//!
//! When the push is stalled, writers are not slowed down, and only the local space limits the backlog.

mod gauge;
mod large_copy;
pub(crate) mod offsite;
#[cfg(test)]
mod simulation;
mod throttle;

pub(crate) use gauge::PushSample;
pub(crate) use large_copy::LARGE_COPY_BYTES;
use offsite::{OffsiteBudget, OffsiteObstacle};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::time::{Duration, Instant};
pub use throttle::LIMIT_BYTES_MIN;
use throttle::WriteThrottle;
use tokio::sync::watch;

/// Default of [`MaxAtRisk`]. If the client is lost, only changes younger than this may be lost with it.
const AT_RISK_TIME: Duration = Duration::from_secs(20 * 60);

/// The limit on the data that may wait to be pushed while the link works.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MaxAtRisk {
    /// As many bytes as the link carries in this many seconds.
    Seconds(u64),
    /// A fixed number of bytes.
    Bytes(u64),
    /// As much as the cache holds.
    Off,
}

impl Default for MaxAtRisk {
    fn default() -> Self {
        Self::Seconds(AT_RISK_TIME.as_secs())
    }
}

/// How much is left to push, and how fast the push is. All bytes are counted before compression and erasure coding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BacklogStatus {
    /// Bytes whose shards are not stored yet.
    pub left_bytes: u64,
    /// Rate of the push; 0 if it is idle, stalled or not measured yet.
    pub bytes_per_s: u64,
    /// Seconds until nothing is left at this rate.
    pub eta_s: Option<u64>,
    /// Whether datafiles wait to be pushed and the push has recently transferred bytes.
    pub moving: bool,
    /// Whether writes are delayed because the backlog is near its limit.
    pub writers_slowed: bool,
}

/// How long to wait for a push.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum WaitLimit {
    /// Wait until this time, whether or not the push makes progress.
    Until(Instant),
    /// Wait until the push has made no progress for this long.
    NoProgressFor(Duration),
}

impl WaitLimit {
    /// Returns when the wait ends if the push makes no more progress after the time `progressed`.
    pub(crate) fn deadline(self, progressed: Instant) -> Instant {
        match self {
            Self::Until(deadline) => deadline,
            Self::NoProgressFor(time) => progressed + time,
        }
    }
}

/// Measures the push of one mount, and delays writes so that the unpushed data stays within its limit.
#[derive(Debug)]
pub struct Backlog {
    throttle: Mutex<WriteThrottle>,
    /// Changes when writers need not wait for the rest of their delays.
    delays_ended: watch::Sender<()>,
    /// The gauge and the throttle count time from this moment.
    started: Instant,
}

impl Default for Backlog {
    fn default() -> Self {
        Self {
            throttle: Mutex::default(),
            delays_ended: watch::Sender::default(),
            started: Instant::now(),
        }
    }
}

impl Backlog {
    /// The state as of the last sample.
    pub fn status(&self) -> BacklogStatus {
        self.throttle.lock().status()
    }

    /// Bytes whose shards are stored and whose datafile is not committed yet.
    pub(crate) fn uncommitted_stored_bytes(&self) -> u64 {
        self.throttle.lock().gauge.sample.uncommitted_stored_bytes
    }

    /// Returns the limit that the user has set.
    pub fn max_at_risk(&self) -> MaxAtRisk {
        self.throttle.lock().max_at_risk
    }

    /// Changes the limit, with immediate effect.
    pub(crate) fn set_max_at_risk(&self, limit: MaxAtRisk) {
        self.throttle.lock().max_at_risk = limit;
    }

    /// Sets how many bytes of the backlog the cache and the local disk can hold.
    pub(crate) fn set_room(&self, bytes: u64) {
        self.throttle.lock().room_bytes = Some(bytes);
    }

    /// Records a sample of the push, and wakes delayed writers if their delay is no longer needed.
    pub(crate) fn observe(&self, sample: PushSample) {
        if self.throttle.lock().observe(self.started.elapsed(), sample) {
            self.delays_ended.send_replace(());
        }
    }

    /// Implements [`qsfs_fs::store_api::Store::write_delay`].
    pub(crate) fn write_delay(&self, bytes: u64) -> Duration {
        self.throttle.lock().write(self.started.elapsed(), bytes)
    }

    /// Implements [`qsfs_fs::store_api::Store::delay_over`].
    pub(crate) fn delay_over(&self, delay: Duration) -> impl Future<Output = ()> + Send + use<> {
        let mut ended = self.delays_ended.subscribe();
        async move {
            let _ = tokio::time::timeout(delay, ended.changed()).await;
        }
    }

    /// Implements [`qsfs_fs::store_api::Store::room_is_coming`].
    pub(crate) fn room_is_coming(&self) -> bool {
        self.throttle.lock().gauge.frees_room()
    }

    /// Returns when the push last transferred bytes or committed a datafile, or `since` if that is later.
    pub(crate) fn progressed(&self, since: Instant) -> Instant {
        since.max(self.started + self.throttle.lock().gauge.moved_at())
    }

    /// Returns the largest datafile size at which several datafiles fit into the limit of the backlog.
    pub(crate) fn datafile_bytes_max(&self) -> u64 {
        self.throttle.lock().datafile_bytes_max()
    }

    /// Reads or changes what is known about the data that waits at home. `work` also gets the time.
    pub(crate) fn with_offsite<T>(
        &self,
        work: impl FnOnce(&mut OffsiteBudget, Duration) -> T,
    ) -> T {
        work(&mut self.throttle.lock().offsite, self.started.elapsed())
    }

    pub(crate) fn offsite(&self) -> OffsiteBudget {
        self.throttle.lock().offsite
    }

    pub(crate) fn prefers_home(&self) -> bool {
        self.throttle.lock().prefers_home(self.started.elapsed())
    }

    /// Decides whether the next push goes only to the disks at home. `fits` says whether they can take it.
    pub(crate) fn choose_home(&self, fits: bool) -> bool {
        self.throttle
            .lock()
            .choose_home(self.started.elapsed(), fits)
    }

    /// Returns why writers have to wait for the link, if they do.
    pub(crate) fn slowdown(&self) -> Option<OffsiteObstacle> {
        self.throttle.lock().slowdown()
    }

    /// Whether programs are in the middle of a large copy.
    pub(crate) fn is_copying(&self) -> bool {
        self.throttle.lock().is_copying(self.started.elapsed())
    }

    /// Whether the backlog allows the push to wait a moment for a program that writes.
    pub(crate) fn may_give_way(&self) -> bool {
        self.throttle.lock().may_give_way()
    }

    /// Whether a journal of this age must be sealed now to be committed in time.
    pub(crate) fn seal_is_due(&self, age: Duration, push_interval: Duration) -> bool {
        self.throttle.lock().seal_is_due(age, push_interval)
    }

    /// Whether a transfer with `left_bytes` to go should share the link with the next transfer.
    pub(crate) fn may_overlap(&self, left_bytes: u64) -> bool {
        self.throttle.lock().gauge.may_overlap(left_bytes)
    }
}
