//! The read cache of whole sessions.

use super::*;
use crate::control::{KeepRule, SnapshotAction};
use qsfs_fs::filesystem::Caller;

const MIB: usize = 1 << 20;

async fn follower(cluster: &FakeCluster, dir: &Path, limit_mib: u64) -> Session {
    let parts = SessionParts {
        read_only: true,
        cache_limit_bytes: Some(limit_mib << 20),
        ..parts(cluster, dir, 2)
    };
    Session::begin(parts).await.unwrap()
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
async fn a_scan_of_the_volume_spares_what_was_read_twice_and_what_is_pinned() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let writer = begin(&cluster, &temp.path().join("writer")).await;
    let names = ["daily", "pinned", "once", "archive"];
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
    for file in [0, 0, 1, 2, 3] {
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
        reader
            .cache()
            .tidy(reader.filesystem.namespace(), &CancellationToken::new());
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
