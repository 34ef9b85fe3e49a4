//! A mount starts with few records, and reads the others later.

use super::*;
use crate::store::saved_records::SavedRecords;
use qsfs_fs::namespace::Time;
use qsfs_fs::namespace::{Action, Operation};

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_is_used_before_its_records_are_read_and_pushed_after_that() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, &temp.path().join("first")).await;
    write(&session, "kept", b"1");
    sync(&session).await.unwrap();
    let lost = session.local().last_id().next();
    write(&session, "lost", b"2");
    let is_large = |limit| {
        session
            .filesystem
            .namespace()
            .uses_datafiles(limit)
            .unwrap()
    };
    assert!(is_large(2) && !is_large(3));
    session.end(soon(), &|_| {}).await.unwrap();
    let unused = DatafileId(20_000);
    {
        let rows = &mut *cluster.metad();
        let is_data = |(_, record): &(_, &EncodingRecord)| record.stream == Stream::Data;
        let (&id, _) = rows.records.range(lost..).find(is_data).unwrap();
        let record = rows.records.remove(&id).unwrap();
        rows.records.insert(
            unused,
            EncodingRecord {
                datafile: unused,
                ..record
            },
        );
    }
    cluster.0.lock().refuse_full_lists = true;

    let session = Session::begin(parts(&cluster, &temp.path().join("second"), 2))
        .await
        .unwrap();
    assert_eq!(read(&session, "kept").await.unwrap(), b"1");
    write(&session, "new", b"3");
    let commits = cluster.0.lock().commits;
    let early = Instant::now() + Duration::from_secs(2);
    session.sync(early, false, &|_| {}).await.unwrap_err();
    assert_eq!(cluster.0.lock().commits, commits);

    cluster.0.lock().refuse_full_lists = false;
    let missing = sync(&session).await.unwrap_err().to_string();
    assert!(missing.contains("they are in lost"), "{missing}");
    assert_eq!(session.report().at_risk_bytes, 0);
    let saved = SavedRecords::load(session.local().media(), session.local().dir());
    assert_eq!(saved.len(), 3, "kept, unused and new");
    until("the unused datafile is released", async || {
        write(&session, "new", b"4");
        sync(&session).await.unwrap_err();
        cluster.0.lock().released.contains(&unused)
    })
    .await;
}

/// A write stores its data before it appends to the journal, and a push may come in between.
#[tokio::test(flavor = "multi_thread")]
async fn an_unpushed_journal_may_name_an_evicted_datafile_from_before_the_head() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let session = begin(&cluster, temp.path()).await;
    let ino = write(&session, "file", b"early");
    let extents = session.local().append_data(b" late").unwrap();
    sync(&session).await.unwrap();
    write(&session, "other", b"1");
    sync(&session).await.unwrap();
    session.evict_all();
    assert!(session.local().catalog().get(extents[0].datafile).is_none());
    let sequence = session.filesystem.namespace().applied_sequence() + 1;
    let late = Action::Write {
        ino,
        offset: 5,
        extents,
        clear_privileges: false,
    };
    let record = Operation::new(sequence, Time::now(), late).encode();
    session.local().append_journal(&record).unwrap();
    session.local().sync().unwrap();
    kill(session).await;

    let session = begin(&cluster, temp.path()).await;
    assert_eq!(read(&session, "file").await.unwrap(), b"early late");
}
