//! Volumes that are old, or have very many files.

use super::*;
use crate::store::open::local_names;

/// Only the bytes of the journals counted, so a quiet volume kept a record and a local file for each push of its life.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_pushes_do_not_pile_up() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let writer = begin(&cluster, &temp.path().join("writer")).await;
    let pushes = 3 * checkpoint::JOURNALS_MIN;
    for push in 0..pushes {
        write(&writer, "log", &push.to_le_bytes());
        sync(&writer).await.unwrap();
    }
    let most = usize::try_from(checkpoint::JOURNALS_MIN).unwrap();
    until("the journals pile up", async || {
        let local = local_names(writer.local().media(), writer.local().dir()).unwrap();
        cluster.metad().records.len().max(local.len()) <= most + most / 2
    })
    .await;
    writer.end(soon(), &|_| {}).await.unwrap();
    let new = Session::begin(parts(&cluster, &temp.path().join("new"), 2))
        .await
        .unwrap();
    assert!(
        new.recovery.fetched <= checkpoint::JOURNALS_MIN + 8,
        "{:?}",
        new.recovery
    );
    assert_eq!(read(&new, "log").await.unwrap(), (pushes - 1).to_le_bytes());
}

/// A checkpoint that was as large as the cache limit made every write fail for good.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metadata_beyond_the_cache_limit_leaves_room_for_writes() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let limit_bytes = 1 << 20;
    let parts = SessionParts {
        cache_limit_bytes: Some(limit_bytes),
        ..parts(&cluster, temp.path(), 1)
    };
    let writer = Session::begin(parts).await.unwrap();
    followers::add_large_attributes(&writer);
    checkpoint::take(writer.local(), writer.filesystem.namespace()).unwrap();
    sync(&writer).await.unwrap();
    writer.cache().enforce_limit();
    assert!(writer.cache().status().meta_bytes > limit_bytes);
    assert_eq!(writer.local().held(), None);
    write(&writer, "new", &contents(1, 100_000));
    sync(&writer).await.unwrap();
}
