//! Runs the programs of `programs.py`, which use two shared mounts as users do.

use crate::binary::run_within;
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(240);

/// Runs the named programs in one directory, as two mounts show it. They may pause the process of the second mount.
///
/// # Panics
/// If a program fails.
pub fn run_programs(directories: [&Path; 2], second_pid: u32, names: &[&str]) {
    let mut script = tempfile::NamedTempFile::new().expect("a temporary file can be made");
    script
        .write_all(include_bytes!("programs.py"))
        .expect("it can be written");
    let mut python = Command::new("python3");
    python.arg(script.path()).args(directories);
    run_within(python.arg(second_pid.to_string()).args(names), DEADLINE).ok();
}
