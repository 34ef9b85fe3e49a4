//! Measures the push from samples of its counters: its rate, and whether it makes progress at all. Pure: no I/O, no
//! clock.
//!
//! The rate is that of the link, not of the writer: only time in which the push had enough to do is counted.

use crate::space_check::scale;
use qsfs_zstor::codec::PIECE_BYTES;
use std::collections::VecDeque;
use std::time::Duration;

/// The push counts as busy while it has at least this many sealed bytes to store. With fewer bytes, the push waits for
/// round trips, which says nothing about the rate of the link.
const BUSY_BYTES_MIN: u64 = 1 << 20;
/// The window over which the rate is averaged. Pieces to different backends finish in bursts, so fewer steps would give
/// a rate that jumps.
const LONG_WINDOW: RateWindow = RateWindow {
    steps_min: 128,
    time_min: Duration::from_secs(60),
};
/// A shorter window, which notices that the link has become much slower.
const SHORT_WINDOW: RateWindow = RateWindow {
    steps_min: 12,
    time_min: Duration::from_secs(3),
};
/// A smaller first step is ignored when the rate is measured.
const FIRST_STEP_BYTES_MIN: u64 = 16 << 10;
/// Limit on the number of steps that are kept, however often samples come.
const STEPS_MAX: usize = 1_024;
/// The rate is forgotten after the push has been idle for this long, because the machine may be on another network by
/// then.
const FORGET_AFTER: Duration = Duration::from_secs(300);
/// The push counts as stalled when it has made no progress for this long.
const STALLED_AFTER: Duration = Duration::from_secs(20);
/// After an error, the push counts as stalled when it has made no progress for this long.
const STALLED_AFTER_ERROR: Duration = Duration::from_secs(5);
/// After an error, sent bytes count as progress only for this long after the last stored piece, because attempts that
/// keep failing send bytes too.
const RETRY_GRACE: Duration = Duration::from_secs(60);
/// The next transfer begins this long before the end of the running transfer, which is enough to encode and place its
/// datafile.
const OVERLAP_S: u64 = 3;

/// How many of the newest steps, and how much time, an average must cover.
#[derive(Clone, Copy)]
struct RateWindow {
    steps_min: usize,
    time_min: Duration,
}

/// The state of the push at one time. Bytes are plaintext unless they are said to be on the wire.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PushSample {
    /// Bytes of all datafiles that are not committed, open or sealed.
    pub(crate) unpushed_bytes: u64,
    /// The part of `unpushed_bytes` that is sealed.
    pub(crate) sealed_bytes: u64,
    /// The part of `sealed_bytes` whose shards are stored.
    pub(crate) uncommitted_stored_bytes: u64,
    /// Whether a data datafile is sealed. Only the commit of such a datafile frees local space.
    pub(crate) has_sealed_data: bool,
    /// Total bytes stored so far. The counter never decreases.
    pub(crate) stored_bytes: u64,
    /// Total bytes sent on the wire so far. The counter never decreases.
    pub(crate) sent_bytes: u64,
    /// Whether an attempt has failed and nothing was stored since.
    pub(crate) blocked: bool,
    /// Whether transfers may be waiting for a burst of writes. Such time says nothing about the link.
    pub(crate) gives_way: bool,
    /// The upload limit, in bytes per second on the wire.
    pub(crate) upload_limit: Option<u64>,
    /// `k` of the volume's geometry.
    pub(crate) data_shards: u64,
    /// `k + m` of the volume's geometry.
    pub(crate) total_shards: u64,
    /// The datafile size that is set for the volume.
    pub(crate) datafile_bytes: u64,
}

/// One measurement of the rate: the bytes that were stored between two samples, and the busy time since the previous
/// step.
#[derive(Debug, Clone, Copy)]
struct Step {
    bytes: u64,
    time: Duration,
}

/// Derives the rate and the liveness of the push from samples. Times are counted from an arbitrary fixed moment.
#[derive(Debug, Default)]
pub(super) struct PushGauge {
    pub(super) sample: PushSample,
    sampled_at: Duration,
    /// The newest step is at the front.
    steps: VecDeque<Step>,
    rate: Option<u64>,
    /// Busy time since the last step.
    waited: Duration,
    busy_at: Duration,
    idle_at: Duration,
    stored_at: Duration,
    moved_at: Duration,
}

impl PushGauge {
    pub(super) fn observe(&mut self, now: Duration, sample: PushSample) {
        let before = std::mem::replace(&mut self.sample, sample);
        let elapsed = now.saturating_sub(std::mem::replace(&mut self.sampled_at, now));
        let stored = sample.stored_bytes.saturating_sub(before.stored_bytes);
        let sends = sample.sent_bytes > before.sent_bytes && sample.sealed_bytes > 0;
        if stored > 0 || sample.sealed_bytes < before.sealed_bytes {
            self.stored_at = now;
            self.moved_at = now;
        } else if sends && (!sample.blocked || now < self.stored_at + RETRY_GRACE) {
            self.moved_at = now;
        }
        if before.sealed_bytes == 0 {
            self.idle_at = now;
        }
        if !before.gives_way
            && before.sealed_bytes >= before.uncommitted_stored_bytes + BUSY_BYTES_MIN
        {
            self.busy_at = now;
            self.waited += elapsed;
            if stored > 0 {
                self.add_step(stored);
            }
        }
        let is_outdated =
            now > self.busy_at + FORGET_AFTER || sample.upload_limit != before.upload_limit;
        if is_outdated || self.is_stalled() {
            self.forget_rate();
        }
    }

    pub(super) fn forget_rate(&mut self) {
        self.steps.clear();
        self.rate = None;
        self.waited = Duration::ZERO;
    }

    fn add_step(&mut self, bytes: u64) {
        // The first stored piece often belongs to a small journal, whose time says nothing about the link.
        if self.steps.is_empty() && bytes < FIRST_STEP_BYTES_MIN {
            return;
        }
        let time = std::mem::take(&mut self.waited);
        self.steps.push_front(Step { bytes, time });
        self.steps.truncate(STEPS_MAX);
        let recent = self.average(SHORT_WINDOW);
        self.rate = Some(self.average(LONG_WINDOW).min(recent.saturating_mul(2)));
    }

    /// Returns the rate of the newest steps that together fill the window.
    fn average(&self, window: RateWindow) -> u64 {
        let mut bytes = 0;
        let mut time = Duration::ZERO;
        for (newer, step) in self.steps.iter().enumerate() {
            if newer >= window.steps_min && time >= window.time_min {
                break;
            }
            bytes += step.bytes;
            time += step.time;
        }
        let micros = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        scale(bytes, 1_000_000, micros).max(1)
    }

    /// Returns the measured rate of the link in bytes per second, or `None` until a piece has been stored.
    pub(super) const fn rate(&self) -> Option<u64> {
        self.rate
    }

    /// Whether the rate is based on more than the first few pieces, whose times include encoding and connecting.
    pub(super) fn is_settled(&self) -> bool {
        self.steps.len() >= SHORT_WINDOW.steps_min
    }

    pub(super) const fn moved_at(&self) -> Duration {
        self.moved_at
    }

    /// Whether datafiles wait and the push makes no progress, as when the cluster is unreachable.
    pub(super) fn is_stalled(&self) -> bool {
        let patience = match self.sample.blocked {
            true => STALLED_AFTER_ERROR,
            false => STALLED_AFTER,
        };
        // A low upload limit holds back each piece for a long time.
        let held_back = self.sample.upload_limit.map_or(Duration::ZERO, |limit| {
            time_for(2 * u64::from(PIECE_BYTES), limit)
        });
        let quiet_since = self.moved_at.max(self.idle_at);
        self.sample.sealed_bytes > 0 && self.sampled_at > quiet_since + patience + held_back
    }

    pub(super) fn is_moving(&self) -> bool {
        self.sample.sealed_bytes > 0 && !self.is_stalled()
    }

    pub(super) fn frees_room(&self) -> bool {
        self.sample.has_sealed_data && self.is_moving()
    }

    /// Whether a transfer with `left_bytes` to go should share the link with the next transfer. Two datafiles that
    /// share a slow link both finish late, but on a fast link a single transfer would leave the link idle.
    pub(super) fn may_overlap(&self, left_bytes: u64) -> bool {
        let soon = self.rate.unwrap_or(0).saturating_mul(OVERLAP_S);
        left_bytes <= soon.max(BUSY_BYTES_MIN) || self.is_stalled()
    }
}

/// The time that `bytes` take at a rate.
pub(super) fn time_for(bytes: u64, bytes_per_s: u64) -> Duration {
    Duration::from_nanos(scale(bytes, 1_000_000_000, bytes_per_s))
}
