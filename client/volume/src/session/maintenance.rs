//! Lets the routine work of a writer happen at the time of day that the agents have for maintenance. It does no I/O.

use qsfs_proto::internal::PUT_OFF_MAX;
use tokio::time::Instant;

/// What a writer does at a tick of its timer, as far as it wakes the data disks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RoutineWork {
    /// Disks have just stopped resting. What is pushed now need not wake them later.
    pub(super) should_push: bool,
    pub(super) may_compact: bool,
    /// Programs have stopped changing many files, so a checkpoint may be due.
    pub(super) has_come_to_rest: bool,
}

/// Follows how many backends rest.
#[derive(Debug)]
pub(super) struct RestingBackends {
    count: usize,
    /// When compaction was last allowed.
    allowed_at: Instant,
}

impl RestingBackends {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            count: 0,
            allowed_at: now,
        }
    }

    pub(super) fn step(
        &mut self,
        count: usize,
        is_short_of_room: bool,
        now: Instant,
    ) -> RoutineWork {
        let should_push = count < std::mem::replace(&mut self.count, count);
        // The agents may have different times, so that some disks always rest.
        let may_compact =
            count == 0 || should_push || is_short_of_room || now - self.allowed_at >= PUT_OFF_MAX;
        if may_compact {
            self.allowed_at = now;
        }
        RoutineWork {
            should_push,
            may_compact,
            has_come_to_rest: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compaction_waits_for_resting_disks_unless_room_is_short_or_a_day_has_passed() {
        let now = Instant::now();
        let mut resting = RestingBackends::new(now);
        let mut step = |count, is_short, at| {
            let work = resting.step(count, is_short, at);
            (work.should_push, work.may_compact)
        };
        assert_eq!(step(0, false, now), (false, true));
        assert_eq!(step(6, false, now), (false, false));
        assert_eq!(step(6, true, now), (false, true));
        assert_eq!(step(4, false, now), (true, true));
        assert_eq!(step(4, false, now), (false, false));
        assert_eq!(step(4, false, now + PUT_OFF_MAX), (false, true));
    }
}
