//! The replicated tail, remote fsync, standbys and handovers.

#![expect(clippy::unwrap_used, reason = "tests")]

mod writer_changes;

use crate::harness::{dev_cluster, patient_cluster};
use clap::ValueEnum;
use nix::sys::signal::Signal;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::failover::{ClientMachine, WriterFault, run};
use qsfs_jepsen_tests::metad::sandbox;
use qsfs_jepsen_tests::requirements::is_root_to;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{DevCluster, process, wait_for};
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::Path;

fn start() -> Option<DevCluster> {
    dev_cluster("--push-interval 15m --lease-ttl 6s --lost-after 10m")
}

fn write_durably(dir: &Path, name: &str, text: &str) {
    let mut file = File::create(dir.join(name)).unwrap();
    file.write_all(text.as_bytes()).unwrap();
    file.sync_all().unwrap();
}

fn wait_for_text(client: &ClientMachine, name: &str, text: &str) {
    wait_for(name, || {
        let found = fs::read_to_string(client.dir.join(name));
        holds(
            found.as_deref().is_ok_and(|found| found == text),
            format!("{found:?}"),
        )
    });
}

/// A backend that has the tail of this writer, and its node.
fn first_member(cluster: &DevCluster, writer: &ClientMachine) -> (u64, String) {
    let member = wait_for("a member", || {
        writer.status(cluster)["tail"]["backends"][0]
            .as_u64()
            .ok_or("none")
    });
    let mut backends = cluster.status().unwrap().backends.into_iter();
    (
        member,
        backends.find(|backend| backend.id == member).unwrap().node,
    )
}

fn hand_over(cluster: &DevCluster, to: &ClientMachine) {
    let listed = wait_for("the standby in the status", || {
        cluster
            .volume()?
            .followers
            .into_iter()
            .find(|one| to.is(&one.holder) && one.problem.is_empty())
            .ok_or("not listed".to_owned())
    });
    cluster
        .qsfs(&["volume", "handover", "dev", &listed.holder])
        .ok();
}

#[test]
fn no_failure_of_the_writer_loses_what_a_remote_fsync_has_confirmed() {
    if sandbox::is_inside(
        "failover::no_failure_of_the_writer_loses_what_a_remote_fsync_has_confirmed",
    ) && let Some(cluster) = start()
    {
        run(&cluster, "remote", WriterFault::value_variants(), 1).unwrap();
    }
}

#[test]
fn the_tail_is_encrypted_at_two_locations_until_it_is_pushed() {
    // If a member of the tail counted as down during a stall, the writer would push early.
    let options = "--push-interval 15m --down-after 8s --lost-after 10m";
    let Some(cluster) = dev_cluster(options) else {
        return;
    };
    let secret = shell(cluster.base(), "head -c 30000 /dev/urandom | base64 -w0");
    let follower = ClientMachine::mount(&cluster, 1, &["-o", "ro"]);
    fs::write(cluster.mount().join("telling-name"), &secret).unwrap();
    wait_for_text(&follower, "telling-name", &secret);
    assert!(follower.status(&cluster)["follower"]["age_ms"].is_u64());
    wait_for("the status to show tail and follower", || {
        let text = cluster.qsfs(&["status"]).stdout;
        holds(
            text.contains("at risk: nothing; ") && text.contains("dev, follower "),
            text,
        )
    });
    let copies = || {
        shell(
            cluster.data(),
            "{ find agent-*/data/backend-*/tails -type f -size +20k || true; } | cut -d- -f2",
        )
    };
    assert_eq!(copies(), "loc1\nloc2\n");
    shell(
        cluster.data(),
        &format!(
            "! grep -rqF -e telling-name -e {} agent-*/data/backend-*",
            &secret[..20]
        ),
    );

    // Nothing was pushed, and one copy is gone.
    assert_eq!(cluster.volume().unwrap().head, 0);
    cluster.kill(&["mount", "loc2"]);
    let next = ClientMachine::mount(&cluster, 2, &["--takeover"]);
    assert_eq!(
        fs::read_to_string(next.dir.join("telling-name")).unwrap(),
        secret
    );
    // The copies stay while the push is below its policy. Then agents remove them after two searches.
    cluster.start_again(&["loc2"]);
    qsfs_jepsen_tests::wait_within(
        3 * qsfs_jepsen_tests::wait::PATIENCE,
        "the pushed copies to be removed",
        || holds(copies().is_empty(), copies()),
    );
}

#[test]
fn remote_fsync_replaces_a_member_and_degrades_only_if_it_may() {
    let Some(cluster) = start() else { return };
    cluster
        .qsfs(&["volume", "set", "dev", "--fsync", "remote"])
        .ok();
    let writer = ClientMachine::mount(&cluster, 1, &["--takeover"]);
    write_durably(&writer.dir, "first", "1");
    let (_, node) = first_member(&cluster, &writer);
    let agent = cluster.pid(&node).unwrap();
    process::signal(agent, Signal::SIGSTOP);
    write_durably(&writer.dir, "second", "2");
    process::signal(agent, Signal::SIGCONT);

    cluster.kill(&["loc2"]);
    let dir = writer.dir.clone();
    let waiting = std::thread::spawn(move || write_durably(&dir, "third", "3"));
    cluster.wait_finding("LOCATION_DOWN");
    assert!(!waiting.is_finished());
    cluster
        .qsfs(&["volume", "set", "dev", "--fsync", "remote,degrade=5s"])
        .ok();
    waiting.join().unwrap();
    cluster.wait_finding("FSYNC_DEGRADED");
    cluster.start_again(&["loc2"]);
    wait_for("remote fsync to return", || {
        holds(
            writer.status(&cluster)["tail"]["degraded"] == false,
            "degraded",
        )
    });
}

#[test]
fn a_member_whose_disk_is_full_is_replaced() {
    if !is_root_to("mount a small disk") {
        return;
    }
    let Some(cluster) = patient_cluster("--push-interval 15m") else {
        return;
    };
    let writer = ClientMachine::mount(&cluster, 1, &["--takeover", "--fsync", "remote"]);
    write_durably(&writer.dir, "first", "1");
    let (member, node) = first_member(&cluster, &writer);
    let on_tails = |command: &str| {
        shell(
            cluster.data(),
            &format!("for dir in {node}/data/backend-*/tails; do {command} $dir; done"),
        )
    };
    on_tails("mount -t tmpfs -o size=1m full");
    write_durably(&writer.dir, "second", "2");
    on_tails("umount -l");
    let members = writer.status(&cluster)["tail"]["backends"].take();
    assert!(members[0] != member && members[1] != member, "{members}");
    drop(writer);
    let next = ClientMachine::mount(&cluster, 2, &["--takeover"]);
    assert_eq!(shell(&next.dir, "cat first second"), "12");
}

#[test]
fn a_writer_that_slept_keeps_what_its_slow_tail_did_not_carry() {
    let Some(cluster) = patient_cluster("--push-interval 15m --lease-ttl 6s") else {
        return;
    };
    let mut sleeper = ClientMachine::mount(&cluster, 1, &["--takeover", "--tail-rate", "20kB"]);
    let standby = ClientMachine::mount(&cluster, 2, &["--standby"]);
    write_durably(&sleeper.dir, "early", "1");
    wait_for_text(&standby, "early", "1");
    let open = File::open(standby.dir.join("early")).unwrap();
    let refused = File::options().append(true).open(standby.dir.join("early"));
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);
    shell(
        &sleeper.dir,
        "head -c 3M /dev/urandom > large; echo kept > late",
    );
    cluster.wait_finding("TAIL_BEHIND");

    sleeper.signal(Signal::SIGSTOP);
    wait_for("the takeover", || holds(standby.is_writable(), "read-only"));
    assert_eq!(std::io::read_to_string(open).unwrap(), "1");
    assert!(!standby.dir.join("late").exists());
    sleeper.signal(Signal::SIGCONT);
    let [dir, state, out] = [&sleeper.dir, &sleeper.state, &cluster.scratch("out")]
        .map(|path| path.display().to_string());
    wait_for("the advice", || {
        let text = cluster.qsfs(&["cache", "status", &dir]).stdout;
        holds(
            text.contains(&format!("qsfs cache export --state-dir {state}")),
            text,
        )
    });
    cluster.qsfs(&["umount", &dir]).code_is(11);
    wait_for("its end", || holds(sleeper.has_ended(), "it runs"));
    cluster
        .qsfs(&["cache", "export", "--state-dir", &state, "--to", &out])
        .ok();
    assert_eq!(shell(Path::new(&out), "cat */late"), "kept\n");
}

#[test]
fn the_volume_is_handed_over_and_back() {
    // The lease is long, so that no standby takes over by itself during a stall.
    let Some(cluster) = patient_cluster("--push-interval 15m --lease-ttl 30s") else {
        return;
    };
    cluster
        .qsfs(&["volume", "handover", "dev"])
        .fails_naming(&["no standby", "--standby"]);
    let [one, two] = [1, 2].map(|number| ClientMachine::mount(&cluster, number, &["--standby"]));
    shell(cluster.mount(), "echo a > log");
    hand_over(&cluster, &one);
    assert_eq!(
        fs::write(cluster.mount().join("new"), "")
            .unwrap_err()
            .kind(),
        ErrorKind::ReadOnlyFilesystem
    );
    let mut outdated = File::options()
        .append(true)
        .open(one.dir.join("log"))
        .unwrap();
    outdated.write_all(b"b\n").unwrap();
    hand_over(&cluster, &two);
    shell(&two.dir, "echo c >> log");
    hand_over(&cluster, &one);
    // The kernel would append where the file ended before, over the line of the other writer.
    assert_eq!(
        outdated.write(b"x\n").unwrap_err().kind(),
        ErrorKind::ReadOnlyFilesystem
    );
    shell(&one.dir, "echo d >> log");
    wait_for_text(&two, "log", "a\nb\nc\nd\n");
    assert_eq!(cluster.logged_errors(), Vec::<String>::new());
}
