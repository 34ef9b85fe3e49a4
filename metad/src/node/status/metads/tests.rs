#![expect(clippy::unwrap_used, reason = "tests")]

use super::super::findings;
use super::*;
use crate::backup::BackupState;
use qsfs_proto::status::ResilverStatus;
use qsfs_zstor::id::MetadId;

const DAY_MS: u64 = 86_400_000;
const NOW_MS: u64 = 1_000 * DAY_MS;

fn member(id: u64, location: &str) -> Member {
    Member {
        id: MetadId(id),
        name: format!("m{id}").parse().unwrap(),
        location: location.parse().unwrap(),
        address: format!("h{id}:1"),
        voter: true,
        healthy: true,
        leader: id == 1,
    }
}

fn well() -> NodeInfo {
    NodeInfo {
        program: "1.0.0".into(),
        feature_level: 1,
        started_ms: NOW_MS - 30 * DAY_MS,
        backup: BackupState {
            newest_ms: NOW_MS - 3_600_000,
            ..BackupState::default()
        },
        disk_free_bytes: 100 << 30,
        disk_bytes: 200 << 30,
        certificate_expires_ms: NOW_MS + 300 * DAY_MS,
        certificate_life_ms: 700 * DAY_MS,
        ..NodeInfo::default()
    }
}

/// Names, subjects and severities of the findings after a change to the second node.
fn told(change: impl FnOnce(&mut Member, &mut NodeInfo)) -> Vec<(String, String, StatusVerdict)> {
    let mut members = [member(1, "a"), member(2, "b"), member(3, "c")];
    let mut info = [well(), well(), well()];
    change(&mut members[1], &mut info[1]);
    told_of(&members, &info.map(Some), true)
}

fn told_of(
    members: &[Member],
    nodes: &[Option<NodeInfo>],
    others_joined: bool,
) -> Vec<(String, String, StatusVerdict)> {
    let inputs = StatusInputs {
        backends: &[],
        facts: &BTreeMap::new(),
        volumes: &[],
        members,
        others_joined,
        nodes,
        certificates: &certificates::Certificates::default(),
        now_ms: NOW_MS,
        leads: true,
        bad_shards: 0,
        unreached: &[],
        counting: false,
        resilver: &ResilverStatus::default(),
    };
    let found = findings::find(&inputs).into_iter();
    found.map(|f| (f.name, f.subject, f.severity)).collect()
}

fn one(name: &str, subject: &str, severity: StatusVerdict) -> Vec<(String, String, StatusVerdict)> {
    vec![(name.into(), subject.into(), severity)]
}

#[test]
fn nothing_is_told_of_nodes_that_are_well() {
    assert!(told(|_, _| {}).is_empty());
    // Just started: the first backup is not late yet.
    let fresh = told(|_, info| {
        info.backup = BackupState::default();
        info.started_ms = NOW_MS - 60_000;
    });
    assert!(fresh.is_empty(), "{fresh:?}");
    // A large disk with a small percentage free, and a small disk with few bytes free, are fine.
    assert!(told(|_, info| info.disk_bytes = 100 << 40).is_empty());
    let small = told(|_, info| (info.disk_bytes, info.disk_free_bytes) = (8 << 30, 2 << 30));
    assert!(small.is_empty(), "{small:?}");
    let silent = told(|_, info| (info.disk_bytes, info.disk_free_bytes) = (0, 0));
    assert!(silent.is_empty(), "{silent:?}");
}

#[test]
fn each_trouble_has_its_name() {
    use StatusVerdict::{Critical, Warning};
    let silent = told(|member, _| member.healthy = false);
    assert_eq!(silent, one("METAD_DOWN", "m2", Warning));
    let learner = told(|member, _| member.voter = false);
    assert_eq!(learner, one("METAD_RENEWING", "m2", Warning));
    let same = told(|member, _| member.location = "a".parse().unwrap());
    assert_eq!(same, one("METAD_MAJORITY", "a", Warning));
    let old = told(|_, info| info.backup.newest_ms = NOW_MS - DAY_MS);
    assert_eq!(old, one("BACKUP_OLD", "m2", Warning));
    let failing = told(|_, info| info.backup.problem = "no space".into());
    assert_eq!(failing, one("BACKUP_FAILING", "m2", Warning));
    let shrunk = told(|_, info| info.backup.shrunk = Some((1_000, 3)));
    assert_eq!(shrunk, one("BACKUP_SHRUNK", "m2", Warning));
    let full = told(|_, info| info.disk_free_bytes = 3 << 30);
    assert_eq!(full, one("METAD_DISK_FULL", "m2", Warning));
    let full = told(|_, info| info.disk_free_bytes = 1 << 20);
    assert_eq!(full, one("METAD_DISK_FULL", "m2", Critical));
    let soon = told(|_, info| info.certificate_expires_ms = NOW_MS + 20 * DAY_MS);
    assert_eq!(soon, one("CERTIFICATE_EXPIRES", "m2", Warning));
    let over = told(|_, info| info.certificate_expires_ms = NOW_MS - 1);
    assert_eq!(over, one("CERTIFICATE_EXPIRES", "m2", Critical));
    // With a short lifetime the same number of days is enough.
    let short = told(|_, info| {
        info.certificate_expires_ms = NOW_MS + 20 * DAY_MS;
        info.certificate_life_ms = 60 * DAY_MS;
    });
    assert!(short.is_empty(), "{short:?}");
    for (clock_ms, told_of) in [
        (NOW_MS + 31_000, 1),
        (NOW_MS - 31_000, 1),
        (NOW_MS - 5_000, 0),
        (0, 0),
    ] {
        let off = told(|_, info| {
            info.clock_ms = clock_ms;
            *info = info.clone().heard_at(NOW_MS);
        });
        assert_eq!(off, one("METAD_CLOCK", "m2", Warning)[..told_of]);
    }
    let newer = told(|_, info| info.program = "2.0.0".into());
    assert_eq!(newer, one("METAD_VERSIONS", "metad", Warning));
}

/// A node that had started in 1970 was said to have written no backup for 499,608 hours.
#[test]
fn a_wrong_clock_does_not_make_backups_old() {
    let in_1970 = told(|_, info| {
        info.started_ms = 1_000;
        info.backup.newest_ms = 0;
        info.clock_ms = 60_000;
        *info = info.clone().heard_at(NOW_MS);
    });
    assert_eq!(in_1970, one("METAD_CLOCK", "m2", StatusVerdict::Warning));
    // After a clock was put right, the time of the cluster stays ahead for a while.
    let put_right = told(|_, info| {
        info.clock_ms = NOW_MS - 2 * DAY_MS;
        info.started_ms = info.clock_ms;
        info.backup.newest_ms = info.clock_ms;
    });
    assert_eq!(put_right, []);
}

/// After two of three metads were removed, or the cluster was restored, the status was OK with a single metad.
#[test]
fn fewer_than_three_metads_are_told_but_not_to_who_has_just_begun() {
    let members = [member(1, "a"), member(2, "b"), member(3, "c")];
    let nodes = [well(), well(), well()].map(Some);
    let few = |count: usize, others| told_of(&members[..count], &nodes[..count], others);
    let warning = one("METAD_FEW", "metad", StatusVerdict::Warning);
    assert_eq!([few(1, true), few(2, true)], [warning.clone(), warning]);
    assert!(few(1, false).is_empty() && few(3, true).is_empty());
}
