//! Adds the commit to the program's version, and makes the released program smaller.

use std::path::Path;
use std::process::Command;

/// Fixed, because `git rev-parse --short` gives different lengths in different clones.
const COMMIT_DIGITS: usize = 7;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let suffix = commit().map(|commit| format!("+g{commit}"));
    println!(
        "cargo::rustc-env=QSFS_VERSION={}{}",
        env!("CARGO_PKG_VERSION"),
        suffix.unwrap_or_default()
    );
    compress_line_tables();
}

/// Returns the commit that is checked out, and has cargo run this script again when that changes.
fn commit() -> Option<String> {
    // Sources that were unpacked inside another repository must not get the commit of that repository.
    if !Path::new("../.git").exists() {
        return None;
    }
    for name in ["HEAD", "refs/heads", "reftable"] {
        let path = git(&["rev-parse", "--git-path", name])?;
        // Cargo takes a missing file for a changed one, and would rebuild the program every time.
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    let hash = git(&["rev-parse", "HEAD"])?;
    hash.get(..COMMIT_DIGITS).map(str::to_owned)
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}

/// Backtraces need the line tables. Uncompressed, they would be most of the released program.
fn compress_line_tables() {
    let is = |name: &str, value: &str| std::env::var(name).is_ok_and(|found| found == value);
    if !is("PROFILE", "release") || !is("CARGO_CFG_TARGET_OS", "linux") {
        return;
    }
    // `-O2` makes the linker compress better. `--discard-all` drops the names of functions that only their own object
    // file uses; the names of our functions stay in the line tables.
    for argument in ["--compress-debug-sections=zlib", "-O2", "--discard-all"] {
        println!("cargo::rustc-link-arg-bins=-Wl,{argument}");
    }
}
