//! `qsfs cache warm`, `pin` and `unpin`.

use crate::harness::patient_cluster;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::failover::ClientMachine;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{DevCluster, wait_for};
use serde_json::{Value, json};
use std::path::Path;

const MIB: u64 = 1 << 20;

/// Makes `my photos` with 5 MiB of contents in two files, `docs` with 1 MiB, and `large` with 40 MiB.
const FILES: &str = r#"
mkdir -p 'my photos/old' docs
head -c 4M /dev/urandom > 'my photos/film'
ln 'my photos/film' 'my photos/old/film'
head -c 1M /dev/urandom > "my photos/old/$(printf 'caf\351')"
truncate -s 3M "my photos/old/$(printf 'caf\351')"
ln -s ../large 'my photos/link'
head -c 1M /dev/urandom > docs/first
head -c 40M /dev/zero > large
"#;
const CHECKSUMS: &str = "find 'my photos' docs -type f -exec cat {} + | cksum";

/// Runs a command on a path, and returns its JSON.
fn ask(cluster: &DevCluster, command: &[&str], path: &Path) -> Value {
    let words = [command, &[path.to_str().unwrap(), "--json"]].concat();
    serde_json::from_str(&cluster.qsfs(&words).ok().stdout).unwrap()
}

fn local_bytes(cluster: &DevCluster, file: &Path) -> u64 {
    let info = ask(cluster, &["info"], file);
    info["file"]["local_bytes"].as_u64().unwrap()
}

fn wait_for_pins(cluster: &DevCluster, mount: &Path, expected: &Value) {
    wait_for("the pins", || {
        let status = ask(cluster, &["cache", "status"], mount);
        let pinned = &status["cache"]["pinned"];
        holds(pinned["pins"] == *expected, pinned)
    });
}

fn local_pin(path: &str, files: u64, bytes: u64) -> Value {
    json!([{"path": path, "state": "local", "files": files, "bytes": bytes, "local_bytes": bytes}])
}

#[test]
fn warmed_and_pinned_files_are_read_without_the_backends() {
    let Some(cluster) = patient_cluster("--backends 2 --policy 2+2 --lease-ttl 1m") else {
        return;
    };
    cluster.stop_snapshot_schedule();
    shell(cluster.mount(), FILES);
    cluster.sync();
    pin_on_the_writer(&cluster);

    let standby = ClientMachine::mount(&cluster, 1, &["--standby", "--cache-limit", "32MiB"]);
    pin_on_a_standby(&cluster, &standby);
    warm_in_two_runs(&cluster, &standby.dir);
    let expected = shell(cluster.mount(), CHECKSUMS);
    cluster.kill(&["agent-loc1-1", "agent-loc1-2"]);
    cluster.kill(&["agent-loc2-1", "agent-loc2-2"]);
    assert_eq!(shell(&standby.dir, CHECKSUMS), expected);
}

/// A pin survives an eviction and a crash, and can be removed when its path is gone.
fn pin_on_the_writer(cluster: &DevCluster) {
    let mount = cluster.mount();
    shell(mount, "mkdir work; head -c 2M /dev/urandom > work/file");
    cluster.run("cache pin ~/mnt/work").ok();
    cluster.sync();
    cluster.evict();
    assert_eq!(local_bytes(cluster, &mount.join("work/file")), 2 * MIB);
    assert_eq!(local_bytes(cluster, &mount.join("large")), 0);
    cluster.kill(&["mount"]);
    cluster.start_again(&["mount"]);
    wait_for_pins(cluster, mount, &local_pin("work", 1, 2 * MIB));

    let below = cluster.run("cache unpin ~/mnt/work/file");
    below.fails_naming(&["kept by the pin of /work"]);
    shell(mount, "rm -r work");
    let gone =
        json!([{"path": "work", "state": "not-found", "files": 0, "bytes": 0, "local_bytes": 0}]);
    wait_for_pins(cluster, mount, &gone);
    cluster.run("cache unpin ~/mnt/work").ok();
    wait_for_pins(cluster, mount, &json!([]));
    cluster.sync();
}

/// A pin that does not fit is refused, and a pin that fits gets the files that the writer adds.
fn pin_on_a_standby(cluster: &DevCluster, standby: &ClientMachine) {
    let pinned = ask(cluster, &["cache", "pin"], &standby.dir.join("docs"));
    assert_eq!(pinned["pinned"]["pins"], local_pin("docs", 1, MIB));
    let large = standby.dir.join("large");
    for verb in ["pin", "warm"] {
        let refused = cluster.qsfs(&["cache", verb, large.to_str().unwrap()]);
        // The sizes count whole blocks, so their fractions depend on where the datafiles end.
        refused.fails_naming(&["needs 40.", "other pins take 1.", "MiB"]);
    }

    shell(
        cluster.mount(),
        "mkdir docs/new; head -c 2M /dev/urandom > docs/new/second",
    );
    cluster.sync();
    // Until the standby has seen the commit, it may have the file only from the tail.
    wait_for("the commit on the standby", || {
        let size = standby
            .dir
            .join("docs/new/second")
            .metadata()
            .map(|file| file.len());
        let is_committed = size.ok() == Some(2 * MIB) && !standby.state.join("received").exists();
        holds(is_committed, "not seen yet")
    });
    wait_for_pins(cluster, &standby.dir, &local_pin("docs", 2, 3 * MIB));
    ask(cluster, &["cache", "evict", "--all"], &standby.dir);
}

/// A second run fetches only what an interrupted run has left.
fn warm_in_two_runs(cluster: &DevCluster, mount: &Path) {
    let photos = mount.join("my photos");
    let film = photos.join("film");
    let before = local_bytes(cluster, &film);
    assert!(before < 4 * MIB);
    ask(cluster, &["limit", "--download-limit", "1MiB"], mount);
    let mut command = cluster.binary().command();
    let mut first = command
        .args(["cache", "warm"])
        .arg(&photos)
        .spawn()
        .unwrap();
    wait_for("a part of the film", || {
        holds(local_bytes(cluster, &film) > before, "nothing has arrived")
    });
    first.kill().unwrap();
    first.wait().unwrap();
    ask(cluster, &["limit", "--download-limit", "off"], mount);

    let second = ask(cluster, &["cache", "warm"], &photos);
    assert!(second["warmed"]["fetched_bytes"].as_u64().unwrap() < 5 * MIB);
    let complete =
        json!({"files": 2, "bytes": 5 * MIB, "local_bytes": 5 * MIB, "fetched_bytes": 0});
    assert_eq!(
        ask(cluster, &["cache", "warm"], &photos)["warmed"],
        complete
    );
    assert_eq!(local_bytes(cluster, &film), 4 * MIB);
}
