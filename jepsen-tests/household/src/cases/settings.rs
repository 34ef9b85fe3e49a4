//! A repeated `qsfs init` or `qsfs join` changes only what it is asked for. `packaging/test/settings` shows the same
//! for services and their files.

use super::steps::ensure_has;
use super::{KIB, NOTED_AFTER};
use crate::household::Name;
use crate::owner::{LAPTOP, NAS, Owner, PHOTOS};
use crate::violation::{Verdict, ensure};
use std::fs;

/// Repeats the set-up of the first server with further options, and returns its summary.
fn init_again(owner: &mut Owner, options: &str) -> Verdict<String> {
    let line = format!(
        "init --volume photos {} {options}",
        owner.server_options(NAS)
    );
    owner.household.set_up(NAS, &line)
}

/// A machine that is set up warns of a change that it refuses, and starts all the same.
fn expect_refused_change(
    owner: &mut Owner,
    machine: Name,
    line: &str,
    phrases: &[&str],
) -> Verdict {
    owner.shut_down(machine)?;
    owner.start_without_services(machine);
    let before = owner.household.log(machine).len();
    let process = owner.household.start(machine, line);
    owner.wait_until("the warning", |owner| {
        let log = owner.household.log(machine).split_off(before);
        let mut warnings = log
            .lines()
            .filter(|line| line.starts_with("qsfs: warning:"));
        warnings.any(|line| phrases.iter().all(|phrase| line.contains(phrase)))
    })?;
    owner.household.wait(NOTED_AFTER);
    ensure(
        owner.household.kernel.is_running(process),
        "the machine runs",
    )
}

fn expect_refused_set_up(
    owner: &mut Owner,
    machine: Name,
    line: &str,
    phrases: &[&str],
) -> Verdict {
    owner.shut_down(machine)?;
    owner.start_without_services(machine);
    owner.expect_refusal(machine, line, phrases).map(drop)
}

/// Adding a disk created an empty volume with the former name, and a kit with the name of the real one.
pub(super) fn a_renamed_volume_is_followed_and_never_created_again(owner: &mut Owner) -> Verdict {
    owner.begin("", "")?;
    let photos = owner.copy_in(1, KIB)?;
    let kit = owner.household.kernel.shared_dir().join("photos.kit");
    fs::rename(&kit, kit.with_file_name("safe.kit")).expect("moving the kit");
    owner.add_machine(LAPTOP, "away");
    owner
        .household
        .set_up(LAPTOP, "join --kit safe.kit --mount-option allow_offline")?;
    owner.expect(NAS, "volume rename photos family --apply", &[])?;

    // Version 0.9.0 did not save the id.
    let file = owner.household.path(NAS, "/var/lib/qsfs/machine.toml");
    let saved = fs::read_to_string(&file).expect("the set-up saves its settings");
    ensure_has(&saved, &["\nvolume_id"])?;
    fs::write(file, saved.replace("\nvolume_id", "\n# volume_id")).expect("changing the settings");
    owner.mount_new_disk(NAS);
    let summary = init_again(owner, "")?;
    ensure_has(&summary, &["family at", "/disks/3/qsfs"])?;
    ensure(
        !summary.contains("recovery kit") && !kit.exists(),
        "no kit is written",
    )?;
    ensure(
        owner.status(NAS)?.volumes.len() == 1,
        "no volume is created",
    )?;

    // Another volume with the former name is not taken for it.
    owner.expect(
        NAS,
        "volume create photos --policy 1+1 --kit other.kit",
        &[],
    )?;
    for machine in [NAS, LAPTOP] {
        owner.restart(machine)?;
        owner.wait_for_photos(machine, &photos)?;
    }
    owner.shut_down(NAS)?;
    owner.restart(LAPTOP)?;
    owner.wait_for_photos(LAPTOP, &photos)?;
    owner.cut_power(LAPTOP);

    expect_refused_change(
        owner,
        NAS,
        "init --volume famly --mount /mnt/photos",
        &["family is mounted at that place"],
    )?;
    let nested = "init --volume famly --mount /mnt/photos/inner";
    expect_refused_change(owner, NAS, nested, &["inside another"])?;
    owner
        .household
        .set_up(NAS, "init --volume family --mount-option nodev")?;
    owner.expect(NAS, "volume rename family album --apply", &[])?;
    ensure_has(
        &owner.household.set_up(NAS, "init --volume album")?,
        &["album at"],
    )?;
    owner.wait_for_photos(NAS, &photos)?;

    owner.expect(NAS, "umount /mnt/photos", &[])?;
    owner.expect(NAS, "volume rm album --apply", &[])?;
    expect_refused_change(
        owner,
        NAS,
        "init --mount-as writer",
        &["removed", "--no-mount"],
    )?;
    owner.household.set_up(NAS, "init --no-mount --no-s3")?;
    ensure(
        owner.expect_refusal(NAS, "volume info album", &[])? == 10,
        "the volume stays removed",
    )
}

/// The whole kit was ignored because it had the same key, and the laptop was left without a mount.
pub(super) fn new_kits_make_a_reader_write_and_keep_the_options(owner: &mut Owner) -> Verdict {
    let write = |owner: &mut Owner| {
        owner.wait_until("the writer", |owner| {
            owner.write(LAPTOP, PHOTOS, 1, KIB).len() == 1
        })
    };
    owner.begin("", "--mount-as reader")?;
    owner.expect(
        NAS,
        "key export-kit photos --read-only --kit reader.kit",
        &[],
    )?;
    owner.add_machine(LAPTOP, "away");
    let summary = owner.household.set_up(
        LAPTOP,
        "join --kit reader.kit --mount-option cache-limit=3GiB",
    )?;
    ensure_has(&summary, &["read-only"])?;
    expect_refused_change(owner, LAPTOP, "join --mount-as standby", &["can only read"])?;
    owner
        .household
        .set_up(LAPTOP, "join --kit photos.kit --mount-as standby")?;
    write(owner)?;
    owner.wait_for_photos(NAS, &owner.photos(PHOTOS))?;

    owner.expect(LAPTOP, "key rotate photos --new-kit new.kit --apply", &[])?;
    // The command still names the former kit.
    owner.restart(LAPTOP)?;
    owner
        .household
        .set_up(LAPTOP, "join --kit new.kit --mount-option nodev")?;
    let mount = owner.household.command_lines(LAPTOP, "--foreground");
    ensure_has(&mount, &["--standby", "--cache-limit=3GiB", "nodev"])?;
    write(owner)?;
    owner.household.set_up(NAS, "init --kit new.kit")?;
    owner.wait_for_photos(NAS, &owner.photos(PHOTOS))?;

    owner
        .household
        .set_up(LAPTOP, "join --mount-as home --location parents")?;
    owner.household.set_up(LAPTOP, "join --location office")?;
    ensure_has(
        &owner.household.command_lines(LAPTOP, "--foreground"),
        &["--home=office"],
    )
}

/// A new disk in the command of a container applied its old `--retain` again, and every start its time of day.
pub(super) fn a_repeated_command_undoes_no_later_change(owner: &mut Owner) -> Verdict {
    owner.buy_server("");
    let line = format!(
        "init {} --mount-option allow_offline",
        owner.server_options(NAS)
    );
    expect_refused_set_up(owner, NAS, &line, &["--home", "Nothing was changed"])?;
    let options = "--retain 2d --maintenance-at 03:00 --s3 127.0.0.1:9000";
    init_again(
        owner,
        &format!("{options} --s3-option domain=s3.test --mount-option upload-limit=9MB"),
    )?;
    owner.expect(
        NAS,
        "--local-admin volume set photos --retain 9d --apply",
        &[],
    )?;
    owner.expect(NAS, "agent set --maintenance-at 05:00 --apply", &[])?;
    let retention = |owner: &mut Owner| {
        let info = owner.expect(NAS, "volume info photos", &["retention"])?;
        Ok(String::from_iter(
            info.lines().find(|line| line.contains("retention")),
        ))
    };
    let before = retention(owner)?;

    owner.mount_new_disk(NAS);
    init_again(owner, &format!("{options} --survive disk=2"))?;
    ensure_has(
        &owner.household.log(NAS),
        &["--survive applies only to a new"],
    )?;
    ensure(retention(owner)? == before, "the retention stays")?;
    let agent = fs::read_to_string(owner.household.path(NAS, "/var/lib/qsfs/agent/agent.toml"));
    ensure_has(&agent.unwrap_or_default(), &["05:00"])?;
    let running = owner.household.command_lines(NAS, "qsfs");
    ensure_has(
        &running,
        &["gateway.kit", "--domain=s3.test", "--upload-limit=9MB"],
    )?;

    owner.household.set_up(
        NAS,
        "init --retain 3d --no-s3 --unset-mount-option upload-limit",
    )?;
    ensure(retention(owner)? != before, "the retention changes")?;
    let running = owner.household.command_lines(NAS, "qsfs");
    ensure(
        !running.contains("gateway.kit") && !running.contains("--upload-limit"),
        "the gateway and the limit end",
    )
}

/// A new disk at the path of a retired one was ignored, and the summary listed the retired one.
pub(super) fn only_a_new_disk_takes_the_place_of_a_retired_one(owner: &mut Owner) -> Verdict {
    owner.begin("", "")?;
    owner.mount_new_disk(NAS);
    init_again(owner, "")?;
    owner.add_disk(NAS)?;
    owner.expect(NAS, "backend drain 3 --apply", &[])?;
    owner.household.must(NAS, "backend retire 3 --apply")?;
    owner.expect(NAS, "backend attach /disks/4/own=1GiB --apply", &[])?;
    // Each run has another option, so that it prints a summary.
    let expect_disks = |owner: &mut Owner, option: &str, expected: &[&str]| {
        let summary = init_again(owner, &format!("--disk /disks/3 --mount-option {option}"))?;
        let all = ["3/qsfs", "4/qsfs", "4/own"].into_iter();
        let listed = Vec::from_iter(all.filter(|dir| summary.contains(&format!("{dir}, up to"))));
        ensure(
            listed == expected,
            &format!("this lists {expected:?}:\n{summary}"),
        )
    };
    expect_disks(owner, "nodev", &["4/own"])?;
    // The retired disk is taken out, and leaves its bare mount point.
    let (_, at) = owner.household.machine(NAS).hardware.disks.remove(2);
    expect_disks(owner, "nosuid", &["4/own"])?;
    let new = owner.household.new_disk();
    owner.household.machine(NAS).hardware.disks.push((new, at));
    expect_disks(owner, "noexec", &["3/qsfs", "4/own"])
}
