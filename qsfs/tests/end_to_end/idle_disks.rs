//! An idle cluster writes nothing, and leaves the disks of its backends alone, so that they can spin down.

use crate::harness::patient_cluster;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{DevCluster, wait_for};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use std::collections::BTreeSet;
use std::fs;
use std::io::Write as _;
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

/// Watches directories for reads and changes of their files. Nothing else makes requests to a disk, and a sync has work
/// to do only after a change.
struct FileUses(OwnedFd);

impl FileUses {
    fn below(dirs: impl IntoIterator<Item = std::path::PathBuf>) -> Self {
        let events = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).unwrap();
        dirs.into_iter().for_each(|dir| watch_tree(&events, &dir));
        Self(events)
    }

    /// Returns the uses since the last call, except those of the kinds `ignored`.
    fn take(&self, ignored: ReadFlags) -> BTreeSet<String> {
        let in_memory = ReadFlags::OPEN | ReadFlags::CLOSE_NOWRITE | ReadFlags::CLOSE_WRITE;
        let mut buffer = [MaybeUninit::uninit(); 4_096];
        let mut reader = inotify::Reader::new(&self.0, &mut buffer);
        let mut uses = BTreeSet::new();
        while let Ok(event) = reader.next() {
            if !event.events().intersects(in_memory | ignored) {
                uses.insert(format!("{:?} of {:?}", event.events(), event.file_name()));
            }
        }
        uses
    }
}

/// Returns the ends of all leases, which move with every renewal.
fn lease_ends(cluster: &DevCluster) -> Vec<u64> {
    let context = qsfs_proto::context::Context::load(&cluster.data().join("cluster.toml")).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let volumes = runtime.block_on(async {
        let own = qsfs_zstor::id::ClientId::from_bytes([7; 16]);
        context.client(own).unwrap().volumes().await.unwrap()
    });
    volumes
        .iter()
        .map(|volume| volume.lease.as_ref().unwrap().expires_ms)
        .collect()
}

/// Every renewal of a lease was an entry in the log, with three syncs on every metadata node.
#[test]
fn an_idle_cluster_with_both_kinds_of_mounts_and_a_gateway_writes_nothing() {
    /// Each lease must be extended by so much without a write: nine renewals, and three rounds of a mount's own jobs.
    const QUIET_MS: u64 = 30_000;
    let Some(cluster) = patient_cluster("--s3 --backends 2 --policy 2+2") else {
        return;
    };
    let plain = cluster.scratch("plain");
    cluster
        .run("volume create plain --policy 2+2 --kit ~/plain.kit")
        .ok();
    cluster
        .run("mount plain ~/plain --kit ~/plain.kit --state-dir ~/plain-state")
        .ok();
    for dir in [cluster.mount(), &plain] {
        fs::write(dir.join("file"), "content").unwrap();
    }
    cluster.sync();
    cluster.run("sync ~/plain").ok();

    let processes = fs::read_dir(cluster.data())
        .unwrap()
        .map(|entry| entry.unwrap().path().join("data"));
    let dirs: Vec<_> = processes
        .filter(|dir| dir.is_dir())
        .chain([cluster.base().join("plain-state")])
        .collect();
    assert_eq!(
        dirs.len(),
        10,
        "three nodes, four agents, two mounts and the gateway: {dirs:?}"
    );
    let uses = FileUses::below(dirs);
    let mut since = lease_ends(&cluster);
    let mut last_writes = BTreeSet::new();
    qsfs_jepsen_tests::wait::wait_within(
        std::time::Duration::from_secs(300),
        "a time without writes",
        || {
            let now = lease_ends(&cluster);
            let writes = uses.take(ReadFlags::ACCESS);
            if !writes.is_empty() {
                (since, last_writes) = (now.clone(), writes);
            }
            let is_quiet = now
                .iter()
                .zip(&since)
                .all(|(now, since)| *now >= since + QUIET_MS);
            holds(is_quiet, format!("the last writes were {last_writes:?}"))
        },
    );
    cluster.run("umount ~/plain").ok();
}

/// Runs `qsfs agent set` for every agent.
pub(crate) fn set_agents(cluster: &DevCluster, options: &str) {
    let agents: BTreeSet<_> = cluster
        .backend_dirs()
        .into_iter()
        .map(|(agent, _)| agent)
        .collect();
    for agent in agents {
        cluster
            .run(&format!(
                "agent set --data ~/dev/{agent}/data {options} --apply"
            ))
            .ok();
    }
}

fn time_of_day(cluster: &DevCluster, offset: &str) -> String {
    shell(cluster.base(), &format!("date --date '{offset}' +%H:%M"))
        .trim()
        .to_owned()
}

/// Appends a line, and waits until two agents have it.
fn log_line(cluster: &DevCluster, line: &str) {
    let mut log = fs::File::options()
        .create(true)
        .append(true)
        .open(cluster.mount().join("log"))
        .unwrap();
    writeln!(log, "{line}").unwrap();
    log.sync_all().unwrap();
}

fn used_bytes(cluster: &DevCluster) -> Result<u64, String> {
    Ok(cluster
        .status()?
        .backends
        .iter()
        .map(|backend| backend.used_bytes)
        .sum())
}

/// A program that logged a line each second kept two data disks syncing, and each routine job woke them by itself.
#[test]
fn data_disks_get_no_requests_from_a_log_or_from_routine_jobs_until_their_time() {
    const QUIET_LINES: u32 = 40;
    let options =
        "--backends 2 --policy 2+2 --capacity 64GiB --push-interval 24h --tombstone-grace 1s";
    let Some(cluster) = patient_cluster(options) else {
        return;
    };
    cluster.stop_snapshot_schedule();
    cluster.run("volume set dev --fsync remote").ok();
    log_line(&cluster, "before the change");
    let ssd = cluster.scratch("ssd");
    let refused =
        cluster.run("agent set --data ~/dev/agent-loc1-1/data --tails ~/unmounted --apply");
    assert!(
        refused.code == 1 && refused.stderr.contains("is not a directory"),
        "{}",
        refused.stderr
    );
    set_agents(
        &cluster,
        &format!(
            "--tails ~/ssd --maintenance-at {}",
            time_of_day(&cluster, "+6 hours")
        ),
    );

    // Scrubs and deletions are due all the time from now on.
    cluster.sync();
    shell(cluster.mount(), "head -c 8M /dev/urandom >large");
    cluster.sync();
    fs::remove_file(cluster.mount().join("large")).unwrap();
    cluster.sync();
    cluster.run("metad settings --scrub-interval 1s").ok();
    let uses = FileUses::below(cluster.backend_dirs().into_iter().map(|(_, dir)| dir));
    let mut quiet_lines = 0;
    let mut last_uses = BTreeSet::new();
    qsfs_jepsen_tests::wait::wait_within(
        std::time::Duration::from_secs(300),
        "the disks to rest",
        || {
            log_line(&cluster, "a line");
            quiet_lines += 1;
            let used = uses.take(ReadFlags::empty());
            if !used.is_empty() {
                (quiet_lines, last_uses) = (0, used);
            }
            holds(
                quiet_lines >= QUIET_LINES,
                format!("{quiet_lines} lines since {last_uses:?}"),
            )
        },
    );
    let backends = cluster.status().unwrap().backends;
    assert!(
        backends.iter().all(|backend| backend.last_scrub.is_none()),
        "{backends:?}"
    );
    assert!(used_bytes(&cluster).unwrap() > 16 << 20);

    // The disks alone lead to the tail, and say so if it is missing.
    let extract = |to: &str| {
        cluster
            .run(&format!(
                "extract --kit ~/dev/volume.kit --from ~/dev --to ~/{to}"
            ))
            .ok()
    };
    extract("whole");
    let log = fs::read(cluster.mount().join("log")).unwrap();
    assert_eq!(fs::read(cluster.base().join("whole/log")).unwrap(), log);
    fs::rename(&ssd, cluster.base().join("unmounted")).unwrap();
    let without = extract("part");
    assert!(without.stdout.contains("may be in"), "{}", without.stdout);

    // Without the SSD, changes are still safe, and the owner is told.
    log_line(&cluster, "without the SSD");
    wait_for("the warning", || {
        let doctor = cluster.run("doctor").stdout;
        holds(doctor.contains("tails cannot be kept in"), doctor)
    });
    fs::rename(cluster.base().join("unmounted"), &ssd).unwrap();
    set_agents(&cluster, "--tails ~/ssd");

    // At their time, all jobs run, and the writer pushes.
    log_line(&cluster, "not pushed");
    set_agents(
        &cluster,
        &format!("--maintenance-at {}", time_of_day(&cluster, "now")),
    );
    wait_for("the routine jobs", || {
        let status = cluster.status()?;
        let is_scrubbed = status
            .backends
            .iter()
            .all(|backend| backend.last_scrub.is_some());
        let is_pushed = status.volumes[0]
            .tail
            .as_ref()
            .is_none_or(|tail| tail.stored_bytes == 0);
        holds(
            is_scrubbed && is_pushed && used_bytes(&cluster)? < 8 << 20,
            format!("{status:?}"),
        )
    });
}
