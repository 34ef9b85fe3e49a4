//! The mistakes of a set-up that concern real addresses and ports.

use super::machine::{INIT, Site, join};
use nix::sys::signal::Signal;
use qsfs_jepsen_tests::binary::{COMMAND_DEADLINE, run_within};
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{process, wait_for, wait_for_success};
use std::fs;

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

/// After `qsfs metad set-address`, the set-up refused the new address.
#[test]
fn a_set_up_takes_the_address_to_which_its_node_has_moved() {
    let Some(site) = Site::new() else { return };
    let mut ams = site.machine("ams");
    ams.set_up_server(INIT);
    ams.shut_down();
    let new = site.machine("moved").address.clone();
    let mut serve = ams.qsfs.command();
    serve
        .args(["metad", "serve", "--metrics=off", "--web=off"])
        .args(["--listen", &format!("{new}:7400"), "--data"])
        .arg(ams.dir().join("data/metad"));
    let mut node = serve.spawn().unwrap();
    let set_address =
        format!("--local-admin=@/data/metad metad set-address ams {new}:7400 --apply");
    wait_for_success("the move", || ams.run(&set_address));
    wait_for("the node to save its address", || {
        let saved = fs::read_to_string(ams.dir().join("data/metad/node.toml")).unwrap();
        holds(saved.contains(&format!("advertise = \"{new}:7400")), saved)
    });
    process::signal(node.id().cast_signed(), Signal::SIGTERM);
    node.wait().unwrap();
    ams.address.clone_from(&new);
    // The agent and the mount were off during the move, so they need the address once.
    ams.set_up_server(&format!("{INIT} --advertise {new} --metad {new}:7400"));
}

/// A former mount point stayed immutable.
#[test]
fn a_former_mount_point_can_be_removed() {
    let Some(site) = Site::new() else { return };
    let mut ams = site.machine("ams");
    ams.set_up_server(INIT);
    for (options, former) in [
        ("--mount @/moved", ams.mount()),
        ("--no-mount", ams.dir().join("moved")),
    ] {
        ams.shut_down();
        ams.set_up_server(&format!("init {options}"));
        fs::remove_dir(former).unwrap();
    }
}

/// The cluster went on counting on the vote of a machine that ran nothing, and stopped without either other home.
#[test]
fn a_third_home_whose_agent_fails_takes_its_vote_back() {
    let Some(site) = Site::new() else { return };
    let [mut ams, mut par, mut fra] = ["ams", "par", "fra"].map(|name| site.machine(name));
    let line =
        |token: &str, location: &str| format!("join {token} --location {location} --disk @/a=1GiB");
    let token = ams.set_up_server(INIT);
    let token = par.set_up_server(&line(&token, "par"));
    let obstacle = fra.dir().join("data/agent");
    fs::create_dir(fra.dir().join("data")).unwrap();
    fs::write(&obstacle, "").unwrap();
    let failed = run_within(&mut fra.command(&line(&token, "fra")), COMMAND_DEADLINE);
    let failed = failed.fails_naming(&["has left the cluster", "data/agent"]);
    ams.qsfs
        .wait_status("a single voter", |status| status.quorum.voters == 1);
    assert!(!ams.run("metad members").ok().stdout.contains("fra"));

    fs::remove_file(obstacle).unwrap();
    let (_, rest) = failed.stderr.split_once("new token:").unwrap();
    fra.set_up_server(&line(rest.split_whitespace().next().unwrap(), "fra"));
    ams.qsfs
        .wait_status("three voters", |status| status.quorum.healthy == 3);
}
