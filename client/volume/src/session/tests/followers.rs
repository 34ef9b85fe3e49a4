//! Followers of a writer that releases data and journals.

use super::*;
use crate::control::SnapshotAction;
use crate::store::open::local_names;
use qsfs_fs::namespace::XattrMode;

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
                .metad()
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

/// Makes the checkpoint of a volume too large to be fetched at once.
pub(super) fn add_large_attributes(writer: &Session) {
    for number in 0..20 {
        let ino = write(writer, &format!("heavy{number}"), b"");
        let value = contents(number, 60_000);
        writer
            .filesystem
            .setxattr(ino, b"user.a", &value, XattrMode::Any, Caller::current())
            .unwrap();
    }
}

/// A standby fetched each checkpoint before it showed any later change, although it had all that is in it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_current_follower_goes_on_without_the_checkpoint_and_a_restart_resumes_its_download() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let writer = begin(&cluster, &temp.path().join("writer")).await;
    add_large_attributes(&writer);
    sync(&writer).await.unwrap();
    let dir = temp.path().join("follower");
    let follower = paused_follower(&cluster, &dir, None).await;
    write(&writer, "missed", b"0");
    let taken = checkpoint::take(writer.local(), writer.filesystem.namespace()).unwrap();
    write(&writer, "later", b"1");
    sync(&writer).await.unwrap();
    until("the journals are not released", async || {
        let records = &cluster.metad().records;
        records
            .range(..taken)
            .all(|(_, record)| record.stream == Stream::Data)
    })
    .await;
    follower.follow_now().await.unwrap();
    assert_eq!(read(&follower, "missed").await.unwrap(), b"0");
    assert_eq!(read(&follower, "later").await.unwrap(), b"1");
    assert!(follower.local().catalog().get(taken).is_none());
    assert!(follower.mount.deferred.missing_bytes() > Some(1 << 20));

    // Half of the checkpoint has arrived, and a power cut has left garbage behind it.
    let name = crate::recover::download::pushed_meta(taken);
    let whole = std::fs::read(writer.local().dir().datafile(name)).unwrap();
    let path = follower.local().dir().datafile(name);
    let part = path.with_extension("pushed.part");
    kill(follower).await;
    std::fs::write(&part, [&whole[..whole.len() / 2], &[7; 5_000]].concat()).unwrap();
    let inode = |path: &Path| std::os::unix::fs::MetadataExt::ino(&path.metadata().unwrap());
    let resumed = inode(&part);
    let reader = SessionParts {
        read_only: true,
        ..parts(&cluster, &dir, 2)
    };
    let follower = Session::begin(reader).await.unwrap();
    until("the checkpoint is local", async || path.exists()).await;
    assert!(std::fs::read(&path).unwrap() == whole);
    assert_eq!(inode(&path), resumed);
    assert!(!follower.recovery.rebuilt);
    assert_eq!(read(&follower, "later").await.unwrap(), b"1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deferred_checkpoint_arrives_later_and_replaces_the_journals() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let writer = begin(&cluster, &temp.path().join("writer")).await;
    add_large_attributes(&writer);
    sync(&writer).await.unwrap();
    let parts = SessionParts {
        read_only: true,
        ..parts(&cluster, &temp.path().join("follower"), 2)
    };
    let follower = Session::begin(parts).await.unwrap();
    for _ in 0..2 {
        let taken = checkpoint::take(writer.local(), writer.filesystem.namespace()).unwrap();
        sync(&writer).await.unwrap();
        until(
            "the follower lacks the checkpoint, or keeps more",
            async || {
                let names = follower
                    .local()
                    .media()
                    .list(&follower.local().dir().datafiles())
                    .unwrap();
                names == [crate::recover::download::pushed_meta(taken).file_name()]
            },
        )
        .await;
    }
}
