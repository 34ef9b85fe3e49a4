//! `qsfs mount --shared`: what holds across machines, and what happens when one of them fails.

use crate::harness::{kernel_is_before, patient_cluster};
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, FcntlArg, RenameFlags, fcntl, renameat2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, SysconfVar, Whence, lseek, sysconf};
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::failover::ClientMachine;
use qsfs_jepsen_tests::requirements::has_programs;
use qsfs_jepsen_tests::wait::{holds, wait_for_success};
use qsfs_jepsen_tests::{DevCluster, wait_for};
use qsfs_proto::api::SharedReport;
use rand::Rng;
use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::Command;
use std::sync::Barrier;
use std::thread;

/// Starts a cluster with shared mounts that have these further options. The first mount leads.
pub(crate) fn start<const N: usize>(
    options: [&[&str]; N],
) -> Option<(DevCluster, [ClientMachine; N])> {
    let cluster = patient_cluster("--locations 3 --backends 1 --policy 2+1 --lease-ttl 6s")?;
    cluster.run("umount ~/mnt").ok();
    let mut number = 0;
    let mounts = options.map(|more| {
        number += 1;
        ClientMachine::mount(&cluster, number, &[&["--shared"], more].concat())
    });
    Some((cluster, mounts))
}

pub(crate) fn report(cluster: &DevCluster, mount: &ClientMachine) -> Result<SharedReport, String> {
    serde_json::from_value(mount.status(cluster)["shared"].take())
        .map_err(|error| error.to_string())
}

pub(crate) fn open(mount: &ClientMachine, name: &str) -> File {
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(false);
    options.open(mount.dir.join(name)).unwrap()
}

fn read(mount: &ClientMachine, name: &str) -> String {
    fs::read_to_string(mount.dir.join(name)).unwrap()
}

pub(crate) fn errno<T>(outcome: io::Result<T>) -> Option<i32> {
    outcome.err().and_then(|error| error.raw_os_error())
}

pub(crate) fn is_locked(file: &File) -> bool {
    match file.try_lock() {
        Ok(()) => file.unlock().map(|()| false).unwrap(),
        Err(TryLockError::WouldBlock) => true,
        Err(error) => panic!("{error}"),
    }
}

/// Runs `call` on all mounts at the same time.
fn race<T: Send>(mounts: &[ClientMachine], call: impl Fn(usize, &Path) -> T + Sync) -> Vec<T> {
    let (start, call) = (&Barrier::new(mounts.len()), &call);
    thread::scope(|scope| {
        let racer = |(index, dir)| {
            scope.spawn(move || {
                start.wait();
                call(index, dir)
            })
        };
        let dirs = mounts.iter().map(|mount| mount.dir.as_path());
        let racers: Vec<_> = dirs.enumerate().map(racer).collect();
        racers
            .into_iter()
            .map(|racer| racer.join().unwrap())
            .collect()
    })
}

#[test]
fn one_machine_wins_each_race_for_a_name_and_appends_stay_whole() {
    let Some((_cluster, mounts)) = start([&[], &[], &[]]) else {
        return;
    };
    for round in 0..10 {
        let name = |dir: &Path, kind: &str| dir.join(format!("{kind}-{round}"));
        let own = |dir: &Path, index: usize| name(dir, &format!("own-{index}"));
        race(&mounts, |index, dir| {
            fs::write(own(dir, index), "x").unwrap()
        });
        let outcomes = [
            race(&mounts, |_, dir| errno(File::create_new(name(dir, "file")))),
            race(&mounts, |_, dir| {
                errno(fs::create_dir(name(dir, "directory")))
            }),
            race(&mounts, |index, dir| {
                errno(fs::hard_link(own(dir, index), name(dir, "link")))
            }),
            race(&mounts, |index, dir| {
                let (from, to) = (own(dir, index), name(dir, "renamed"));
                errno(
                    renameat2(
                        AT_FDCWD,
                        &from,
                        AT_FDCWD,
                        &to,
                        RenameFlags::RENAME_NOREPLACE,
                    )
                    .map_err(Into::into),
                )
            }),
        ];
        for mut errnos in outcomes {
            errnos.sort();
            assert_eq!(errnos, [None, Some(libc::EEXIST), Some(libc::EEXIST)]);
        }
        let plain = race(&mounts, |_, dir| {
            File::create(name(dir, "plain"))
                .unwrap()
                .metadata()
                .unwrap()
                .ino()
        });
        assert_eq!(plain, [plain[0]; 3]);
    }

    let record =
        |index: usize, number: usize| format!("{index} {number} {}\n", "x".repeat(number * 97));
    race(&mounts, |index, dir| {
        let mut log = File::options()
            .append(true)
            .create(true)
            .open(dir.join("log"))
            .unwrap();
        for number in 0..100 {
            log.write_all(record(index, number).as_bytes()).unwrap();
            if number % 7 == 0 {
                log.sync_data().unwrap();
            }
        }
    });
    let expected: BTreeSet<_> = (0..300)
        .map(|number| record(number / 100, number % 100))
        .collect();
    for mount in &mounts {
        let log = read(mount, "log");
        assert_eq!(log.lines().count(), 300);
        assert!(
            log.split_inclusive('\n')
                .all(|line| expected.contains(line))
        );
    }
}

/// `bmaptool copy` loses the data in a block in which a hole begins.
fn holes_are_whole_blocks(writer: &ClientMachine, readers: [&ClientMachine; 2]) {
    let sparse = open(writer, "sparse");
    sparse.set_len(1 << 20).unwrap();
    sparse.write_all_at(b"x", (1 << 16) + 9).unwrap();
    drop(sparse);
    let page_bytes = sysconf(SysconfVar::PAGE_SIZE).unwrap().unwrap();
    for reader in readers {
        let sparse = open(reader, "sparse");
        assert_eq!(lseek(&sparse, 0, Whence::SeekData), Ok(1 << 16));
        let hole = lseek(&sparse, 1 << 16, Whence::SeekHole);
        assert_eq!(hole, Ok((1 << 16) + page_bytes));
    }
}

/// Stores a byte through a shared mapping. Prints the errno if the kernel refuses the mapping.
const STORE_MAPPED: &str = "
import errno, mmap
with open('mapped', 'r+b') as file:
    try:
        with mmap.mmap(file.fileno(), 0) as pages: pages[0] = ord('b'); pages.flush()
    except OSError as error: print(errno.errorcode[error.errno])
";

fn a_shared_mapping_works_or_is_refused(writer: &ClientMachine, reader: &ClientMachine) {
    if !has_programs(&["python3"]) {
        return;
    }
    fs::write(writer.dir.join("mapped"), "aa").unwrap();
    let refusal = shell(&writer.dir, &format!("python3 -c \"{STORE_MAPPED}\""));
    if refusal.is_empty() {
        assert_eq!(read(reader, "mapped"), "ba");
    } else {
        assert!(kernel_is_before([6, 6]), "{refusal}");
        assert_eq!(refusal, "ENODEV\n");
    }
}

#[test]
fn contents_follow_close_and_an_open_file_survives_its_removal() {
    let Some((cluster, [leader, one, two])) = start([&[], &[], &[]]) else {
        return;
    };
    for (round, (writer, reader)) in [(&one, &two), (&two, &leader), (&leader, &one)]
        .repeat(10)
        .into_iter()
        .enumerate()
    {
        let text = round.to_string().repeat(30 - round);
        fs::write(writer.dir.join("note"), &text).unwrap();
        assert_eq!(read(reader, "note"), text);
    }
    let mut large = vec![0; 9 << 20];
    rand::rng().fill_bytes(&mut large);
    fs::write(one.dir.join("large"), &large).unwrap();
    assert!(fs::read(two.dir.join("large")).unwrap() == large);

    let (unclosed, watcher) = (open(&one, "unclosed"), open(&two, "unclosed"));
    unclosed.write_all_at(b"soon", 3).unwrap();
    assert_eq!(read(&one, "unclosed"), "\0\0\0soon");
    wait_for("the write to show elsewhere", || {
        holds(watcher.metadata().unwrap().len() == 7, "it is missing")
    });

    // The leader removes both files after the same reports, so the first shows when the second would be gone.
    let inodes = || {
        nix::sys::statvfs::statvfs(&leader.dir)
            .map(|space| space.files() - space.files_free())
            .unwrap()
    };
    let before = inodes();
    fs::remove_file(leader.dir.join("unclosed")).unwrap();
    fs::remove_file(leader.dir.join("note")).unwrap();
    wait_for("the closed file to be removed", || {
        holds(inodes() == before - 1, inodes())
    });
    unclosed.write_all_at(b"not", 0).unwrap();
    unclosed.sync_all().unwrap();
    wait_for("the removed file to show the write", || {
        let mut text = [0; 7];
        watcher.read_exact_at(&mut text, 0).unwrap();
        holds(&text == b"notsoon", text.escape_ascii())
    });
    drop((unclosed, watcher));
    wait_for("the other file to be removed", || {
        holds(inodes() == before - 2, inodes())
    });

    holes_are_whole_blocks(&one, [&leader, &two]);
    a_shared_mapping_works_or_is_refused(&one, &two);
    shell(&one.dir, "mkdir team && setfacl -d -m u:1234:rw team");
    shell(&two.dir, "touch team/file");
    assert!(shell(&leader.dir, "getfacl -n team/file").contains("user:1234:rw-"));

    let dir = one.dir.to_string_lossy();
    cluster.qsfs(&["snapshot", "create", &dir, "first"]).ok();
    assert!(fs::read(two.dir.join(".snapshots/first/large")).unwrap() == large);
    fs::create_dir(one.dir.join("small")).unwrap();
    cluster
        .qsfs(&["quota", "set", &format!("{dir}/small"), "100k"])
        .ok();
    let fill = |name| open(&two, name).write_all(&large[..80_000]);
    let mut beyond = open(&two, "small/beyond");
    fill("small/first").unwrap();
    let outcome = beyond
        .write_all(&large[..80_000])
        .and_then(|()| beyond.sync_all());
    assert_eq!(errno(outcome), Some(libc::EDQUOT));
    fs::remove_file(leader.dir.join("small/first")).unwrap();
    beyond
        .write_all(&large[..80_000])
        .and_then(|()| beyond.sync_all())
        .unwrap();
    drop(beyond);

    // When the leader is unmounted, the others go on. At the end, a mount that is not shared has everything.
    for mount in [&leader, &one, &two] {
        fs::write(two.dir.join("last"), mount.dir.to_string_lossy().as_bytes()).unwrap();
        cluster.qsfs(&["umount", &mount.dir.to_string_lossy()]).ok();
    }
    let alone = ClientMachine::mount(&cluster, 4, &[]);
    assert!(fs::read(alone.dir.join("large")).unwrap() == large);
    assert_eq!(read(&alone, "last"), two.dir.to_string_lossy());
    cluster.run("fsck dev --kit ~/dev/volume.kit").ok();
}

/// Creates the directory `small` with a quota of this many bytes.
pub(crate) fn make_small_directory(cluster: &DevCluster, mount: &ClientMachine, bytes: usize) {
    let dir = mount.dir.join("small");
    fs::create_dir(&dir).unwrap();
    cluster
        .qsfs(&["quota", "set", &dir.to_string_lossy(), &bytes.to_string()])
        .ok();
}

/// A child process closed its copy of a descriptor in `exec`, and got the only report of a failed write. The `close` of
/// the program that had written then succeeded.
#[test]
fn a_child_process_does_not_hide_a_failed_write() {
    let Some((cluster, [mount])) = start([&[]]) else {
        return;
    };
    make_small_directory(&cluster, &mount, 40_960);
    let [closed, synced] = ["small/closed", "small/synced"].map(|name| open(&mount, name));
    for file in [&closed, &synced] {
        file.write_all_at(&vec![1; 50_000], 0).unwrap();
    }
    shell(cluster.base(), "true");
    assert_eq!(nix::unistd::close(closed), Err(nix::errno::Errno::EDQUOT));
    assert_eq!(errno(synced.sync_all()), Some(libc::EDQUOT));
    assert_eq!(nix::unistd::close(synced), Ok(()));
}

/// The short end of a copy fitted into the quota after its middle had been refused. And the kernel turned the only
/// report of a failure into a short write, so the program never saw an error.
#[test]
fn a_copy_beyond_a_quota_fails_and_has_no_hole() {
    const QUOTA_BYTES: usize = 8 << 20;
    let Some((cluster, [leader, other])) = start([&[], &[]]) else {
        return;
    };
    make_small_directory(&cluster, &leader, QUOTA_BYTES);
    // The first copy has three full batches, and an end that fits. The second is one write that exceeds the buffers, so
    // the failure comes while it runs.
    for (bytes, write_bytes) in [((9 << 20) + 100, 64 << 10), (300 << 20, 300 << 20)] {
        let mut file = open(&other, "small/copy");
        let written = vec![1; bytes]
            .chunks(write_bytes)
            .try_for_each(|part| io::Write::write_all(&mut file, part));
        assert_eq!(errno(written.and(file.sync_all())), Some(libc::EDQUOT));
        let stored = fs::read(leader.dir.join("small/copy")).unwrap();
        assert!(stored.len() <= QUOTA_BYTES && !stored.contains(&0));

        file.set_len(0).unwrap();
        file.write_all_at(b"fits", 0).unwrap();
        file.sync_all().unwrap();
    }
}

/// The leader refused a write for good if it removed the file just after it had found the quota exceeded. Many writes
/// that wait make this moment likely.
#[test]
fn writes_wait_for_the_space_of_a_removed_file() {
    const WRITERS: usize = 40;
    const BYTES: usize = 1024;
    let Some((cluster, [leader, other])) = start([&[], &[]]) else {
        return;
    };
    make_small_directory(&cluster, &leader, WRITERS * BYTES);
    let files: Vec<_> = (0..WRITERS)
        .map(|number| open(&other, &format!("small/{number}")))
        .collect();
    let large = leader.dir.join("small/large");
    for _ in 0..3 {
        fs::write(&large, vec![1; WRITERS * BYTES]).unwrap();
        fs::remove_file(&large).unwrap();
        for file in &files {
            file.write_all_at(&[2; BYTES], 0).unwrap();
        }
        for file in &files {
            file.sync_all().unwrap();
            file.set_len(0).unwrap();
        }
    }
}

#[test]
fn locks_of_all_kinds_hold_across_machines() {
    let Some((cluster, [leader, one, two])) = start([&[], &[], &[]]) else {
        return;
    };
    let (held, wanted) = (open(&one, "file"), open(&two, "file"));
    held.lock().unwrap();
    assert!(is_locked(&wanted) && is_locked(&open(&leader, "file")));
    // `flock --timeout` ends the wait with a signal that it handles.
    assert_eq!(
        shell(&two.dir, "flock --timeout 0.3 file true || echo $?").trim(),
        "1"
    );
    let waiter = thread::spawn(move || wanted.lock().map(|()| wanted));
    wait_for("the lock to be awaited", || {
        holds(
            !report(&cluster, &leader)?.lock_waits.is_empty(),
            "nobody waits",
        )
    });
    held.write_all_at(b"written under the lock", 0).unwrap();
    held.unlock().unwrap();
    let wanted = waiter.join().unwrap().unwrap();
    assert_eq!(
        io::read_to_string(&wanted).unwrap(),
        "written under the lock"
    );

    let range = |kind: i32, l_start, l_len| libc::flock {
        l_type: kind.try_into().unwrap(),
        l_whence: 0,
        l_start,
        l_len,
        l_pid: 0,
    };
    // The lock of `flock` that `wanted` holds is of another family, and stands in nobody's way.
    fcntl(&held, FcntlArg::F_SETLK(&range(libc::F_WRLCK, 10, 10))).unwrap();
    fcntl(&wanted, FcntlArg::F_OFD_SETLK(&range(libc::F_WRLCK, 20, 5))).unwrap();
    assert_eq!(
        fcntl(&wanted, FcntlArg::F_SETLK(&range(libc::F_RDLCK, 0, 11))),
        Err(Errno::EAGAIN)
    );
    let mut found = range(libc::F_RDLCK, 15, 0);
    fcntl(&held, FcntlArg::F_GETLK(&mut found)).unwrap();
    assert_eq!((found.l_start, found.l_len), (20, 5));
    // Closing any descriptor ends the locks of a process, and only the last close ends those of a description.
    drop(open(&one, "file"));
    fcntl(
        &wanted,
        FcntlArg::F_OFD_SETLK(&range(libc::F_WRLCK, 10, 10)),
    )
    .unwrap();
    drop(open(&two, "file"));
    assert_eq!(
        fcntl(&held, FcntlArg::F_SETLK(&range(libc::F_RDLCK, 24, 1))),
        Err(Errno::EAGAIN)
    );
    drop(wanted);
    fcntl(&held, FcntlArg::F_SETLKW(&range(libc::F_WRLCK, 0, 0))).unwrap();
    held.lock().unwrap();

    // A machine that is silent loses its locks, and must not write on when it comes back.
    let taken = open(&two, "file");
    one.signal(Signal::SIGSTOP);
    taken.lock().unwrap();
    taken.write_all_at(b"TAKEN  ", 0).unwrap();
    taken.sync_all().unwrap();
    one.signal(Signal::SIGCONT);
    assert_eq!(errno(held.write_all_at(b"stale", 0)), Some(libc::EIO));
    assert_eq!(read(&one, "file"), "TAKEN   under the lock");
    assert!(is_locked(&open(&one, "file")));
}

#[test]
fn open_files_and_locks_outlive_a_leader_that_is_paused_or_killed() {
    let Some((cluster, mounts)) = start([&[], &[], &[]]) else {
        return;
    };
    let [first, ..] = &mounts;
    let files = [0, 1, 2].map(|index| open(&mounts[index], &format!("locked-{index}")));
    files.iter().for_each(|file| file.lock().unwrap());
    let unlocked = open(first, "unlocked");
    let is_held = |index: usize, seen_from: usize| {
        is_locked(&open(&mounts[seen_from], &format!("locked-{index}")))
    };

    first.signal(Signal::SIGSTOP);
    fs::write(mounts[1].dir.join("meanwhile"), "new").unwrap();
    assert_eq!(
        [is_held(0, 1), is_held(1, 2), is_held(2, 1)],
        [false, true, true]
    );
    first.signal(Signal::SIGCONT);
    assert_eq!(read(first, "meanwhile"), "new");
    assert_eq!(errno(files[0].write_all_at(b"x", 0)), Some(libc::EIO));
    assert_eq!(errno(unlocked.write_all_at(b"x", 0)), Some(libc::EIO));
    assert_eq!(errno(files[0].unlock()), Some(libc::EIO));
    unlocked.write_all_at(b"still open", 0).unwrap();
    unlocked.sync_all().unwrap();
    assert_eq!(read(&mounts[2], "unlocked"), "still open");

    let (killed, other) = if report(&cluster, &mounts[1]).unwrap().leads {
        (1, 2)
    } else {
        (2, 1)
    };
    fs::write(mounts[killed].dir.join("closed"), "last words").unwrap();
    files[other].write_all_at(b"buffered", 0).unwrap();
    mounts[killed].signal(Signal::SIGKILL);
    files[other].sync_all().unwrap();
    assert_eq!([is_held(killed, 0), is_held(other, 0)], [false, true]);
    assert_eq!(read(first, "closed"), "last words");
    assert_eq!(read(first, &format!("locked-{other}")), "buffered");
}

#[test]
fn the_machine_that_does_the_work_becomes_the_leader() {
    let Some((cluster, [idle, busy])) = start([&[], &["--leader-async"]]) else {
        return;
    };
    let held = open(&idle, "locked");
    held.lock().unwrap();
    let mut count = 0;
    let mut work = || {
        for _ in 0..5 {
            fs::create_dir(busy.dir.join(count.to_string())).unwrap();
            count += 1;
        }
    };
    wait_for("the busy mount to lead", || {
        work();
        holds(report(&cluster, &busy)?.leads, "it follows")
    });
    work();
    File::open(&busy.dir).unwrap().sync_all().unwrap();
    assert_eq!(fs::read_dir(&idle.dir).unwrap().count(), count + 1);
    assert!(is_locked(&open(&busy, "locked")));
    held.write_all_at(b"x", 0)
        .and_then(|()| held.sync_all())
        .unwrap();
}

#[test]
fn a_large_write_waits_for_the_upload_limit_and_survives_a_handover() {
    let Some((cluster, [leader, writer])) = start([&[], &["--upload-limit", "20KB"]]) else {
        return;
    };
    let mut data = vec![0; 30 << 20];
    rand::rng().fill_bytes(&mut data);
    let source = cluster.base().join("source");
    fs::write(&source, &data).unwrap();
    drop(open(&writer, "large"));
    // This process must not have the file open, because every program that it starts would wait while closing it.
    let mut copying = Command::new("cp")
        .arg(source)
        .arg(writer.dir.join("large"))
        .spawn()
        .unwrap();
    // Without the limit, the other file would have arrived by the time that this one is pushed.
    fs::write(leader.dir.join("own"), &data).unwrap();
    let arrived_bytes = || fs::metadata(leader.dir.join("large")).unwrap().len();
    assert!(arrived_bytes() < 4 << 20);
    cluster
        .run(&format!(
            "limit {} --upload-limit 3MB",
            writer.dir.display()
        ))
        .ok();
    wait_for("the upload to go on", || {
        holds(arrived_bytes() >= 4 << 20, arrived_bytes())
    });
    cluster.run("volume handover dev").ok();
    assert!(copying.wait().unwrap().success());
    assert!(fs::read(leader.dir.join("large")).unwrap() == data);
}

/// The tail once grew for a whole push interval, and all mounts waited while the next leader sent it again.
#[test]
fn the_leader_pushes_small_files_long_before_the_push_interval_ends() {
    let Some(cluster) =
        patient_cluster("--locations 3 --backends 1 --policy 2+1 --push-interval 1h")
    else {
        return;
    };
    cluster.run("umount ~/mnt").ok();
    let leader = ClientMachine::mount(&cluster, 1, &["--shared"]);
    for number in 0..8 {
        fs::write(leader.dir.join(number.to_string()), vec![number; 200_000]).unwrap();
    }
    wait_for("a short tail", || {
        let unpushed_bytes = leader.status(&cluster)["uncommitted_bytes"]
            .as_u64()
            .unwrap();
        holds(unpushed_bytes < 600_000, unpushed_bytes)
    });
}

#[test]
fn options_that_contradict_sharing_are_refused() {
    let Some(cluster) = patient_cluster("--locations 3 --backends 1 --policy 2+1") else {
        return;
    };
    cluster.scratch("second");
    let mount = |options| {
        cluster.run(&format!(
            "mount dev ~/second --kit ~/dev/volume.kit --state-dir ~/state {options}"
        ))
    };
    for (options, cause) in [
        ("-o shared,ro", "-o ro"),
        ("--shared --takeover", "--takeover"),
        ("--shared --tail-rate off", "needs the tail"),
        ("--shared -o allow_offline", "allow_offline"),
        ("--leader-async", "add --shared"),
        ("--write-behind", "add --shared"),
        ("-o never_lead", "add --shared"),
    ] {
        mount(options).code_is(2).fails_naming(&[cause]);
    }
    mount("--shared")
        .code_is(11)
        .fails_naming(&["mounted without --shared"]);
}

/// These options were accepted in silence, and an interrupted command left a process that kept the state directory.
#[test]
fn options_that_the_cluster_cannot_meet_are_named() {
    let Some(cluster) = patient_cluster("--locations 1 --backends 3 --policy 2+1") else {
        return;
    };
    cluster.run("umount ~/mnt").ok();
    cluster.scratch("second");
    let line = "mount dev ~/second --kit ~/dev/volume.kit --state-dir ~/state";
    let said = cluster.base().join("said");
    let mut waiting = (cluster.binary().command())
        .args(cluster.words(&format!("{line} --shared --never-lead")))
        .stderr(File::create(&said).unwrap())
        .spawn()
        .unwrap();
    let has = |path: &Path| {
        let text = fs::read_to_string(path).unwrap_or_default();
        holds(text.contains("waiting for a shared mount that leads"), text)
    };
    wait_for("the notice", || has(&said));
    wait_for("the log", || has(&cluster.base().join("state/mount.log")));
    kill(Pid::from_raw(waiting.id().cast_signed()), Signal::SIGINT).unwrap();
    assert!(!waiting.wait().unwrap().success());

    for (options, words) in [
        (
            "--home lco1",
            "no location lco1; give --home one of: client, loc1",
        ),
        ("--fsync remote", "each fsync will fail"),
        ("--home loc1 --fsync remote,degrade=30s", ""),
    ] {
        let mounted = wait_for_success("the state directory", || {
            cluster.run(&format!("{line} {options}"))
        });
        let said = mounted.stderr;
        assert!(
            said.contains(words) && said.is_empty() == words.is_empty(),
            "{said}"
        );
        cluster.run("umount ~/second").ok();
    }
    let said = cluster.run("volume set dev --fsync remote").ok().stderr;
    assert!(said.contains("each fsync will fail"), "{said}");
}

#[test]
fn after_a_rotation_a_mount_goes_on_only_with_the_new_kit() {
    let Some((cluster, [leader, other])) = start([&[], &[]]) else {
        return;
    };
    let rotate = |mount: &ClientMachine| {
        cluster.run(&format!(
            "key rotate {} --new-kit ~/new.kit --apply",
            mount.dir.display()
        ))
    };
    rotate(&other).fails_naming(&["another shared mount"]);
    rotate(&leader).ok();
    wait_for("the mount with the former key to be shut out", || {
        let problem = report(&cluster, &other)?.problem;
        holds(problem.contains("new recovery kit"), problem)
    });
    fs::write(leader.dir.join("secret"), "new").unwrap();
    fs::copy(
        cluster.base().join("new.kit"),
        cluster.data().join("volume.kit"),
    )
    .unwrap();
    assert_eq!(read(&other, "secret"), "new");
    fs::write(other.dir.join("secret"), "newer").unwrap();
    assert_eq!(read(&leader, "secret"), "newer");
}

#[test]
fn more_large_files_than_there_are_turns_arrive_whole() {
    let Some((_cluster, [leader, other])) = start([&[], &[]]) else {
        return;
    };
    let mut block = vec![0; 1_003];
    rand::rng().fill_bytes(&mut block);
    let contents = block.repeat(18_000);
    thread::scope(|scope| {
        for skipped in 0..8 {
            let name = skipped.to_string();
            let mut file = open(&leader, &name);
            let elsewhere = other.dir.join(name);
            let own = &contents[skipped..];
            scope.spawn(move || {
                file.write_all(own).unwrap();
                file.sync_all().unwrap();
                assert!(fs::read(elsewhere).unwrap() == own);
            });
        }
    });
}
