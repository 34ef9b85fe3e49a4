//! A machine starts without the SSD that has its tails.

use super::machine::{INIT, Site};
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::{process, wait_for_success};
use qsfs_proto::status::{FindingKind, Status};
use std::fs;

fn has_finding(status: &Status) -> bool {
    status
        .findings
        .iter()
        .any(|one| one.is(FindingKind::TailAbsent))
}

/// The repeated `init` took the bare mount point for a new SSD, so the tail was given up. Later, the status said "at
/// risk: nothing", and a mirror claimed to have the present.
#[test]
fn a_tail_on_an_absent_ssd_is_reported_and_outlasts_a_repeated_init() {
    let Some(site) = Site::new() else { return };
    let mut ams = site.machine("ams");
    let dir = ams.dir();
    shell(&dir, "mkdir ssd docs");
    let init = format!("{INIT} --tails @/ssd");
    ams.set_up_server(&init);
    ams.run("volume create docs --policy 1+1 --kit @/docs.kit")
        .ok();
    let mount = "mount docs @/docs --kit @/docs.kit --state-dir @/writer";
    ams.run(mount).ok();
    shell(&dir, "echo pushed > docs/old");
    ams.run("sync @/docs").ok();
    fs::write(dir.join("docs/letter"), [7; 50_000]).unwrap();
    ams.qsfs.wait_status("the letter in the tail", |status| {
        status.volumes.iter().any(|volume| {
            volume.at_risk_bytes >= 50_000
                && volume.tail.as_ref().is_some_and(|tail| tail.window_ms == 0)
        })
    });
    ams.power_off();
    process::unmount_lazily(&dir.join("docs"));
    shell(&dir, "rm -r writer && mv ssd unmounted && mkdir ssd");

    // The plan for the second option shows when the agent has got its settings.
    ams.set_up(&format!("{init} --maintenance-at 03:00"), "03:00");
    let status = ams.qsfs.wait_status("the finding", has_finding);
    let docs = status
        .volumes
        .iter()
        .find(|one| one.name == "docs")
        .unwrap();
    assert!(docs.tail_absent && docs.at_risk_unknown);
    let takeover = format!("{mount} --takeover");
    ams.run(&takeover).code_is(14);
    let said = ams.run("status").stdout;
    assert!(
        said.contains("at risk: changes that were not pushed"),
        "{said}"
    );
    let copied = ams.run("mirror docs @/usb").code_is(3);
    assert!(
        copied.stdout.contains("has the last push"),
        "{}",
        copied.stdout
    );
    assert!(copied.stderr.contains("absent disk"), "{}", copied.stderr);
    assert_eq!(fs::read_dir(dir.join("ssd")).unwrap().count(), 0);

    ams.power_off();
    shell(&dir, "rmdir ssd && mv unmounted ssd");
    ams.power_on();
    wait_for_success("a new writer", || ams.run(&takeover));
    assert_eq!(fs::read(dir.join("docs/letter")).unwrap(), [7; 50_000]);
    ams.run("umount @/docs").ok();
    ams.qsfs
        .wait_status("the end of the finding", |status| !has_finding(status));
    let said = ams.run("mirror docs @/usb").ok().stdout;
    assert!(said.contains("has the present"), "{said}");
}
