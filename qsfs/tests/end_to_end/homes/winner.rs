//! Two clusters never stay, and a machine that has left gains nothing by being switched on.

use super::household::{HomeLayout, Household};
use super::machine::{Site, join};
use super::takeover::{two_homes, wait_until_healthy};
use qsfs_jepsen_tests::lab::LabHost::{self, Par};
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{wait_for, wait_for_success};
use qsfs_proto::status::{FindingKind, QuorumStatus, Status, StatusVerdict};
use std::fs;

const TAKEOVER: &str = "takeover --data @/data --apply";

#[track_caller]
fn wait_for_log(site: &Site, name: &str, words: &str) {
    wait_for(words, || {
        let log = fs::read_to_string(site.base().join(format!("{name}.log"))).unwrap();
        holds(log.contains(words), "not in the log")
    });
}

#[track_caller]
fn wait_for_quorum(
    household: &Household,
    home: LabHost,
    is_wanted: impl Fn(&QuorumStatus) -> bool,
) {
    wait_for(&format!("the quorum at {home:?}"), || {
        let text = household
            .run(home, "--local-admin=@/data/metad status --json")
            .stdout;
        let status = serde_json::from_str::<Status>(&text);
        holds(status.is_ok_and(|status| is_wanted(&status.quorum)), text)
    });
}

/// A takeover at a home that was cut off left two clusters. The agents followed one, and most nodes the other.
#[test]
fn one_of_three_homes_forces_no_takeover_and_all_follow_its_recovery() {
    let Some(mut household) = Household::start(HomeLayout::Three) else {
        return;
    };
    wait_for_quorum(&household, Par, |quorum| quorum.healthy == 3);
    household.network.unplug(Par);
    household
        .run(Par, TAKEOVER)
        .code_is(13)
        .fails_naming(&["second cluster", "metad recover"]);
    household.power_off(Par);
    household
        .run(Par, TAKEOVER)
        .code_is(13)
        .fails_naming(&["metad recover"]);

    household
        .run(Par, "metad recover --data @/data/metad --apply")
        .ok();
    household.power_on(Par, 100.0);
    for &home in household.homes() {
        wait_for_quorum(&household, home, |quorum| quorum.leader == "par");
    }
    wait_for("the new writer", || {
        holds(household.machine(Par).is_writable(), "it reads")
    });
    fs::write(household.machine(Par).mount().join("note"), "one cluster").unwrap();
    household
        .machine(LabHost::Ams)
        .wait_to_read("note", "one cluster");
}

/// The former main machine made itself the second of two voters, so the cluster stopped when it was switched off.
#[test]
fn a_replaced_machine_is_reported_and_gets_no_vote() {
    let Some(site) = Site::new() else { return };
    let [mut ams, mut par] = two_homes(&site);
    wait_until_healthy(&ams);
    ams.shut_down();
    par.run(TAKEOVER).ok();
    let token = par
        .run("--local-admin=@/data/metad token create --role metad")
        .ok()
        .stdout;
    let mut new = site.machine("new");
    new.set_up_server(&join(token.trim(), "ams"));
    new.run(TAKEOVER).ok();

    // The old machine knows only the second home. While that is off, it leads a cluster of its own.
    par.shut_down();
    ams.power_on();
    let has_two = |status: &Status| {
        status
            .findings
            .iter()
            .any(|finding| finding.is(FindingKind::TwoClusters))
    };
    let ask = |wanted: bool| {
        let text = new.run("--local-admin=@/data/metad status --json").stdout;
        let status = serde_json::from_str::<Status>(&text).ok();
        status
            .filter(|status| has_two(status) == wanted)
            .ok_or(text)
    };
    assert_eq!(
        wait_for("the finding", || ask(true)).verdict,
        StatusVerdict::Critical
    );
    par.power_on();
    wait_for_log(&site, "ams", "another node has taken its place");
    wait_for_log(&site, "ams", "is not started again");
    ams.power_off();
    let quorum = wait_for("one cluster", || ask(false)).quorum;
    assert_eq!((quorum.leader.as_str(), quorum.voters), ("new", 1));
}

#[test]
fn a_home_that_was_removed_after_its_takeover_wins_nothing() {
    let Some(site) = Site::new() else { return };
    let [mut ams, mut par] = two_homes(&site);
    wait_until_healthy(&ams);
    ams.shut_down();
    par.run(TAKEOVER).ok();
    par.power_off();
    ams.power_on();
    wait_for_success("the removal", || {
        ams.run("--local-admin=@/data/metad metad remove par --apply")
    });
    par.power_on();
    wait_for_log(&site, "par", "still works and has removed it");
    assert_eq!(ams.qsfs.status().unwrap().quorum.leader, "ams");
}
