//! Clusters that have become full, and volumes that have very many files.

use crate::harness::{dev_cluster, patient_cluster, patient_three_locations};
use qsfs_fs::namespace::Namespace;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::failover::ClientMachine;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{DevCluster, wait_for};
use qsfs_proto::status::{BackendStatus, Status};
use qsfs_volume::store::layout::StateDir;
use rustix::fs::XattrFlags;
use std::fs::{self, File};
use std::io::Write as _;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

fn at<'a>(status: &'a Status, location: &'a str) -> impl Iterator<Item = &'a BackendStatus> {
    status
        .backends
        .iter()
        .filter(move |backend| backend.location == location)
}

fn shards_at(status: &Status, location: &str) -> u64 {
    at(status, location).map(|backend| backend.shards).sum()
}

/// The shards of a lost location were rebuilt on the other disks until these were full, and then every write failed.
#[test]
fn repairs_give_their_space_back_to_writes_during_an_outage() {
    let Some(cluster) = dev_cluster(
        "--locations 3 --backends 2 --policy 4+2 --capacity 32MiB --datafile-size 2MiB --down-after 8s \
         --lost-after 10s --tombstone-grace 1s",
    ) else {
        return;
    };
    cluster.stop_snapshot_schedule();
    shell(
        cluster.base(),
        "head -c 80M /dev/urandom > old && cp old mnt/",
    );
    cluster.sync_in_full();
    let shards = shards_at(&cluster.status().unwrap(), "loc3");
    cluster.kill(&["agent-loc3-1", "agent-loc3-2"]);
    let repaired = cluster
        .binary()
        .wait_status("the repairs to stop at the reserve", |status| {
            let mut up = at(status, "loc1").chain(at(status, "loc2"));
            up.all(|backend| backend.free_bytes < 6 << 20) && status.resilver.running == 0
        });
    assert!(shards_at(&repaired, "loc3") < shards * 3 / 4);

    // The four backends have room for 28 MiB of new data, but for only 9 beside the repairs.
    shell(cluster.base(), "head -c 2M /dev/urandom > new");
    for number in 0..10 {
        // The reserve is so small here that a writer can use it up before the repairs have given space back.
        wait_for("room for a write", || {
            let copy = cluster.mount().join(format!("new{number}"));
            fs::copy(cluster.base().join("new"), copy)
                .map_err(|error| format!("{error}; {:?}", cluster.status()))
        });
        cluster.sync_degraded();
    }
    assert!(shards_at(&cluster.status().unwrap(), "loc3") > shards_at(&repaired, "loc3"));
    cluster.evict();
    shell(cluster.base(), "cmp old mnt/old");

    cluster.start_again(&["agent-loc3-1", "agent-loc3-2"]);
    cluster
        .binary()
        .wait_status("the policy to hold again", |status| {
            status.volumes[0].below_policy == 0 && status.resilver.pending_shards == 0
        });
    cluster
        .run("fsck dev --kit ~/dev/volume.kit --read-data")
        .ok();
}

#[test]
fn a_cluster_that_is_nine_tenths_full_keeps_writing_during_an_outage() {
    let Some(cluster) = dev_cluster(
        "--locations 3 --backends 2 --policy 4+2 --capacity 32MiB --datafile-size 512KiB --down-after 8s \
         --lost-after 10s",
    ) else {
        return;
    };
    for _ in 0..6 {
        // The last report of the agents may still count the tail of the previous write.
        qsfs_jepsen_tests::wait_for("room", || {
            let free = shell(cluster.base(), "df --output=avail -B 1M mnt | tail -1");
            qsfs_jepsen_tests::wait::holds(free.trim().parse::<u64>().unwrap() > 21, free)
        });
        // Small writes would make journals whose reserve takes a third of the last tenth of these tiny backends.
        shell(
            cluster.base(),
            "dd if=/dev/urandom bs=1M count=19 iflag=fullblock >> mnt/old",
        );
        cluster.sync_in_full();
    }
    let full = cluster.binary().wait_status("the usage", |status| {
        status
            .backends
            .iter()
            .all(|backend| backend.used_bytes * 100 > backend.capacity_bytes * 89)
    });
    cluster.kill(&["agent-loc3-1", "agent-loc3-2"]);
    cluster
        .binary()
        .wait_status("the repairs to wait", |status| {
            at(status, "loc3").all(|backend| backend.state == "lost")
                && status.resilver.waiting_for.is_some()
        });
    for number in 0..8 {
        shell(
            cluster.base(),
            &format!("head -c 256K /dev/urandom > mnt/new{number}"),
        );
        cluster.sync_degraded();
    }
    assert_eq!(
        shards_at(&cluster.status().unwrap(), "loc3"),
        shards_at(&full, "loc3")
    );
}

/// The steps of `docs/guide/carrying-disks.md`, for an agent that gets its new address when it is started.
#[test]
fn a_machine_is_carried_to_another_address() {
    let Some(mut cluster) = patient_three_locations() else {
        return;
    };
    cluster.change_files();
    let agent = cluster.agents[1].clone();
    cluster.run("heal away par 3d").ok();
    cluster.kill(&agent);
    cluster.shell("echo meanwhile | tee expected/new > mnt/new");
    cluster.run("sync ~/mnt --allow-degraded").ok();
    let address = cluster.agent_address(1).replace(":2", ":3");
    cluster.spawn(
        &agent,
        &format!("agent serve --data ~/{agent}/data --listen {address} --advertise {address}"),
    );
    cluster.wait_until_healed();
    cluster.run("heal back par").ok();
    cluster.run("fsck files --read-data").ok();
    cluster.check_files();
}

#[test]
fn nothing_is_rebuilt_during_an_announced_absence() {
    let Some(cluster) =
        dev_cluster("--locations 3 --backends 2 --policy 4+2 --down-after 8s --lost-after 9s")
    else {
        return;
    };
    shell(cluster.base(), "head -c 1M /dev/urandom > mnt/file");
    cluster.sync_in_full();
    cluster
        .run("heal away nowhere 1h")
        .fails_naming(&["nowhere", "backend list"]);
    cluster
        .run("heal away loc3 100d")
        .fails_naming(&["90 days"]);
    let announced = cluster.run("heal away loc3 3d").ok().stdout;
    assert!(announced.contains("loc3 may be away until"), "{announced}");
    // A node of another location shows when the time for a rebuild has come.
    cluster.kill(&["loc3"]);
    cluster
        .binary()
        .wait_status("the location to be down", |status| {
            at(status, "loc3").all(|backend| backend.state == "down")
        });
    cluster.kill(&["agent-loc1-1"]);
    let status = cluster
        .binary()
        .wait_status("the other node to be lost", |status| {
            at(status, "loc1").any(|backend| backend.state == "lost")
        });
    assert!(at(&status, "loc3").all(|backend| backend.state == "down"));
    let mut findings = status.findings.iter();
    assert!(
        findings.any(|finding| finding.text.contains("absence is announced")),
        "{status:?}"
    );
    assert!(cluster.run("heal status").ok().stdout.contains(&announced));

    cluster.start_again(&["agent-loc1-1"]);
    cluster.run("heal back loc3").ok();
    cluster
        .binary()
        .wait_status("the rebuild", |status| shards_at(status, "loc3") == 0);
}

#[test]
fn the_status_warns_weeks_before_the_backends_are_full() {
    let Some(cluster) =
        patient_cluster("--locations 3 --backends 1 --policy 2+1 --capacity 100MiB")
    else {
        return;
    };
    shell(cluster.base(), "head -c 40M /dev/urandom > mnt/file");
    cluster.sync_in_full();
    assert_eq!(cluster.status().unwrap().full_in_s, None);
    // The cluster was empty five days ago, so the other four fifths last for 20 days.
    let time_ms = qsfs_proto::clock::now_ms() - 5 * 24 * 3_600_000;
    let nodes = ["metad-1", "metad-2", "metad-3"];
    cluster.kill(&nodes);
    for node in nodes {
        let history = serde_json::json!([{ "time_ms": time_ms, "stored_bytes": 0 }]);
        let path = cluster.data().join(node).join("data/usage-history");
        fs::write(path, history.to_string()).unwrap();
    }
    cluster.start_again(&nodes);
    cluster.wait_finding("SPACE_RUNS_OUT");
    let shown = cluster.run("status").stdout;
    assert!(shown.contains("space: full in 19 days"), "{shown}");
}

/// Appends this many lines to each of two logs in turn, in the mount and beside it.
fn write_logs(cluster: &DevCluster, lines: u32) {
    let open = |path: PathBuf| {
        File::options()
            .create(true)
            .append(true)
            .open(path)
            .unwrap()
    };
    let dirs = [cluster.mount(), cluster.base()];
    let mut logs = dirs.map(|dir| ["a", "b"].map(|name| open(dir.join(name))));
    for line in 0..lines {
        for (number, log) in logs.iter_mut().flatten().enumerate() {
            log.write_all(format!("line {line} of log {}\n", number % 2).as_bytes())
                .unwrap();
        }
    }
}

/// Returns the number of extents in the state directory of a mount that has ended.
fn extents(state: &Path) -> usize {
    let mut extents = 0;
    let namespace = Namespace::open(&StateDir::new(state).names()).unwrap();
    let mut count = |_, _: &_| {
        extents += 1;
        ControlFlow::Continue(())
    };
    namespace.references(&mut count).unwrap();
    extents
}

fn copied_bytes(cluster: &DevCluster) -> u64 {
    let space: serde_json::Value =
        serde_json::from_str(&cluster.run("gc dev --json").ok().stdout).unwrap();
    space["space"]["copied_bytes"].as_u64().unwrap()
}

/// Each line of two logs that were written in turns stayed a row of the namespace for ever.
#[test]
fn the_lines_of_logs_are_joined_unless_compaction_is_paused() {
    let Some(cluster) = patient_cluster("--datafile-size 1MiB") else {
        return;
    };
    cluster.stop_snapshot_schedule();
    let follower = ClientMachine::mount(&cluster, 1, &["-o", "ro"]);
    let paused = cluster
        .run("limit ~/mnt --compaction-limit pause")
        .ok()
        .stdout;
    assert!(paused.contains("compaction limit: pause"), "{paused}");
    write_logs(&cluster, 1_000);
    cluster.run("snapshot create ~/mnt half").ok();
    shell(cluster.base(), "cp a half");
    write_logs(&cluster, 1_000);
    cluster.sync();
    // Unused datafiles are released during a pause, which shows that compaction has had its turn.
    shell(cluster.base(), "head -c 2M /dev/urandom > mnt/unused");
    cluster.sync();
    fs::remove_file(cluster.mount().join("unused")).unwrap();
    wait_for("the release", || {
        cluster.sync();
        holds(cluster.volume()?.bytes < 1 << 20, "still stored")
    });
    assert_eq!(copied_bytes(&cluster), 0);

    cluster.evict();
    cluster.run("limit ~/mnt --compaction-limit 1MB").ok();
    wait_for("the copies", || holds(copied_bytes(&cluster) > 0, "none"));
    shell(cluster.base(), "cp a mnt/marker");
    wait_for("the follower", || fs::metadata(follower.dir.join("marker")));
    for dir in ["mnt", "client-1"] {
        cluster.run(&format!("cache evict --all ~/{dir}")).ok();
        shell(
            cluster.base(),
            &format!("cmp a {dir}/a && cmp b {dir}/b && cmp half {dir}/.snapshots/half/a"),
        );
    }
    cluster
        .run("fsck dev --kit ~/dev/volume.kit --read-data")
        .ok();
    cluster.on_mount(&["umount"], &[]).ok();
    let state = cluster.data().join("mount/data");
    wait_for("the mount to end", || {
        holds(cluster.pid("mount").is_none(), "running")
    });
    // Each log has one extent before the snapshot and one after it, and the marker has one or two.
    assert!(extents(&state) <= 6, "{}", extents(&state));
}

/// A standby fetched each checkpoint before it showed a later change or took over, although it had all that is in it.
#[test]
fn a_standby_takes_over_while_it_fetches_a_checkpoint() {
    let Some(cluster) = patient_cluster("--push-interval 15m --tombstone-grace 1h") else {
        return;
    };
    cluster.on_mount(&["umount"], &[]).ok();
    let [writer, standby] =
        [1, 2].map(|number| ClientMachine::mount(&cluster, number, &["--standby"]));
    let add_files = |numbers: std::ops::Range<u32>| {
        for number in numbers {
            let path = writer.dir.join(number.to_string());
            fs::write(&path, "").unwrap();
            let value: Vec<u8> = rand::random_iter().take(60_000).collect();
            rustix::fs::setxattr(&path, "user.a", &value, XattrFlags::empty()).unwrap();
        }
        cluster.run("sync ~/client-1").ok();
    };
    let large_files = |client: &ClientMachine, ending: &str| {
        let find = format!("find datafiles -name '*.meta.{ending}' -size +30M 2>/dev/null || true");
        shell(&client.state, &find)
    };
    // The journals stay just below the size at which a checkpoint is due.
    add_files(0..550);
    wait_for("the standby to have all journals", || {
        let list = |client: &ClientMachine| shell(&client.state, "echo datafiles/*.meta.pushed");
        holds(list(&standby) == list(&writer), list(&standby))
    });
    // At this rate, the checkpoint takes more than four minutes.
    cluster.run("limit ~/client-2 --download-limit 1Mbit").ok();
    add_files(550..565);
    wait_for("the checkpoint", || {
        holds(!large_files(&writer, "pushed").is_empty(), "none")
    });
    fs::write(writer.dir.join("last"), "last").unwrap();
    wait_for("the standby to follow", || {
        fs::read(standby.dir.join("last"))
    });
    drop(writer);
    wait_for("the takeover", || holds(standby.is_writable(), "read-only"));
    assert_eq!(large_files(&standby, "pushed"), "");

    cluster.run("limit ~/client-2 --download-limit off").ok();
    wait_for("the checkpoint to arrive", || {
        holds(!large_files(&standby, "pushed").is_empty(), "none")
    });
    let checked = cluster.run("fsck dev --kit ~/dev/volume.kit").ok();
    assert!(!checked.stderr.contains("missing"), "{}", checked.stderr);
}
