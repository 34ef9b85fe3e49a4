//! Bits that flip in the memory of a writer.

use super::*;

async fn checkpoint(session: &Session) {
    let mount = Arc::clone(&session.mount);
    mount
        .checkpoint_wanted
        .store(true, std::sync::atomic::Ordering::Release);
    let take = move || mount.take_due_checkpoint(&CancellationToken::new());
    tokio::task::spawn_blocking(take).await.unwrap();
    sync(session).await.unwrap();
}

/// A checkpoint sealed an extent that had changed in memory, and the file had other bytes for good.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_changed_row_is_rebuilt_from_the_checkpoint_and_all_journals() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, &temp.path().join("first")).await;
    session.tasks.cancel();
    session.stop_event_loop().await.unwrap();
    let files = [
        "in the checkpoint",
        "in a pushed journal",
        "in the open journal",
    ];
    write(&session, files[0], &contents(0, 9_000));
    checkpoint(&session).await;
    let former = cluster.volume_now().head.recover_from;
    write(&session, files[1], &contents(1, 9_000));
    sync(&session).await.unwrap();
    write(&session, files[2], &contents(2, 9_000));
    let namespace = session.filesystem.namespace();
    namespace.damage_an_extent();
    namespace.flush().unwrap();
    assert!(namespace.has_memory_error());
    checkpoint(&session).await;
    assert!(!namespace.has_memory_error());
    assert!(cluster.volume_now().head.recover_from > former);
    let check = async |session: &Session| {
        for (seed, name) in (0..).zip(files) {
            assert!(
                read(session, name).await.unwrap() == contents(seed, 9_000),
                "{name}"
            );
        }
    };
    check(&session).await;
    session.end(soon(), &|_| {}).await.unwrap();
    check(&begin(&cluster, &temp.path().join("second")).await).await;
}

/// Compaction copied a byte that had changed in the cache of decrypted chunks, and gave it fresh checksums.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compaction_copies_no_byte_that_has_changed_in_the_cache() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, temp.path()).await;
    let data = contents(1, 200_000);
    write(&session, "old", &data);
    sync(&session).await.unwrap();
    session.evict_all();
    let is_data = |record: &&EncodingRecord| record.stream == Stream::Data;
    let datafile = cluster
        .metad()
        .records
        .values()
        .find(is_data)
        .unwrap()
        .datafile;
    let reading = session
        .fetcher
        .read_as(qsfs_link::Class::ReadAhead, datafile, 0, 1);
    reading.await.unwrap();
    session.fetcher.damage_cached_group(datafile);
    session.mount.compaction.require([datafile].into());
    until("the datafile is compacted", async || {
        let mount = Arc::clone(&session.mount);
        tokio::task::spawn_blocking(move || mount.seal_journal())
            .await
            .unwrap();
        sync(&session).await.unwrap();
        !cluster.metad().records.contains_key(&datafile)
    })
    .await;
    session.evict_all();
    assert!(read(&session, "old").await.unwrap() == data);
}

/// The writer went on from its own names, and nobody noticed that the disks could give no file.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stored_checkpoint_is_replaced_only_if_it_does_not_open() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, &temp.path().join("first")).await;
    write(&session, "old", &contents(0, 9_000));
    checkpoint(&session).await;
    write(&session, "new", &contents(1, 9_000));
    sync(&session).await.unwrap();
    let former = cluster.volume_now().head.recover_from;
    let check = || stored_names::check(&session.context, &session.mount, &session.fetcher);
    check().await.unwrap();
    assert!(!session.mount.checkpoint_wanted.load(Ordering::Acquire));
    sync(&session).await.unwrap();
    assert_eq!(cluster.volume_now().head.recover_from, former);

    cluster.seal_damage(former);
    session.evict_all();
    check().await.unwrap();
    until("a new checkpoint is committed", async || {
        cluster.volume_now().head.recover_from > former
    })
    .await;
    session.end(soon(), &|_| {}).await.unwrap();
    let elsewhere = begin(&cluster, &temp.path().join("second")).await;
    assert!(read(&elsewhere, "old").await.unwrap() == contents(0, 9_000));
}

/// Compaction copied the bytes that a changed row named, and released the right ones.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_changed_extent_is_repaired_before_compaction_uses_it() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, temp.path()).await;
    session.tasks.cancel();
    session.stop_event_loop().await.unwrap();
    write(&session, "old", &contents(1, 9_000));
    let namespace = session.filesystem.namespace();
    namespace.damage_an_extent();
    let scan = || namespace.references(&mut |_, _| std::ops::ControlFlow::Continue(()));
    assert!(scan().is_err() && namespace.has_memory_error());
    checkpoint(&session).await;
    assert!(scan().is_ok() && !namespace.has_memory_error());
    assert!(read(&session, "old").await.unwrap() == contents(1, 9_000));
}

/// The agent blocked all pushes, although the other backends were enough.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_that_damages_every_piece_is_left_out() {
    let cluster = FakeCluster::new("2+1", 0, 2);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, temp.path()).await;
    cluster.set_trouble(&[1, 2], Some(Trouble::DamagesPieces));
    write(&session, "new", &contents(1, 9_000));
    sync(&session).await.unwrap();
    cluster.check_stored();
}
