//! Disks of backends that fail every request for some time, while their filesystem stays mounted.

use super::{LoopDisk, start, start_with, write_durably};
use nix::sys::signal::Signal;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::failover::ClientMachine;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{DevCluster, wait_for};
use qsfs_proto::status::FindingKind;
use std::thread::sleep;
use std::time::Duration;

const AGENT: &str = "agent-loc1-1";
/// Errors that are this far apart count as two failures.
const FAILURES_APART: Duration = Duration::from_secs(31);

impl LoopDisk {
    /// Shrinks the device to one sector or gives it its size back, with the ioctl `LOOP_SET_STATUS64`.
    fn set_failing(&self, is_failing: bool) {
        let limit = if is_failing { 512 } else { 0 };
        let program = format!(
            "import fcntl, struct; info = bytearray(232); fcntl.ioctl(0, 0x4C05, info); \
             struct.pack_into('Q', info, 32, {limit}); fcntl.ioctl(0, 0x4C04, info)"
        );
        shell(
            &self.0,
            &format!(
                "mountpoint -q . && python3 -I -c \"{program}\" <$(findmnt -n -o SOURCE -M .)"
            ),
        );
    }
}

fn wait_for_backend(cluster: &DevCluster, state: &str) {
    cluster
        .binary()
        .wait_status("the state of the backend", |status| {
            let mut backends = status.backends.iter();
            backends.any(|backend| backend.node == AGENT && backend.state == state)
        });
}

fn push(cluster: &DevCluster, name: &str) {
    write_durably(cluster.mount(), name).unwrap();
    wait_for("a push at full policy", || {
        let output = cluster.on_mount(&["sync"], &[]);
        holds(output.code == 0, output.stderr)
    });
}

/// A backend stayed up although reads failed. After a failed write, it refused all writes until its agent restarted.
#[test]
fn a_disk_is_down_while_it_fails_and_is_named_after_the_third_time() {
    let Some(cluster) = start() else { return };
    cluster.kill(&[AGENT]);
    let dir = cluster.data().join(AGENT).join("data/backend-1");
    // A failed write to its journal would make ext4 read-only.
    let disk = LoopDisk::with_options(&dir, "1G", "-O ^has_journal -e continue");
    cluster.start_again(&[AGENT]);
    wait_for_backend(&cluster, "up");
    push(&cluster, "first");
    let finding = || {
        let mut findings = cluster.status().unwrap().findings.into_iter();
        findings.find(|finding| finding.is(FindingKind::DiskErrors))
    };
    for failure in 1..=3 {
        assert_eq!(finding(), None);
        if failure > 1 {
            sleep(FAILURES_APART);
        }
        shell(
            &dir,
            "sync -f . || true; for f in pieces/*; do dd if=$f iflag=nocache count=0 status=none; done",
        );
        disk.set_failing(true);
        if failure == 2 {
            write_durably(cluster.mount(), "during").unwrap();
            cluster.on_mount(&["sync"], &["--timeout", "2"]);
        } else {
            cluster.run("scrub start").ok();
        }
        wait_for_backend(&cluster, "down");
        disk.set_failing(false);
        wait_for_backend(&cluster, "up");
        push(&cluster, &format!("after-{failure}"));
    }
    let text = finding().unwrap().text;
    assert!(
        text.contains(&format!("backend-1 on loc1/{AGENT}) has failed 3 times")),
        "{text}"
    );
}

/// The status counted on the tail on a dead disk until the writer had replaced that member.
#[test]
fn the_status_does_not_count_on_a_tail_whose_disk_is_dead() {
    let Some(cluster) = start_with("--locations 2 --backends 1 --policy 1+1") else {
        return;
    };
    cluster.on_mount(&["umount"], &[]).ok();
    cluster.kill(&[AGENT]);
    // A disk takes a tail only if it has 1 GiB of free space.
    let dir = cluster.data().join(AGENT).join("data/backend-1");
    let disk = LoopDisk::with_options(&dir, "2G", "");
    cluster.start_again(&[AGENT]);
    wait_for_backend(&cluster, "up");
    let writer = ClientMachine::mount(&cluster, 1, &["--fsync", "remote"]);
    write_durably(&writer.dir, "unpushed").unwrap();
    let survives = cluster.volume().unwrap().survives;
    assert!(!survives.contains("not pushed yet"), "{survives}");

    // A writer that is stopped cannot replace the member, so only metad can tell.
    writer.signal(Signal::SIGSTOP);
    disk.kill();
    wait_for("the status to name the place that is left", || {
        let survives = cluster.volume()?.survives;
        holds(survives.contains("can be read only at loc2"), survives)
    });
    // `qsfs doctor` called the disks of the agents ok meanwhile.
    wait_for("doctor to name the disk", || {
        let said = cluster.run("doctor").stdout;
        holds(said.contains("qsfs explain BACKEND_DOWN"), said)
    });
    writer.signal(Signal::SIGCONT);
}

/// The writer counts all that it has sent as safe, so the status showed nothing at risk for as long as no push worked.
#[test]
fn changes_are_at_risk_while_no_disk_of_their_tail_answers() {
    let Some(cluster) = start_with("--locations 2 --backends 1 --policy 1+1") else {
        return;
    };
    cluster.on_mount(&["umount"], &[]).ok();
    let writer = ClientMachine::mount(&cluster, 1, &["--fsync", "remote"]);
    write_durably(&writer.dir, "unpushed").unwrap();
    cluster.kill(&[AGENT, "agent-loc2-1"]);
    wait_for("the status to show the risk", || {
        let volume = cluster.volume()?;
        let is_shown = volume.tail.as_ref().is_some_and(|tail| {
            tail.window_ms > 0 && tail.problem == "no disk that holds the tail answers"
        });
        // The volume has no datafile yet, whose shards would show the loss.
        let may_fail = volume.may_still_fail != Some(Default::default());
        holds(is_shown && !may_fail, format!("{volume:?}"))
    });
    wait_for("the mount to show the risk too", || {
        let said = cluster.run("cache status ~/client-1").ok().stdout;
        holds(said.contains("at risk: last"), said)
    });
}
