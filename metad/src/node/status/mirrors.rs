//! The findings about the mirrors of a volume. They follow from the last report of each copier and from the time, so
//! they also appear when a copier has died.

use qsfs_proto::api::Volume;
use qsfs_proto::internal::{MIRROR_CHECK_EVERY_MS, MirrorReport};
use qsfs_proto::status::{Finding, FindingKind, StatusVerdict};
use qsfs_proto::units::{self, counted};

/// A first copy counts as stopped when its copier has not reported for this long.
const FIRST_COPY_SILENCE_MAX_MS: u64 = 3_600_000;
/// A mirror whose copier fails, as on a full disk, may be behind for at most this long without a finding.
const FAILING_MAX_MS: u64 = 24 * 3_600_000;

pub(super) fn find(volume: &Volume, report: &MirrorReport, now_ms: u64) -> Vec<Finding> {
    let mirror = format!("the mirror {}", report.target.escape_debug());
    let texts = texts(volume.head.datafile.0, report, now_ms).into_iter();
    let finding = |(kind, text)| {
        Finding::new(
            kind,
            &volume.name,
            StatusVerdict::Warning,
            format!("{mirror} {text}"),
        )
    };
    texts.map(finding).collect()
}

fn texts(head: u64, report: &MirrorReport, now_ms: u64) -> Vec<(FindingKind, String)> {
    let mut found = Vec::new();
    if let Some(lag) = lag(head, report, now_ms) {
        let cause = match (report.is_unplugged, report.problem.as_str()) {
            (true, _) => "plug its disk in and mount it".to_owned(),
            (false, "") => {
                "check that `qsfs mirror` runs, and that its link is fast enough".to_owned()
            }
            (false, problem) => problem.replace(char::is_control, " "),
        };
        found.push((FindingKind::MirrorBehind, format!("{lag}: {cause}")));
    }
    // A subject has each finding only once.
    if report.lost_objects > 0 && report.emptied_ms == 0 {
        let lost = counted(report.lost_objects, "missing or damaged object");
        let mut text = format!("has {lost}, so some of its states lack files");
        if !report.problem.is_empty() {
            text += &format!("; {}", report.problem.replace(char::is_control, " "));
        }
        found.push((FindingKind::MirrorDamaged, text));
    }
    if report.emptied_ms > 0 {
        let text = format!(
            "had lost states on {} that no copier has deleted. Restore their files if you can. Then run \
             `qsfs mirror` once with --create, which ends this finding and lets it delete again",
            qsfs_proto::clock::format_utc(report.emptied_ms)
        );
        found.push((FindingKind::MirrorDamaged, text));
    }
    if report.held_states > 0 {
        let held = counted(report.held_states, "state");
        let text = format!(
            "keeps {held} longer than planned, because the volume has shrunk to less than half"
        );
        found.push((FindingKind::MirrorShrunk, text));
    }
    found
}

/// Says in which way the mirror is late, if it is.
fn lag(head: u64, report: &MirrorReport, now_ms: u64) -> Option<String> {
    let age_ms = |at_ms: u64| now_ms.saturating_sub(at_ms);
    let age = |at_ms| units::seconds(age_ms(at_ms) / 1_000);
    if report.state_ms == 0 {
        let is_silent =
            age_ms(report.reported_ms) > FIRST_COPY_SILENCE_MAX_MS.min(report.warn_after_ms);
        let is_stuck = is_silent || report.is_unplugged || !report.problem.is_empty();
        return (head != 0 && is_stuck)
            .then(|| "has no complete state, and its first copy does not advance".to_owned());
    }
    let patience_ms = match report.problem.is_empty() {
        true => report.warn_after_ms,
        false => report.warn_after_ms.min(FAILING_MAX_MS),
    };
    if report.head != head && age_ms(report.current_ms) > patience_ms {
        return Some(format!(
            "lacks changes, and its newest complete state is {} old",
            age(report.state_ms)
        ));
    }
    // The first check follows the first state.
    let checked_ms = match report.checked_ms {
        0 => report.state_ms,
        at_ms => at_ms,
    };
    (age_ms(checked_ms) > MIRROR_CHECK_EVERY_MS.saturating_add(report.warn_after_ms))
        .then(|| "is overdue for its weekly check".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: u64 = 24 * 3_600_000;
    const START_MS: u64 = 1_000 * DAY_MS;

    fn current() -> MirrorReport {
        MirrorReport {
            head: 7,
            state_ms: START_MS,
            current_ms: START_MS,
            checked_ms: START_MS,
            reported_ms: START_MS,
            warn_after_ms: 2 * DAY_MS,
            ..MirrorReport::default()
        }
    }

    fn kinds(head: u64, report: &MirrorReport, later_ms: u64) -> Vec<FindingKind> {
        let found = texts(head, report, START_MS + later_ms).into_iter();
        found.map(|(kind, _)| kind).collect()
    }

    #[test]
    fn a_mirror_is_behind_only_if_it_lacks_changes_or_checks() {
        assert_eq!(kinds(7, &current(), 8 * DAY_MS), []);
        assert_eq!(kinds(8, &current(), DAY_MS), []);
        assert_eq!(
            kinds(8, &current(), 3 * DAY_MS),
            [FindingKind::MirrorBehind]
        );
        assert_eq!(
            kinds(7, &current(), 10 * DAY_MS),
            [FindingKind::MirrorBehind]
        );
    }

    #[test]
    fn a_first_copy_has_a_finding_only_when_it_stops() {
        let mut first = MirrorReport {
            state_ms: 0,
            head: 0,
            ..current()
        };
        assert_eq!(kinds(7, &first, 60_000), []);
        assert_eq!(kinds(7, &first, DAY_MS), [FindingKind::MirrorBehind]);
        first.problem = "the disk is full".to_owned();
        assert_eq!(kinds(7, &first, 0), [FindingKind::MirrorBehind]);
    }
}
