use super::*;
use qsfs_proto::api::SharedReport;
use qsfs_proto::status::{BackendStatus, FindingKind, SharedMountStatus};

const ADVICE: &str = "`qsfs backend retire 7 --apply`";

fn finding(words: usize) -> Finding {
    let text = format!("{}\x1b[2J\nthen run {ADVICE}", "word ".repeat(words));
    Finding::new(FindingKind::NodeDown, "a/b", StatusVerdict::Warning, text)
}

/// A status with so many locations, and so many copies of a volume.
fn cluster(
    findings: Vec<Finding>,
    volume: &VolumeStatus,
    volumes: usize,
    locations: usize,
) -> Status {
    let backend = |number: usize| BackendStatus {
        location: number.to_string(),
        ..BackendStatus::default()
    };
    Status {
        findings,
        volumes: vec![volume.clone(); volumes],
        backends: (0..locations).map(backend).collect(),
        ..qsfs_admin::status::unknown_status(&anyhow::anyhow!("unknown")).status
    }
}

fn shown(status: &Status, is_terminal: bool) -> String {
    let circumstances = Circumstances {
        stale: None,
        now_ms: 0,
        wrong_clock: None,
        is_terminal,
    };
    render(status, &circumstances)
}

#[test]
fn any_cluster_fits_the_screen_except_for_its_first_finding() {
    let long = "a long \x1b[2J text\n".repeat(40);
    let report = SharedReport {
        lock_waits: vec![Default::default()],
        ..SharedReport::default()
    };
    let volume = VolumeStatus {
        name: long.clone(),
        writer: Some(long.clone()),
        to_reencode: 1,
        upload: Some(Default::default()),
        retention: Some(Default::default()),
        followers: vec![Default::default()],
        shared_mounts: vec![SharedMountStatus::new(long, report)],
        limited_by: vec!["backends 1, 2 share one disk (sda)".into()],
        ..VolumeStatus::default()
    };
    let counts = [0, 1, 2, 5, 12, 50];
    for count in counts {
        for volumes in counts {
            for locations in counts {
                let status = cluster(vec![finding(30); count], &volume, volumes, locations);
                let text = shown(&status, true);
                let least = findings(&status.findings, 0).len();
                assert!(text.lines().count() <= LINES + least, "{text}");
                assert!(
                    text.lines().all(|line| measure_text_width(line) <= COLUMNS),
                    "{text}"
                );
                assert!(
                    text.contains("VOLUME") && text.contains("LOCATION"),
                    "{text}"
                );
                assert_eq!(text.matches("limit: backends 1, 2").count(), volumes.min(1));
                assert!(!text.contains("\x1b[2J"), "{text}");
            }
        }
    }
}

/// With several findings, each was cut before its advice, even in a pipe, and nothing mentioned `--all`.
#[test]
fn a_finding_is_shown_with_its_advice_or_left_to_the_full_status() {
    for count in 1..12 {
        for words in (0..60).chain([500]) {
            let status = cluster(vec![finding(words); count], &VolumeStatus::default(), 1, 2);
            assert_eq!(shown(&status, false).matches(ADVICE).count(), count);
            let text = shown(&status, true);
            let whole = text.matches(ADVICE).count();
            assert!(
                whole > 0 && text.matches("NODE_DOWN").count() == whole,
                "{text}"
            );
            let hint = format!("and {} more: qsfs status --all", count - whole);
            assert_eq!(text.contains(&hint), whole < count, "{text}");
            assert!(text.lines().count() <= LINES || words == 500, "{text}");
        }
    }
}

#[test]
fn wrapping_loses_no_character() {
    let path = "/long".repeat(30);
    let text =
        format!("export {path} with `qsfs cache export --state-dir {path}` and an odd ` mark");
    let lines = wrap("", &text);
    assert_eq!(
        lines
            .iter()
            .map(|line| line.trim())
            .collect::<Vec<_>>()
            .join(" "),
        text
    );
}
