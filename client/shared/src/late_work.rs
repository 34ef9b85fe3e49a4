//! The times that a volume gives to queued operations which arrive late. Pure: no I/O, no clock.

use qsfs_fs::namespace::Time;

/// A queued operation is dated back by at most this, so that no lifecycle rule takes a late file for an old one.
const LATE_SECONDS_MAX: i64 = 24 * 3_600;
/// The date of late work has these nanoseconds. Its owner never learns that date, and must still tell its own writes
/// from those of others.
const LATE_NANOS: u32 = 999_999_937;

/// Returns the time that the volume gives to an operation which its owner has queued at `queued`.
pub(crate) const fn date_of(queued: Time, now: Time) -> Time {
    if queued.seconds >= now.seconds - LATE_SECONDS_MAX {
        return queued;
    }
    Time {
        seconds: now.seconds - LATE_SECONDS_MAX,
        nanos: LATE_NANOS,
    }
}

/// Whether a file with this `mtime` was last written by work that was queued until `queued`.
pub(crate) fn is_queued_until(mtime: Time, queued: Time) -> bool {
    mtime <= queued || mtime.nanos == LATE_NANOS
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn hours(hours: i64) -> Time {
        Time {
            seconds: hours * 3_600,
            nanos: 0,
        }
    }

    /// A queue that was sent 40 days late expired at once under a lifecycle rule of 30 days.
    #[test]
    fn late_work_is_dated_back_by_at_most_a_day() {
        for (queued, dated) in [
            (1_001, 1_001),
            (999, 999),
            (976, 976),
            (975, 976),
            (40, 976),
        ] {
            let date = date_of(hours(queued), hours(1_000));
            assert_eq!(date.seconds, hours(dated).seconds);
        }
    }

    /// An export took the part that had arrived late for the work of others, and left a hole in its place.
    #[test]
    fn late_work_is_told_from_later_writes_of_others() {
        for queued in [40, 975, 999].map(hours) {
            assert!(is_queued_until(date_of(queued, hours(1_000)), queued));
            assert!(!is_queued_until(hours(1_001), queued));
        }
    }
}
