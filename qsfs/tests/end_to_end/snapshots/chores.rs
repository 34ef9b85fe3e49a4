//! Finding a deleted file, and freeing the space of snapshots, each with one command.

use super::readers::{mount, unmount};
use crate::harness::{PROGRAM, patient_cluster};
use qsfs_jepsen_tests::binary::CommandOutput;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::requirements::is_root_to;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{DevCluster, wait_for};
use serde_json::Value;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

const MIB: u64 = 1 << 20;

fn snapshot(cluster: &DevCluster, verb: &str, dir: &Path, rest: &[&str]) -> CommandOutput {
    cluster.qsfs(&[&["snapshot", verb, dir.to_str().unwrap()], rest].concat())
}

fn json(output: CommandOutput) -> Value {
    let value: Value = serde_json::from_str(&output.ok().stdout).unwrap();
    assert_eq!(value["schema_version"], 1);
    value
}

/// Pastes the path of each line into a shell, and returns the states with the contents of the files.
fn pasted(cluster: &DevCluster, dir: &Path, part: &str) -> Vec<String> {
    let listed = snapshot(cluster, "find", dir, &[part]).ok().stdout;
    assert!(!listed.contains(|letter: char| letter.is_control() && letter != '\n'));
    let read = |line: &str| {
        let state = line.split(' ').next().unwrap();
        let path = line.split_once(" UTC  ").unwrap().1;
        let copy = format!("cp {path} copy && cat copy");
        format!("{state} {}", shell(cluster.base(), &copy))
    };
    listed.lines().skip(1).map(read).collect()
}

/// Other users cannot search, and the user of the mount sees nothing of a directory that is closed to them.
fn check_privacy(cluster: &DevCluster) {
    let root = cluster.mount();
    let search = format!(
        "setpriv --reuid 1234 --regid 1234 --clear-groups /proc/self/fd/3 snapshot find ./mnt .txt 3<{PROGRAM} 2>&1 \
         || true"
    );
    shell(root, "chmod 755 . ..");
    let refused = shell(cluster.base(), &search);
    assert!(
        refused.starts_with("qsfs: only root and the user"),
        "{refused}"
    );
    let socket = qsfs_volume::control::find(root).unwrap().socket;
    let state = socket.parent().unwrap();
    let open = "chown 1234 . control.sock && chmod a+x .. ../..";
    shell(state, open);
    let listed = shell(cluster.base(), &search);
    shell(state, "chown 0 . control.sock");
    assert!(
        listed.contains("old/ärzte.txt") && listed.contains("left out"),
        "{listed}"
    );
    assert!(!listed.contains("deep"), "{listed}");
}

/// The only way was `find` in `.snapshots`, which walks every snapshot.
#[test]
fn a_deleted_file_is_found_by_a_part_of_its_name_on_every_kind_of_mount() {
    let Some(cluster) = patient_cluster("") else {
        return;
    };
    cluster.stop_snapshot_schedule();
    let root = cluster.mount();
    let none = snapshot(&cluster, "find", root, &["tax"]).ok();
    assert!(none.stdout.is_empty() && none.stderr.contains("no snapshots"));
    shell(
        root,
        "mkdir -p gone/deep old && printf gone >\"gone/deep/Ärzte's \\$(list).txt\" && printf first >old/ärzte.txt",
    );
    shell(root, "chmod 755 . old && chmod 711 gone");
    // This was refused for a directory that no snapshot has yet.
    snapshot(
        &cluster,
        "directory",
        &root.join("old"),
        &["--show", "Earlier"],
    )
    .ok();
    let odd = root.join(OsStr::from_bytes(b"\xc4RZTE\n\x1b[2J'\xff7"));
    fs::write(&odd, "odd").unwrap();
    snapshot(&cluster, "create", root, &["one"]).ok();
    shell(root, "mv old new && printf second >new/ärzte.txt");
    snapshot(&cluster, "create", root, &["two"]).ok();
    assert_eq!(shell(root, "cat new/Earlier/*one/ärzte.txt"), "first");
    fs::remove_dir_all(root.join("gone")).unwrap();
    fs::remove_file(odd).unwrap();
    let all = [
        "DELETED gone",
        "DELETED odd",
        "moved first",
        "unchanged second",
    ];
    assert_eq!(pasted(&cluster, root, "ärzte"), all);
    assert_eq!(pasted(&cluster, Path::new("dev"), "*ARZTE*"), all);
    let whole_path = root.join("old/ärzte.txt");
    assert_eq!(
        pasted(&cluster, &root.join("new"), whole_path.to_str().unwrap()),
        ["moved first"]
    );
    let first = snapshot(&cluster, "find", root, &["ärzte", "--limit", "2", "--json"]);
    assert!(first.stderr.contains("only the first 2 versions"));
    let first = json(first);
    assert_eq!(first["has_more"], true);
    let versions = &first["versions"];
    let fields = ["state", "snapshot", "bytes"].map(|field| versions[0][field].to_string());
    assert_eq!(fields, ["\"deleted\"", "\"two\"", "4"]);
    assert_eq!(versions[1]["path"][0], 0xc4);
    let nothing = snapshot(&cluster, "find", root, &["tax"]).ok();
    assert!(
        nothing
            .stderr
            .contains("nothing matches tax in 2 snapshots")
    );
    snapshot(&cluster, "find", root, &[" "]).code_is(2);

    if is_root_to("act as another user") {
        check_privacy(&cluster);
    }

    cluster.sync();
    let follower = mount(&cluster, "follower", "dev", &["-o", "ro"]);
    assert_eq!(pasted(&cluster, &follower, "ärzte"), all);
    snapshot(&cluster, "rm", &follower, &["one", "two", "--apply"]).fails_naming(&["read-only"]);
    unmount(&cluster, &follower);
    let hiding = mount(&cluster, "hiding", "dev", &["-o", "ro,nosnapdir"]);
    let hidden = snapshot(&cluster, "find", &hiding, &["list"]).ok();
    assert!(
        hidden.stdout.contains(" '.snapshots/two/gone/") && hidden.stderr.contains("@SNAPSHOT")
    );
    unmount(&cluster, &hiding);
    unmount(&cluster, root);
    let shared = ["leader", "member"].map(|name| mount(&cluster, name, "dev", &["--shared"]));
    assert_eq!(pasted(&cluster, &shared[1], "ärzte"), all);
    snapshot(&cluster, "rm", &shared[1], &["--free", "12B", "--apply"]).ok();
    assert!(pasted(&cluster, &shared[0], "ärzte").is_empty());
    shared.iter().rev().for_each(|dir| unmount(&cluster, dir));
}

/// After 80 MiB were deleted, every snapshot showed `UNIQUE 0 B`, and nothing said which of them had to go.
#[test]
fn the_snapshots_that_must_go_are_named_and_free_what_was_announced() {
    // A push in the middle of a file would mix it with others in its datafiles, and compaction leaves some dead bytes.
    let Some(cluster) = patient_cluster("--datafile-size 1MiB --push-interval 15m") else {
        return;
    };
    cluster.stop_snapshot_schedule();
    let root = cluster.mount();
    let run = |verb, rest: &[&str]| snapshot(&cluster, verb, root, rest);
    for (name, change) in [
        ("held", "random 2 >in-held"),
        (
            "a",
            "random 4 >in-a-and-b; random 4 >copied; random 4 >image",
        ),
        ("b", "rm in-held; ln in-a-and-b link; truncate -s 1G image"),
        (
            "c",
            "rm in-a-and-b link; random 2 | dd of=image conv=notrunc",
        ),
        ("d", "rm copied; random 1 >in-d"),
    ] {
        let random = "random() { head -c \"$1\"M /dev/urandom; }";
        shell(root, &format!("{random}; {change}"));
        run("create", &[name]).ok();
    }
    fs::remove_file(root.join("in-d")).unwrap();
    // The copy shares the stored bytes.
    fs::copy(root.join(".snapshots/c/copied"), root.join("copy")).unwrap();
    run("hold", &["held"]).ok();
    cluster.sync();
    let column = |field: &str| -> Vec<u64> {
        let listed = json(run("list", &["--json"]));
        let snapshots = listed["snapshots"].as_array().unwrap().iter();
        snapshots.map(|one| one[field].as_u64().unwrap()).collect()
    };
    assert_eq!(column("unique_bytes"), [0, 0, 0, 0, MIB]);
    let freed = [0, 0, 6 * MIB, 6 * MIB, 7 * MIB];
    assert_eq!(column("with_older_bytes"), freed);

    run("rm", &["--free", "8MiB", "--apply"]).fails_naming(&["at most 7.0 MiB", "hold"]);
    run("rm", &["a", "typo", "--apply"]).fails_naming(&["nothing was removed", "typo"]);
    run("rm", &["a", "held", "--apply"]).fails_naming(&["nothing was removed", "hold"]);
    for wrong in [
        &["--free", "5"][..],
        &["--free", "0B"],
        &["a", "--free", "1M"],
        &[],
    ] {
        run("rm", wrong).code_is(2);
    }
    let plan = |rest: &[&str], words: &str| {
        let plan = run("rm", rest).ok().stdout;
        assert!(plan.contains(words), "{plan}");
    };
    plan(&["d", "b"], "remove 2 of 5 snapshots, which frees 1.0 MiB");
    plan(&["--free", "5MiB"], "2 of 5 snapshots, which frees 6.0 MiB");
    assert_eq!(column("with_older_bytes"), freed);

    let before = wait_for("the bytes of all files and snapshots", || {
        let bytes = cluster.volume()?.bytes;
        holds(bytes >= 17 * MIB, format!("{bytes} bytes")).map(|()| bytes)
    });
    plan(
        &["--free", "5MiB", "--apply"],
        "after compaction and a grace",
    );
    assert_eq!(shell(root, "ls .snapshots"), "c\nd\nheld\n");
    wait_for("the announced space", || {
        cluster.sync();
        let freed = before.saturating_sub(cluster.volume()?.bytes);
        holds(freed.abs_diff(6 * MIB) < MIB / 4, format!("{freed} bytes"))
    });
    cluster.run("volume set dev --retain 30d").ok();
    plan(&["c", "d"], "returns only after 30 d");
    plan(&["c", "d", "--apply"], "done");
    assert_eq!(shell(root, "ls .snapshots"), "held\n");
}
