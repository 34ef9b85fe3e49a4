//! `ReadWriteMany`: the pods of several nodes write one volume.

use super::orchestrator::{Orchestrator, capability, claim, mebibytes, retried};
use super::{READER, WRITER, refused, signal_mount};
use nix::sys::signal::Signal;
use qsfs_csi::v1::{self as csi, volume_capability::access_mode::Mode};
use qsfs_jepsen_tests::wait::{holds, wait_for};
use tonic::Code;

const SHARED: Mode = Mode::MultiNodeMultiWriter;

/// Starts the pod `~/pod-NODE`, which appends the name of its node to a log.
fn start_pod(k8s: &Orchestrator, node: &str) {
    retried(|| k8s.stage(node, "a", SHARED));
    retried(|| k8s.publish(node, "a", &format!("pod-{node}"), SHARED));
    k8s.cluster.shell(&format!("echo {node} >> pod-{node}/log"));
}

fn end_pod(k8s: &Orchestrator, node: &str) {
    retried(|| k8s.unpublish(node, "a", &format!("pod-{node}")));
    retried(|| k8s.unstage(node, "a"));
}

fn wait_healthy(k8s: &Orchestrator, node: &str, size_mib: i64) {
    wait_for("a healthy volume of that size", || {
        let found = k8s.statistics(node, "a", &format!("pod-{node}")).unwrap();
        let is_healthy = !found.volume_condition.as_ref().unwrap().abnormal;
        holds(
            is_healthy && found.usage[0].total > (size_mib - 1) << 20,
            format!("{found:?}"),
        )
    });
}

#[test]
fn pods_of_a_shared_volume_are_replaced_one_by_one() {
    let test = "shared::pods_of_a_shared_volume_are_replaced_one_by_one";
    let Some(mut k8s) = Orchestrator::start(test) else {
        return;
    };
    k8s.cluster.run("metad settings --lease-ttl 3s").ok();
    let request = csi::CreateVolumeRequest {
        volume_capabilities: vec![capability(SHARED)],
        ..claim("a", "")
    };
    k8s.create(request).unwrap();
    start_pod(&k8s, "n1");
    start_pod(&k8s, "n2");
    assert_eq!(k8s.cluster.shell("cat pod-n1/log"), "n1\nn2\n");
    refused(Code::FailedPrecondition, k8s.stage("n3", "a", WRITER));

    let expansion = csi::ControllerExpandVolumeRequest {
        volume_id: "a".into(),
        capacity_range: mebibytes(40),
        volume_capability: Some(capability(SHARED)),
    };
    k8s.call(k8s.controller().controller_expand_volume(expansion))
        .unwrap();
    wait_healthy(&k8s, "n1", 40);
    wait_healthy(&k8s, "n2", 40);
    retried(|| k8s.snapshot("a", "s"));

    // The leading node leaves, and then a node that does not lead. Neither keeps a key or a cache.
    end_pod(&k8s, "n1");
    start_pod(&k8s, "n3");
    end_pod(&k8s, "n3");
    assert_eq!(k8s.cluster.shell("find n1 n3 -type f"), "");

    // The mount of the leading node dies. The other node has its changes, so nothing is stranded.
    start_pod(&k8s, "n1");
    signal_mount(&k8s, "n2-a", Signal::SIGKILL);
    k8s.cluster.shell("echo alone >> pod-n1/log");
    wait_healthy(&k8s, "n1", 40);
    end_pod(&k8s, "n2");
    end_pod(&k8s, "n1");
    assert_eq!(k8s.cluster.shell("find n1 n2 -type f"), "");

    retried(|| k8s.create(claim("b", "a@s")));
    for (volume, expected) in [("a", "n1\nn2\nn3\nn1\nalone\n"), ("b", "n1\nn2\n")] {
        retried(|| k8s.stage("n3", volume, READER));
        assert_eq!(k8s.cluster.shell(&format!("cat n3-{volume}/log")), expected);
        retried(|| k8s.unstage("n3", volume));
    }
}

#[test]
fn a_storage_class_with_write_behind_serves_all_access_modes() {
    let test = "shared::a_storage_class_with_write_behind_serves_all_access_modes";
    let Some(k8s) = Orchestrator::start(test) else {
        return;
    };
    let stage = |node, mode| {
        let mut capability = capability(mode);
        capability.mount.as_mut().unwrap().mount_flags = vec!["write_behind".into()];
        retried(|| k8s.stage_as(node, "a", capability.clone()));
    };
    retried(|| k8s.create(claim("a", "")));
    stage("n1", SHARED);
    stage("n2", SHARED);
    k8s.cluster
        .shell("mkdir n2-a/new; echo queued > n2-a/new/file");
    assert_ne!(k8s.cluster.shell("find n2 -name '*.queue'"), "");
    // The node sends what its dead mount has left, and then keeps nothing.
    signal_mount(&k8s, "n2-a", Signal::SIGKILL);
    retried(|| k8s.unstage("n2", "a"));
    assert_eq!(k8s.cluster.shell("find n2 -type f"), "");
    retried(|| k8s.unstage("n1", "a"));
    stage("n3", WRITER);
    assert_eq!(k8s.cluster.shell("cat n3-a/new/file"), "queued\n");
    retried(|| k8s.unstage("n3", "a"));
}
