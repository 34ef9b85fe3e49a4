//! The situations in which a move could cost a file, an attribute or privacy.

use super::DESCRIBE;
use crate::filled_cluster::assert_has;
use crate::harness::{PROGRAM, patient_cluster};
use qsfs_jepsen_tests::binary::run_within;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::requirements::{has_programs, is_root_to};
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{DevCluster, wait_for};
use std::fs::File;
use std::os::unix::net::UnixListener;
use std::process::Command;
use std::time::Duration;

const XATTRS: &str = "find . | sort | xargs -d '\\n' getfattr -h -d -m -";

/// Maps the files that are its arguments, and closes them. Meanwhile it runs the command after `--`.
const WHILE_MAPPED: &str = "import mmap, os, subprocess, sys
end = sys.argv.index('--')
kept = [mmap.mmap(os.open(path, os.O_RDWR), 0) for path in sys.argv[1:end]]
os.closerange(3, 99)
os._exit(subprocess.call(sys.argv[end + 1:]))";

/// Runs a command, and prints the peak of its memory in KiB.
const PEAK_MEMORY: &str = "import resource, subprocess, sys
subprocess.run(sys.argv[1:], check=True, stdout=sys.stderr)
print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)";

pub(super) fn cluster_with(programs: &[&str]) -> Option<DevCluster> {
    (is_root_to("mount filesystems and change owners") && has_programs(programs))
        .then(|| patient_cluster(""))?
}

/// Runs a script in the directory of the test, and returns the words of its output.
pub(super) fn words(cluster: &DevCluster, script: &str) -> String {
    let output = shell(cluster.base(), &format!("export LC_ALL=C; {script}"));
    output.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// A command that runs in the directory of the test.
pub(super) fn command(cluster: &DevCluster, program: &str) -> Command {
    let mut command = Command::new(program);
    command
        .current_dir(cluster.base())
        .env("HOME", cluster.scratch("home"));
    command
}

/// The removal of an original through a pool also removed its copy, and any other file that had its name.
#[test]
fn a_pool_that_includes_the_volume_loses_no_file() {
    let Some(cluster) = cluster_with(&["mergerfs", "bindfs"]) else {
        return;
    };
    let sh = |script| words(&cluster, script);
    sh("mkdir -p {a,b}/all/sub pool guarded view; echo 1 > a/all/one; echo 2 > b/all/sub/two; ln b/all/{sub/two,link}
        echo shown > a/all/twin; echo hidden > b/all/twin; echo log > b/all/open; touch -d @1000 {a,b}/all/sub
        mergerfs $PWD/a:$PWD/b:$PWD/mnt pool; mergerfs $PWD/a:$PWD/b=RO guarded; bindfs pool view");
    cluster
        .run("move ~/guarded/all ~/mnt/all")
        .fails_naming(&["is read-only"]);
    cluster
        .run("move ~/view/all ~/mnt/all --assume-idle")
        .fails_naming(&["shows a pool"]);
    let writer = File::options()
        .append(true)
        .open(cluster.base().join("b/all/open"))
        .unwrap();
    cluster.run("move ~/pool/all ~/mnt/all").fails_naming(&[
        "b/all/twin stays",
        "open stays: a program",
        "2 paths",
    ]);
    assert_eq!(
        sh("cat mnt/all/{one,sub/two,twin} b/all/twin"),
        "1 2 shown hidden"
    );
    assert_eq!(
        sh("stat -c %h mnt/all/link; stat -c %Y mnt/all/sub"),
        "2 1000"
    );
    drop(writer);
    sh("mv b/all/{twin,other}");
    cluster.run("move ~/pool/all ~/mnt/all").ok();
    assert_eq!(
        sh("find {a,b}/all -mindepth 1; ls -A mnt/all"),
        "link one open other sub twin"
    );

    // Neither branch alone looks like a backend.
    sh(
        "mkdir -p a/more/backend b/more/backend/pieces; touch a/more/backend/qsfs-label b/more/backend/pieces/1",
    );
    cluster.run("move ~/pool/more ~/mnt/more").ok();
    cluster
        .run("move ~/pool/more/backend/pieces ~/mnt/more")
        .fails_naming(&["data of QSFS itself"]);
    assert_eq!(sh("ls -A mnt/more; ls b/more/backend/pieces"), "1");
}

/// A file that both paths led to was compared with itself, and removed.
#[test]
fn no_view_or_mount_makes_a_file_its_own_copy() {
    let Some(cluster) = cluster_with(&["bindfs"]) else {
        return;
    };
    let sh = |script| words(&cluster, script);
    sh("mkdir -p mnt/{docs/sub,work,in/sub} view whole bound lower overlay old/sub; echo only > mnt/docs/sub/file
        bindfs mnt/docs view; bindfs mnt whole; mount --bind mnt/docs bound; ln -s mnt/docs link
        mount -t overlay -o lowerdir=lower,upperdir=mnt/docs,workdir=mnt/work overlay overlay
        echo mine > old/sub/file; mount --bind old/sub mnt/in/sub");
    for (arguments, refusal) in [
        ("~/view ~/mnt/docs", "--assume-idle"),
        ("~/view ~/mnt/docs --assume-idle", "shows the volume"),
        ("~/view ~/mnt/docs/sub --assume-idle", "shows the volume"),
        ("~/overlay ~/mnt/docs", "shows the volume"),
        ("~/bound ~/mnt/docs", "in a volume already"),
        ("~/link ~/mnt/docs", "in a volume already"),
        ("~/old ~/whole/new", "another filesystem"),
        ("~/old ~/mnt/in", "another filesystem"),
        ("~/old/sub ~/mnt/in/sub", "another filesystem"),
    ] {
        cluster
            .run(&format!("move {arguments}"))
            .fails_naming(&[refusal]);
        assert_eq!(
            sh("find mnt/docs old -type f -print -exec cat {} ';'"),
            "mnt/docs/sub/file only old/sub/file mine",
            "{arguments}"
        );
    }

    // Views of other disks can be moved. A bind mount below the source is not a part of it.
    sh("umount mnt/in/sub view overlay; mkdir upper work lower/sub; echo low > lower/sub/file; echo up > upper/file
        ln lower/sub/file lower/link
        mount -t overlay -o lowerdir=lower,upperdir=upper,workdir=work overlay overlay; bindfs old view
        mkdir disk; mount -t tmpfs disk disk; mkdir -p disk/{from/bound,other}; echo other > disk/other/file
        mount --bind disk/other disk/from/bound");
    cluster.run("move ~/overlay ~/mnt/a").ok();
    assert_eq!(sh("stat -c %h mnt/a/link"), "2");
    cluster.run("move ~/view ~/mnt/b --assume-idle").ok();
    assert_has(
        &cluster.run("move ~/disk/from ~/mnt/c").ok().stderr,
        &["bound stays"],
    );
    assert_eq!(
        sh("find overlay old -mindepth 1; cat mnt/{a,a/sub,b/sub}/file disk/other/file"),
        "up low mine other"
    );
}

/// Only `/proc` was searched, which shows no loop device, no mapping on btrfs, and no process outside of a container.
#[test]
fn files_in_use_stay() {
    let Some(cluster) = cluster_with(&["mkfs.btrfs", "mkfs.ext4", "python3"]) else {
        return;
    };
    let sh = |script| words(&cluster, script);
    sh("mkdir old guest lower upper work overlay; truncate -s 128M disk; mkfs.btrfs -q disk; mount -o loop disk old
        truncate -s 8M old/image; mkfs.ext4 -q old/image; mount -o loop old/image guest; sync -f guest
        echo text | tee old/{mapped,log,read,idle} upper/mapped; mkfifo upper/pipe
        mount -t overlay -o lowerdir=lower,upperdir=upper,workdir=work overlay overlay");
    let path = |name| cluster.base().join(name);
    let users = (
        File::options().append(true).open(path("old/log")).unwrap(),
        File::open(path("old/read")).unwrap(),
        UnixListener::bind(path("old/socket")).unwrap(),
        File::options()
            .read(true)
            .write(true)
            .open(path("overlay/pipe"))
            .unwrap(),
    );
    for (source, wrapper) in [
        ("old", "unshare -p --fork --mount-proc"),
        ("overlay", "env"),
    ] {
        let mut mover = command(&cluster, "python3");
        mover.args(["-c", WHILE_MAPPED, &format!("{source}/mapped"), "--"]);
        mover
            .args(wrapper.split(' '))
            .args([PROGRAM, "move", source, "mnt/new"]);
        run_within(&mut mover, Duration::from_mins(5))
            .code_is(1)
            .fails_naming(&["mapped stays: a program"]);
    }
    assert_eq!(sh("ls -A old"), "image log mapped read socket");
    assert_eq!(sh("ls -A overlay"), "mapped pipe");
    assert_eq!(sh("ls -A mnt/new"), "idle");
    drop(users);
    sh("umount guest; echo edited >> old/read");
    // The kernel releases a loop device in the background.
    qsfs_jepsen_tests::wait::wait_for_success("the move", || cluster.run("move ~/old ~/mnt/new"));
    assert_eq!(
        sh("ls -A old; ls -A mnt/new"),
        "idle image log mapped read socket"
    );
}

/// A file that was saved in the volume during its batch was deleted as a bad copy.
#[test]
fn what_others_save_during_a_move_stays() {
    let Some(cluster) = patient_cluster("") else {
        return;
    };
    let sh = |script| words(&cluster, script);
    sh("mkdir old; echo draft | tee old/{here,there}; head -c 8M /dev/urandom > old/z");
    cluster.run("limit ~/mnt --upload-limit 100kB").ok();
    std::thread::scope(|threads| {
        let mover = threads.spawn(|| cluster.run("move ~/old ~/mnt"));
        wait_for("the copies", || {
            holds(
                cluster.mount().join("z").exists(),
                "the last one is missing",
            )
        });
        sh("for file in old/here mnt/there old/new; do echo saved > $file~; mv $file~ $file; done");
        cluster.run("limit ~/mnt --upload-limit off").ok();
        mover.join().unwrap().code_is(1).fails_naming(&[
            "/here stays: a program",
            "there stays: somebody has changed",
            "new stays: it has appeared",
        ]);
    });
    cluster.run("move ~/old ~/mnt").fails_naming(&["2 paths"]);
    assert_eq!(
        sh("cat old/here mnt/{there,new} old/there"),
        "saved saved saved draft"
    );

    // This is what runs leave that are killed while an original is aside. The second name is too long for the prefix.
    sh(
        "mkdir -p killed/.qsfs-aside-; cd killed; echo short > .qsfs-aside-a
        echo long > .qsfs-aside-/b$(printf %0254d); echo former > .qsfs-aside-c; echo saved > c",
    );
    cluster
        .run("move ~/killed ~/mnt/killed")
        .fails_naming(&["aside-c stays: a move has renamed it", "1 path"]);
    assert_eq!(
        sh("cat mnt/killed/* killed/.qsfs-aside-c; ls -A killed"),
        "short long saved former .qsfs-aside-c"
    );
}

/// Copies inherited the default ACL of the volume, and those of `rsync -a` passed without ACLs, tags and hard links.
#[test]
fn attributes_links_and_privacy_end_up_as_after_mv() {
    let Some(cluster) = cluster_with(&["rsync", "setfacl", "setfattr"]) else {
        return;
    };
    let sh = |script| words(&cluster, script);
    sh("mkdir -p model/{album,taxes} mnt/share; setfacl -d -m u:1001:rwx mnt/share; cd model
        echo a | tee album/{1,2} taxes/2026; ln album/2 best; mkfifo taxes/pipe; chmod 640 taxes/*; chmod 2750 taxes
        chown -R 1000:1000 taxes; setfattr -n user.tags -v wedding album album/1
        setfacl -m u:1001:--- album album/1; setfacl -d -m u:1002:rwx album; cd ..
        cp -a model fresh; cp -a model begun; rsync -a begun mnt/");
    let describe = |dir: &str| shell(&cluster.base().join(dir), &format!("{DESCRIBE}; {XATTRS}"));
    for (from, to) in [("fresh", "mnt/share/fresh"), ("begun", "mnt/begun")] {
        cluster.run(&format!("move ~/{from} ~/{to}")).ok();
        assert_eq!(describe(to), describe("model"));
    }
    assert_eq!(sh("find fresh begun -mindepth 1"), "");

    sh("mkdir -p old/{private,team}; echo a | tee old/{tagged,opened,edited,first}; ln old/{first,second}
        rsync -a old mnt/; echo a > old/private/diary; chmod 700 old/private
        setfacl -d -m u:1002:rwx old/team; touch -d @1000 old/team; setfacl -m u:1001:r mnt/old/opened
        setfattr -n user.tags -v mine old/{tagged,edited}; setfattr -n user.tags -v theirs mnt/old/tagged
        for name in edited second; do echo b > mnt/old/$name; touch -r old/$name mnt/old/$name; done");
    cluster
        .run("move ~/old ~/mnt/old")
        .code_is(1)
        .fails_naming(&[
            "private stays: it is private",
            "lacks its ACLs",
            "is a separate file",
        ]);
    assert_eq!(
        sh("ls old"),
        "edited first opened private second tagged team"
    );
    assert_eq!(
        sh("cd mnt/old; ls private; getfattr -d edited; cat edited second"),
        "b b"
    );
}

/// The move of a whole disk took the mirror of the volume into that volume.
#[test]
fn everything_of_qsfs_stays() {
    let Some(cluster) = cluster_with(&[]) else {
        return;
    };
    let sh = |script: &str| words(&cluster, script);
    sh(
        "mkdir -p usb/qsfs-tails/backend-1 bound; echo a | tee mnt/file usb/qsfs-tails/backend-1/segment",
    );
    cluster.sync();
    let volume = cluster.volume().unwrap().name;
    cluster.run(&format!("mirror {volume} ~/usb/copy")).ok();
    let node = sh("dirname $(find $PWD/dev -name node.toml -print -quit)");
    cluster
        .run(&format!("metad backup --data {node} --to ~/usb/backup"))
        .ok();
    sh(&format!(
        "cp -a usb/copy/qsfs-* usb/renamed; cp dev/volume.kit usb/important.txt; cp dev/cluster.toml usb/admin
         grep -v '^# QSFS' dev/volume.kit > usb/headless; ln -s {node} usb/node; mount --bind usb/renamed/objects bound
         cd usb; {PROGRAM} key split --kit important.txt --parts 2 --needed 2"
    ));
    let list = "find usb ! -type d | sort";
    let before = sh(list);
    sh("echo 'The QSFS recovery kit is in the safe.' > usb/kit.txt");
    assert_has(
        &cluster.run("move ~/usb ~/mnt/usb").ok().stdout,
        &["moved 1 file "],
    );
    for inside in ["usb/renamed/objects", "bound"] {
        cluster
            .run(&format!("move ~/{inside} ~/mnt/usb"))
            .fails_naming(&["data of QSFS itself"]);
    }
    assert_eq!(sh(list), before);
    cluster
        .run("extract --kit ~/usb/important.txt --from ~/usb/copy --to ~/restored")
        .ok();
    assert_eq!(sh("cat restored/file"), "a");
}

/// The paths of all hard links stayed in memory until the last link of their file was found. Here they take 200 MiB.
#[test]
fn a_tree_of_hard_links_needs_limited_memory() {
    let Some(cluster) = cluster_with(&["python3"]) else {
        return;
    };
    let long = "x".repeat(240);
    let below = [long.as_str(); 14].join("/");
    let dir = cluster.scratch("old").join(&below);
    std::fs::create_dir_all(&dir).unwrap();
    for file in 0..30 {
        let outside = cluster.scratch("outside").join(file.to_string());
        std::fs::write(&outside, file.to_string()).unwrap();
        for link in 0..1_000 {
            std::fs::hard_link(&outside, dir.join(format!("{link}-{file}{long}"))).unwrap();
        }
    }
    let mut mover = command(&cluster, "python3");
    mover.args(["-c", PEAK_MEMORY, PROGRAM, "move", "old", "mnt"]);
    let output = run_within(&mut mover, Duration::from_mins(15)).ok();
    let peak_kib: u64 = output.stdout.trim().parse().unwrap();
    println!("the peak of the memory was {peak_kib} KiB");
    assert!(peak_kib < 160 << 10);
    assert_eq!(
        words(&cluster, "ls -A old; find mnt -type f -links 1000 | wc -l"),
        "30000"
    );
}

/// A move took a symlink through which an agent found its disk, and a file that a container saved through a bind mount.
#[test]
fn paths_that_others_rely_on_stay() {
    let Some(cluster) = cluster_with(&["mergerfs"]) else {
        return;
    };
    let sh = |script| words(&cluster, script);
    sh("mkdir -p from/app ssd/fast/qsfs-tails plain inside; ln -s ../ssd from/link; ln -s ../plain from/other
        touch from/db bound; mount --bind from/db bound; mount --bind from/app inside");
    cluster.run("move ~/from ~/mnt/to").fails_naming(&[
        "link stays",
        "db stays: it is mounted",
        "2 paths",
    ]);
    assert_eq!(sh("ls from"), "app db link");
    sh("ln from/db from/twin");
    cluster
        .run("move ~/from ~/mnt/to")
        .fails_naming(&["twin stays"]);

    sh(
        "mkdir -p {a,b,mnt}/all/private pool; chmod 700 a/all/private; touch b/all/private/file
        mergerfs $PWD/a:$PWD/b pool",
    );
    cluster
        .run("move ~/pool/all ~/mnt/all")
        .fails_naming(&["it is private"]);
    assert_eq!(sh("ls -A mnt/all/private"), "");

    sh(
        "mkdir -p a/app/{lower,upper,work} merged; touch a/app/{db,idle,lower/old} pooled
        mount --bind pool/app/db pooled; app=$PWD/a/app
        mount -t overlay -o lowerdir=$app/lower,upperdir=$app/upper,workdir=$app/work overlay merged
        touch merged/new",
    );
    for source in ["pool/app", "a/app"] {
        cluster
            .run(&format!("move ~/{source} ~/mnt/app"))
            .fails_naming(&[
                "db stays: it is mounted",
                "upper stays: it belongs to a mounted overlay",
            ]);
    }
    cluster
        .run("move ~/a/app/upper ~/mnt/upper")
        .fails_naming(&["a mounted overlay"]);
    assert_eq!(
        sh("echo saved > pooled; cat a/app/db; ls merged; ls mnt/app"),
        "saved new old idle"
    );
}

/// A full source was reported as "No space left on device", which reads as if the volume were full.
#[test]
fn a_source_without_a_free_block_is_named_as_the_cause() {
    let Some(cluster) = cluster_with(&["mkfs.ext4"]) else {
        return;
    };
    let sh = |script| words(&cluster, script);
    // The four names fill the block of their directory, and one of them is too long for a prefix.
    sh("truncate -s 4M image; mkfs.ext4 -q -m 0 -b 1024 image; mkdir disk; mount -o loop,nodelalloc image disk
        mkdir disk/old; touch disk/old/{a,b,c}$(printf %0200d) disk/old/$(printf %0255d)
        dd if=/dev/zero of=disk/filler bs=1k || true");
    let refused = cluster.run("move ~/disk/old ~/mnt/new").code_is(1).stderr;
    assert_eq!(
        refused.matches("its own disk is too full").count(),
        4,
        "{refused}"
    );
    sh("truncate -s -8K disk/filler; sync -f disk");
    cluster.run("move ~/disk/old ~/mnt/new").ok();
    assert_eq!(sh("ls -A disk/old; ls -A mnt/new | wc -l"), "4");
}

/// Files that only a private home had protected became readable, because the new parents had the usual rights.
#[test]
fn new_parents_are_as_private_as_those_of_the_source() {
    let Some(cluster) = cluster_with(&["setfacl"]) else {
        return;
    };
    let sh = |script: &str| words(&cluster, script);
    // The directory of the test may have private parents itself.
    let public = tempfile::tempdir_in("/tmp").unwrap();
    std::os::unix::fs::symlink(public.path(), cluster.base().join("old")).unwrap();
    sh("umask 022; mkdir mnt/share; setfacl -d -m u:1003:rwx mnt/share; chmod 755 old mnt; cd old
        for dir in alice/{a,b} team/{a,inner/a} open/a; do mkdir -p $dir; echo text > $dir/file; done
        chown 1000:1000 alice; chown 1000:1001 team; chown 1000:1003 team/inner
        chmod 700 alice; chmod 750 team team/inner; setfacl -m u:1002:rx team");
    for (from, to, readers) in [
        ("alice/a", "homes/alice/a", "1000"),
        ("open/a", "homes/open/a", "1000 1001 1002 1003"),
        ("alice/b", "share/other/names/b", "1000"),
        ("team/a", "share/team/a", "1000 1001 1002"),
        ("team/inner/a", "both/a", "1000"),
    ] {
        sh(&format!("umask 022; {PROGRAM} move old/{from} mnt/{to}"));
        let found = sh(&format!(
            "cd mnt; for id in 1000 1001 1002 1003; do
               if setpriv --reuid $id --regid $id --clear-groups grep -q text {to}/file; then echo $id; fi
             done"
        ));
        assert_eq!(found, readers, "{to}");
    }

    // The second user's files were put into the directory that the first move had given to the first user.
    sh("umask 022; cd old; mkdir -p bob/a; echo text > bob/a/file; chown 1002 bob; chmod 700 bob");
    let moved = cluster.run("move ~/old/bob/a ~/mnt/both/b");
    moved
        .code_is(1)
        .fails_naming(&["both is a private directory of another user"]);
    assert_eq!(sh("ls mnt/both old/bob/a"), "mnt/both: a old/bob/a: file");
    cluster.run("move ~/old/bob/a ~/mnt/share/other/bob/a").ok();
    sh("cd mnt; setpriv --reuid 1002 --regid 1002 --clear-groups cat share/other/bob/a/file");
}
