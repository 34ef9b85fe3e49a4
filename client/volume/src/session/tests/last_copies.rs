//! Local copies stay while the cluster cannot replace them.

use super::*;
use crate::store::layout::Stage;
use qsfs_disk::media::{DiskFault, SimMedia};

const FILE_BYTES: usize = 4_000_000;
const LIMIT_BYTES: u64 = 12_000_000;

fn limited(cluster: &FakeCluster, dir: &Path) -> SessionParts {
    SessionParts {
        cache_limit_bytes: Some(LIMIT_BYTES),
        ..parts(cluster, dir, 1)
    }
}

async fn store(session: &Session, name: &str, seed: u64) {
    write(session, name, &contents(seed, FILE_BYTES));
    session.sync(soon(), true, &|_| {}).await.unwrap();
    session.cache().enforce_limit();
}

/// Destroys two of the three shards of everything that was pushed, and lets metad know.
fn lose_all(cluster: &FakeCluster) {
    cluster.lose_shards(&[0, 1]);
    for record in cluster.metad().records.values_mut() {
        record.shards[0].state = ShardState::Missing;
        record.shards[1].state = ShardState::Corrupt;
    }
}

fn copy_bytes(session: &Session) -> u64 {
    let status = session.cache().status();
    status.evictable_bytes + status.read_cache.bytes
}

/// One disk was dead and the other had a bad sector. Further writes then evicted the only good copy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn written_and_fetched_data_stays_while_the_cluster_cannot_read_it() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let mut session = Session::begin(limited(&cluster, temp.path()))
        .await
        .unwrap();
    store(&session, "fetched", 1).await;
    session.evict_all();
    // A new session knows no earlier answer of metad.
    kill(session).await;
    session = Session::begin(limited(&cluster, temp.path()))
        .await
        .unwrap();
    check_files(&session, &[("fetched", 1)]).await;
    store(&session, "written", 2).await;
    lose_all(&cluster);
    for round in 0..2 {
        for seed in 3..8 {
            store(&session, &format!("later-{round}-{seed}"), seed).await;
        }
        let last_bytes = session.cache().status().read_cache.last_copy_bytes;
        assert!(last_bytes >= 2 * FILE_BYTES as u64);
        assert!(copy_bytes(&session) - last_bytes < LIMIT_BYTES);
        session.cache().set_max_age(Some(Duration::ZERO));
        session.cache().evict_old(u64::MAX);
        let evicted = session.evict_all();
        let kept = evicted.kept_in_doubt().unwrap();
        assert!(kept.contains("the cluster cannot read"), "{kept}");
        assert_eq!(copy_bytes(&session), last_bytes);
        kill(session).await;
        session = Session::begin(limited(&cluster, temp.path()))
            .await
            .unwrap();
    }
    check_files(&session, &[("fetched", 1), ("written", 2)]).await;
    session.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_stay_until_metad_and_enough_backends_are_back() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, temp.path()).await;
    store(&session, "a", 1).await;
    cluster.0.lock().unreachable = true;
    let evicted = session.evict_all();
    assert_eq!(evicted.bytes, 0);
    assert!(
        evicted
            .kept_in_doubt()
            .unwrap()
            .contains("metad has not confirmed")
    );

    cluster.set_verdict(&[1, 2, 3], Verdict::Down);
    cluster.0.lock().unreachable = false;
    assert_eq!(session.evict_all().bytes, 0);

    cluster.set_verdict(&[2, 3], Verdict::Suspect);
    assert_eq!(session.evict_all().bytes, 0);

    cluster.set_verdict(&[2, 3], Verdict::Up);
    session.cache().set_max_age(Some(Duration::ZERO));
    until("the copies are evicted without a command", async || {
        let namespace = session.filesystem.namespace();
        session.cache().tidy(namespace, &CancellationToken::new());
        session.cache().evict_old(u64::MAX);
        copy_bytes(&session) == 0
    })
    .await;
    session.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_takes_few_unconfirmed_copies_and_no_last_copy() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let disk = SimMedia::new();
    let parts = SessionParts {
        media: Arc::new(disk.clone()),
        cache_limit_bytes: Some(1 << 30),
        ..parts(&cluster, temp.path(), 1)
    };
    let session = Session::begin(parts).await.unwrap();
    store(&session, "lost", 1).await;
    lose_all(&cluster);
    session.evict_all();
    let last_bytes = copy_bytes(&session);
    for seed in 2..10 {
        store(&session, &format!("later-{seed}"), seed).await;
    }
    cluster.0.lock().unreachable = true;
    disk.inject(DiskFault::Capacity(session.local().local_bytes()));
    session.cache().make_room();
    assert_eq!(session.local().full_disk(), None);
    assert!(copy_bytes(&session) > last_bytes);

    disk.inject(DiskFault::Capacity(last_bytes));
    session.cache().make_room();
    assert_eq!(copy_bytes(&session), last_bytes);
    until("the full disk is reported", async || {
        let text = session.cache().full().unwrap_or_default();
        text.contains("the cluster cannot read")
    })
    .await;
    check_files(&session, &[("lost", 1)]).await;
    session.stop().await;
}

/// Flips a bit in the first pushed datafile of a stream, and returns its path.
pub(super) fn damage(session: &Session, stream: Stream) -> PathBuf {
    let file = session
        .local()
        .catalog()
        .at(stream, Stage::Pushed)
        .remove(0);
    let path = session.local().path_of(&file);
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[100] ^= 1;
    std::fs::write(&path, bytes).unwrap();
    path
}

/// One bad page made the mount delete the whole datafile, although no shards could replace it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bad_page_in_a_last_copy_spares_its_other_files() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, temp.path()).await;
    write(&session, "hit", &contents(1, 100_000));
    store(&session, "spared", 2).await;
    lose_all(&cluster);
    damage(&session, Stream::Data);
    assert!(read(&session, "hit").await.is_err());
    session.cache().enforce_limit();
    check_files(&session, &[("spared", 2)]).await;
    session.stop().await;
}

/// A mount deleted a journal that it could not verify, and only then found that the shards were gone too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_journal_stays_until_it_is_replaced() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, temp.path()).await;
    store(&session, "a", 1).await;
    let path = damage(&session, Stream::Meta);
    let damaged = std::fs::read(&path).unwrap();
    kill(session).await;
    let pieces = std::mem::take(&mut cluster.0.lock().pieces);
    assert!(
        Session::begin(parts(&cluster, temp.path(), 1))
            .await
            .is_err()
    );
    assert_eq!(std::fs::read(&path).unwrap(), damaged);

    cluster.0.lock().pieces = pieces;
    let session = begin(&cluster, temp.path()).await;
    assert_ne!(std::fs::read(&path).unwrap(), damaged);
    check_files(&session, &[("a", 1)]).await;
    session.stop().await;
}

/// The CSI driver deletes a state directory that has nothing to push, and a mount cuts what was not synced.
#[test]
fn an_unreadable_part_of_a_state_directory_does_not_count_as_empty() {
    let temp = tempfile::tempdir().unwrap();
    let dir = StateDir::new(temp.path());
    // Not even root can read a link to itself.
    let make_unreadable = |path: PathBuf| std::os::unix::fs::symlink(&path, &path).unwrap();
    assert!(!crate::stranded::has_unpushed(&dir).unwrap());
    make_unreadable(dir.write_behind());
    assert!(crate::stranded::has_unpushed(&dir).unwrap());
    make_unreadable(dir.datafiles());
    assert!(crate::stranded::has_unpushed(&dir).is_err());
    make_unreadable(dir.synced_point());
    let media: Arc<dyn Media> = Arc::new(qsfs_disk::media::DiskMedia);
    assert!(crate::store::synced_point::read(&media, &dir).is_err());
    make_unreadable(dir.aside());
    assert!(crate::unpushed_epochs::kept_aside(&media, &dir).is_err());
}

/// A reader took a record that a recovery had lost for a released one, and evicted the last copy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_keeps_data_without_a_record_until_no_file_uses_it() {
    for is_fetched in [true, false] {
        let cluster = FakeCluster::new("2+1", 0, 1);
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("a");
        let session = begin(&cluster, &dir).await;
        store(&session, "a", 1).await;
        if is_fetched {
            session.evict_all();
        }
        kill(session).await;
        let other = || SessionParts {
            takeover: true,
            ..parts(&cluster, &temp.path().join("b"), 2)
        };
        let writer = Session::begin(other()).await.unwrap();
        store(&writer, "b", 2).await;
        kill(writer).await;
        let follow = || SessionParts {
            read_only: true,
            ..parts(&cluster, &dir, 1)
        };
        let reader = Session::begin(follow()).await.unwrap();
        check_files(&reader, &[("a", 1)]).await;
        reader.stop().await;
        kill(reader).await;

        cluster.recover_without_first_datafile();
        // The other writer cannot give the record back, and the reader has nothing else to verify.
        std::fs::remove_dir_all(temp.path().join("b")).unwrap();
        std::fs::write(dir.join("verified"), u64::MAX.to_string()).unwrap();
        let reader = Session::begin(follow()).await.unwrap();
        let evicted = reader.evict_all();
        assert!(
            evicted
                .kept_in_doubt()
                .unwrap()
                .contains("the cluster cannot read")
        );
        check_files(&reader, &[("a", 1)]).await;

        let writer = Session::begin(other()).await.unwrap();
        writer
            .filesystem
            .unlink(Ino::ROOT, b"a", Caller::current())
            .unwrap();
        until("the unused copy is dropped", async || {
            sync(&writer).await.unwrap();
            reader.follow_now().await.unwrap();
            reader
                .cache()
                .tidy(reader.filesystem.namespace(), &CancellationToken::new());
            reader.cache().status().read_cache.last_copy_bytes == 0
        })
        .await;
    }
}

/// On a slow link, the recheck of the last copies was always running when an eviction wanted to ask, and the cache
/// stayed above its limit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_answers_bring_the_cache_back_to_its_limit() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let session = Session::begin(limited(&cluster, temp.path()))
        .await
        .unwrap();
    store(&session, "lost", 1).await;
    lose_all(&cluster);
    session.evict_all();
    let last_bytes = copy_bytes(&session);
    let cache = session.cache();
    cache.defer_eviction();
    for seed in 2..7 {
        store(&session, &format!("later-{seed}"), seed).await;
    }
    assert!(copy_bytes(&session) - last_bytes > LIMIT_BYTES);
    let gate = Arc::clone(&cluster.0.lock().records_gate);
    until("the cache is within its limit", async || {
        // No answer arrives while an eviction could wait for it.
        let _closed = gate.write().await;
        cache.tidy(session.filesystem.namespace(), &CancellationToken::new());
        cache.resume_eviction();
        cache.enforce_limit();
        cache.defer_eviction();
        copy_bytes(&session) - last_bytes < LIMIT_BYTES
    })
    .await;
    check_files(&session, &[("lost", 1)]).await;
    session.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ordered_eviction_covers_more_datafiles_than_one_question() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, temp.path()).await;
    store(&session, "lost", 1).await;
    lose_all(&cluster);
    let last_bytes = copy_bytes(&session);
    for id in 1..=2 * u64::from(crate::cluster::RECORDS_PAGE) {
        session.cache().keep(DatafileId(id), 0, &[1; 4096]);
    }
    assert!(copy_bytes(&session) > last_bytes);
    session.evict_all();
    assert_eq!(copy_bytes(&session), last_bytes);
    assert_eq!(
        session.cache().status().read_cache.last_copy_bytes,
        last_bytes
    );
    session.stop().await;
}
