//! Checkpoints that are uploaded in the background.

use super::followers::paused_follower;
use super::offline::{begin_offline, reconnect};
use super::*;
use crate::push::staged_checkpoint::StagedCheckpoint;
use crate::recover::download::pushed_meta;
use crate::session::role::Role;
use crate::store::open::local_names;
use qsfs_fs::namespace::XattrMode;
use qsfs_zstor::codec::Stripe;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::{TempDir, tempdir};

/// Begins a writer whose checkpoint has several rows of pieces.
async fn writer_with_names(attributes: u64) -> (FakeCluster, TempDir, Session) {
    let (cluster, temp) = (FakeCluster::new("1+1", 0, 1), tempdir().unwrap());
    let writer = begin(&cluster, &temp.path().join("writer")).await;
    for number in 0..attributes {
        let ino = write(&writer, &format!("heavy{number}"), b"");
        let value = contents(number, 60_000);
        (writer.filesystem)
            .setxattr(ino, b"user.a", &value, XattrMode::Any, Caller::current())
            .unwrap();
    }
    sync(&writer).await.unwrap();
    (cluster, temp, writer)
}

fn stage(writer: &Session) -> DatafileId {
    let stage = || writer.mount.stage_checkpoint(&CancellationToken::new());
    tokio::task::block_in_place(stage).unwrap().unwrap()
}

/// Stages a checkpoint, and returns when its upload has stopped after this many pieces.
async fn stage_partly(cluster: &FakeCluster, writer: &Session, pieces: usize) -> DatafileId {
    let most = cluster.0.lock().background_pieces + pieces;
    cluster.0.lock().background_pieces_max = Some(most);
    let id = stage(writer);
    until("the upload has begun", async || {
        cluster.0.lock().background_pieces == most
    })
    .await;
    id
}

async fn until_none_is_staged(writer: &Session) {
    until("no checkpoint is staged", async || {
        !writer.mount.checkpoints.is_staged()
    })
    .await;
}

/// Lets the upload go on, and waits until the checkpoint has replaced the journals.
async fn complete(cluster: &FakeCluster, writer: &Session, id: DatafileId) {
    cluster.0.lock().background_pieces_max = None;
    until_none_is_staged(writer).await;
    assert_eq!(cluster.volume_now().head.recover_from, id);
    until("the journals are released", async || {
        first_meta(writer) == id
    })
    .await;
    cluster.check_stored();
}

fn first_meta(session: &Session) -> DatafileId {
    let names = local_names(session.local().media(), session.local().dir()).unwrap();
    let first = names.iter().find(|name| name.stream == Stream::Meta);
    first.unwrap().id
}

/// Checks one file as a machine without a state directory sees it.
async fn check_elsewhere(cluster: &FakeCluster, name: &str, expected: &[u8]) {
    let temp = tempdir().unwrap();
    let other = paused_follower(cluster, temp.path(), None).await;
    assert_eq!(read(&other, name).await.unwrap(), expected);
    assert_eq!(read(&other, "heavy0").await.unwrap(), b"");
    other.stop().await;
}

/// New files, `sync` and the end of a mount waited for the whole upload, which began anew after each start.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_waits_for_a_checkpoint_and_short_runs_complete_it() {
    let (cluster, temp, mut writer) = writer_with_names(65).await;
    let dir = temp.path().join("writer");
    let id = stage_partly(&cluster, &writer, 2).await;
    for run in [b"1", b"2"] {
        write(&writer, "note", run);
        sync(&writer).await.unwrap();
        assert_eq!(writer.report().at_risk_bytes, 0);
        check_elsewhere(&cluster, "note", run).await;
        if run == b"1" {
            writer.end(soon(), &|_| {}).await.unwrap();
        }
        kill(writer).await;
        let most = cluster.0.lock().background_pieces + 1;
        cluster.0.lock().background_pieces_max = Some(most);
        writer = begin(&cluster, &dir).await;
        until("the upload goes on", async || {
            cluster.0.lock().background_pieces == most
        })
        .await;
    }
    complete(&cluster, &writer, id).await;
    let record = cluster.metad().records[&id].clone();
    let pieces = Stripe::of(&record).unwrap().shard_keys(0).count() * record.shards.len();
    let sent = cluster.0.lock().background_pieces;
    assert!(pieces >= 8 && sent <= pieces + 2, "{sent} for {pieces}");
    assert!(record.epoch < writer.epoch());
    check_elsewhere(&cluster, "note", b"2").await;
    writer.stop().await;
}

/// It was committed at home only, and replaced journals that both homes had.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_checkpoint_waits_for_a_location_that_is_off() {
    let (cluster, temp) = (FakeCluster::new("1+1", 1, 1), tempdir().unwrap());
    let writer = begin(&cluster, temp.path()).await;
    write(&writer, "note", b"0");
    cluster.set_verdict(&[3, 4], Verdict::Down);
    writer
        .context
        .backends
        .refresh(Duration::ZERO)
        .await
        .unwrap();
    let id = stage(&writer);
    for number in 0..10 {
        write(&writer, "note", &[number]);
        writer.sync(soon(), true, &|_| {}).await.unwrap();
    }
    assert_eq!(cluster.0.lock().background_pieces, 0);
    cluster.set_verdict(&[3, 4], Verdict::Up);
    writer
        .context
        .backends
        .refresh(Duration::ZERO)
        .await
        .unwrap();
    complete(&cluster, &writer, id).await;
    writer.stop().await;
}

/// It was continued as a narrow stripe, and committed below policy although all backends were back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upload_that_an_outage_has_narrowed_begins_anew_after_it() {
    let (cluster, temp) = (FakeCluster::new("2+2", 0, 1), tempdir().unwrap());
    let writer = begin(&cluster, temp.path()).await;
    write(&writer, "note", b"0");
    sync(&writer).await.unwrap();
    cluster.set_verdict(&[4], Verdict::Down);
    (writer.context.backends.refresh(Duration::ZERO).await).unwrap();
    let id = stage_partly(&cluster, &writer, 1).await;
    kill(writer).await;
    cluster.set_verdict(&[4], Verdict::Up);
    let writer = begin(&cluster, temp.path()).await;
    complete(&cluster, &writer, id).await;
    assert_eq!(cluster.metad().records[&id].shards.len(), 4);
    writer.stop().await;
}

/// Two objects under one salt would reveal both.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upload_that_would_give_other_bytes_begins_anew_with_another_salt() {
    let (cluster, temp, writer) = writer_with_names(40).await;
    let id = stage_partly(&cluster, &writer, 2).await;
    let store = writer.local();
    let former_salt = StagedCheckpoint::load(store).unwrap().forget_sum(store);
    kill(writer).await;
    let writer = begin(&cluster, &temp.path().join("writer")).await;
    complete(&cluster, &writer, id).await;
    assert_ne!(cluster.metad().records[&id].salt, former_salt.unwrap());
    let pieces = cluster.0.lock().pieces.clone();
    let keys = pieces
        .keys()
        .map(|(_, key)| qsfs_zstor::piece::PieceKey::from_bytes(key).unwrap());
    let salts = keys.filter(|key| key.datafile == id).map(|key| key.salt);
    assert_eq!(salts.collect::<std::collections::BTreeSet<_>>().len(), 1);
    writer.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_staged_checkpoint_is_dropped_if_it_is_damaged_replaced_or_rolled_back() {
    for fault in ["damage", "newer", "rollback"] {
        let (cluster, temp, writer) = writer_with_names(20).await;
        let state = cluster.back_up();
        write(&writer, "note", b"1");
        let id = stage_partly(&cluster, &writer, 1).await;
        let dir = writer.local().dir().clone();
        match fault {
            "newer" => drop(checkpoint::take(
                writer.local(),
                writer.filesystem.namespace(),
            )),
            "damage" => std::fs::write(dir.part(id), b"damaged").unwrap(),
            _ => {}
        }
        writer.end(soon(), &|_| {}).await.unwrap();
        kill(writer).await;
        if fault == "rollback" {
            cluster.roll_back(&state);
        }
        cluster.0.lock().background_pieces_max = None;
        let writer = begin(&cluster, &temp.path().join("writer")).await;
        until("it is dropped", async || !dir.staged_checkpoint().exists()).await;
        write(&writer, "later", b"2");
        sync(&writer).await.unwrap();
        assert!(
            !dir.part(id).exists() && !cluster.metad().records.contains_key(&id),
            "{fault}"
        );
        assert_eq!(read(&writer, "note").await.is_ok(), fault != "rollback");
        check_elsewhere(&cluster, "later", b"2").await;
        writer.stop().await;
    }
}

/// A flipped bit in the size committed the first part of a checkpoint, and no machine could mount the volume.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_note_in_which_a_digit_has_changed_is_not_used() {
    let (cluster, _temp, writer) = writer_with_names(2).await;
    stage_partly(&cluster, &writer, 1).await;
    let path = writer.local().dir().staged_checkpoint();
    let note = std::fs::read(&path).unwrap();
    assert!(StagedCheckpoint::load(writer.local()).is_some());
    for at in (0..note.len()).filter(|at| note[*at].is_ascii_digit()) {
        let mut flipped = note.clone();
        flipped[at] ^= 1;
        std::fs::write(&path, flipped).unwrap();
        assert!(StagedCheckpoint::load(writer.local()).is_none(), "{at}");
    }
    writer.stop().await;
}

/// A follower has applied later journals by then, and used to look only for datafiles after its head.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_fetch_a_checkpoint_that_is_committed_after_later_journals() {
    let (cluster, temp, writer) = writer_with_names(20).await;
    let id = stage_partly(&cluster, &writer, 1).await;
    write(&writer, "note", b"1");
    sync(&writer).await.unwrap();
    let reader = |name: &str, client| SessionParts {
        read_only: true,
        ..parts(&cluster, &temp.path().join(name), client)
    };
    let running = Session::begin(reader("running", 2)).await.unwrap();
    let stale = running.local().dir().part(DatafileId(1));
    std::fs::write(&stale, "a checkpoint of its time as the writer").unwrap();
    for (name, client) in [("laptop", 3), ("restarted", 4), ("damaged", 5)] {
        kill(Session::begin(reader(name, client)).await.unwrap()).await;
    }
    complete(&cluster, &writer, id).await;
    // A start needs only the last journal, unless it must rebuild the names.
    let restarted = Session::begin(reader("restarted", 4)).await.unwrap();
    assert_eq!(
        (restarted.recovery.fetched, restarted.recovery.rebuilt),
        (1, false)
    );
    std::fs::write(temp.path().join("damaged/names/version"), "damaged").unwrap();
    let damaged = Session::begin(reader("damaged", 5)).await.unwrap();
    assert_eq!(
        (damaged.recovery.fetched, damaged.recovery.rebuilt),
        (2, true)
    );
    let laptop = begin_offline(&cluster, reader("laptop", 3)).await.unwrap();
    assert!(matches!(
        reconnect(&cluster, &laptop).await,
        Role::Follower { .. }
    ));
    for follower in [running, laptop, restarted, damaged] {
        until("the checkpoint has replaced the journals", async || {
            first_meta(&follower) == id && !stale.exists()
        })
        .await;
        assert_eq!(read(&follower, "note").await.unwrap(), b"1");
        follower.stop().await;
    }
    writer.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mount_that_died_before_it_renamed_its_checkpoint_does_not_fetch_it() {
    let (cluster, temp, writer) = writer_with_names(20).await;
    let id = stage(&writer);
    complete(&cluster, &writer, id).await;
    let dir = writer.local().dir().clone();
    kill(writer).await;
    std::fs::rename(dir.datafile(pushed_meta(id)), dir.part(id)).unwrap();
    let inode = |path: &Path| std::os::unix::fs::MetadataExt::ino(&path.metadata().unwrap());
    let staged = inode(&dir.part(id));
    let writer = begin(&cluster, &temp.path().join("writer")).await;
    assert_eq!(inode(&dir.datafile(pushed_meta(id))), staged);
    writer.stop().await;
}

/// The writer pushed the replaced journals again, and was blocked for good if retained states had them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_writer_goes_on_from_its_staged_checkpoint_if_a_recovery_has_adopted_it() {
    for is_running in [false, true] {
        let (cluster, temp, writer) = writer_with_names(20).await;
        let id = stage_partly(&cluster, &writer, 1).await;
        kill(writer).await;
        cluster.metad().volume.lease = None;
        let (dir, copy) = (temp.path().join("writer"), temp.path().join("copy"));
        let copied = std::process::Command::new("cp")
            .arg("-a")
            .args([&dir, &copy])
            .status();
        assert!(copied.unwrap().success());
        // A copy of the writer shows what the recovery finds.
        let (before, head) = (cluster.back_up(), cluster.volume_now().head.datafile);
        let other = begin(&cluster, &copy).await;
        complete(&cluster, &other, id).await;
        kill(other).await;
        cluster.metad().volume.lease = None;
        cluster.metad().volume.head.datafile = head;
        cluster
            .metad()
            .records
            .retain(|other, _| (id..=head).contains(other));
        let recovered = cluster.back_up();
        cluster.0.lock().background_pieces_max = Some(0);
        let mut running = None;
        if is_running {
            cluster.restore(&before);
            running = Some(begin(&cluster, &dir).await);
        }
        cluster.restore(&recovered);
        let writer = match running {
            Some(writer) => writer,
            None => begin(&cluster, &dir).await,
        };
        write(&writer, "later", b"1");
        sync(&writer).await.unwrap();
        assert_eq!(cluster.metad().records.keys().next(), Some(&id));
        until("the checkpoint is in place", async || {
            first_meta(&writer) == id && !writer.mount.checkpoints.is_staged()
        })
        .await;
        check_elsewhere(&cluster, "later", b"1").await;
        writer.stop().await;
    }
}

/// A new mount of a volume with a million files spent ten times as long on journals as on a checkpoint.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_volume_that_comes_to_rest_after_much_work_gets_a_checkpoint() {
    for (attributes, is_due) in [(8, false), (80, true)] {
        let (cluster, _temp, writer) = writer_with_names(attributes).await;
        let (mount, first) = (&writer.mount, cluster.volume_now().head.recover_from);
        let take =
            || tokio::task::block_in_place(|| mount.take_due_checkpoint(&CancellationToken::new()));
        let events = writer.stop_event_loop().await.unwrap();
        let now = tokio::time::Instant::now();
        assert!(!mount.has_come_to_rest(true, now));
        take();
        assert!(!mount.checkpoints.is_staged());
        let later = now + Duration::from_secs(60);
        let answers =
            [false, true, true].map(|may_wake_disks| mount.has_come_to_rest(may_wake_disks, later));
        assert_eq!(answers, [false, true, false]);
        take();
        writer.start_event_loop(events);
        until_none_is_staged(&writer).await;
        assert_eq!(cluster.volume_now().head.recover_from > first, is_due);
        writer.stop().await;
    }
}

/// Kills, lost answers, restores of metad and other writers hit a checkpoint at random steps.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_faults_during_checkpoints_lose_nothing() {
    for seed in 0..2 {
        let mut rng = StdRng::seed_from_u64(seed);
        let (cluster, temp, mut writer) = writer_with_names(3).await;
        let dir = temp.path().join("writer");
        for step in 0..20_u8 {
            let backup = cluster.back_up();
            write(&writer, "note", &[step]);
            cluster.0.lock().lose_commit_answers = rng.random_range(0..4) / 3 * 3;
            let most = cluster.0.lock().background_pieces + rng.random_range(0..4);
            cluster.0.lock().background_pieces_max = Some(most);
            if !writer.mount.checkpoints.is_staged() {
                stage(&writer);
            }
            sync(&writer).await.unwrap();
            match rng.random_range(0..6) {
                0 => cluster.restore(&backup),
                1 => {
                    kill(writer).await;
                    writer = begin(&cluster, &dir).await;
                }
                2 => {
                    writer.end(soon(), &|_| {}).await.unwrap();
                    kill(writer).await;
                    let other = parts(&cluster, &temp.path().join("other"), 2);
                    let other = Session::begin(other).await.unwrap();
                    write(&other, "other", &[step]);
                    other.end(soon(), &|_| {}).await.unwrap();
                    kill(other).await;
                    writer = begin(&cluster, &dir).await;
                }
                _ => {}
            }
            write(&writer, "later", &[step]);
            sync(&writer).await.unwrap();
            check_elsewhere(&cluster, "note", &[step]).await;
        }
        cluster.0.lock().background_pieces_max = None;
        until_none_is_staged(&writer).await;
        let id = stage(&writer);
        complete(&cluster, &writer, id).await;
        check_elsewhere(&cluster, "later", &[19]).await;
        writer.stop().await;
    }
}
