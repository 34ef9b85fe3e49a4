//! Metadata nodes whose clocks are wrong.

use crate::harness::dev_cluster;
use qsfs_jepsen_tests::clock::{FakeClock, HOUR_SECONDS, find_library};
use qsfs_jepsen_tests::requirements::has_programs;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{DevCluster, wait_for, wait_for_success};
use qsfs_proto::clock::now_ms;
use serde_json::Value;

const DAY_SECONDS: i64 = 24 * HOUR_SECONDS;

/// Starts a cluster with retention, in which these nodes share a clock that can be set.
fn start(nodes: &[&str]) -> Option<(DevCluster, FakeClock)> {
    has_programs(&["faketime"]).then_some(())?;
    let cluster =
        dev_cluster("--locations 3 --backends 1 --policy 2+1 --down-after 8s --lost-after 8s")?;
    let clock = FakeClock::new(find_library(), cluster.base().join("clock"));
    for node in nodes {
        clock.apply_to_daemon(&cluster, node);
        lead(&cluster, node);
    }
    run(&cluster, "volume set dev --retain 10m");
    Some((cluster, clock))
}

fn run(cluster: &DevCluster, line: &str) -> String {
    wait_for_success(line, || cluster.run(line)).stdout
}

fn lead(cluster: &DevCluster, node: &str) {
    run(cluster, &format!("metad transfer {node}"));
}

/// Returns the times of the entries that a command lists under this name.
fn times(cluster: &DevCluster, line: &str, list: &str) -> Vec<u64> {
    let listed: Value = serde_json::from_str(&run(cluster, line)).unwrap();
    let entries = listed[list].as_array().unwrap().iter();
    entries
        .map(|entry| entry["time_ms"].as_u64().unwrap())
        .collect()
}

fn states(cluster: &DevCluster) -> Vec<u64> {
    times(cluster, "history dev --json", "states")
}

/// Changes the volume, and returns the time of the state that has the change.
fn add_state(cluster: &DevCluster) -> u64 {
    let before = states(cluster).last().copied();
    std::fs::write(cluster.mount().join("file"), now_ms().to_string()).unwrap();
    run(cluster, "sync ~/mnt --allow-degraded");
    wait_for("another state", || {
        let newest = states(cluster).last().copied();
        newest.filter(|_| newest != before).ok_or("there is none")
    })
}

fn is_now(time_ms: u64) -> bool {
    time_ms.abs_diff(now_ms()) < 300_000
}

#[test]
fn a_leader_with_a_wrong_clock_expires_and_misdates_nothing() {
    let Some((cluster, clock)) = start(&["metad-1"]) else {
        return;
    };
    let first_ms = add_state(&cluster);
    for seconds in [40 * DAY_SECONDS, -12 * HOUR_SECONDS] {
        lead(&cluster, "metad-2");
        clock.set_wrong_by(seconds);
        cluster.wait_finding("METAD_CLOCK");
        lead(&cluster, "metad-1");
        // The new certificate would be refused if it began in 40 days.
        run(&cluster, "certificate renew");
        assert!(is_now(add_state(&cluster)));
        assert!(is_now(add_state(&cluster)) && states(&cluster).contains(&first_ms));
    }
    // Without the third node, the two clocks contradict each other.
    clock.set_wrong_by(40 * DAY_SECONDS);
    lead(&cluster, "metad-2");
    cluster.kill(&["metad-3"]);
    lead(&cluster, "metad-1");
    assert!(is_now(add_state(&cluster)) && states(&cluster).contains(&first_ms));
    assert!(
        times(&cluster, "audit --json", "events")
            .into_iter()
            .all(is_now)
    );
}

#[test]
fn a_misdated_cluster_returns_to_the_time_of_day() {
    let Some((cluster, clock)) = start(&["metad-1", "metad-2", "metad-3"]) else {
        return;
    };
    clock.set_wrong_by(20 * DAY_SECONDS);
    wait_for("a state that is dated in the future", || {
        lead(&cluster, "metad-1");
        lead(&cluster, "metad-2");
        holds(!is_now(add_state(&cluster)), "it has the right time")
    });
    clock.set_wrong_by(0);
    wait_for("corrected dates", || {
        let states = states(&cluster);
        holds(states.iter().copied().all(is_now), format!("{states:?}"))
    });
    assert!(is_now(add_state(&cluster)));
    assert!(run(&cluster, "audit").contains("set the time back"));
    assert!(
        times(&cluster, "audit --json", "events")
            .into_iter()
            .all(is_now)
    );
}
