//! Images of the disks of a machine, as a hypervisor or a backup program makes and restores them.

use super::machine::Machine;
use nix::sys::signal::Signal;
use qsfs_jepsen_tests::binary::tool;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{process, wait_for};
use qsfs_proto::status::{FindingKind, Status};
use std::fs;
use tempfile::TempDir;

/// The directories of a machine that are on its system disk.
pub(super) const SYSTEM_DISK: &[&str] = &["data", ".local", ".config"];
pub(super) const DATA_DISKS: &[&str] = &["a", "b"];

/// Copies of some directories of a machine, as they were at one moment.
pub(super) struct Image {
    copies: TempDir,
    names: Vec<&'static str>,
}

impl Image {
    /// Stops the processes of the machine while it copies, if they run.
    pub(super) fn take(machine: &Machine, disks: &[&'static str]) -> Self {
        let dir = machine.dir();
        let mut pids = process::all_naming(&dir);
        pids.extend(process::all_naming(&machine.mount()));
        for (pid, line) in &pids {
            process::signal(*pid, Signal::SIGSTOP);
            wait_for("a process to stop", || holds(is_stopped(*pid), line));
        }
        let copies = TempDir::new_in(dir.parent().unwrap()).unwrap();
        let mut names = disks.to_vec();
        names.retain(|name| dir.join(name).exists());
        let target = copies.path().to_str().unwrap();
        tool(&dir, "cp", &[&["-a"], &names[..], &[target]].concat()).ok();
        for (pid, _) in &pids {
            process::signal(*pid, Signal::SIGCONT);
        }
        Self { copies, names }
    }

    /// The machine must be off.
    pub(super) fn restore(&self, machine: &Machine) {
        let dir = machine.dir();
        for name in &self.names {
            fs::remove_dir_all(dir.join(name)).unwrap();
            let words = ["-a", name, dir.to_str().unwrap()];
            tool(self.copies.path(), "cp", &words).ok();
        }
    }
}

/// Whether no thread of a process runs. A thread first completes its write to a disk, and only then obeys SIGSTOP.
pub(super) fn is_stopped(pid: i32) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten();
    threads
        .filter_map(|thread| fs::read_to_string(thread.path().join("status")).ok())
        .all(|status| status.contains("State:\tT") || status.contains("State:\tZ"))
}

/// Returns the command that `METAD_WENT_BACK` prints, without the name of the program, if it begins with `words`.
pub(super) fn advised_command(status: &Status, words: &str) -> Result<String, String> {
    let mut findings = status.findings.iter();
    let found = findings.find(|finding| finding.is(FindingKind::MetadWentBack));
    let command = found.and_then(|found| found.text.split('`').nth(1)?.strip_prefix("qsfs "));
    let command = command.filter(|command| command.starts_with(words));
    command
        .map(str::to_owned)
        .ok_or_else(|| format!("{:?}", status.findings))
}
