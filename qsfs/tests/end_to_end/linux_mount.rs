//! Uses of a mounted volume besides reading and writing: remounts, mapped owners, file handles, access for
//! other users, and shutdown.

use crate::harness::{PROGRAM, kernel_is_before, patient_cluster};
use nix::sys::signal::Signal;
use qsfs_jepsen_tests::binary::{COMMAND_DEADLINE, run_within};
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::requirements::{has_programs, is_root_to};
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{DevCluster, process, wait_for, wait_for_success};
use serde_json::Value;
use std::fs;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;

/// User id of `nobody` on Debian.
const NOBODY: u32 = 65534;

/// Saves file handles, or opens files by saved handles, as an NFS server does.
const HANDLES: &str = r#"
import ctypes, os, sys
libc = ctypes.CDLL(None, use_errno=True)
class Handle(ctypes.Structure):
    _fields_ = [("bytes", ctypes.c_uint), ("type", ctypes.c_int), ("handle", ctypes.c_ubyte * 128)]
verb, root, kept = sys.argv[1:]
names = ["a/b/f", "a/b", "gone"]
if verb == "keep":
    with open(kept, "wb") as file:
        for name in names:
            handle, mount = Handle(bytes=128), ctypes.c_int()
            path = os.path.join(root, name).encode()
            code = libc.name_to_handle_at(-100, path, ctypes.byref(handle), ctypes.byref(mount), 0)
            assert code == 0, os.strerror(ctypes.get_errno())
            file.write(bytes(handle))
else:
    fd = os.open(root, os.O_RDONLY)
    with open(kept, "rb") as file:
        for name in names:
            handle = Handle.from_buffer_copy(file.read(ctypes.sizeof(Handle)))
            found = libc.open_by_handle_at(fd, ctypes.byref(handle), os.O_RDONLY)
            if found < 0: print(name, os.strerror(ctypes.get_errno()))
            elif os.path.isdir(os.path.join(root, name)):
                print(name, os.listdir(found), os.readlink(f"/proc/self/fd/{found}") == os.path.join(root, name))
            else: print(name, os.read(found, 100).decode())
"#;

/// Mounts a directory at a second place, with owners 0 to 65,535 mapped to 100,000 to 165,535. Prints the errno
/// if the kernel refuses that.
const IDMAP: &str = r#"
import ctypes, errno, os, struct, subprocess, sys
source, target = sys.argv[1:]
libc = ctypes.CDLL(None, use_errno=True)
holder = subprocess.Popen(["unshare", "--user", "sh", "-c", "echo; read line"],
                          stdin=subprocess.PIPE, stdout=subprocess.PIPE)
holder.stdout.readline()
for kind in "uid_map", "gid_map": open(f"/proc/{holder.pid}/{kind}", "w").write("0 100000 65536")
users = os.open(f"/proc/{holder.pid}/ns/user", os.O_RDONLY)
tree = libc.syscall(428, -100, source.encode(), 1 | 0o2000000)  # open_tree(OPEN_TREE_CLONE | OPEN_TREE_CLOEXEC)
# mount_setattr(MOUNT_ATTR_IDMAP)
mapped = libc.syscall(442, tree, b"", 0x1000, struct.pack("QQQQ", 0x100000, 0, 0, users), 32)
error = ctypes.get_errno()
holder.communicate(b"\n")
if mapped != 0:
    print(errno.errorcode[error])
    sys.exit()
assert libc.syscall(429, tree, b"", -100, target.encode(), 4) == 0, os.strerror(ctypes.get_errno())  # move_mount
"#;

fn text(path: &Path) -> String {
    path.to_str().unwrap().to_owned()
}

fn python(script: &str, arguments: &[&str]) -> String {
    let mut command = Command::new("python3");
    command.args(["-c", script]).args(arguments);
    run_within(&mut command, COMMAND_DEADLINE).ok().stdout
}

#[test]
fn linux_uses_a_mounted_volume_in_every_way() {
    if !has_programs(&["python3"]) {
        return;
    }
    let Some(cluster) = patient_cluster("--locations 1 --backends 2 --policy 1+1") else {
        return;
    };
    names_may_contain_any_bytes(&cluster);
    the_doctor_knows_what_this_kernel_lacks(&cluster);
    linked_files_and_birth_times_survive_a_crash(&cluster);
    if is_root_to("remount and act as other users") && has_programs(&["fusermount3", "pgrep"]) {
        a_remount_changes_read_only_mode(&cluster);
        owners_are_mapped(&cluster);
        only_root_keeps_the_set_user_id_bit_when_it_truncates(&cluster);
        only_administrators_see_trusted_attributes(&cluster);
        handles_survive_a_remount(&cluster);
        an_ordinary_user_opens_a_mount_to_others(&cluster);
    }
    a_mount_ends_without_its_cluster(&cluster);
}

fn the_doctor_knows_what_this_kernel_lacks(cluster: &DevCluster) {
    let json = |line| serde_json::from_str::<Value>(&cluster.run(line).stdout).unwrap();
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    wait_for("all processes to report their kernel", || {
        let versions = json("version --all --json");
        let processes = versions["processes"].as_array().unwrap();
        let has_mount = processes.iter().any(|process| process["role"] == "mount");
        let is_known = |process: &Value| process["kernel"] == release.trim();
        holds(has_mount && processes.iter().all(is_known), &versions)
    });
    let report = json("doctor --json");
    let texts = |name: &str, field: &str| {
        let mut checks = report["checks"].as_array().unwrap().iter();
        checks.find(|check| check["name"] == name).unwrap()[field].to_string()
    };
    assert_eq!(texts("kernels", "problems"), "[]");
    let notes = texts("kernels", "notes");
    assert_eq!(
        notes.contains("idmapped"),
        kernel_is_before([6, 12]),
        "{notes}"
    );
    let bbr = texts("congestion control BBR", "problems");
    for name in ["metad metad-1", "agent loc1/", "mount ", "this machine"] {
        assert_eq!(
            bbr.contains(name),
            qsfs_link::internal::lacks_bbr(),
            "{name}: {bbr}"
        );
    }
}

fn names_may_contain_any_bytes(cluster: &DevCluster) {
    let line = "name=$(printf 'caf\\351'); mkdir -p \"$name\"; echo x >\"$name/$name\"; \
        \"$QSFS\" info \"$name/$name\"; \
                \"$QSFS\" info --json \"$name/$name\"; \"$QSFS\" sync \"$name\"";
    let line = format!("QSFS={PROGRAM}; {line}");
    let output = shell(cluster.mount(), &line);
    assert!(
        output.contains("inode") && output.contains("233"),
        "{output}"
    );
}

/// Gives a name to a file that was created with `O_TMPFILE`.
const LINK_TMPFILE: &str = r#"
import os, sys
directory = os.open(sys.argv[1], os.O_RDONLY)
fd = os.open(sys.argv[1], os.O_TMPFILE | os.O_WRONLY, 0o644)
os.write(fd, b"whole")
os.link(f"/proc/self/fd/{fd}", "linked", dst_dir_fd=directory, follow_symlinks=True)
"#;

fn linked_files_and_birth_times_survive_a_crash(cluster: &DevCluster) {
    let mount = cluster.mount();
    let seen = |at: &Path| {
        let born = |name| {
            let time = fs::metadata(at.join(name)).unwrap().created().ok();
            assert!(time.is_some() || kernel_is_before([6, 6]));
            time
        };
        let inodes = nix::sys::statvfs::statvfs(at).unwrap();
        let used = inodes.files() - inodes.files_free();
        (
            fs::read_to_string(at.join("linked")).unwrap(),
            born("linked"),
            born(""),
            used,
        )
    };
    python(LINK_TMPFILE, &[&text(mount)]);
    let before = seen(mount);
    assert_eq!(before.0, "whole");
    let unnamed = fs::File::options()
        .write(true)
        .custom_flags(libc::O_TMPFILE)
        .open(mount)
        .unwrap();
    assert_eq!(seen(mount).3, before.3 + 1);
    cluster.kill(&["mount"]);
    drop(unnamed);
    cluster.start_again(&["mount"]);
    assert_eq!(seen(mount), before);
    cluster.sync();
    let (follower, state) = (
        cluster.scratch("follower"),
        text(&cluster.base().join("follower-state")),
    );
    let at = text(&follower);
    let kit = text(&cluster.data().join("volume.kit"));
    cluster
        .qsfs(&[
            "mount",
            "dev",
            &at,
            "-o",
            "ro",
            "--kit",
            &kit,
            "--state-dir",
            &state,
        ])
        .ok();
    assert_eq!(seen(&follower), before);
    cluster.qsfs(&["umount", &at]).ok();
}

/// Remounts with mount(8), which runs mount.fuse3, which runs `qsfs qsfs:dev DIR -o OPTIONS`.
fn a_remount_changes_read_only_mode(cluster: &DevCluster) {
    let program = Path::new(PROGRAM).parent().unwrap();
    let remount = |how: &str| {
        // mount(8) only searches system directories for helpers.
        let line = format!(
            "mount --make-rprivate / && mount --bind {} /usr/local/bin && mount -o remount,{how} mnt",
            program.display()
        );
        let mut command = Command::new("unshare");
        command
            .args(["--mount", "bash", "-c", &line])
            .current_dir(cluster.base());
        run_within(&mut command, COMMAND_DEADLINE)
    };
    let file = cluster.mount().join("file");
    let open = fs::File::create(&file).unwrap();
    remount("ro").fails_naming(&["busy", "fuser -vm"]);
    drop(open);
    wait_for_success("a remount after the last close", || remount("ro"));
    let refused = fs::write(&file, b"x").unwrap_err();
    assert_eq!(refused.kind(), std::io::ErrorKind::ReadOnlyFilesystem);
    remount("rw").ok();
    fs::write(&file, b"x").unwrap();
    remount("discard").fails_naming(&["discard", "relatime"]);
}

/// Volumes of containers with user namespaces are mounted like this.
fn owners_are_mapped(cluster: &DevCluster) {
    let mapped = cluster.scratch("mapped");
    let theirs = cluster.mount().join("theirs");
    fs::create_dir(&theirs).unwrap();
    fs::write(theirs.join("old"), b"old").unwrap();
    let refusal = python(IDMAP, &[&text(&theirs), &text(&mapped)]);
    if !refusal.is_empty() {
        assert!(kernel_is_before([6, 12]), "{refusal}");
        assert_eq!(refusal, "EINVAL\n");
        return;
    }
    let owner = |path: PathBuf| {
        fs::metadata(path)
            .map(|file| (file.uid(), file.gid()))
            .unwrap()
    };
    assert_eq!(owner(mapped.join("old")), (100_000, 100_000));
    // Run as root of the container.
    shell(
        &mapped,
        "setpriv --reuid 100000 --regid 100000 --clear-groups sh -ec '
             echo new >new; mkdir dir; ln -s new link; mkfifo fifo; echo more >>old; chmod 4755 new; \
             chown 5:6 new 2>/dev/null || true; mv new dir; truncate -s 1 old'",
    );
    for name in ["dir/new", "dir", "old"] {
        assert_eq!(owner(theirs.join(name)), (0, 0), "{name}");
    }
    assert_eq!(owner(mapped.join("dir")), (100_000, 100_000));
    shell(cluster.base(), "umount mapped");
}

/// A kernel that allows mapped owners does not pass on who truncates a file.
fn only_root_keeps_the_set_user_id_bit_when_it_truncates(cluster: &DevCluster) {
    let program = cluster.mount().join("program");
    for (user, mode) in [(0, 0o4777), (NOBODY, 0o777)] {
        fs::write(&program, b"program").unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o4777)).unwrap();
        shell(
            cluster.mount(),
            &format!("setpriv --reuid {user} --clear-groups truncate -s 3 program"),
        );
        assert_eq!(
            fs::metadata(&program).unwrap().mode() & 0o7777,
            mode,
            "user {user}"
        );
    }
}

/// `rsync -X` failed for ordinary users on attributes that only root may read.
fn only_administrators_see_trusted_attributes(cluster: &DevCluster) {
    let file = cluster.mount().join("layer");
    fs::write(&file, b"x").unwrap();
    let script = "import os, sys; path, user = sys.argv[1:]
os.setxattr(path, 'trusted.overlay.origin', b'1'); os.setxattr(path, 'user.a', b'2')
os.setuid(int(user)); print(sorted(os.listxattr(path)))";
    let seen = |user: u32| python(script, &[&text(&file), &user.to_string()]);
    assert_eq!(seen(0).trim(), "['trusted.overlay.origin', 'user.a']");
    assert_eq!(seen(NOBODY).trim(), "['user.a']");
}

/// An NFS server keeps file handles while the volume is unmounted and mounted again.
fn handles_survive_a_remount(cluster: &DevCluster) {
    let mount = text(cluster.mount());
    let kept = text(&cluster.base().join("handles"));
    shell(
        cluster.mount(),
        "mkdir -p a/b; echo -n hello >a/b/f; touch gone",
    );
    python(HANDLES, &["keep", &mount, &kept]);
    fs::remove_file(cluster.mount().join("gone")).unwrap();
    cluster.on_mount(&["umount"], &[]).ok();
    cluster.start_again(&["mount"]);
    let output = python(HANDLES, &["open", &mount, &kept]);
    assert_eq!(
        output,
        "a/b/f hello\na/b ['f'] True\ngone Stale file handle\n"
    );
}

/// Runs in its own mount namespace, where `/etc/fuse.conf` is the file `conf`. `$1` is a directory owned by
/// nobody.
const OF_NOBODY: &str = r#"
set -eu
cd "$1"
mount --make-rprivate /
touch conf; chmod 644 conf; mount --bind conf /etc/fuse.conf
mknod fuse c 10 229; chmod 666 fuse; mount --bind fuse /dev/fuse
as() { setpriv --reuid $1 --regid $1 --clear-groups env HOME=$PWD QSFS_CLUSTER=$PWD/cluster.toml "${@:2}"; }
volume() { as 65534 ./qsfs mount mine mnt --kit mine.kit --state-dir state "$@"; }

if volume -o allow_other 2>said; then exit 1; fi
grep -q 'user_allow_other.*/etc/fuse.conf' said

echo user_allow_other >conf
volume -o allow_other
as 65534 sh -c 'echo mine >mnt/file'
[ "$(cat mnt/file)" = mine ]
[ "$(as 65533 cat mnt/file)" = mine ]
as 65534 ./qsfs umount mnt

volume -o allow_root
[ "$(cat mnt/file)" = mine ]
if as 65533 cat mnt/file; then exit 1; fi
as 65534 ./qsfs umount mnt

# Another filesystem at the same place stays when the process of the mount has ended.
volume
if cat mnt/file 2>/dev/null; then exit 1; fi
umount mnt
mount -t tmpfs next mnt
touch mnt/next
while [ -e state/control.sock ] || pgrep -f "$PWD/state" >/dev/null; do sleep .1; done
[ -e mnt/next ]
umount mnt
"#;

fn an_ordinary_user_opens_a_mount_to_others(cluster: &DevCluster) {
    let home = tempfile::tempdir().unwrap();
    fs::set_permissions(home.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let at = |name: &str| home.path().join(name);
    let kit = text(&at("mine.kit"));
    let create = ["volume", "create", "mine", "--policy", "1+1", "--kit", &kit];
    cluster.qsfs(&create).ok();
    fs::copy(cluster.data().join("cluster.toml"), at("cluster.toml")).unwrap();
    fs::copy(PROGRAM, at("qsfs")).unwrap();
    for name in ["mnt", "state"] {
        fs::create_dir(at(name)).unwrap();
    }
    for name in ["", "mnt", "state", "mine.kit", "cluster.toml"] {
        chown(at(name), Some(NOBODY), Some(NOBODY)).unwrap();
    }
    let mut command = Command::new("unshare");
    command
        .args(["--mount", "bash", "-c", OF_NOBODY, "bash"])
        .arg(home.path());
    let output = run_within(&mut command, COMMAND_DEADLINE);
    for (pid, _) in process::all_naming(home.path()) {
        process::signal(pid, Signal::SIGKILL);
    }
    output.ok();
}

fn reading_sets_the_access_time(mount: &Path) {
    let file = mount.join("read");
    fs::write(&file, b"old").unwrap();
    let times = || {
        fs::metadata(&file)
            .map(|file| (file.atime(), file.ctime(), file.ctime_nsec()))
            .unwrap()
    };
    shell(mount, "touch -a -d 2020-01-01 read");
    let (old, changed, nanos) = times();
    fs::read(&file).unwrap();
    let read = times();
    assert!(
        read.0 > old && (read.1, read.2) == (changed, nanos),
        "{old} {read:?}"
    );
    shell(
        mount,
        "touch -a -d 2020-01-01 read; python3 -c 'import os; os.open(\"read\", os.O_RDONLY | os.O_NOATIME)'",
    );
    assert_eq!(times().0, old);
}

/// At shutdown, a mount pushed before it unmounted. Without the cluster, systemd killed it after 90 s and left
/// a dead mount.
fn a_mount_ends_without_its_cluster(cluster: &DevCluster) {
    let mount = cluster.scratch("other");
    let state = cluster.base().join("other-state");
    let kit = text(&cluster.base().join("other.kit"));
    let create = [
        "volume", "create", "other", "--policy", "1+1", "--kit", &kit,
    ];
    cluster.qsfs(&create).ok();
    let at = text(&mount);
    let state_dir = text(&state);
    let place = [
        "mount",
        "other",
        &at,
        "--state-dir",
        &state_dir,
        "--kit",
        &kit,
    ];
    let options = ["--shutdown-timeout", "12", "-o", "relatime,nodev"];
    cluster.qsfs(&[&place[..], &options].concat()).ok();
    reading_sets_the_access_time(&mount);
    let mounted = |dir: &Path| holds(!process::is_mounted(dir), "mounted");
    let ended = |pid: i32| holds(!process::is_alive(pid), "alive");
    let other = process::all_naming(&state)[0].0;
    let dev = cluster.pid("mount").unwrap();
    for dir in [&mount, cluster.mount()] {
        fs::write(dir.join("at-risk"), b"kept").unwrap();
    }
    let busy = fs::File::open(mount.join("at-risk")).unwrap();
    let servers = ["loc1", "metad-1", "metad-2", "metad-3"];
    cluster.kill(&servers);
    for pid in [other, dev] {
        process::signal(pid, Signal::SIGTERM);
    }
    wait_for("a mount in use to leave the tree", || mounted(&mount));
    wait_for("the other mount to leave the tree", || {
        mounted(cluster.mount())
    });
    wait_for("the first to end in its time", || ended(other));
    drop(busy);
    // The second mount would continue to push; a second signal stops it.
    process::signal(dev, Signal::SIGTERM);
    wait_for("the second to end", || ended(dev));
    let log = fs::read_to_string(state.join("mount.log")).unwrap();
    assert!(log.contains("pushed by the next mount"), "{log}");
    cluster.start_again(&servers);
    cluster.start_again(&["mount"]);
    wait_for_success("metad to lead again", || cluster.qsfs(&place));
    for dir in [&mount, cluster.mount()] {
        assert_eq!(fs::read(dir.join("at-risk")).unwrap(), b"kept");
        cluster.qsfs(&["sync", &text(dir)]).ok();
    }
}
