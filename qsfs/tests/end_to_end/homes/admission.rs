//! A machine that has joined with a kit loses its certificate, and gets another one.

use super::machine::{INIT, Machine, Site};
use crate::filled_cluster::assert_has;
use nix::sys::signal::Signal;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{process, wait_for, wait_for_success};
use qsfs_proto::status::{FindingKind, Status};
use qsfs_volume::kit::RecoveryKit;
use std::fs;

/// A server, and a laptop that follows its volume with `reader.kit`.
fn server_and_laptop(site: &Site) -> [Machine; 2] {
    let [mut ams, mut laptop] = ["ams", "laptop"].map(|name| site.machine(name));
    ams.set_up_server(INIT);
    ams.run("key export-kit photos --read-only --kit ~/reader.kit")
        .ok();
    laptop.set_up("join --kit ~/reader.kit --mount @-mount", "is set up");
    pass_note(&ams, &laptop, "first");
    [ams, laptop]
}

#[track_caller]
fn pass_note(from: &Machine, to: &Machine, text: &str) {
    wait_for("a writable mount", || holds(from.is_writable(), "not yet"));
    fs::write(from.mount().join("note"), text).unwrap();
    to.wait_to_read("note", text);
}

/// Fences `reader.kit`, and writes `reader-2.kit`.
fn fence_reader(site: &Site, ams: &Machine) {
    let kit = RecoveryKit::load(&site.base().join("reader.kit")).unwrap();
    let name = kit.identity.client_name().unwrap();
    ams.qsfs.wait_status("the follower", |status| {
        !status.volumes[0].followers.is_empty()
    });
    ams.run(&format!("client fence {name} --apply")).ok();
    ams.run("key export-kit photos --read-only --kit ~/reader-2.kit")
        .ok();
}

fn signal_metad(machine: &Machine, signal: Signal) {
    for (pid, _) in process::all_naming(&machine.dir().join("data/metad")) {
        process::signal(pid, signal);
    }
}

/// A fenced follower only vanished from the status, and its own machine did not say that its files were outdated.
#[test]
fn a_fenced_follower_is_named_on_both_sides_until_it_is_admitted_again() {
    let Some(site) = Site::new() else { return };
    let [ams, mut laptop] = server_and_laptop(&site);
    fence_reader(&site, &ams);
    let names_it = |status: &Status| {
        let mut findings = status.findings.iter();
        findings.any(|one| one.is(FindingKind::FollowerBehind) && one.text.contains("fenced"))
    };
    assert!(names_it(&ams.qsfs.status().unwrap()));
    let said = wait_for("the laptop to notice", || {
        let said = laptop.run("cache status @-mount").ok().stdout;
        holds(said.contains("was fenced"), &said).map(|()| said)
    });
    assert_has(&said, &["keeps showing its last state", "qsfs join --kit"]);
    let log = fs::read_to_string(site.base().join("laptop.log")).unwrap();
    assert_has(&log, &["keeps showing its last state"]);

    // A new process makes the leader drop old reports, and those of other volumes end no finding.
    ams.run("volume create other --policy 1+1 --survive location=0,node=0 --kit ~/other.kit")
        .ok();
    fs::create_dir(ams.dir().join("other")).unwrap();
    ams.run("mount other @/other").ok();
    ams.qsfs.wait_status("the follower to be gone", |status| {
        status.volumes.iter().all(|one| one.followers.is_empty())
    });
    assert!(names_it(&ams.qsfs.status().unwrap()));
    ams.run("umount @/other").ok();

    // A laptop that had been offline gave that as the reason for ever.
    for (signal, reason) in [
        (Signal::SIGSTOP, "offline"),
        (Signal::SIGCONT, "was fenced"),
    ] {
        signal_metad(&ams, signal);
        wait_for("the reason of the laptop", || {
            let said = laptop.run("cache status @-mount").stdout;
            holds(said.contains(reason), &said)
        });
    }

    laptop.shut_down();
    laptop.set_up("join --kit ~/reader-2.kit", "is set up");
    pass_note(&ams, &laptop, "second");
    ams.qsfs.wait_status("its end", |status| !names_it(status));
}

/// A container that got no answer within three seconds kept its fenced certificate.
#[test]
fn a_new_kit_is_taken_when_the_cluster_answers_late() {
    let Some(site) = Site::new() else { return };
    let [ams, mut laptop] = server_and_laptop(&site);
    fence_reader(&site, &ams);
    laptop.shut_down();
    signal_metad(&ams, Signal::SIGSTOP);
    laptop.start("join --kit ~/reader-2.kit");
    wait_for("the laptop to start its mount without an answer", || {
        let mounts = process::all_naming(&laptop.mount());
        holds(!mounts.is_empty(), "it waits")
    });
    signal_metad(&ams, Signal::SIGCONT);
    pass_note(&ams, &laptop, "second");
}

/// The mount went on with the certificate of its kit, which the new authority does not know.
#[test]
fn a_mount_with_a_kit_follows_a_new_authority_with_a_token() {
    let Some(site) = Site::new() else { return };
    let [mut ams, laptop] = server_and_laptop(&site);
    ams.shut_down();
    ams.run("certificate replace-authority --data @/data/metad --data @/data/agent --apply")
        .ok();
    ams.power_on();
    let token = wait_for_success("a token", || {
        ams.run("token create --role client --volume photos")
    });
    fs::write(site.base().join("token"), token.stdout).unwrap();
    laptop.run("certificate follow --token-file ~/token").ok();
    pass_note(&ams, &laptop, "second");
}
