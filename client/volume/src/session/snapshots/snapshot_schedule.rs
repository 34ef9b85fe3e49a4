//! Decides when a snapshot is made automatically, and which of these scheduled snapshots are kept. This module does no
//! I/O.
//!
//! As with backup programs, a rule such as `24h,7d,4w,12m` keeps the newest snapshot of each of the last 24 hours, 7
//! days, 4 weeks and 12 months that have one. Snapshots that a user made are never removed.

use qsfs_fs::namespace::{KeepRule, SnapshotInfo, Time};
use qsfs_proto::internal::WitnessedTime;
use std::collections::BTreeSet;
use time::OffsetDateTime;

const HOUR_SECONDS: i64 = 3_600;
const DAY_SECONDS: i64 = 24 * HOUR_SECONDS;
/// 1970 began on a Thursday, and weeks begin on Monday.
const DAYS_BEFORE_MONDAY: i64 = 3;

/// Clocks that differ by less agree.
const TOLERANCE_SECONDS: i64 = 60;
/// How many snapshots with a future date stay beyond those that the rule keeps.
const UNDATED_MAX: usize = 48;

/// A function that maps a Unix time to the number of its hour, day, week or month, and the number of such periods for
/// which a snapshot is kept.
type Periods = (fn(i64) -> i64, u16);

fn periods(rule: &KeepRule) -> [Periods; 4] {
    [
        (|seconds| seconds.div_euclid(HOUR_SECONDS), rule.hours),
        (|seconds| seconds.div_euclid(DAY_SECONDS), rule.days),
        (
            |seconds| (seconds.div_euclid(DAY_SECONDS) + DAYS_BEFORE_MONDAY).div_euclid(7),
            rule.weeks,
        ),
        (month, rule.months),
    ]
}

fn month(seconds: i64) -> i64 {
    let date = OffsetDateTime::from_unix_timestamp(seconds);
    date.map_or(0, |date| {
        i64::from(date.year()) * 12 + i64::from(u8::from(date.month()))
    })
}

/// Whether a snapshot is due: the last scheduled snapshot, or else the creation of the volume, lies outside the current
/// period. The period is the shortest one that the rule uses. A time in the future counts too, because the clock may
/// have been wrong then.
pub(in crate::session) fn is_due(
    rule: &KeepRule,
    snapshots: &[SnapshotInfo],
    volume_created: Option<i64>,
    now: Time,
) -> bool {
    let mut wanted = periods(rule).into_iter().filter(|(_, count)| *count > 0);
    let Some((period, _)) = wanted.next() else {
        return false;
    };
    let scheduled = snapshots.iter().filter(|snapshot| snapshot.scheduled);
    let last = scheduled.max_by_key(|snapshot| snapshot.number);
    let since = last
        .map(|snapshot| snapshot.created.seconds)
        .or(volume_created);
    since.is_some_and(|since| period(since) != period(now.seconds))
}

/// Returns the date of a scheduled snapshot. A clock that is behind the cluster would make it look old.
pub(in crate::session) fn date(own: Time, cluster_ms: u64) -> Time {
    let seconds = (cluster_ms / 1_000).cast_signed();
    match own.seconds < seconds - TOLERANCE_SECONDS {
        true => Time { seconds, nanos: 0 },
        false => own,
    }
}

/// Returns the scheduled snapshots that the rule does not keep, and whose time has really passed. Each jump of a clock
/// begins new periods, which would otherwise push out the old ones.
///
/// A snapshot that is dated after `cluster_ms` has no age, and takes the place of no other. Only [`UNDATED_MAX`] of
/// these stay beyond the rule, so that a writer whose clock stays ahead does not collect snapshots without limit.
pub(in crate::session) fn expired<'a>(
    rule: &KeepRule,
    snapshots: &'a [SnapshotInfo],
    time: &WitnessedTime,
    cluster_ms: u64,
) -> Vec<&'a SnapshotInfo> {
    let latest = (cluster_ms / 1_000).cast_signed() + TOLERANCE_SECONDS;
    let (dated, undated): (Vec<_>, Vec<_>) = snapshots
        .iter()
        .partition(|snapshot| snapshot.created.seconds <= latest);
    let mut expired = surplus(rule, undated);
    let mut too_many = Vec::from_iter(expired.iter().map(|snapshot| snapshot.number));
    expired.extend(surplus(rule, dated));
    too_many.sort_unstable();
    too_many.truncate(too_many.len().saturating_sub(UNDATED_MAX));
    expired.retain(|snapshot| {
        let created = snapshot.created.seconds;
        let age_ms = time.age_ms(created.max(0).cast_unsigned().saturating_mul(1_000));
        let now = created.saturating_add_unsigned(age_ms / 1_000);
        let later = snapshots
            .iter()
            .filter(|other| other.scheduled && other.number > snapshot.number);
        let next = later.min_by_key(|other| other.number);
        let is_over = |(period, count): Periods| {
            period(now) - period(created) >= i64::from(count)
                || next.is_some_and(|next| period(next.created.seconds) == period(created))
        };
        too_many.contains(&snapshot.number) || periods(rule).into_iter().all(is_over)
    });
    expired
}

/// The scheduled snapshots that the rule does not keep.
fn surplus<'a>(
    rule: &KeepRule,
    snapshots: impl IntoIterator<Item = &'a SnapshotInfo>,
) -> Vec<&'a SnapshotInfo> {
    let mut scheduled: Vec<&SnapshotInfo> = snapshots
        .into_iter()
        .filter(|snapshot| snapshot.scheduled)
        .collect();
    scheduled.sort_by_key(|snapshot| std::cmp::Reverse(snapshot.number));
    let mut kept = BTreeSet::new();
    for (period, count) in periods(rule) {
        let mut seen = BTreeSet::new();
        for snapshot in &scheduled {
            if seen.len() == usize::from(count) {
                break;
            }
            if seen.insert(period(snapshot.created.seconds)) {
                kept.insert(snapshot.number);
            }
        }
    }
    scheduled.retain(|snapshot| !kept.contains(&snapshot.number));
    scheduled
}

#[cfg(test)]
mod tests {
    use super::*;

    const RULE: KeepRule = KeepRule {
        hours: 24,
        days: 7,
        weeks: 4,
        months: 12,
    };

    fn at(seconds: i64) -> Time {
        Time { seconds, nanos: 0 }
    }

    fn snapshot(number: u64, seconds: i64, scheduled: bool) -> SnapshotInfo {
        SnapshotInfo {
            number,
            name: number.to_string().into_bytes(),
            created: at(seconds),
            sequence: number,
            inodes: 1,
            scheduled,
            removed: false,
        }
    }

    /// Two years of hourly snapshots, thinned out after each one.
    #[test]
    fn the_number_of_snapshots_stays_bounded_and_reaches_back_a_year() {
        let start = 1_798_761_600; // 2027-01-01
        let mut snapshots = vec![snapshot(1, start, false)];
        let hours = 2 * 365 * 24;
        for hour in 1..=hours {
            let now = at(start + hour * HOUR_SECONDS + 61);
            assert!(is_due(&RULE, &snapshots, Some(start), now));
            let number = u64::try_from(hour).expect("positive") + 2;
            snapshots.push(snapshot(number, now.seconds, true));
            assert!(!is_due(&RULE, &snapshots, Some(start), at(now.seconds + 1)));
            let time = WitnessedTime::at(now.seconds.cast_unsigned() * 1_000);
            assert_eq!(
                expired(&RULE, &snapshots, &time, time.now_ms),
                surplus(&RULE, &snapshots)
            );
            let gone: Vec<u64> = surplus(&RULE, &snapshots)
                .iter()
                .map(|snapshot| snapshot.number)
                .collect();
            snapshots.retain(|snapshot| !gone.contains(&snapshot.number));
        }
        assert!(
            snapshots.len() <= 1 + 24 + 7 + 4 + 12,
            "{}",
            snapshots.len()
        );
        assert!(!snapshots[0].scheduled, "a user's snapshot stays");
        let end = start + hours * HOUR_SECONDS;
        let age_days = (end - snapshots[1].created.seconds) / DAY_SECONDS;
        assert!((330..366).contains(&age_days), "{age_days}");
    }

    /// After one snapshot with a date in the next year, none was made for a year.
    #[test]
    fn a_clock_that_was_ahead_neither_stops_the_schedule_nor_empties_it() {
        let start = 1_798_761_600;
        let year = 365 * DAY_SECONDS;
        assert!(is_due(&RULE, &[], Some(start + year), at(start)));
        let mut snapshots = vec![snapshot(1, start, true), snapshot(2, start + year, true)];
        for (number, hour) in (3..).zip(1..20) {
            let now = at(start + hour * HOUR_SECONDS);
            assert!(is_due(&RULE, &snapshots, Some(start), now));
            snapshots.push(snapshot(number, now.seconds, true));
            assert!(!is_due(&RULE, &snapshots, Some(start), now));
            assert!(surplus(&RULE, &snapshots).is_empty());
        }
    }

    /// Each jump of the clock removed the oldest snapshot of every period.
    #[test]
    fn jumps_of_a_clock_push_out_no_snapshot() {
        let start: i64 = 1_798_761_600;
        let rule = KeepRule {
            days: 2,
            ..KeepRule::default()
        };
        let snapshots = [(1, 0), (2, 60), (3, 120)]
            .map(|(number, day)| snapshot(number, start + day * DAY_SECONDS, true));
        let right = WitnessedTime::at(start.cast_unsigned() * 1_000);
        assert_eq!(date(at(start - DAY_SECONDS), right.now_ms), at(start));
        let mut shared = right.clone();
        shared.jump_to(snapshots[2].created.seconds.cast_unsigned() * 1_000);
        // The cluster has a clock of its own, by which the later snapshots replace nothing, or that of the writer.
        for (mut time, over) in [(right, vec![]), (shared, vec![&snapshots[0]])] {
            time.now_ms += 2 * DAY_SECONDS.cast_unsigned() * 1_000 - 1;
            assert!(expired(&rule, &snapshots, &time, time.now_ms).is_empty());
            time.now_ms += 1;
            assert_eq!(expired(&rule, &snapshots, &time, time.now_ms), over);
        }
    }

    /// A snapshot from a boot with a wrong clock was removed a minute later, after two more jumps.
    #[test]
    fn snapshots_with_a_future_date_stay_up_to_a_limit() {
        let rule = KeepRule {
            days: 2,
            ..KeepRule::default()
        };
        let time = WitnessedTime::at(1_000);
        let snapshots = Vec::from_iter(
            (1..=51).map(|day: i64| snapshot(day.cast_unsigned(), day * DAY_SECONDS, true)),
        );
        assert_eq!(
            expired(&rule, &snapshots, &time, time.now_ms),
            [&snapshots[0]]
        );
    }

    /// On a volume that rarely changes, two boots with a wrong clock took both places of the rule.
    #[test]
    fn snapshots_with_a_future_date_push_out_no_real_one() {
        let rule = KeepRule {
            days: 2,
            ..KeepRule::default()
        };
        let time = WitnessedTime::at(20 * DAY_SECONDS.cast_unsigned() * 1_000);
        let snapshots = [(1, 5), (2, 10), (3, 80), (4, 110), (5, 20)]
            .map(|(number, day)| snapshot(number, day * DAY_SECONDS, true));
        assert!(expired(&rule, &snapshots[..4], &time, time.now_ms).is_empty());
        assert_eq!(
            expired(&rule, &snapshots, &time, time.now_ms),
            [&snapshots[0]]
        );
    }

    #[test]
    fn without_a_rule_nothing_is_made_and_nothing_scheduled_stays() {
        let snapshots = [snapshot(1, 100, true), snapshot(2, 200, false)];
        let none = KeepRule::default();
        assert!(!is_due(&none, &snapshots, Some(0), at(1_000_000)));
        assert_eq!(surplus(&none, &snapshots), [&snapshots[0]]);
    }
}
