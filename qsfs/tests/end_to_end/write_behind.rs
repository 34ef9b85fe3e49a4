//! `qsfs mount --shared --write-behind`: new trees are written locally, and nothing is lost or ambiguous.

mod full_volume;
mod unsent;

use crate::harness::patient_cluster;
use crate::replace::replace;
use crate::shared_mounts::{errno, is_locked, make_small_directory, open, report, start};
use crate::shared_stranded::{kill, stranded, wait_stranded};
use nix::sys::signal::Signal;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::failover::ClientMachine;
use qsfs_jepsen_tests::requirements::has_programs;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{DevCluster, wait_for};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::process::Command;

const BEHIND: &[&str] = &["--write-behind", "--never-lead"];
/// Prints all that must be the same on every machine.
const DESCRIBE: &str = "find . -mindepth 1 -printf '%p %i %y %m %n %U %s %T@ %C@ %l\\n' | sort; \
                        find . -type f -print0 | sort -z | xargs -0 sha256sum";

fn limit_upload(cluster: &DevCluster, mount: &ClientMachine, rate: &str) {
    let line = format!("limit {} --upload-limit {rate}", mount.dir.display());
    cluster.run(&line).ok();
}

/// Makes these directories, each with a file `sent` that the volume has and a file `queued` that it lacks. The queue
/// needs many minutes at the upload limit that this sets.
fn fill_queue(cluster: &DevCluster, mount: &ClientMachine, directories: &str) {
    let for_each = |script: &str| {
        shell(
            &mount.dir,
            &format!("for dir in {directories}; do {script}; done"),
        )
    };
    for_each("mkdir -p $dir/below; echo sent > $dir/sent; sync $dir/sent");
    limit_upload(cluster, mount, "20KB");
    for_each(
        "head -c 12M /dev/urandom > $dir/large; echo queued > $dir/below/queued; ln -s sent $dir/link",
    );
}

#[test]
fn a_new_tree_is_the_same_on_every_machine() {
    if !has_programs(&["git", "make", "rsync"]) {
        return;
    }
    let Some((cluster, [leader, owner])) = start([&["--write-behind"], BEHIND]) else {
        return;
    };
    let source = "mkdir -p source/a/b; cd source; for n in $(seq 40); do head -c ${n}000 /dev/urandom > a/b/$n; done; \
                  head -c 9M /dev/urandom > large; ln large hard; ln -s a/b soft; chmod 4711 a/b/1; \
                  printf 'out: a/b/2\\n\\tcp a/b/2 out\\n' > Makefile; tar -cf ../source.tar .; git init -q; \
                  git add .; git -c user.name=test -c user.email=test@localhost commit -qm files";
    shell(cluster.base(), source);
    for (writer, reader, name) in [(&owner, &leader, "one"), (&leader, &owner, "two")] {
        let work = format!(
            "base={}; mkdir {name}; cd {name}; mkdir tar; tar -xf $base/source.tar -C tar; cp -a tar copy; \
             rsync -aH $base/source/a/ rsync; git clone -q file://$base/source git; make -sC git; \
             mv copy/a copy/moved; rm -r copy/moved/b/1*; truncate -s 5 copy/large; echo more >> copy/large; \
             cp -r ../{name}/tar ../{name}-beside; mv ../{name}-beside/a inside; ln tar/large ../{name}-link",
            cluster.base().display()
        );
        shell(&writer.dir, &work);
        let local = shell(&writer.dir.join(name), DESCRIBE);
        File::open(&writer.dir).unwrap().sync_all().unwrap();
        assert_eq!(shell(&reader.dir.join(name), DESCRIBE), local);
        shell(
            &reader.dir.join(name),
            "cd git; git fsck; git diff --exit-code; make -q",
        );
    }

    // More files than the first inode numbers suffice for, and a listing during which the tree is given up.
    shell(&owner.dir, "mkdir many; cd many; seq 4500 | xargs touch");
    let mut listing = fs::read_dir(owner.dir.join("many"))
        .unwrap()
        .map(|entry| entry.unwrap().file_name());
    let mut names: Vec<_> = listing.by_ref().take(10).collect();
    let mut held = open(&owner, "many/1");
    assert_eq!(
        errno(File::create_new(leader.dir.join("many/4500"))),
        Some(libc::EEXIST)
    );
    fs::write(leader.dir.join("many/2"), "leader").unwrap();
    names.extend(listing);
    assert_eq!(
        (names.len(), BTreeSet::from_iter(names).len()),
        (4500, 4500)
    );
    held.write_all(b"owner")
        .and_then(|()| held.sync_all())
        .unwrap();
    for mount in [&owner, &leader] {
        assert_eq!(shell(&mount.dir, "cat many/1 many/2"), "ownerleader");
    }
    drop(held);

    // A snapshot on another machine has what was closed, and an unmount sends the rest.
    shell(
        &owner.dir,
        "mkdir late; echo before > late/before; echo new > new; mv new renamed",
    );
    cluster
        .run(&format!("snapshot create {} now", leader.dir.display()))
        .ok();
    shell(&owner.dir, "mkdir later; echo after > later/after");
    cluster.run(&format!("umount {}", owner.dir.display())).ok();
    let read = "cat .snapshots/now/late/before renamed later/after";
    assert_eq!(shell(&leader.dir, read), "before\nnew\nafter\n");
    assert!(!owner.state.join("write-behind").exists());
}

#[test]
fn others_wait_for_what_they_read_or_change_in_a_tree() {
    let Some((cluster, [leader, owner, other])) = start([&[], BEHIND, &[]]) else {
        return;
    };
    fill_queue(&cluster, &owner, "tree");
    assert_eq!(
        shell(&owner.dir, "cat tree/below/queued tree/link"),
        "queued\nsent\n"
    );
    // What has arrived is read at once, and the size of a file is known before its data arrives.
    let read = shell(&other.dir, "cat tree/sent; stat -c %s tree/large");
    assert_eq!(read, format!("sent\n{}\n", 12 << 20));
    assert!(report(&cluster, &owner).unwrap().buffered_bytes > 10 << 20);
    let status = cluster
        .run(&format!("cache status {}", owner.dir.display()))
        .ok()
        .stdout;
    assert!(status.contains("MiB buffered"), "{status}");
    // The rest of the volume is not held up.
    shell(&other.dir, "mkdir elsewhere; echo x > elsewhere/file");

    let waiting = |mount: &ClientMachine, script: &str| {
        let child = Command::new("sh")
            .args(["-c", script])
            .current_dir(&mount.dir)
            .spawn()
            .unwrap();
        wait_for("the status to show the wait", || {
            let problem = report(&cluster, mount)?.problem;
            holds(
                problem.contains("waits until the mount with --write-behind"),
                problem,
            )
        });
        child
    };
    let mut interrupted = waiting(&other, "exec mkdir tree/interrupted");
    interrupted.kill().unwrap();
    interrupted.wait().unwrap();
    wait_for("the wait to end", || {
        holds(report(&cluster, &other)?.problem.is_empty(), "it is shown")
    });
    let readers = [
        "test \"$(ls tree/below)\" = queued",
        "test $(cat tree/large | wc -c) = 12582912",
    ];
    let readers = readers.map(|script| waiting(&other, script));
    let mut racing = waiting(&other, "! ln -s other tree/link 2>/dev/null");
    let mut locking = waiting(&leader, "flock tree/sent grep -q queued tree/below/queued");
    cluster.run("volume handover dev").ok();
    limit_upload(&cluster, &owner, "off");
    assert!(readers.map(|mut reader| reader.wait().unwrap().success()) == [true; 2]);
    assert!(racing.wait().unwrap().success() && locking.wait().unwrap().success());
    assert_eq!(
        shell(&other.dir.join("tree"), DESCRIBE),
        shell(&owner.dir.join("tree"), DESCRIBE)
    );

    // A lock of the owner holds elsewhere, and a quota is enforced at once.
    fs::create_dir(owner.dir.join("locked")).unwrap();
    let mut locked = open(&owner, "locked/file");
    locked.lock().and_then(|()| locked.write_all(b"x")).unwrap();
    wait_for("the file to arrive", || {
        holds(other.dir.join("locked/file").exists(), "it is missing")
    });
    assert!(is_locked(&open(&other, "locked/file")));
    make_small_directory(&cluster, &owner, 4096);
    fs::create_dir(owner.dir.join("small/below")).unwrap();
    let mut large = open(&owner, "small/below/large");
    assert_eq!(
        errno(large.write_all(&[1; 9000]).and_then(|()| large.sync_all())),
        Some(libc::EDQUOT)
    );
}

#[test]
fn the_queue_survives_a_kill_and_a_replacement() {
    let Some((cluster, [leader, mut owner])) = start([&[], BEHIND]) else {
        return;
    };
    fill_queue(&cluster, &owner, "killed");
    let local = shell(&owner.dir.join("killed"), DESCRIBE);
    kill(&cluster, &mut owner, 2);
    let line = format!(
        "mount dev {} --state-dir {} -f --takeover",
        owner.dir.display(),
        owner.state.display()
    );
    let refusal = cluster.run(&line).stderr;
    assert!(refusal.contains("mount once with --shared"), "{refusal}");
    let next = ClientMachine::mount(&cluster, 2, &["-o", "shared,write_behind,never_lead"]);
    assert_eq!(shell(&next.dir.join("killed"), DESCRIBE), local);
    assert_eq!(shell(&leader.dir.join("killed"), DESCRIBE), local);

    // A small limit of the backlog slows the writer down, and loses nothing.
    cluster
        .run("limit ~/client-2 --max-at-risk 4MiB --upload-limit 8MB")
        .ok();
    shell(
        &next.dir,
        "mkdir replaced; head -c 20M /dev/urandom > replaced/large",
    );
    assert!(report(&cluster, &next).unwrap().buffered_bytes < 9 << 20);
    let mut held = open(&next, "replaced/held");
    held.write_all(b"before ").unwrap();
    replace(&cluster, &next, "-o shared,write_behind,never_lead");
    held.write_all(b"after").unwrap();
    drop(held);
    shell(
        &next.dir,
        "mkdir again; echo again > again/file; sync again",
    );
    assert_eq!(
        shell(&leader.dir, "cat replaced/held again/file"),
        "before afteragain\n"
    );
    shell(
        cluster.base(),
        "cmp client-1/replaced/large client-2/replaced/large",
    );
    cluster.run("umount ~/client-2").ok();
    assert_eq!(stranded(&cluster), Ok(0));
}

#[test]
fn after_a_long_sleep_only_the_work_in_a_touched_tree_is_stranded() {
    let Some((cluster, [leader, owner])) = start([&[], BEHIND]) else {
        return;
    };
    fill_queue(&cluster, &owner, "touched untouched");
    let large = fs::read(owner.dir.join("touched/large")).unwrap();
    let untouched = shell(&owner.dir.join("untouched"), DESCRIBE);
    let mut held = open(&owner, "touched/below/queued");
    owner.signal(Signal::SIGSTOP);
    // A child process would hang when it closes its copy of `held`.
    fs::write(leader.dir.join("touched/new"), "leader\n").unwrap();
    owner.signal(Signal::SIGCONT);
    limit_upload(&cluster, &owner, "off");
    wait_stranded(&cluster);
    wait_for("the end of the queue", || {
        fs::symlink_metadata(leader.dir.join("untouched/link"))
    });
    assert_eq!(
        errno(held.write_all(b"x").and_then(|()| held.sync_all())),
        Some(libc::EIO)
    );
    shell(&owner.dir, "sync untouched");
    assert_eq!(shell(&leader.dir.join("untouched"), DESCRIBE), untouched);
    // The volume has heard of this name before the sleep, or at the latest when the owner has returned.
    let accepted = "cat touched/new; if ls touched/below; then false; fi; touch -a touched/below; ls touched/below";
    assert_eq!(shell(&owner.dir, accepted), "leader\n");

    let kept = owner.status(&cluster)["stranded_trees"][0]
        .as_str()
        .map(std::path::PathBuf::from)
        .unwrap();
    assert_eq!(
        shell(&kept, "cat touched/below/queued; readlink touched/link"),
        "queued\nsent\n"
    );
    assert!(fs::read(kept.join("touched/large")).unwrap() == large);
    cluster
        .run(&format!(
            "cache discard --apply --state-dir {}",
            owner.state.display()
        ))
        .ok();
    wait_for("the finding to end", || {
        holds(stranded(&cluster)? == 0, "it stays")
    });
}

#[test]
fn a_mount_that_must_not_lead_waits_for_another() {
    let Some((cluster, [_leader, never])) = start([&[], BEHIND]) else {
        return;
    };
    assert_ne!(cluster.run("volume handover dev").code, 0);
    cluster.run("umount ~/client-1").ok();
    wait_for("the mount to miss a leader", || {
        let problem = report(&cluster, &never)?.problem;
        holds(problem.contains("no mount holds the lease"), problem)
    });
    let next = ClientMachine::mount(&cluster, 3, &["--shared"]);
    shell(&never.dir, "echo x > file; sync file");
    assert!(next.dir.join("file").exists() && report(&cluster, &next).unwrap().leads);
}

#[test]
fn full_backends_and_the_quota_of_the_volume_lose_nothing_silently() {
    let Some(cluster) = patient_cluster(
        "--locations 3 --backends 1 --policy 2+1 --datafile-size 4MiB --capacity 48MiB",
    ) else {
        return;
    };
    cluster.run("umount ~/mnt").ok();
    let leader = ClientMachine::mount(&cluster, 1, &["--shared"]);
    let owner = ClientMachine::mount(&cluster, 2, &[&["--shared"], BEHIND].concat());
    fill_queue(&cluster, &owner, "tree");
    let local = shell(&owner.dir.join("tree"), DESCRIBE);
    shell(
        &leader.dir,
        "n=0; while dd if=/dev/urandom of=filler-$((n += 1)) bs=1M count=4 conv=fsync; do :; done",
    );
    limit_upload(&cluster, &owner, "off");
    wait_for("the status to show the queue", || {
        let problem = report(&cluster, &owner)?.problem;
        holds(problem.contains("stay on this machine: No space"), problem)
    });
    assert_eq!(
        errno(File::open(owner.dir.join("tree")).unwrap().sync_all()),
        Some(libc::ENOSPC)
    );
    shell(&owner.dir, "rm filler-*");
    wait_for("the queue to be sent", || {
        File::open(owner.dir.join("tree"))
            .unwrap()
            .sync_all()
            .map_err(|error| error.to_string())
    });
    assert_eq!(shell(&leader.dir.join("tree"), DESCRIBE), local);

    cluster.run("volume set dev --quota 16MiB").ok();
    for mount in [&leader, &owner] {
        wait_for("the quota to apply", || {
            let size = shell(&mount.dir, "df --output=size -B 1M . | tail -1");
            holds(size.trim() == "16", size)
        });
    }
    fs::create_dir(owner.dir.join("more")).unwrap();
    let mut large = open(&owner, "more/large");
    let written = large
        .write_all(&vec![1; 12 << 20])
        .and_then(|()| large.sync_all());
    assert_eq!(errno(written), Some(libc::EDQUOT));
}
