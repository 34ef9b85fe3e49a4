//! Which nodes may start as a metad, and which may be removed. Membership changes under load are tested by
//! `just jepsen`.

use crate::harness::daemons;
use nix::sys::signal::Signal;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{Daemons, process, wait_for};
use std::fs;

fn bootstrap(daemons: &mut Daemons, name: &str) -> String {
    daemons.bootstrap(name, &[]);
    daemons.path(&format!("{name}.toml"))
}

#[test]
fn a_metad_with_the_state_of_another_cluster_does_not_start() {
    let mut daemons = daemons();
    for name in ["a1", "b1"] {
        let file = bootstrap(&mut daemons, name);
        let warned = daemons.log(name);
        assert!(
            warned.contains("all metads are at ams") && warned.contains("stops the cluster"),
            "one location holds the majority: {warned}"
        );
        let qsfs = daemons.binary().with_cluster(file);
        qsfs.wait_for_leader();
        assert_eq!(daemons.stop(name), Some(0));
    }
    // Combine the certificate of one cluster with the state of another.
    let a = daemons.base().join("a1");
    let b = daemons.base().join("b1");
    for state in ["log", "state", "snapshot"] {
        fs::rename(a.join(state), a.join(format!("own-{state}"))).unwrap();
        fs::rename(b.join(state), a.join(state)).unwrap();
    }
    let data = daemons.path("a1");
    daemons.start("mixed", &["metad", "serve", "--data", &data]);
    assert_eq!(daemons.wait_end("mixed"), Some(1));
    let output = daemons.log("mixed");
    assert!(output.contains("it will not run"), "{output}");
    // With its own state, it starts again.
    for state in ["log", "state", "snapshot"] {
        fs::rename(a.join(state), b.join(state)).unwrap();
        fs::rename(a.join(format!("own-{state}")), a.join(state)).unwrap();
    }
    daemons.start("again", &["metad", "serve", "--data", &data]);
    let qsfs = daemons.binary().with_cluster(daemons.path("a1.toml"));
    qsfs.wait_for_leader();
    // A node with an empty data directory must not start to vote without joining.
    let empty = daemons.path("empty");
    daemons.start("lost", &["metad", "serve", "--data", &empty]);
    assert_eq!(daemons.wait_end("lost"), Some(1));
    assert!(daemons.log("lost").contains("holds no metad"));
}

#[test]
fn a_removal_that_costs_the_majority_is_refused() {
    let mut daemons = daemons();
    let file = bootstrap(&mut daemons, "m1");
    let qsfs = daemons.binary().with_cluster(file);
    for name in ["m2", "m3"] {
        daemons.join_metad(name, "par", &qsfs.create_token("metad"));
    }
    let shown = |role_and_state: &str, count: usize| {
        let output = qsfs.run(["metad", "members"]);
        let found = output.stdout.lines().filter(|line| {
            let words: Vec<_> = line.split_whitespace().collect();
            words.ends_with(&role_and_state.split(' ').collect::<Vec<_>>())
        });
        holds(
            found.count() == count,
            output.stdout.clone() + &output.stderr,
        )
    };
    wait_for("three voters", || {
        shown("voter up", 2).and(shown("leader up", 1))
    });
    // A node is listed as a voter before that is committed, and until then both of the other nodes are needed.
    qsfs.create_token("agent");
    // Kill one follower and try to remove the other, whichever node leads.
    let members = qsfs.run(["metad", "members"]).ok().stdout;
    let followers: Vec<_> = members
        .lines()
        .filter(|line| line.contains(" voter "))
        .map(|line| line.split_whitespace().nth(1).unwrap())
        .collect();
    let dies = followers[0];
    let stays = followers[1];
    process::signal(daemons.pid(dies), Signal::SIGKILL);
    wait_for("one is silent", || shown("voter silent", 1));
    let plan = qsfs.run(["metad", "remove", stays]).ok().stdout;
    assert!(
        plan.contains("2 voters are left, 1 of them answer") && plan.contains("WARNING"),
        "{plan}"
    );
    assert!(!plan.contains("run this again with --apply"), "{plan}");
    let refused = qsfs.run(["metad", "remove", stays, "--apply"]);
    refused.fails_naming(&["only 1 of 2 voters would answer", "remove", dies]);
    // Nothing changed: the cluster still commits, and the silent node can be removed.
    qsfs.run(["token", "create", "--role", "agent"]).ok();
    let plan = qsfs.run(["metad", "remove", dies]).ok().stdout;
    assert!(
        plan.contains("run this again with --apply") && !plan.contains("WARNING"),
        "{plan}"
    );
    qsfs.run(["metad", "remove", dies, "--apply"]).ok();
    wait_for("two members", || {
        shown("voter up", 1).and(shown("voter silent", 0))
    });
    // One of two healthy nodes can be removed.
    qsfs.run(["metad", "remove", stays, "--apply"]).ok();
    qsfs.run(["token", "create", "--role", "agent"]).ok();
}
