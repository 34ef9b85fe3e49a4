//! Repairs and scrubs are paused, limited and resumed.

use crate::harness::patient_cluster;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{DevCluster, wait_for, wait_for_success};
use qsfs_proto::status::{BackendStatus, Status};
use std::fs;
use std::time::Duration;

const PIECE_BYTES: u64 = 512 << 10;

/// The bytes on the backends that are up.
fn stored_bytes(status: &Status) -> u64 {
    let up = status
        .backends
        .iter()
        .filter(|backend| backend.state == "up");
    up.map(|backend| backend.used_bytes).sum()
}

/// Takes the directory of a backend away. It is renamed, because its agent may create files in it during a deletion.
fn remove_disk(cluster: &DevCluster, status: &Status, lost: &BackendStatus) {
    // An agent registers its backends in the order of their directories.
    let number = status
        .backends
        .iter()
        .filter(|backend| backend.node == lost.node && backend.id <= lost.id)
        .count();
    let dir = format!("{}/data/backend-{number}", lost.node);
    fs::rename(cluster.data().join(dir), cluster.base().join("lost-disk")).unwrap();
}

/// Replaces the leader, and waits until all agents that run report to the new one.
fn change_leader(cluster: &DevCluster) -> Status {
    let former = cluster.status().unwrap().quorum.leader;
    wait_for_success("another leader", || cluster.qsfs(&["metad", "transfer"]));
    wait_for("the agents to report", || {
        let output = cluster.qsfs(&["scrub", "status", "--json"]);
        let reported = output.stdout.matches("\"healthy\"").count();
        holds(reported == 12, output.stdout)
    });
    cluster
        .binary()
        .wait_status("a new leader", |status| status.quorum.leader != former)
}

#[test]
fn a_limit_and_a_pause_hold_running_repairs_until_they_are_lifted() {
    let Some(cluster) = patient_cluster("--locations 3 --backends 4 --policy 4+2") else {
        return;
    };
    shell(
        cluster.base(),
        "head -c 12M /dev/urandom > file && cp file mnt/",
    );
    cluster.sync();
    cluster
        .qsfs(&["heal", "limit", "nowhere", "1MB"])
        .fails_naming(&["nowhere", "location list"]);
    cluster.qsfs(&["heal", "limit", "loc1", "fast"]).code_is(2);
    // This lets one piece leave each location, and the next one after minutes.
    for location in ["loc1", "loc2", "loc3"] {
        cluster.qsfs(&["heal", "limit", location, "1 kB/s"]).ok();
    }
    let shown = cluster.qsfs(&["heal", "status"]).ok().stdout;
    assert!(shown.contains("loc2 is limited to 1"), "{shown}");
    // Agents learn of a pause a moment after the command, so it must come well before the order to scrub.
    cluster.qsfs(&["scrub", "pause"]).ok();

    eprintln!("-- the limit holds a rebuild");
    let full = cluster
        .binary()
        .wait_status("the shards to be reported", |status| {
            stored_bytes(status) > 18 << 20
        });
    let lost = full
        .backends
        .iter()
        .max_by_key(|backend| backend.used_bytes)
        .unwrap();
    remove_disk(&cluster, &full, lost);
    cluster
        .binary()
        .wait_status("the backend to be down", |status| {
            let mut backends = status.backends.iter();
            backends.any(|backend| backend.id == lost.id && backend.state == "down")
        });
    let id = lost.id.to_string();
    cluster.qsfs(&["backend", "give-up", &id, "--apply"]).ok();
    cluster.binary().wait_status("a rebuild to run", |status| {
        !status.resilver.working_at.is_empty()
    });
    let is_held = |status: &Status| {
        status.resilver.pending_shards > 0
            && stored_bytes(status) + lost.used_bytes < stored_bytes(&full) + 3 * PIECE_BYTES
    };
    let status = change_leader(&cluster);
    assert!(is_held(&status), "{status:?}");

    eprintln!("-- the pause holds it without the limit");
    cluster.qsfs(&["heal", "pause"]).ok();
    for location in ["loc1", "loc2", "loc3"] {
        cluster.qsfs(&["heal", "limit", location, "OFF"]).ok();
    }
    let started = cluster.qsfs(&["scrub", "start"]).ok().stdout;
    assert!(started.contains("paused"), "{started}");
    let status = change_leader(&cluster);
    assert!(is_held(&status), "{status:?}");
    assert!(
        status
            .backends
            .iter()
            .all(|backend| backend.last_scrub.is_none()),
        "{status:?}"
    );
    cluster.wait_finding("HEAL_PAUSED");
    cluster.wait_finding("SCRUB_PAUSED");

    eprintln!("-- both continue");
    let settings = cluster.run("metad settings --scrub-rate 20MB --json").ok();
    let settings: serde_json::Value = serde_json::from_str(&settings.stdout).unwrap();
    assert_eq!(settings["settings"]["scrub_bytes_per_s"], 20_000_000);
    cluster.qsfs(&["scrub", "resume"]).ok();
    let status = cluster.binary().wait_status("the scrubs to end", |status| {
        let mut up = status
            .backends
            .iter()
            .filter(|backend| backend.state == "up");
        up.all(|backend| backend.last_scrub.is_some())
    });
    assert!(is_held(&status), "{status:?}");
    cluster.qsfs(&["heal", "resume"]).ok();
    let status = cluster.wait_healed(Duration::from_secs(90));
    assert_eq!(status.resilver.controls, None);
    cluster.evict();
    shell(cluster.base(), "cmp file mnt/file");
}
