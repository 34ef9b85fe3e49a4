//! Runs a program in its own process, mount and network namespaces, so that nothing it creates is visible
//! outside or outlives it.
//!
//! When the first process of a pid namespace exits, the kernel kills all others, and their namespaces, mounts
//! and addresses disappear. That process exits with its parent: `unshare --kill-child` kills it, and `setpriv
//! --pdeathsig` kills `unshare`.

use crate::binary::run_within;
use crate::requirements::{SKIPPED, is_installed, show, skip};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// Required tools with their Debian packages.
const TOOLS: [(&str, &str); 6] = [
    ("ip", "iproute2"),
    ("nft", "nftables"),
    ("unshare", "util-linux"),
    ("setpriv", "util-linux"),
    ("mount", "mount"),
    ("timeout", "coreutils"),
];

/// Time limit for a test in its sandbox.
const TEST_DEADLINE: Duration = Duration::from_secs(600);

/// Returns the reason why this machine cannot create a sandbox; `None` if it can.
pub fn obstacle() -> Option<String> {
    if !nix::unistd::geteuid().is_root() {
        return Some("network namespaces and mounts need root".into());
    }
    let missing: Vec<_> = TOOLS
        .iter()
        .filter(|(tool, _)| !is_installed(tool))
        .map(|(tool, package)| format!("{tool} (package {package})"))
        .collect();
    if !missing.is_empty() {
        return Some(format!("missing: {}", missing.join(", ")));
    }
    let tried = command(Path::new("true"))
        .stdin(Stdio::null())
        .output()
        .map_err(|error| error.to_string());
    match tried {
        Ok(output) if output.status.success() => None,
        Ok(output) => Some(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
        Err(error) => Some(error),
    }
}

/// Creates a command that runs `program` as the first process of a new sandbox.
fn command(program: &Path) -> Command {
    let mut command = Command::new("setpriv");
    command.args([
        "--pdeathsig",
        "KILL",
        "unshare",
        "--mount",
        "--net",
        "--pid",
    ]);
    command.args(["--fork", "--kill-child", "--mount-proc", "--"]);
    command.arg(program);
    command
}

/// Starts a program in a sandbox. Everything in it ends when the child is killed or this process exits.
pub fn start(program: &Path, arguments: &[String]) -> std::io::Result<Child> {
    use std::os::unix::process::CommandExt as _;
    let mut command = command(program);
    // Only this process receives Ctrl-C. It then kills the child and deletes its files.
    command
        .args(arguments)
        .stdin(Stdio::null())
        .process_group(0);
    command.spawn()
}

/// A new mount namespace has copies of the mounts of other tests. Their processes could not end while a copy exists.
fn detach_inherited_mounts() {
    let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    for line in mounts.lines() {
        if let [_, dir, "fuse.qsfs", ..] = line.split(' ').collect::<Vec<_>>()[..] {
            // It may be gone already.
            let _ = nix::mount::umount2(dir, nix::mount::MntFlags::MNT_DETACH);
        }
    }
}

/// Whether this process is the first one of a sandbox. If so, it prepares the sandbox for use.
fn prepare_if_inside() -> bool {
    // Only the first process of a pid namespace has this id.
    if std::process::id() != 1 {
        return false;
    }
    let up = Command::new("ip")
        .args(["link", "set", "lo", "up"])
        .status();
    assert!(up.is_ok_and(|status| status.success()), "no loopback");
    detach_inherited_mounts();
    true
}

/// For programs that need a sandbox. In a sandbox it returns. Outside, it runs the program with the same arguments in a
/// new sandbox, and exits with its exit code.
pub fn move_inside() -> anyhow::Result<()> {
    if prepare_if_inside() {
        return Ok(());
    }
    if let Some(why) = obstacle() {
        anyhow::bail!(why);
    }
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let status = start(&std::env::current_exe()?, &arguments)?.wait()?;
    std::process::exit(status.code().unwrap_or(1));
}

/// For tests that need a sandbox. In a sandbox it returns true, and the test continues. Outside, it runs the
/// same test in a new sandbox, waits until it has passed, and returns false. `test` is the full name of the
/// test, as `--list` prints it.
///
/// # Panics
/// If the test fails in its sandbox, or if `CI` is set on a machine that cannot create one.
pub fn is_inside(test: &str) -> bool {
    if prepare_if_inside() {
        return true;
    }
    if let Some(why) = obstacle() {
        skip(&why);
        return false;
    }
    // Temporary files are created here, because a killed test does not delete them.
    let files = tempfile::Builder::new().prefix("qsfs-sandbox-").tempdir();
    let files = files.expect("a temporary directory can be made");
    let mut command = command(&std::env::current_exe().expect("a test has a program"));
    command
        .args(["--exact", "--nocapture", test])
        .env("TMPDIR", files.path())
        .stdin(Stdio::null());
    let ended = run_within(&mut command, TEST_DEADLINE);
    if ended.code != 0 && std::env::var_os("QSFS_TEST_KEEP").is_some() {
        println!("kept: {}", files.keep().display());
    }
    // If no test has this name, the exit code is 0 as well.
    assert!(
        ended.code == 0 && ended.stdout.contains("1 passed"),
        "{test} failed in its sandbox:\n{}{}",
        ended.stdout,
        ended.stderr
    );
    for line in ended.stderr.lines() {
        if line.starts_with(SKIPPED) {
            show(line);
        } else {
            // Shown with `--nocapture`.
            println!("{line}");
        }
    }
    false
}
