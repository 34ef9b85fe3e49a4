//! Limits of a mount: its local disk, the quota of its volume, the size of its log.

use super::*;
use crate::harness::patient_cluster;
use nix::sys::statvfs::statvfs;
use qsfs_jepsen_tests::requirements::has_programs;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::symlink;
use std::thread::{self, JoinHandle};

fn start_patient() -> Option<DevCluster> {
    patient_cluster("--datafile-size 4MiB --push-interval 10m --capacity 2GiB")
}

/// Free bytes according to `df`.
fn available(path: &Path) -> u64 {
    let disk = statvfs(path).unwrap();
    disk.blocks_available() * disk.fragment_size()
}

/// Fills a disk except for `but` bytes, like a program that is unrelated to the mount.
fn fill_disk(dir: &Path, but: u64) -> PathBuf {
    let filler = dir.join("stranger");
    let bytes = available(dir).saturating_sub(but);
    let mut zeros = std::io::repeat(0).take(bytes);
    let copied = std::io::copy(&mut zeros, &mut File::create(&filler).unwrap());
    assert!(copied.is_ok() || but == 0, "{copied:?}");
    filler
}

/// Writers that waited for space blocked the threads that answer the kernel, so a `stat` took 47 s. After the
/// namespace store had met the full disk once, every change failed with EIO until the next mount, even with
/// free space.
#[test]
fn a_full_disk_blocks_no_reader_and_writes_resume_with_free_space() {
    if !is_root_to("mount a small disk") {
        return;
    }
    let Some(mut cluster) = start_patient() else {
        return;
    };
    let second = SecondVolume::create(&cluster, "tight", &[]);
    fs::create_dir(&second.state).unwrap();
    shell(
        cluster.base(),
        "mount -t tmpfs -o size=128m tmpfs tight-state",
    );
    second.mount();
    let kept = random_bytes(1, 300_000);
    write_synced(&second.mount.join("kept"), &kept);

    eprintln!("-- readers beside more writers than there are worker threads");
    let files: Vec<File> = (0..8)
        .map(|number| File::create(second.mount.join(format!("w{number}"))).unwrap())
        .collect();
    let filler = fill_disk(&second.state, 0);
    let write = |mut file: File| thread::spawn(move || file.write_all(&random_bytes(2, 1_000_000)));
    let writers: Vec<JoinHandle<_>> = files.into_iter().map(write).collect();
    let mut looks = 0;
    let mut refused = 0;
    while writers.iter().any(|writer| !writer.is_finished()) {
        // Use names that the kernel has not cached.
        assert!(!second.mount.join(format!("absent{looks}")).exists());
        assert!(fs::read_dir(&second.mount).unwrap().count() >= 9);
        assert!(fs::read(second.mount.join("kept")).unwrap() == kept);
        available(&second.mount);
        // Locks the directory. A few still fit into the last page of the journal.
        if let Err(error) = fs::create_dir(second.mount.join(format!("dir{looks}"))) {
            assert!(is_enospc(&error), "{error}");
            refused += 1;
        }
        looks += 1;
    }
    assert!(
        looks > 20 && refused > 0,
        "{looks} looks while writers waited, {refused} directories refused"
    );
    for writer in writers {
        assert!(is_enospc(&writer.join().unwrap().unwrap_err()));
    }
    eprintln!("-- it is a finding, until there is room");
    assert_eq!(cluster.wait_finding("CLIENT_DISK_FULL"), ["tight"]);
    let findings = format!("{:?}", cluster.status().unwrap().findings);
    assert!(findings.contains(&text(&second.state)), "{findings}");
    fs::remove_file(filler).unwrap();
    wait_for_writes(&second.mount);
    wait_for("the finding to go", || {
        let findings = format!("{:?}", cluster.status()?.findings);
        holds(!findings.contains("CLIENT_DISK_FULL"), findings)
    });

    eprintln!("-- what is pushed makes room before anybody is refused");
    write_synced(&second.mount.join("pushed"), &random_bytes(6, 8_000_000));
    second.sync_in_full();
    let filler = fill_disk(&second.state, 0);
    for number in 0..100 {
        symlink("y".repeat(4_000), second.mount.join(format!("y{number}"))).unwrap();
    }
    fs::remove_file(filler).unwrap();

    eprintln!("-- the namespace store meets the full disk");
    let filler = fill_disk(&second.state, 7 << 20);
    let target = "x".repeat(4_000);
    let link = |number: u64| symlink(&target, second.mount.join(format!("link{number}")));
    let full = (0..20_000).find_map(|number| Some((number, link(number).err()?)));
    let (made, error) = full.expect("the disk never was full");
    assert!(is_enospc(&error), "{error}");
    fs::remove_file(filler).unwrap();
    wait_for("links to be made again", || {
        link(made).map_err(|error| error.to_string())
    });
    // More than fits in memory, so the namespace store must write rows again.
    for number in made + 1..made + 6_000 {
        link(number).unwrap();
    }
    second.sync_in_full();
    second.kill();
    process::unmount_lazily(&second.mount);
    second.mount();
    for number in 0..made + 6_000 {
        let path = second.mount.join(format!("link{number}"));
        assert_eq!(fs::read_link(path).unwrap().to_str(), Some(&*target));
    }
    assert!(fs::read(second.mount.join("kept")).unwrap() == kept);
    second.unmount_with_disk();
    cluster.interrupt();
}

/// Locks the pages of all files in a directory into memory, until the returned process loses its standard input.
fn lock_pages(dir: &std::path::Path) -> std::process::Child {
    use std::io::Read as _;
    use std::process::{Command, Stdio};
    const SCRIPT: &str = "
import ctypes, mmap, os, sys
files = [open(name, 'rb') for name in os.listdir() if os.path.getsize(name)]
maps = [mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) for file in files]
MCL_CURRENT = 1
assert ctypes.CDLL(None).mlockall(MCL_CURRENT) == 0
print(flush=True)
sys.stdin.read()";
    let mut child = Command::new("python3")
        .args(["-c", SCRIPT])
        .current_dir(dir)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let locked = child.stdout.as_mut().unwrap().read_exact(&mut [0]);
    locked.expect("the pages are locked");
    child
}

/// After one failed sync, a mount did not work until the volume was mounted again. The disk in this test is
/// thinly provisioned and overcommitted, so writes succeed and syncs fail.
#[test]
fn a_disk_is_used_again_after_failed_syncs() {
    if !is_root_to("mount a small disk") || !has_programs(&["mkfs.ext4", "fstrim", "python3"]) {
        return;
    }
    let Some(mut cluster) = start_patient() else {
        return;
    };
    let second = SecondVolume::create(&cluster, "thin", &[]);
    fs::create_dir(&second.state).unwrap();
    // The metadata of the filesystem has its space; that of files is returned to the pool.
    shell(
        cluster.base(),
        "mkdir pool; mount -t tmpfs -o size=200m tmpfs pool; fallocate -l 150M pool/disk
         mkfs.ext4 -q -E nodiscard,lazy_itable_init=0,lazy_journal_init=0 pool/disk
         fallocate -l 150M pool/disk; mount -o loop pool/disk thin-state
         fill=thin-state/fill; head -c 100M /dev/zero >$fill; sync $fill; rm $fill; sync thin-state; fstrim thin-state",
    );
    second.mount();
    let kept = random_bytes(1, 300_000);
    write_synced(&second.mount.join("kept"), &kept);
    let filler = fill_disk(&cluster.base().join("pool"), 0);

    let path = |number: &u64| second.mount.join(format!("late{number}"));
    let synced = |number: &u64| {
        fs::write(path(number), random_bytes(*number, 600_000))?;
        File::open(path(number))?.sync_all()
    };
    let refused = (0..300).find(|number| synced(number).is_err());
    let refused = refused.expect("no sync failed");
    // The kernel takes the pages that it could not write for clean. If it reclaims them, the mount cannot resume.
    let mut locker = lock_pages(&second.state.join("datafiles"));
    assert_eq!(cluster.wait_finding("PUSH_BLOCKED"), ["thin"]);
    assert!(File::create(second.mount.join("new")).is_err());
    assert!(fs::read(second.mount.join("kept")).unwrap() == kept);

    fs::remove_file(filler).unwrap();
    wait_for_writes(&second.mount);
    assert!(locker.wait().unwrap().success());
    synced(&refused).unwrap();
    second.sync_in_full();
    second.on(&["cache", "evict"], &["--all"]).ok();
    for number in 0..=refused {
        assert!(fs::read(path(&number)).unwrap() == random_bytes(number, 600_000));
    }
    second.unmount_with_disk();
    cluster.interrupt();
}

/// `volume set --quota` had no effect, and `df` showed no free space for an empty volume with a quota.
#[test]
fn a_quota_limits_file_contents_and_can_be_changed_while_mounted() {
    const MIB: u64 = 1 << 20;

    let Some(mut cluster) = start_patient() else {
        return;
    };
    let second = SecondVolume::create(&cluster, "bounded", &[]);
    let set = |quota: &str| {
        cluster
            .qsfs(&["volume", "set", "bounded", "--quota", quota])
            .ok()
    };
    let mebibyte = random_bytes(3, 1 << 20);
    let write = |name: &str| fs::write(second.mount.join(name), &mebibyte);
    let refused = |outcome: std::io::Result<()>| {
        let errno = outcome.map_err(|error| error.raw_os_error());
        assert_eq!(errno, Err(Some(nix::libc::EDQUOT)));
    };
    set("8MiB");
    second.mount();
    assert_eq!(available(&second.mount), 8 * MIB);
    for number in 0..8 {
        write(&format!("f{number}")).unwrap();
    }
    assert_eq!(available(&second.mount), 0);
    refused(write("ninth"));
    // This also applies to a copy that shares its data with the original.
    let copy = fs::copy(second.mount.join("f3"), second.mount.join("ninth"));
    refused(copy.map(drop));
    eprintln!("-- what needs no more room stays possible");
    fs::remove_file(second.mount.join("ninth")).unwrap();
    let first = File::options().write(true).open(second.mount.join("f0"));
    let first = first.unwrap();
    std::os::unix::fs::FileExt::write_all_at(&first, &random_bytes(4, 100_000), 5_000).unwrap();
    shell(&second.mount, "mkdir d && mv f1 d/ && ln -s d/f1 link");
    eprintln!("-- removing and truncating make room at once");
    fs::remove_file(second.mount.join("f2")).unwrap();
    first.set_len(0).unwrap();
    assert_eq!(available(&second.mount), 2 * MIB);
    write("f2").unwrap();
    write("f0").unwrap();
    drop(first);
    refused(write("ninth"));
    eprintln!("-- a new quota holds without a new mount");
    set("10MiB");
    wait_for("the larger quota", || {
        write("ninth").map_err(|error| error.to_string())
    });
    set("4MiB");
    wait_for("the smaller quota", || {
        let available = available(&second.mount);
        holds(available == 0, available)
    });
    refused(write("tenth"));
    shell(&second.mount, "rm tenth && truncate -s 1000 f3 && rm f4");
    set("0");
    wait_for("no quota", || {
        write("tenth").map_err(|error| error.to_string())
    });
    assert!(available(&second.mount) > 100 * MIB);
    eprintln!("-- nor is it forgotten by the next mount");
    set("9MiB");
    second.on(&["umount"], &[]).ok();
    second.mount();
    assert!(available(&second.mount) < MIB);
    refused(fs::write(
        second.mount.join("large"),
        random_bytes(5, 3 << 20),
    ));
    second.on(&["umount"], &[]).ok();
    cluster.interrupt();
}

/// SIGHUP stopped every daemon, and `mount.log` grew without limit.
#[test]
fn logs_are_reopened_after_rotation_and_the_mount_log_is_bounded() {
    let Some(mut cluster) = start_patient() else {
        return;
    };
    let second = SecondVolume::create(&cluster, "logged", &[]);
    eprintln!("-- a large log is put aside, in place of an older one");
    fs::create_dir(&second.state).unwrap();
    let own = second.state.join("mount.log");
    let large = File::create(&own).unwrap();
    large.set_len(16 << 20).unwrap();
    fs::write(second.state.join("mount.log.1"), "older").unwrap();
    second.mount();
    wait_for("the large log to be put aside", || {
        let length = |path: &Path| fs::metadata(path).map_or(0, |file| file.len());
        let new = length(&own);
        let old = length(&second.state.join("mount.log.1"));
        holds(new < 1 << 20 && old >= 16 << 20, format!("{new} {old}"))
    });
    eprintln!("-- log rotation");
    let pid_of = |naming: &Path, word: &str| {
        let all = process::all_naming(naming);
        let found = all.into_iter().find(|(_, line)| line.contains(word));
        found.unwrap().0
    };
    let of_member = |name: &str| {
        let log = cluster.data().join(name).join("log");
        (cluster.pid(name).unwrap(), log)
    };
    let daemons = [
        (pid_of(&second.state, "mount"), own),
        (
            pid_of(cluster.data(), "dev up"),
            cluster.base().join("dev.log"),
        ),
        of_member("metad-1"),
        of_member("agent-loc1-1"),
    ];
    for (pid, log) in &daemons {
        let rotated = log.with_extension("rotated");
        fs::rename(log, &rotated).unwrap();
        process::signal(*pid, Signal::SIGHUP);
        wait_for("the log to be opened again", || {
            let writes_to = fs::read_link(format!("/proc/{pid}/fd/2")).unwrap();
            holds(writes_to == *log, writes_to.display())
        });
        assert!(process::is_alive(*pid), "{}", log.display());
    }
    write_synced(&second.mount.join("after"), b"it goes on");
    second.sync_in_full();
    second.on(&["umount"], &[]).ok();
    cluster.interrupt();
}
