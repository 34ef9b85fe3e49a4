//! A cluster whose metadata nodes have moved is found again: by itself, or by the advice of the errors.

use crate::harness::PROGRAM;
use crate::manual_cluster::ManualCluster;
use qsfs_jepsen_tests::binary::{Binary, run_within};
use qsfs_jepsen_tests::dev_cluster::skip_reason;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{free_address, wait_for, wait_for_success};
use std::fs;
use std::time::Duration;

/// After the metadata nodes had moved, commands and the next mount tried only the former addresses, and did not say how
/// to give a new one.
#[test]
fn every_process_takes_a_new_address_once_and_keeps_it() {
    if skip_reason().is_some() {
        return;
    }
    let mut cluster = ManualCluster::bootstrap("--heartbeat 300ms");
    cluster.join_agent("a1", "ams", 2, &[]);
    let [kit, mount, read, state] =
        ["v.kit", "mnt", "read", "state"].map(|name| cluster.path(name));
    let create = ["volume", "create", "v", "--policy", "1+1", "--kit", &kit];
    wait_for_success("a volume", || cluster.run(&create));
    for dir in [&mount, &read] {
        fs::create_dir(dir).unwrap();
    }
    cluster.run(&["mount", "v", &mount]).ok();

    let old = cluster.metads[0].clone();
    let new = free_address();
    cluster.daemons.stop("m1");
    cluster.daemons.serve("metad", "m1", &["--listen", &new]);
    let failed = cluster.run(&["status"]).code_is(13).fails_naming(&[&old]);
    let advice = failed.stderr.split('`').nth(1).unwrap();
    let advice = advice.replace("HOST:PORT", &new);
    cluster.qsfs.run(advice.split(' ').skip(1)).ok();
    cluster
        .run(&["metad", "set-address", "m1", &new, "--apply"])
        .ok();

    eprintln!("-- the agent logs its advice, and needs the address at one start");
    wait_for("the advice of the agent", || {
        let log = cluster.daemons.log("a1");
        holds(
            log.contains("QSFS_METAD=HOST:PORT") && log.contains(&old),
            log,
        )
    });
    cluster.daemons.stop("a1");
    cluster.daemons.serve("agent", "a1", &["--metad", &new]);
    wait_for("the agent to save the address", || {
        let config = fs::read_to_string(cluster.path("a1/agent.toml")).unwrap();
        holds(config.contains(&new), "it has not")
    });
    cluster.wait_for(1, 2);

    eprintln!("-- the running mount finds the address in its cluster file");
    fs::write(format!("{mount}/file"), "moved").unwrap();
    cluster.run(&["sync", &mount]).ok();
    cluster.run(&["umount", &mount]).ok();

    eprintln!("-- with only the old kit, the state directory keeps the address");
    let arguments = [
        "mount",
        "v",
        &read,
        "-o",
        "ro",
        "--kit",
        &kit,
        "--state-dir",
        &state,
    ];
    for (home, given) in [("one-home", new.as_str()), ("another-home", "")] {
        let machine = Binary::new(PROGRAM, cluster.path(home));
        let mut command = machine.command();
        command.args(arguments).env("QSFS_METAD", given);
        run_within(&mut command, Duration::from_mins(1)).ok();
        assert_eq!(fs::read(format!("{read}/file")).unwrap(), b"moved");
        machine.run(["umount", &read]).ok();
    }
    let machine = Binary::new(PROGRAM, cluster.path("third-home"));
    let arguments = &arguments[..7];
    machine.run([arguments, &["--metad", &new]].concat()).ok();
    machine.run(["umount", &read]).ok();
    machine
        .run(["drill", "v", "--kit", &kit, "--metad", &new])
        .ok();
    machine
        .run(["key", "verify-kit", "--kit", &kit])
        .code_is(3)
        .fails_naming(&["have moved", "export-kit"]);
}

/// An agent asked for the addresses only every 15 to 60 seconds. If all nodes moved within that time, it lost the
/// cluster for good, and mounts could not use its location.
#[test]
fn an_agent_follows_nodes_that_move_in_quick_succession() {
    let mut cluster = ManualCluster::with_three_nodes("--heartbeat 300ms");
    cluster.join_agent("a1", "ams", 1, &[]);
    cluster.wait_for(3, 1);
    // The leader moves last, so that no election and no redirection teaches the agent an address.
    wait_for_success("m3 to lead", || cluster.run(&["metad", "transfer", "m3"]));
    // A start begins the pause between two routine refreshes.
    cluster.daemons.stop("a1");
    cluster.daemons.serve("agent", "a1", &[]);
    cluster.wait_for(3, 1);
    for name in ["m1", "m2"] {
        let new = free_address();
        cluster.daemons.stop(name);
        cluster.daemons.serve("metad", name, &["--listen", &new]);
        wait_for_success("the move", || {
            cluster.run(&["metad", "set-address", name, &new, "--apply"])
        });
        cluster.wait_for(3, 1);
    }
    // Only a pause shows this fault: a wait for the saved addresses would also end at the next routine refresh.
    std::thread::sleep(Duration::from_secs(3));
    let sessions = |log: &str| log.matches("session with metad begins").count();
    let before = sessions(&cluster.daemons.log("a1"));
    cluster.daemons.kill("m3");
    wait_for("a session with the new leader", || {
        let log = cluster.daemons.log("a1");
        holds(sessions(&log) > before, log)
    });
}
