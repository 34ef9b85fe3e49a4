//! What a leading shared mount has not pushed is stranded only if the volume may lack a change that was answered.

use crate::harness::dev_cluster;
use nix::sys::signal::Signal;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::failover::ClientMachine;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{DevCluster, wait_for};
use std::fs;

const PUBLISH: &str = "mkdir site; setfattr -n trusted.qsfs.s3.public -v true site";

fn start(options: &str) -> Option<DevCluster> {
    let cluster = dev_cluster(&format!("--push-interval 15m --lease-ttl 3s {options}"))?;
    cluster.run("umount ~/mnt").ok();
    Some(cluster)
}

pub(crate) fn stranded(cluster: &DevCluster) -> Result<usize, String> {
    let findings = cluster.status()?.findings.into_iter();
    Ok(findings
        .filter(|finding| finding.name == "DATA_STRANDED")
        .count())
}

pub(crate) fn wait_stranded(cluster: &DevCluster) {
    wait_for("a finding about stranded data", || {
        holds(stranded(cluster)? == 1, "there is none")
    });
}

fn write(machine: &ClientMachine, name: &str) {
    shell(&machine.dir, &format!("echo {name} > {name}"));
}

/// Kills the mount, and leaves its state directory to the next mount with this number.
pub(crate) fn kill(cluster: &DevCluster, machine: &mut ClientMachine, number: u32) {
    machine.signal(Signal::SIGKILL);
    wait_for("the mount to end", || holds(machine.has_ended(), "it runs"));
    let script = format!("rm dev/client-{number}/state/control.sock; umount -l client-{number}");
    shell(cluster.base(), &script);
}

fn log_of(machine: &ClientMachine) -> String {
    fs::read_to_string(machine.state.with_file_name("log")).unwrap()
}

fn wait_copy_deleted(cluster: &DevCluster, machine: &ClientMachine) {
    wait_for("the copy to be deleted", || {
        let log = log_of(machine);
        holds(log.contains("their copy is deleted"), log)
    });
    assert!(!machine.state.join("aside").exists());
    assert_eq!(stranded(cluster), Ok(0));
    let log = log_of(machine);
    assert!(
        !log.contains("ERROR") && !log.contains("cache export"),
        "{log}"
    );
}

#[test]
fn a_killed_or_deposed_leader_keeps_no_copy_of_what_the_volume_has() {
    let Some(cluster) = start("--locations 3 --backends 1 --policy 2+1") else {
        return;
    };
    let mut killed = ClientMachine::mount(&cluster, 1, &["--shared"]);
    let deposed = ClientMachine::mount(&cluster, 2, &["--shared"]);
    write(&killed, "one");
    kill(&cluster, &mut killed, 1);
    write(&deposed, "two");

    // The killed mount returns only after a second change of the leader.
    let third = ClientMachine::mount(&cluster, 3, &["--shared"]);
    deposed.signal(Signal::SIGSTOP);
    write(&third, "three");
    deposed.signal(Signal::SIGCONT);
    write(&deposed, "four");
    wait_copy_deleted(&cluster, &deposed);
    let returned = ClientMachine::mount(&cluster, 1, &["--shared"]);
    wait_copy_deleted(&cluster, &returned);
    assert_eq!(
        shell(&returned.dir, "cat one two three four"),
        "one\ntwo\nthree\nfour\n"
    );
}

#[test]
fn the_changes_of_a_leader_that_answers_early_are_kept() {
    let Some(cluster) = start("--locations 3 --backends 1 --policy 2+1") else {
        return;
    };
    let mut killed = ClientMachine::mount(&cluster, 1, &["--shared", "--leader-async"]);
    let other = ClientMachine::mount(&cluster, 2, &["--shared"]);
    write(&killed, "one");
    kill(&cluster, &mut killed, 1);
    write(&other, "two");
    let _returned = ClientMachine::mount(&cluster, 1, &["--shared"]);
    wait_stranded(&cluster);
    cluster.run("cache export ~/client-1 --to ~/exported").ok();
    assert_eq!(shell(cluster.base(), "cat exported/*/one"), "one\n");
}

fn lose_tails(cluster: &DevCluster) {
    let locations = ["loc1", "loc2", "loc3"];
    cluster.kill(&locations);
    shell(
        cluster.base(),
        "find dev -path \"*/tails/*\" -prune -exec rm -r {} +",
    );
    cluster.start_again(&locations);
}

fn is_site_suspended(cluster: &DevCluster, writer: &ClientMachine) -> bool {
    let state = writer.state.display();
    let suspended = cluster.run(&format!("s3 confirm dev --state-dir {state}"));
    suspended.ok().stdout.contains("site")
}

/// A state directory from an image made an object public again, because only the tail knew that it was private.
#[test]
fn a_leader_that_cannot_compare_its_changes_with_its_tail_suspends_public_access() {
    let Some(cluster) = start("--locations 3 --backends 1 --policy 2+1") else {
        return;
    };
    let mut leader = ClientMachine::mount(&cluster, 1, &["--shared"]);
    shell(&leader.dir, PUBLISH);
    // Dropping a machine would remove the state directory.
    let mut killed = Vec::new();
    for (name, is_tail_lost) in [("one", false), ("two", true)] {
        write(&leader, name);
        kill(&cluster, &mut leader, 1);
        if is_tail_lost {
            lose_tails(&cluster);
        }
        killed.push(leader);
        leader = ClientMachine::mount(&cluster, 1, &["--shared"]);
        write(&leader, "later");
        assert!(leader.dir.join(name).exists());
        assert_eq!(is_site_suspended(&cluster, &leader), is_tail_lost);
        assert_eq!(
            log_of(&leader).contains("the tail cannot be read"),
            is_tail_lost
        );
    }
}

/// The same happened with an image that had no unpushed changes, whose mount gives up an unreadable tail.
#[test]
fn a_writer_that_gives_up_its_own_tail_suspends_public_access() {
    let Some(cluster) = start("--locations 3 --backends 1 --policy 2+1") else {
        return;
    };
    let mut writer = ClientMachine::mount(&cluster, 1, &[]);
    shell(&writer.dir, PUBLISH);
    // A clean stop leaves no tail that could be lost.
    cluster.run("umount ~/client-1").ok();
    wait_for("the mount to end", || holds(writer.has_ended(), "it runs"));
    lose_tails(&cluster);
    let mut killed = ClientMachine::mount(&cluster, 1, &[]);
    assert!(!is_site_suspended(&cluster, &killed));

    shell(&killed.dir, "echo one > one; sync one");
    cluster.run("sync ~/client-1").ok();
    shell(cluster.base(), "cp -a dev/client-1/state image");
    shell(
        &killed.dir,
        "setfattr -x trusted.qsfs.s3.public site; sync site",
    );
    wait_for("a tail", || {
        let tails = shell(
            cluster.base(),
            "find dev -path \"*/tails/*\" -type f -newer image",
        );
        holds(!tails.is_empty(), "there is none")
    });
    kill(&cluster, &mut killed, 1);
    let revert = "rm -r dev/client-1/state image/control.sock; mv image dev/client-1/state";
    shell(cluster.base(), revert);
    lose_tails(&cluster);
    let restored = ClientMachine::mount(&cluster, 1, &[]);
    assert!(is_site_suspended(&cluster, &restored));
}

#[test]
fn the_changes_of_a_leader_are_kept_if_its_tail_was_discarded() {
    let Some(cluster) = start("--locations 3 --backends 1 --policy 2+1") else {
        return;
    };
    let mut killed = ClientMachine::mount(&cluster, 1, &["--shared"]);
    shell(&killed.dir, PUBLISH);
    cluster.run("sync ~/client-1").ok();
    write(&killed, "one");
    kill(&cluster, &mut killed, 1);
    lose_tails(&cluster);
    let unshared = ClientMachine::mount(&cluster, 2, &["--takeover", "--discard-tail"]);
    assert!(!unshared.dir.join("one").exists());
    // The tail may have ended a public access, which needs no access key.
    assert!(is_site_suspended(&cluster, &unshared));
    cluster.run("umount ~/client-2").ok();
    let _leader = ClientMachine::mount(&cluster, 3, &["--shared"]);
    let _returned = ClientMachine::mount(&cluster, 1, &["--shared"]);
    wait_stranded(&cluster);
    cluster.run("cache export ~/client-1 --to ~/exported").ok();
    assert_eq!(shell(cluster.base(), "cat exported/*/one"), "one\n");
}
