//! `qsfs mirror` to a directory, and reading that mirror. `bucket` and `servers` have the tests with S3.

mod bucket;
mod combined;
mod damage;
mod mishaps;
mod proxy;
mod servers;
mod targets;
mod way_back;

use crate::filled_cluster::assert_has;
use crate::harness::{PROGRAM, daemons, patient_cluster};
use nix::sys::signal::Signal;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::tree::{self, TreeOptions};
use qsfs_jepsen_tests::wait::{holds, wait_for};
use qsfs_jepsen_tests::{CommandOutput, DevCluster, process};
use qsfs_proto::internal::MirrorReport;
use serde_json::Value;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command};

const SMALL: &str = "--locations 3 --backends 1 --policy 2+1";
const KIT: &str = "--kit ~/dev/volume.kit";

/// A process that is killed when the test ends.
struct Background(Child, PathBuf);

impl Background {
    fn spawn(command: &mut Command, log: PathBuf) -> Self {
        let file = File::create(&log).unwrap();
        command.stdout(file.try_clone().unwrap()).stderr(file);
        Self(command.spawn().unwrap(), log)
    }

    fn qsfs(cluster: &DevCluster, name: &str, line: &str) -> Self {
        let mut command = cluster.binary().command();
        Self::spawn(
            command.args(cluster.words(line)),
            cluster.base().join(format!("{name}.log")),
        )
    }

    fn signal(&self, signal: Signal) {
        process::signal(self.0.id().cast_signed(), signal);
    }

    fn log(&self) -> String {
        fs::read_to_string(&self.1).unwrap_or_default()
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
        if std::thread::panicking() {
            eprintln!("--- {}\n{}", self.1.display(), self.log());
        }
    }
}

fn json_of(output: &CommandOutput, name: &str) -> Value {
    serde_json::from_str::<Value>(&output.stdout).unwrap()[name].take()
}

/// Runs `qsfs mirror dev`, which must succeed.
#[track_caller]
fn mirror(cluster: &DevCluster, options: &str) -> Value {
    json_of(
        &cluster.run(&format!("mirror dev --json {options}")).ok(),
        "mirror",
    )
}

#[track_caller]
fn wait_report(cluster: &DevCluster, what: &str, condition: impl Fn(&MirrorReport, u64) -> bool) {
    wait_for(what, || {
        let volume = cluster.volume()?;
        let is_met = volume
            .mirrors
            .iter()
            .any(|report| condition(report, volume.head));
        holds(is_met, format!("{:?}", volume.mirrors))
    });
}

/// Extracts a state into a new directory, and compares it with `expected`.
#[track_caller]
fn assert_extracts(cluster: &DevCluster, options: &str, expected: &str) {
    shell(cluster.base(), "rm -rf out");
    cluster.run(&format!("extract --to ~/out {options}")).ok();
    shell(cluster.base(), &format!("diff -r {expected} out"));
}

fn state_numbers(cluster: &DevCluster, options: &str) -> Vec<String> {
    let listing = json_of(
        &cluster
            .run(&format!("extract {options} --list --json"))
            .ok(),
        "listing",
    );
    let states = listing["states"].as_array().unwrap().iter();
    states
        .map(|state| state["name"].as_str().unwrap().to_owned())
        .collect()
}

/// Loses and damages files of the mirror `usb`, which has two states.
fn repairs_what_the_cluster_still_has(cluster: &DevCluster, from: &str) {
    let run = |line: &str| shell(cluster.base(), &format!("cd usb/qsfs-*; {line}"));
    run(
        "set -- $(ls -S objects/*/data-*); rm $1; truncate -s 100 $2; rm lists/*
         printf XXXX | dd of=$3 bs=1 seek=5000 conv=notrunc status=none",
    );
    cluster
        .run(&format!("extract {from} --to ~/damaged"))
        .code_is(14)
        .fails_naming(&["has lost objects"]);
    let check = || cluster.run("mirror dev ~/usb --check=all --json");
    let checked = check();
    assert_eq!(json_of(&checked, "mirror")["copied_objects"], 3);
    // A list that only the first state has cannot be made again. Its objects are found without it.
    let lost = run(
        "grep -h ^list states/0* | while read -r _ _ hash; do [ -e lists/$hash ] || echo; done",
    )
    .len();
    assert_eq!(json_of(&checked, "mirror")["lost_objects"], lost);
    // The states share all lists of the first one if a list happens to end between them.
    if lost > 0 {
        checked.code_is(3);
        cluster.wait_finding("MIRROR_DAMAGED");
    }
    assert_eq!(json_of(&check(), "mirror")["copied_objects"], 0);
}

/// The archive has the mirror `usb` with two states and a rotated key, its kit, and the files of both states.
#[test]
fn golden_mirrors_are_extracted() {
    let daemons = daemons();
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/mirror-v1.tar.gz");
    let script = format!(
        "tar xf {archive}
         extract() {{ {PROGRAM} extract --kit photos.kit --from usb \"$@\"; }}
         extract --to new && diff -r second new &&
         extract --to old --state 1 && diff -r first old &&
         extract --to kept .snapshots/early && diff -r first kept/.snapshots/early"
    );
    shell(daemons.base(), &script);
}

#[test]
fn a_mirror_and_the_kit_give_every_state_after_the_cluster_is_gone() {
    let Some(mut cluster) = patient_cluster(&format!("{SMALL} --datafile-size 1MiB")) else {
        return;
    };
    let base = cluster.base().to_owned();
    let run = |line: &str| shell(&base, line);
    let options = TreeOptions {
        files: 60,
        file_bytes_max: 50_000,
        large_bytes: 5 << 20,
    };
    tree::build(&cluster.mount().join("tree"), 7, options).unwrap();
    run("mkdir mnt/docs; seq 100000 > mnt/docs/report; cp -r mnt/docs first");
    cluster.run("snapshot create ~/mnt early").ok();
    cluster.sync();

    // The copier has a certificate that only reads, and no key. It is killed in its first copy.
    let token = cluster
        .run("token create --role client --volume dev --read-only")
        .ok();
    fs::write(base.join("token"), token.stdout).unwrap();
    let reader = "--cluster ~/reader.toml";
    cluster
        .run(&format!("client join {reader} --token-file ~/token"))
        .ok();
    let slow = Background::qsfs(
        &cluster,
        "slow",
        &format!("mirror dev ~/usb {reader} --upload-limit 100kB"),
    );
    wait_report(&cluster, "the progress of a first copy", |report, _| {
        report.left_bytes > 0
    });
    assert_has(
        &cluster.run("status").stdout,
        &["mirror of dev: first copy at"],
    );
    drop(slow);
    cluster
        .run(&format!("extract {KIT} --from ~/usb --list"))
        .code_is(10)
        .fails_naming(&["no complete state"]);
    assert_eq!(mirror(&cluster, &format!("~/usb {reader}"))["state"], 1);
    assert_has(&cluster.run("status").stdout, &["mirror of dev: current"]);
    cluster
        .run(&format!("mirror dev ~/usb {reader} --forget"))
        .fails_naming(&["read-only"]);
    cluster.run("mirror dev ~/mnt/inside").code_is(2);

    // Another policy uploads nothing, and neither does a missing location stop the copy.
    cluster.run("volume set dev --policy 1+2 --apply").ok();
    wait_for("the new policy", || {
        holds(cluster.volume()?.to_reencode == 0, "datafiles are left")
    });
    assert_eq!(mirror(&cluster, "~/usb")["copied_objects"], 0);
    cluster
        .run("key rotate ~/mnt --new-kit ~/new.kit --apply")
        .ok();
    run("seq 5 200000 > mnt/docs/report; cp -r mnt/docs second");
    cluster.sync_in_full();
    cluster.kill(&["loc1"]);
    assert_eq!(mirror(&cluster, "~/usb")["state"], 2);
    cluster.start_again(&["loc1"]);

    let new = "--kit ~/new.kit --from ~/usb";
    repairs_what_the_cluster_still_has(&cluster, new);

    // The owner's steps into a new cluster, here with the mount of the former one as the witness.
    let Some(fresh) = patient_cluster(SMALL) else {
        return;
    };
    cluster
        .run(&format!("extract {new} --to {}", fresh.mount().display()))
        .ok();
    fresh.sync();
    tree::compare(&cluster.mount().join("tree"), &fresh.mount().join("tree")).unwrap();
    run("cp dev/volume.kit old.kit");
    cluster.interrupt();
    run("rm -r dev; mkdir view");

    assert_eq!(state_numbers(&cluster, new), ["1", "2"]);
    run("rm -rf out");
    cluster
        .run(&format!(
            "extract {new} --to ~/out docs .snapshots/early/docs"
        ))
        .ok();
    run("diff -r second out/docs; diff -r first out/.snapshots/early/docs; rm -r out");
    cluster
        .run("extract --kit ~/old.kit --from ~/usb --state 1 --to ~/out docs")
        .ok();
    run("diff -r first out/docs");
    cluster
        .run("extract --kit ~/old.kit --from ~/usb --to ~/stale docs")
        .code_is(12);
    cluster
        .run(&format!("extract {new} --to ~/never --state 2001-01-01"))
        .fails_naming(&["does not have that state"]);
    for (source, expected) in [
        ("dev", "second"),
        ("dev@1", "first"),
        ("dev@early", "first"),
    ] {
        cluster.run(&format!("mount {source} ~/view {new}")).ok();
        run(&format!("diff -r {expected} view/docs"));
        tree::compare(&fresh.mount().join("tree"), &base.join("view/tree")).unwrap();
        cluster.run("umount ~/view").ok();
    }
}

#[test]
fn two_copiers_follow_a_busy_volume_and_prune_without_harm() {
    let Some(cluster) = patient_cluster(&format!(
        "{SMALL} --datafile-size 64KiB --tombstone-grace 1s"
    )) else {
        return;
    };
    let run = |line: &str| shell(cluster.base(), line);
    cluster.stop_snapshot_schedule();
    // More than one page of records, so that the copiers follow the volume with a watch.
    for _ in 0..7 {
        run("head -c 10M /dev/urandom >> mnt/large");
        cluster.sync_in_full();
        mirror(&cluster, "~/usb");
    }
    assert!(cluster.volume().unwrap().datafiles > 1_024);
    let from = format!("{KIT} --from ~/usb");
    let line = "mirror dev ~/usb --follow --every 1s --keep 2s --warn-after 3s";
    let copiers = ["one", "other"].map(|name| Background::qsfs(&cluster, name, line));
    wait_for("several prunings", || {
        run("head -c 300K /dev/urandom > mnt/busy");
        cluster.sync();
        let logs = copiers.each_ref().map(Background::log);
        let prunings: usize = logs
            .iter()
            .map(|log| log.matches("was pruned").count())
            .sum();
        holds(prunings >= 4, logs.concat())
    });
    wait_report(&cluster, "a current mirror", |report, head| {
        report.head == head
    });
    for copier in &copiers {
        assert!(!copier.log().contains("has lost files"));
    }
    let [copier, other] = copiers;
    drop(other);

    // The disk is unplugged. Nothing is written in its place, and the copy continues when it returns.
    run("mv usb drawer; echo late > mnt/late; cp -r mnt second");
    cluster.sync();
    wait_report(&cluster, "an unplugged disk", |report, _| {
        report.is_unplugged
    });
    cluster.wait_finding("MIRROR_BEHIND");
    cluster
        .run("mirror dev ~/usb")
        .fails_naming(&["mount its disk"]);
    run("! test -e usb; mv drawer usb");
    wait_report(&cluster, "a current mirror", |report, head| {
        report.head == head && !report.is_unplugged
    });
    assert!(
        cluster
            .status()
            .unwrap()
            .findings
            .iter()
            .all(|finding| !finding.name.starts_with("MIRROR"))
    );
    assert_eq!(mirror(&cluster, "~/usb --check")["lost_objects"], 0);

    // An intruder empties the volume. The states with the files outlast --keep, until the owner gives them up.
    // That needs the space to return within --keep, so the copier pauses until it has. No push follows the release of
    // the datafiles, so the watch of the copier does not show it.
    copier.signal(Signal::SIGSTOP);
    run("rm mnt/*; echo gone > mnt/note");
    cluster.sync();
    wait_for("the volume to shrink", || {
        let bytes = cluster.volume()?.bytes;
        holds(bytes < 2 << 20, bytes)
    });
    copier.signal(Signal::SIGCONT);
    wait_for("the mirror to hold a state", || {
        let volume = cluster.volume()?;
        let is_held = volume.mirrors[0].held_states > 0 && volume.mirrors[0].state_bytes < 2 << 20;
        holds(is_held, format!("{:?}", volume.mirrors))
    });
    cluster.wait_finding("MIRROR_SHRUNK");
    drop(copier);
    let has_files = |number: &String| {
        let listing = cluster.run(&format!("extract {from} --list --state {number} late"));
        listing.code == 0
    };
    let number = state_numbers(&cluster, &from)
        .into_iter()
        .find(has_files)
        .unwrap();
    assert_extracts(&cluster, &format!("{from} --state {number}"), "second");
    // A killed copier may have left a mark, which would delay the sweep by an hour.
    run("rm -f usb/*/states/begun-*");
    let pruned = mirror(&cluster, "~/usb --keep 0 --accept-shrink");
    assert!(pruned["freed_bytes"].as_u64() > Some(70 << 20), "{pruned}");
    assert_extracts(&cluster, &from, "mnt");

    // A removed volume leaves its mirror as it is.
    run("cp -r mnt last");
    cluster.run("mirror dev ~/usb --forget").ok();
    assert_eq!(cluster.volume().unwrap().mirrors, []);
    cluster.run("umount ~/mnt").ok();
    cluster.run("volume rm dev --apply").ok();
    cluster.run("mirror dev ~/usb --keep 0").code_is(10);
    assert_extracts(&cluster, &from, "last");
}
