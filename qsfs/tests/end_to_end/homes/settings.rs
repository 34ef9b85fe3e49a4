//! A repeated `qsfs init` or `qsfs join` changes only what it is asked for. `packaging/test/settings` shows the same
//! for services and their files.

use super::machine::{INIT, Machine, Site};
use crate::filled_cluster::assert_has;
use qsfs_jepsen_tests::binary::{COMMAND_DEADLINE, run_within, tool};
use qsfs_jepsen_tests::requirements::is_root_to;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{process, wait_for, wait_for_success};
use std::fs;
use std::path::{Path, PathBuf};

#[track_caller]
fn refused(machine: &Machine, line: &str, words: &[&str]) {
    run_within(&mut machine.command(line), COMMAND_DEADLINE).fails_naming(words);
}

#[track_caller]
fn set_up_again(machine: &mut Machine, line: &str) -> String {
    machine.shut_down();
    machine.set_up(line, "is set up")
}

fn restart(machine: &mut Machine) {
    machine.shut_down();
    machine.power_on();
    wait_for_success("all processes", || machine.run("health --local=@/data"));
}

/// The command lines of the processes that name this directory and have this word.
fn command_lines(dir: &Path, word: &str) -> String {
    let lines = process::all_naming(dir).into_iter().map(|(_, line)| line);
    lines.filter(|line| line.contains(word)).collect()
}

/// Adding a disk created an empty volume with the former name, and a kit with the name of the real one.
#[test]
fn a_renamed_volume_is_followed_and_never_created_again() {
    let Some(site) = Site::new() else { return };
    let [mut ams, mut laptop] = ["ams", "laptop"].map(|name| site.machine(name));
    ams.set_up_server(INIT);
    fs::write(ams.mount().join("note"), "one").unwrap();
    fs::rename(site.base().join("photos.kit"), site.base().join("safe.kit")).unwrap();
    laptop.set_up(
        "join --kit ~/safe.kit --mount @-mount --mount-option allow_offline",
        "is set up",
    );
    ams.run("volume rename photos family --apply").ok();

    // Version 0.9.0 did not save the id.
    let file = ams.dir().join("data/machine.toml");
    let mut saved: toml::Table = fs::read_to_string(&file).unwrap().parse().unwrap();
    saved.remove("volume_id").unwrap();
    fs::write(file, saved.to_string()).unwrap();
    fs::create_dir(ams.dir().join("c")).unwrap();
    let output = set_up_again(&mut ams, &format!("{INIT} --disk @/c=1GiB"));
    assert_has(&output, &["family at", "c/qsfs"]);
    assert!(!output.contains("recovery kit"), "{output}");
    assert!(!site.base().join("photos.kit").exists());
    assert_eq!(ams.qsfs.status().unwrap().volumes.len(), 1);

    // Another volume with the former name is not taken for it.
    ams.run("volume create photos --policy 1+1 --kit ~/other.kit")
        .ok();
    for machine in [&mut ams, &mut laptop] {
        restart(machine);
        machine.wait_to_read("note", "one");
    }
    // The disks are on the same machine as this laptop, so one read has not filled its cache.
    laptop.run("cache warm @-mount/note").ok();
    ams.shut_down();
    restart(&mut laptop);
    laptop.wait_to_read("note", "one");
    laptop.power_off();

    refused(&ams, "init --volume famly", &["family", "volume create"]);
    ams.set_up_server("init --volume family");
    ams.run("volume rename family album --apply").ok();
    assert_has(
        &set_up_again(&mut ams, "init --volume album"),
        &["album at"],
    );
    ams.wait_to_read("note", "one");

    ams.run("umount @-mount").ok();
    ams.run("volume rm album --apply").ok();
    ams.shut_down();
    refused(&ams, "init --mount-as writer", &["removed", "--no-mount"]);
    ams.set_up_server("init --no-mount --no-s3");
    ams.run("volume info album").code_is(10);
}

/// The whole kit was ignored because it had the same key, and the laptop was left without a mount.
#[test]
fn new_kits_make_a_reader_write_and_keep_the_options() {
    let Some(site) = Site::new() else { return };
    let [mut ams, mut laptop] = ["ams", "laptop"].map(|name| site.machine(name));
    ams.set_up_server(&format!("{INIT} --mount-as reader"));
    ams.run("key export-kit photos --read-only --kit ~/reader.kit")
        .ok();
    laptop.set_up(
        "join --kit ~/reader.kit --mount @-mount --mount-option cache-limit=3GiB",
        "read-only",
    );
    laptop.shut_down();
    refused(&laptop, "join --mount-as standby", &["can only read"]);
    laptop.set_up("join --kit ~/photos.kit --mount-as standby", "is set up");
    wait_for("the writer", || holds(laptop.is_writable(), "read-only"));
    fs::write(laptop.mount().join("note"), "one").unwrap();
    ams.wait_to_read("note", "one");

    laptop
        .run("key rotate photos --new-kit ~/photos-2.kit --apply")
        .ok();
    // The command still names the former kit.
    restart(&mut laptop);
    set_up_again(
        &mut laptop,
        "join --kit ~/photos-2.kit --mount-option nodev",
    );
    assert_has(
        &command_lines(&laptop.mount(), "--foreground"),
        &["--standby", "--cache-limit=3GiB", "nodev"],
    );
    wait_for("the writer", || holds(laptop.is_writable(), "read-only"));
    fs::write(laptop.mount().join("note"), "two").unwrap();
    set_up_again(&mut ams, "init --kit ~/photos-2.kit");
    ams.wait_to_read("note", "two");

    set_up_again(&mut laptop, "join --mount-as home --location par");
    set_up_again(&mut laptop, "join --location fra");
    assert_has(
        &command_lines(&laptop.mount(), "--foreground"),
        &["--home=fra"],
    );
}

/// A new disk in the command of a container applied its old `--retain` again, and every start its time of day.
#[test]
fn a_repeated_command_undoes_no_later_change() {
    let Some(site) = Site::new() else { return };
    let mut ams = site.machine("ams");
    refused(
        &ams,
        &format!("{INIT} --mount-option allow_offline"),
        &["--home", "Nothing was changed"],
    );
    let line = format!(
        "{INIT} --retain 2d --maintenance-at 03:00 --s3 {}:9000",
        ams.address
    );
    ams.set_up_server(&format!(
        "{line} --s3-option domain=s3.test --mount-option upload-limit=9MB"
    ));
    ams.run("--local-admin=@/data/metad volume set photos --retain 9d --apply")
        .ok();
    ams.run("agent set --data @/data/agent --maintenance-at 05:00 --apply")
        .ok();
    let retention = |machine: &Machine| {
        let info = machine.run("volume info photos").ok().stdout;
        info.lines()
            .find(|line| line.contains("retention"))
            .unwrap()
            .to_owned()
    };
    let before = retention(&ams);

    fs::create_dir(ams.dir().join("c")).unwrap();
    set_up_again(&mut ams, &format!("{line} --disk @/c=1GiB"));
    assert_eq!(retention(&ams), before);
    assert_has(
        &fs::read_to_string(ams.dir().join("data/agent/agent.toml")).unwrap(),
        &["05:00"],
    );
    assert_has(
        &command_lines(&ams.dir(), "gateway.kit"),
        &["--domain=s3.test"],
    );
    assert_has(
        &command_lines(&ams.mount(), "--foreground"),
        &["--upload-limit=9MB"],
    );

    set_up_again(
        &mut ams,
        "init --retain 3d --no-s3 --unset-mount-option upload-limit",
    );
    assert_ne!(retention(&ams), before);
    assert_eq!(command_lines(&ams.dir(), "gateway.kit"), "");
    assert_eq!(command_lines(&ams.mount(), "--upload-limit"), "");
}

/// An empty filesystem, which is unmounted when this is dropped.
struct BlankDisk(PathBuf);

impl BlankDisk {
    fn mount(dir: PathBuf) -> Self {
        tool(
            &dir,
            "mount",
            &["-t", "tmpfs", "disk", dir.to_str().unwrap()],
        )
        .ok();
        Self(dir)
    }
}

impl Drop for BlankDisk {
    fn drop(&mut self) {
        tool(
            Path::new("/"),
            "umount",
            &["--lazy", self.0.to_str().unwrap()],
        );
    }
}

/// A new disk at the path of a retired one was ignored, and the summary listed the retired one.
#[test]
fn only_a_new_disk_takes_the_place_of_a_retired_one() {
    let Some(site) = Site::new().filter(|_| is_root_to("mount a disk")) else {
        return;
    };
    let mut ams = site.machine("ams");
    for disk in ["c", "d"] {
        fs::create_dir(ams.dir().join(disk)).unwrap();
    }
    ams.set_up_server(INIT);
    let line = format!("{INIT} --disk @/c=1GiB");
    set_up_again(&mut ams, &line);
    ams.run("backend drain 3 --apply").ok();
    wait_for_success("the retirement", || ams.run("backend retire 3 --apply"));
    ams.run("backend attach @/d/own=1GiB --data @/data/agent --apply")
        .ok();
    // Each run has another option, so that it prints a summary.
    let disks_with = |machine: &mut Machine, option: &str| {
        let output = set_up_again(
            machine,
            &format!("{line} --disk @/d --mount-option {option}"),
        );
        let listed = |dir: &&str| output.contains(&format!("{dir}, up to"));
        Vec::from_iter(["c/qsfs", "d/qsfs", "d/own"].into_iter().filter(listed))
    };
    assert_eq!(disks_with(&mut ams, "nodev"), ["d/own"]);
    fs::remove_dir_all(ams.dir().join("c/qsfs")).unwrap();
    assert_eq!(disks_with(&mut ams, "nosuid"), ["d/own"]);
    let _new = BlankDisk::mount(ams.dir().join("c"));
    assert_eq!(disks_with(&mut ams, "noexec"), ["c/qsfs", "d/own"]);
    ams.shut_down();
}
