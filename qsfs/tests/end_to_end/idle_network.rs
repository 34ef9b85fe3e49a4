//! Idle agents and writers send neither reports nor polls, and still learn of every change.

use crate::harness::patient_cluster;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::wait::{holds, wait_within};
use qsfs_jepsen_tests::{DevCluster, wait_for};
use serde_json::Value;
use std::time::Duration;

/// Three metadata nodes, four agents and the mount.
const PROCESSES: usize = 8;
/// The number of renewals of the lease that must pass in silence. That is twice the time for which a report is kept.
const QUIET_RENEWALS: u64 = 6;

/// Returns the processes whose reports the leader has.
fn processes(cluster: &DevCluster) -> Vec<Value> {
    let listed = cluster.run("version --all --json").stdout;
    let listed: Value = serde_json::from_str(&listed).unwrap_or_default();
    let mut all = listed["processes"].as_array().cloned().unwrap_or_default();
    all.retain(|process| process["version"] != "");
    all
}

fn wait_for_processes(cluster: &DevCluster, count: usize) -> Vec<Value> {
    wait_for("the list of processes", || {
        let listed = processes(cluster);
        holds(listed.len() == count, format!("{listed:?}")).map(|()| listed)
    })
}

/// Returns how many requests of these kinds the metrics count.
fn requests(metrics: &str, operations: &[&str]) -> u64 {
    let counted = metrics.lines().filter(|line| {
        line.starts_with("qsfs_request_duration_seconds_count{")
            && (operations.iter()).any(|name| line.contains(&format!("operation=\"{name}\"")))
    });
    let counts = counted.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap());
    counts.sum()
}

fn wait_for_silence(cluster: &DevCluster, listed: &[Value]) {
    let nodes = listed.iter().filter(|process| process["role"] == "metad");
    let addresses = nodes.map(|node| format!(" {}/metrics", node["metrics_address"]));
    let scrape = format!("curl -sS --noproxy '*'{}", String::from_iter(addresses));
    let mut last_questions = 0;
    let mut renewals_then = 0;
    wait_within(Duration::from_secs(300), "a time without questions", || {
        let metrics = shell(cluster.base(), &scrape);
        let questions = requests(&metrics, &["report", "tail"]);
        let renewals = requests(&metrics, &["renew_lease"]);
        if std::mem::replace(&mut last_questions, questions) != questions {
            renewals_then = renewals;
        }
        holds(
            questions > 0 && renewals >= renewals_then + QUIET_RENEWALS,
            format!("{questions} reports and polls, and {renewals} renewals"),
        )
    });
}

/// Reports and polls were a quarter of the traffic of an idle cluster.
#[test]
fn idle_processes_ask_nothing_but_stay_listed_and_learn_of_changes() {
    let Some(cluster) = patient_cluster("--backends 2 --policy 2+2") else {
        return;
    };
    cluster.stop_snapshot_schedule();
    let token = cluster.run("token create --role client").ok().stdout;
    let join = format!("client join {} --name laptop", token.trim());
    cluster.run(&format!("--cluster ~/laptop.toml {join}")).ok();
    cluster.sync();
    let listed = wait_for_processes(&cluster, PROCESSES);
    wait_for_silence(&cluster, &listed);
    assert_eq!(processes(&cluster).len(), PROCESSES);

    cluster.run("volume set dev --quota 64MiB").ok();
    wait_for("the quota", || {
        let size = shell(cluster.mount(), "df --block-size 1M --output=size .");
        holds(size.split_whitespace().last() == Some("64"), &size)
    });

    wait_for_silence(&cluster, &listed);
    cluster.run("client fence laptop --apply").ok();
    let listed = processes(&cluster);
    let agents = listed.iter().filter(|process| process["role"] == "agent");
    let fences = agents.map(|agent| agent["fenced_clients"].as_u64());
    assert_eq!(fences.collect::<Vec<_>>(), [Some(1); 4]);

    // The next leader learns of every process, and forgets one that has ended. It logged every renewal while a node
    // was off.
    wait_for_silence(&cluster, &listed);
    cluster.kill(&[&cluster.status().unwrap().quorum.leader]);
    let listed = wait_for_processes(&cluster, PROCESSES - 1);
    wait_for_silence(&cluster, &listed);
    cluster.kill(&["agent-loc2-2"]);
    wait_for_processes(&cluster, PROCESSES - 2);
}
