//! metad is restored from a backup that lacks the newest commits of a client. The client still took them for committed:
//! it evicted the only copy, and after the next push the volume could not be mounted any more.

use super::*;
use crate::store::layout::Stage;
use qsfs_fs::filesystem::Caller;

/// The next renewal finds out that metad was restored.
async fn resumed(session: &Session, held: Epoch) {
    until("the session has a new epoch", async || {
        session.epoch() != held
    })
    .await;
}

/// Checks the files as another machine sees them that has only the key.
async fn check_elsewhere(cluster: &FakeCluster, dir: &Path, files: &[(&str, u64)]) {
    let taker = SessionParts {
        takeover: true,
        ..parts(cluster, dir, 9)
    };
    let session = Session::begin(taker).await.unwrap();
    check_files(&session, files).await;
    session.end(soon(), &|_| {}).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_mount_pushes_again_what_a_restored_metad_does_not_know() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let (session, backup) = with_backup(&cluster, &temp.path().join("a")).await;
    let held = session.epoch();
    cluster.restore(&backup);
    assert!(
        session.evict_all().datafiles == 0,
        "not before it was compared"
    );
    // This is written before the mount knows of the restore.
    write(&session, "later", &contents(3, 4_000_000));
    sync(&session).await.unwrap();
    assert!(session.epoch() > held);
    cluster.check_stored();
    session.evict_all();
    let files = [("old", 1), ("new", 2), ("later", 3)];
    check_files(&session, &files).await;
    assert_eq!(session.report().push_blocked, "");
    session.end(soon(), &|_| {}).await.unwrap();
    drop(session);
    let again = begin(&cluster, &temp.path().join("a")).await;
    check_files(&again, &files).await;
    again.end(soon(), &|_| {}).await.unwrap();
    check_elsewhere(&cluster, &temp.path().join("b"), &files).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metad_gets_the_records_of_evicted_datafiles_again() {
    for killed in [false, true] {
        let cluster = FakeCluster::new("2+1", 0, 1);
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("a");
        let (mut session, backup) = with_backup(&cluster, &dir).await;
        assert!(session.evict_all().datafiles > 0);
        let held = session.epoch();
        if killed {
            kill(session).await;
            cluster.restore(&backup);
            session = begin(&cluster, &dir).await;
        } else {
            cluster.restore(&backup);
            resumed(&session, held).await;
        }
        let files = [("old", 1), ("new", 2)];
        check_files(&session, &files).await;
        sync(&session).await.unwrap();
        assert_eq!(session.report().push_blocked, "");
        session.end(soon(), &|_| {}).await.unwrap();
        cluster.check_stored();
        check_elsewhere(&cluster, &temp.path().join("b"), &files).await;
    }
}

/// The backup lists journals that were released since, and whose shards are deleted. A late answer to that
/// release deleted journals that were to be pushed again, which blocked all pushes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_much_older_backup_needs_no_journal_that_is_gone() {
    for (killed, is_late) in [(false, false), (true, false), (false, true)] {
        let cluster = FakeCluster::new("2+1", 0, 1);
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("a");
        let (mut session, backup) = with_backup(&cluster, &dir).await;
        let gate = Arc::clone(&cluster.0.lock().releases_gate);
        let answers_wait = is_late.then_some(gate.write().await);
        let taken = {
            let store = Arc::clone(session.local());
            let filesystem = Arc::clone(&session.filesystem);
            tokio::task::spawn_blocking(move || {
                checkpoint::take(&store, filesystem.namespace()).unwrap()
            })
        };
        let taken = taken.await.unwrap();
        sync(&session).await.unwrap();
        let is_old = |one: &EncodingRecord| one.stream == Stream::Meta && one.datafile < taken;
        until("older journals are released", async || {
            !cluster.metad().records.values().any(is_old)
        })
        .await;
        let released = cluster.0.lock().released.clone();
        let key = |key: &[u8]| qsfs_zstor::piece::PieceKey::from_bytes(key).unwrap();
        cluster
            .0
            .lock()
            .pieces
            .retain(|(_, name), _| !released.contains(&key(name).datafile));
        let held = session.epoch();
        if killed {
            kill(session).await;
            cluster.restore(&backup);
            session = begin(&cluster, &dir).await;
        } else {
            cluster.set_trouble(&[1, 2, 3, 4], Some(Trouble::Full));
            cluster.restore(&backup);
            resumed(&session, held).await;
            drop(answers_wait);
            drop(gate.write().await);
            cluster.set_trouble(&[1, 2, 3, 4], None);
        }
        write(&session, "later", &contents(3, 4_000_000));
        sync(&session).await.unwrap();
        assert!(cluster.volume_now().head.recover_from >= taken);
        until("they are released again", async || {
            !cluster.metad().records.values().any(is_old)
        })
        .await;
        session.end(soon(), &|_| {}).await.unwrap();
        let files = [("old", 1), ("new", 2), ("later", 3)];
        check_elsewhere(&cluster, &temp.path().join("b"), &files).await;
    }
}

/// Datafiles without a record, a local copy or a saved record are reported as lost at every mount. All else works.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn contents_that_are_nowhere_are_named() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("a");
    let (session, backup) = with_backup(&cluster, &dir).await;
    session.evict_all();
    kill(session).await;
    std::fs::remove_file(dir.join(crate::store::saved_records::FILE)).unwrap();
    cluster.restore(&backup);
    for _ in 0..2 {
        let session = begin(&cluster, &dir).await;
        let said = session.report().push_blocked;
        assert!(said.contains("lost") && said.contains("in new"), "{said}");
        check_files(&session, &[("old", 1)]).await;
        assert!(read(&session, "new").await.is_err());
        kill(session).await;
    }
    let session = begin(&cluster, &dir).await;
    session
        .filesystem
        .unlink(Ino::ROOT, b"new", Caller::current())
        .unwrap();
    sync(&session).await.unwrap();
    assert_eq!(session.report().push_blocked, "");
    session.end(soon(), &|_| {}).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_counts_as_committed_that_has_no_record_after_a_restore() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("a");
    let (session, backup) = with_backup(&cluster, &dir).await;
    let held = session.epoch();
    // Nothing can be pushed, so the state is that right after the comparison.
    cluster.set_trouble(&[1, 2, 3, 4], Some(crate::testing::Trouble::Down));
    cluster.restore(&backup);
    resumed(&session, held).await;
    let waiting = session.local().catalog().at(Stream::Data, Stage::Sealed);
    assert!(!waiting.is_empty() && session.report().at_risk_bytes >= 4_000_000);
    // After a crash in this state everything is found again.
    kill(session).await;
    cluster.set_trouble(&[1, 2, 3, 4], None);
    let again = begin(&cluster, &dir).await;
    sync(&again).await.unwrap();
    again.end(soon(), &|_| {}).await.unwrap();
    check_elsewhere(&cluster, &temp.path().join("b"), &[("old", 1), ("new", 2)]).await;
}

/// Some journals in the middle have no record, as older versions left it after a restore.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_volume_with_a_gap_is_mounted_up_to_it_and_whole_where_it_was_written() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("a");
    let (session, backup) = with_backup(&cluster, &dir).await;
    write(&session, "later", &contents(3, 4_000_000));
    sync(&session).await.unwrap();
    session.end(soon(), &|_| {}).await.unwrap();
    drop(session);
    let head = cluster.volume_now().head.datafile;
    let last = backup.head();
    let is_lost = |one: &EncodingRecord| {
        one.stream == Stream::Meta && one.datafile > last && one.datafile < head
    };
    cluster.metad().records.retain(|_, one| !is_lost(one));

    let taker = parts(&cluster, &temp.path().join("b"), 2);
    let elsewhere = Session::begin(taker).await.unwrap();
    check_files(&elsewhere, &[("old", 1)]).await;
    assert!(matches!(
        read(&elsewhere, "later").await,
        Err(FsError::NotFound)
    ));
    let refused = elsewhere
        .filesystem
        .mkdir(Ino::ROOT, b"d", 0o755, Caller::current());
    assert!(refused.is_err());
    let said = elsewhere.report().push_blocked;
    assert!(
        said.contains("are missing") && said.contains("read-only"),
        "{said}"
    );
    elsewhere.end(soon(), &|_| {}).await.unwrap();
    assert_eq!(
        cluster.volume_now().head.datafile,
        head,
        "nothing is written over"
    );

    // The namespace of the machine that wrote them has these operations.
    let session = begin(&cluster, &dir).await;
    let files = [("old", 1), ("new", 2), ("later", 3)];
    check_files(&session, &files).await;
    until("a checkpoint closes the gap", async || {
        sync(&session).await.unwrap();
        cluster.volume_now().head.recover_from > head
    })
    .await;
    session.end(soon(), &|_| {}).await.unwrap();
    check_elsewhere(&cluster, &temp.path().join("c"), &files).await;
}

/// The backup has the old places of shards that moved since.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shards_that_moved_since_the_backup_are_found() {
    let cluster = FakeCluster::new("2+1", 0, 2);
    let temp = tempfile::tempdir().unwrap();
    let (session, backup) = with_backup(&cluster, &temp.path().join("a")).await;
    cluster.move_shard(0);
    cluster.move_shard(1);
    let held = session.epoch();
    cluster.restore(&backup);
    resumed(&session, held).await;
    session.end(soon(), &|_| {}).await.unwrap();
    check_elsewhere(&cluster, &temp.path().join("b"), &[("old", 1), ("new", 2)]).await;
}

/// The backup named shards that re-encoding had deleted since. The writer evicted the only good copies, and the
/// journals could not be read on any other machine.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn datafiles_whose_restored_records_have_no_shards_are_stored_again() {
    for killed in [false, true] {
        let cluster = FakeCluster::new("2+1", 0, 1);
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("a");
        let (mut session, backup) = with_backup(&cluster, &dir).await;
        let held = session.epoch();
        cluster.lose_shards(&[0, 1, 2]);
        cluster.set_trouble(&[1, 2, 3, 4], Some(Trouble::Full));
        cluster.restore(&backup);
        resumed(&session, held).await;
        if killed {
            kill(session).await;
            session = begin(&cluster, &dir).await;
        }
        until("the problem is known", async || {
            session
                .local()
                .catalog()
                .unverified()
                .get()
                .problem
                .is_some()
        })
        .await;
        assert_eq!(session.evict_all().datafiles, 0);
        cluster.set_trouble(&[1, 2, 3, 4], None);
        sync(&session).await.unwrap();
        cluster.check_stored();
        assert!(session.evict_all().datafiles > 0);
        assert_eq!(session.cache().status().evictable_bytes, 0);
        session.end(soon(), &|_| {}).await.unwrap();
        check_elsewhere(&cluster, &temp.path().join("b"), &[("old", 1), ("new", 2)]).await;
    }
}

/// A recovery lost the record of a datafile, and another machine wrote first. The former writer then set its copy
/// aside, or deleted it if it had followed that machine before.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_writer_pushes_its_last_copy_after_another_writer() {
    for (has_followed, is_damaged) in [(false, false), (true, false), (false, true)] {
        let cluster = FakeCluster::new("2+1", 0, 1);
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("a");
        let (session, _) = with_backup(&cluster, &dir).await;
        if is_damaged {
            last_copies::damage(&session, Stream::Data);
        }
        kill(session).await;
        let write_elsewhere_and_follow = async |name| {
            let taker = SessionParts {
                takeover: true,
                ..parts(&cluster, &temp.path().join(name), 2)
            };
            let taker = Session::begin(taker).await.unwrap();
            write(&taker, name, b"x");
            taker.end(soon(), &|_| {}).await.unwrap();
            let reader = SessionParts {
                read_only: true,
                ..parts(&cluster, &dir, 1)
            };
            let reader = Session::begin(reader).await.unwrap();
            reader.stop().await;
            kill(reader).await;
        };
        if has_followed {
            write_elsewhere_and_follow("before").await;
        }
        cluster.recover_without_first_datafile();
        write_elsewhere_and_follow("after").await;

        let back = begin(&cluster, &dir).await;
        crate::stranded::discard(back.local().dir()).unwrap();
        write(&back, "later", &contents(3, 4_000_000));
        back.sync(soon(), is_damaged, &|_| {}).await.unwrap();
        kill(back).await;
        let files = [("old", 1), ("new", 2), ("later", 3)];
        check_elsewhere(
            &cluster,
            &temp.path().join("c"),
            &files[usize::from(is_damaged)..],
        )
        .await;
    }
}

/// The former writer committed its saved record although the shards were gone, and the discard removed the last copy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_writer_hides_no_loss_of_a_volume_that_was_recovered_from_a_mirror() {
    for is_cached in [true, false] {
        let cluster = FakeCluster::new("2+1", 0, 1);
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("a");
        let session = begin(&cluster, &dir).await;
        write(&session, "old", &contents(1, 4_000_000));
        sync(&session).await.unwrap();
        if !is_cached {
            session.evict_all();
        }
        kill(session).await;
        cluster.recreate_without_first_datafile();

        let back = begin(&cluster, &dir).await;
        crate::stranded::discard(back.local().dir()).unwrap();
        let synced = back.sync(soon(), false, &|_| {}).await;
        assert_eq!(synced.is_ok(), is_cached, "{synced:?}");
        cluster.check_stored();
        kill(back).await;
        if is_cached {
            check_elsewhere(&cluster, &temp.path().join("b"), &[("old", 1)]).await;
        }
    }
}

/// A follower refused to evict anything after a restore, until it was mounted again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_evicts_again_once_it_has_found_its_head_after_a_restore() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let (writer, backup) = with_backup(&cluster, &temp.path().join("writer")).await;
    let reader = SessionParts {
        read_only: true,
        ..parts(&cluster, &temp.path().join("follower"), 2)
    };
    let follower = Session::begin(reader).await.unwrap();
    cluster.restore(&backup);
    assert!(!follower.cache().may_evict());
    write(&writer, "later", &contents(3, 4_000_000));
    sync(&writer).await.unwrap();
    let never = tokio_util::sync::CancellationToken::new();
    tokio::select! {
        () = follower.change_roles(|| {}, &never) => panic!("the follower was fenced"),
        () = until("the follower may not evict", async || follower.cache().may_evict()) => {}
    }
    follower.evict_all();
    check_files(&follower, &[("old", 1), ("new", 2)]).await;
    follower.stop().await;
    writer.stop().await;
}
