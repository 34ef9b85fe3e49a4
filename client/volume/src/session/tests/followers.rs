//! Followers of a writer that releases data and journals.

use super::*;
use crate::control::SnapshotAction;
use crate::store::open::local_names;

/// A follower that looks at the head only when the test says so.
pub(super) async fn paused_follower(
    cluster: &FakeCluster,
    dir: &Path,
    snapshot: Option<&str>,
) -> Session {
    let parts = SessionParts {
        read_only: true,
        snapshot: snapshot.map(str::to_owned),
        ..parts(cluster, dir, 2)
    };
    let follower = Session::begin(parts).await.unwrap();
    follower.tasks.cancel();
    follower
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_is_behind_reads_what_the_writer_has_released() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let writer = begin(&cluster, &temp.path().join("writer")).await;
    write(&writer, "a", &contents(1, 500_000));
    sync(&writer).await.unwrap();
    let follower = paused_follower(&cluster, &temp.path().join("follower"), None).await;
    write(&writer, "a", &contents(2, 500_000));
    sync(&writer).await.unwrap();
    until("nothing is released", async || {
        !cluster.0.lock().released.is_empty()
    })
    .await;
    assert!(read(&follower, "a").await.unwrap() == contents(1, 500_000));
    follower.stop().await;
    writer.stop().await;
}

/// A follower missed the last journal before a checkpoint and never followed again. When compaction had moved the data
/// of its files, it could not read them any more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_continues_with_a_checkpoint_if_the_journals_before_it_are_gone() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let writer = begin(&cluster, &temp.path().join("writer")).await;
    write(&writer, "a", b"0");
    let name = Some("first".to_owned());
    writer
        .snapshots(SnapshotAction::Create { name })
        .await
        .unwrap();
    sync(&writer).await.unwrap();
    let dir = temp.path().join("follower");
    let follower = paused_follower(&cluster, &dir, None).await;
    let snapshot = paused_follower(&cluster, &temp.path().join("snapshot"), Some("first")).await;
    for round in [b"1", b"2"] {
        write(&writer, "a", round);
        let taken = checkpoint::take(writer.local(), writer.filesystem.namespace()).unwrap();
        write(&writer, "later", round);
        sync(&writer).await.unwrap();
        until("the journals are not released", async || {
            cluster
                .0
                .lock()
                .records
                .range(..taken)
                .all(|(_, record)| record.stream == Stream::Data)
        })
        .await;
        follower.follow_now().await.unwrap();
        snapshot.follow_now().await.unwrap();
        assert_eq!(read(&follower, "a").await.unwrap(), round);
        assert_eq!(read(&follower, "later").await.unwrap(), round);
        assert_eq!(read(&snapshot, "a").await.unwrap(), b"0");
        assert_eq!(follower.filesystem.namespace().file_bytes(), 2);
        let local = local_names(follower.local().media(), follower.local().dir()).unwrap();
        assert!(local.iter().all(|name| name.id >= taken), "{local:?}");
    }
    kill(follower).await;
    let follower = paused_follower(&cluster, &dir, None).await;
    assert!(!follower.recovery.rebuilt);
    assert_eq!(read(&follower, "a").await.unwrap(), b"2");
    for session in [follower, snapshot, writer] {
        session.stop().await;
    }
}
