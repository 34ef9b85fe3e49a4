//! Disks that die, hang or stay full under a process that keeps running.

mod errors;

use crate::harness::patient_cluster;
use qsfs_disk::datafile::{Datafile, DatafileHeader};
use qsfs_disk::media::{DiskMedia, Media};
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::failover::ClientMachine;
use qsfs_jepsen_tests::requirements::{has_programs, is_root_to};
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{DevCluster, process, wait_for};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::thread::{scope, sleep};
use std::time::Duration;

/// A small ext4 on a loop device.
struct LoopDisk(PathBuf);

/// Lets a disk answer again when it is dropped. Otherwise no process that waits for the disk could end.
struct Frozen<'a>(&'a LoopDisk);

impl LoopDisk {
    /// Moves a directory, which need not exist, to a new disk that is mounted in its place.
    fn under(dir: &Path) -> Self {
        Self::with_options(dir, "1G", "")
    }

    /// The same with a size, and options for `mkfs.ext4`.
    fn with_options(dir: &Path, size: &str, options: &str) -> Self {
        fs::create_dir_all(dir).unwrap();
        let name = dir.file_name().unwrap().to_string_lossy();
        shell(
            dir.parent().unwrap(),
            &format!(
                "truncate -s {size} {name}.disk; mkfs.ext4 -q -m 0 {options} -d {name} {name}.disk
                 mount -o loop {name}.disk {name}; rm {name}.disk; rmdir {name}/lost+found; chmod 700 {name}"
            ),
        );
        Self(dir.to_owned())
    }

    /// Makes every further access fail, with the ioctl `EXT4_IOC_SHUTDOWN`.
    fn kill(&self) {
        let program =
            "import fcntl, os; fcntl.ioctl(os.open('.', 0), 0x8004587D, (2).to_bytes(4, 'little'))";
        shell(
            &self.0,
            &format!("mountpoint -q . && python3 -c \"{program}\""),
        );
    }

    /// Makes every write wait.
    fn freeze(&self) -> Frozen<'_> {
        shell(&self.0, "mountpoint -q . && fsfreeze --freeze .");
        Frozen(self)
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        process::unmount_lazily(&self.0);
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        let _ = Command::new("fsfreeze")
            .arg("--unfreeze")
            .arg(&self.0.0)
            .status();
    }
}

fn start() -> Option<DevCluster> {
    start_with("--locations 3 --backends 1 --policy 2+1 --lease-ttl 10s")
}

fn start_with(options: &str) -> Option<DevCluster> {
    if !is_root_to("mount a small disk") || !has_programs(&["mkfs.ext4", "fsfreeze", "python3"]) {
        return None;
    }
    patient_cluster(&format!("{options} --push-interval 15m"))
}

fn write_durably(dir: &Path, name: &str) -> io::Result<()> {
    let mut file = File::create(dir.join(name))?;
    file.write_all(name.as_bytes())?;
    file.sync_all()
}

/// A writer on a disk of its own and a second mount, with a file that is only in the tail.
struct TwoMounts {
    first: ClientMachine,
    second: ClientMachine,
    disk: LoopDisk,
}

impl TwoMounts {
    fn new(cluster: &DevCluster, option: &str) -> Self {
        cluster.on_mount(&["umount"], &[]).ok();
        let disk = LoopDisk::under(&cluster.scratch("dev/client-1").join("state"));
        let [first, second] = [1, 2]
            .map(|number| ClientMachine::mount(cluster, number, &[option, "--fsync", "remote"]));
        write_durably(&first.dir, "before").unwrap();
        assert!(first.is(&cluster.volume().unwrap().writer.unwrap()));
        Self {
            first,
            second,
            disk,
        }
    }

    fn wait_for_takeover(&self, cluster: &DevCluster) {
        wait_for("the second mount to get the lease", || {
            let writer = cluster.volume()?.writer.unwrap_or_default();
            holds(self.second.is(&writer), writer)
        });
        wait_for("the second mount to write", || {
            write_durably(&self.second.dir, "after")
        });
        assert_eq!(fs::read(self.second.dir.join("before")).unwrap(), b"before");
    }
}

/// A mount with a dead disk renewed its lease for ever, so that no other mount could write.
#[test]
fn a_leading_mount_with_a_dead_disk_gives_way() {
    let Some(cluster) = start() else { return };
    let mounts = TwoMounts::new(&cluster, "--shared");
    mounts.disk.kill();
    write_durably(&mounts.second.dir, "refused").unwrap_err();
    mounts.wait_for_takeover(&cluster);
}

#[test]
fn a_writer_outlasts_a_hiccup_of_its_disk_and_gives_way_if_the_disk_hangs() {
    let Some(cluster) = start() else { return };
    let mounts = TwoMounts::new(&cluster, "--standby");
    let epoch = cluster.volume().unwrap().epoch;
    scope(|scope| {
        let frozen = mounts.disk.freeze();
        let writing = scope.spawn(|| write_durably(&mounts.first.dir, "during"));
        sleep(Duration::from_secs(5));
        drop(frozen);
        writing.join().unwrap().unwrap();
    });
    // A lease that was no longer renewed would have ended after this time.
    sleep(Duration::from_secs(15));
    assert_eq!(cluster.volume().unwrap().epoch, epoch);

    scope(|scope| {
        let _frozen = mounts.disk.freeze();
        scope.spawn(|| write_durably(&mounts.first.dir, "hangs").unwrap_err());
        mounts.wait_for_takeover(&cluster);
    });
    assert_eq!(
        fs::read(mounts.second.dir.join("during")).unwrap(),
        b"during"
    );
    assert!(!mounts.first.is_writable());
}

#[test]
fn a_writer_whose_disk_stays_full_gives_way() {
    let Some(cluster) = start() else { return };
    let mounts = TwoMounts::new(&cluster, "--standby");
    let space = rustix::fs::statvfs(&mounts.disk.0).unwrap();
    let filler_bytes = space.f_bavail * space.f_frsize - (1 << 20);
    shell(
        &mounts.disk.0,
        &format!("fallocate -l {filler_bytes} filler"),
    );
    mounts.wait_for_takeover(&cluster);
}

#[test]
fn the_cluster_goes_on_without_a_leader_and_an_agent_whose_disks_hang() {
    let Some(cluster) = start() else { return };
    let leader = cluster.status().unwrap().quorum.leader;
    let agent = "agent-loc1-1";
    cluster.kill(&[&leader, agent]);
    let disks = [format!("{leader}/data"), format!("{agent}/data/backend-1")]
        .map(|dir| LoopDisk::under(&cluster.data().join(dir)));
    cluster.start_again(&[&leader, agent]);
    wait_for("the node to lead again", || {
        cluster.qsfs(&["metad", "transfer", &leader]);
        let now = cluster.status()?.quorum.leader;
        holds(now == leader, now)
    });
    let state_of_backend = |wanted: &str| {
        cluster
            .binary()
            .wait_status("the state of the backend", |status| {
                let mut backends = status.backends.iter();
                backends.any(|backend| backend.node == agent && backend.state == wanted)
            })
    };
    state_of_backend("up");

    let frozen = disks.each_ref().map(LoopDisk::freeze);
    write_durably(cluster.mount(), "file").unwrap();
    wait_for("a push", || {
        let output = cluster.on_mount(&["sync"], &["--allow-degraded", "--timeout", "60"]);
        holds(output.code == 0, output.stderr)
    });
    assert_ne!(state_of_backend("down").quorum.leader, leader);
    drop(frozen);
    state_of_backend("up");
    cluster
        .binary()
        .wait_status("all metadata nodes", |status| status.quorum.healthy == 3);
}

/// Tails stayed on an SSD that hung, and an agent that started meanwhile kept its healthy backends down.
#[test]
fn tails_leave_an_ssd_that_hangs() {
    let Some(cluster) = start() else { return };
    let ssd = LoopDisk::with_options(&cluster.scratch("ssd"), "2G", "");
    let agents = ["agent-loc1-1", "agent-loc2-1", "agent-loc3-1"];
    for agent in agents {
        let line = format!("agent set --data ~/dev/{agent}/data --tails ~/ssd --apply");
        cluster.run(&line).ok();
    }
    let writer = ClientMachine::mount(&cluster, 1, &["--takeover", "--fsync", "remote"]);
    write_durably(&writer.dir, "before").unwrap();
    assert_ne!(shell(&ssd.0, "find . -type f"), "");

    let frozen = ssd.freeze();
    shell(cluster.data(), "touch ../frozen");
    write_durably(&writer.dir, "during").unwrap();
    wait_for("the warning", || {
        let doctor = cluster.run("doctor").stdout;
        holds(doctor.contains("the disk does not answer"), doctor)
    });
    wait_for("a tail on the data disks", || {
        write_durably(&writer.dir, "later").unwrap();
        let files = "find agent-*/data/backend-*/tails -mindepth 2 -type f -newer ../frozen";
        holds(!shell(cluster.data(), files).is_empty(), "there is none")
    });
    drop(frozen);

    cluster.kill(&agents);
    let _frozen = ssd.freeze();
    cluster.start_again(&agents);
    wait_for("a push", || {
        let output = cluster.qsfs(&["sync", &writer.dir.to_string_lossy()]);
        holds(output.code == 0, output.stderr)
    });
    write_durably(&writer.dir, "after the start").unwrap();
}

/// The warning was only in the log of the mount.
#[test]
fn a_takeover_says_that_it_has_found_no_tail() {
    let Some(cluster) = start() else { return };
    cluster.sync();
    write_durably(cluster.mount(), "file").unwrap();
    wait_for("the tail", || {
        let tail = cluster.volume()?.tail;
        holds(
            tail.is_some_and(|tail| tail.stored_bytes > 0),
            "it is empty",
        )
    });
    let agents = ["agent-loc1-1", "agent-loc2-1", "agent-loc3-1"];
    cluster.kill(&["mount"]);
    cluster.kill(&agents);
    shell(cluster.data(), "rm -r agent-*/data/backend-*/tails/*");
    cluster.start_again(&agents);
    cluster.scratch("next");
    let line = "mount dev ~/next --kit ~/dev/volume.kit --state-dir ~/next-state --takeover";
    let stderr = cluster.run(line).ok().stderr;
    cluster.run("umount ~/next").ok();
    assert!(stderr.contains("may lack the last changes"), "{stderr}");
}

/// Every segment of the Raft log lost its first entry on such a disk, as soon as the kernel's cache had dropped it.
#[test]
fn a_preallocated_file_keeps_its_first_frame_on_ext4_with_inline_data() {
    if !is_root_to("mount a small disk") || !has_programs(&["mkfs.ext4"]) {
        return;
    }
    let base = tempfile::tempdir().unwrap();
    let disk = LoopDisk::with_options(&base.path().join("disk"), "1G", "-O inline_data");
    let media: Arc<dyn Media> = Arc::new(DiskMedia);
    let header = DatafileHeader {
        purpose: *b"TEST",
        id: 1,
    };
    let mut file = Datafile::create(&media, &disk.0.join("log"), header).unwrap();
    file.preallocate(16 << 20).unwrap();
    let offset = file.append(1, &[&[7; 10_000]]).unwrap();
    file.sync().unwrap();
    shell(&disk.0, "dd if=log iflag=nocache count=0 status=none");
    assert_eq!(file.read(offset).unwrap().payload[..], [7; 10_000]);
}
