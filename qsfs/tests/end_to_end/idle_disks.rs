//! An idle cluster leaves the disks of its backends alone, so that they can spin down.

use crate::harness::patient_cluster;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{DevCluster, wait_for};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use std::fs;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::Path;

const MARKER: &str = "qsfs-backend.toml";
/// Number of health checks per backend during which nothing may be read or written.
const QUIET_CHECKS: usize = 20;

fn watch_tree(events: &OwnedFd, dir: &Path) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            watch_tree(events, &path);
        }
    }
    inotify::add_watch(events, dir, WatchFlags::ALL_EVENTS).unwrap();
}

/// Polls the status until enough health checks in a row have passed without any read or change of a file.
fn wait_for_rest(cluster: &DevCluster, events: &OwnedFd) {
    let wanted = QUIET_CHECKS * cluster.backend_dirs().len();
    let in_memory = ReadFlags::OPEN | ReadFlags::CLOSE_NOWRITE | ReadFlags::CLOSE_WRITE;
    let mut buffer = [MaybeUninit::uninit(); 4_096];
    let mut reader = inotify::Reader::new(events, &mut buffer);
    let mut checks = 0;
    let mut last_use = String::new();
    wait_for("the disks to rest", || {
        cluster.status()?;
        while let Ok(event) = reader.next() {
            let name = event.file_name().unwrap_or_default().to_string_lossy();
            if !event.events().intersects(in_memory) {
                checks = 0;
                last_use = format!("{:?} of {name}", event.events());
            } else if name == MARKER && event.events() == ReadFlags::OPEN {
                checks += 1;
            }
        }
        holds(
            checks >= wanted,
            format!("{checks} checks since {last_use}"),
        )
    });
}

/// Every heartbeat read the marker of each backend.
#[test]
fn idle_backends_are_neither_read_nor_written_but_a_wrong_disk_is_noticed() {
    let Some(cluster) = patient_cluster("--heartbeat 200ms --backends 2 --policy 2+2") else {
        return;
    };
    let events = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).unwrap();
    let dirs = cluster.backend_dirs();
    for (_, dir) in &dirs {
        watch_tree(&events, dir);
    }
    fs::write(cluster.mount().join("file"), "content").unwrap();
    cluster.sync();
    wait_for_rest(&cluster, &events);

    fs::copy(dirs[1].1.join(MARKER), dirs[0].1.join(MARKER)).unwrap();
    wait_for("the finding", || {
        let status = format!("{:?}", cluster.status()?);
        holds(status.contains("belongs to another backend"), status)
    });
}
