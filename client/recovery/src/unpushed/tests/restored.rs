//! metad is restored from a backup that lacks the newest commits of a client, and another writer continues from there.

use super::*;
use crate::unpushed::ExportConnection;
use qsfs_fs::filesystem::FsError;
use qsfs_volume::testing::sessions::{check_files, with_backup};

/// Another machine writes on top of the restored state, with datafile ids that this client had used. Nothing of either
/// is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_another_writer_went_on_without_is_kept_aside() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("a");
    let other = temp.path().join("b");
    let (session, backup) = with_backup(&cluster, &dir).await;
    kill(session).await;
    cluster.restore(&backup);
    let taker = SessionParts {
        takeover: true,
        ..parts(&cluster, &other, 2)
    };
    let taker = Session::begin(taker).await.unwrap();
    check_files(&taker, &[("old", 1)]).await;
    assert!(matches!(read(&taker, "new").await, Err(FsError::NotFound)));
    write(&taker, "theirs", &contents(5, 4_000_000));
    taker.end(soon(), &|_| {}).await.unwrap();

    let back = begin(&cluster, &dir).await;
    check_files(&back, &[("old", 1), ("theirs", 5)]).await;
    assert!(!back.recovery.set_aside.is_empty());
    back.end(soon(), &|_| {}).await.unwrap();
    let media: Arc<dyn Media> = Arc::new(DiskMedia);
    let state = StateDir::new(&dir);
    let kept = kept_aside(&media, &state).unwrap().remove(0);
    let scratch = tempfile::tempdir().unwrap();
    let names = scratch.path().to_owned();
    let load = move || Unpushed::load(&media, &state, kept, &names).unwrap();
    let found = tokio::task::spawn_blocking(load).await.unwrap();
    let paths: Vec<_> = found.changed.iter().map(|one| one.path.clone()).collect();
    assert!(paths.contains(&"new".into()), "{paths:?}");
}

/// The files were evicted, and only the saved records knew their shards.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn evicted_files_that_a_restore_has_undone_are_exported() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("a");
    let target = temp.path().join("exported");
    let (session, backup) = with_backup(&cluster, &dir).await;
    session.evict_all();
    kill(session).await;
    cluster.restore(&backup);
    let taker = SessionParts {
        takeover: true,
        ..parts(&cluster, &temp.path().join("b"), 2)
    };
    let taker = Session::begin(taker).await.unwrap();
    write(&taker, "theirs", &contents(5, 4_000_000));
    taker.end(soon(), &|_| {}).await.unwrap();
    // This mount saves the records anew.
    let back = begin(&cluster, &dir).await;
    back.end(soon(), &|_| {}).await.unwrap();

    let connection = ExportConnection {
        cluster: Arc::new(cluster.clone()),
        backends: Arc::clone(&back.context.backends),
        volume: back.volume().id,
        key: FakeCluster::key(),
    };
    let (media, state): (Arc<dyn Media>, _) = (Arc::new(DiskMedia), StateDir::new(&dir));
    let kept = kept_aside(&media, &state).unwrap().remove(0);
    let scratch = tempfile::tempdir().unwrap();
    let exported = tokio::task::block_in_place(|| {
        let found = Unpushed::load(&media, &state, kept, scratch.path()).unwrap();
        found.set_remote(connection.remote(&media, &state, &found.kept));
        found.export(&target, &tokio::runtime::Handle::current())
    });
    assert!(exported.problems.is_empty(), "{exported:?}");
    assert!(std::fs::read(target.join("new")).unwrap() == contents(2, 4_000_000));
}

/// A recovery kept the journal of a file, but not the record of its data. The export then found no file, and failed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_whose_records_a_recovery_has_lost_are_exported() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("a");
    let (session, _) = with_backup(&cluster, &dir).await;
    kill(session).await;
    cluster.recover_without_first_datafile();
    let taker = SessionParts {
        takeover: true,
        ..parts(&cluster, &temp.path().join("b"), 2)
    };
    let taker = Session::begin(taker).await.unwrap();
    write(&taker, "theirs", b"x");
    taker.sync(soon(), true, &|_| {}).await.unwrap();
    let reader = SessionParts {
        read_only: true,
        ..parts(&cluster, &dir, 1)
    };
    Session::begin(reader).await.unwrap().stop().await;

    let state = StateDir::new(&dir);
    let kept = kept_aside(&media(), &state).unwrap().remove(0);
    let scratch = tempfile::tempdir().unwrap();
    let load = || Unpushed::load(&media(), &state, kept, scratch.path());
    let mut found = tokio::task::block_in_place(load).unwrap();
    assert_eq!(names(&found), ["old"]);
    let target = temp.path().join("exported");
    assert_eq!(export(&found, &target).problems, []);
    assert!(std::fs::read(target.join("old")).unwrap() == contents(1, 4_000_000));

    found.changed.clear();
    assert_eq!(export(&found, &temp.path().join("nothing")).problems, []);
}
