//! What happens to the target of a mirror over the years, and slips of its owner.

use super::{KIT, SMALL, assert_extracts, json_of, mirror};
use crate::filled_cluster::assert_has;
use crate::harness::patient_cluster;
use qsfs_jepsen_tests::DevCluster;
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
