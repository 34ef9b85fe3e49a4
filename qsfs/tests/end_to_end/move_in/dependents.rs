//! Mounts, programs and configurations that need a path of the source, although they have no file open.

use super::hazards::{cluster_with, command, words};
use crate::harness::PROGRAM;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{DevCluster, wait_for};
use std::fs::{self, File};
use std::process::{Child, Stdio};

/// A process with a mount namespace of its own. Its mounts end with it, because no other test can inherit them.
struct MountNamespace<'a> {
    cluster: &'a DevCluster,
    process: Child,
}

impl<'a> MountNamespace<'a> {
    fn start(cluster: &'a DevCluster, script: &str) -> Self {
        let process = command(cluster, "unshare")
            .args(["-m", "bash", "-ec", &format!("{script}\nexec cat")])
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
        let name = format!("/proc/{}/comm", process.id());
        let namespace = Self { cluster, process };
        wait_for("the mounts", || {
            holds(
                fs::read(&name).unwrap() == b"cat\n",
                "the script has not succeeded",
            )
        });
        namespace
    }

    /// Runs a script without single quotes in the namespace, and returns the words of its output.
    fn words(&self, script: &str) -> String {
        let pid = self.process.id();
        words(
            self.cluster,
            &format!("nsenter -m -t {pid} bash -ec 'cd $0; {script}' $PWD"),
        )
    }
}

impl Drop for MountNamespace<'_> {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

/// Only layers with absolute paths in the mount of the source were found. The other files vanished from the overlay.
#[test]
fn layers_stay_however_their_overlay_names_them() {
    let Some(cluster) = cluster_with(&["mergerfs"]) else {
        return;
    };
    let sh = |script: &str| words(&cluster, script);
    sh("mkdir old merged alias pool; mergerfs $PWD/old pool");
    for (number, mount) in [
        "cd $d; overlay l/short top/diff top/work",
        "overlay $d/l/short $d/top/diff $d/top/work",
        "cd $d/image; overlay . ../top/diff ../top/work",
        "cd $d/top/diff; overlay ../../image . ../work",
        "cd $d; overlay image $d/top/diff $d/top/work",
        "mount --bind $d alias; overlay $PWD/alias/{l/short,top/diff,top/work}",
        "mount --bind $d alias; overlay $PWD/alias/{l/short,top/diff,top/work}; umount alias",
        "mv $d/{image,former}; overlay $d/{former,top/diff,top/work}; mv $d/{former,image}",
        "overlay $PWD/pool/docker/image $d/top/{diff,work}",
    ]
    .into_iter()
    .enumerate()
    {
        sh("mkdir -p old/{work,docker/{l,image/etc,top/{diff,work}}}; echo idle > old/work/idle; cd old/docker
            ln -s ../image l/short; echo low | tee image/{deleted,etc/low}");
        let container = MountNamespace::start(
            &cluster,
            &format!(
                "d=$PWD/old/docker m=$PWD/merged
             overlay() {{ mount -t overlay -o lowerdir=$1,upperdir=$2,workdir=$3 overlay $m; }}
             ({mount}); echo up > merged/etc/up; rm merged/deleted; touch -d @1000 merged"
            ),
        );
        let line = format!("move ~/old ~/mnt/{number}");
        // The first run must not take the symlink by which the second run finds a layer.
        for _ in 0..2 {
            let said = cluster.run(&line).code_is(1).stderr;
            assert_eq!(
                sh("ls old; cd old/docker; ls image/etc; ls top/diff; ls top/work"),
                "docker low deleted etc work",
                "{mount}: {said}"
            );
        }
        assert_eq!(
            container.words("echo saved >> merged/etc/low; cat merged/etc/*"),
            "low saved up"
        );
        drop(container);
        cluster.run(&line).ok();
        assert_eq!(sh("ls -A old"), "");
    }
}

/// Rootless containers use this program, whose layers are not in the mount table.
#[test]
fn layers_of_fuse_overlayfs_stay() {
    let Some(cluster) = cluster_with(&["fuse-overlayfs"]) else {
        return;
    };
    let sh = |script: &str| words(&cluster, script);
    sh("mkdir -p merged old/{image/etc,diff,work}; echo low | tee old/{idle,image/etc/low}; cd old
        cp $(command -v fuse-overlayfs) ../fuse-overlayfs-x86_64
        ../fuse-overlayfs-x86_64 -o lowerdir=image,upperdir=diff,workdir=work ../merged; echo up > ../merged/etc/up");
    let moved = cluster.run("move ~/old ~/mnt");
    moved
        .code_is(1)
        .fails_naming(&["it belongs to a mounted overlay"]);
    assert_eq!(sh("ls old; cat merged/etc/*"), "diff image work low up");
}

/// The layers were moved if their program had another name.
#[test]
fn files_stay_where_the_move_cannot_tell_who_needs_them() {
    let Some(cluster) = cluster_with(&["fuse-overlayfs"]) else {
        return;
    };
    let sh = |script: &str| words(&cluster, script);
    sh("mkdir -p merged old/{image/etc,diff,work}; echo low | tee old/{idle,image/etc/low}; cd old
        cp $(command -v fuse-overlayfs) ../union
        ../union -o lowerdir=image,upperdir=diff,workdir=work ../merged; echo up > ../merged/etc/up");
    let moved = cluster.run("move ~/old ~/mnt");
    moved
        .code_is(1)
        .fails_naming(&["image stays: the FUSE filesystem union"]);
    assert_eq!(sh("ls old; cat merged/etc/*"), "diff image work low up");

    cluster.run("move ~/old ~/mnt --assume-idle").ok();
    assert_eq!(sh("umount merged; cat mnt/{image,diff}/etc/*"), "low up");
}

/// Types its first argument into a terminal, in which it runs the others.
const AT_TERMINAL: &str = "import os, pty, sys
pid, terminal = pty.fork()
if pid == 0:
    os.execvp(sys.argv[2], sys.argv[2:])
os.write(terminal, sys.argv[1].encode() + bytes([10]))
sys.exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))";

/// In a container, the files that other containers had mounted were moved without a word.
#[test]
fn a_move_that_cannot_see_all_processes_says_so_and_asks_at_a_terminal() {
    let Some(cluster) = cluster_with(&["python3"]) else {
        return;
    };
    let sh = |script: &str| words(&cluster, script);
    let contained = format!("unshare --pid --fork --mount-proc {PROGRAM} move old mnt");
    let typing = |answer: &str, options: &str| {
        sh(&format!(
            "python3 -c \"{AT_TERMINAL}\" '{answer}' {contained} {options} || echo refused; ls old"
        ))
    };
    sh("mkdir old; touch old/a");
    assert_eq!(typing("", ""), "refused a");
    assert_eq!(typing("y", ""), "");
    sh("touch old/b");
    assert_eq!(typing("n", "--assume-idle"), "");

    // A script goes on.
    let said = sh(&format!("touch old/c; {contained} 2>&1"));
    assert!(
        said.starts_with("qsfs: warning: this command does not see all processes"),
        "{said}"
    );
    assert_eq!(sh("ls old; ls mnt"), "a b c");

    // It stops at the first file that an unseen container goes on using, and names it while nothing is lost.
    sh("echo draft | tee old/db old/mail; touch db mail");
    let _unseen = MountNamespace::start(
        &cluster,
        "mount --bind old/db db; mount --bind old/mail mail",
    );
    for remaining in ["1", "0"] {
        let said = sh(&format!("{contained} 2>&1 || echo failed with $?"));
        assert!(said.contains("still uses the removed original"), "{said}");
        assert!(said.ends_with("failed with 1"), "{said}");
        assert_eq!(sh("ls old | wc -l"), remaining);
    }
    assert_eq!(sh("cat mnt/db mnt/mail"), "draft draft");

    // Hard links make no difference.
    sh("touch old/free old/one; ln old/free old/idle; ln old/one old/two");
    let _unseen = MountNamespace::start(
        &cluster,
        "mount --bind old/one db; mount --bind old/two mail",
    );
    let said = sh(&format!("{contained} 2>&1 || true"));
    let names = |name| said.contains(&format!("old/{name} was moved to"));
    assert!(names("one") || names("two"), "{said}");
}

/// Mounts were listed when the command began, but a move takes days. What a container saved later was lost.
#[test]
fn what_is_mounted_or_opened_during_a_move_stays() {
    let Some(cluster) = cluster_with(&["mergerfs"]) else {
        return;
    };
    let sh = |script| words(&cluster, script);
    sh("mkdir -p old/{low/empty,up,scratch,bound,covered} merged inside pool; touch db pooled; mergerfs $PWD/old pool
        echo draft | tee old/{db,pooled,read,low/a,up/b}; ln old/{db,twin}; head -c 16M /dev/urandom > old/z");
    cluster.run("limit ~/mnt --upload-limit 100kB").ok();
    std::thread::scope(|threads| {
        let mover = threads.spawn(|| cluster.run("move ~/old ~/mnt"));
        wait_for("the copies", || {
            holds(
                cluster.mount().join("twin").exists(),
                "the last one is missing",
            )
        });
        let container = MountNamespace::start(&cluster,
            "mount --bind old/db db; mount --bind pool/pooled pooled; mount --bind old/bound inside
             mount -t tmpfs other old/covered
             cd old; mount -t overlay -o lowerdir=low,upperdir=up,workdir=scratch overlay ../merged");
        let _reader = File::open(cluster.base().join("old/read")).unwrap();
        cluster.run("limit ~/mnt --upload-limit off").ok();
        mover.join().unwrap().code_is(1).fails_naming(&[
            "db stays: it is mounted",
            "twin stays: it is a hard link",
            "pooled stays: it is mounted",
            "bound stays: it is mounted",
            "covered stays: it is mounted",
            "read stays: a program",
            "low/a stays: it belongs to a mounted overlay",
            "low/empty stays: it belongs to a mounted overlay",
        ]);
        container.words("echo saved | tee db pooled old/read merged/b inside/new");
    });
    cluster.run("move ~/old ~/mnt").ok();
    assert_eq!(
        sh("ls -A old; cat mnt/{twin,pooled,read,up/b,bound/new,low/a}; stat -c %h mnt/db"),
        "saved saved saved saved saved draft 2"
    );
}

/// The mount points of unplugged disks were removed, and so were the directories in which programs worked.
#[test]
fn empty_directories_that_are_needed_stay() {
    let Some(cluster) = cluster_with(&["mergerfs"]) else {
        return;
    };
    let sh = |script| words(&cluster, script);
    sh("mkdir -p busy/{direct,pooled,idle} pool; touch busy/direct/file; mergerfs $PWD/busy pool");
    let programs =
        ["cd busy/direct", "cd pool/pooled"].map(|script| MountNamespace::start(&cluster, script));
    cluster
        .run("move ~/busy ~/mnt/busy")
        .code_is(1)
        .fails_naming(&["direct stays: it is the working directory", "2 paths"]);
    assert_eq!(sh("find busy | sort"), "busy busy/direct busy/pooled");
    drop(programs);
    cluster.run("move ~/busy ~/mnt/busy").ok();

    sh(
        r#"mkdir -p old/{'my disk',unit,mirror,ssd,unused} etc/{default,systemd/system}; ln -s ssd/absent old/link
        printf '%s\n' "LABEL=a $PWD/old/my\040disk ext4 nofail" " #LABEL=b $PWD/old/unused ext4" > etc/fstab
        printf '%s\n' [Mount] Where=$PWD/old/unit > etc/systemd/system/usb.mount
        echo "TARGET='$PWD/old/mirror/qsfs'" > etc/default/qsfs-mirror-photos
        sed -i "1i tails = '$PWD/old/link/tails'" $(find dev -name agent.toml -print -quit)"#,
    );
    let machine = MountNamespace::start(&cluster, "mount --bind etc /etc");
    machine.words(&format!("{PROGRAM} move old mnt/old"));
    assert_eq!(sh("ls old"), "link mirror my disk ssd unit");
}
