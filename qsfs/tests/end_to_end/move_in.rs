//! `qsfs move`, which moves a tree into a volume without ever leaving a file in only one unsafe place.

mod dependents;
mod hazards;

use crate::filled_cluster::assert_has;
use crate::harness::{dev_cluster, patient_cluster};
use crate::homes::Site;
use qsfs_jepsen_tests::binary::run_within;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::requirements::is_root_to;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::wait_for;
use std::fs::{self, File};
use std::time::Duration;

/// Lists everything that a move must keep.
const DESCRIBE: &str =
    "find . -mindepth 1 ! -type d -printf '%p %y %m %U %G %n %s %T@ %l\\n' -o -printf '%p %m %T@\\n' | sort
     find . -type f -exec sha256sum {} + | sort";

#[test]
fn a_tree_keeps_its_attributes_and_doubtful_originals_stay() {
    let Some(cluster) = patient_cluster("") else {
        return;
    };
    let source = cluster.scratch("source");
    shell(
        &source,
        "mkdir -p a/b empty; head -c 3000000 /dev/urandom > a/large; echo x > 'a/b/two words'; : > nothing; \
         ln a/large hard
         ln -s missing link; mkfifo pipe; truncate -s 20M sparse; echo end >> sparse; chmod 440 a/large; chmod 750 a/b
         touch -d 2001-02-03 a/b 'a/b/two words' a",
    );
    rustix::fs::setxattr(
        source.join("sparse"),
        "user.tag",
        b"red",
        rustix::fs::XattrFlags::empty(),
    )
    .unwrap();
    let before = shell(&source, DESCRIBE);
    assert_has(
        &cluster.run("move ~/source ~/mnt/new/tree").ok().stdout,
        &["moved 7 files"],
    );
    let moved = cluster.mount().join("new/tree");
    assert_eq!(shell(&moved, DESCRIBE), before);
    assert_eq!(shell(&source, "ls -A"), "");
    assert_eq!(
        rustix::fs::getxattr(moved.join("sparse"), "user.tag", &mut [0; 8]),
        Ok(3)
    );
    assert!(
        shell(&moved, "du -k sparse | cut -f 1")
            .trim()
            .parse::<u64>()
            .unwrap()
            < 1_024
    );

    // An equal file is what an interrupted run leaves. Another file of the same size is a conflict.
    shell(
        &source,
        "mkdir -p a/b; cp -a '../mnt/new/tree/a/b/two words' a/b/; echo mine > other; echo log > open
         cp ../dev/volume.kit Kit.bak; : > nothing; chmod 600 nothing; ln nothing twin; mkdir data
         cp -a $(dirname $(ls ../dev/*/agent.toml ../dev/*/*/agent.toml | head -n 1))/{agent.toml,identity} data",
    );
    fs::write(moved.join("other"), "ours\n").unwrap();
    let writer = File::options()
        .append(true)
        .open(source.join("open"))
        .unwrap();
    cluster.run("move ~/source ~/mnt/new/tree").fails_naming(&[
        "other stays: the volume has another file",
        "open stays: a program",
        "recovery kit",
        "data stays: it holds data of QSFS",
        "a/b exists already",
        "nothing stays: the volume has a",
        "twin stays: it is a hard link",
        "4 paths",
    ]);
    assert_eq!(
        shell(&source, "LC_ALL=C ls -A"),
        "Kit.bak\ndata\nnothing\nopen\nother\ntwin\n"
    );
    assert_eq!(shell(&moved, "stat -c %a a/b"), "750\n");
    assert_eq!(
        shell(&moved, "cat other; ls open twin 2>/dev/null || true"),
        "ours\n"
    );
    drop(writer);
    cluster
        .run("move ~/source ~/elsewhere")
        .fails_naming(&["mounted volume"]);
    cluster
        .run("move ~/mnt/new ~/mnt/newer")
        .fails_naming(&["in a volume already"]);
}

#[test]
fn no_original_is_removed_while_the_volume_is_below_its_policy() {
    let Some(cluster) = dev_cluster("") else {
        return;
    };
    let source = cluster.scratch("source");
    fs::write(source.join("only"), "copy").unwrap();
    cluster.kill(&["loc1"]);
    cluster.wait_finding("LOCATION_DOWN");
    for _ in 0..2 {
        let refused = cluster
            .run("move ~/source ~/mnt")
            .code_is(15)
            .fails_naming(&["below policy", "same command continues"]);
        assert!(!refused.stderr.contains("--allow-degraded"));
        assert!(source.join("only").exists());
    }
    cluster.start_again(&["loc1"]);
    cluster.wait_healed(qsfs_jepsen_tests::wait::PATIENCE);
    cluster.run("move ~/source ~/mnt").ok();
    assert_eq!(
        fs::read_to_string(cluster.mount().join("only")).unwrap(),
        "copy"
    );
    assert!(!source.join("only").exists());
}

/// `mv` stopped with ENOSPC on such disks, because the volume could only grow into what the originals gave back.
#[test]
fn files_move_in_from_a_backend_disk_that_is_85_percent_full() {
    let Some(site) = Site::new().filter(|_| is_root_to("mount small disks")) else {
        return;
    };
    shell(
        site.base(),
        "for disk in d1 d2 d3; do
           truncate -s 1G $disk.image; mkfs.ext4 -q -m 0 $disk.image; mkdir $disk; mount -o loop $disk.image $disk
         done
         mkdir d1/films; head -c 10M /dev/urandom > film
         for number in $(seq 100); do
           [ $(df --output=pcent d1 | tr -dc 0-9) -lt 85 ] || break
           { echo $number; cat film; } > d1/films/$number
         done",
    );
    let mut nas = site.machine("nas");
    nas.set_up_server("init --location ams --disk ~/d1 --disk ~/d2 --disk ~/d3 --mount @-mount");
    let films = site.base().join("d1/films");
    let before = shell(&films, DESCRIBE);
    let count = || fs::read_dir(&films).unwrap().count();
    let all = count();
    let mut command = nas.qsfs.command();
    command
        .arg("move")
        .arg(site.base().join("d1"))
        .arg(nas.mount());
    let mut interrupted = command.spawn().unwrap();
    wait_for("the first batch", || {
        holds(count() < all, "nothing is removed")
    });
    interrupted.kill().unwrap();
    interrupted.wait().unwrap();
    let output = run_within(&mut command, Duration::from_mins(10)).ok();
    assert_has(
        &output.stderr,
        &["qsfs stays: it holds data of QSFS itself"],
    );
    assert_eq!(shell(site.base(), "ls d1"), "lost+found\nqsfs\n");
    nas.run("cache evict @-mount --all").ok();
    assert_eq!(shell(&nas.mount().join("films"), DESCRIBE), before);
}
