//! Clusters with one disk at each location go on pushing after the loss that their policy promises to survive.

use crate::filled_cluster::assert_has;
use crate::harness::dev_cluster;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{DevCluster, wait_for};
use std::time::Duration;

fn start(locations: &str, policy: &str) -> Option<DevCluster> {
    dev_cluster(&format!(
        "--locations {locations} --backends 1 --policy {policy} --lost-after 1h"
    ))
}

/// Pushes a new file while these agents are down, and reads it from the others.
fn push_without(cluster: &DevCluster, agents: &[&str]) {
    cluster.kill(agents);
    shell(
        cluster.base(),
        "head -c 3M /dev/urandom > file; cp file mnt/",
    );
    cluster
        .on_mount(&["sync"], &["--allow-degraded", "--timeout", "90"])
        .ok();
    read_from_backends(cluster);
}

fn read_from_backends(cluster: &DevCluster) {
    cluster.evict();
    shell(cluster.base(), "cmp file mnt/file");
}

fn geometry_of_file(cluster: &DevCluster) -> String {
    let file = cluster.mount().join("file");
    let info = cluster
        .qsfs(&["info", "--json", file.to_str().unwrap()])
        .ok()
        .stdout;
    let (_, rest) = info.split_once("\"geometry\"").unwrap();
    rest.split('"').nth(1).unwrap().to_owned()
}

/// Starts the agents again, and waits until the data has the geometry of the policy and all its redundancy.
fn heal(cluster: &DevCluster, agents: &[&str], policy: &str) {
    cluster.start_again(agents);
    wait_for("the policy", || {
        let volume = cluster.volume()?;
        holds(
            volume.to_reencode + volume.below_policy == 0,
            format!("{volume:?}"),
        )
    });
    cluster.wait_healed(Duration::from_secs(120));
    assert_eq!(geometry_of_file(cluster), policy);
}

/// With 2+1 on three disks and one of them down, nothing was pushed, and new volumes got 1+1 for good.
#[test]
fn three_disks_push_narrower_stripes_and_keep_the_policy_of_new_volumes() {
    let Some(cluster) = start("3", "2+1") else {
        return;
    };
    push_without(&cluster, &["agent-loc3-1"]);
    assert_eq!(geometry_of_file(&cluster), "1+1");
    let create = |name: &str| {
        let kit = cluster.base().join(name);
        cluster
            .qsfs(&[
                "volume",
                "create",
                name,
                "--survive",
                "location=1",
                "--kit",
                kit.to_str().unwrap(),
            ])
            .ok()
    };
    cluster.wait_finding("LOCATION_DOWN");
    assert_has(&create("while-down").stdout, &["policy 2+1"]);
    heal(&cluster, &["agent-loc3-1"], "2+1");

    cluster.kill(&["agent-loc1-1"]);
    read_from_backends(&cluster);
    cluster.wait_finding("LOCATION_DOWN");
    let down = wait_for("the backend to be down", || {
        let mut backends = cluster.status()?.backends.into_iter();
        backends
            .find(|backend| backend.node == "agent-loc1-1" && backend.state == "down")
            .ok_or("it is not down".to_owned())
    });
    cluster
        .qsfs(&["backend", "give-up", &down.id.to_string(), "--apply"])
        .ok();
    assert_has(
        &create("while-lost").stderr,
        &["warning", "1+1", "--policy 2+1"],
    );
}

/// No option demanded two disks, and data that was pushed while a disk was away kept two shards on another one.
#[test]
fn a_volume_survives_as_many_disks_as_it_says_and_as_its_owner_demands() {
    let Some(cluster) = dev_cluster("--locations 4 --backends 1 --policy 2+2 --lost-after 1h")
    else {
        return;
    };
    let qsfs = |words: &str| cluster.qsfs(&Vec::from_iter(words.split(' ')));
    let set = |options: &str| qsfs(&format!("volume set dev {options} --apply"));
    let sync = || cluster.on_mount(&["sync"], &["--timeout", "60"]);
    set("--policy 2+2 --survive location=0 --locations all").ok();
    push_without(&cluster, &["agent-loc4-1"]);
    wait_for("the default to be met", || {
        holds(sync().code == 0, "it is not")
    });
    assert_has(
        &qsfs("volume info dev").ok().stdout,
        &["loss of 2 disks", "only 1 disk"],
    );

    assert_has(&set("--survive disk=4").stderr, &["more than 4 disks"]);
    assert_has(
        &set("--survive disk=2").ok().stdout,
        &["to   policy 2+2 with disk=2"],
    );
    cluster.wait_finding("POLICY_BELOW");
    assert_eq!(sync().code, 15);
    heal(&cluster, &["agent-loc4-1"], "2+2");
    sync().ok();
    assert_eq!(cluster.volume().unwrap().loss_budget.backends, 2);
    assert_has(
        &set("--policy 3+1 --survive location=0").stderr,
        &["any 2 disks"],
    );

    // Without the demand, such data is spread too, though nothing waits for that.
    set("--survive disk=1").ok();
    push_without(&cluster, &["agent-loc4-1"]);
    cluster.start_again(&["agent-loc4-1"]);
    qsfs("metad settings --scrub-interval 5s").ok();
    wait_for("the data to be spread", || {
        let volume = cluster.volume()?;
        let is_spread =
            volume.loss_budget.backends == 2 && volume.journals_without_extra_parity == 0;
        holds(is_spread, format!("{volume:?}"))
    });
    read_from_backends(&cluster);

    let kit = cluster.base().join("other.kit");
    let created = qsfs(&format!(
        "volume create other --survive disk=2 --kit {}",
        kit.display()
    ));
    assert_has(&created.ok().stdout, &["policy 2+2 with disk=2"]);
    assert_has(
        &qsfs("volume info other --json").ok().stdout,
        &["\"survive_disks\": 2"],
    );
}

#[test]
fn the_last_disk_of_a_replicated_volume_takes_the_push() {
    for (locations, policy, agents) in [
        ("2", "1+1", &["agent-loc2-1"][..]),
        ("3", "1+2", &["agent-loc2-1", "agent-loc3-1"]),
    ] {
        let Some(cluster) = start(locations, policy) else {
            return;
        };
        push_without(&cluster, agents);
        cluster.wait_finding("POLICY_BELOW");
        heal(&cluster, agents, policy);
        cluster.kill(&["agent-loc1-1"]);
        read_from_backends(&cluster);
    }
}

/// With a policy that names no location, both copies stayed on the last disk, and the status was ok.
#[test]
fn copies_on_the_last_disk_are_below_any_policy_until_they_are_spread() {
    let Some(cluster) = start("2", "1+1") else {
        return;
    };
    let set = "volume set dev --policy 1+1 --survive location=0,node=0 --apply";
    cluster.qsfs(&Vec::from_iter(set.split(' '))).ok();
    let agents = ["agent-loc2-1"];
    push_without(&cluster, &agents);
    cluster.wait_finding("POLICY_BELOW");
    let synced = cluster.on_mount(&["sync"], &["--timeout", "5"]);
    assert_ne!(synced.code, 0, "{}", synced.stdout);
    heal(&cluster, &agents, "1+1");
    cluster.on_mount(&["sync"], &[]).ok();
    cluster.kill(&["agent-loc1-1"]);
    read_from_backends(&cluster);
}

/// `qsfs umount` looked for data below its policy only before its own push.
#[test]
fn an_unmount_says_that_its_last_push_stays_at_one_location() {
    let Some(cluster) = start("2", "1+1") else {
        return;
    };
    cluster.on_mount(&["sync"], &[]).ok();
    cluster.kill(&["agent-loc2-1"]);
    shell(cluster.base(), "echo last > mnt/file");
    assert_has(
        &cluster.on_mount(&["umount"], &[]).ok().stderr,
        &["may be only at this home"],
    );
}
