//! Decides how much may wait at home for the link. Pure: no I/O, no clock.
//!
//! With `--offsite-within`, a push may leave out the other locations, and repairs send its shards later, the oldest
//! first. A new byte then waits for all that is ahead of it, so the allowed time and the rate give a limit in bytes.

use super::throttle::SLOWEST_LINK_BYTES_PER_S;
use crate::space_check::scale;
use qsfs_proto::clock::millis;
use qsfs_proto::internal::OffsiteStatus;
use std::time::Duration;

/// Writers are slowed down from this percentage of the limit on. They match the link half way from there to the limit.
const SLOWDOWN_FROM_PERCENT: u64 = 80;
/// If this many times the limit waits already, as after the first join of a home, pushes take their usual way.
const HOPELESS_FACTOR: u64 = 2;
/// A rate below that of the slowest supported link is believed only after this time.
const SETTLED_AFTER_MS: u64 = 120_000;
/// The rate is averaged over `1 / AVERAGED_PART` of the allowed time, so that a limit by day and none at night add up.
const AVERAGED_PART: u64 = 3;
const BYTES_PER_S_MIN: u64 = 16_000;

/// Why a large copy cannot finish at home.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum OffsiteObstacle {
    /// The writer is at none of several homes, or the policy names no location.
    #[error("the backends take no more")]
    NoHome,
    /// The volume has the default.
    #[error(
        "the link is full. `qsfs volume set VOLUME --offsite-within 3d` lets large copies finish at home, but the loss \
         of this home can then cost three days instead of 20 minutes"
    )]
    NotAllowed,
    /// The home cannot store data redundantly.
    #[error(
        "the link is full. With --offsite-within, large copies can finish at home, but only on two disks or more"
    )]
    OneDisk,
    /// An `fsync` would have to wait for days.
    #[error(
        "the link is full. With --offsite-within, large copies can finish at home, but not while fsync is remote"
    )]
    RemoteFsync,
    /// The disks at home are nearly full.
    #[error(
        "the disks at home have no room for more data that waits for the link. Add a disk, or wait"
    )]
    NoRoom,
    /// The data would be late.
    #[error(
        "the link needs all the time of --offsite-within for what waits already. Allow more time, or wait"
    )]
    NoTime,
    /// Nothing would send the data later.
    #[error(
        "--offsite-within does not apply while a home is off or repairs are held up; see `qsfs heal status`"
    )]
    HeldUp,
}

/// What a writer knows about the data that waits at home. Times are counted from an arbitrary fixed moment.
#[derive(Debug, Clone, Copy)]
pub struct OffsiteBudget {
    pub(crate) status: OffsiteStatus,
    /// The plaintext that the disks at home could still take at the time of `status`.
    room_bytes: Result<u64, OffsiteObstacle>,
    pub(crate) updated_at: Option<Duration>,
    /// Bytes that were committed only at home, and that `status` may not include.
    pub(crate) uncounted_bytes: u64,
    pub(crate) is_fsync_remote: bool,
    /// The bytes that were sent, in so many ms. Both fade.
    sent: (u64, u64),
}

impl Default for OffsiteBudget {
    fn default() -> Self {
        Self {
            status: OffsiteStatus::default(),
            room_bytes: Err(OffsiteObstacle::NoHome),
            updated_at: None,
            uncounted_bytes: 0,
            is_fsync_remote: false,
            sent: (0, 0),
        }
    }
}

impl OffsiteBudget {
    /// Takes an answer of metad, and the room at home.
    pub fn update(
        &mut self,
        now: Duration,
        status: OffsiteStatus,
        room_bytes: Result<u64, OffsiteObstacle>,
    ) {
        let elapsed_ms = self
            .updated_at
            .replace(now)
            .map_or(0, |before| millis(now.saturating_sub(before)));
        let is_sending = room_bytes != Err(OffsiteObstacle::HeldUp) && !status.is_held_up;
        match status.bytes_per_s {
            _ if self.status.all_waiting_bytes == 0 => self.sent = (0, 0),
            // Agents report their first bytes only after some seconds.
            Some(rate) if is_sending && (rate > 0 || self.sent.0 > 0) => {
                let (bytes, ms) = (
                    self.sent.0 + scale(rate, elapsed_ms, 1_000),
                    self.sent.1 + elapsed_ms,
                );
                let kept_ms = ms.min(status.within_ms / AVERAGED_PART);
                self.sent = (scale(bytes, kept_ms, ms), kept_ms);
            }
            _ => {}
        }
        self.status = status;
        self.room_bytes = room_bytes;
    }

    /// Whether committed data is only at home, and the owner allows that or has allowed it since it began to wait.
    pub(crate) const fn is_behind_by_choice(&self) -> bool {
        self.uncounted_bytes > 0 || self.status.is_by_choice
    }

    pub(super) fn bytes_per_s(&self) -> u64 {
        let (bytes, ms) = self.sent;
        let least = if ms < SETTLED_AFTER_MS {
            SLOWEST_LINK_BYTES_PER_S
        } else {
            BYTES_PER_S_MIN
        };
        scale(bytes, 1_000, ms).max(least)
    }

    /// Returns how many bytes of all volumes may wait, and what sets this limit. Fails if pushes must not stay at home.
    pub fn limit(&self) -> Result<(u64, OffsiteObstacle), OffsiteObstacle> {
        let waiting_bytes = self.status.all_waiting_bytes;
        let carried_bytes = scale(self.bytes_per_s(), self.status.within_ms, 1_000);
        match self.room_bytes {
            Err(lasting @ (OffsiteObstacle::NoHome | OffsiteObstacle::OneDisk)) => Err(lasting),
            _ if self.is_fsync_remote => Err(OffsiteObstacle::RemoteFsync),
            _ if !self.status.is_extended() => Err(OffsiteObstacle::NotAllowed),
            Err(obstacle) => Err(obstacle),
            _ if self.status.is_held_up => Err(OffsiteObstacle::HeldUp),
            _ if waiting_bytes / HOPELESS_FACTOR > carried_bytes => Err(OffsiteObstacle::NoTime),
            Ok(room) if waiting_bytes + room < carried_bytes => {
                Ok((waiting_bytes + room, OffsiteObstacle::NoRoom))
            }
            Ok(_) => Ok((carried_bytes, OffsiteObstacle::NoTime)),
        }
    }

    /// Returns how far the waiting and the unpushed data are above the start of the slowdown and below the limit, or
    /// `None` if writers may run at full speed.
    pub fn position(&self, unpushed_bytes: u64) -> Option<(u64, u64)> {
        let (limit, _) = self.limit().ok()?;
        let used = self.status.all_waiting_bytes + self.uncounted_bytes + unpushed_bytes;
        let start = scale(limit, SLOWDOWN_FROM_PERCENT, 100);
        (used > start).then(|| (used - start, limit.saturating_sub(used)))
    }
}

#[cfg(test)]
mod tests {
    use super::super::PushSample;
    use super::super::throttle::WriteThrottle;
    use super::*;

    const LINK_BYTES_PER_S: u64 = 1_200_000;
    const GB: u64 = 1_000_000_000;

    /// Copies at 100 MB/s to disks that keep up. Returns the seconds that this takes, and the most that has waited.
    fn copy(bytes: u64, within_s: u64, room_bytes: u64) -> (u64, u64) {
        let mut throttle = WriteThrottle::default();
        let mut status = OffsiteStatus {
            within_ms: within_s * 1_000,
            bytes_per_s: Some(LINK_BYTES_PER_S),
            ..OffsiteStatus::default()
        };
        let idle = PushSample {
            data_shards: 2,
            total_shards: 4,
            ..PushSample::default()
        };
        let (mut now, mut most) = (Duration::ZERO, 0);
        for _ in 0..bytes / 10_000_000 {
            throttle
                .offsite
                .update(now, status, Ok(room_bytes - status.all_waiting_bytes));
            let time = throttle
                .write(now, 10_000_000)
                .max(Duration::from_millis(100));
            assert!(throttle.choose_home(now, true));
            now += time;
            throttle.observe(now, idle);
            status.all_waiting_bytes = (status.all_waiting_bytes + 10_000_000)
                .saturating_sub(scale(LINK_BYTES_PER_S, millis(time), 1_000));
            most = most.max(status.all_waiting_bytes);
        }
        (now.as_secs(), most)
    }

    #[test]
    fn writers_slow_down_only_if_the_time_or_the_space_would_not_suffice() {
        assert_eq!(copy(64 * GB, 3 * 86_400, 1_000 * GB).0, 640);
        let (_, most) = copy(64 * GB, 3_600, 1_000 * GB);
        assert!(
            (3_000..3_600).contains(&(most / LINK_BYTES_PER_S)),
            "{most}"
        );
        let (_, most) = copy(64 * GB, 3 * 86_400, 10 * GB);
        assert!((8 * GB..10 * GB).contains(&most), "{most}");
    }

    #[test]
    fn nothing_stays_at_home_that_would_not_be_sent_in_time() {
        let allowed = OffsiteStatus {
            within_ms: 3_600_000,
            ..OffsiteStatus::default()
        };
        for (status, obstacle) in [
            (
                OffsiteStatus {
                    within_ms: 1_200_000,
                    ..allowed
                },
                OffsiteObstacle::NotAllowed,
            ),
            (
                OffsiteStatus {
                    is_held_up: true,
                    ..allowed
                },
                OffsiteObstacle::HeldUp,
            ),
            (
                OffsiteStatus {
                    all_waiting_bytes: 50 * GB,
                    ..allowed
                },
                OffsiteObstacle::NoTime,
            ),
        ] {
            let mut budget = OffsiteBudget::default();
            budget.update(Duration::ZERO, status, Ok(GB));
            assert_eq!(budget.limit(), Err(obstacle));
        }
    }
}
