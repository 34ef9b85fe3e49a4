//! Queued work that does not arrive, because its owner sleeps or dies, or because its queue is damaged.

use super::{BEHIND, fill_queue, limit_upload};
use crate::filled_cluster::assert_has;
use crate::shared_mounts::{errno, report, start};
use crate::shared_stranded::{kill, stranded, wait_stranded};
use nix::sys::signal::Signal;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::failover::ClientMachine;
use qsfs_jepsen_tests::s3::GatewayProcess;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{DevCluster, wait_for};
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

fn stranded_trees(cluster: &DevCluster, mount: &ClientMachine) -> Vec<PathBuf> {
    serde_json::from_value(mount.status(cluster)["stranded_trees"].take()).unwrap()
}

/// Waits until the volume has learned that the queue has more of these paths.
fn wait_marked(mount: &ClientMachine, paths: &[&str]) {
    for path in paths {
        wait_for("the mark of an incomplete file", || {
            // The name is looked up, and so waits until it has arrived.
            let (path, name) = (mount.dir.join(path), "trusted.qsfs.incomplete");
            rustix::fs::lgetxattr(path, name, &mut [0_u8; 0][..])
        });
    }
}

/// `cp -r old new && rm -r old` left the volume with neither, and every command confirmed that.
#[test]
fn nothing_behind_stranded_work_takes_effect_or_is_confirmed() {
    let options = [BEHIND, &["--cache-limit", "32MiB"]].concat();
    let Some((cluster, [desk, mut laptop])) = start([&[], &options]) else {
        return;
    };
    let sources = "mkdir old; for n in 1 2 3; do head -c 1M /dev/urandom > old/$n; done; ln -s 1 old/link; \
                   chmod 640 old/2; touch -d 2020-01-01 old/2; echo other > other";
    shell(&desk.dir, sources);
    // The beginning of `long` leaves the queue, so its stranded copy needs the volume.
    shell(
        &laptop.dir,
        "mkdir new; head -c 40M /dev/zero > new/long; echo one > new/state.new; sync new; mkdir thesis",
    );
    let used: u64 = shell(&laptop.state, "du -sm write-behind | cut -f1")
        .trim()
        .parse()
        .unwrap();
    assert!(used <= 24, "the queue takes {used} MiB of a cache of 32");
    cluster.run("cache evict ~/client-2 --all").ok();
    limit_upload(&cluster, &laptop, "20KB");
    let work = "cp -a old new/; echo end >> new/long; mv new/state.new new/state; cp new/state new/copy; cd new; \
                find . -type f -printf '%p %m %s %T@\\n' | sort";
    let described = shell(&laptop.dir, work);
    let waiting = |script: &str| {
        Command::new("sh")
            .args(["-c", script])
            .current_dir(&laptop.dir)
            .spawn()
            .unwrap()
    };
    let saves = "echo one > thesis/text; echo two > thesis/new; mv thesis/new thesis/text";
    shell(&laptop.dir, saves);
    let mut removal = waiting("rm -r old");
    wait_marked(&desk, &["new", "new/long"]);
    laptop.signal(Signal::SIGSTOP);
    // The desk has only a part, and does not take it for the whole.
    assert_eq!(
        errno(File::open(desk.dir.join("new/long"))),
        Some(libc::EBUSY)
    );
    assert_has(
        &report(&cluster, &desk).unwrap().problem,
        &["is gone", "touch -a"],
    );
    let listed = Vec::from_iter(fs::read_dir(desk.dir.join("new")).unwrap().map(errno));
    assert!(
        matches!(listed[..], [None, .., Some(libc::EBUSY)]),
        "{listed:?}"
    );
    fs::write(desk.dir.join("new/.directory"), "").unwrap();
    laptop.signal(Signal::SIGCONT);
    limit_upload(&cluster, &laptop, "off");
    assert!(!removal.wait().unwrap().success());
    assert_eq!(shell(&desk.dir, "ls old"), "1\n2\n3\nlink\n");
    assert_eq!(shell(&desk.dir, "cat thesis/*"), "two\n");
    wait_stranded(&cluster);
    let kept = wait_for("the stranded files", || {
        stranded_trees(&cluster, &laptop)
            .pop()
            .ok_or("there are none")
    });
    assert_eq!(
        shell(
            &kept,
            "cd new; find . -type f -printf '%p %m %s %T@\\n' | sort"
        ),
        described
    );
    shell(
        &kept,
        &format!(
            "diff -r new/old {}/old; tail -c 4 new/long | grep -qx end",
            desk.dir.display()
        ),
    );

    let original = File::options().write(true).open(laptop.dir.join("old/1"));
    assert_eq!(
        errno(original.unwrap().write_all_at(b"x", 0)),
        Some(libc::EIO)
    );

    // The next process knows all that too.
    cluster.run("umount ~/client-2").code_is(1);
    wait_for("the mount to end", || holds(laptop.has_ended(), "it runs"));
    let laptop = ClientMachine::mount(&cluster, 2, &[&["--shared"], &options[..]].concat());
    assert_eq!(
        errno(fs::remove_file(laptop.dir.join("old/1"))),
        Some(libc::EIO)
    );
    // The incomplete file can be opened only for writing.
    let sync = |path: &str| {
        let (path, mut options) = (laptop.dir.join(path), File::options());
        let options = options.read(path.is_dir()).write(!path.is_dir());
        options.open(path)?.sync_all()
    };
    for _ in 0..2 {
        assert_eq!(
            [errno(sync("new")), errno(sync("new/long"))],
            [Some(libc::EIO); 2]
        );
    }
    sync("other").unwrap();
    fs::remove_file(laptop.dir.join("other")).unwrap();
    assert_has(
        &cluster.run("sync ~/client-2").code_is(1).stderr,
        &["could not send", "cache export"],
    );
    cluster.run("cache export ~/client-2 --to ~/rescued").ok();
    shell(cluster.base(), "diff -r rescued/*/new/old client-1/old");
    shell(cluster.base(), "[ $(stat -c %a rescued/*) = 700 ]");
    cluster.run("sync ~/client-2").ok();
    shell(&laptop.dir, "sync new; rm -r old");
    wait_for("the finding to end", || {
        holds(stranded(&cluster)? == 0, "it stays")
    });
}

/// The status said "at risk: nothing", and the mount after one flipped bit dropped all later files without a word.
#[test]
fn the_queue_of_a_dead_mount_is_reported_and_exported_and_its_damage_loses_one_file() {
    let Some((cluster, [desk, mut laptop])) = start([&[], BEHIND]) else {
        return;
    };
    fill_queue(&cluster, &laptop, "tree");
    let large = fs::read(laptop.dir.join("tree/large")).unwrap();
    wait_for("the report of the queue", || {
        fs::metadata(laptop.state.join("stranded"))
    });
    assert_eq!(stranded(&cluster), Ok(0));
    kill(&cluster, &mut laptop, 2);
    wait_stranded(&cluster);
    let state = laptop.state.display();
    let cache = |command: &str| {
        cluster
            .run(&format!("cache {command} --state-dir {state}"))
            .ok()
            .stdout
    };
    for command in ["status", "export", "discard"] {
        assert_has(&cache(command), &["queue", "12"]);
    }
    cache("export --to ~/rescued");
    assert_eq!(
        shell(cluster.base(), "cat rescued/queue/*/tree/below/queued"),
        "queued\n"
    );
    assert_eq!(
        shell(cluster.base(), "cat rescued/queue/*/tree/large | wc -c").trim(),
        large.len().to_string()
    );
    // Neither a snapshot nor reading takes the tree from its owner.
    cluster.run("snapshot create ~/client-1 while-away").ok();
    shell(&desk.dir, "if ls -lR tree; then false; fi");

    let segment = laptop.state.join("write-behind/0000000000000001.queue");
    let segment = File::options().write(true).open(segment).unwrap();
    segment.write_all_at(b"damage", 6 << 20).unwrap();
    let next = ClientMachine::mount(&cluster, 2, &[&["--shared"], BEHIND].concat());
    let kept = wait_for("the stranded files", || {
        stranded_trees(&cluster, &next)
            .pop()
            .ok_or("there are none")
    });
    let names = "find tree -type f | sort; cat tree/below/queued";
    assert_eq!(
        shell(&kept, names),
        "tree/below/queued\ntree/large.qsfs-incomplete\nqueued\n"
    );
    assert_eq!(
        errno(File::open(desk.dir.join("tree/large"))),
        Some(libc::EBUSY)
    );
    shell(&desk.dir, "touch -a tree/large");
    let arrived = fs::read(desk.dir.join("tree/large")).unwrap();
    assert!(arrived.len() > 4 << 20 && large.starts_with(&arrived));
    assert_has(
        &cluster.run("umount ~/client-2").code_is(1).stderr,
        &["could not send"],
    );
}

/// The last write that was left counted as the end of its file, which then passed for complete.
#[test]
fn a_file_stays_incomplete_if_a_power_failure_has_cut_the_queue() {
    let Some((cluster, [desk, mut laptop])) = start([&[], BEHIND]) else {
        return;
    };
    fill_queue(&cluster, &laptop, "tree");
    // This directory is filled behind the large file, so the volume then knows that the queue was longer.
    wait_marked(&desk, &["tree/large", "tree/below"]);
    kill(&cluster, &mut laptop, 2);
    shell(
        &laptop.state,
        "truncate -s 3M write-behind/0000000000000001.queue",
    );
    let next = ClientMachine::mount(&cluster, 2, &[&["--shared"], BEHIND].concat());
    limit_upload(&cluster, &next, "off");
    cluster.run("sync ~/client-2").ok();
    assert!(fs::metadata(desk.dir.join("tree/large")).unwrap().len() > 2 << 20);
    assert_eq!(read_whole(&desk.dir.join("tree/large")), Some(libc::EBUSY));
    assert_eq!(shell(&desk.dir, "cat tree/sent"), "sent\n");
}

/// `--takeover` failed for ever, and the removed file kept its space.
#[test]
fn a_lost_owner_blocks_nothing_and_keeps_no_space() {
    let Some((cluster, [mut laptop])) = start([&["--write-behind"]]) else {
        return;
    };
    shell(
        &laptop.dir,
        "mkdir notes; head -c 20M /dev/zero > notes/temporary; sync notes; rm notes/temporary",
    );
    wait_for("the space to return while the directory is owned", || {
        let used = shell(
            &laptop.dir,
            "date >> notes/log; df --output=used -B 1M . | tail -1",
        );
        holds(
            used.trim()
                .parse()
                .is_ok_and(|mebibytes: u64| mebibytes < 10),
            used,
        )
    });
    let numbers = shell(&laptop.dir, "mkdir next; stat -c %i notes next");
    let numbers = Vec::from_iter(numbers.lines().map(|number| number.parse::<u64>().unwrap()));
    assert!(numbers[1] - numbers[0] <= 16, "{numbers:?}");
    shell(
        &laptop.dir,
        "cd notes; echo one > letter; echo two > new; mv new letter; sync letter",
    );
    kill(&cluster, &mut laptop, 1);
    let rescue = ClientMachine::mount(&cluster, 2, &["--takeover"]);
    assert_eq!(shell(&rescue.dir, "cat notes/letter"), "two\n");
    cluster.run("snapshot create ~/client-2 rescued").ok();
    cluster.run("umount ~/client-2").ok();
    let shared = ClientMachine::mount(&cluster, 3, &["--shared"]);
    assert_eq!(shell(&shared.dir, "cat notes/letter"), "two\n");
}

/// Followers, snapshots, extractions, and every mount after the stranding read the part without an error.
#[test]
fn nobody_reads_a_part_as_the_whole_and_complete_files_stay_readable() {
    let Some((cluster, [desk, laptop])) = start([&[], BEHIND]) else {
        return;
    };
    let follower = ClientMachine::mount(&cluster, 3, &["-o", "ro"]);
    shell(
        &laptop.dir,
        "mkdir -p tree/done tree/below; echo done > tree/done/file; echo start > tree/large
         touch tree/below/empty; sync tree",
    );
    fill_queue(&cluster, &laptop, "tree");
    shell(&laptop.dir, "echo late >> tree/below/empty");
    wait_for("the follower to refuse the part", || {
        let parts = ["tree/large", "tree/below", "tree/below/empty"];
        let errors = parts.map(|path| read_whole(&follower.dir.join(path)));
        holds(errors == [Some(libc::EBUSY); 3], format!("{errors:?}"))
    });
    laptop.signal(Signal::SIGSTOP);
    cluster.run("snapshot create ~/client-1 away").ok();
    let assert_parts_refused = |root: &Path| {
        assert_eq!(shell(root, "cat tree/sent tree/done/*"), "sent\ndone\n");
        for path in ["tree", "tree/below", "tree/large"] {
            assert_eq!(read_whole(&root.join(path)), Some(libc::EBUSY), "{path}");
        }
        shell(
            root,
            "[ $(ls tree | wc -l) = 4 ]; if cp tree/large /dev/null; then false; fi",
        );
        let archived = shell(
            root,
            "(tar -c tree/below/empty 2>&1 || true) | grep -ac 'Cannot open\\|Read error'",
        );
        assert_eq!(archived, "1\n", "{}", root.display());
    };
    for root in [&desk.dir, &desk.dir.join(".snapshots/away"), &follower.dir] {
        assert_parts_refused(root);
    }

    // Neither the stranding nor a change that is made in ignorance accepts a part.
    shell(
        &desk.dir,
        "chmod -R g+w tree || true; touch tree/large; mv tree/large tree/moved; mv tree/moved tree/large",
    );
    laptop.signal(Signal::SIGCONT);
    limit_upload(&cluster, &laptop, "off");
    wait_stranded(&cluster);
    assert_parts_refused(&desk.dir);
    wait_for("the mount to name the part", || {
        let problem = report(&cluster, &desk)?.problem;
        holds(problem.contains("has sent only a part"), problem)
    });
    cluster.run("sync ~/client-1").ok();
    assert_commands_report_parts(&cluster);
    shell(cluster.base(), "mkdir usb view");
    cluster.run("mirror dev ~/usb").ok();
    cluster
        .run("mount dev ~/view --kit ~/dev/volume.kit --from ~/usb")
        .ok();
    assert_parts_refused(&cluster.base().join("view"));
    cluster.run("umount ~/view").ok();
    let mut gateway = GatewayProcess::start(&cluster, "gateway", &[]);
    let client = gateway.client(&gateway.create_key(&cluster, &["--all-buckets"]));
    let statuses = ["tree/sent", "tree/large", "tree"].map(|path| client.get(path).status);
    assert_eq!(statuses, [200, 503, 503]);
    assert_eq!(client.request("HEAD", "tree/large", &[], &[]).status, 503);
    gateway.stop();

    drop(laptop);
    cluster.run("umount ~/client-1").ok();
    let caching = ClientMachine::mount(&cluster, 5, &["--takeover", "-o", "writeback"]);
    // The kernel would keep the size of 1.
    shell(&caching.dir, "if touch -a tree/below/empty; then false; fi");
    cluster.run("umount ~/client-5").ok();
    // Without `open`, the first read fails.
    let unshared = ClientMachine::mount(&cluster, 4, &["--takeover", "-o", "noopen"]);
    assert_parts_refused(&unshared.dir);
    let repairs = "echo whole > tree/large; touch -a tree/below; ls tree/below; cat tree/large";
    assert_eq!(shell(&unshared.dir, repairs), "empty\nwhole\n");
    shell(
        &unshared.dir,
        "if rm -r tree; then false; fi; find tree -type d -exec touch -a {} \\; ; rm -r tree",
    );
}

fn assert_commands_report_parts(cluster: &DevCluster) {
    let checked = cluster.run("fsck dev --kit ~/dev/volume.kit").code_is(3);
    let lines = "incomplete: tree\nincomplete: tree/below\nincomplete: tree/below/empty\n\
                 incomplete: tree/large\nchecked";
    assert_has(&checked.stdout, &[lines]);
    let extracted = cluster
        .run("extract --kit ~/dev/volume.kit --from ~/dev --to ~/extracted")
        .code_is(3);
    assert_has(
        &(extracted.stdout + &extracted.stderr),
        &[
            "tree/large: incomplete",
            "tree/below: incomplete",
            "lists 4 paths",
            "qsfs cache export",
        ],
    );
    assert_eq!(
        shell(cluster.base(), "cd extracted; find tree -type f | sort"),
        "tree/below/empty.qsfs-incomplete\ntree/done/file\ntree/large.qsfs-incomplete\ntree/sent\n"
    );
}

/// Reads a file or lists a directory, and returns the first error.
fn read_whole(path: &Path) -> Option<i32> {
    match path.is_dir() {
        true => errno(
            fs::read_dir(path).and_then(|mut names| names.try_for_each(|name| name.map(drop))),
        ),
        false => errno(fs::read(path)),
    }
}
