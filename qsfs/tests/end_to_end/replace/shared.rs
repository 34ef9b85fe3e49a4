//! `qsfs mount --replace` of shared mounts, whose locks other machines rely on.

use super::{BusyProgram, pid_of, replace};
use crate::harness::{PROGRAM, kernel_is_before};
use crate::shared_mounts::{self, errno, is_locked, make_small_directory, open};
use nix::sys::signal::Signal;
use qsfs_jepsen_tests::failover::ClientMachine;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{DevCluster, process, wait_for};
use qsfs_proto::api::SharedReport;
use serde_json::Value;
use std::fs;
use std::io::Write;
use std::net::TcpListener;
use std::process::Command;

#[test]
fn programs_keep_their_files_their_locks_and_their_waits() {
    let Some(cluster) = super::start() else {
        return;
    };
    let mounts = [0, 1].map(|number| ClientMachine::mount(&cluster, number, &["--shared"]));
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap();
    make_small_directory(&cluster, &mounts[0], 4096);
    let [leader, follower] = &mounts;
    let [first_beyond, second_beyond] =
        [(follower, "small/a"), (leader, "small/b")].map(|(mount, name)| {
            let mut file = open(mount, name);
            file.write_all(&[1; 5000]).unwrap();
            // This waits for the write to fail. Only a later `fsync` counts as its report.
            assert!(nix::unistd::close(file.try_clone().unwrap()).is_err());
            file
        });
    // Both mounts are busy, so the first one stays the leader. Older kernels refuse the mappings of the program.
    let programs = (!kernel_is_before([6, 6])).then(|| {
        [(leader, "one"), (follower, "two")]
            .map(|(mount, dir)| BusyProgram::start_with(&mount.dir.join(dir), &["--shared"]))
    });
    let lock_waits = |mount: &ClientMachine| {
        let status = cluster.run(&format!("cache status {} --json", mount.dir.display()));
        let mut status: Value = serde_json::from_str(&status.stdout).unwrap_or_default();
        let report: SharedReport =
            serde_json::from_value(status["cache"]["shared"].take()).unwrap_or_default();
        report.lock_waits
    };
    for (name, mount, other, beyond_quota) in [
        ("a", follower, leader, first_beyond),
        ("b", leader, follower, second_beyond),
    ] {
        let [own, foreign] = ["own", "foreign"].map(|kind| format!("{kind}-{name}"));
        let locked = [open(mount, &own), open(other, &foreign)];
        locked.iter().for_each(|file| file.lock().unwrap());
        let waiter = |mount: &ClientMachine, file: &str| {
            let mut flock = Command::new("flock");
            BusyProgram(flock.arg(mount.dir.join(file)).arg("true").spawn().unwrap())
        };
        let waiters = [
            waiter(mount, &own),
            waiter(other, &own),
            waiter(mount, &foreign),
        ];
        let killed = waiter(mount, &foreign);
        let all_wait = || {
            wait_for("four programs to wait", || {
                let waits = mounts.iter().flat_map(lock_waits);
                let count: usize = waits.map(|wait| wait.waiters.len()).sum();
                holds(count == 4, count)
            })
        };
        all_wait();
        let run = |line: String| cluster.run(&line.replace("DIR", &mount.dir.to_string_lossy()));
        let limits = run("limit DIR --json --download-limit 77MB".into())
            .ok()
            .stdout;

        run("mount dev DIR --replace".into()).fails_naming(&["shared"]);
        // The new process finds out only after the old one has stopped.
        run(format!(
            "mount dev DIR --replace --shared --metrics {address}"
        ))
        .fails_naming(&["cannot listen"]);
        for _ in 0..2 {
            replace(&cluster, mount, "--shared");
        }

        assert_eq!(run("limit DIR --json".into()).ok().stdout, limits);
        assert_eq!(errno(beyond_quota.sync_all()), Some(libc::EDQUOT));
        assert!(is_locked(&open(other, &own)) && is_locked(&open(mount, &foreign)));
        all_wait();
        // This waits for the end of the program, which needs an answer to its request.
        drop(killed);
        drop(locked);
        waiters
            .into_iter()
            .for_each(BusyProgram::assert_undisturbed);
    }
    programs
        .into_iter()
        .flatten()
        .for_each(BusyProgram::assert_undisturbed);
    for mount in [follower, leader] {
        cluster.run(&format!("umount {}", mount.dir.display())).ok();
    }
    cluster.run("fsck dev --kit ~/dev/volume.kit").ok();
}

/// Replaces a mount with a process that is stopped from the pause of the old process until `meanwhile` returns.
fn replace_slowly(
    cluster: &DevCluster,
    mount: &ClientMachine,
    meanwhile: impl FnOnce(),
) -> BusyProgram {
    let old = pid_of(cluster, mount);
    let mut command = Command::new(PROGRAM);
    command.args(cluster.words("--cluster ~/dev/cluster.toml mount -f dev --replace --shared"));
    let new = BusyProgram(
        command
            .arg(&mount.dir)
            .env("HOME", cluster.base())
            .spawn()
            .unwrap(),
    );
    wait_for("the old process to pause", || {
        let variables = fs::read_to_string(format!("/proc/{old}/environ")).unwrap_or_default();
        holds(
            variables.contains("QSFS_PAUSED_MOUNT") || !process::is_alive(old),
            "it serves",
        )
    });
    let pid = new.0.id().cast_signed();
    process::signal(pid, Signal::SIGSTOP);
    meanwhile();
    process::signal(pid, Signal::SIGCONT);
    new
}

#[test]
fn a_slow_replacement_keeps_the_locks_unless_the_mount_leads() {
    let Some((cluster, [leader, paused, silent])) = shared_mounts::start([&[], &[], &[]]) else {
        return;
    };
    let mut kept = open(&paused, "kept");
    let lost = open(&silent, "lost");
    kept.lock().unwrap();
    lost.lock().unwrap();
    let _new = replace_slowly(&cluster, &paused, || {
        // The pause has lasted longer than a lease when a mount expires that has fallen silent later.
        silent.signal(Signal::SIGSTOP);
        open(&leader, "lost").lock().unwrap();
        silent.signal(Signal::SIGCONT);
        assert!(is_locked(&open(&leader, "kept")));
        fs::write(leader.dir.join("new"), "written meanwhile").unwrap();
    });
    assert_eq!(
        fs::read(paused.dir.join("new")).unwrap(),
        b"written meanwhile"
    );
    kept.write_all(b"x").and_then(|()| kept.sync_all()).unwrap();

    let [mut lost, mut unlocked] = ["led", "unlocked"].map(|name| open(&leader, name));
    lost.lock().unwrap();
    let _new = replace_slowly(&cluster, &leader, || open(&paused, "led").lock().unwrap());
    assert_eq!(errno(lost.write_all(b"x")), Some(libc::EIO));
    // This process has lost a lock, so it can change nothing until it has given the lock up.
    assert_eq!(errno(unlocked.write_all(b"x")), Some(libc::EIO));
    drop(lost);
    unlocked
        .write_all(b"y")
        .and_then(|()| unlocked.sync_all())
        .unwrap();
    assert_eq!(fs::read(paused.dir.join("unlocked")).unwrap(), b"y");
}
