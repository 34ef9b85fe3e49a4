//! Compaction of whole sessions.

use super::*;
use crate::control::{KeepRule, SnapshotAction};
use qsfs_disk::media::{DiskFault, SimMedia};
use qsfs_fs::filesystem::Caller;
use qsfs_fs::namespace::Time;
use qsfs_proto::api::{BackendFacts, Head};

/// Sizes of all committed data datafiles together.
fn stored(cluster: &FakeCluster) -> u64 {
    let rows = cluster.metad();
    let data = rows
        .records
        .values()
        .filter(|record| record.stream == Stream::Data);
    data.map(|record| record.plain_bytes).sum()
}

fn remove(session: &Session, name: &str) {
    session
        .filesystem
        .unlink(Ino::ROOT, name.as_bytes(), Caller::current())
        .unwrap();
}

/// Runs the job now instead of at the next event. The event loop must be stopped, because only one may run at a time.
async fn compact(session: &Session) {
    let mount = Arc::clone(&session.mount);
    tokio::task::spawn_blocking(move || mount.compact(&CancellationToken::new()))
        .await
        .unwrap();
}

async fn stop_event_loop(session: &Session) {
    session.tasks.cancel();
    session.stop_event_loop().await.unwrap();
}

/// Of many deleted files, a few survivors kept all datafiles alive: 240 MB of deleted files gave back 13 MB.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_files_give_their_space_back_though_others_share_their_datafiles() {
    let cluster = FakeCluster::new("4+2", 0, 2);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, temp.path()).await;
    // A snapshot would hold the deleted files.
    let rule = KeepRule::default();
    session
        .snapshots(SnapshotAction::Keep { rule })
        .await
        .unwrap();
    let name = |n: u64| format!("f{n}");
    for n in 0..120 {
        write(&session, &name(n), &contents(n, 200_000));
    }
    sync(&session).await.unwrap();
    session.evict_all();
    assert!(stored(&cluster) >= 24_000_000);
    for n in (0..120).filter(|n| n % 10 != 0) {
        remove(&session, &name(n));
    }
    // 2.4 MB are live. A quarter of that, and an eighth of a datafile, may stay dead.
    let most = 3_000_000 + session.local().settings().datafile_bytes / 8;
    until("the space does not come back", async || {
        sync(&session).await.unwrap();
        stored(&cluster) <= most
    })
    .await;
    cluster.check_stored();
    session.evict_all();
    for n in (0..120).step_by(10) {
        assert!(
            read(&session, &name(n)).await.unwrap() == contents(n, 200_000),
            "{n}"
        );
    }
    let head: Head = cluster.volume_now().head;
    session.end(soon(), &|_| {}).await.unwrap();
    // Another machine finds everything.
    let other = temp.path().join("other");
    let session = Session::begin(parts(&cluster, &other, 2)).await.unwrap();
    assert!(cluster.volume_now().head.datafile >= head.datafile);
    for n in (0..120).step_by(10) {
        assert!(
            read(&session, &name(n)).await.unwrap() == contents(n, 200_000),
            "{n}"
        );
    }
    session.stop().await;
}

/// The datafiles were found unused after the last journal had been closed, and no later journal was ever written.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_data_is_released_though_nothing_more_is_written() {
    let cluster = FakeCluster::new("4+2", 0, 2);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, temp.path()).await;
    write(&session, "removed", &contents(1, 1_000_000));
    sync(&session).await.unwrap();
    remove(&session, "removed");
    cluster.0.lock().unreachable = true;
    session.local().rotate();
    session.mount.list_dead();
    cluster.0.lock().unreachable = false;
    sync(&session).await.unwrap();
    until("the datafile is not released", async || {
        stored(&cluster) == 0
    })
    .await;
    session.stop().await;
}

/// After a large deletion, metad refused the request as too long every time, and no space came back any more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn more_datafiles_are_released_than_one_request_holds() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, temp.path()).await;
    write(&session, "kept", &contents(1, 1_000));
    sync(&session).await.unwrap();
    kill(session).await;
    {
        let records = &mut cluster.metad().records;
        let data = records
            .values()
            .find(|record| record.stream == Stream::Data)
            .cloned()
            .unwrap();
        for datafile in (100..)
            .map(DatafileId)
            .take(qsfs_proto::client::RECORDS_MAX + 1)
        {
            records.insert(
                datafile,
                EncodingRecord {
                    datafile,
                    ..data.clone()
                },
            );
        }
    }
    let session = begin(&cluster, temp.path()).await;
    write(&session, "empty", &[]);
    sync(&session).await.unwrap();
    until("the datafiles are not released", async || {
        stored(&cluster) == 1_000
    })
    .await;
    session.stop().await;
}

/// A reader had looked up where the data is, and compaction released that datafile before it was fetched.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_finds_data_that_was_moved_meanwhile() {
    let cluster = FakeCluster::new("4+2", 0, 2);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, temp.path()).await;
    let data = contents(1, 100_000);
    let ino = write(&session, "kept", &data);
    write(&session, "removed", &contents(2, 2_900_000));
    sync(&session).await.unwrap();
    session.evict_all();
    let mut buffer = vec![0; data.len()];
    let planned = session.filesystem.read(ino, 0, &mut buffer).unwrap();
    let old = planned.missing[0].datafile;
    remove(&session, "removed");
    until("the datafile is not released", async || {
        sync(&session).await.unwrap();
        cluster.0.lock().released.contains(&old)
    })
    .await;
    cluster.metad().tombstones.clear();
    session.evict_all();
    let filesystem = Arc::clone(&session.filesystem);
    let read = filesystem.complete_read(ino, 0, buffer, planned).await;
    assert!(read.unwrap() == data);
    session.stop().await;
}

/// The mount process is killed at many moments of compaction: while it copies, before and after the journal names the
/// copies, and around the release.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mount_that_is_killed_during_compaction_loses_nothing() {
    let cluster = FakeCluster::new("4+2", 0, 2);
    let temp = tempfile::tempdir().unwrap();
    let mut expected = std::collections::BTreeMap::<String, u64>::new();
    let mut released = 0;
    for round in 0..12_u64 {
        let session = begin(&cluster, temp.path()).await;
        for (name, seed) in &expected {
            let found = read(&session, name).await.unwrap();
            assert!(found == contents(*seed, 150_000), "{name} in round {round}");
        }
        for number in 0..30 {
            let name = format!("f{number}");
            let seed = round * 100 + number;
            // A tenth of the files is never changed again, so that every datafile keeps live bytes.
            if number % 10 == round % 10 || !expected.contains_key(&name) {
                write(&session, &name, &contents(seed, 150_000));
                expected.insert(name, seed);
            }
        }
        sync(&session).await.unwrap();
        for number in (0..30).filter(|number| number % 10 != round % 10) {
            let name = format!("f{number}");
            remove(&session, &name);
            expected.remove(&name);
        }
        session.filesystem.sync().unwrap();
        let mount = Arc::clone(&session.mount);
        let cancelled = CancellationToken::new();
        let ended = cancelled.clone();
        let compacting = tokio::task::spawn_blocking(move || mount.compact(&ended));
        tokio::time::sleep(Duration::from_millis(round * 7)).await;
        cancelled.cancel();
        compacting.await.unwrap();
        kill(session).await;
        released = cluster.0.lock().released.len();
    }
    assert!(released > 0, "no datafile was ever released");
    let session = begin(&cluster, temp.path()).await;
    sync(&session).await.unwrap();
    session.evict_all();
    for (name, seed) in &expected {
        assert!(
            read(&session, name).await.unwrap() == contents(*seed, 150_000),
            "{name}"
        );
    }
    session.stop().await;
}

/// Ten copies of a small file made its datafile look full, and the rest of it was never given back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shared_bytes_do_not_hide_dead_ones() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, temp.path()).await;
    let data = contents(1, 300_000);
    let original = write(&session, "original", &data);
    write(&session, "removed", &contents(2, 2_700_000));
    for number in 0..10 {
        let copy = write(&session, &format!("copy{number}"), &[]);
        session
            .filesystem
            .copy_range((original, 0), (copy, 0), 300_000, false, Caller::current())
            .unwrap();
    }
    remove(&session, "removed");
    sync(&session).await.unwrap();
    until("the space does not come back", async || {
        stored(&cluster) == 300_000
    })
    .await;
    session.evict_all();
    assert!(read(&session, "copy9").await.unwrap() == data);
    session.stop().await;
}

/// A full volume lost all its scheduled snapshots while the backends were already deleting more than enough.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scheduled_snapshots_are_removed_only_if_no_other_space_returns() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, temp.path()).await;
    write(&session, "removed", &contents(1, 100_000));
    session
        .filesystem
        .create_snapshot(b"hourly", true, Time::now())
        .unwrap();
    remove(&session, "removed");
    sync(&session).await.unwrap();
    stop_event_loop(&session).await;
    for (deleting_bytes, snapshots) in [(1 << 39, 1), (0, 0)] {
        let full = |backend| BackendFacts {
            backend,
            free_bytes: 0,
            deleting_bytes,
            ..BackendFacts::default()
        };
        cluster.0.lock().facts = (1..=4).map(qsfs_zstor::id::BackendId).map(full).collect();
        session
            .context
            .backends
            .refresh(Duration::ZERO)
            .await
            .unwrap();
        compact(&session).await;
        assert_eq!(session.filesystem.snapshots().unwrap().len(), snapshots);
    }
    session.stop().await;
}

/// On a slow connection, new data stayed unpushed until all copies before it in the queue were pushed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_do_not_pile_up_in_the_push_queue() {
    const DATAFILE_BYTES: u64 = 100_000;
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    cluster.metad().volume.settings.datafile_bytes = DATAFILE_BYTES;
    let session = begin(&cluster, temp.path()).await;
    for number in 0..40 {
        write(&session, &number.to_string(), &contents(number, 25_000));
    }
    sync(&session).await.unwrap();
    // From here on, nothing is pushed.
    stop_event_loop(&session).await;
    for number in (0..40).step_by(2) {
        remove(&session, &number.to_string());
    }
    compact(&session).await;
    let copied = session.mount.compaction.copied_bytes();
    assert!((1..=DATAFILE_BYTES).contains(&copied), "{copied} bytes");
    session.stop().await;
}

/// Checks the file of today, the file that only a snapshot has, and the accounting.
async fn check_after_crash(session: &Session, in_snapshot: Ino, step: u64) {
    session.evict_all();
    assert!(
        read(session, "kept").await.unwrap() == contents(1, 20_000),
        "step {step}"
    );
    let mut buffer = vec![0; 20_000];
    let planned = session
        .filesystem
        .read(in_snapshot, 0, &mut buffer)
        .unwrap();
    let found = session.filesystem.complete(buffer, planned.missing).await;
    assert!(found.unwrap() == contents(2, 20_000), "step {step}");
    assert!(
        session.space_report().await.unwrap().miscounted.is_empty(),
        "step {step}"
    );
}

/// The local disk loses power at its first write, sync, rename or removal, then at the second, and so on, until a whole
/// compaction with its push and release gets through.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_power_failure_at_any_step_of_compaction_loses_nothing() {
    for step in 0.. {
        let cluster = FakeCluster::new("2+1", 0, 1);
        let temp = tempfile::tempdir().unwrap();
        cluster.metad().volume.settings.datafile_bytes = 200_000;
        let mount = async |dir, disk: &SimMedia, read_only| {
            let media = Arc::new(disk.clone());
            let dir = temp.path().join(dir);
            Session::begin(SessionParts {
                media,
                read_only,
                ..parts(&cluster, &dir, 1)
            })
            .await
            .unwrap()
        };
        let disk = SimMedia::new();
        let session = mount("here", &disk, false).await;
        write(&session, "kept", &contents(1, 20_000));
        let old = write(&session, "old", &contents(2, 20_000));
        let snapshot = session.filesystem.create_snapshot(b"s", false, Time::now());
        let old = old.in_snapshot(snapshot.unwrap().number);
        write(&session, "dead", &contents(3, 100_000));
        sync(&session).await.unwrap();
        disk.inject(DiskFault::CrashAfter(step));
        for name in [&b"old"[..], b"dead"] {
            let removed = session
                .filesystem
                .unlink(Ino::ROOT, name, Caller::current());
            assert!(removed.is_ok() || disk.crashed());
        }
        until("compaction does not end", async || {
            session.local().ask_for_room();
            disk.crashed() || stored(&cluster) == 40_000
        })
        .await;
        kill(session).await;
        cluster.metad().tombstones.clear();
        let crashed = disk.crashed();

        let other = mount("elsewhere", &SimMedia::new(), true).await;
        check_after_crash(&other, old, step).await;
        other.stop().await;
        let session = mount("here", &disk.restart(step), false).await;
        sync(&session).await.unwrap();
        check_after_crash(&session, old, step).await;
        session.stop().await;
        if !crashed {
            assert!(step > 20, "compaction had only {step} steps");
            break;
        }
    }
}

/// The unfinished copy filled the cache. Writes failed, and compaction gave up and began again for ever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_extent_that_is_larger_than_the_cache_is_copied_while_writes_go_on() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, &temp.path().join("large")).await;
    let rule = KeepRule::default();
    session
        .snapshots(SnapshotAction::Keep { rule })
        .await
        .unwrap();
    let kept = contents(1, 2_000_000);
    write(&session, "kept", &kept);
    write(&session, "removed", &contents(2, 2_000_000));
    session.end(soon(), &|_| {}).await.unwrap();
    let parts = SessionParts {
        cache_limit_bytes: Some(1 << 20),
        ..parts(&cluster, &temp.path().join("small"), 2)
    };
    let session = Session::begin(parts).await.unwrap();
    let mut copy = session.local().write_copies().unwrap();
    for _ in 0..2 {
        copy.append(&kept).unwrap();
        session.cache().enforce_limit();
    }
    write(&session, "new", b"is accepted");
    drop(copy);

    remove(&session, "removed");
    until("the space does not come back", async || {
        sync(&session).await.unwrap();
        stored(&cluster) < 2_100_000
    })
    .await;
    assert!(read(&session, "kept").await.unwrap() == kept);
    session.stop().await;
}
