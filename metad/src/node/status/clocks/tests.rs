use super::super::margin::tests::{backend, voter};
use super::*;

const NOW_MS: u64 = 1_800_000_000_000;
const HOUR_MS: i64 = 3_600_000;

#[test]
fn an_agent_is_compared_with_the_cluster_and_not_with_the_leader() {
    let texts = |ahead_of_leader_ms, leader_ahead_ms, age_ms| {
        let report = ProcessReport {
            role: "agent".into(),
            name: "a/nas".into(),
            clock_ms: NOW_MS.saturating_add_signed(ahead_of_leader_ms),
            received_ms: NOW_MS,
            ..ProcessReport::default()
        };
        let found = of_reporting_agents([report].iter(), NOW_MS + age_ms, leader_ahead_ms);
        found.into_iter().map(|one| one.text).collect::<String>()
    };
    assert_eq!(texts(-5_000, 0, 0), "");
    assert!(texts(-HOUR_MS, 0, 0).starts_with("the clock of agent a/nas is 1 h 0 min behind"));
    assert_eq!(texts(-HOUR_MS, HOUR_MS, 0), "");
    assert!(texts(0, HOUR_MS, 0).contains("ahead"));
    assert_eq!(texts(HOUR_MS, 0, REPORT_AGE_MAX_MS), "");
}

/// With one node in 1970, the status advised starting it, and named no clock.
#[test]
fn only_nodes_that_their_clocks_cut_off_get_other_advice() {
    let mut members = [voter(1, "a"), voter(2, "b")];
    let mut backends = [backend(1, "a"), backend(2, "b")];
    for (member, (backend, _)) in members.iter_mut().zip(&mut backends) {
        member.healthy = false;
        backend.verdict = Verdict::Down;
    }
    let faults = ["a:7400", "a:7410"].map(|at| (at.to_owned(), ClockFault::RefusesCertificates));
    let mut found = Vec::from(
        [
            (FindingKind::MetadClock, "m1"),
            (FindingKind::MetadDown, "m1"),
            (FindingKind::MetadDown, "m2"),
            (FindingKind::LocationDown, "a"),
            (FindingKind::LocationDown, "b"),
        ]
        .map(|(kind, subject)| warning(kind, subject, "start it".into())),
    );
    explain_silence(&faults.into(), &members, &backends, &mut found);
    let line = |one: &Finding| {
        format!(
            "{} {} {}",
            one.name,
            one.subject,
            one.text.contains("clock")
        )
    };
    assert_eq!(
        found.iter().map(line).collect::<Vec<_>>(),
        [
            "METAD_CLOCK m1 true",
            "AGENT_CLOCK a/nas true",
            "METAD_DOWN m1 true",
            "METAD_DOWN m2 false",
            "LOCATION_DOWN a true",
            "LOCATION_DOWN b false",
        ]
    );
}
