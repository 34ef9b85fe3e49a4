//! The section "Across machines" of the manual's page Semantics, as far as `shared_mounts` does not show it. Most
//! statements are checked by a function of `programs.py` in the harness.

use crate::shared_mounts::{errno, make_small_directory, report, start};
use nix::sys::signal::Signal;
use qsfs_jepsen_tests::clock::{FakeClock, HOUR_SECONDS, find_library};
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::failover::ClientMachine;
use qsfs_jepsen_tests::internal::run_programs;
use qsfs_jepsen_tests::requirements::{has_programs, is_root_to};
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{process, wait_for, wait_within};
use std::fs::{self, File};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

/// Runs programs on two mounts, of which the one with the index `second` may be paused.
fn run(second: usize, names: &[&str]) {
    let Some((cluster, mounts)) = has_programs(&["python3"])
        .then(|| start([&[], &[]]))
        .flatten()
    else {
        return;
    };
    make_small_directory(&cluster, &mounts[0], 64 << 10);
    let (first, second) = (&mounts[1 - second], &mounts[second]);
    run_programs([&first.dir, &second.dir], second.pid(), names);
}

#[test]
fn directories_move_between_machines() {
    for second in [0, 1] {
        run(
            second,
            &["directories_move", "dot_dot_never_leads_to_a_former_parent"],
        );
    }
}

#[test]
fn writes_come_before_the_names_that_publish_them() {
    run(
        1,
        &[
            "a_name_shows_all_that_was_written",
            "a_file_whose_writes_have_failed_gets_no_name",
            "mappings_travel_as_whole_pages",
            "a_program_waits_for_space_once",
        ],
    );
}

#[test]
fn a_program_that_has_lost_its_lock_changes_nothing() {
    run(
        0,
        &[
            "sqlite_survives_a_sleep_in_a_transaction",
            "a_lost_lock_fences_its_program_and_no_other",
        ],
    );
}

#[test]
fn the_differences_from_one_machine_are_as_stated() {
    run(
        1,
        &[
            "some_things_stay_on_one_machine",
            "locks_of_other_machines_have_no_holder_and_no_deadlock_check",
            "appends_go_to_the_true_end",
            "attributes_of_directories_and_link_counts_follow",
        ],
    );
}

#[test]
fn a_wrong_clock_gives_no_future_times_and_an_unshared_writer_ends_all_changes() {
    let Some((cluster, [leader])) = has_programs(&["faketime"]).then(|| start([&[]])).flatten()
    else {
        return;
    };
    let clock = FakeClock::new(find_library(), cluster.base().join("clock"));
    clock.set_wrong_by(5 * HOUR_SECONDS);
    let ahead = cluster.scratch("ahead");
    let mut mount = cluster.binary().command();
    clock.apply_to(mount.args(
        cluster.words("mount dev ~/ahead --shared --state-dir ~/state --kit ~/dev/volume.kit"),
    ));
    assert!(mount.status().unwrap().success());
    shell(&ahead, "echo text > written && mkdir made");
    for name in ["written", "made"] {
        let modified = fs::metadata(leader.dir.join(name))
            .unwrap()
            .modified()
            .unwrap();
        assert!(modified <= SystemTime::now(), "{name}");
    }
    cluster.run("umount ~/ahead").ok();
    // Lifecycle rules would take the files of a machine whose clock is far behind for old ones.
    clock.set_wrong_by(-5 * HOUR_SECONDS);
    assert!(mount.status().unwrap().success());
    shell(&ahead, "echo text >> written");
    let age = fs::metadata(leader.dir.join("written"))
        .unwrap()
        .modified()
        .unwrap()
        .elapsed();
    assert!(age.unwrap() < Duration::from_secs(3600));
    cluster.run("umount ~/ahead").ok();

    let other = ClientMachine::mount(&cluster, 2, &["--shared"]);
    let writer = ClientMachine::mount(&cluster, 3, &["--takeover"]);
    fs::write(writer.dir.join("written"), "later").unwrap();
    for mount in [&leader, &other] {
        wait_for("a follower", || {
            let refusal = errno(fs::create_dir(mount.dir.join("refused")));
            let text = fs::read_to_string(mount.dir.join("written")).unwrap_or_default();
            holds(
                refusal == Some(libc::EROFS) && text == "later",
                format!("{refusal:?} {text}"),
            )
        });
    }
}

/// After a failed lookup, the kernel detached what was mounted below the name. A pod then wrote its secrets into the
/// volume.
#[test]
fn an_outage_fails_calls_and_leaves_inner_mounts_alone() {
    let Some((cluster, [leader, other])) = is_root_to("mount").then(|| start([&[], &[]])).flatten()
    else {
        return;
    };
    let inner = other.dir.join("app/private");
    shell(
        &other.dir,
        "mkdir -p app/private && mount -t tmpfs inner app/private && touch app/private/token",
    );
    let is_mounted = || {
        fs::read_to_string("/proc/self/mounts")
            .unwrap()
            .contains(inner.to_str().unwrap())
    };
    cluster.kill(&["metad-1", "metad-2"]);
    wait_for("the mount to be cut off", || {
        holds(
            !report(&cluster, &other)?.problem.is_empty(),
            "it has no problem",
        )
    });
    nix::sys::statvfs::statvfs(&other.dir).unwrap();
    assert!(other.dir.is_dir());

    // `timeout` ends only when its signal has interrupted the lookup.
    let mut interrupted = Command::new("timeout");
    interrupted
        .args(["1", "stat"])
        .arg(inner.join("token"))
        .stderr(Stdio::null());
    assert_eq!(interrupted.status().unwrap().code(), Some(124));
    for path in [
        inner.join("token"),
        other.dir.join("app"),
        other.dir.join("missing"),
    ] {
        assert_eq!(errno(fs::metadata(path)), Some(libc::EIO));
    }
    assert!(is_mounted());
    cluster.start_again(&["metad-1", "metad-2"]);
    wait_within(Duration::from_secs(120), "the mount to return", || {
        fs::metadata(inner.join("token"))
    });
    let listed = wait_for("the other mount to return", || {
        fs::read_dir(leader.dir.join("app/private"))
    });
    assert_eq!(listed.count(), 0);
    shell(cluster.base(), &format!("umount {}", inner.display()));
}

#[test]
fn a_mount_is_unmounted_in_every_state() {
    let Some((cluster, [leader, cut_off, successor])) = start([&[], &[], &[]]) else {
        return;
    };
    // It returns an error if a former leader keeps data that the volume may lack.
    let unmount = |mount: &ClientMachine| {
        let output = cluster.run(&format!("umount {} --timeout 30", mount.dir.display()));
        assert!(!process::is_mounted(&mount.dir), "{output:?}");
    };
    cluster
        .run(&format!(
            "key rotate {} --new-kit ~/new.kit --apply",
            leader.dir.display()
        ))
        .ok();
    wait_for("the mount with the former key to be shut out", || {
        holds(
            !report(&cluster, &cut_off)?.problem.is_empty(),
            "it has no problem",
        )
    });
    unmount(&cut_off);
    fs::copy(
        cluster.base().join("new.kit"),
        cluster.data().join("volume.kit"),
    )
    .unwrap();
    File::create(successor.dir.join("joined")).unwrap();

    // A deposed leader opens the volume again, and has no control socket until that has worked.
    fs::remove_file(cluster.data().join("volume.kit")).unwrap();
    leader.signal(Signal::SIGSTOP);
    File::create(successor.dir.join("leads")).unwrap();
    leader.signal(Signal::SIGCONT);
    wait_for("the former leader to close the volume", || {
        holds(
            !leader.state.join("control.sock").exists(),
            "it takes commands",
        )
    });
    unmount(&leader);
}
