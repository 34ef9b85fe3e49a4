//! Journals get the room that they need, and neither their extra parity nor a full disk holds up a push.

use super::*;
use qsfs_proto::api::BackendFacts;
use qsfs_zstor::id::BackendId;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_journal_is_pushed_at_full_policy_whether_or_not_its_extra_copies_fit() {
    for (full, free_bytes, geometry) in [
        (&[][..], 1 << 40, "1+3"),
        (&[2, 4], 1 << 40, "1+3"),
        (&[], 1 << 20, "1+1"),
    ] {
        let cluster = FakeCluster::new("1+1", 1, 1);
        let facts = |id| BackendFacts {
            backend: BackendId(id),
            healthy: true,
            free_bytes,
            ..BackendFacts::default()
        };
        cluster.0.lock().facts = (1..=4).map(facts).collect();
        cluster.set_trouble(full, Some(Trouble::Full));
        let temp = tempfile::tempdir().unwrap();
        let session = begin(&cluster, temp.path()).await;
        write(&session, "empty", &[]);
        sync(&session).await.unwrap();
        let head = cluster.volume_now().head.datafile;
        let journal = cluster.metad().records[&head].clone();
        assert_eq!(journal.geometry.to_string(), geometry);
        let at_first_location = journal.shards.iter().filter(|shard| shard.backend.0 <= 2);
        assert_eq!(2 * at_first_location.count(), journal.shards.len());
        cluster.check_stored();
        session.stop().await;
    }
}

async fn report_free(
    cluster: &FakeCluster,
    session: &Session,
    facts: impl Fn(u64) -> BackendFacts,
) {
    let of = |id| BackendFacts {
        backend: BackendId(id),
        healthy: true,
        ..facts(id)
    };
    cluster.0.lock().facts = (1..=4).map(of).collect();
    let backends = &session.context.backends;
    backends.refresh(Duration::ZERO).await.unwrap();
}

/// Contents took the room that the next checkpoint needed, which then blocked all pushes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn contents_leave_the_reserve_for_names_and_a_waiting_write_is_reported() {
    const GIB: u64 = 1 << 30;
    let cluster = FakeCluster::new("1+1", 1, 1);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, temp.path()).await;
    let store = &session.mount.compaction.volume_store;
    // The bytes that are kept for names, those that wait for deletion, and whether a write fits or waits.
    for (reserve, deleting, fits, waits) in [
        (4, 0, false, false),
        (4, 8, false, true),
        (1, 8, true, false),
    ] {
        report_free(&cluster, &session, |_| BackendFacts {
            free_bytes: 4 * GIB,
            names_reserve_bytes: reserve * GIB,
            deleting_bytes: deleting * GIB,
            ..BackendFacts::default()
        })
        .await;
        assert_eq!(store.admit(GIB).is_ok(), fits);
        assert!(
            store.copy_bytes_max() > 0,
            "compaction can empty a full volume"
        );
        assert_eq!(
            session.mount.client_report().wanted_bytes > Some(GIB),
            waits
        );
    }
    session.stop().await;
}

/// `df` offered the room of deleted data, and the larger home took writes before the smaller one had got it back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_waits_for_the_room_of_deleted_data_at_the_smaller_home() {
    const MIB: u64 = 1 << 20;
    let cluster = FakeCluster::new("1+1", 1, 1);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, temp.path()).await;
    let store = &session.mount.compaction.volume_store;
    // These are the MiB that each disk of the second home has free, and is deleting. A volume keeps 256 MiB free.
    let report = async |free, deleting| {
        report_free(&cluster, &session, |id| BackendFacts {
            free_bytes: if id > 2 { free * MIB } else { 1 << 40 },
            deleting_bytes: if id > 2 { deleting * MIB } else { 0 },
            ..BackendFacts::default()
        })
        .await;
    };
    let waits = |bytes| match store.admit(bytes) {
        Ok(()) => false,
        Err(error) => {
            assert!(matches!(
                error,
                qsfs_fs::store_api::StoreError::SpaceReturns(_)
            ));
            true
        }
    };
    report(128, 100).await;
    assert!(waits(100 * MIB));
    // The copies of compaction went below the policy in the same way.
    let compaction = &session.mount.compaction;
    assert!((1..=256 * MIB).contains(&compaction.safe_copy_bytes_max()));
    report(0, 100).await;
    assert_eq!(compaction.safe_copy_bytes_max(), 0);
    report(228, 0).await;
    assert!(!waits(150 * MIB));
    report(128, 0).await;
    assert!(!waits(100 * MIB), "`df` has not offered this");
    session.stop().await;
}

/// Contents that were acknowledged before other programs filled a disk blocked the journals of all later deletions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_contents_are_pushed_to_the_last_backend_with_room() {
    let cluster = FakeCluster::new("1+1", 1, 1);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, temp.path()).await;
    write(&session, "acknowledged", &contents(1, 100_000));
    cluster.set_trouble(&[1, 2, 3], Some(Trouble::Full));
    report_free(&cluster, &session, |id| BackendFacts {
        free_bytes: if id == 4 { 1 << 40 } else { 0 },
        ..BackendFacts::default()
    })
    .await;
    let space = session.mount.compaction.volume_store.space();
    assert_eq!(space.unwrap().left_bytes, 0, "no new contents are accepted");
    session.sync(soon(), true, &|_| {}).await.unwrap();
    let records = cluster.metad().records.clone();
    assert!(records.values().any(|record| record.plain_bytes >= 100_000));
    assert!(records.contains_key(&cluster.volume_now().head.datafile));
    assert_eq!(session.mount.client_report().at_risk_bytes, 0);
    session.stop().await;
}

/// The journals of all deletions waited behind a routine checkpoint that did not fit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_routine_checkpoint_waits_until_it_fits() {
    let cluster = FakeCluster::new("1+1", 1, 1);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, temp.path()).await;
    let recover_from = || cluster.volume_now().head.recover_from;
    let leave_free = async |free_bytes| {
        let facts = |_| BackendFacts {
            free_bytes,
            ..BackendFacts::default()
        };
        report_free(&cluster, &session, facts).await;
    };
    write(&session, "first", &[]);
    sync(&session).await.unwrap();
    let first = recover_from();
    leave_free(200).await;
    for number in 0..140 {
        write(&session, &number.to_string(), &[]);
        sync(&session).await.unwrap();
    }
    assert_eq!(recover_from(), first);
    // This is less than the journals take, but enough for the checkpoint that replaces them.
    leave_free(6_000).await;
    until("a checkpoint", async || {
        write(&session, "last", &[]);
        sync(&session).await.unwrap();
        recover_from() > first
    })
    .await;
    session.stop().await;
}
