//! Rollbacks at moments that a test with real processes cannot choose.

use super::*;
use crate::session::role::Role;
use tempfile::tempdir;

/// Checks that the volume has only the file from before the backup of [`with_backup`].
async fn check_rolled_back(session: &Session) {
    check_files(session, &[("old", 1)]).await;
    assert!(matches!(read(session, "new").await, Err(FsError::NotFound)));
}

/// A writer that finds a restored metad pushes again whatever that metad lacks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_writer_that_missed_a_rollback_and_a_restore_does_not_undo_the_rollback() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempdir().unwrap();
    let (writer, state) = with_backup(&cluster, temp.path()).await;
    cluster.0.lock().unreachable = true;
    cluster.roll_back(&state);
    cluster.restore(&cluster.back_up());
    cluster.0.lock().unreachable = false;
    let is_fenced = async || writer.local().fenced().is_some();
    until("the writer goes on", is_fenced).await;
    kill(writer).await;
    let writer = begin(&cluster, temp.path()).await;
    check_rolled_back(&writer).await;
    writer.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollback_between_the_lookup_and_the_lease_strands_only_what_was_not_pushed() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempdir().unwrap();
    let (writer, _) = with_backup(&cluster, temp.path()).await;
    // The head stays the same, so only the epoch of the rollback tells that this file does not continue the volume.
    let state = cluster.back_up();
    write(&writer, "unpushed", b"unpushed");
    kill(writer).await;
    let looked_up = parts(&cluster, temp.path(), 1);
    cluster.roll_back(&state);
    let writer = Session::begin(looked_up).await.unwrap();
    assert_eq!(writer.recovery.set_aside.len(), 2);
    assert!(read(&writer, "unpushed").await.is_err());
    check_files(&writer, &[("old", 1), ("new", 2)]).await;
    writer.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_offline_session_does_not_join_a_volume_that_was_rolled_back() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempdir().unwrap();
    let (writer, _) = with_backup(&cluster, temp.path()).await;
    let state = cluster.back_up();
    write(&writer, "unpushed", b"unpushed");
    kill(writer).await;
    cluster.roll_back(&state);
    let parts = parts(&cluster, temp.path(), 1);
    let session = offline::begin_offline(&cluster, parts).await.unwrap();
    assert_eq!(offline::reconnect(&cluster, &session).await, Role::Outdated);
    assert!(session.report().offline.unwrap().contains("rolled back"));
    kill(session).await;
    let writer = begin(&cluster, temp.path()).await;
    assert!(read(&writer, "unpushed").await.is_err());
    writer.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_applies_no_journals_of_a_rollback_that_came_after_its_view() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempdir().unwrap();
    let dir = temp.path().join("writer");
    let (writer, state) = with_backup(&cluster, &dir).await;
    let follower = followers::paused_follower(&cluster, &temp.path().join("follower"), None).await;
    follower.stop_following().await;
    write(&writer, "last", b"last");
    sync(&writer).await.unwrap();
    kill(writer).await;
    let view = VolumeView::read(&cluster, follower.volume.id).await;
    cluster.roll_back(&state);
    let writer = begin(&cluster, &dir).await;
    assert!(writer.recovery.set_aside.is_empty());
    check_rolled_back(&writer).await;
    write(&writer, "other", b"other");
    sync(&writer).await.unwrap();
    let looked = follower
        .following
        .follower
        .lock()
        .await
        .look(&view.unwrap())
        .await;
    assert!(looked.unwrap_err().to_string().contains("rolled back"));
    check_files(&follower, &[("old", 1), ("new", 2)]).await;
    follower.stop().await;
    writer.stop().await;
}
