//! One cluster in daily use and through failures: real programs, push and fetch, corruption, crashes, and the
//! loss of the client machine.

mod programs;

use crate::harness::dev_cluster;
use nix::sys::signal::Signal;
use qsfs_jepsen_tests::binary::CommandOutput;
use qsfs_jepsen_tests::crash_consistency::{self, CrashHistory, DirectoryModel};
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::failover::ClientMachine;
use qsfs_jepsen_tests::requirements::has_programs;
use qsfs_jepsen_tests::tree::{TreeOptions, build, compare, files_below};
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{DevCluster, process, wait_for, wait_for_success};
use rand::SeedableRng;
use rand::rngs::StdRng;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const TREE: TreeOptions = TreeOptions {
    files: 250,
    file_bytes_max: 40_000,
    large_bytes: 12 << 20,
};

/// Number of operations after which the mount is killed.
const CRASH_AFTER: usize = 1_500;

#[test]
fn a_volume_lives_through_its_accidents() {
    let programs = ["git", "sqlite3", "setfacl", "getfattr", "chattr"];
    if !has_programs(&programs) {
        return;
    }
    // A sync fails unless all agents report to a new leader before their backends count as down.
    let options = "--datafile-size 4MiB --push-interval 5s --capacity 2GiB --down-after 10s";
    let Some(mut cluster) = dev_cluster(options) else {
        return;
    };
    let tree = cluster.scratch("tree");
    step("real input", || real_input(&cluster, &tree));
    step("real programs", || real_programs(&cluster));
    step("ACLs", || programs::acls(&cluster));
    step("an overlay", || programs::overlay(&cluster));
    step("protected files", || programs::flags(&cluster));
    step("shared copies", || programs::shared_copies(&cluster));
    step("removed directories", || {
        programs::removed_directories(&cluster)
    });
    step("push, evict, fetch", || push_evict_fetch(&cluster, &tree));
    step("listings", || listings(&cluster));
    step("rot", || rot(&cluster, &tree));
    step("the metad leader dies", || leader_dies(&cluster));
    step("an agent dies in a push", || agent_dies(&cluster));
    step("the mount dies", || mount_dies(&cluster));
    step("the client machine is gone", || {
        client_machine_lost(&cluster, &tree)
    });
    step("the end", || cluster.interrupt());
    let left = process::all_naming(cluster.base());
    assert!(left.is_empty(), "still running: {left:?}");
    assert!(!process::is_mounted(cluster.mount()));
}

fn step(what: &str, run: impl FnOnce()) {
    let begun = std::time::Instant::now();
    eprintln!("-- {what}");
    run();
    eprintln!("-- {what}: {:.1?}", begun.elapsed());
}

fn assert_same_tree(expected: &Path, actual: &Path) {
    if let Err(differences) = compare(expected, actual) {
        panic!(
            "{} differs from {}:\n{differences}",
            actual.display(),
            expected.display()
        );
    }
}

fn real_input(cluster: &DevCluster, tree: &Path) {
    build(tree, 1, TREE).unwrap();
    shell(cluster.base(), "cp -a tree/. mnt/tree");
    assert_same_tree(tree, &cluster.mount().join("tree"));
    shell(cluster.base(), "diff -r --no-dereference tree mnt/tree");
}

fn real_programs(cluster: &DevCluster) {
    shell(
        cluster.base(),
        "mkdir repo && cd repo && git init -q && cp -r ../tree/. . && git add -A \
         && git -c user.name=t -c user.email=t@example.org commit -qm first \
         && cd .. && git clone -q repo mnt/clone && cd mnt/clone && git fsck --strict \
         && test -z \"$(git status --porcelain)\"",
    );
    let rows = shell(
        cluster.mount(),
        "sqlite3 data.db 'pragma journal_mode=wal; create table t(n integer primary key, b blob); \
         with recursive s(n) as (select 1 union all select n+1 from s where n<500) insert into t select n, \
         randomblob(2000) from s; \
         update t set b=zeroblob(10) where n%3=0; pragma integrity_check; select count(*), sum(n) from t;'",
    );
    assert!(rows.contains("ok") && rows.contains("500|125250"), "{rows}");
    let sum = |dir: &str| {
        shell(
            cluster.base(),
            &format!("tar -C {dir} --sort=name -cf - . | sha256sum"),
        )
    };
    assert_eq!(sum("tree"), sum("mnt/tree"));
}

fn push_evict_fetch(cluster: &DevCluster, tree: &Path) {
    cluster.sync();
    let volume = cluster.volume().unwrap();
    assert!(
        volume.datafiles > 3 && volume.below_policy == 0,
        "{volume:?}"
    );
    wait_for("an empty backlog", || {
        let volume = cluster.volume()?;
        holds(volume.at_risk_bytes == 0, format!("{volume:?}"))
    });
    cluster.evict();
    let local = data_datafiles(cluster);
    assert!(local.is_empty(), "evict --all left {local:?}");
    assert_same_tree(tree, &cluster.mount().join("tree"));
    shell(&cluster.mount().join("clone"), "git fsck --strict");
    // Data that is not committed is not evicted.
    fs::write(cluster.mount().join("fresh"), b"not pushed yet").unwrap();
    cluster.evict();
    assert_eq!(
        fs::read(cluster.mount().join("fresh")).unwrap(),
        b"not pushed yet"
    );
}

/// Committed data datafiles in the state directory of the mount.
fn data_datafiles(cluster: &DevCluster) -> Vec<PathBuf> {
    let dir = cluster.data().join("mount/data/datafiles");
    let files = files_below(&dir).unwrap();
    files
        .into_iter()
        .filter(|file| file.to_string_lossy().ends_with(".data.pushed"))
        .collect()
}

fn listings(cluster: &DevCluster) {
    let json = |arguments: &[&str]| -> serde_json::Value {
        let output = cluster.qsfs(&[arguments, &["--json"]].concat()).ok().stdout;
        let value: serde_json::Value = serde_json::from_str(&output).unwrap();
        assert_eq!(value["schema_version"], 1, "{arguments:?}");
        value
    };
    assert_eq!(
        json(&["metad", "members"])["members"]
            .as_array()
            .unwrap()
            .len(),
        3
    );
    assert_eq!(
        json(&["backend", "list"])["backends"]
            .as_array()
            .unwrap()
            .len(),
        8
    );
    assert_eq!(
        json(&["location", "list"])["locations"]
            .as_array()
            .unwrap()
            .len(),
        2
    );
    assert_eq!(
        json(&["volume", "list"])["volumes"]
            .as_array()
            .unwrap()
            .len(),
        1
    );
    for listing in [
        &["token", "list"][..],
        &["heal", "status"],
        &["scrub", "status"],
        &["metad", "settings"],
    ] {
        json(listing);
    }
    // A metadata node that stalls for three seconds is a finding until it answers again.
    let status = wait_for("a status without findings", || {
        let status = json(&["status"]);
        holds(status["verdict"] == "ok", &status).map(|()| status)
    });
    assert_eq!(
        status["volumes"][0]["loss_budget"]["locations"], 1,
        "{status}"
    );
    let screen = wait_for("a screen without findings", || {
        let screen = cluster.qsfs(&["status"]).ok().stdout;
        holds(screen.starts_with("ok: nothing to do"), &screen).map(|()| screen)
    });
    assert!(screen.lines().count() <= 40, "more than a screen: {screen}");
    let health = wait_for_success("good health", || cluster.qsfs(&["health"]));
    assert!(health.stdout.starts_with("ok"));
    assert!(
        cluster
            .qsfs(&["explain", "location_down"])
            .ok()
            .stdout
            .contains("What to do")
    );
    cluster
        .qsfs(&["explain", "NO_SUCH_THING"])
        .fails_naming(&["NO_SUCH_THING"]);
    let file = cluster.mount().join("tree/large");
    let info = cluster.qsfs(&["info", file.to_str().unwrap()]).ok().stdout;
    assert!(
        info.contains("committed at 4+4") && info.contains("loc2"),
        "{info}"
    );
    cluster
        .qsfs(&["info", "/etc/hostname"])
        .fails_naming(&["not inside a mounted"]);
    assert!(cluster.dev(&["ps"]).stdout.contains("agent-loc2-2"));
    cluster.qsfs(&["volume", "info", "nothing"]).code_is(10);
    let mount = cluster.mount().to_str().unwrap();
    cluster
        .qsfs(&["mount", "dev", mount, "--state-dir", "/nonexistent/x"])
        .fails_naming(&["mounted"]);
    let tree = cluster.base().join("tree");
    cluster
        .qsfs(&["mount", "dev", tree.to_str().unwrap()])
        .fails_naming(&["not empty"]);
    cluster.qsfs(&["completions", "bash"]).ok();
}

/// Flips bytes in the datafiles of some backends while everything is running.
fn rot(cluster: &DevCluster, tree: &Path) {
    cluster.sync();
    cluster.evict();
    let before = cluster.status().unwrap().rot;
    let backends = cluster.backend_dirs();
    assert_eq!(backends.len(), 8, "{backends:?}");
    // Two of eight backends, so at most two of the four shards that a stripe may lose.
    let flipped: usize = backends
        .iter()
        .step_by(5)
        .map(|(_, dir)| flip_all(dir))
        .sum();
    assert!(flipped > 0, "nothing to flip in {backends:?}");
    assert_same_tree(tree, &cluster.mount().join("tree"));
    cluster.qsfs(&["scrub", "start"]).ok();
    let status = wait_for("rot to be found and repaired", || {
        let status = cluster.status()?;
        let found = status.rot.found_by_read + status.rot.found_by_scrub;
        let mut backends = status.backends.iter();
        let fine = status.rot.found_by_scrub > before.found_by_scrub
            && status.rot.repaired >= found
            && backends.all(|backend| backend.last_scrub.is_some());
        if fine {
            Ok(status)
        } else {
            Err(format!("{:?}", status.rot))
        }
    });
    eprintln!("   flipped {flipped} bytes: {:?}", status.rot);
    cluster.wait_healed(Duration::from_secs(90));
    cluster.evict();
    assert_same_tree(tree, &cluster.mount().join("tree"));
}

fn flip_all(dir: &Path) -> usize {
    let mut flipped = 0;
    for file in files_below(dir).unwrap() {
        let file = match File::options().read(true).write(true).open(&file) {
            // Agents remove the copies of the tail some time after the sync.
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            opened => opened.unwrap(),
        };
        let length = file.metadata().unwrap().len();
        // Small files are configuration, which other tests damage.
        if length < 100_000 {
            continue;
        }
        for at in (50_000..length).step_by(400_000) {
            let mut byte = [0];
            file.read_exact_at(&mut byte, at).unwrap();
            file.write_all_at(&[byte[0] ^ 0x10], at).unwrap();
            flipped += 1;
        }
    }
    flipped
}

/// Writes and syncs files while `act` runs, and returns them with their contents.
fn write_meanwhile(dir: PathBuf, act: impl FnOnce()) -> Vec<(PathBuf, Vec<u8>)> {
    fs::create_dir_all(&dir).unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let writer = std::thread::spawn({
        let stop = Arc::clone(&stop);
        move || {
            let mut written = Vec::new();
            while written.is_empty() || !stop.load(Ordering::Relaxed) && written.len() < 400 {
                let path = dir.join(format!("w{}", written.len()));
                let bytes: Vec<u8> = (0..150_000_u32)
                    .flat_map(|at| {
                        (at.wrapping_mul(2_654_435_761) ^ u32::try_from(written.len()).unwrap())
                            .to_le_bytes()
                    })
                    .collect();
                fs::write(&path, &bytes).unwrap();
                File::open(&path).unwrap().sync_all().unwrap();
                written.push((path, bytes));
            }
            written
        }
    });
    act();
    stop.store(true, Ordering::Relaxed);
    writer.join().unwrap()
}

fn assert_contents(written: &[(PathBuf, Vec<u8>)]) {
    assert!(!written.is_empty());
    for (path, bytes) in written {
        assert!(
            fs::read(path).unwrap() == *bytes,
            "{} differs",
            path.display()
        );
    }
}

fn leader_dies(cluster: &DevCluster) {
    let leader = cluster.status().unwrap().quorum.leader;
    let written = write_meanwhile(cluster.mount().join("leader"), || {
        cluster.kill(&[&leader]);
        cluster.sync();
    });
    let status = cluster.status().unwrap();
    assert_ne!(status.quorum.leader, leader);
    cluster.wait_finding("METAD_DOWN");
    assert_eq!(cluster.qsfs(&["health"]).code, 1);
    cluster.start_again(&[&leader]);
    cluster.wait_healed(Duration::from_secs(90));
    cluster.sync_in_full();
    cluster.evict();
    assert_contents(&written);
}

fn agent_dies(cluster: &DevCluster) {
    let written = write_meanwhile(cluster.mount().join("agent"), || {
        cluster.kill(&["agent-loc1-2"]);
        cluster.sync_degraded();
    });
    cluster.start_again(&["agent-loc1-2"]);
    cluster.wait_healed(Duration::from_secs(90));
    cluster.sync_in_full();
    cluster.evict();
    assert_contents(&written);
}

fn mount_dies(cluster: &DevCluster) {
    let dir = cluster.mount().join("crash");
    fs::create_dir(&dir).unwrap();
    // The directory itself is not part of the history.
    File::open(&dir).unwrap().sync_all().unwrap();
    let mut rng = StdRng::seed_from_u64(7);
    let mut history = CrashHistory::default();
    let mut model = DirectoryModel::default();
    let pid = cluster.pid("mount").unwrap();
    let (enough, now) = std::sync::mpsc::channel();
    // Kill the mount during the workload, so that an operation is always in progress.
    let killer = std::thread::spawn(move || {
        now.recv().unwrap();
        process::signal(pid, Signal::SIGKILL);
    });
    for number in 0.. {
        if number == CRASH_AFTER {
            enough.send(()).unwrap();
        }
        let operation = model.propose(&mut rng);
        model.apply(&operation);
        history.operations.push(operation.clone());
        if operation.perform(&dir).is_err() {
            break;
        }
        if number % 40 == 39 {
            let begun = history.operations.len();
            match File::open(&dir).and_then(|dir| dir.sync_all()) {
                Ok(()) => history.synced = begun,
                Err(_) => break,
            }
        }
    }
    killer.join().unwrap();
    process::wait_until_ended(pid);
    cluster.start_again(&["mount"]);
    let observed = DirectoryModel::read(&dir).unwrap();
    match crash_consistency::check(&history, &observed) {
        Ok(length) => eprintln!(
            "   {length} of {} operations are there, {} were synced",
            history.operations.len(),
            history.synced
        ),
        Err(complaint) => panic!("{complaint}"),
    }
    assert!(history.synced > 0, "nothing was synced before the kill");
    cluster.sync();
}

fn client_machine_lost(cluster: &DevCluster, tree: &Path) {
    cluster.sync();
    fs::write(cluster.mount().join("never-pushed"), b"in the tail").unwrap();
    let picture = programs::picture(cluster.mount());
    // A follower shows only what the tail has.
    let follower = ClientMachine::mount(cluster, 1, &["-o", "ro"]);
    wait_for("the tail", || {
        let seen = fs::read(follower.dir.join("never-pushed")).unwrap_or_default();
        holds(seen == b"in the tail", "it is behind")
    });
    on(cluster, &["umount"], &follower.dir).ok();
    let state = cluster.data().join("mount/data");
    let old = cluster.scratch("old-machine");
    cluster.kill(&["mount"]);
    process::unmount_lazily(cluster.mount());
    // The old machine returns later with this state directory.
    fs::rename(&state, old.join("data")).unwrap();
    let elsewhere = cluster.scratch("elsewhere");
    let kit = cluster.data().join("volume.kit");
    let kit = kit.to_str().unwrap();
    let new_state = cluster.base().join("new-state");
    let mount_new: &[&str] = &[
        "mount",
        "dev",
        elsewhere.to_str().unwrap(),
        "--kit",
        kit,
        "--state-dir",
        new_state.to_str().unwrap(),
        "--takeover",
    ];
    let bare = cluster.binary().with_cluster("").run(mount_new);
    bare.ok();
    assert_same_tree(tree, &elsewhere.join("tree"));
    assert_eq!(programs::picture(&elsewhere), picture);
    assert!(elsewhere.join("never-pushed").exists());
    fs::write(elsewhere.join("new-writer"), b"writes on").unwrap();
    on(cluster, &["sync"], &elsewhere).ok();
    // The old writer is refused, because the volume is held or because it was fenced. Its data is never merged
    // silently.
    let old_state = old.join("data");
    let refused = cluster.qsfs(&[
        "mount",
        "dev",
        cluster.mount().to_str().unwrap(),
        "--state-dir",
        old_state.to_str().unwrap(),
    ]);
    refused.code_is(11);
    let space = shell(cluster.base(), "df elsewhere | tail -1");
    assert!(space.contains("qsfs"), "{space}");
    on(cluster, &["umount"], &elsewhere).ok();
    assert!(!process::is_mounted(&elsewhere));
    // `umount` returns just before the process exits, and the next step expects that nothing is left running.
    for (pid, _) in process::all_naming(&new_state) {
        process::wait_until_ended(pid);
    }
}

fn on(cluster: &DevCluster, verb: &[&str], dir: &Path) -> CommandOutput {
    cluster.qsfs(&[verb, &[dir.to_str().unwrap()]].concat())
}
