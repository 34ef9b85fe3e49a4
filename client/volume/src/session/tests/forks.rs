//! History forks: a state directory is put back to an earlier image, or metad is restored from a backup. The same
//! datafile ids and sequence numbers then meant two things, and files returned the bytes of other files.

use super::*;
use crate::tail::link::TailLink;
use crate::testing::Backup;
use qsfs_fs::filesystem::Caller;
use qsfs_fs::namespace::Time;
use qsfs_fs::namespace::{Action, Operation};
use qsfs_proto::api::{FsyncMode, TailLog};
use qsfs_tail::entry::TailItem;
use qsfs_tail::writer::{TailDemand, TailWriter};
use std::collections::BTreeSet;
use tempfile::{TempDir, tempdir};

const FILE_BYTES: usize = 40_000;

/// A cluster with tails, and the state directories of its clients.
struct Machines {
    cluster: FakeCluster,
    base: TempDir,
}

impl Machines {
    fn new() -> Self {
        let cluster = FakeCluster::new("4+4", 1, 2);
        cluster.host_tails();
        cluster.metad().tail.fsync = FsyncMode::Remote;
        let base = tempdir().unwrap();
        Self { cluster, base }
    }

    fn dir(&self, client: u8) -> PathBuf {
        self.base.path().join(client.to_string())
    }

    fn parts(&self, client: u8) -> SessionParts {
        SessionParts {
            takeover: true,
            ..parts(&self.cluster, &self.dir(client), client)
        }
    }

    async fn writer(&self, client: u8) -> Session {
        Session::begin(self.parts(client)).await.unwrap()
    }

    async fn follower(&self, client: u8) -> Session {
        let parts = SessionParts {
            read_only: true,
            ..self.parts(client)
        };
        Session::begin(parts).await.unwrap()
    }

    /// Like a real restore, it forgets the tail.
    fn restore(&self, backup: &Backup) {
        self.cluster.metad().tail.log = TailLog::default();
        self.cluster.restore(backup);
    }

    /// Copies the state directory of an idle client.
    fn take_image(&self, client: u8) {
        copy_dir(&self.dir(client), &self.base.path().join("image"));
    }

    fn revert(&self, client: u8) {
        std::fs::remove_dir_all(self.dir(client)).unwrap();
        std::fs::rename(self.base.path().join("image"), self.dir(client)).unwrap();
    }

    /// Checks the volume as a new machine finds it.
    async fn assert_volume_has(&self, names: &[&str]) {
        let session = self.writer(99).await;
        assert_shows(&session, names).await;
        session.end(soon(), &|_| {}).await.unwrap();
    }
}

fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for entry in from.read_dir().unwrap().map(Result::unwrap) {
        let target = to.join(entry.file_name());
        match entry.file_type().unwrap().is_dir() {
            true => copy_dir(&entry.path(), &target),
            false => drop(std::fs::copy(entry.path(), target)),
        }
    }
}

fn contents_of(name: &str) -> Vec<u8> {
    name.bytes().cycle().take(FILE_BYTES).collect()
}

/// Writes a file as far as the tail.
fn put(session: &Session, name: &str) {
    write(session, name, &contents_of(name));
    tokio::task::block_in_place(|| session.filesystem.sync()).unwrap();
}

async fn commit(session: &Session, name: &str) {
    put(session, name);
    sync(session).await.unwrap();
}

/// Commits a checkpoint, and waits until the journals before it are gone.
async fn commit_checkpoint(session: &Session) {
    let taken = checkpoint::take(session.local(), session.filesystem.namespace()).unwrap();
    sync(session).await.unwrap();
    until("the journals are not released", async || {
        let local = session.local().catalog().all();
        let mut older = local.iter().filter(|file| file.name.id < taken);
        older.all(|file| file.name.stream == Stream::Data)
    })
    .await;
}

/// Checks that the session has these files with their own bytes, and no others.
async fn assert_shows(session: &Session, names: &[&str]) {
    for name in names {
        let found = read(session, name).await;
        assert!(found.is_ok_and(|data| data == contents_of(name)), "{name}");
    }
    let files = session.filesystem.namespace().inodes() - 1;
    assert_eq!(files, names.len() as u64, "{names:?}");
}

async fn stop(session: Session) {
    session.stop().await;
    kill(session).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn writers_that_continue_the_same_state_use_different_datafile_ids() {
    let machines = Machines::new();
    let backup = machines.cluster.back_up();
    let mut used = BTreeSet::new();
    for client in 1..=3 {
        let session = machines.writer(client).await;
        commit(&session, "file").await;
        stop(session).await;
        for id in machines.cluster.metad().records.keys() {
            assert!(used.insert(*id), "datafile {id} means two things");
        }
        machines.restore(&backup);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reverted_machine_continues_from_the_real_state_of_the_volume() {
    let later = ["contract", "second", "third"];
    for (pushes, checkpoint) in [(1, false), (3, false), (1, true)] {
        let machines = Machines::new();
        let session = machines.writer(1).await;
        commit(&session, "base").await;
        put(&session, "early");
        machines.take_image(1);
        for name in &later[..pushes] {
            commit(&session, name).await;
        }
        if checkpoint {
            commit_checkpoint(&session).await;
        }
        session.end(soon(), &|_| {}).await.unwrap();
        kill(session).await;
        machines.revert(1);

        let session = machines.writer(1).await;
        let mut names = [&["base", "early"], &later[..pushes]].concat();
        assert_shows(&session, &names).await;
        assert!(!session.recovery.set_aside.is_empty());
        commit(&session, "pushed").await;
        put(&session, "log");
        stop(session).await;
        names.extend(["pushed", "log"]);
        machines.assert_volume_has(&names).await;
    }
}

/// The image has the beginning of a datafile that was filled and committed later, while the head stayed.
#[tokio::test(flavor = "multi_thread")]
async fn a_reverted_machine_does_not_push_the_beginning_of_a_committed_datafile() {
    let machines = Machines::new();
    machines.cluster.metad().tail.fsync = FsyncMode::Local;
    let no_tail = TailOptions {
        off: true,
        ..TailOptions::default()
    };
    let session = Session::begin_with(machines.parts(1), no_tail)
        .await
        .unwrap();
    commit(&session, "base").await;
    put(&session, "early");
    machines.take_image(1);
    put(&session, "late");
    let records = || machines.cluster.metad().records.len();
    let before = records();
    session.local().rotate_data();
    until("the data is not committed", async || records() > before).await;
    stop(session).await;
    machines.revert(1);

    let session = machines.writer(1).await;
    assert!(!session.recovery.set_aside.is_empty());
    commit(&session, "new").await;
    stop(session).await;
    machines.assert_volume_has(&["base", "new"]).await;
}

/// A reverted writer of an older version left such a tail. A takeover applied its end to the committed files.
#[tokio::test(flavor = "multi_thread")]
async fn a_tail_of_another_history_is_not_applied() {
    for checkpoint in [false, true] {
        let machines = Machines::new();
        let session = machines.writer(1).await;
        commit(&session, "contract").await;
        if checkpoint {
            commit_checkpoint(&session).await;
        }
        session.stop_pushing(true).await;
        let last = session.filesystem.namespace().applied_sequence();
        let contract = session.filesystem.lookup(Ino::ROOT, b"contract");
        let punch = Action::Punch {
            ino: contract.unwrap().unwrap().ino,
            offset: 0,
            bytes: 100,
            extend_to: 0,
            clear_privileges: false,
        };
        let log = machines.cluster.metad().tail.log.clone();
        let log = TailLog {
            epoch: session.epoch().next(),
            ..log
        };
        machines.cluster.metad().volume.epoch = log.epoch;
        let mut tail = TailWriter::new(TailLink::of(&session.context), log, DatafileId(0));
        let demand = TailDemand {
            across_locations: true,
            remote_fsync: false,
        };
        for sequence in [last, last + 1] {
            let operation = Operation::new(sequence, Time::now(), punch.clone());
            let item = TailItem {
                sequence,
                place: None,
                bytes: operation.encode().into(),
            };
            // Each has a segment of its own.
            tail.open(demand).await.unwrap();
            tail.append(DatafileId(1), &[item]).await.unwrap();
            tail.close();
        }
        drop(tail);
        session.stop().await;
        assert_shows(&machines.follower(2).await, &["contract"]).await;
        machines.assert_volume_has(&["contract"]).await;
    }
}

/// A process that is put back with its memory has the right epoch. It showed its old state, and accepted writes on top
/// of it.
#[tokio::test(flavor = "multi_thread")]
async fn a_writer_stops_when_its_twin_has_moved_the_head() {
    let machines = Machines::new();
    let session = machines.writer(1).await;
    commit(&session, "base").await;
    let head = session.local().last_id().next();
    machines.cluster.metad().volume.head.datafile = head;
    let fenced = tokio::time::timeout(Duration::from_secs(30), session.fenced());
    fenced.await.unwrap();
    let refused = session
        .filesystem
        .mkdir(Ino::ROOT, b"d", 0o755, Caller::current());
    assert!(matches!(refused, Err(FsError::ReadOnly(_))));
    session.stop().await;
}

/// Such a process also took the record of its twin for that of its own commit.
#[tokio::test(flavor = "multi_thread")]
async fn a_writer_stops_when_its_twin_has_committed_the_same_datafile() {
    let machines = Machines::new();
    let session = machines.writer(1).await;
    commit(&session, "base").await;
    put(&session, "file");
    let head = machines.cluster.volume_now().head;
    {
        let rows = &mut *machines.cluster.metad();
        let is_data = |record: &&EncodingRecord| record.stream == Stream::Data;
        let model = rows.records.values().find(is_data).unwrap().clone();
        let mut ids = (head.datafile.0..=session.local().last_id().0).map(DatafileId);
        let datafile = ids.find(|id| session.local().is_open(*id)).unwrap();
        rows.records
            .insert(datafile, EncodingRecord { datafile, ..model });
    }
    sync(&session).await.unwrap_err();
    assert!(session.local().fenced().is_some());
    assert_eq!(machines.cluster.volume_now().head, head);
    session.stop().await;
}

/// The follower had fetched journals that the backup lacks. It pushed them again, without the records of their data.
#[tokio::test(flavor = "multi_thread")]
async fn a_former_follower_that_comes_first_after_a_restore_continues_from_the_backup() {
    for (was_writer, has_mark) in [(false, true), (false, false), (true, true)] {
        let machines = Machines::new();
        let first = machines.writer(if was_writer { 2 } else { 1 }).await;
        commit(&first, "old").await;
        stop(first).await;
        let backup = machines.cluster.back_up();
        let writer = machines.writer(1).await;
        let follower = machines.follower(2).await;
        commit(&writer, "newer").await;
        follower.follow_now().await.unwrap();
        stop(follower).await;
        stop(writer).await;
        if !has_mark {
            std::fs::remove_file(StateDir::new(machines.dir(2)).followed()).unwrap();
        }
        machines.restore(&backup);

        let taker = machines.writer(2).await;
        assert_shows(&taker, &["old"]).await;
        assert!(taker.recovery.set_aside.is_empty());
        commit(&taker, "unrelated").await;
        stop(taker).await;
        let back = machines.writer(1).await;
        assert_shows(&back, &["old", "unrelated"]).await;
        assert!(!back.recovery.set_aside.is_empty());
        back.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_keeps_its_state_when_the_volume_goes_on_from_a_backup() {
    for is_pushed in [true, false] {
        let machines = Machines::new();
        let writer = machines.writer(1).await;
        commit(&writer, "old").await;
        let backup = machines.cluster.back_up();
        let follower = machines.follower(2).await;
        follower.stop_following().await;
        put(&writer, "newer");
        if is_pushed {
            sync(&writer).await.unwrap();
        }
        follower.follow_now().await.unwrap();
        stop(writer).await;
        machines.restore(&backup);

        let taker = machines.writer(3).await;
        let error = follower.follow_now().await.unwrap_err().to_string();
        assert!(error.contains("restored from a backup"), "{error}");
        commit(&taker, "other").await;
        commit_checkpoint(&taker).await;
        commit(&taker, "more").await;
        let error = follower.follow_now().await.unwrap_err().to_string();
        assert!(error.contains("mount it again"), "{error}");
        assert!(matches!(
            read(&follower, "other").await,
            Err(FsError::NotFound)
        ));
        if let Ok(data) = read(&follower, "newer").await {
            assert!(data == contents_of("newer"));
        }
        stop(follower).await;
        assert_shows(&machines.follower(2).await, &["old", "other", "more"]).await;
        taker.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_goes_on_when_the_writer_has_pushed_everything_again() {
    let machines = Machines::new();
    let writer = machines.writer(1).await;
    commit(&writer, "old").await;
    let backup = machines.cluster.back_up();
    commit(&writer, "newer").await;
    put(&writer, "unpushed");
    let follower = machines.follower(2).await;
    stop(writer).await;
    machines.restore(&backup);
    let error = follower.follow_now().await.unwrap_err().to_string();
    assert!(error.contains("restored from a backup"), "{error}");

    let writer = machines.writer(1).await;
    commit(&writer, "latest").await;
    follower.follow_now().await.unwrap();
    assert_shows(&follower, &["old", "newer", "unpushed", "latest"]).await;
    writer.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fenced_writer_reads_its_own_bytes_or_none_after_a_restore() {
    let machines = Machines::new();
    let writer = machines.writer(1).await;
    commit(&writer, "old").await;
    let backup = machines.cluster.back_up();
    commit(&writer, "newer").await;
    writer.evict_all();
    let taker = machines.writer(2).await;
    writer.fenced().await;
    stop(taker).await;
    machines.restore(&backup);
    let taker = machines.writer(3).await;
    commit(&taker, "other").await;
    assert!(read(&writer, "newer").await.is_err());
    assert!(read(&writer, "old").await.unwrap() == contents_of("old"));
    taker.stop().await;
}

/// First an older backup is restored, and work goes on. Then the newest one is found and restored. Its epochs are lower
/// than those of the second writer, which put its journals on top of it.
#[tokio::test(flavor = "multi_thread")]
async fn a_writer_does_not_continue_the_backup_of_another_history() {
    for is_running in [false, true] {
        let machines = Machines::new();
        let first = machines.writer(1).await;
        commit(&first, "old").await;
        let older = machines.cluster.back_up();
        commit(&first, "newer").await;
        let newest = machines.cluster.back_up();
        stop(first).await;
        machines.restore(&older);
        let second = machines.writer(2).await;
        commit(&second, "other").await;
        commit(&second, "more").await;
        if is_running {
            machines.restore(&newest);
            let fenced = tokio::time::timeout(Duration::from_secs(30), second.fenced());
            fenced.await.unwrap();
            stop(second).await;
        } else {
            stop(second).await;
            machines.restore(&newest);
        }
        let second = machines.writer(2).await;
        assert_shows(&second, &["old", "newer"]).await;
        assert!(!second.recovery.set_aside.is_empty());
        second.stop().await;
    }
}

/// The disks of the tail came up while the mount started. It said that the tail could not be read, and dropped it.
#[tokio::test(flavor = "multi_thread")]
async fn an_image_gets_a_tail_that_becomes_readable_during_the_start() {
    let machines = Machines::new();
    machines.cluster.0.lock().refuse_commits = true;
    let session = machines.writer(1).await;
    put(&session, "before");
    machines.take_image(1);
    put(&session, "after");
    kill(session).await;
    machines.revert(1);

    let segments = machines.cluster.metad().tail.log.segments.clone();
    let members = segments.iter().map(|one| one.members.len()).sum();
    machines.cluster.0.lock().absent_tail_answers = members;
    let refused = Session::begin(machines.parts(1)).await.unwrap_err();
    assert!(refused.to_string().contains("mount again"), "{refused}");
    assert_shows(&machines.writer(1).await, &["before", "after"]).await;
}
