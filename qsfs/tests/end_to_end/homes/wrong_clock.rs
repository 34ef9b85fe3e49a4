//! One voter, whose machine has a wrong clock. All processes of a machine share that clock.

use super::machine::{INIT, Machine, Site, join};
use crate::harness::PROGRAM;
use qsfs_jepsen_tests::binary::Binary;
use qsfs_jepsen_tests::clock::{FakeClock, HOUR_SECONDS, find_library};
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::requirements::{has_programs, is_root_to};
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{wait_for, wait_for_success};
use qsfs_proto::clock::now_ms;
use qsfs_proto::identity::Identity;
use qsfs_proto::status::FindingKind;
use serde_json::Value;
use std::fs;
use std::process::Command;

const DAY_SECONDS: i64 = 24 * HOUR_SECONDS;

/// A machine with a clock and a host name of its own.
struct ClockedMachine {
    machine: Machine,
    clock: FakeClock,
}

fn site() -> Option<Site> {
    (has_programs(&["faketime"]) && is_root_to("give machines their host names")).then(Site::new)?
}

impl ClockedMachine {
    fn new(site: &Site, name: &str) -> Self {
        let mut machine = site.machine(name);
        let dir = machine.dir();
        let clock = FakeClock::new(find_library(), dir.join("clock"));
        let mut faked = Command::new(PROGRAM);
        clock.apply_to(&mut faked);
        let variables: Vec<_> = faked
            .get_envs()
            .map(|(name, value)| format!("{}={}", name.display(), value.unwrap().display()))
            .collect();
        let inner = format!("hostname {name} && {} exec \"$@\"", variables.join(" "));
        let script =
            format!("#!/bin/sh\nexec unshare --uts sh -c '{inner}' - '{PROGRAM}' \"$@\"\n");
        fs::write(dir.join("script"), script).unwrap();
        shell(&dir, "install script program");
        machine.qsfs = Binary::new(dir.join("program"), dir);
        Self { machine, clock }
    }

    fn run(&self, line: &str) -> String {
        wait_for_success(line, || self.machine.run(line)).stdout
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.run(&format!("{line} --json"))).unwrap()
    }

    fn reboot_wrong_by(&mut self, seconds: i64) {
        self.machine.power_off();
        self.clock.set_wrong_by(seconds);
        self.machine.power_on();
    }

    /// Returns one field of each retained state.
    fn states(&self, field: &str) -> Vec<u64> {
        let history = self.json("history photos");
        let states = history["states"].as_array().unwrap().iter();
        states.map(|state| state[field].as_u64().unwrap()).collect()
    }

    /// Changes the volume and waits for a state. So the leader has also looked for states that have expired.
    fn add_state(&self) {
        wait_for("the mount", || {
            holds(self.machine.is_writable(), "it is not writable")
        });
        let before = self.states("number").pop();
        fs::write(self.machine.mount().join("file"), now_ms().to_string()).unwrap();
        self.run("sync @-mount --allow-degraded");
        wait_for("another state", || {
            holds(self.states("number").pop() > before, "there is none")
        });
    }

    fn remove_a_volume(&self) {
        self.run("volume create letters --policy 1+1 --kit @/letters.kit");
        self.run("volume rm letters --apply");
    }

    fn has_removed_volume(&self) -> bool {
        self.run("volume list --deleted").contains("letters")
    }

    fn has_first_event(&self) -> bool {
        self.run("audit").contains("created with the policy")
    }

    /// Returns the number of states that have expired in the mirror.
    fn mirror(&self, keep: &str) -> u64 {
        let said = self.json(&format!("mirror photos @/usb --keep {keep}"));
        said["mirror"]["expired_states"].as_u64().unwrap()
    }

    #[track_caller]
    fn assert_nothing_expires(&self) {
        self.add_state();
        assert_eq!(self.mirror("1h"), 0);
        assert_eq!(self.states("number")[0], 1);
        assert!(self.has_removed_volume());
    }
}

/// A restart adopted the clock, and ended all protections at once. The cluster's time then stayed ahead for good.
#[test]
fn the_clock_of_the_only_machine_ends_no_protection() {
    let Some(site) = site() else { return };
    let mut ams = ClockedMachine::new(&site, "ams");
    ams.machine.set_up_server(&format!("{INIT} --retain 1h"));
    ams.run("--local-admin=@/data/metad metad settings --down-after 30s --lost-after 30s");
    ams.run("snapshot schedule @-mount --keep 2d");
    ams.remove_a_volume();
    ams.assert_nothing_expires();

    // The kernel dates the files of the mirror, and libfaketime does not reach it.
    ams.reboot_wrong_by(-12 * HOUR_SECONDS);
    ams.assert_nothing_expires();
    shell(
        &ams.machine.dir(),
        "touch -d '12 hours ago' usb/*/states/0*",
    );
    ams.reboot_wrong_by(0);
    ams.assert_nothing_expires();

    let snapshots = |ams: &ClockedMachine| {
        ams.json("snapshot list @-mount")["snapshots"]
            .as_array()
            .unwrap()
            .clone()
    };
    let mut made = Vec::new();
    for days in [60, 120, 180, 240] {
        match days {
            240 => ams.clock.set_wrong_by(days * DAY_SECONDS),
            _ => ams.reboot_wrong_by(days * DAY_SECONDS),
        }
        ams.assert_nothing_expires();
        // Each round of the schedule has ended its removals before the next round makes a snapshot.
        let now = wait_for("the snapshot of that day", || {
            let now = snapshots(&ams);
            holds(
                now.iter().any(|one| !made.contains(&one["name"])),
                "there is none",
            )
            .map(|()| now)
        });
        assert!(now.len() > made.len(), "{made:?} {now:?}");
        made = now.iter().map(|one| one["name"].clone()).collect();
    }

    ams.reboot_wrong_by(0);
    wait_for("corrected dates", || {
        let dates = ams.states("time_ms");
        holds(
            dates.iter().all(|date_ms| *date_ms <= now_ms()),
            format!("{dates:?}"),
        )
    });
    ams.assert_nothing_expires();
    // The newest of them may expire only in a later run.
    let mut expired = 0;
    wait_for("states of the mirror to expire", || {
        expired += ams.mirror("2s");
        holds(expired >= 7, format!("only {expired} have"))
    });
}

#[test]
fn time_in_which_the_main_home_was_off_counts_once_the_second_home_confirms_it() {
    let Some(site) = site() else { return };
    let [mut ams, mut par] = ["ams", "par"].map(|name| ClockedMachine::new(&site, name));
    let token = ams.machine.set_up_server(&format!("{INIT} --retain 1h"));
    par.machine.set_up_server(&join(&token, "par"));
    ams.remove_a_volume();
    ams.assert_nothing_expires();
    ams.assert_nothing_expires();
    let begun_ms = now_ms();
    wait_for("the second home to confirm the time", || {
        let time = saved_time(&ams);
        holds(time["confirmed_ms"].as_u64() > Some(begun_ms), time)
    });

    ams.reboot_wrong_by(60 * DAY_SECONDS);
    ams.machine
        .qsfs
        .wait_status("clocks that differ", |status| {
            let mut findings = status.findings.iter();
            findings.any(|finding| finding.is(FindingKind::AgentClock))
        });
    ams.assert_nothing_expires();

    par.clock.set_wrong_by(60 * DAY_SECONDS);
    wait_for("the protections to end", || {
        holds(
            ams.states("number")[0] > 1 && !ams.has_removed_volume(),
            "they last",
        )
    });
    assert_eq!(ams.mirror("1h"), 1);
}

fn saved_time(main: &ClockedMachine) -> Value {
    let path = main.machine.dir().join("data/metad/witnessed-time");
    serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
}

#[test]
fn protections_end_on_a_machine_that_loses_its_power_again_and_again() {
    let Some(site) = site() else { return };
    let mut ams = ClockedMachine::new(&site, "ams");
    ams.machine.set_up_server(INIT);
    ams.run("metad settings --volume-grace 20s");
    ams.run("volume set photos --retain 20s");
    ams.add_state();
    ams.add_state();
    ams.remove_a_volume();
    for _ in 0..6 {
        ams.reboot_wrong_by(0);
        ams.run("volume list");
        let until_ms = now_ms() + 4_000;
        wait_for("some running time", || {
            let time = saved_time(&ams);
            holds(time["now_ms"].as_u64() > Some(until_ms), time)
        });
    }
    ams.add_state();
    assert!(ams.states("number")[0] > 1 && !ams.has_removed_volume());
}

/// One such start renewed all certificates with future dates, so the cluster stayed down with the right clock. It also
/// deleted the oldest events of the audit log.
#[test]
fn a_start_500_days_ahead_costs_neither_the_certificates_nor_the_audit_log() {
    let Some(site) = site() else { return };
    let mut ams = ClockedMachine::new(&site, "ams");
    ams.machine.set_up_server(&format!("{INIT} --retain 1h"));
    ams.add_state();
    assert!(ams.has_first_event());

    // Every holder has renewed after seven tenths of two years.
    ams.reboot_wrong_by(520 * DAY_SECONDS);
    ams.add_state();
    wait_for("the agent to renew", || {
        let identity = Identity::load(&ams.machine.dir().join("data/agent/identity"));
        let validity = identity.and_then(|identity| identity.validity());
        holds(
            validity.as_ref().is_ok_and(|new| new.begins_ms > now_ms()),
            format!("{validity:?}"),
        )
    });

    ams.reboot_wrong_by(0);
    ams.add_state();
    assert!(ams.has_first_event());

    // The command said "renewed" although the agent kept the certificate that ends later.
    let saved = || Identity::load(&ams.machine.dir().join("data/agent/identity")).unwrap();
    let former = saved();
    let said = ams.run("certificate renew --data @/data/agent");
    assert_eq!(said.starts_with("kept"), saved() == former, "{said}");
}

/// The homes refused each other's short-lived certificates. So no backup was stored, a takeover left two writers, and
/// the status blamed the clock that was right.
#[test]
fn homes_whose_clocks_differ_store_backups_and_keep_one_writer() {
    let Some(site) = site() else { return };
    let [mut ams, mut par] = ["ams", "par"].map(|name| ClockedMachine::new(&site, name));
    let token = ams.machine.set_up_server(&format!("{INIT} --retain 1h"));
    par.machine.set_up_server(&join(&token, "par"));
    ams.run(
        "--local-admin=@/data/metad volume set photos --policy 2+2 --survive location=1 --apply",
    );
    ams.reboot_wrong_by(60 * DAY_SECONDS);
    ams.add_state();
    ams.machine
        .qsfs
        .wait_status("findings that blame neither clock", |status| {
            [FindingKind::AgentClock, FindingKind::MetadClock]
                .into_iter()
                .all(|kind| {
                    let mut findings = status.findings.iter();
                    findings.any(|one| {
                        one.is(kind)
                            && one
                                .text
                                .contains("only from ams, so either side may be wrong")
                    })
                })
        });

    let refused = par.machine.run("takeover --data @/data --apply").code_is(1);
    assert!(
        refused.stderr.contains("ams runs, but its clock differs"),
        "{}",
        refused.stderr
    );
    assert!(!par.machine.is_writable());
    ams.add_state();

    // A backup counts only when both agents have stored its label.
    ams.machine.qsfs.wait_status("a new backup", |status| {
        status.last_stored_backup_ms > now_ms()
    });

    ams.run("sync @-mount");
    ams.machine.qsfs.wait_status("the new policy", |status| {
        status.volumes[0].to_reencode == 0
    });
    ams.machine.power_off();
    par.machine.run("takeover --data @/data --apply").ok();
    fs::write(par.machine.mount().join("file"), "at par").unwrap();
    ams.machine.power_on();
    ams.machine.wait_to_read("file", "at par");
    ams.machine.wait_until_read_only();
}
