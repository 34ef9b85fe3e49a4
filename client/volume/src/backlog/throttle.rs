//! Decides how large the backlog may be, and how long each write waits. Pure: no I/O, no clock.
//!
//! ```text
//! backlog:   0 ............ start ........... middle ........... limit
//! writers:   full speed     falling speed     speed of the push  a quarter of it
//! ```
//!
//! A writer that is faster than the link settles in the middle, at the speed of the push. The backlog that counts here
//! falls with every stored piece, not with every committed datafile, so the speed does not jump.

use super::gauge::{PushGauge, PushSample, time_for};
use super::large_copy::RecentWrites;
use super::offsite::{OffsiteBudget, OffsiteObstacle};
use super::{AT_RISK_TIME, BacklogStatus, MaxAtRisk};
use crate::space_check::scale;
use std::time::Duration;

/// The lowest possible limit of the backlog. It must exceed a single write, which may have 1 MiB.
pub const LIMIT_BYTES_MIN: u64 = 4 << 20;
/// The rate on the wire that is assumed before one is measured: 2 Mbit/s, the slowest link that is supported.
pub(super) const SLOWEST_LINK_BYTES_PER_S: u64 = 250_000;
/// The part of the allowed time that the backlog may fill, in percent. The rest is a margin in case the rate was
/// overestimated.
const USED_TIME_PERCENT: u64 = 80;
/// A datafile takes at most `1 / DATAFILE_PART` of the limit, because all its bytes count as not pushed and take local
/// space until the whole datafile is stored.
const DATAFILE_PART: u64 = 8;
/// Writers get at least `1 / SLOWEST_PART` of the rate of the push, also above the limit.
const SLOWEST_PART: u64 = 4;
/// A write is delayed at most this many times as long as its own size demands. Otherwise, saving a small file beside a
/// large copy would take as long as a write of that copy.
const QUEUE_WRITES_MAX: u32 = 64;
/// Delays below this length are accumulated, because a timer is too coarse for them.
const DELAY_MIN: Duration = Duration::from_millis(2);
/// Upper limit of a delay. Only many large writes at once on a very slow link come near this limit.
const DELAY_MAX: Duration = AT_RISK_TIME;
/// Behind a long backlog, journals are sealed at most this many times within the allowed time.
const SEALS_MAX: u32 = 20;
/// A slower push takes too little processor time to hold up a program.
const GIVE_WAY_BYTES_PER_S_MIN: u64 = 8 << 20;

/// Computes the limit of the backlog and the delay of each write. Times are counted from an arbitrary fixed moment.
#[derive(Debug, Default)]
pub(super) struct WriteThrottle {
    pub(super) gauge: PushGauge,
    pub(super) recent: RecentWrites,
    pub(super) offsite: OffsiteBudget,
    /// Whether the newest push goes only to the disks at home.
    pushes_home: bool,
    /// Whether the queue of the push has been empty since that was decided.
    was_idle: bool,
    /// Whether the queue holds a part of a large copy. The copy may have ended long before its turn comes.
    queues_large_copy: bool,
    pub(super) max_at_risk: MaxAtRisk,
    /// Bytes of the backlog that fit locally; `None` if that is unknown.
    pub(super) room_bytes: Option<u64>,
    /// Whether a push has delivered a sample. Without a running push, nothing is limited.
    observed: bool,
    /// Bytes written since the last sample.
    written_bytes: u64,
    /// The time at which the delays of all writes so far are over.
    paid_until: Duration,
}

impl WriteThrottle {
    /// Records a sample. Returns whether the delays given so far end now, because their reason is gone.
    pub(super) fn observe(&mut self, now: Duration, sample: PushSample) -> bool {
        let was_measured = self.gauge.rate().is_some();
        self.gauge.observe(now, sample);
        self.observed = true;
        self.written_bytes = 0;
        self.was_idle |= sample.sealed_bytes == 0;
        self.queues_large_copy &= sample.sealed_bytes > 0;
        let delays_end = !self.is_slowing() || self.gauge.rate().is_some() != was_measured;
        if delays_end {
            self.paid_until = now;
        }
        delays_end
    }

    /// Counts a write, and returns how long the answer to the write must be delayed.
    pub(super) fn write(&mut self, now: Duration, bytes: u64) -> Duration {
        self.written_bytes += bytes;
        self.recent.add(now, bytes);
        self.queues_large_copy |= self.recent.had_large_copy(now);
        let delay = |(above_start, below_limit), rate| {
            time_for(
                scale(bytes, above_start, below_limit).min(bytes * SLOWEST_PART),
                rate,
            )
        };
        // Delays at the assumed rate end with the first stored piece, so a fast link hardly holds up a writer.
        let for_push = self
            .position()
            .map(|at| delay(at, self.gauge.rate().unwrap_or_else(|| self.safe_rate())));
        let for_link = self
            .offsite_position()
            .map(|at| delay(at, self.offsite.bytes_per_s()));
        let Some(own) = for_push.max(for_link) else {
            self.paid_until = now;
            return Duration::ZERO;
        };
        // All writers share one queue, so together they get the rate, however many they are.
        self.paid_until = (self.paid_until.max(now) + own).min(now + DELAY_MAX);
        match self.paid_until - now {
            queued if queued < DELAY_MIN => Duration::ZERO,
            queued => queued.min((own * QUEUE_WRITES_MAX).max(DELAY_MIN)),
        }
    }

    /// Returns how far the backlog is above the start of the slowdown and below the limit, or `None` if writers run at
    /// full speed.
    fn position(&self) -> Option<(u64, u64)> {
        if !self.observed || self.gauge.is_stalled() {
            return None;
        }
        let sample = &self.gauge.sample;
        let limit = self.limit_bytes();
        // Stored bytes stay in the backlog until their datafile is committed. They count as a constant, the most that
        // two transfers can hold, so that a commit does not make the writers' speed jump.
        let reserved = 2 * sample.datafile_bytes.min(limit / DATAFILE_PART);
        let used = self.left_bytes() + sample.uncommitted_stored_bytes.max(reserved);
        let start = limit / 2 + reserved / 2;
        (used > start).then(|| (used - start, limit.saturating_sub(used)))
    }

    /// The same for what waits at home.
    fn offsite_position(&self) -> Option<(u64, u64)> {
        let unpushed_bytes = self.gauge.sample.unpushed_bytes + self.written_bytes;
        self.pushes_home
            .then(|| self.offsite.position(unpushed_bytes))?
    }

    /// Whether programs are in the middle of a large copy. One that waits at home stays large when it is slowed down.
    pub(super) fn is_copying(&self, now: Duration) -> bool {
        self.recent.is_copying(now)
            || (self.offsite_position().is_some() && self.recent.has_writes(now))
    }

    fn is_slowing(&self) -> bool {
        self.position().is_some() || self.offsite_position().is_some()
    }

    /// Returns why writers are slowed down, unless they are not, or only the disks at home hold them up.
    pub(super) fn slowdown(&self) -> Option<OffsiteObstacle> {
        match self.offsite.limit() {
            Ok((_, limit)) => self.offsite_position().map(|_| limit),
            Err(obstacle) => self.position().map(|_| obstacle),
        }
    }

    /// Whether a push would gain from staying at home. Behind data that waits there, it would make no state safe.
    pub(super) fn prefers_home(&self, now: Duration) -> bool {
        self.recent.had_large_copy(now)
            || self.queues_large_copy
            || self.position().is_some()
            || (self.pushes_home && !self.was_idle)
            || self.offsite.is_behind_by_choice()
    }

    /// Decides whether the next push goes only to the disks at home.
    pub(super) fn choose_home(&mut self, now: Duration, fits: bool) -> bool {
        let is_chosen = fits && self.offsite.limit().is_ok() && self.prefers_home(now);
        if std::mem::replace(&mut self.pushes_home, is_chosen) != is_chosen {
            self.gauge.forget_rate();
        }
        self.was_idle = false;
        is_chosen
    }

    /// Whether the push is fast, and the backlog is far from the point at which writers are slowed down.
    pub(super) fn may_give_way(&self) -> bool {
        self.gauge.rate() >= Some(GIVE_WAY_BYTES_PER_S_MIN)
            && self.left_bytes() < self.limit_bytes() / 4
    }

    fn left_bytes(&self) -> u64 {
        let sample = &self.gauge.sample;
        (sample.unpushed_bytes + self.written_bytes).saturating_sub(sample.uncommitted_stored_bytes)
    }

    fn limit_bytes(&self) -> u64 {
        let allowed = match self.max_at_risk {
            _ if !self.observed || self.gauge.is_stalled() => u64::MAX,
            MaxAtRisk::Seconds(seconds) => self.carried_bytes(Duration::from_secs(seconds)),
            MaxAtRisk::Bytes(bytes) => bytes,
            MaxAtRisk::Off => u64::MAX,
        };
        allowed
            .min(self.room_bytes.unwrap_or(u64::MAX))
            .max(LIMIT_BYTES_MIN)
    }

    /// Returns how many bytes the link can be relied on to carry in this time.
    fn carried_bytes(&self, time: Duration) -> u64 {
        let seconds = time.as_secs().saturating_mul(USED_TIME_PERCENT);
        scale(self.safe_rate(), seconds, 100)
    }

    /// The rate that the push can be relied on to have.
    fn safe_rate(&self) -> u64 {
        let sample = &self.gauge.sample;
        // Assume no compression, because the data that is written next may not compress.
        let plaintext = |wire_rate| scale(wire_rate, sample.data_shards, sample.total_shards);
        let assumed = plaintext(SLOWEST_LINK_BYTES_PER_S);
        let rate = match self.gauge.rate() {
            Some(rate) if self.gauge.is_settled() => rate,
            early => assumed.max(early.unwrap_or(0)),
        };
        rate.min(sample.upload_limit.map_or(u64::MAX, plaintext))
    }

    pub(super) fn datafile_bytes_max(&self) -> u64 {
        self.limit_bytes() / DATAFILE_PART
    }

    /// Whether a journal of this age must be sealed now. A journal is committed only after the whole backlog, so behind
    /// a long backlog it cannot stay open for the whole push interval.
    pub(super) fn seal_is_due(&self, age: Duration, push_interval: Duration) -> bool {
        let (allowed, committed_within) = match self.max_at_risk {
            MaxAtRisk::Seconds(seconds) if seconds < AT_RISK_TIME.as_secs() => {
                let usable = Duration::from_millis(seconds * 10 * USED_TIME_PERCENT);
                (Duration::from_secs(seconds), usable.min(push_interval))
            }
            _ => (AT_RISK_TIME, push_interval),
        };
        !self.gauge.is_stalled()
            && age >= allowed / SEALS_MAX
            && age + time_for(self.left_bytes(), self.safe_rate()) >= committed_within
    }

    pub(super) fn status(&self) -> BacklogStatus {
        let left_bytes = self.left_bytes();
        let moving = self.gauge.is_moving();
        let rate = self.gauge.rate().filter(|_| moving);
        BacklogStatus {
            left_bytes,
            bytes_per_s: rate.unwrap_or(0),
            eta_s: rate.map(|rate| left_bytes.div_ceil(rate)),
            moving,
            writers_slowed: self.is_slowing(),
        }
    }
}
