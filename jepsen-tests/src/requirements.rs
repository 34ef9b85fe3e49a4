//! What a test needs from its machine. If something is missing, the test says so and skips that part; in CI it fails.

use std::io::Write as _;

/// Start of a line that reports a skipped test.
pub(crate) const SKIPPED: &str = "skipped: ";

/// Reports that the current test, or a part of it, does not run.
///
/// # Panics
/// If `CI` is set.
#[track_caller]
pub fn skip(reason: &str) {
    assert!(!is_set("CI"), "CI skips no test, but {reason}");
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("a test");
    show(&format!("{SKIPPED}{test}: {reason}"));
}

/// Prints a line even if the test passes: `cargo test` captures only what the `print` macros write.
pub(crate) fn show(line: &str) {
    let _ = std::io::stderr().write_all(format!("{line}\n").as_bytes());
}

/// Whether the test runs as root. If not, it [skips](skip) the part that needs root to do `purpose`.
#[track_caller]
pub fn is_root_to(purpose: &str) -> bool {
    let is_root = nix::unistd::geteuid().is_root();
    if !is_root {
        skip(&format!("only root can {purpose}"));
    }
    is_root
}

/// Whether all these programs are installed. If not, it [skips](skip) the part that needs them.
#[track_caller]
pub fn has_programs(programs: &[&str]) -> bool {
    let mut missing = programs.to_vec();
    missing.retain(|program| !is_installed(program));
    if !missing.is_empty() {
        skip(&format!("this machine lacks {}", missing.join(", ")));
    }
    missing.is_empty()
}

pub(crate) fn is_installed(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|dir| dir.join(program).is_file())
}

/// Whether an environment variable is switched on.
pub(crate) fn is_set(name: &str) -> bool {
    std::env::var(name).is_ok_and(|value| !value.is_empty() && value != "0")
}
