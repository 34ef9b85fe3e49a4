//! An upgrade of the pod that runs the mounts of a node.

use super::orchestrator::{Orchestrator, claim, retried};
use super::{Mode, WRITER};
use crate::replace::BusyProgram;
use crate::shared_mounts::is_locked;
use nix::sys::signal::Signal;
use qsfs_jepsen_tests::requirements::has_programs;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{process, wait_for};
use std::fs::File;
use std::io::Write;
use std::net::TcpStream;

/// The address of the new driver's metrics, to which Kubernetes connects to learn that the pod has started.
const PROBE: &str = "127.0.0.1:9409";

#[test]
fn mounts_move_to_a_new_driver_when_all_of_them_can() {
    if !has_programs(&["python3"]) {
        return;
    }
    let Some(mut k8s) =
        Orchestrator::start("upgrade::mounts_move_to_a_new_driver_when_all_of_them_can")
    else {
        return;
    };
    for (volume, mode) in [("a", WRITER), ("b", Mode::MultiNodeMultiWriter)] {
        k8s.create(claim(volume, "")).unwrap();
        retried(|| k8s.stage("n1", volume, mode));
    }
    retried(|| k8s.publish("n1", "a", "pod", WRITER));
    let program = BusyProgram::start(&k8s.cluster.path("pod/work"));
    let [old_mount, old_shared_mount] =
        ["n1-a", "n1-b"].map(|dir| process::all_naming(&k8s.cluster.path(dir))[0].0);
    let mut locked = File::create(k8s.cluster.path("n1-b/locked")).unwrap();
    locked.lock().unwrap();
    // A shared mount of version 0.7.0 has no such socket.
    let rename_socket = |from, to| {
        format!(
            "socket=$(find $(dirname n1/mounts/*/shared) -name {from}); mv $socket $(dirname $socket)/{to}"
        )
    };
    k8s.cluster
        .shell(&rename_socket("replace.sock", "hidden.sock"));
    let old_driver = k8s.cluster.pid("n1");

    let paths = "--endpoint unix://~/n1.sock --state-dir ~/n1";
    k8s.cluster.spawn(
        "new",
        &format!("csi --node --replace {paths} --metrics {PROBE}"),
    );
    wait_for("the new driver to name the shared volume", || {
        let log = std::fs::read_to_string(k8s.cluster.path("new.log")).unwrap();
        holds(log.contains("the mount of b cannot be replaced"), log)
    });
    assert!(TcpStream::connect(PROBE).is_err() && process::is_alive(old_mount));

    k8s.cluster
        .shell(&rename_socket("hidden.sock", "replace.sock"));
    wait_for("the new driver to start", || TcpStream::connect(PROBE));
    process::wait_until_ended(old_mount);
    process::wait_until_ended(old_shared_mount);
    k8s.cluster.signal("n1", Signal::SIGTERM);
    process::wait_until_ended(old_driver);
    program.assert_undisturbed();
    locked.write_all(b"x").unwrap();
    assert!(is_locked(
        &File::open(k8s.cluster.path("n1-b/locked")).unwrap()
    ));
    drop(locked);

    retried(|| k8s.unpublish("n1", "a", "pod"));
    retried(|| k8s.unstage("n1", "a"));
    retried(|| k8s.stage("n2", "a", WRITER));
    k8s.cluster.shell("grep -x 'before after' n2-a/work/named");
}
