//! The audit log.

use super::*;
use crate::state::audit::{EVENTS_PER_HOUR_MAX, KEPT_MS};
use qsfs_types::api::{AuditAction, AuditEvent};

fn event(actor: &str, action: AuditAction) -> Box<AuditEvent> {
    Box::new(AuditEvent::new(actor, action, "dev", "text"))
}

fn events(cluster: &MemoryCluster) -> Vec<AuditEvent> {
    cluster.state().audit_events(0, usize::MAX).unwrap()
}

#[test]
fn only_what_was_applied_is_logged_and_names_the_lease_holder() {
    let mut cluster = MemoryCluster::new();
    let holder = |cluster: &MemoryCluster| {
        let volume = cluster.state().volume(VOLUME).unwrap().unwrap();
        cluster.state().lease_holder(&volume).unwrap()
    };
    assert_eq!(holder(&cluster).as_deref(), Some(""));
    for (actor, number) in [("first", 1), ("second", 2)] {
        let acquire = Command::Mutation(Mutation::AcquireLease {
            volume: VOLUME,
            client: client(number),
            holder: "host:1".into(),
            takeover: false,
        });
        let outcome = cluster.internal(Command::Audited(
            event(actor, AuditAction::Lease),
            acquire.into(),
        ));
        assert_eq!(outcome.is_ok(), actor == "first");
    }
    let actors: Vec<_> = events(&cluster)
        .into_iter()
        .map(|event| event.actor)
        .collect();
    assert_eq!(actors, ["first"]);
    assert_eq!(holder(&cluster).as_deref(), Some("first"));
    // A leader that cannot record names grants the next lease.
    cluster.acquire(2, true).unwrap();
    assert_eq!(holder(&cluster), None);
}

#[test]
fn a_flood_pushes_no_event_out_and_hides_no_other_kind() {
    let mut cluster = MemoryCluster::new();
    cluster
        .internal(Command::Audit(event("owner", AuditAction::Setting)))
        .unwrap();
    cluster.now_ms += 1_000;
    let began_ms = cluster.now_ms;
    for _ in 0..EVENTS_PER_HOUR_MAX + 9 {
        cluster
            .internal(Command::Audit(event("intruder", AuditAction::Setting)))
            .unwrap();
    }
    cluster
        .internal(Command::Audit(event("intruder", AuditAction::Removal)))
        .unwrap();
    let logged = events(&cluster);
    assert_eq!(logged[0].actor, "owner");
    assert_eq!(logged.len(), EVENTS_PER_HOUR_MAX as usize + 1);
    assert_eq!(logged.iter().map(|event| event.omitted).sum::<u64>(), 10);
    assert_eq!(logged.last().unwrap().action, AuditAction::Removal);
    assert_eq!(
        cluster.state().last_audit_event_before(began_ms).unwrap(),
        1
    );

    cluster.now_ms += KEPT_MS;
    cluster
        .internal(Command::Audit(event("owner", AuditAction::Setting)))
        .unwrap();
    assert_eq!(events(&cluster)[0].number, 2);
}

/// After a start with a clock that was 500 days ahead, each new event deleted four old ones.
#[test]
fn events_expire_by_the_witnessed_time_and_not_by_log_time() {
    let begin_log = Command::UpdatePushLog {
        volume: VOLUME,
        keep_from: 0,
        copies_deleted_on: None,
    };
    expire_by_witnessed_time(begin_log);
    // A cluster without any volume has no push log.
    expire_by_witnessed_time(Command::BeginTerm {
        term: 1,
        id: 7,
        index: 1,
    });
}

fn expire_by_witnessed_time(proof_of_version: Command) {
    const DAY_MS: u64 = 86_400_000;
    let mut cluster = MemoryCluster::new();
    cluster.internal(proof_of_version).unwrap();
    let end_ms = cluster.now_ms + KEPT_MS;
    for jump_ms in [0, 500 * DAY_MS] {
        cluster.now_ms += jump_ms;
        cluster
            .internal(Command::Audit(event("owner", AuditAction::Setting)))
            .unwrap();
    }
    for (reached_ms, is_due, left) in [(end_ms, false, 2), (end_ms + 2 * DAY_MS, true, 1)] {
        assert_eq!(
            cluster.state().is_audit_expiry_due(reached_ms).unwrap(),
            is_due
        );
        cluster
            .internal(Command::ExpireAuditEvents(reached_ms))
            .unwrap();
        assert_eq!(events(&cluster).len(), left);
        assert!(!cluster.state().is_audit_expiry_due(reached_ms).unwrap());
    }
}
