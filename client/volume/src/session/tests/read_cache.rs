//! The read cache of whole sessions.

use super::*;
use crate::cache::LOADED_AT_START;
use crate::control::{KeepRule, SnapshotAction};
use crate::store::usage::{Reuse, now_us};
use qsfs_fs::filesystem::Caller;
use qsfs_fs::store_api::DataExtent;

const MIB: usize = 1 << 20;

fn follower_parts(cluster: &FakeCluster, dir: &Path, limit_mib: u64) -> SessionParts {
    SessionParts {
        read_only: true,
        cache_limit_bytes: Some(limit_mib << 20),
        ..parts(cluster, dir, 2)
    }
}

async fn follower(cluster: &FakeCluster, dir: &Path, limit_mib: u64) -> Session {
    Session::begin(follower_parts(cluster, dir, limit_mib))
        .await
        .unwrap()
}

/// Returns a cluster whose volume has these files, with their sizes in MiB. Their seed is their size.
async fn cluster_with(files: &[(&str, usize)]) -> (FakeCluster, tempfile::TempDir) {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let writer = begin(&cluster, temp.path()).await;
    for (name, mib) in files {
        write(&writer, name, &contents(*mib as u64, mib * MIB));
        sync(&writer).await.unwrap();
    }
    writer.end(soon(), &|_| {}).await.unwrap();
    kill(writer).await;
    (cluster, tempfile::tempdir().unwrap())
}

/// Reads a file with empty memory caches, checks its contents, and returns whether anything was fetched.
async fn fetches(session: &Session, name: &str, expected: &[u8]) -> bool {
    let pieces = || session.fetcher.counters().pieces.load(Ordering::Relaxed);
    session.fetcher.clear();
    let before = pieces();
    assert!(read(session, name).await.unwrap() == expected, "{name}");
    pieces() > before
}

/// Returns how many bytes of a file are not local.
fn missing_bytes(session: &Session, name: &str) -> u64 {
    let extents = extents_of(session, name);
    let missing = extents.iter().flat_map(|one| {
        session
            .store
            .missing(one.datafile, one.offset..one.offset + one.bytes)
    });
    missing.map(|range| range.end - range.start).sum()
}

fn extents_of(session: &Session, name: &str) -> Vec<qsfs_fs::namespace::FileExtent> {
    let file = session
        .filesystem
        .lookup(Ino::ROOT, name.as_bytes())
        .unwrap()
        .unwrap();
    session
        .filesystem
        .namespace()
        .extents(file.ino, 0, u64::MAX, usize::MAX)
        .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_that_reads_each_file_three_times_spares_what_was_used_on_two_days() {
    let names = ["a", "b", "c", "d", "e", "f", "g", "h"];
    let files: Vec<_> = [("daily", 2)]
        .into_iter()
        .chain(names.map(|name| (name, 4)))
        .collect();
    let (cluster, temp) = cluster_with(&files).await;
    let yesterday = follower(&cluster, temp.path(), 20).await;
    fetches(&yesterday, "daily", &contents(2, 2 * MIB)).await;
    kill(yesterday).await;
    let today = follower(&cluster, temp.path(), 20).await;
    assert!(!fetches(&today, "daily", &contents(2, 2 * MIB)).await);
    let scanned = contents(4, 4 * MIB);
    for name in names.iter().flat_map(|name| [name; 3]) {
        fetches(&today, name, &scanned).await;
    }
    assert!(missing_bytes(&today, "a") > 0);
    assert_eq!(missing_bytes(&today, "daily"), 0);
    today.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_spares_what_this_machine_has_written_yesterday_and_read_today() {
    let (cluster, temp) = cluster_with(&[("archive", 30)]).await;
    let writer = || SessionParts {
        read_only: false,
        ..follower_parts(&cluster, temp.path(), 20)
    };
    let yesterday = Session::begin(writer()).await.unwrap();
    write(&yesterday, "daily", &contents(2, 2 * MIB));
    yesterday.end(soon(), &|_| {}).await.unwrap();
    kill(yesterday).await;
    let today = Session::begin(writer()).await.unwrap();
    assert!(!fetches(&today, "daily", &contents(2, 2 * MIB)).await);
    assert!(fetches(&today, "archive", &contents(30, 30 * MIB)).await);
    assert_eq!(missing_bytes(&today, "daily"), 0);
    today.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_of_the_volume_spares_what_is_in_regular_use_and_what_is_pinned() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let writer = begin(&cluster, &temp.path().join("writer")).await;
    let names = ["daily", "pinned", "twice", "archive"];
    let data = [
        contents(0, 2 * MIB),
        contents(1, MIB),
        contents(2, MIB),
        contents(3, 30 * MIB),
    ];
    for (name, data) in names.iter().zip(&data) {
        write(&writer, name, data);
        sync(&writer).await.unwrap();
    }
    let reader = follower(&cluster, &temp.path().join("reader"), 20).await;
    let pinned = extents_of(&reader, "pinned").into_iter().map(|one| {
        let whole = 0..MIB as u64;
        (one.datafile, vec![whole])
    });
    reader.cache().set_pinned(pinned.collect());
    fetches(&reader, "daily", &data[0]).await;
    // The kernel serves the next reads from its cache, so the mount only sees that the file is opened.
    let filesystem = &reader.filesystem;
    let daily = filesystem.lookup(Ino::ROOT, b"daily").unwrap().unwrap().ino;
    for _ in 0..2 {
        filesystem.open(daily).unwrap();
        filesystem.release(daily, Default::default()).unwrap();
    }
    for file in [1, 2, 2, 3] {
        fetches(&reader, names[file], &data[file]).await;
    }
    assert_eq!(
        names.map(|name| missing_bytes(&reader, name) == 0),
        [true, true, false, false]
    );
    let status = reader.cache().status();
    assert!(
        (10 << 20..=20 << 20).contains(&(status.local_bytes + status.read_cache.bytes)),
        "{status:?}"
    );

    reader.cache().set_max_age(Some(Duration::ZERO));
    until("unused copies stay", async || {
        reader.cache().evict_old(now_us());
        missing_bytes(&reader, "daily") == 2 << 20
    })
    .await;
    assert_eq!(missing_bytes(&reader, "pinned"), 0);
    reader.stop().await;
    writer.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compaction_puts_extents_in_order_and_a_follower_keeps_them() {
    const BLOCK: usize = 10_000;
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let writer = begin(&cluster, &temp.path().join("writer")).await;
    // A snapshot would hold the deleted file.
    let rule = KeepRule::default();
    writer
        .snapshots(SnapshotAction::Keep { rule })
        .await
        .unwrap();
    let data = contents(1, 50 * BLOCK);
    let kept = write(&writer, "kept", &[]);
    let gone = write(&writer, "gone", &[]);
    let write_at = |ino, offset: usize, bytes: &[u8]| {
        writer
            .filesystem
            .write(ino, offset as u64, bytes, false, Caller::current())
            .unwrap();
    };
    for step in 0..50 {
        let offset = step * 7 % 50 * BLOCK;
        write_at(kept, offset, &data[offset..][..BLOCK]);
        write_at(gone, step * 9 * BLOCK, &contents(2, 9 * BLOCK));
    }
    sync(&writer).await.unwrap();
    let reader = follower(&cluster, &temp.path().join("reader"), 100).await;
    reader.filesystem.watch_replay(Duration::ZERO).unwrap();
    assert!(fetches(&reader, "kept", &data).await);
    let before = extents_of(&reader, "kept");

    writer
        .filesystem
        .unlink(Ino::ROOT, b"gone", Caller::current())
        .unwrap();
    until("the follower sees no compaction", async || {
        sync(&writer).await.unwrap();
        reader.follow_now().await.unwrap();
        let now = extents_of(&reader, "kept");
        now.iter()
            .zip(&before)
            .filter(|(now, before)| now != before)
            .count()
            >= 25
    })
    .await;
    assert_eq!(missing_bytes(&reader, "kept"), 0);
    assert!(read(&reader, "kept").await.unwrap() == data);
    let mut moved = extents_of(&reader, "kept");
    moved.retain(|extent| !before.contains(extent));
    moved.sort_by_key(|extent| (extent.datafile, extent.offset));
    for copies in moved.chunk_by(|one, next| one.datafile == next.datafile) {
        assert!(copies.is_sorted_by_key(|extent| extent.start), "{copies:?}");
    }
    reader.stop().await;
    writer.stop().await;
}

/// A command, and a mount before the first scan of its pins, evicted pinned data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_evicted_until_the_pins_are_known() {
    let (cluster, temp) = cluster_with(&[("pinned", 1), ("other", 6), ("unread", 2)]).await;
    let reader = follower(&cluster, temp.path(), 20).await;
    let pins = reader.start_pins();
    for name in ["pinned", "other"] {
        pins.warm(name.into(), &|_| {}).await.unwrap();
    }
    pins.pin("pinned".into()).await.unwrap();
    drop(pins);
    kill(reader).await;

    let parts = follower_parts(&cluster, temp.path(), 4);
    let reader = SessionPlan::new(parts, TailOptions::default())
        .begin()
        .await
        .unwrap();
    let missing = || ["pinned", "other"].map(|name| missing_bytes(&reader, name));
    let evict = || {
        reader.cache().enforce_limit();
        reader.cache().evict_old(u64::MAX);
    };
    reader.cache().set_max_age(Some(Duration::ZERO));
    assert!(fetches(&reader, "unread", &contents(2, 2 * MIB)).await);
    evict();
    assert_eq!(missing(), [0, 0]);
    reader.start_pins().catch_up().await;
    evict();
    assert_eq!(missing(), [0, 6 << 20]);
    reader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_room_for_pins_is_measured_with_the_whole_read_cache() {
    let (cluster, temp) = cluster_with(&[("file", 1)]).await;
    let reader = follower(&cluster, temp.path(), 1_000).await;
    let datafile = extents_of(&reader, "file")[0].datafile;
    let read_cache = reader.cache().read_cache().unwrap();
    for segment in 1..LOADED_AT_START as u64 + 10 {
        read_cache.put(datafile, segment << 22, b"x");
    }
    let bytes = read_cache.bytes();
    kill(reader).await;
    let reader = follower(&cluster, temp.path(), 1_000).await;
    reader.start_pins().catch_up().await;
    assert_eq!(reader.cache().status().read_cache.bytes, bytes);
    reader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pinned_files_that_share_a_block_survive_the_eviction_of_their_datafile() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let writer = begin(&cluster, temp.path()).await;
    let files = [
        ("a", 100),
        ("b", 100),
        ("c", 100),
        ("d", 100_000),
        ("e", 100),
    ];
    for (name, bytes) in files {
        write(&writer, name, &contents(1, bytes));
    }
    sync(&writer).await.unwrap();
    // No task keeps these pins, so nothing is fetched again.
    let pinned = ["a", "c", "e"];
    let extents = pinned.map(|name| extents_of(&writer, name)[0]);
    let ranges = extents.map(|one| one.offset..one.offset + one.bytes);
    writer
        .cache()
        .set_pinned([(extents[0].datafile, ranges.into())].into());
    assert_eq!(writer.evict_all().datafiles, 1);
    assert!(missing_bytes(&writer, "d") > 0);
    assert_eq!(pinned.map(|name| missing_bytes(&writer, name)), [0; 3]);
    for name in pinned {
        assert_eq!(read(&writer, name).await.unwrap(), contents(1, 100));
    }
    writer.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_warmed_tree_displaces_reused_copies_instead_of_its_own_beginning() {
    let (cluster, temp) = cluster_with(&[("daily", 12), ("tree", 13)]).await;
    let reader = follower(&cluster, temp.path(), 20).await;
    for _ in 0..2 {
        fetches(&reader, "daily", &contents(12, 12 * MIB)).await;
    }
    let pins = reader.start_pins();
    let warmed = pins.warm("tree".into(), &|_| {}).await.unwrap();
    assert_eq!(warmed.contents.local_bytes, 13 << 20);
    reader.evict_all();
    assert!(missing_bytes(&reader, "tree") > 0);
    reader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moved_data_keeps_its_usage() {
    let (cluster, temp) = cluster_with(&[("daily", 1), ("other", 2)]).await;
    let reader = follower(&cluster, temp.path(), 20).await;
    for _ in 0..3 {
        fetches(&reader, "daily", &contents(1, MIB)).await;
    }
    let source = extents_of(&reader, "daily")[0];
    // The copy is in a datafile that is in use, so that it is not tidied away.
    let copy = DataExtent {
        datafile: extents_of(&reader, "other")[0].datafile,
        offset: 1 << 30,
        bytes: 1_000,
        crc: 0,
    };
    reader
        .cache()
        .follow_move((source.datafile, source.offset), &copy);
    let read_cache = reader.cache().read_cache().unwrap();
    let before = read_cache.usage_at(source.datafile, source.offset).unwrap();
    let after = read_cache.usage_at(copy.datafile, copy.offset).unwrap();
    assert_eq!(after.reuse, Reuse::InARow);
    assert!(after.last_used_us <= before.last_used_us);
    reader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_file_of_pins_is_reported_until_a_path_is_pinned() {
    let (cluster, temp) = cluster_with(&[("file", 1)]).await;
    let reader = follower(&cluster, temp.path(), 20).await;
    std::fs::write(temp.path().join("pins"), "damage").unwrap();
    let pins = reader.start_pins();
    assert!(
        pins.list()
            .await
            .unwrap()
            .problem
            .contains("pin the paths again")
    );
    assert_eq!(pins.pin("file".into()).await.unwrap().problem, "");
    reader.stop().await;
}
