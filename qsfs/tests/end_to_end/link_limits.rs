//! The limits of a mount's link. An upload limit also stands in for a slow link here.

use crate::harness::patient_cluster;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::tree::files_below;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::wait_for;
use rand::distr::{Alphanumeric, SampleString};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

const MIB: u64 = 1 << 20;

/// `cp` of more than the cache holds ended with ENOSPC on a slow link, although the push went on.
#[test]
fn a_writer_that_is_faster_than_its_link_slows_down_and_stays_within_its_limits() {
    let Some(mut cluster) = patient_cluster("--no-push") else {
        return;
    };
    let kit = cluster.base().join("slow.kit");
    let mount = cluster.scratch("slow");
    let state = cluster.base().join("slow-state");
    let [kit, dir, state] = [&kit, &mount, &state].map(|path| path.to_str().unwrap());
    let run = |line: &str| cluster.qsfs(&line.split(' ').collect::<Vec<_>>());
    let ask = |line: &str| serde_json::from_str::<Value>(&run(line).ok().stdout).unwrap();
    run(&format!("volume create slow --policy 4+4 --kit {kit}")).ok();
    let options =
        "--cache-limit 12MiB --max-at-risk 8MiB -o upload_limit=00:00=4MB,12:00=3MB,nodev";
    run(&format!(
        "mount slow {dir} --kit {kit} --state-dir {state} {options}"
    ))
    .ok();

    let mut contents = vec![0; 20 << 20];
    StdRng::seed_from_u64(1).fill_bytes(&mut contents);
    let mut was_slowed = false;
    let mut showed_time_left = false;
    thread::scope(|scope| {
        let writer = scope.spawn(|| fs::write(mount.join("film"), &contents));
        while !writer.is_finished() {
            let cache = &ask(&format!("cache status {dir} --json"))["cache"];
            let at_risk = cache["uncommitted_bytes"].as_u64().unwrap();
            assert!(at_risk <= 8 * MIB, "{cache}");
            was_slowed |= cache["backlog"]["writers_slowed"] == true;
            showed_time_left |= cache["backlog"]["eta_s"].as_u64() > Some(0);
            thread::sleep(Duration::from_millis(200));
        }
        writer.join().unwrap().unwrap();
    });
    assert!(was_slowed && showed_time_left);

    eprintln!("-- limits change while the mount runs, and a timeout holds although bytes move");
    run(&format!(
        "limit {dir} --upload-limit 100kB --max-at-risk off"
    ))
    .ok();
    fs::write(mount.join("more"), &contents[..2 << 20]).unwrap();
    let late = run(&format!("sync {dir} --timeout 2"));
    assert_eq!(late.code, 1, "{}", late.stderr);
    let findings = format!("{:?}", cluster.status().unwrap().findings);
    assert!(!findings.contains("PUSH_BLOCKED"), "{findings}");
    run(&format!(
        "mount slow {dir} -o remount,upload_limit=off,download_limit=50MB"
    ))
    .ok();
    assert_eq!(
        ask(&format!("info {dir}/film --json"))["file"]["mount"]["limits"],
        json!({"upload": "off", "download": "50MB/s", "max_at_risk": "off", "compaction": "off"})
    );
    run(&format!("sync {dir}")).ok();
    run(&format!("cache evict {dir} --all")).ok();
    assert!(fs::read(mount.join("film")).unwrap() == contents);
    run(&format!("umount {dir}")).ok();
    cluster.interrupt();
}

/// `sync` and `umount` waited for the whole upload of a checkpoint.
#[test]
fn umount_leaves_a_slow_checkpoint_to_the_next_mount() {
    let Some(mut cluster) = patient_cluster("--no-push") else {
        return;
    };
    let kit = cluster.base().join("links.kit");
    let mount = cluster.scratch("links");
    let state = cluster.base().join("links-state");
    let [kit, dir, state] = [&kit, &mount, &state].map(|path| path.to_str().unwrap());
    let run = |line: String| cluster.qsfs(&line.split(' ').collect::<Vec<_>>()).ok();
    run(format!("volume create links --policy 4+4 --kit {kit}"));
    let mount_line = format!("mount links {dir} --kit {kit} --state-dir {state} --tail-rate off");
    run(mount_line.clone());
    let mut random = StdRng::seed_from_u64(2);
    let mut link = |number: u64| {
        let target = Alphanumeric.sample_string(&mut random, 4_000);
        symlink(target, mount.join(number.to_string())).unwrap();
    };
    // Just below the 32 MiB of journals from which a checkpoint is taken, and then above.
    (0..8_000).for_each(&mut link);
    run(format!("sync {dir}"));
    // At this rate, the checkpoint takes more than four minutes.
    run(format!("limit {dir} --upload-limit 200kB"));
    (8_000..8_400).for_each(&mut link);
    run(format!("sync {dir}"));
    let large_files = |ending: &str| {
        let find = format!("find datafiles -name '*.{ending}' -size +32M 2>/dev/null || true");
        shell(Path::new(state), &find)
    };
    wait_for("the checkpoint", || {
        holds(!large_files("part").is_empty(), "none")
    });
    link(8_400);
    run(format!("sync {dir}"));
    run(format!("umount {dir}"));
    let local = files_below(&Path::new(state).join("datafiles")).unwrap();
    let is_unpushed = |file: &PathBuf| {
        file.extension()
            .is_some_and(|end| end == "sealed" || end == "open")
    };
    assert!(!local.iter().any(is_unpushed), "{local:?}");
    assert_eq!(large_files("pushed"), "");

    run(mount_line);
    run(format!("limit {dir} --upload-limit off"));
    wait_for("its commit", || {
        holds(!large_files("pushed").is_empty(), "none")
    });
    run(format!("umount {dir}"));
    run(format!(
        "mount links {dir} --kit {kit} --state-dir {state}-new"
    ));
    assert_eq!(std::fs::read_dir(&mount).unwrap().count(), 8_401);
    run(format!("umount {dir}"));
    cluster.interrupt();
}
