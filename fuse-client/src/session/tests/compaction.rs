//! Compaction of whole sessions.

use super::*;
use crate::control::{KeepRule, SnapshotAction};
use qsfs_proto::api::Head;

/// Sizes of all committed data datafiles together.
fn stored(cluster: &FakeCluster) -> u64 {
    let world = cluster.0.lock();
    let data = world
        .records
        .values()
        .filter(|record| record.stream == Stream::Data);
    data.map(|record| record.plain_bytes).sum()
}

/// Of many deleted files, a few survivors kept all datafiles alive: 240 MB of deleted files gave back 13 MB.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_files_give_their_space_back_though_others_share_their_datafiles() {
    let (cluster, temp) = (FakeCluster::new("4+2", 0, 2), tempfile::tempdir().unwrap());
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
        let unlinked = session
            .filesystem
            .unlink(Ino::ROOT, name(n).as_bytes(), own_caller());
        unlinked.unwrap();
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
    let (cluster, temp) = (FakeCluster::new("4+2", 0, 2), tempfile::tempdir().unwrap());
    let session = begin(&cluster, temp.path()).await;
    write(&session, "removed", &contents(1, 1_000_000));
    sync(&session).await.unwrap();
    let unlinked = session
        .filesystem
        .unlink(Ino::ROOT, b"removed", own_caller());
    unlinked.unwrap();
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
    let (cluster, temp) = (FakeCluster::new("2+1", 0, 1), tempfile::tempdir().unwrap());
    let session = begin(&cluster, temp.path()).await;
    write(&session, "kept", &contents(1, 1_000));
    sync(&session).await.unwrap();
    kill(session).await;
    {
        let records = &mut cluster.0.lock().records;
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
    let (cluster, temp) = (FakeCluster::new("4+2", 0, 2), tempfile::tempdir().unwrap());
    let session = begin(&cluster, temp.path()).await;
    let data = contents(1, 100_000);
    let ino = write(&session, "kept", &data);
    write(&session, "removed", &contents(2, 2_900_000));
    sync(&session).await.unwrap();
    session.evict_all();
    let mut buffer = vec![0; data.len()];
    let planned = session.filesystem.read(ino, 0, &mut buffer).unwrap();
    let old = planned.missing[0].datafile;
    let removed = session
        .filesystem
        .unlink(Ino::ROOT, b"removed", own_caller());
    removed.unwrap();
    until("the datafile is not released", async || {
        sync(&session).await.unwrap();
        cluster.0.lock().released.contains(&old)
    })
    .await;
    cluster.0.lock().tombstones.clear();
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
    let (cluster, temp) = (FakeCluster::new("4+2", 0, 2), tempfile::tempdir().unwrap());
    let mut expected = std::collections::BTreeMap::<String, u64>::new();
    let mut released = 0;
    for round in 0..12_u64 {
        let session = begin(&cluster, temp.path()).await;
        for (name, seed) in &expected {
            let found = read(&session, name).await.unwrap();
            assert!(found == contents(*seed, 150_000), "{name} in round {round}");
        }
        for number in 0..30 {
            let (name, seed) = (format!("f{number}"), round * 100 + number);
            // A tenth of the files is never changed again, so that every datafile keeps live bytes.
            if number % 10 == round % 10 || !expected.contains_key(&name) {
                write(&session, &name, &contents(seed, 150_000));
                expected.insert(name, seed);
            }
        }
        sync(&session).await.unwrap();
        for number in (0..30).filter(|number| number % 10 != round % 10) {
            let name = format!("f{number}");
            let unlinked = session
                .filesystem
                .unlink(Ino::ROOT, name.as_bytes(), own_caller());
            unlinked.unwrap();
            expected.remove(&name);
        }
        session.filesystem.sync().unwrap();
        let (mount, cancelled) = (Arc::clone(&session.mount), CancellationToken::new());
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
