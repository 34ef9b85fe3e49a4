//! What a mount does by itself, without a sync or another request.

use super::*;
use qsfs_fs::filesystem::Caller;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn datafiles_are_pushed_after_the_push_interval_and_released_when_dead() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    cluster.metad().volume.settings.push_interval_ms = 200;
    let session = begin(&cluster, temp.path()).await;
    write(&session, "dead", &contents(1, 400_000));
    until("it is pushed", async || session.report().at_risk_bytes == 0).await;
    let head = cluster.volume_now().head.datafile;
    assert!(head > DatafileId(0));
    session
        .filesystem
        .unlink(Ino::ROOT, b"dead", Caller::current())
        .unwrap();
    until("it is released", async || {
        !cluster.0.lock().released.is_empty()
    })
    .await;
    assert!(cluster.volume_now().head.datafile > head);
    cluster.check_stored();
    session.end(soon(), &|_| {}).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cache_is_kept_within_its_limit() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let limited = SessionParts {
        cache_limit_bytes: Some(4_000_000),
        ..parts(&cluster, temp.path(), 1)
    };
    let session = Session::begin(limited).await.unwrap();
    for (name, seed) in [("a", 1), ("b", 2), ("c", 3)] {
        write(&session, name, &contents(seed, 1_500_000));
        sync(&session).await.unwrap();
    }
    until("the oldest datafile is evicted", async || {
        session.cache().status().local_bytes < 3_800_000
    })
    .await;
    for (name, seed) in [("a", 1), ("b", 2), ("c", 3)] {
        assert!(read(&session, name).await.unwrap() == contents(seed, 1_500_000));
    }
    session.end(soon(), &|_| {}).await.unwrap();
}
