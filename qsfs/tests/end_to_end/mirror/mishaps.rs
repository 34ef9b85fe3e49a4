//! What happens to the target of a mirror over the years, and slips of its owner.

use super::{Background, KIT, SMALL, assert_extracts, json_of, mirror, state_numbers, wait_report};
use crate::filled_cluster::assert_has;
use crate::harness::{PROGRAM, patient_cluster};
use crate::idle_disks::set_agents;
use qsfs_jepsen_tests::DevCluster;
use qsfs_jepsen_tests::binary::{COMMAND_DEADLINE, run_within};
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::requirements::is_root_to;
use qsfs_jepsen_tests::wait::{holds, wait_for};
use std::path::PathBuf;
use std::process::Command;

/// Unmounts a disk when the test ends.
pub(super) struct MountedDisk(pub(super) PathBuf);

impl Drop for MountedDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

/// Replaces the only file of the volume, and waits until the former contents are released.
fn rewrite(cluster: &DevCluster) {
    shell(cluster.base(), "head -c 6M /dev/urandom > mnt/file");
    wait_for("the release of the former contents", || {
        cluster.sync_in_full();
        let bytes = cluster.volume()?.bytes;
        holds(bytes < 7 << 20, bytes)
    });
}

/// Gives the states the names and times that they would have after so many days.
fn age_states(cluster: &DevCluster, days: u32) {
    let script = format!(
        r#"cd usb/qsfs-*/states; then=@$(date -d "{days} days ago" +%s)
           for name in 0* spare-*; do
             older=$(echo $name | sed "s/-[0-9T]*Z-/-$(date -ud "$then" +%Y%m%dT%H%M%SZ)-/")
             mv $name $older; touch -d "$then" $older
           done"#
    );
    shell(cluster.base(), &script);
}

/// A full disk must become free again, a check without `--keep` must keep the history, an object with the bytes of
/// another must fail a check, and the loss of all states must be reported.
#[test]
fn a_full_disk_swapped_objects_and_a_wiped_target_are_repaired_or_reported() {
    if !is_root_to("mount a small disk") {
        return;
    }
    let options = format!("{SMALL} --datafile-size 1MiB --tombstone-grace 1s");
    let Some(cluster) = patient_cluster(&options) else {
        return;
    };
    let run = |line: &str| shell(cluster.base(), line);
    let from = format!("{KIT} --from ~/usb");
    cluster.stop_snapshot_schedule();
    run("mkdir usb; mount -t tmpfs -o size=16M usb usb");
    let _disk = MountedDisk(cluster.base().join("usb"));
    for slip in [
        "s3:bucket",
        "~/usb --keep 6M",
        "~/usb --credentials file",
        "~/usb --follow --accept-shrink",
    ] {
        cluster.run(&format!("mirror dev {slip}")).code_is(2);
    }

    for _ in 0..2 {
        rewrite(&cluster);
        mirror(&cluster, "~/usb --keep 90d");
    }
    age_states(&cluster, 60);
    assert_eq!(mirror(&cluster, "~/usb --check=all")["states"], 2);

    rewrite(&cluster);
    cluster
        .run("mirror dev ~/usb")
        .fails_naming(&["is full", "--keep"]);
    let freed = mirror(&cluster, "~/usb --keep 7d");
    assert_eq!(
        (&freed["expired_states"], &freed["state"]),
        (&1.into(), &3.into())
    );
    assert_extracts(&cluster, &from, "mnt");

    // These two datafiles of the present have the same size.
    let by_id = "find usb -name 'data-*' -size +1000k -printf '%f %p\\n' | sort | cut -d ' ' -f 2";
    run(&format!("cp $({by_id} | tail -n 3 | head -n 2)"));
    assert_eq!(mirror(&cluster, "~/usb --check=all")["repaired_objects"], 1);
    assert_extracts(&cluster, &from, "mnt");

    // A file that was saved just before the command is in the copy.
    run("echo saved > mnt/letter");
    mirror(&cluster, "~/usb");
    assert_extracts(&cluster, &from, "mnt");

    run("rm usb/qsfs-*/states/*");
    let anew = cluster.run("mirror dev ~/usb --json");
    assert_eq!(json_of(&anew, "mirror")["state"], 1);
    anew.code_is(3);
    assert_has(&cluster.run("status").stdout, &["MIRROR_DAMAGED"]);
    mirror(&cluster, "~/usb --create");
    assert_eq!(cluster.volume().unwrap().mirrors[0].emptied_ms, 0);
    assert_extracts(&cluster, &from, "mnt");
}

/// Each of these guards came too late, or never.
#[test]
fn a_check_reads_the_disk_and_the_guards_work_in_time() {
    if !is_root_to("mount a small disk") {
        return;
    }
    let options = format!("{SMALL} --datafile-size 1MiB --tombstone-grace 1s");
    let Some(cluster) = patient_cluster(&options) else {
        return;
    };
    let run = |line: &str| shell(cluster.base(), line);
    cluster.stop_snapshot_schedule();
    rewrite(&cluster);

    cluster
        .run("volume create other --policy 2+1 --kit ~/other.kit")
        .ok();
    run("mkdir other");
    cluster.run("mount other ~/other").ok();
    let backend = cluster.backend_dirs().remove(0).1;
    run(&format!(
        "mkdir bound && mount --bind {}/pieces bound",
        backend.display()
    ));
    for inside in [
        cluster.base().join("other"),
        backend,
        cluster.base().join("bound"),
        cluster.data().join("metad-1/data"),
    ] {
        cluster
            .run(&format!("mirror dev {}/copy", inside.display()))
            .code_is(2)
            .fails_naming(&["no copy outside the cluster"]);
    }
    // A container sees nothing of the backend but the directory that it was given.
    let hidden = cluster.backend_dirs().remove(0).1;
    let mut contained = Command::new("unshare");
    contained
        .current_dir(cluster.base())
        .env("HOME", cluster.scratch("home"))
        .args(["--mount", "sh", "-ec"])
        .arg(format!(
            "mount -t tmpfs hidden {}; {PROGRAM} --cluster dev/cluster.toml mirror dev bound/copy",
            hidden.display()
        ));
    run_within(&mut contained, COMMAND_DEADLINE)
        .code_is(2)
        .fails_naming(&["no copy outside the cluster"]);
    cluster.run("umount ~/other").ok();
    run("umount bound");

    // The disk stores wrong bytes, while the page cache has the right ones.
    run(
        "truncate -s 32M usb.img; mkfs.ext4 -q -m 0 -b 4096 usb.img; mkdir usb; mount -o loop usb.img usb",
    );
    let _disk = MountedDisk(cluster.base().join("usb"));
    mirror(&cluster, "~/usb");
    run(
        r#"object=$(find usb -name 'data-*' -size +1000k -print -quit); cat $object > /dev/null
           block=$(filefrag -e $object | awk '$1 == "0:" { print $4 + 0 }')
           dd if=/dev/zero of=usb.img bs=4096 seek=$block count=1 conv=notrunc status=none"#,
    );
    assert_eq!(mirror(&cluster, "~/usb --check=all")["repaired_objects"], 1);

    run("rm mnt/file");
    wait_for("the volume to shrink", || {
        cluster.sync_in_full();
        let bytes = cluster.volume()?.bytes;
        holds(bytes < 1 << 20, bytes)
    });
    mirror(&cluster, "~/usb");
    cluster.wait_finding("MIRROR_SHRUNK");

    // Other files fill the disk to its last block.
    run(
        "head -c 2M /dev/urandom > mnt/new; ! cat /dev/zero > usb/films; sync -f usb; ! cat /dev/zero >> usb/films",
    );
    cluster.run("mirror dev ~/usb").fails_naming(&["is full"]);
    wait_for("the space to return", || {
        let copied = cluster.run("mirror dev ~/usb --keep 0 --accept-shrink");
        holds(copied.code == 0, copied.stderr)
    });
    assert_extracts(&cluster, &format!("{KIT} --from ~/usb"), "mnt");
}

/// The loss of states went unnoticed as long as one was left.
#[test]
fn states_that_were_deleted_by_hand_are_reported_and_expired_ones_are_not() {
    let Some(cluster) = patient_cluster(SMALL) else {
        return;
    };
    let run = |line: &str| shell(cluster.base(), line);
    cluster.stop_snapshot_schedule();
    let add_states = |count| {
        for _ in 0..count {
            run("echo more >> mnt/letter");
            mirror(&cluster, "~/usb");
        }
    };
    // Under its second name, the cluster hears nothing of what a pruning has deleted.
    add_states(3);
    run("mv usb other");
    wait_for("the expiry", || {
        let pruned = mirror(&cluster, "~/other --keep 0");
        holds(pruned["states"] == 1, pruned)
    });
    run("mv other usb; cp -a usb drawer");
    add_states(4);
    // Another disk takes its turn at the same mount point.
    run("mv usb full; mv drawer usb");
    mirror(&cluster, "~/usb");
    run("rm -r usb; mv full usb");
    mirror(&cluster, "~/usb");

    // The run that reported a loss deleted the data of that state, and a run at another path did so without a word.
    run("mv usb other; mkdir bin; mv other/*/states/*00000005-2* bin
         find other -type f -not -path '*/states/*' > before");
    cluster.run("mirror dev ~/other --forget").ok();
    for _ in 0..2 {
        cluster.run("mirror dev ~/other --check").code_is(3);
    }
    run("xargs ls < before; mv bin/* other/*/states/; mv other usb");
    cluster.run("mirror dev ~/other --forget").ok();

    // A state in the middle, the oldest one, and the newest one, whose number was given to the next state.
    for number in [5, 3, 7] {
        run(&format!("rm usb/*/states/*0000000{number}-2*"));
        cluster
            .run("mirror dev ~/usb --check")
            .code_is(3)
            .fails_naming(&["that no copier has deleted"]);
        assert_has(&cluster.run("status").stdout, &["MIRROR_DAMAGED"]);
        mirror(&cluster, "~/usb --create");
        mirror(&cluster, "~/usb --check");
    }
    assert_eq!(
        state_numbers(&cluster, &format!("{KIT} --from ~/usb")),
        ["4", "6", "8"]
    );

    // The smaller count of the other disk hid a loss.
    run("mv usb full; mkdir usb; echo more >> mnt/letter");
    mirror(&cluster, "~/usb --create");
    run("rm -r usb; mv full usb; rm usb/*/states/*00000006-2*");
    cluster.run("mirror dev ~/usb").code_is(3);
    mirror(&cluster, "~/usb --create");

    // At a path that the cluster does not know, the loss of the newest state went unnoticed.
    run("mv usb third; mv third/*/states/*00000009-2* bin");
    cluster.run("mirror dev ~/third --check").code_is(3);
    // A state after a second loss got a number from before, so a restored state counted as the newest.
    run("mv third/*/states/*00000010-2* bin; echo more >> mnt/letter");
    mirror(&cluster, "~/third --create");
    run("mv bin/* third/*/states/");
    let from = format!("{KIT} --from ~/third");
    assert_eq!(state_numbers(&cluster, &from), ["4", "8", "9", "10", "11"]);
    assert_extracts(&cluster, &from, "mnt");
    assert_eq!(run("cd third/*/states; ls last-*").trim(), "last-11");
}

/// A small file in each datafile kept the volume from shrinking, so the last state with all files expired.
#[test]
fn an_emptied_volume_keeps_its_states_while_compaction_is_paused() {
    let Some(cluster) = patient_cluster(&format!("{SMALL} --tombstone-grace 1s")) else {
        return;
    };
    let run = |line: &str| shell(cluster.base(), line);
    cluster.stop_snapshot_schedule();
    cluster.run("limit ~/mnt --compaction-limit pause").ok();
    run("head -c 12M /dev/urandom > mnt/film; cp -r mnt first");
    mirror(&cluster, "~/usb");
    run("truncate -s 1K mnt/film");
    cluster.sync_in_full();
    wait_for("a held state", || {
        let copied = mirror(&cluster, "~/usb");
        holds(copied["held_states"] == 1, copied)
    });
    cluster.wait_finding("MIRROR_SHRUNK");
    assert!(cluster.volume().unwrap().bytes > 12 << 20);
    age_states(&cluster, 60);
    assert_eq!(mirror(&cluster, "~/usb --keep 0")["expired_states"], 0);

    // A new leader has not heard from the writer.
    cluster.run("umount ~/mnt").ok();
    let nodes = ["metad-1", "metad-2", "metad-3"];
    cluster.kill(&nodes);
    cluster.start_again(&nodes);
    wait_for("a leader", || {
        let volume = cluster.volume()?;
        holds(
            volume.excess_dead_bytes.is_none(),
            "the report is still known",
        )
    });
    assert_eq!(mirror(&cluster, "~/usb --keep 0")["expired_states"], 0);
    assert_extracts(&cluster, &format!("{KIT} --from ~/usb --state 1"), "first");
    let accepted = mirror(&cluster, "~/usb --keep 0 --accept-shrink");
    assert_eq!(
        (&accepted["states"], &accepted["held_states"]),
        (&1.into(), &0.into())
    );
}

/// The progress stood still until a whole datafile was copied, and a running copier said nothing of an absent tail.
#[test]
fn a_running_copier_tells_of_its_progress_and_of_an_absent_tail() {
    let Some(cluster) = patient_cluster(&format!("{SMALL} --push-interval 24h")) else {
        return;
    };
    let run = |line: &str| shell(cluster.base(), line);
    run("head -c 12M /dev/urandom > mnt/film");
    cluster.sync_in_full();
    let slow = Background::qsfs(&cluster, "slow", "mirror dev ~/usb --upload-limit 100kB");
    wait_report(&cluster, "a part of the datafile", |report, _| {
        report.stored_bytes < 100_000 && report.left_bytes + 200_000 < report.state_bytes
    });
    drop(slow);

    run("mkdir ssd");
    set_agents(&cluster, "--tails ~/ssd");
    cluster.run("volume set dev --fsync remote").ok();
    let copier = Background::qsfs(&cluster, "copier", "mirror dev ~/usb --follow --every 1s");
    cluster.sync_in_full();
    wait_for("a tail on the SSD", || {
        let found = run("seq 1000 >> mnt/letter; sync mnt/letter; find ssd -type f -size +2");
        holds(!found.is_empty(), "it has no segment")
    });
    cluster.kill(&["mount"]);
    run("mv ssd unmounted");
    cluster.wait_finding("TAIL_ABSENT");
    wait_for("the warning", || {
        holds(copier.log().contains("TAIL_ABSENT"), copier.log())
    });
}
