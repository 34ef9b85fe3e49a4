//! System disks and data disks that are restored from earlier copies.

use super::album::Album;
use super::household::{HomeLayout, Household};
use super::image::{ALL_DISKS, DATA_DISKS, Image, SYSTEM_DISK, advised_command};
use super::machine::{INIT, Machine, Site};
use qsfs_jepsen_tests::lab::LabHost::{Ams, Par};
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{wait_for, wait_for_success};
use qsfs_proto::status::{FindingKind, StatusVerdict};
use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

const ALBUM: Album = Album {
    photo_bytes: 64 << 10,
};

fn add(mount: &Path, photos: Range<u64>) {
    photos.for_each(|number| ALBUM.add(mount, number));
}

#[track_caller]
fn assert_photos(dir: &Path, photos: Range<u64>) {
    assert_eq!(ALBUM.read(dir).complete, BTreeSet::from_iter(photos));
}

fn wait_until_writable(machine: &Machine) {
    wait_for("the writer", || holds(machine.is_writable(), "read-only"));
}

fn push(machine: &Machine, photos: Range<u64>) {
    add(&machine.mount(), photos);
    wait_for_success("a push", || machine.run("sync @-mount"));
}

/// Waits until the disks have the photos up to `end`, of which the last one is not pushed.
fn wait_until_in_tail(machine: &Machine, end: u64) {
    let target = machine.dir().join("extracted");
    wait_for("the tail", || {
        drop(fs::remove_dir_all(&target));
        machine.run("extract --kit ~/photos.kit --from @/a --from @/b --to @/extracted");
        let found = ALBUM.read(&target).complete;
        holds(found == (0..end).collect(), format!("{found:?}"))
    });
}

fn restore(machine: &mut Machine, image: &Image) {
    machine.power_off();
    image.restore(machine);
    machine.power_on();
}

fn wait_for_recovery_advice(machine: &Machine) -> String {
    wait_for("the advice", || {
        advised_command(&machine.qsfs.status()?, "recover machine")
    })
}

/// Returns the main home and an image from before its last push. It has the photos up to 4, and the image up to 2.
fn only_home(site: &Site) -> (Machine, Image) {
    let mut nas = site.machine("nas");
    let program = site.base().join("notify");
    fs::write(&program, "#!/bin/sh\ncat >>\"$0.out\"\n").unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    nas.variables = vec![
        ("QSFS_NOTIFY_COMMAND", program.to_str().unwrap().to_owned()),
        ("QSFS_NOTIFY_AFTER", "1s".to_owned()),
    ];
    nas.set_up_server(&format!("{INIT} --retain 30d"));
    push(&nas, 0..2);
    // Otherwise the first state could have the next push too.
    wait_for_success("the first retained state", || {
        nas.run("fsck photos --kit ~/photos.kit --state 1")
    });
    let image = Image::take(&nas, SYSTEM_DISK);
    push(&nas, 2..4);
    (nas, image)
}

fn assert_no_panic(household: &Household) {
    for home in household.homes() {
        let log = household.machine(*home).dir().with_extension("log");
        assert!(!fs::read_to_string(log).unwrap().contains("panicked"));
    }
}

/// The volume was as in the image, the status was ok, and scrubs would have deleted the newer shards.
#[test]
fn an_only_home_stops_and_one_command_brings_snapshots_and_states_back() {
    let Some(site) = Site::new() else { return };
    let (mut nas, image) = only_home(&site);
    nas.run("snapshot create photos four").ok();
    push(&nas, 4..6);
    let labels = |nas: &Machine| fs::read(nas.dir().join("a/qsfs/qsfs-label")).unwrap();
    // The second round also has the start of the first recovery on the disks.
    for last in [7, 9] {
        ALBUM.add(&nas.mount(), last - 1);
        wait_until_in_tail(&nas, last);
        nas.power_off();
        let label = labels(&nas);
        image.restore(&nas);
        nas.power_on();
        let command = wait_for_recovery_advice(&nas);
        wait_for("the notification", || {
            let sent = fs::read_to_string(site.base().join("notify.out")).unwrap_or_default();
            holds(sent.contains("qsfs recover machine"), sent)
        });
        assert!(!nas.is_writable());
        assert!(labels(&nas) == label, "the newer label was replaced");
        nas.run("takeover --data @/data --apply")
            .fails_naming(&["recover machine", "--state restored"]);
        println!("{}", nas.run(&command).ok().stdout);
        assert_photos(&nas.mount(), 0..last);
        assert_photos(&nas.mount().join(".snapshots/four"), 0..4);
        push(&nas, last..last + 1);
        nas.qsfs.wait_status("a good status", |status| {
            status.verdict == StatusVerdict::Ok
        });
    }
    let history = nas.run("history photos").ok().stdout;
    fs::create_dir(nas.dir().join("first")).unwrap();
    nas.run("mount photos%1 @/first --kit ~/photos.kit --state-dir @/state")
        .ok();
    let first = ALBUM.read(&nas.dir().join("first")).complete;
    nas.run("umount @/first").ok();
    assert!(first.len() <= 2, "{first:?}\n{history}");
    nas.run("fsck photos --kit ~/photos.kit --read-data").ok();
    nas.run("recover machine --data @/data --apply")
        .fails_naming(&["nothing to recover"]);
}

/// The plan named no kit, and advised to accept the loss of all that was written since the rotation.
#[test]
fn a_key_that_is_newer_than_the_image_is_asked_for() {
    let Some(site) = Site::new() else { return };
    let (mut nas, image) = only_home(&site);
    let label = |nas: &Machine| fs::read(nas.dir().join("a/qsfs/qsfs-label")).unwrap();
    nas.run("key rotate photos --new-kit @/a/new.kit --apply")
        .ok();
    let before = label(&nas);
    push(&nas, 4..6);
    nas.run("--local-admin=@/data/metad metad settings --scrub-interval 6d")
        .ok();
    wait_for("a new label", || holds(label(&nas) != before, "it is old"));
    restore(&mut nas, &image);
    let command = wait_for_recovery_advice(&nas);
    nas.run(&command).fails_naming(&["rotated", "--kit"]);
    let said = nas.run(&format!("{command} --kit @/a/new.kit")).ok().stdout;
    assert!(said.contains("`qsfs init --kit FILE`"), "{said}");
    nas.shut_down();
    nas.set_up_server("init --kit @/a/new.kit");
    wait_until_writable(&nas);
    assert_photos(&nas.mount(), 0..6);
}

/// The image lacks only the last push, as after a system disk has lost its last writes.
#[test]
fn a_late_disk_stops_the_home_and_the_owner_may_keep_the_older_state() {
    let Some(site) = Site::new() else { return };
    let (mut nas, image) = only_home(&site);
    nas.power_off();
    image.restore(&nas);
    let move_disks = |from: &str, to: &str| {
        for disk in DATA_DISKS {
            let disk = site.base().join("nas").join(disk);
            fs::rename(disk.join(from), disk.join(to)).unwrap();
        }
    };
    move_disks("qsfs", "unmounted");
    nas.power_on();
    nas.qsfs.wait_for_leader();
    move_disks("unmounted", "qsfs");
    wait_for_recovery_advice(&nas);
    // The node remembers the objection, even if no witness answers at its next start.
    nas.power_off();
    move_disks("qsfs", "unmounted");
    nas.power_on();
    wait_for_recovery_advice(&nas);
    move_disks("unmounted", "qsfs");

    nas.run("takeover --data @/data --state restored --apply")
        .ok();
    assert_photos(&nas.mount(), 0..2);
    nas.qsfs.wait_status("the stranded photos", |status| {
        let mut findings = status.findings.iter();
        findings.any(|finding| finding.is(FindingKind::DataStranded))
    });
    wait_for_success("the export", || {
        nas.run("cache export --kit ~/photos.kit --to @/rescued")
    });
    let epochs = fs::read_dir(nas.dir().join("rescued")).unwrap();
    let rescued = epochs.flat_map(|dir| ALBUM.read(&dir.unwrap().path()).complete);
    assert_eq!(Vec::from_iter(rescued), [2, 3]);
}

#[test]
fn neither_a_restart_nor_a_dead_disk_nor_an_invented_position_stops_a_home() {
    let Some(site) = Site::new() else { return };
    let (mut nas, _) = only_home(&site);
    // All disks go back together, which is a restore that the owner wants.
    let image = Image::take(&nas, ALL_DISKS);
    push(&nas, 4..6);
    restore(&mut nas, &image);
    wait_until_writable(&nas);
    assert_photos(&nas.mount(), 0..4);

    nas.shut_down();
    let file = nas.dir().join("a/qsfs/qsfs-position");
    let position = fs::read_to_string(&file).unwrap();
    fs::write(&file, position.replacen(" 0 ", " 0 9", 1)).unwrap();
    fs::remove_dir_all(nas.dir().join("b/qsfs")).unwrap();
    nas.power_on();
    wait_until_writable(&nas);
    add(&nas.mount(), 4..6);
    wait_for_success("a push", || nas.run("sync @-mount --allow-degraded"));
}

/// The image is from a stopped machine, so both histories continue with the same term and indexes.
#[test]
fn a_home_that_went_on_without_its_witnesses_stops_and_loses_no_push() {
    let Some(mut household) = Household::start(HomeLayout::TwoWithOneKit) else {
        return;
    };
    add(&household.mount(), 0..2);
    household.push();
    household.wait_for_commit_note(Ams);
    household.power_off(Ams);
    let image = Image::take(household.machine(Ams), ALL_DISKS);
    household.power_on(Ams, 100.0);
    wait_until_writable(household.machine(Ams));
    wait_for("the repairs", || household.healed());
    add(&household.mount(), 2..4);
    household.push();
    let head = household.head_at(Ams);
    wait_for("the copy", || holds(household.head_at(Par) == head, "old"));

    household.network.unplug(Par);
    household.restore(Ams, &image);
    wait_until_writable(household.machine(Ams));
    for photo in 10..30 {
        ALBUM.add(&household.mount(), photo);
        household.push();
    }
    household.restore_line(Par);
    let command = household.wait_for_advice("takeover");
    assert_eq!(household.head_at(Par), head);
    let findings = household.status().unwrap().0.findings;
    assert!(findings[0].text.contains("copy them out"), "{findings:?}");
    let readable = ALBUM.read(&household.mount()).complete;
    assert_eq!(readable, (0..2).chain(10..30).collect());
    household.run(Par, &format!("{command} --data @/data")).ok();
    wait_for("the stranded photos", || {
        let findings = household.status()?.0.findings;
        let is_named = findings.iter().any(|it| it.is(FindingKind::DataStranded));
        holds(is_named, format!("{findings:?}"))
    });
    wait_for("the newer photos", || {
        household.machine(Ams).wait_until_mounted();
        let found = ALBUM.read(&household.mount()).complete;
        holds(found == BTreeSet::from_iter(0..4), format!("{found:?}"))
    });
    household
        .run(Ams, "cache export @-mount --to @/rescued")
        .ok();
    let epochs = fs::read_dir(household.machine(Ams).dir().join("rescued")).unwrap();
    let rescued = epochs.flat_map(|dir| ALBUM.read(&dir.unwrap().path()).complete);
    assert!(BTreeSet::from_iter(rescued).is_superset(&(10..30).collect()));
    assert_no_panic(&household);
}

/// The leader had applied only the membership with one voter, and waited for a commit that needed its peer.
#[test]
fn a_power_cut_right_after_the_third_home_has_joined_stops_no_majority() {
    let Some(site) = Site::new() else { return };
    let mut homes = ["ams", "par", "syd"].map(|name| site.machine(name));
    let mut token = homes[0].set_up_server(INIT);
    // A stop saves the state with one voter.
    homes[0].shut_down();
    homes[0].power_on();
    wait_until_writable(&homes[0]);
    for (home, name) in homes[1..].iter_mut().zip(["par", "syd"]) {
        token = home.set_up_server(&format!("join {token} --location {name} --disk @/a=1GiB"));
    }
    homes.iter_mut().for_each(Machine::power_off);
    homes[..2].iter_mut().for_each(Machine::power_on);
    wait_until_writable(&homes[0]);
    push(&homes[0], 0..2);
}

/// The status called a state safe whose deleted photos the restored disks lacked, and a takeover went to that state.
#[test]
fn an_old_copy_of_a_disk_does_not_count_for_photos_that_were_deleted_since() {
    let Some(mut household) = Household::start(HomeLayout::Two) else {
        return;
    };
    // The second home has room for all journals, but not for the last photos.
    for disk in [3, 4] {
        let line = format!("backend resize {disk} 16MiB --data @/data/agent --apply");
        household.run(Par, &line).ok();
    }
    add(&household.mount(), 0..2);
    household.push();
    let image = Image::take(household.machine(Par), DATA_DISKS);
    add(&household.mount(), 2..4);
    household.push();
    household.wait_for_commit_note(Par);
    household.power_off(Par);
    household.wait_for_backends(Par, &["down", "lost"]);
    add(&household.mount(), 4..700);
    household.push();
    (2..4).for_each(|number| Album::remove(&household.mount(), number));
    wait_for("the release of the photos", || {
        household.push();
        let space = household.run(Ams, "gc photos --json").stdout;
        let json: serde_json::Value = serde_json::from_str(&space).map_err(|_| space.clone())?;
        let deleting = json["space"]["backends"][2]["deleting_bytes"].as_u64();
        holds(deleting >= Some(ALBUM.photo_bytes as u64), space)
    });
    let after_fire = |household: &Household| household.safe_state()["after_loss"][0].clone();
    let with_photos = wait_for("a safe state", || {
        after_fire(&household)["position"].as_u64().ok_or("none")
    });
    image.restore(household.machine(Par));
    household.power_on(Par, 100.0);
    household.wait_for_backends(Par, &["up"]);
    wait_for("the repair of the journals", || {
        let (status, json) = household.status()?;
        let repairs = status.resilver;
        let lacks_room = (repairs.waiting_for).is_some_and(|text| text.starts_with("more disks"));
        holds(
            lacks_room && repairs.pending_shards + repairs.running == 0,
            json,
        )
    });
    let state = after_fire(&household);
    let position = state["position"].as_u64();
    assert!(position.is_some_and(|at| at < with_photos), "{state}");
}
