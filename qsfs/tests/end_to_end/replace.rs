//! `qsfs mount --replace`: programs notice only a pause, whether the new process succeeds or fails.

mod shared;

use crate::harness::{PROGRAM, patient_cluster};
use nix::sys::signal::Signal;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::failover::ClientMachine;
use qsfs_jepsen_tests::requirements::{has_programs, is_root_to};
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{DevCluster, process, wait_for, wait_for_success};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// A program that keeps all kinds of handles, and works without a break.
pub(crate) struct BusyProgram(Child);

impl BusyProgram {
    pub(crate) fn start(dir: &Path) -> Self {
        Self::start_with(dir, &[])
    }

    fn start_with(dir: &Path, options: &[&str]) -> Self {
        fs::create_dir(dir).unwrap();
        let mut python = Command::new("python3");
        python
            .args(["-c", include_str!("replace/program.py")])
            .arg(dir)
            .args(options);
        python.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut program = Self(python.spawn().unwrap());
        let mut output = program.0.stdout.take().unwrap();
        output.read_exact(&mut [0]).unwrap();
        program
    }

    pub(crate) fn assert_undisturbed(mut self) {
        self.0.stdin = None;
        let status = wait_for("the program to end", || {
            self.0.try_wait().unwrap().ok_or("it runs")
        });
        assert!(status.success(), "{status}");
    }
}

impl Drop for BusyProgram {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn start() -> Option<DevCluster> {
    if !has_programs(&["python3"]) {
        return None;
    }
    let cluster = patient_cluster("--locations 2 --backends 1 --policy 1+1 --lease-ttl 30s")?;
    cluster.on_mount(&["umount"], &[]).ok();
    Some(cluster)
}

fn pid_of(cluster: &DevCluster, mount: &ClientMachine) -> i32 {
    let line = format!("cache status {}", mount.dir.display());
    wait_for_success("the mount to answer", || cluster.run(&line));
    wait_for("one process", || {
        match &process::all_naming(&mount.state)[..] {
            [(pid, _)] => Ok(*pid),
            all => Err(format!("{all:?}")),
        }
    })
}

/// Repeats the command after a refusal, because a follower on a busy machine may fail to read the tail for a moment.
pub(crate) fn replace(cluster: &DevCluster, mount: &ClientMachine, options: &str) {
    let old = pid_of(cluster, mount);
    let line = format!("mount dev {} --replace {options}", mount.dir.display());
    wait_for_success("the replacement", || cluster.run(&line));
    process::wait_until_ended(old);
}

#[test]
fn programs_notice_nothing_when_a_writer_is_replaced() {
    let Some(cluster) = start() else { return };
    for (number, options) in (0..).zip(["rw", "writeback,noopen"]) {
        let mount = ClientMachine::mount(&cluster, number, &["-o", options]);
        let program = BusyProgram::start(&mount.dir.join(options));
        let limit = |change| {
            cluster
                .run(&format!("limit ~/client-{number} --json {change}"))
                .ok()
                .stdout
        };
        let limits = limit("--download-limit 77MB --max-at-risk 3h");
        for _ in 0..3 {
            cluster
                .run(&format!(
                    "mount dev ~/client-{number} --replace -o {options}"
                ))
                .ok();
        }
        assert_eq!(limit(""), limits);
        program.assert_undisturbed();
        cluster.run(&format!("umount ~/client-{number}")).ok();
        wait_for("all processes of the mount to end", || {
            let left = process::all_naming(&mount.dir);
            holds(left.is_empty(), format!("{left:?}"))
        });
    }
    let fresh = ClientMachine::mount(&cluster, 2, &[]);
    assert_eq!(
        shell(&fresh.dir, "cat */named */mapped"),
        "before afterbefore afterabab"
    );
    if is_root_to("create a PID namespace") {
        callers_are_hidden_from_another_pid_namespace(&cluster, &fresh);
    }
}

/// The new process kept the working directory and the descriptors of the user's shell, and so kept its mount busy.
#[test]
fn a_mount_that_is_replaced_from_inside_can_be_unmounted() {
    let Some(cluster) = start() else { return };
    let mount = ClientMachine::mount(&cluster, 1, &[]);
    let (base, kit) = (cluster.base().display(), "../dev/volume.kit");
    let environment = format!("HOME={base} QSFS_CLUSTER=../dev/cluster.toml");
    shell(
        &mount.dir,
        &format!("exec 7> open; {environment} {PROGRAM} mount dev . --replace --kit {kit}"),
    );
    cluster.run("umount ~/client-1").ok();
}

/// A new process in another PID namespace looked the callers up in its own `/proc`, where their ids mean other programs
/// or none. So root no longer saw the attributes that only administrators may list.
fn callers_are_hidden_from_another_pid_namespace(cluster: &DevCluster, mount: &ClientMachine) {
    let old = pid_of(cluster, mount);
    let mut unshare = Command::new("unshare");
    unshare
        .args(["--pid", "--mount-proc", "--kill-child", PROGRAM])
        .args(cluster.words("--cluster ~/dev/cluster.toml mount -f dev --replace"))
        .arg(&mount.dir);
    // `BusyProgram` kills the process if the test fails.
    let _new = BusyProgram(unshare.env("HOME", cluster.base()).spawn().unwrap());
    process::wait_until_ended(old);
    let script = "import os; os.setxattr('.', 'trusted.a', b'1'); print(os.listxattr('.'))";
    let listed = shell(&mount.dir, &format!("python3 -c \"{script}\""));
    assert_eq!(listed, "['trusted.a']\n");
}

#[test]
fn a_mount_survives_refusals_and_a_new_process_that_fails() {
    let Some(cluster) = start() else { return };
    let mut mount = ClientMachine::mount(&cluster, 0, &[]);
    let program = BusyProgram::start(&mount.dir.join("work"));
    let epoch = || shell(&mount.state, "grep epoch client.toml");
    let first_epoch = epoch();
    cluster
        .run("volume create other --policy 1+1 --kit ~/other.kit")
        .ok();
    for (arguments, reason) in [
        ("dev ~/client-0 -o noopen", "noopen"),
        ("dev ~/client-0 -o ro", "without unmounting"),
        ("dev ~/client-0 --shared", "shared"),
        ("dev ~/client-0 --kit ~/other.kit", "kit"),
        ("other ~/client-0 --kit ~/other.kit", "volume"),
        (
            "dev ~/client-0 --kit ~/dev/volume.kit --state-dir ~/new",
            "older than",
        ),
        ("dev ~/mnt", "no volume is mounted"),
    ] {
        cluster
            .run(&format!("mount --replace {arguments}"))
            .fails_naming(&[reason]);
    }
    assert_eq!(epoch(), first_epoch);

    // The new process finds out only after the old one has stopped.
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap();
    for (former, name) in [("dev", "renamed"), ("renamed", "dev")] {
        cluster
            .run(&format!("volume rename {former} {name} --apply"))
            .ok();
        cluster
            .run(&format!(
                "mount {name} ~/client-0 --replace --metrics {address}"
            ))
            .fails_naming(&["cannot listen"]);
        pid_of(&cluster, &mount);
        assert!(!mount.has_ended());
    }
    replace(&cluster, &mount, "");
    program.assert_undisturbed();

    // No former process keeps the connection open, so programs get an error after a crash.
    process::signal(pid_of(&cluster, &mount), Signal::SIGKILL);
    wait_for("an error", || holds(!mount.is_writable(), "it writes"));
}

#[test]
fn a_replacement_does_not_wait_for_the_push() {
    let Some(cluster) = start() else { return };
    let limits = ["--upload-limit=20KB", "--max-at-risk=1GB"];
    let mount = ClientMachine::mount(&cluster, 0, &limits);
    shell(
        cluster.base(),
        "head -c 8M /dev/urandom > file; cp file client-0/",
    );
    replace(&cluster, &mount, &limits.join(" "));
    assert!(mount.status(&cluster)["uncommitted_bytes"].as_u64() > Some(0));
    replace(&cluster, &mount, "");
    cluster.run("umount ~/client-0").ok();
    let _fresh = ClientMachine::mount(&cluster, 1, &[]);
    shell(cluster.base(), "cmp file client-1/file");
}

#[test]
fn standbys_and_followers_keep_their_roles_and_their_open_files() {
    let Some(cluster) = start() else { return };
    let writer = ClientMachine::mount(&cluster, 0, &["--standby"]);
    let standby = ClientMachine::mount(&cluster, 1, &["--standby"]);
    let follower = ClientMachine::mount(&cluster, 2, &["-o", "ro"]);
    let mut written = File::create(writer.dir.join("log")).unwrap();
    for (mount, options) in [(&standby, "--standby"), (&follower, "-o ro")] {
        let mut file = wait_for("the file", || File::open(mount.dir.join("log")));
        replace(&cluster, mount, options);
        replace(&cluster, &writer, "--standby");
        assert!(!mount.is_writable());
        written.write_all(options.as_bytes()).unwrap();
        let mut text = String::new();
        wait_for("the new text", || {
            file.read_to_string(&mut text).unwrap();
            holds(text.ends_with(options), &text)
        });
    }

    // A file from an earlier write period stays read-only, and a file from the present period stays writable.
    for next in [&standby, &writer] {
        wait_for_success("a handover", || cluster.run("volume handover dev"));
        wait_for("the next writer", || holds(next.is_writable(), "read-only"));
    }
    let mut newer = File::create(writer.dir.join("newer")).unwrap();
    replace(&cluster, &writer, "--standby");
    newer.write_all(b"x").unwrap();
    assert_eq!(
        written.write_all(b"x").unwrap_err().kind(),
        std::io::ErrorKind::ReadOnlyFilesystem
    );

    // Only the process of the follower has a file that the writer has removed.
    let _kept = wait_for("the file", || File::open(follower.dir.join("probe")));
    fs::remove_file(writer.dir.join("probe")).unwrap();
    fs::write(writer.dir.join("done"), "").unwrap();
    wait_for("the removal", || fs::metadata(follower.dir.join("done")));
    cluster
        .run("mount dev ~/client-2 --replace -o ro")
        .fails_naming(&["cannot replace"]);
}
