//! The end of a pod, of the driver or of a node leaves nothing behind, and what is wrong becomes an event.

use super::orchestrator::{Orchestrator, claim, retried};
use super::{WRITER, signal_mount};
use crate::filled_cluster::assert_has;
use nix::sys::signal::Signal;
use qsfs_jepsen_tests::requirements::has_programs;
use qsfs_jepsen_tests::wait::{holds, wait_for};
use qsfs_jepsen_tests::{process, wait_for_success};

/// Starts with the volume `a` at `~/pod` on `n1`.
fn start(test: &str) -> Option<Orchestrator> {
    let mut k8s = Orchestrator::start(&format!("orderly_stop::{test}"))?;
    k8s.cluster.run("metad settings --lease-ttl 3s").ok();
    k8s.create(claim("a", "")).unwrap();
    start_pod(&k8s, "n1");
    Some(k8s)
}

/// The pod is `~/pod-NODE`, and `~/pod` leads to it.
fn start_pod(k8s: &Orchestrator, node: &str) {
    wait_for("the volume to be free", || k8s.stage(node, "a", WRITER));
    retried(|| k8s.publish(node, "a", &format!("pod-{node}"), WRITER));
    k8s.cluster.shell(&format!("ln -sfn pod-{node} pod"));
}

/// Writes a file that takes some seconds to leave the node.
fn write_slowly_pushed(k8s: &mut Orchestrator) {
    k8s.cluster.run("limit ~/pod --upload-limit 1MB").ok();
    k8s.cluster
        .shell("head -c 4M /dev/urandom > file; cp file pod/; sync pod/file");
}

/// Ends all that runs on a node, and leaves its disk.
fn switch_off(k8s: &mut Orchestrator, node: &str) {
    k8s.cluster.kill(node);
    signal_mount(k8s, &format!("{node}-a"), Signal::SIGKILL);
    k8s.cluster.shell(&format!(
        "umount -l {node}-a; umount -lq pod-{node} || true"
    ));
}

fn wait_until_empty(k8s: &Orchestrator, node: &str) {
    wait_for("the node to be empty", || {
        let files = k8s.cluster.shell(&format!("find {node} -type f || true"));
        holds(files.is_empty(), files)
    });
}

fn wait_event(k8s: &Orchestrator, subject: &str, reason: &str) -> String {
    wait_for(reason, || {
        let events = k8s.api.lock().events.clone();
        let found = events
            .iter()
            .find(|event| event["reason"] == reason && event["involvedObject"]["name"] == subject);
        found
            .map(|event| event["message"].to_string())
            .ok_or_else(|| format!("{events:?}"))
    })
}

/// `kubectl drain` returned after NodeUnpublishVolume, the node was switched off, and the successor lacked most of a
/// file.
#[test]
fn changes_leave_a_node_before_their_pod_or_driver_has_ended() {
    let Some(mut k8s) = start("changes_leave_a_node_before_their_pod_or_driver_has_ended") else {
        return;
    };
    write_slowly_pushed(&mut k8s);
    retried(|| k8s.unpublish("n1", "a", "pod-n1"));
    switch_off(&mut k8s, "n1");
    start_pod(&k8s, "n2");
    k8s.cluster.shell("cmp file pod/file");
    // Nobody unstages after a reboot.
    k8s.start_driver("n1");
    wait_until_empty(&k8s, "n1");

    write_slowly_pushed(&mut k8s);
    let driver = k8s.cluster.pid("n2");
    k8s.cluster.signal("n2", Signal::SIGTERM);
    process::wait_until_ended(driver);
    switch_off(&mut k8s, "n2");
    start_pod(&k8s, "n3");
    k8s.cluster.shell("cmp file pod/file");

    // A log collector has a copy of all mounts of the node.
    k8s.cluster.shell(
        "unshare -m --propagation private sh -c 'touch copied; exec sleep 600' &> /dev/null &",
    );
    wait_for("the copy", || {
        holds(k8s.cluster.path("copied").exists(), "it is not made")
    });
    retried(|| k8s.unpublish("n3", "a", "pod-n3"));
    retried(|| k8s.unstage("n3", "a"));
    assert_eq!(k8s.cluster.shell("find n3 -type f"), "");
}

/// The driver mounted such a volume again at once, and no other node could have it until it was unstaged.
#[test]
fn a_dead_mount_without_pods_does_not_keep_the_volume() {
    let Some(mut k8s) = start("a_dead_mount_without_pods_does_not_keep_the_volume") else {
        return;
    };
    k8s.cluster.run("metad settings --lease-ttl 10s").ok();
    k8s.cluster.shell("echo precious > pod/file");
    retried(|| k8s.unpublish("n1", "a", "pod-n1"));
    signal_mount(&k8s, "n1-a", Signal::SIGKILL);
    start_pod(&k8s, "n2");
    k8s.cluster.shell("grep precious pod/file");
    retried(|| k8s.unstage("n1", "a"));
    wait_until_empty(&k8s, "n1");
}

#[test]
fn what_a_node_has_kept_is_pushed_or_becomes_a_finding() {
    let Some(mut k8s) = start("what_a_node_has_kept_is_pushed_or_becomes_a_finding") else {
        return;
    };
    write_slowly_pushed(&mut k8s);
    switch_off(&mut k8s, "n1");
    k8s.start_driver("n1");
    wait_until_empty(&k8s, "n1");
    start_pod(&k8s, "n2");
    k8s.cluster.shell("cmp file pod/file");

    // This time another node is first.
    write_slowly_pushed(&mut k8s);
    switch_off(&mut k8s, "n2");
    start_pod(&k8s, "n3");
    k8s.start_driver("n2");
    let is_stranded =
        |status: &serde_json::Value| status["findings"].to_string().contains("DATA_STRANDED");
    k8s.cluster.wait_status("the finding", is_stranded);
    assert_has(
        &wait_event(&k8s, "pod-n3", "DATA_STRANDED"),
        &["/n2/mounts/"],
    );
    let state = k8s.cluster.shell("echo n2/mounts/*/state");
    k8s.cluster
        .run(&format!(
            "cache export --state-dir ~/{state} --to ~/exported"
        ))
        .ok();
    k8s.cluster.shell("cmp file exported/*/file");
    k8s.cluster
        .wait_status("the end of the finding", |status| !is_stranded(status));
    k8s.cluster
        .run(&format!("cache discard --state-dir ~/{state} --apply"))
        .ok();
    wait_until_empty(&k8s, "n2");
}

/// NodeUnstageVolume answered OK after ten minutes, and nothing ever pushed the data.
#[test]
fn no_call_succeeds_while_changes_cannot_be_pushed() {
    if !has_programs(&["curl", "promtool"]) {
        return;
    }
    let Some(mut k8s) = start("no_call_succeeds_while_changes_cannot_be_pushed") else {
        return;
    };
    let agents = k8s.cluster.agents.clone();
    for agent in &agents {
        k8s.cluster.kill(agent);
    }
    k8s.cluster.shell("echo precious > pod/file; sync pod/file");
    // The new driver mounts what is staged, but the pod keeps the dead mount.
    k8s.cluster.kill("n1");
    signal_mount(&k8s, "n1-a", Signal::SIGKILL);
    k8s.start_driver("n1");
    wait_event(&k8s, "pod-n1", "MountDead");
    wait_for("the metrics of the new mount", || {
        let page = k8s
            .cluster
            .shell("curl -s --noproxy '*' http://127.0.0.1:9401/metrics");
        let has = |start: &str| {
            page.lines()
                .any(|line| line.starts_with(start) && !line.ends_with(" 0"))
        };
        holds(
            has("qsfs_mount_up{volume=\"a\"}") && has("qsfs_mount_at_risk_bytes{volume=\"a\"}"),
            &page,
        )
    });
    k8s.cluster
        .shell("curl -s --noproxy '*' http://127.0.0.1:9401/metrics | promtool check metrics");

    let refusal = k8s.unpublish("n1", "a", "pod-n1").unwrap_err();
    assert_has(refusal.message(), &["moved nothing", "left"]);
    wait_event(&k8s, "pod-n1", "PushPending");
    assert_has(
        k8s.unstage("n1", "a").unwrap_err().message(),
        &["moved nothing"],
    );
    for agent in &agents {
        k8s.cluster
            .spawn(agent, &format!("agent serve --data ~/{agent}/data"));
    }
    retried(|| k8s.unpublish("n1", "a", "pod-n1"));
    retried(|| k8s.unstage("n1", "a"));
    start_pod(&k8s, "n2");
    k8s.cluster.shell("grep precious pod/file");
}

#[test]
fn a_claim_is_told_that_lost_backends_have_reduced_its_policy() {
    let test = "orderly_stop::a_claim_is_told_that_lost_backends_have_reduced_its_policy";
    let Some(mut k8s) = Orchestrator::start(test) else {
        return;
    };
    let agent = k8s.cluster.agents[0].clone();
    k8s.cluster.kill(&agent);
    let status = k8s.cluster.status();
    let backends = status["backends"].as_array().unwrap();
    for backend in backends.iter().filter(|backend| backend["node"] == *agent) {
        wait_for_success("the backend to be down", || {
            k8s.cluster
                .run(&format!("backend give-up {} --apply", backend["id"]))
        });
    }
    let mut request = claim("pvc-1", "");
    request.parameters = [("name", "data"), ("namespace", "default")]
        .map(|(key, value)| (format!("csi.storage.k8s.io/pvc/{key}"), value.to_owned()))
        .into();
    retried(|| k8s.create(request.clone()));
    assert_has(
        &wait_event(&k8s, "data", "PolicyReduced"),
        &["qsfs volume set"],
    );
}
