//! A clone, a handover or the removal of a disk never leaves a volume without its writer or without its last changes.

use crate::harness::patient_cluster;
use nix::sys::signal::Signal;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::failover::ClientMachine;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{DevCluster, wait_for};
use std::fs;
use std::path::Path;

/// Starts a cluster whose volume is not mounted. If another mount waits for the lease, the lease must outlast a stall.
fn start(more: &str) -> Option<DevCluster> {
    let cluster = patient_cluster(&format!("--push-interval 15m {more}"))?;
    cluster.on_mount(&["umount"], &[]).ok();
    Some(cluster)
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Gives the machine `number` a copy of a state directory.
fn clone_state(cluster: &DevCluster, state: &Path, number: u32) {
    let home = cluster.scratch(&format!("dev/client-{number}"));
    shell(
        &home,
        &format!("cp -a {} state; rm -f state/control.sock", text(state)),
    );
}

/// metad gave the lease to every mount with the client id of its holder, and the running writer became read-only.
#[test]
fn a_copy_of_the_state_directory_gets_the_lease_only_when_the_writer_is_gone() {
    let Some(cluster) = start("--lease-ttl 10s") else {
        return;
    };
    let writer = ClientMachine::mount(&cluster, 1, &[]);
    shell(&writer.dir, "echo 1 > file");
    cluster.qsfs(&["sync", text(&writer.dir)]).ok();
    let epoch = cluster.volume().unwrap().epoch;
    // `cp` fails if the writer renames or removes a file that `cp` has listed.
    writer.signal(Signal::SIGSTOP);
    for number in [2, 3, 4] {
        clone_state(&cluster, &writer.state, number);
    }
    writer.signal(Signal::SIGCONT);
    let dir = cluster.scratch("client-2");
    let state = cluster.scratch("dev/client-2").join("state");
    let refused = cluster.qsfs(&["mount", "dev", text(&dir), "--state-dir", text(&state)]);
    assert!(refused.code_is(11).stderr.contains("copy"));

    let standby = ClientMachine::mount(&cluster, 3, &["--standby"]);
    wait_for("the clone to be listed as a standby", || {
        let followers = cluster.volume()?.followers;
        holds(
            followers.iter().any(|one| standby.is(&one.holder)),
            format!("{followers:?}"),
        )
    });
    assert!(writer.is_writable() && !standby.is_writable());
    assert_eq!(cluster.volume().unwrap().epoch, epoch);

    // This is how a machine comes back that was rebooted before its lease ended.
    drop((standby, writer));
    let rebooted = ClientMachine::mount(&cluster, 4, &[]);
    assert_eq!(shell(&rebooted.dir, "echo 2 >> file; cat file"), "1\n2\n");
}

/// The writer stepped down for a standby that lacked the new key, and nobody could write.
#[test]
fn the_writer_keeps_the_volume_unless_the_standby_can_take_over() {
    let Some(cluster) = start("--lease-ttl 30s") else {
        return;
    };
    let writer = ClientMachine::mount(&cluster, 1, &[]);
    let [frozen, outdated] =
        [2, 3].map(|number| ClientMachine::mount(&cluster, number, &["--standby"]));
    let [frozen_name, outdated_name] = [&frozen, &outdated].map(|standby| {
        wait_for("the standby to be listed", || {
            let mut followers = cluster.volume()?.followers.into_iter();
            let listed = followers.find(|one| standby.is(&one.holder));
            listed.map(|one| one.holder).ok_or("not listed".to_owned())
        })
    });
    let epoch = cluster.volume().unwrap().epoch;

    // Its last report says that all is well.
    frozen.signal(Signal::SIGSTOP);
    cluster
        .qsfs(&["volume", "handover", "dev", &frozen_name])
        .fails_naming(&[&frozen_name]);
    drop(frozen);

    let kit = cluster.scratch("kits").join("new.kit");
    cluster
        .qsfs(&[
            "key",
            "rotate",
            text(&writer.dir),
            "--new-kit",
            text(&kit),
            "--apply",
        ])
        .ok();
    assert_eq!(cluster.wait_finding("STANDBY_NOT_READY"), ["dev"]);
    cluster
        .qsfs(&["volume", "handover", "dev", &outdated_name])
        .fails_naming(&["not ready", "recovery kit"]);
    assert!(writer.is_writable());
    assert_eq!(cluster.volume().unwrap().epoch, epoch);
}

/// Both backends with the tail of a lost client were called empty and retired. A confirmed file was lost.
#[test]
fn a_backend_with_the_tail_of_a_lost_client_is_not_empty() {
    let Some(cluster) = start("--lease-ttl 3s --locations 3 --backends 2 --policy 2+1") else {
        return;
    };
    let writer = ClientMachine::mount(&cluster, 1, &["--fsync", "remote"]);
    shell(
        &writer.dir,
        "echo confirmed | dd of=file conv=fsync status=none",
    );
    let id = wait_for("a member of the tail", || {
        writer.status(&cluster)["tail"]["backends"][0]
            .as_u64()
            .ok_or("none")
    });
    let id = id.to_string();
    drop(writer);
    let drain = |wait| cluster.qsfs(&["backend", "drain", &id, "--apply", "--wait", wait]);
    let retire = || cluster.qsfs(&["backend", "retire", &id, "--apply"]);
    wait_for("only the tail to be left", || {
        let output = drain("1s").code_is(3);
        holds(output.stderr.contains("tail of dev"), output.stderr)
    });
    retire().fails_naming(&["tail of dev", "--takeover"]);
    assert_eq!(cluster.wait_finding("DRAIN_BLOCKED"), [id.as_str()]);

    let next = ClientMachine::mount(&cluster, 2, &["--takeover"]);
    drain("60s").ok();
    retire().ok();
    assert_eq!(
        fs::read_to_string(next.dir.join("file")).unwrap(),
        "confirmed\n"
    );

    // With a writer, `retire` failed until that writer had noticed the drain and pushed its tail.
    shell(&next.dir, "echo more | dd of=other conv=fsync status=none");
    let id = wait_for("a member of the next tail", || {
        next.status(&cluster)["tail"]["backends"][0]
            .as_u64()
            .ok_or("none")
    });
    cluster
        .qsfs(&["backend", "drain", &id.to_string(), "--apply"])
        .ok();
    wait_for("the shards to be moved", || {
        let status = cluster.status()?;
        let is_moved = status
            .backends
            .iter()
            .any(|one| one.id == id && one.shards == 0);
        holds(is_moved, "some are left".to_owned())
    });
    cluster
        .qsfs(&["backend", "retire", &id.to_string(), "--apply"])
        .ok();
}
