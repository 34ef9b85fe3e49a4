//! A mount in use: memory-mapped writes are synced, and the mount is not unmounted while a program uses it.

use crate::harness::patient_cluster;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::requirements::{has_programs, is_root_to};
use qsfs_jepsen_tests::{DevCluster, process};
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

/// Writes to every other page of a mapped file, so that the kernel must send many separate writes, and keeps
/// the mapping.
const STORE: &str = "
import mmap, sys
file = open(sys.argv[1], 'w+b')
file.truncate(4 << 20)
pages = mmap.mmap(file.fileno(), 4 << 20)
for at in range(0, 4 << 20, 8192): pages[at:at + 5] = b'hello'
print('stored', flush=True)
sys.stdin.readline()
";

/// Writes and syncs each line that it receives.
const WRITE: &str = "
import os, sys
file = open(sys.argv[1], 'w')
print('open', flush=True)
for line in sys.stdin:
    file.write(line)
    file.flush()
    os.fsync(file.fileno())
    print('written', flush=True)
";

/// A program that uses a file. It is killed on drop, even if the test fails.
struct RunningProgram {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl RunningProgram {
    fn start(script: &str, file: &Path) -> Self {
        let mut child = Command::new("python3")
            .args(["-c", script])
            .arg(file)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let input = child.stdin.take().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        Self {
            child,
            input,
            output,
        }
    }

    #[track_caller]
    fn expect_line(&mut self, expected: &str) {
        let mut line = String::new();
        self.output.read_line(&mut line).unwrap();
        assert_eq!(line.trim(), expected);
    }
}

impl Drop for RunningProgram {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn a_mount_in_use_is_synced_whole_and_stays() {
    if !has_programs(&["python3"]) {
        return;
    }
    let Some(cluster) = patient_cluster("--locations 1 --backends 2 --policy 1+1") else {
        return;
    };
    memory_mapped_writes_are_synced(&cluster);
    a_running_program_is_not_truncated(&cluster);
    a_busy_mount_is_not_unmounted(&cluster);
    what_is_mounted_next_stays(&cluster);
}

/// `qsfs sync` returned 0 while the kernel still held data that was written through a mapping. If the mount
/// then died, the file contained zeroes.
fn memory_mapped_writes_are_synced(cluster: &DevCluster) {
    let file = cluster.mount().join("mapped");
    let mut program = RunningProgram::start(STORE, &file);
    program.expect_line("stored");
    // `cp` skipped pages that only the kernel had, because the mount reported them as holes.
    shell(cluster.mount(), "cp mapped copy && cmp mapped copy");
    cluster.sync();
    cluster.kill(&["mount"]);
    cluster.start_again(&["mount"]);
    let bytes = fs::read(&file).unwrap();
    assert_eq!(bytes.len(), 4 << 20);
    let lost = bytes
        .chunks(8192)
        .filter(|page| !page.starts_with(b"hello"));
    assert_eq!(
        lost.count(),
        0,
        "pages that were stored and synced are lost"
    );
}

/// `qsfs umount` detached a busy mount, waited without any output, stopped the mount and returned 0. Programs
/// that were writing got ENOTCONN.
fn a_busy_mount_is_not_unmounted(cluster: &DevCluster) {
    let file = cluster.mount().join("open");
    let mut program = RunningProgram::start(WRITE, &file);
    program.expect_line("open");
    let pid = program.child.id().to_string();
    cluster
        .on_mount(&["umount"], &[])
        .fails_naming(&["busy", "python3", &pid]);
    assert!(process::is_mounted(cluster.mount()));
    program.input.write_all(b"goes on\n").unwrap();
    program.expect_line("written");
    assert_eq!(fs::read(&file).unwrap(), b"goes on\n");
    drop(program);
    cluster.on_mount(&["umount"], &[]).ok();
    assert!(!process::is_mounted(cluster.mount()));
}

/// `open` with `O_RDONLY | O_TRUNC` failed with ETXTBSY, but had already truncated the program.
fn a_running_program_is_not_truncated(cluster: &DevCluster) {
    shell(
        cluster.mount(),
        r#"cp "$(type -P sleep)" program; cp program whole
           ./program 60 & running=$!
           trap 'kill $running' EXIT
           until [ "$(readlink /proc/$running/exe)" = "$PWD/program" ]; do kill -0 $running; sleep .05; done
           if python3 -c 'import os; os.open("program", os.O_RDONLY | os.O_TRUNC)' 2>said; then exit 1; fi
           grep 'Text file busy' said
           cmp program whole"#,
    );
}

/// When the process of a mount exited, it unmounted whatever was mounted at its mount point by then.
fn what_is_mounted_next_stays(cluster: &DevCluster) {
    if !is_root_to("mount something else") {
        return;
    }
    cluster.start_again(&["mount"]);
    let pid = cluster.pid("mount").unwrap();
    shell(
        cluster.base(),
        "umount mnt && mount -t tmpfs next mnt && touch mnt/file",
    );
    process::wait_until_ended(pid);
    shell(cluster.base(), "test -e mnt/file && umount mnt");
}
