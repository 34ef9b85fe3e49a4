//! The schedule of snapshots in a session.

use super::*;

async fn follow_schedule(session: &Session) {
    let mount = Arc::clone(&session.mount);
    let round = move || mount.keep_snapshots(&CancellationToken::new());
    tokio::task::spawn_blocking(round).await.unwrap();
}

/// A schedule that made no snapshots was noticed only when one was needed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_that_cannot_be_made_is_reported_until_it_is_not_due_any_more() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, temp.path()).await;
    session.stop_event_loop().await;
    let long_ago = qsfs_fs::namespace::Time::default();
    session
        .filesystem
        .create_snapshot(b"old", true, long_ago)
        .unwrap();
    write(&session, "a", b"changed");
    let overdue = || session.mount.keeper.overdue(soon());
    assert_eq!(overdue(), None);
    // From now on the store refuses every record, as it does when its disk has failed.
    session.local().set_read_only();
    follow_schedule(&session).await;
    assert!(!overdue().unwrap().problem.is_empty());
    session.filesystem.stop_writing();
    follow_schedule(&session).await;
    assert_eq!(overdue(), None);
    session.stop().await;
}
