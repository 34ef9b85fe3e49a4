//! A volume that is full while work is queued can be emptied, and its limits count all that is queued.

use super::{BEHIND, limit_upload};
use crate::harness::patient_cluster;
use crate::shared_mounts::{errno, report, start};
use crate::shared_stranded::{kill, wait_stranded};
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::failover::ClientMachine;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::wait_for;
use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

/// After "No space left", `rm` failed on the owner and hung everywhere else.
#[test]
fn a_blocked_queue_keeps_nobody_from_removing_files_and_snapshots() {
    let options = "--locations 3 --backends 1 --policy 2+1 --datafile-size 4MiB --capacity 32MiB --tombstone-grace 5s";
    let Some(cluster) = patient_cluster(options) else {
        return;
    };
    cluster.run("umount ~/mnt").ok();
    let desk = ClientMachine::mount(&cluster, 1, &["--shared"]);
    let laptop = ClientMachine::mount(&cluster, 2, &[&["--shared"], BEHIND].concat());
    shell(&desk.dir, "head -c 2M /dev/urandom > source");
    cluster.run("snapshot create ~/client-1 early").ok();
    shell(
        &laptop.dir,
        "mkdir own other; head -c 6M /dev/urandom > own/sent; sync own",
    );
    limit_upload(&cluster, &laptop, "20KB");
    let queued = "head -c 9M /dev/urandom > own/large; head -c 9M /dev/urandom > other/large; cp source other/";
    shell(&laptop.dir, queued);
    let filling =
        "n=0; while dd if=/dev/urandom of=filler-$((n += 1)) bs=1M count=2 conv=fsync; do :; done";
    shell(&desk.dir, filling);
    limit_upload(&cluster, &laptop, "off");
    let wait_blocked = || {
        wait_for("the queue to be blocked", || {
            let problem = report(&cluster, &laptop)?.problem;
            holds(problem.contains("No space"), problem)
        });
    };
    wait_blocked();
    assert_eq!(
        errno(File::open(desk.dir.join("own/large"))),
        Some(libc::EBUSY)
    );
    let listed = Vec::from_iter(fs::read_dir(desk.dir.join("other")).unwrap().map(errno));
    assert_eq!(listed.last(), Some(&Some(libc::EBUSY)));
    assert_eq!(
        errno(fs::remove_file(laptop.dir.join("source"))),
        Some(libc::ENOSPC)
    );
    cluster.run("snapshot rm ~/client-2 early").ok();
    fs::remove_file(laptop.dir.join("own/sent")).unwrap();
    wait_for("the removed file to give its space back", || {
        let sizes = shell(
            &desk.dir,
            "df --output=used -B 1M . | tail -1; du -cm filler-* | tail -1 | cut -f1",
        );
        let sizes = Vec::from_iter(
            sizes
                .split_whitespace()
                .map(|size| size.parse::<u64>().unwrap()),
        );
        holds(sizes[0] < sizes[1] + 8, format!("{sizes:?}"))
    });

    // The owner's removal needs no stranding, but that of another machine does.
    assert_eq!(
        errno(fs::remove_dir(laptop.dir.join("other"))),
        Some(libc::ENOTEMPTY)
    );
    fs::remove_dir_all(laptop.dir.join("own")).unwrap();
    assert!(!desk.dir.join("own").exists());
    assert_eq!(
        laptop.status(&cluster)["stranded_trees"],
        serde_json::json!([])
    );
    wait_blocked();
    // The first listing ends with an error, and files may still arrive after it.
    wait_for("the desk to remove the directory", || {
        holds(
            shell(&desk.dir, "rm -r other || echo stays").is_empty(),
            "it stays",
        )
    });
    wait_stranded(&cluster);
    shell(&desk.dir, "rm filler-*");
    wait_for("the owner to write again", || {
        fs::write(laptop.dir.join("again"), [1; 4096])
            .and_then(|()| File::open(laptop.dir.join("again"))?.sync_all())
    });
}

#[test]
fn copies_count_towards_the_quota_and_removed_directories_stay_usable() {
    let Some((cluster, [desk, laptop])) = start([&[], BEHIND]) else {
        return;
    };
    for (mount, name) in [(&desk, "leading"), (&laptop, "owned")] {
        let [top, old, new] = ["", "old", "new"].map(|below| mount.dir.join(name).join(below));
        fs::create_dir(top).unwrap();
        for is_replaced in [false, true] {
            fs::create_dir(&old).unwrap();
            let held = File::open(&old).unwrap();
            match is_replaced {
                true => fs::create_dir(&new)
                    .and_then(|()| fs::rename(&new, &old))
                    .unwrap(),
                false => fs::remove_dir(&old).unwrap(),
            }
            assert_eq!(held.metadata().unwrap().nlink(), 0, "{name}");
            held.set_permissions(fs::Permissions::from_mode(0o700))
                .unwrap();
        }
    }

    cluster.run("volume set dev --quota 20MiB").ok();
    for mount in [&desk, &laptop] {
        wait_for("the quota to apply", || {
            let size = shell(&mount.dir, "df --output=size -B 1M . | tail -1");
            holds(size.trim() == "20", size)
        });
    }
    shell(
        &laptop.dir,
        "mkdir new; head -c 8M /dev/zero > new/file; sync new/file",
    );
    // This uses `copy_file_range`.
    let copy = |number: u32| {
        let path = laptop.dir.join(format!("new/copy-{number}"));
        fs::copy(laptop.dir.join("new/file"), &path).and_then(|_| File::open(path)?.sync_all())
    };
    assert_eq!(
        (1..4).find_map(|number| errno(copy(number))),
        Some(libc::EDQUOT)
    );
    let used: u64 = shell(&desk.dir, "du -sm new | cut -f1")
        .trim()
        .parse()
        .unwrap();
    assert!(used <= 21, "{used} MiB");
}

/// A new process did not know which files the blocked work had copied, and removed them.
#[test]
fn the_originals_of_blocked_work_stay_after_a_restart() {
    let options = "--locations 3 --backends 1 --policy 2+1 --datafile-size 4MiB --capacity 16MiB";
    let Some(cluster) = patient_cluster(options) else {
        return;
    };
    cluster.run("umount ~/mnt").ok();
    let desk = ClientMachine::mount(&cluster, 1, &["--shared"]);
    let options = [&["--shared"], BEHIND].concat();
    let mut laptop = ClientMachine::mount(&cluster, 2, &options);
    shell(
        &desk.dir,
        "head -c 9M /dev/urandom > source; echo other > other",
    );
    limit_upload(&cluster, &laptop, "20KB");
    shell(&laptop.dir, "mkdir new; cat source | cat > new/copy");
    kill(&cluster, &mut laptop, 2);
    let filling =
        "n=0; while dd if=/dev/urandom of=filler-$((n += 1)) bs=1M count=2 conv=fsync; do :; done";
    shell(&desk.dir, filling);
    let laptop = ClientMachine::mount(&cluster, 2, &options);
    limit_upload(&cluster, &laptop, "off");
    wait_for("the queue to be blocked", || {
        let problem = report(&cluster, &laptop)?.problem;
        holds(problem.contains("No space"), problem)
    });
    assert_eq!(
        errno(fs::remove_file(laptop.dir.join("source"))),
        Some(libc::ENOSPC)
    );
    fs::remove_file(laptop.dir.join("other")).unwrap();
}
