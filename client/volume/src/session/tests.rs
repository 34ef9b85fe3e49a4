//! Whole sessions against a cluster in memory: what was written comes back, whatever dies in between.

#![expect(clippy::unwrap_used, reason = "tests")]

mod age;
mod checkpoints;
mod compaction;
mod event_loop;
mod followers;
mod forks;
mod inventory;
mod last_copies;
mod memory_errors;
mod names;
mod offline;
mod read_cache;
mod restarts;
mod restored;
mod rollback;
mod snapshots;
mod tail;
mod unfinished;

use super::*;
use crate::push::checkpoint;
use crate::testing::sessions::{
    begin, check_files, contents, kill, parts, read, soon, sync, until, with_backup, write,
};
use crate::testing::{FakeCluster, Trouble, used_backends};
use qsfs_fs::filesystem::Caller;
use qsfs_fs::filesystem::FsError;
use qsfs_fs::namespace::Ino;
use qsfs_proto::api::Verdict;
use qsfs_zstor::id::DatafileId;
use qsfs_zstor::id::{ClusterId, Stream};
use qsfs_zstor::record::EncodingRecord;
use qsfs_zstor::record::ShardState;
use std::path::Path;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_synced_and_evicted_reads_back_equal() {
    let cluster = FakeCluster::new("4+4", 1, 2);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, temp.path()).await;
    let files: Vec<(String, Vec<u8>)> = (0..6)
        .map(|n| (format!("f{n}"), contents(n, 1_500_000)))
        .collect();
    // The first file fills no datafile, so that nothing is pushed meanwhile.
    write(&session, &files[0].0, &files[0].1);
    assert!(session.report().at_risk_bytes > 1_500_000);
    for (name, data) in &files[1..] {
        write(&session, name, data);
    }
    let synced = sync(&session).await.unwrap();
    assert!(synced.head > 0);
    assert_eq!(session.report().at_risk_bytes, 0);
    cluster.check_stored();
    let evicted = session.evict_all();
    assert!(evicted.datafiles >= 3, "{evicted:?}");
    assert_eq!(session.cache().status().evictable_bytes, 0);
    for (name, data) in &files {
        assert!(read(&session, name).await.unwrap() == *data, "{name}");
    }
    assert!(session.fetcher().counters().pieces.load(Ordering::Relaxed) > 0);
    let info = session.info(Path::new("f0")).await.unwrap().unwrap();
    assert!(
        info.datafiles[0].committed
            && info.datafiles[0].shards.len() == 8
            && info.datafiles[0].local == "remote"
    );
    // A second sync with nothing new pushes nothing.
    let commits = cluster.0.lock().commits;
    sync(&session).await.unwrap();
    assert_eq!(cluster.0.lock().commits, commits);
    session.end(soon(), &|_| {}).await.unwrap();
    assert_eq!(cluster.volume_now().lease, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_m_shards_may_be_gone_corrupt_or_dead_and_are_reported() {
    let cluster = FakeCluster::new("4+2", 0, 2);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, temp.path()).await;
    let data = contents(1, 2_500_000);
    write(&session, "a", &data);
    sync(&session).await.unwrap();
    cluster.lose_shards(&[1]);
    cluster.rot_shard(2);
    let is_reported = |shard, state| {
        let reports = &cluster.0.lock().metad.reports;
        reports
            .iter()
            .any(|report| report.shard == shard && report.state == state)
    };
    // On a busy machine a backend may seem slow. A read then reconstructs its shard, and never sees the damage.
    until("both shards are reported", async || {
        session.evict_all();
        assert!(read(&session, "a").await.unwrap() == data);
        is_reported(1, ShardState::Missing) && is_reported(2, ShardState::Corrupt)
    })
    .await;
    // With one shard too few, reading fails with the reason and does not hang.
    session.evict_all();
    cluster.lose_shards(&[3]);
    let error = read(&session, "a").await.unwrap_err().to_string();
    assert!(error.contains("usable shards"), "{error}");
    session.stop().await;
}

/// A lost location came back and shards were moved. A mount that had read these datafiles before kept looking for them
/// at the old places: every read was reconstructed, and intact shards were reported as missing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_that_moved_is_looked_for_once_and_not_reported() {
    let cluster = FakeCluster::new("4+2", 0, 2);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, temp.path()).await;
    let data = contents(1, 2_500_000);
    write(&session, "a", &data);
    sync(&session).await.unwrap();
    session.evict_all();
    assert!(read(&session, "a").await.unwrap() == data);
    cluster.move_shard(1);
    until("it is read at its new place", async || {
        let reconstructed = session.report().reconstructed;
        session.evict_all();
        assert!(read(&session, "a").await.unwrap() == data);
        session.report().reconstructed == reconstructed
    })
    .await;
    assert_eq!(session.report().shards_reported, 0);
    session.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_location_stops_neither_reads_nor_degraded_pushes() {
    let cluster = FakeCluster::new("4+4", 1, 2);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, temp.path()).await;
    let data = contents(2, 3_500_000);
    write(&session, "a", &data);
    sync(&session).await.unwrap();
    session.evict_all();
    cluster.set_trouble(&[1, 2, 3, 4], Some(Trouble::Down));
    assert!(read(&session, "a").await.unwrap() == data);
    // metad has not noticed yet: the client chooses other backends itself.
    write(&session, "b", &data);
    let briefly = Instant::now() + Duration::from_secs(2);
    let refused = session.sync(briefly, false, &|_| {}).await.unwrap_err();
    assert!(
        matches!(refused, SyncError::BelowPolicy { .. }),
        "{refused}"
    );
    cluster.set_verdict(&[1, 2, 3, 4], Verdict::Down);
    write(&session, "c", &data);
    let synced = session.sync(soon(), true, &|_| {}).await.unwrap();
    assert!(synced.below_policy > 0 && !synced.missing.is_empty());
    cluster.check_stored();
    session.evict_all();
    for name in ["a", "b", "c"] {
        assert!(read(&session, name).await.unwrap() == data, "{name}");
    }
    session.stop().await;
}

/// A sync right after an agent returned failed with "below policy", a moment before re-silvering finished.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sync_waits_for_re_silver_that_is_under_way() {
    let cluster = FakeCluster::new("4+4", 1, 2);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, temp.path()).await;
    cluster.set_trouble(&[1, 2, 3, 4], Some(Trouble::Down));
    write(&session, "a", &contents(3, 100_000));
    let re_silver = async {
        loop {
            tokio::time::sleep(Duration::from_millis(20)).await;
            let mut rows = cluster.metad();
            if rows.volume.head.datafile > DatafileId(0) {
                for record in rows.records.values_mut() {
                    for (shard, backend) in record.shards.iter_mut().zip(1..) {
                        shard.backend = qsfs_zstor::id::BackendId(backend);
                    }
                }
                return;
            }
        }
    };
    let (synced, ()) = tokio::join!(sync(&session), re_silver);
    assert_eq!(synced.unwrap().below_policy, 0);
    session.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backend_that_never_answers_is_read_around() {
    let cluster = FakeCluster::new("4+4", 1, 2);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, temp.path()).await;
    let data = contents(12, 2_000_000);
    write(&session, "a", &data);
    sync(&session).await.unwrap();
    session.evict_all();
    cluster.set_trouble(&[1, 5], Some(Trouble::Hangs));
    assert!(read(&session, "a").await.unwrap() == data);
    session.stop().await;
}

/// Real 0-db servers over TCP instead of backends in memory; a shard's pieces are deleted without the mount's
/// knowledge.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn real_backends_hold_what_is_pushed() {
    let cluster = FakeCluster::new("4+2", 0, 2);
    let temp = tempfile::tempdir().unwrap();
    let servers = CancellationToken::new();
    let media: Arc<dyn Media> = Arc::new(qsfs_disk::media::SimMedia::new());
    let mut engines = Vec::new();
    let count = cluster.metad().backends.len();
    for at in 0..count {
        let options = qsfs_zdb::engine::EngineOptions {
            media: Arc::clone(&media),
            root: Some(format!("/zdb{at}").into()),
            ..qsfs_zdb::engine::EngineOptions::default()
        };
        let engine = Arc::new(qsfs_zdb::engine::Engine::open(options).unwrap());
        engine.create_namespace("shards").unwrap();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        cluster.metad().backends[at].address.endpoint = listener.local_addr().unwrap().to_string();
        let config = qsfs_zdb::server::ServerConfig::default();
        engines.push(tokio::spawn(qsfs_zdb::server::serve(
            listener,
            engine,
            config,
            servers.clone(),
        )));
    }
    let ca = qsfs_proto::ca::CertificateAuthority::create(ClusterId::from_bytes([1; 16])).unwrap();
    let identity = ca.issue(qsfs_proto::api::Role::Client, "*").unwrap();
    let tls = qsfs_proto::tls::client_config(&identity).unwrap();
    let connector: Arc<dyn Connector> = Arc::new(crate::backends::ZdbConnector { tls });
    let parts = SessionParts {
        connector: Arc::clone(&connector),
        ..parts(&cluster, temp.path(), 1)
    };
    let session = Session::begin(parts).await.unwrap();
    let data = contents(13, 5_000_000);
    write(&session, "a", &data);
    sync(&session).await.unwrap();
    session.evict_all();
    let records: Vec<EncodingRecord> = cluster.metad().records.values().cloned().collect();
    for record in &records {
        let backend = record.shards[0].backend;
        let described = cluster
            .metad()
            .backends
            .iter()
            .find(|known| known.id == backend)
            .cloned()
            .unwrap();
        let client = connector.connect(&described);
        for key in qsfs_zstor::codec::Stripe::of(record).unwrap().shard_keys(0) {
            assert!(client.delete(&key.to_bytes()).await.unwrap());
        }
    }
    assert!(read(&session, "a").await.unwrap() == data);
    assert!(
        session
            .fetcher()
            .counters()
            .reconstructed
            .load(Ordering::Relaxed)
            > 0
    );
    session.end(soon(), &|_| {}).await.unwrap();
    servers.cancel();
    for engine in engines {
        engine.await.unwrap().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_backend_and_one_that_dies_mid_push_are_replaced() {
    let cluster = FakeCluster::new("4+2", 0, 3);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, temp.path()).await;
    let data = contents(3, 6_000_000);
    write(&session, "first", &data[..1000]);
    sync(&session).await.unwrap();
    let used: Vec<u64> = used_backends(&cluster).into_iter().collect();
    cluster.set_trouble(&used[..1], Some(Trouble::Full));
    cluster.set_trouble(&used[1..2], Some(Trouble::DiesAfter(1)));
    write(&session, "a", &data);
    let synced = session.sync(soon(), true, &|_| {}).await.unwrap();
    assert!(synced.head > 0);
    cluster.set_trouble(&used, None);
    cluster.check_stored();
    session.evict_all();
    assert!(read(&session, "a").await.unwrap() == data);
    session.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_answer_to_a_commit_is_asked_for() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, temp.path()).await;
    cluster.0.lock().lose_commit_answers = 2;
    write(&session, "a", &contents(4, 100_000));
    sync(&session).await.unwrap();
    cluster.check_stored();
    assert_eq!(cluster.0.lock().lose_commit_answers, 0);
    session.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_mount_finds_everything_and_pushes_on() {
    let cluster = FakeCluster::new("4+4", 1, 2);
    let temp = tempfile::tempdir().unwrap();
    let first = contents(5, 4_000_000);
    let second = contents(6, 2_000_000);
    {
        let session = begin(&cluster, temp.path()).await;
        write(&session, "a", &first);
        sync(&session).await.unwrap();
        write(&session, "b", &second);
        session.filesystem.sync().unwrap();
        // Nothing is pushed, and the lease is not released.
        kill(session).await;
    }
    let session = begin(&cluster, temp.path()).await;
    assert!(
        read(&session, "a").await.unwrap() == first && read(&session, "b").await.unwrap() == second
    );
    sync(&session).await.unwrap();
    cluster.check_stored();
    session.evict_all();
    assert!(read(&session, "b").await.unwrap() == second);
    session.end(soon(), &|_| {}).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn takeover_with_the_key_alone_shows_the_last_push_and_fences_the_old_writer() {
    let cluster = FakeCluster::new("4+4", 1, 2);
    let temp = tempfile::tempdir().unwrap();
    let old_dir = temp.path().join("old");
    let new_dir = temp.path().join("new");
    let data = contents(7, 5_000_000);
    let old = begin(&cluster, &old_dir).await;
    write(&old, "a", &data);
    write(&old, "gone", &data[..10]);
    old.filesystem
        .unlink(Ino::ROOT, b"gone", Caller::current())
        .unwrap();
    sync(&old).await.unwrap();
    write(&old, "unpushed", &data[..100_000]);
    old.filesystem.sync().unwrap();

    let held = Session::begin(parts(&cluster, &new_dir, 2))
        .await
        .unwrap_err();
    assert_eq!(held.exit_code(), 11, "{held}");
    // Read-only, so without a lease: it would fence the old mount, which is to be fenced by the epoch of the next one.
    let wrong = SessionParts {
        key: VolumeKey::from_bytes([1; 32]),
        read_only: true,
        ..parts(&cluster, &new_dir, 2)
    };
    let wrong = Session::begin(wrong).await.unwrap_err();
    assert_eq!(wrong.exit_code(), 12, "{wrong}");
    std::fs::remove_dir_all(&new_dir).unwrap();

    let taker = SessionParts {
        takeover: true,
        ..parts(&cluster, &new_dir, 3)
    };
    let new = Session::begin(taker).await.unwrap();
    assert!(read(&new, "a").await.unwrap() == data);
    assert!(matches!(
        read(&new, "unpushed").await,
        Err(FsError::NotFound)
    ));
    assert!(matches!(read(&new, "gone").await, Err(FsError::NotFound)));
    write(&new, "later", &data[..50_000]);
    sync(&new).await.unwrap();

    // The old mount learns of it with its next renewal.
    assert_eq!(
        tokio::time::timeout(Duration::from_secs(20), old.fenced())
            .await
            .unwrap(),
        new.epoch()
    );
    let refused = old
        .filesystem
        .mkdir(Ino::ROOT, b"d", 0o755, Caller::current())
        .unwrap_err();
    assert!(matches!(refused, FsError::ReadOnly(_)), "{refused}");
    assert!(old.end(soon(), &|_| {}).await.is_err());
    drop(old);
    let aside: Vec<_> = std::fs::read_dir(old_dir.join("aside").join("epoch-1"))
        .unwrap()
        .collect();
    assert!(aside.len() >= 2, "journal and data: {aside:?}");
    new.end(soon(), &|_| {}).await.unwrap();

    // It can mount again, and sees what the other wrote.
    let again = begin(&cluster, &old_dir).await;
    assert!(read(&again, "later").await.unwrap() == data[..50_000]);
    assert!(matches!(
        read(&again, "unpushed").await,
        Err(FsError::NotFound)
    ));
    again.end(soon(), &|_| {}).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_superseded_writer_that_was_killed_keeps_its_data_aside() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let old_dir = temp.path().join("old");
    let new_dir = temp.path().join("new");
    let data = contents(8, 300_000);
    {
        let old = begin(&cluster, &old_dir).await;
        write(&old, "a", &data);
        sync(&old).await.unwrap();
        write(&old, "unpushed", &data);
        old.filesystem.sync().unwrap();
        old.tasks.cancel();
        old.stop_pushing(false).await;
        old.local().stop();
    }
    let new = Session::begin(SessionParts {
        takeover: true,
        ..parts(&cluster, &new_dir, 2)
    })
    .await
    .unwrap();
    write(&new, "b", &data);
    new.end(soon(), &|_| {}).await.unwrap();
    let back = begin(&cluster, &old_dir).await;
    assert!(back.recovery.set_aside.len() >= 2, "{:?}", back.recovery);
    assert!(read(&back, "a").await.unwrap() == data && read(&back, "b").await.unwrap() == data);
    assert!(matches!(
        read(&back, "unpushed").await,
        Err(FsError::NotFound)
    ));
    back.end(soon(), &|_| {}).await.unwrap();
}

/// While another client held the volume, the old one was mounted read-only. It saved the other's epoch as its own. From
/// then on it took what it had never pushed for committed, and the other's datafiles for its own.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_does_not_mix_what_was_never_pushed_with_what_others_push() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let old_dir = temp.path().join("old");
    let new_dir = temp.path().join("new");
    let ours = contents(8, 300_000);
    let theirs = contents(9, 300_000);
    let old = begin(&cluster, &old_dir).await;
    write(&old, "a", &ours);
    sync(&old).await.unwrap();
    write(&old, "unpushed", &ours);
    old.stop().await;
    drop(old);
    let new = Session::begin(SessionParts {
        takeover: true,
        ..parts(&cluster, &new_dir, 2)
    })
    .await
    .unwrap();
    let follower = Session::begin(SessionParts {
        read_only: true,
        ..parts(&cluster, &old_dir, 1)
    })
    .await
    .unwrap();
    write(&new, "b", &theirs);
    sync(&new).await.unwrap();
    let looked = follower.follow_now().await.unwrap_err();
    assert_eq!(looked.exit_code(), 11, "{looked}");
    assert!(read(&follower, "unpushed").await.unwrap() == ours);
    assert!(matches!(read(&follower, "b").await, Err(FsError::NotFound)));
    follower.end(soon(), &|_| {}).await.unwrap();
    drop(follower);
    new.end(soon(), &|_| {}).await.unwrap();

    let back = begin(&cluster, &old_dir).await;
    assert!(back.recovery.set_aside.len() >= 2, "{:?}", back.recovery);
    assert!(read(&back, "b").await.unwrap() == theirs);
    assert!(matches!(
        read(&back, "unpushed").await,
        Err(FsError::NotFound)
    ));
    back.end(soon(), &|_| {}).await.unwrap();
}

/// A mount was killed after metad had committed a datafile and before it was marked so. The next mount pushed it again,
/// metad refused it because it existed, and this repeated for ever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_committed_unnoticed_is_not_pushed_again() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("a");
    let data = contents(11, 300_000);
    let session = begin(&cluster, &dir).await;
    write(&session, "a", &data);
    sync(&session).await.unwrap();
    let head = cluster.volume_now().head;
    kill(session).await;
    let mut unnoticed = 0;
    for entry in std::fs::read_dir(dir.join("datafiles")).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|stage| stage == "pushed") {
            std::fs::rename(&path, path.with_extension("sealed")).unwrap();
            unnoticed += 1;
        }
    }
    assert!(unnoticed >= 2, "data and journal");
    let again = begin(&cluster, &dir).await;
    sync(&again).await.unwrap();
    assert_eq!(cluster.volume_now().head, head, "nothing was to be pushed");
    assert!(read(&again, "a").await.unwrap() == data);
    write(&again, "b", &data);
    sync(&again).await.unwrap();
    assert!(cluster.volume_now().head.datafile > head.datafile);
    again.end(soon(), &|_| {}).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_begins_at_a_checkpoint_and_the_dead_are_released() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("a");
    let other = temp.path().join("b");
    let data = contents(9, 4_000_000);
    let session = begin(&cluster, &dir).await;
    write(&session, "dead", &data);
    write(&session, "a", &data[..70_000]);
    sync(&session).await.unwrap();
    session
        .filesystem
        .unlink(Ino::ROOT, b"dead", Caller::current())
        .unwrap();
    write(&session, "b", &data[..80_000]);
    sync(&session).await.unwrap();
    let taken = {
        let store = Arc::clone(session.local());
        let filesystem = Arc::clone(&session.filesystem);
        tokio::task::spawn_blocking(move || {
            checkpoint::take(&store, filesystem.namespace()).unwrap()
        })
        .await
        .unwrap()
    };
    write(&session, "c", &data[..90_000]);
    sync(&session).await.unwrap();
    assert_eq!(cluster.volume_now().head.recover_from, taken);
    assert!(cluster.volume_now().head.datafile > taken);
    until("three datafiles are released", async || {
        cluster.0.lock().released.len() >= 3
    })
    .await;
    session.end(soon(), &|_| {}).await.unwrap();
    cluster.check_stored();
    for again in 0..2 {
        let new = Session::begin(parts(&cluster, &other, 2)).await.unwrap();
        assert_eq!(new.recovery.rebuilt, again == 0, "{:?}", new.recovery);
        for (name, bytes) in [("a", 70_000), ("b", 80_000), ("c", 90_000)] {
            assert!(read(&new, name).await.unwrap() == data[..bytes], "{name}");
        }
        assert!(matches!(read(&new, "dead").await, Err(FsError::NotFound)));
        new.end(soon(), &|_| {}).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_journals_are_released_without_listing_the_whole_volume_each_time() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, temp.path()).await;
    until("the listing begins at an earlier checkpoint", async || {
        write(&session, "a", b"text");
        let store = Arc::clone(session.local());
        let filesystem = Arc::clone(&session.filesystem);
        let take = move || checkpoint::take(&store, filesystem.namespace()).unwrap();
        let taken = tokio::task::spawn_blocking(take).await.unwrap();
        sync(&session).await.unwrap();
        let is_old =
            |record: &EncodingRecord| record.stream == Stream::Meta && record.datafile < taken;
        until("older journals are released", async || {
            !cluster.metad().records.values().any(is_old)
        })
        .await;
        cluster.0.lock().metas_listed_after > DatafileId(0)
    })
    .await;
    session.end(soon(), &|_| {}).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_sees_what_the_writer_pushes_and_refuses_writes() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let data = contents(10, 200_000);
    let writer = begin(&cluster, &temp.path().join("w")).await;
    write(&writer, "a", &data);
    sync(&writer).await.unwrap();
    let follower = SessionParts {
        read_only: true,
        ..parts(&cluster, &temp.path().join("f"), 2)
    };
    let follower = Session::begin(follower).await.unwrap();
    assert!(read(&follower, "a").await.unwrap() == data);
    assert!(
        follower
            .filesystem
            .mkdir(Ino::ROOT, b"d", 0o755, Caller::current())
            .is_err()
    );
    write(&writer, "b", &data);
    sync(&writer).await.unwrap();
    until("the follower shows the file", async || {
        let found = follower.filesystem.lookup(Ino::ROOT, b"b").unwrap();
        found.is_some_and(|found| found.size >= 200_000)
    })
    .await;
    assert!(read(&follower, "b").await.unwrap() == data);
    follower.end(soon(), &|_| {}).await.unwrap();
    writer.end(soon(), &|_| {}).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_local_copy_of_committed_data_is_read_from_its_shards() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let data = contents(11, 400_000);
    let session = begin(&cluster, temp.path()).await;
    write(&session, "a", &data);
    sync(&session).await.unwrap();
    let pushed = session
        .local()
        .catalog()
        .at(Stream::Data, crate::store::layout::Stage::Pushed)
        .remove(0);
    let path = session.local().path_of(&pushed);
    let mut raw = std::fs::read(&path).unwrap();
    raw[123_456] ^= 4;
    std::fs::write(&path, raw).unwrap();
    assert!(read(&session, "a").await.unwrap() == data);
    session.cache().enforce_limit();
    assert_eq!(session.cache().status().damaged_dropped, 1);
    session.stop().await;
}

/// Unpushed data that the disk could not read was reported only after a sync had failed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_cannot_be_read_and_is_nowhere_else_is_reported_until_it_can() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, temp.path()).await;
    let data = contents(12, 400_000);
    write(&session, "a", &data);
    let datafiles = std::fs::read_dir(temp.path().join("datafiles")).unwrap();
    let paths = datafiles.map(|entry| entry.unwrap().path());
    let open = |path: &std::path::PathBuf| path.to_string_lossy().ends_with(".data.open");
    let path = paths.into_iter().find(open).unwrap();
    let flip = || {
        let file = std::fs::File::options()
            .read(true)
            .write(true)
            .open(&path)
            .unwrap();
        // The parity cannot repair two pages.
        for at in [123_456, 234_567] {
            let mut byte = [0];
            std::os::unix::fs::FileExt::read_exact_at(&file, &mut byte, at).unwrap();
            std::os::unix::fs::FileExt::write_all_at(&file, &[byte[0] ^ 4], at).unwrap();
        }
    };
    flip();
    assert!(read(&session, "a").await.is_err());
    let said = session.report().push_blocked;
    assert!(said.contains(".data.open"), "{said}");
    let look = |session: &Session| {
        let store = Arc::clone(session.local());
        tokio::task::spawn_blocking(move || store.retry_unreadable())
    };
    look(&session).await.unwrap();
    assert!(!session.report().push_blocked.is_empty());
    flip();
    look(&session).await.unwrap();
    assert_eq!(session.report().push_blocked, "");
    sync(&session).await.unwrap();
    session.evict_all();
    assert!(read(&session, "a").await.unwrap() == data);
    session.end(soon(), &|_| {}).await.unwrap();
}
