//! Checks of whole volumes on a cluster in memory.

#![expect(clippy::unwrap_used, reason = "tests")]

use super::history;
use qsfs_fs::namespace::{Action, Operation, Time};
use qsfs_fs::store_api::DataExtent;
use qsfs_proto::api::FsyncMode;
use qsfs_volume::session::{Session, SessionParts};
use qsfs_volume::testing::FakeCluster;
use qsfs_volume::testing::sessions::{parts, soon, sync, write};

/// Older versions could commit such journals, and `fsck` found no problem.
#[tokio::test(flavor = "multi_thread")]
async fn fsck_finds_journals_and_data_of_two_histories() {
    let cluster = FakeCluster::new("4+4", 1, 2);
    cluster.host_tails();
    cluster.metad().tail.fsync = FsyncMode::Remote;
    let base = tempfile::tempdir().unwrap();
    let begin = async |client: u8, read_only| {
        let parts = SessionParts {
            takeover: true,
            read_only,
            ..parts(&cluster, &base.path().join(client.to_string()), client)
        };
        Session::begin(parts).await.unwrap()
    };
    let writer = begin(1, false).await;
    let ino = write(&writer, "file", b"first");
    sync(&writer).await.unwrap();
    let problems = async |client| {
        let session = begin(client, true).await;
        let mut problems = Vec::new();
        let stored_crc = async |extent: DataExtent| {
            let read = session
                .fetcher()
                .read(extent.datafile, extent.offset, extent.bytes);
            Some(crc32fast::hash(&read.await.unwrap()))
        };
        let checked = history::check(&session, 100.0, stored_crc, &mut problems);
        checked.await.unwrap();
        problems
    };
    assert_eq!(problems(2).await, [""; 0]);

    let store = writer.local();
    let namespace = writer.filesystem.namespace();
    let mut extents = store.append_data(b"other").unwrap();
    extents[0].crc = crc32fast::hash(b"meant");
    let write = Action::Write {
        ino,
        offset: 0,
        extents,
        clear_privileges: false,
    };
    let last = namespace.applied_sequence();
    for sequence in [last, last + 1] {
        let record = Operation::new(sequence, Time::now(), write.clone()).encode();
        store.append_journal(&record).unwrap();
        namespace.replay(&record).unwrap();
    }
    writer.end(soon(), &|_| {}).await.unwrap();
    let [repeated, foreign] = problems(3).await.try_into().unwrap();
    assert!(repeated.contains("repeats operation"), "{repeated}");
    assert!(foreign.contains("other bytes"), "{foreign}");
}
