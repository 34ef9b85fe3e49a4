//! Disks of any sizes give all their space, and the status says what is lacking.

use super::machine::{Machine, Site, follow_advice};
use crate::filled_cluster::assert_has;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::requirements::{has_programs, is_root_to};
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::wait_for;
use qsfs_proto::status::{FindingKind, Status};
use std::ops::RangeInclusive;

pub(super) const INIT: &str =
    "init --location ams --volume photos --kit ~/photos.kit --mount @-mount";

/// Makes directories for disks of these sizes in MiB, and returns their options.
pub(super) fn disks(machine: &Machine, sizes: &[u64]) -> String {
    let option = |(number, size)| {
        std::fs::create_dir(machine.dir().join(format!("{number}"))).unwrap();
        format!(" --disk @/{number}={size}MiB")
    };
    sizes.iter().enumerate().map(option).collect()
}

#[track_caller]
pub(super) fn wait_for_df(machine: &Machine, mib: RangeInclusive<u64>) -> u64 {
    wait_for("df", || {
        let space = nix::sys::statvfs::statvfs(&machine.mount()).unwrap();
        let free = (space.blocks_available() * space.fragment_size()) >> 20;
        holds(mib.contains(&free), format!("{free} MiB")).map(|()| free)
    })
}

/// Writes a file into the volume, and a copy beside the machine's disks.
pub(super) fn write(machine: &Machine, name: &str, mib: u64) {
    let mount = machine.mount();
    shell(
        &machine.dir(),
        &format!(
            "head -c {mib}M /dev/urandom >{name}; cp {name} {}",
            mount.display()
        ),
    );
}

pub(super) fn finding(status: &Status, kind: FindingKind) -> Option<&str> {
    Some(&status.findings.iter().find(|one| one.is(kind))?.text)
}

/// New files stopped surviving a fire once the smaller disk of the second home was full, and `df` offered more still.
#[test]
fn two_uneven_homes_hold_what_df_says_and_then_ask_for_a_disk() {
    let Some(site) = Site::new() else { return };
    let [mut ams, mut par] = ["ams", "par"].map(|name| site.machine(name));
    let token = ams.set_up_server(&format!("{INIT}{}", disks(&ams, &[128, 128, 128])));
    par.set_up_server(&format!(
        "join {token} --location par{}",
        disks(&par, &[128, 32])
    ));
    let plan = ams
        .run("volume set photos --policy 2+2 --survive location=1 --apply")
        .ok()
        .stdout;
    assert_has(
        &plan,
        &[
            "will hold 160 MiB",
            "will cross the internet",
            "each location will have all data",
        ],
    );
    assert_has(
        &ams.run("status --all").stdout,
        &["cannot use 224 MiB", "another 224 MiB at par"],
    );
    let offered = wait_for_df(&ams, 145..=150);
    write(&ams, "safe", offered - 2);
    ams.run("sync @-mount").ok();

    // Until the next measurement of the disks, the last second of pushes may count twice. Here that is all of them.
    shell(&ams.dir(), "head -c 32M /dev/urandom >more");
    wait_for("room below the policy", || {
        let copied = std::fs::copy(ams.dir().join("more"), ams.mount().join("more"));
        copied.map_err(|error| error.to_string())
    });
    ams.run("sync @-mount --allow-degraded").ok();
    wait_for_df(&ams, 0..=0);
    ams.qsfs.wait_status("the finding", |status| {
        finding(status, FindingKind::DiskNeeded)
            .is_some_and(|text| text.contains("Add a disk at par,"))
    });
    par.run("backend attach @/a/qsfs=224MiB --data @/data/agent --apply")
        .ok();
    ams.qsfs.wait_status("the policy", |status| {
        status.volumes[0].below_policy == 0 && finding(status, FindingKind::DiskNeeded).is_none()
    });

    par.power_off();
    par.run("extract --kit ~/photos.kit --from @/0 --from @/1 --from @/a --to @/out")
        .ok();
    shell(
        site.base(),
        "cmp ams/safe par/out/safe; cmp ams/more par/out/more",
    );
    // Neither the leader nor the mount then knows the free space of the absent home.
    ams.shut_down();
    ams.power_on();
    ams.wait_until_mounted();
    wait_for_df(&ams, 150..=190);
}

#[test]
fn three_disks_take_five_shards_and_survive_a_home() {
    let Some(site) = Site::new() else { return };
    let [mut ams, mut par, mut fra] = ["ams", "par", "fra"].map(|name| site.machine(name));
    let token = ams.set_up_server(&format!("{INIT}{}", disks(&ams, &[128])));
    write(&ams, "old", 16);
    ams.run("sync @-mount").ok();
    let token = par.set_up_server(&format!(
        "join {token} --location par{}",
        disks(&par, &[128])
    ));
    fra.set_up_server(&format!(
        "join {token} --location fra{}",
        disks(&fra, &[64])
    ));
    let plan = ams.run("volume set photos --survive location=1").stdout;
    assert_has(
        &plan,
        &[
            "policy 3+2",
            "will hold 192 MiB",
            "about 32.",
            "no location will be able to read",
        ],
    );
    follow_advice(&ams, "--policy 3+2");
    write(&ams, "new", 120);
    ams.run("sync @-mount").ok();
    ams.run("backend drain 4 --apply")
        .code_is(15)
        .fails_naming(&["--policy 1+1 --survive location=1"]);
    for machine in [&mut ams, &mut par, &mut fra] {
        machine.power_off();
    }
    par.run("extract --kit ~/photos.kit --from @/0 --from ~/fra/0 --to @/out")
        .ok();
    shell(
        site.base(),
        "cmp ams/old par/out/old; cmp ams/new par/out/new",
    );
}

/// The two backends of a first disk counted as two disks, so some files had no copy on the second one.
#[test]
fn a_second_disk_gets_a_copy_of_everything() {
    let Some(site) =
        Site::new().filter(|_| is_root_to("mount a small disk") && has_programs(&["mkfs.ext4"]))
    else {
        return;
    };
    let mut ams = site.machine("ams");
    ams.set_up_server(&format!("{INIT} --disk @/a=256MiB"));
    write(&ams, "old", 16);
    ams.run("sync @-mount").ok();
    ams.run("heal pause").ok();
    shell(
        &ams.dir(),
        "truncate -s 1G image; mkfs.ext4 -q image; mount -o loop image b",
    );
    ams.run("backend attach @/b/qsfs=256MiB --data @/data/agent --apply")
        .ok();
    ams.qsfs.wait_status("the finding", |status| {
        finding(status, FindingKind::PolicyBelow).is_some()
    });
    ams.run("heal resume").ok();
    write(&ams, "new", 16);
    ams.run("sync @-mount").ok();
    ams.qsfs.wait_status("the spread", |status| {
        status.volumes[0]
            .survives
            .contains("survive the loss of any one disk")
    });
    ams.power_off();
    ams.run("extract --kit ~/photos.kit --from @/b --to @/out")
        .ok();
    shell(&ams.dir(), "umount b; cmp old out/old; cmp new out/new");
}

/// Compaction did not hurry while the larger home had room, so data stayed below policy although `df` offered space.
#[test]
fn deleting_scattered_files_brings_the_rest_back_to_its_policy() {
    let Some(site) = Site::new() else { return };
    let [mut ams, mut par] = ["ams", "par"].map(|name| site.machine(name));
    let token = ams.set_up_server(&format!("{INIT}{}", disks(&ams, &[256, 256])));
    par.set_up_server(&format!(
        "join {token} --location par{}",
        disks(&par, &[64, 64])
    ));
    follow_advice(&ams, "whole location");
    ams.run("snapshot schedule photos --keep none").ok();
    wait_for_df(&ams, 100..=128);
    shell(
        &ams.mount(),
        "for n in {1..528}; do head -c 256K /dev/urandom >$n; done",
    );
    ams.run("sync @-mount --allow-degraded").ok();
    assert!(ams.qsfs.status().unwrap().volumes[0].below_policy > 0);
    shell(&ams.mount(), "rm {6..528..6}");
    ams.run("sync @-mount --allow-degraded").ok();
    ams.qsfs
        .wait_status("the policy", |status| status.volumes[0].below_policy == 0);
}

#[test]
fn plans_say_when_a_change_of_the_disks_costs_safety_or_room() {
    let Some(site) = Site::new() else { return };
    let mut ams = site.machine("ams");
    ams.set_up_server(&format!("{INIT}{}", disks(&ams, &[256; 5])));
    ams.run("volume set photos --policy 2+2 --apply").ok();
    let attach = |size| {
        ams.run(&format!(
            "backend attach @/a/qsfs={size} --data @/data/agent"
        ))
        .ok()
        .stdout
    };
    assert_has(
        &attach("2GiB"),
        &["only 1 disk instead of 2", "avoids that"],
    );
    assert!(!attach("256MiB").contains("survive"));
    assert_has(
        &ams.run("backend drain 5").ok().stdout,
        &["hold 512 MiB of volume photos instead of 640 MiB"],
    );
    assert_has(
        &ams.run("volume set photos --policy 4+1").ok().stdout,
        &["will survive fewer losses"],
    );
}
