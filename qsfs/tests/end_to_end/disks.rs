//! The disks and the kit are enough: `qsfs extract`, `qsfs mount --from` and `qsfs drill --from` beside a cluster that
//! has just been written.

mod catching_up;
mod released;

use crate::filled_cluster::assert_has;
use crate::harness::{patient_cluster, patient_three_locations};
use nix::sys::signal::Signal;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::losses::{Backends, Loss, ThreeLocations};
use qsfs_jepsen_tests::tree::{self, TreeOptions};
use qsfs_jepsen_tests::wait::{holds, wait_for};
use qsfs_jepsen_tests::{CommandOutput, process};
use serde_json::Value;
use std::process::Stdio;

fn json_of(output: &CommandOutput, name: &str) -> Value {
    serde_json::from_str::<Value>(&output.stdout).unwrap()[name].clone()
}

/// The options that give the machines of these agents.
fn from(cluster: &ThreeLocations, agents: &[usize]) -> String {
    let option = |at: &usize| format!("--from ~/{}", cluster.agents[*at]);
    let options: Vec<_> = agents.iter().map(option).collect();
    format!("--kit ~/files.kit {}", options.join(" "))
}

#[test]
fn the_disks_give_the_present_with_its_tail_and_every_earlier_history() {
    let Some(mut cluster) = patient_three_locations() else {
        return;
    };
    cluster
        .run("volume set files --retain 10m --fsync remote")
        .ok();
    cluster.change_files();
    cluster.shell("cp -r expected first");
    let first = Backends::of(&cluster).volume.head.datafile.0;
    let number = wait_for("a retained state", || {
        let history = cluster.run("history files --json").ok();
        let states = json_of(&history, "states");
        let mut states = states.as_array().unwrap().iter();
        let state = states.find(|state| state["head"]["datafile"] == first);
        state.map(|state| state["number"].clone()).ok_or("none")
    });

    // The agents run. A drill compares two locations with the mount, and fails with one.
    let (all, two, one) = (
        from(&cluster, &[0, 1, 2]),
        from(&cluster, &[2, 0]),
        from(&cluster, &[1]),
    );
    let drill = cluster.run(&format!("drill files {two}")).ok();
    assert_has(&drill.stdout, &["passed", "match the live volume"]);
    let drill = cluster.run(&format!("drill files {one}")).code_is(3);
    assert_has(&drill.stdout, &["failed", "too few"]);

    // Ransomware overwrites the files, and the owner rolls back. Nothing is written after the rollback.
    cluster.shell("for file in mnt/*; do echo ransom > $file; done; cp -r mnt abandoned");
    cluster.run("sync ~/mnt").ok();
    let abandoned = Backends::of(&cluster).volume.head.datafile.0;
    cluster.destroy("client");
    let rollback = format!("volume rollback files {number} --takeover --apply");
    cluster
        .run(&format!(
            "--local-admin={} {rollback}",
            cluster.path("m0").display()
        ))
        .ok();
    wait_for("a label with the rollback", || {
        let listing = cluster.run(&format!("extract {all} --list --json")).ok();
        let journal = json_of(&listing, "listing")["journal"].clone();
        holds(journal == first, journal)
    });

    // The last changes are only in the tail when everything dies.
    cluster.mount();
    cluster.change_files();
    cluster.shell("for dir in expected mnt; do seq 50000 > $dir/late; mv $dir/log $dir/moved; done; sync mnt/late");
    cluster.cause(&Loss {
        metads: vec![0, 1, 2],
        client: true,
        ..Loss::default()
    });
    for agent in cluster.agents.clone() {
        cluster.kill(&agent);
    }
    let output = cluster.run(&format!("extract {two} --to ~/out")).ok();
    assert_has(
        &output.stdout,
        &["MISSING", "par", "2 of the 6 disks", "unpushed change"],
    );
    cluster.shell("diff -r expected out");
    cluster
        .run(&format!("extract {two} --to ~/then --state {number}"))
        .ok();
    cluster.shell("diff -r first then");

    // Without a label, the newest history counts, and the other one is named.
    cluster.shell("rm a0*/?/qsfs-label");
    let output = cluster
        .run(&format!("extract {all} --to ~/unlabelled"))
        .ok();
    let other = format!("journal-{abandoned}");
    assert_has(
        &output.stdout,
        &["unknown whether disks are missing", &other],
    );
    cluster.shell("diff -r expected unlabelled && mkdir view");
    cluster
        .run(&format!("mount files@{other} ~/view {all}"))
        .ok();
    cluster.shell("diff -r abandoned view");
    cluster.run("umount ~/view").ok();
    cluster
        .run(&format!("extract {all} --to ~/timed --state 2999-01-01"))
        .ok();
    cluster.shell("test -e timed/log && ! test -e timed/late");
    cluster
        .run(&format!("extract {all} --to ~/never --state 2001-01-01"))
        .fails_naming(&["do not have that state"]);
    cluster.shell("! test -e never");
}

#[test]
fn an_extraction_continues_after_a_kill_and_after_a_full_disk() {
    let Some(cluster) = patient_cluster("--locations 3 --backends 1 --policy 2+1") else {
        return;
    };
    let options = TreeOptions {
        files: 300,
        file_bytes_max: 100_000,
        large_bytes: 100 << 20,
    };
    tree::build(&cluster.mount().join("tree"), 7, options).unwrap();
    // Two files that were written in turns lie scattered over the datafiles.
    let in_turns =
        "for n in $(seq 40); do for f in one two; do head -c 300K /dev/urandom >> $f; done; done";
    shell(
        cluster.mount(),
        &format!("{in_turns}; mkfifo pipe; setfattr -n user.colour -v green one tree"),
    );
    cluster.sync();
    let extract = "extract --kit ~/dev/volume.kit --from ~/dev";
    let run = |line: &str| shell(cluster.base(), line);

    // A signal stops the process while it has a part. When it goes on, it saves its position at once.
    let mut child = cluster.binary().command();
    child.args(cluster.words(&format!("{extract} --to ~/out")));
    let mut child = child.stdout(Stdio::null()).spawn().unwrap();
    let pid = i32::try_from(child.id()).unwrap();
    let work = cluster.base().join("out/.qsfs-extract");
    let has_large_part = || {
        let parts = std::fs::read_dir(work.join("parts")).into_iter().flatten();
        let sizes = parts.filter_map(|part| Some(part.ok()?.metadata().ok()?.len()));
        sizes.max() > Some(8 << 20)
    };
    while !has_large_part() {
        assert_eq!(child.try_wait().unwrap(), None);
    }
    process::signal(pid, Signal::SIGSTOP);
    cluster
        .run(&format!("{extract} --to ~/out"))
        .fails_naming(&["another extraction"]);
    let position = std::fs::read(work.join("position")).unwrap();
    // The extraction saves its position every five seconds.
    std::thread::sleep(std::time::Duration::from_secs(5));
    process::signal(pid, Signal::SIGCONT);
    while std::fs::read(work.join("position")).unwrap() == position {}
    child.kill().unwrap();
    child.wait().unwrap();
    assert_has(&run("cat out/QSFS-INCOMPLETE.txt"), &["has not finished"]);
    let output = cluster.run(&format!("{extract} --to ~/out --json")).ok();
    assert!(json_of(&output, "extraction")["known_files"].as_u64() > Some(0));
    tree::compare(cluster.mount(), &cluster.base().join("out")).unwrap();
    assert_eq!(
        run("getfattr --only-values -n user.colour out/one out/tree"),
        "greengreen"
    );

    if nix::unistd::geteuid().is_root() {
        run("mkdir small && mount -t tmpfs -o size=110m small small");
        let full = cluster.run(&format!("{extract} --to ~/small/out"));
        run("mount -o remount,size=400m small");
        let continued = cluster.run(&format!("{extract} --to ~/small/out"));
        let compared = tree::compare(cluster.mount(), &cluster.base().join("small/out"));
        run("umount small");
        full.fails_naming(&["No space left", "the same command continues"]);
        assert_has(&continued.ok().stdout, &["more files already"]);
        compared.unwrap();
    }
}
