//! A cluster is set up and grows with one command for each machine.

use super::machine::{INIT, Site, follow_advice, join};
use crate::filled_cluster::assert_has;
use qsfs_jepsen_tests::binary::{COMMAND_DEADLINE, run_within};
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{wait_for, wait_for_success};
use qsfs_proto::status::StatusVerdict;
use std::fs;
use std::time::Duration;

#[test]
fn a_cluster_grows_from_one_home_to_three() {
    let Some(site) = Site::new() else { return };
    let [mut ams, mut par, mut fra, mut second, mut laptop] =
        ["ams", "par", "fra", "second", "laptop"].map(|name| site.machine(name));
    fs::write(ams.dir().join("a/own"), "stays").unwrap();
    let token = ams.set_up_server(INIT);
    fs::write(ams.mount().join("note"), "one").unwrap();
    ams.run("sync @-mount").ok();
    assert_eq!(
        ams.run("snapshot schedule photos").ok().stdout,
        "keep 24h,7d,4w,12m\n"
    );
    let status = ams.qsfs.status().unwrap();
    assert_eq!(status.volumes[0].advice, "");
    assert!(
        status.backends[0].path.ends_with("ams/a/qsfs"),
        "{status:?}"
    );

    let token = par.set_up_server(&join(&token, "par"));
    par.wait_to_read("note", "one");
    par.wait_until_read_only();
    follow_advice(&ams, "can survive the loss of a whole location");
    let status = ams
        .qsfs
        .wait_status("no finding", |status| status.verdict == StatusVerdict::Ok);
    assert_eq!(
        (status.quorum.voters, status.volumes[0].policy.as_str()),
        (1, "2+2")
    );
    let wait_for_sentence = |words: &str| {
        ams.qsfs.wait_status(words, |status| {
            let survives = &status.volumes[0].survives;
            survives.contains("any one location") && survives.contains(words)
        });
    };
    wait_for_sentence("Without ams, par can read");
    // The status said so also of a home that had no mount, and perhaps no key.
    par.run(&format!("umount {}", par.mount().display())).ok();
    wait_for_sentence("no mount at par follows the volume");
    par.shut_down();
    par.power_on();
    wait_for_sentence("Without ams, par can read");

    let token = fra.set_up_server(&format!(
        "join {token} --location fra --disk @/a=1GiB --disk @/b=1GiB"
    ));
    follow_advice(&fra, "can hold 4.0 GiB instead of 3.0 GiB");
    let status = ams
        .qsfs
        .wait_status("three voters", |status| status.quorum.healthy == 3);
    assert_eq!(status.volumes[0].policy, "4+2");
    assert_has(&status.volumes[0].survives, &["Reading and writing go on"]);

    // A second machine at a location gets no metadata node, and a reader needs no token.
    let output = second.set_up(
        &format!("join {token} --location par --disk @/a=1GiB"),
        "is set up",
    );
    assert!(!output.contains("metadata node"), "{output}");
    ams.run("key export-kit photos --read-only --kit ~/reader.kit")
        .ok();
    laptop.set_up("join --kit ~/reader.kit --mount @-mount", "read-only");
    laptop.wait_to_read("note", "one");
    assert_has(&laptop.run("status").ok().stdout, &["no others are shown"]);

    // A shutdown pushes before the agent and the metadata node stop, and the same command starts everything again.
    fs::write(ams.mount().join("note"), "two").unwrap();
    ams.shut_down();
    assert_eq!(
        par.qsfs
            .wait_status("a leader", |status| status.quorum.healthy == 2)
            .volumes[0]
            .at_risk_bytes,
        0
    );
    laptop.wait_to_read("note", "two");
    ams.run("health --local=@/data").code_is(2);
    ams.power_on();
    wait_for_success("all processes", || ams.run("health --local=@/data"));
    assert!(ams.is_writable());
    assert_eq!(
        fs::read_to_string(ams.dir().join("a/own")).unwrap(),
        "stays"
    );
}

#[test]
fn a_set_up_that_is_killed_again_and_again_ends_with_one_of_everything() {
    let Some(site) = Site::new() else { return };
    let [mut ams, mut par] = ["ams", "par"].map(|name| site.machine(name));
    let interrupt = |machine: &mut super::machine::Machine, line: &str, milestones: &[&str]| {
        for milestone in milestones {
            machine.start(line);
            let path = machine.dir().join(milestone);
            let deadline = std::time::Instant::now() + COMMAND_DEADLINE;
            // The usual wait looks too seldom to hit the step that follows.
            while !path.exists() && !machine.dir().join("a/qsfs/README.txt").exists() {
                assert!(std::time::Instant::now() < deadline, "no {milestone}");
                std::thread::sleep(Duration::from_millis(1));
            }
            machine.power_off();
        }
        machine.set_up_server(line)
    };
    let later = [
        "data/metad/node.toml",
        ".config/qsfs/cluster.toml",
        "data/agent/agent.toml",
        "data/agent/identity",
        "a/qsfs",
    ];
    let token = interrupt(&mut ams, INIT, &[&["data/metad/log"], &later[..]].concat());
    interrupt(
        &mut par,
        &join(&token, "par"),
        &[&["data/join-keys", "data/metad/identity"], &later[..]].concat(),
    );
    fs::write(ams.mount().join("note"), "one").unwrap();
    par.wait_to_read("note", "one");
    let status = par.qsfs.status().unwrap();
    assert_eq!((status.backends.len(), status.volumes.len()), (4, 1));
    assert_eq!(par.run("metad members").ok().stdout.lines().count(), 3);
}

#[test]
fn mistakes_are_refused_before_the_token_is_used() {
    let Some(site) = Site::new() else { return };
    let [mut ams, mut par] = ["ams", "par"].map(|name| site.machine(name));
    let refused = |machine: &super::machine::Machine, line: &str, words: &[&str]| {
        run_within(&mut machine.command(line), COMMAND_DEADLINE).fails_naming(words);
    };
    refused(&ams, "init --disk @/a", &["--location"]);
    refused(&ams, "init --location ams", &["--disk"]);
    refused(
        &ams,
        "init --location ams --disk @/missing",
        &["missing", "mount it"],
    );
    // One disk is enough to begin, and a gateway makes the mount shared.
    let line = format!(
        "init --location ams --disk @/a=1GiB --kit ~/photos.kit --mount @-mount --s3 {}:9000",
        ams.address
    );
    let token = ams.set_up_server(&line);
    ams.run("health --local=@/data").ok();
    ams.qsfs.wait_status("two shared mounts", |status| {
        status.volumes[0].shared_mounts.len() == 2
    });
    refused(&ams, &line, &["running on this machine already"]);

    let line = join(&token, "par");
    refused(&par, &format!("join {token}"), &["--disk", "--kit"]);
    refused(
        &par,
        &format!("{line} --advertise 127.0.0.1"),
        &["cannot reach this machine", "7400", "7410", "still unused"],
    );
    let other = std::net::TcpListener::bind((par.address.as_str(), 7410)).unwrap();
    refused(&par, &line, &["cannot listen", "7410"]);
    drop(other);
    if let Some(library) = qsfs_jepsen_tests::clock::find_library() {
        let mut command = par.command(&line);
        command
            .env("LD_PRELOAD", library)
            .env("FAKETIME", "+10m")
            .env("DONT_FAKE_MONOTONIC", "1");
        run_within(&mut command, COMMAND_DEADLINE).fails_naming(&["clock", "timedatectl"]);
    }
    par.set_up_server(&line);
    refused(
        &site.machine("fra"),
        &join(&token, "fra"),
        &["used already"],
    );

    // Another disk in the command of a machine is added.
    par.shut_down();
    fs::create_dir(par.dir().join("c")).unwrap();
    par.set_up_server(&format!("{line} --disk @/c=1GiB"));
    wait_for("five backends", || {
        holds(ams.qsfs.status()?.backends.len() == 5, "fewer")
    });
}
