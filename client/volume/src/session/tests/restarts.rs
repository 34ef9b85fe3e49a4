//! What a session reads and rebuilds when it starts again.

use super::*;
use crate::recover::download::pushed_meta;

/// Flips a bit in the middle of a file.
fn damage(path: &Path) {
    let mut bytes = std::fs::read(path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(path, &bytes).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_meta_datafiles_are_read_only_for_a_rebuild_and_new_ones_always() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let writer = begin(&cluster, temp.path()).await;
    followers::add_large_attributes(&writer);
    let taken = checkpoint::take(writer.local(), writer.filesystem.namespace()).unwrap();
    let dir = writer.local().dir().clone();
    let path_of = |id| dir.datafile(pushed_meta(id));
    let mut journals = Vec::new();
    for name in ["older", "newer"] {
        write(&writer, name, b"contents");
        sync(&writer).await.unwrap();
        journals.push(path_of(cluster.volume_now().head.datafile));
    }
    let old = [path_of(taken), journals[0].clone()];
    writer.end(soon(), &|_| {}).await.unwrap();
    drop(writer);
    damage(&old[0]);
    let offline = offline::begin_offline(&cluster, parts(&cluster, temp.path(), 1));
    kill(offline.await.unwrap()).await;
    cluster.0.lock().unreachable = false;
    // This flips the bit back.
    damage(&old[0]);
    let restart = async |change: &dyn Fn()| {
        change();
        let writer = begin(&cluster, temp.path()).await;
        assert_eq!(read(&writer, "newer").await.unwrap(), b"contents");
        writer.end(soon(), &|_| {}).await.unwrap();
        (writer.recovery.fetched, writer.recovery.rebuilt)
    };
    let damage_old = || old.iter().for_each(|path| damage(path));
    assert_eq!(restart(&damage_old).await, (0, false));
    let damage_newest = || damage(&path_of(cluster.volume_now().head.datafile));
    assert_eq!(restart(&damage_newest).await, (3, false));
    let lose_names = || {
        damage_old();
        std::fs::write(dir.names().join("version"), "damaged").unwrap();
    };
    assert_eq!(restart(&lose_names).await, (2, true));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_with_unpushed_changes_rebuilds_only_after_a_crash() {
    let (cluster, base) = tail::cluster();
    let writer = begin(&cluster, &base.path().join("writer")).await;
    write(&writer, "pushed", b"first");
    checkpoint::take(writer.local(), writer.filesystem.namespace()).unwrap();
    sync(&writer).await.unwrap();
    let mut follower = tail::follow(&cluster, &base).await;
    for (name, is_clean) in [("a", true), ("b", false), ("c", true)] {
        tail::write_durably(&writer, name, b"unpushed");
        tail::write_durably(&writer, "pushed", name.as_bytes());
        let shows = async |follower: &Session| {
            follower.follow_now().await.is_ok()
                && (read(follower, "pushed").await).is_ok_and(|read| read[0] == name.as_bytes()[0])
        };
        until("the follower shows the tail", async || {
            shows(&follower).await
        })
        .await;
        follower.stop().await;
        if !is_clean {
            std::fs::remove_file(follower.local().dir().received().join("undo")).unwrap();
        }
        drop(follower);
        follower = tail::follow(&cluster, &base).await;
        assert_eq!(follower.recovery.rebuilt, !is_clean, "{name}");
        until("it shows the tail again", async || shows(&follower).await).await;
        assert_eq!(read(&follower, name).await.unwrap(), b"unpushed");
    }
}

/// Each start of a writer gives it a new epoch, after which every other machine rebuilt all names at its own start.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_that_is_only_behind_a_later_writer_keeps_its_names() {
    let cluster = FakeCluster::new("2+1", 0, 1);
    let temp = tempfile::tempdir().unwrap();
    let dir = |client: u8| temp.path().join(client.to_string());
    for round in 0..5 {
        let client = [1, 3][round % 2];
        let writer = Session::begin(parts(&cluster, &dir(client), client))
            .await
            .unwrap();
        // The first machine comes back with an operation that its disk has lost.
        assert!(
            round < 2 || writer.recovery.rebuilt == (round == 4),
            "{round}"
        );
        assert!(read(&writer, "lost").await.is_err());
        if round == 0 {
            checkpoint::take(writer.local(), writer.filesystem.namespace()).unwrap();
        }
        write(&writer, &round.to_string(), b"contents");
        writer.end(soon(), &|_| {}).await.unwrap();
        kill(writer).await;
        if round == 2 {
            let writer = begin(&cluster, &dir(1)).await;
            write(&writer, "lost", b"");
            writer.filesystem.namespace().flush().unwrap();
            let state = writer.local().dir().clone();
            kill(writer).await;
            for name in std::fs::read_dir(state.datafiles()).unwrap().flatten() {
                if name.path().extension().is_some_and(|stage| stage == "open") {
                    std::fs::remove_file(name.path()).unwrap();
                }
            }
            let _ = std::fs::remove_file(state.synced_point());
            cluster.metad().volume.lease = None;
        }
        let follower = followers::paused_follower(&cluster, &dir(2), None).await;
        assert!(round == 0 || !follower.recovery.rebuilt, "{round}");
        assert!(read(&follower, &round.to_string()).await.is_ok());
        kill(follower).await;
    }
}
