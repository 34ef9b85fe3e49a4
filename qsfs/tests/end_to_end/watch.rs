//! `qsfs watch` tells programs of the changes of other machines.

use crate::replace::replace;
use crate::shared_mounts::start;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::failover::ClientMachine;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{DevCluster, wait_for};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader};
use std::process::Stdio;

/// Returns the lines about the changes below `watched` since a position, and the new position.
fn once(cluster: &DevCluster, mount: &ClientMachine, since: &str) -> (Vec<String>, String) {
    let since = if since.is_empty() {
        String::new()
    } else {
        format!("--since {since}")
    };
    let output = cluster
        .run(&format!(
            "watch --once {}/watched {since}",
            mount.dir.display()
        ))
        .ok();
    let mut lines: Vec<_> = output.stdout.lines().map(str::to_owned).collect();
    let position = lines
        .pop()
        .unwrap()
        .strip_prefix("position ")
        .unwrap()
        .to_owned();
    (lines, position)
}

#[test]
fn every_kind_of_mount_lists_the_changed_paths_from_a_position() {
    let Some((cluster, [leader, writer])) = start([&[], &[]]) else {
        return;
    };
    let prepare = "mkdir -p watched/old/deep outside/dir; cd watched; touch old/deep/file old/gone; \
                   touch ../outside/dir/file; ln old/deep/file second";
    shell(&writer.dir, prepare);
    let follower = ClientMachine::mount(&cluster, 3, &["-o", "ro"]);
    let wait_until_shown = |name: &str| {
        wait_for("the follower to catch up", || {
            holds(follower.dir.join(name).exists(), "it is behind")
        });
    };
    wait_until_shown("watched/second");
    let mounts = [&leader, &writer, &follower];
    let positions = mounts.map(|mount| once(&cluster, mount, "").1);
    let work = "cd watched; echo x >> old/deep/file; echo x >> ../outside/dir/file; rm old/gone; \
                echo x > 'a new file'; mv 'a new file' renamed; chmod 700 old; mv ../outside/dir arrived; \
                cat second; touch ../done";
    shell(&writer.dir, work);
    wait_until_shown("done");
    let expected = [
        "modified old/deep/file",
        "modified second",
        "modified arrived/file",
        "removed old/gone",
        "created a new file",
        "modified renamed",
        "removed a new file",
        "created renamed",
        "modified old",
        "created arrived",
    ];
    for (mount, position) in mounts.into_iter().zip(&positions) {
        let (mut lines, next) = once(&cluster, mount, position);
        // The names of one file have no order.
        lines[..2].sort();
        assert_eq!(lines, expected);
        assert_eq!(once(&cluster, mount, &next).0, [""; 0]);
    }
    assert_eq!(once(&cluster, &leader, &positions[1]).0, ["scan again"]);
    assert_eq!(cluster.run("watch ~/client-1 --since yesterday").code, 2);

    let mut command = cluster.binary().command();
    command
        .args(["watch", "--json"])
        .arg(leader.dir.join("watched"));
    let mut watcher = command.stdout(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(watcher.stdout.take().unwrap()).lines();
    let mut lines = lines.map(|line| serde_json::from_str::<Value>(&line.unwrap()).unwrap());
    assert!(lines.next().unwrap()["position"].is_string());
    let mut changes = lines.filter(|line| line["position"].is_null());
    shell(&writer.dir, "mkdir watched/$'line\\nbreak'");
    assert_eq!(
        changes.next(),
        Some(json!({"change": "created", "path": "line\nbreak"}))
    );
    replace(&cluster, &leader, "--shared");
    assert_eq!(changes.next(), Some(json!({"change": "scan-again"})));
    shell(&writer.dir, "rm -r watched");
    assert!(!watcher.wait().unwrap().success());
    cluster.run("umount ~/client-2").ok();
    cluster.run("umount ~/client-1").ok();

    let unshared = ClientMachine::mount(&cluster, 4, &[]);
    shell(&unshared.dir, "mkdir watched");
    let (_, position) = once(&cluster, &unshared, "");
    shell(&unshared.dir, "echo x > watched/file");
    assert_eq!(once(&cluster, &unshared, &position).0, ["created file"]);
}
