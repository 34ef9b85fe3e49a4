//! Workloads of everyday programs. Each returns operations per second.

use crate::workloads::random_bytes;
use anyhow::{Context, Result, ensure};
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

/// About as many as in a tree of sources.
const FILES_PER_DIRECTORY: usize = 10;
/// A warm search is repeated for this long, because one search may take only milliseconds.
const GREP_TIME: Duration = Duration::from_millis(250);

/// Runs a program, and returns its output.
pub(crate) fn run(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("start {command:?}"))?;
    ensure!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn rate(count: usize, command: &mut Command) -> Result<f64> {
    let begun = Instant::now();
    run(command)?;
    Ok(count as f64 / begun.elapsed().as_secs_f64())
}

/// Returns the path and the text of a file of a tree. The sizes are spread evenly up to 16 KiB.
fn text_file(number: usize) -> Result<(String, String)> {
    let bytes = random_bytes(number * 7_919 % 12_000)?;
    let path = format!("tree/{}/{number}", number / FILES_PER_DIRECTORY);
    Ok((path, data_encoding::BASE64_MIME.encode(&bytes)))
}

pub(crate) fn make_archive(path: &Path, files: usize) -> Result<()> {
    let mut archive = tar::Builder::new(File::create(path)?);
    for number in 0..files {
        let (path, text) = text_file(number)?;
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        header.set_mtime(1_700_000_000);
        archive.append_data(&mut header, path, text.as_bytes())?;
    }
    Ok(archive.finish()?)
}

pub(crate) fn extract(archive: &Path, dir: &Path, files: usize) -> Result<f64> {
    // The archive may have left the page cache since it was made.
    crate::files::read_sequential(archive)?;
    rate(
        files,
        Command::new("tar").arg("xf").arg(archive).current_dir(dir),
    )
}

/// Searches the extracted tree for a text that it does not contain.
pub(crate) fn grep_warm(dir: &Path, files: usize) -> Result<f64> {
    let grep = || {
        let status = Command::new("grep")
            .args(["-r", "no such text", "tree"])
            .env("LC_ALL", "C")
            .current_dir(dir)
            .status()?;
        ensure!(status.code() == Some(1), "grep ended with {status}");
        Ok(())
    };
    // The first search reads the contents, and the second the access times, which the first has made stale.
    grep()?;
    grep()?;
    let begun = Instant::now();
    let mut searched = 0;
    while begun.elapsed() < GREP_TIME {
        grep()?;
        searched += files;
    }
    Ok(searched as f64 / begun.elapsed().as_secs_f64())
}

pub(crate) fn remove_extracted(dir: &Path, files: usize) -> Result<f64> {
    rate(
        files,
        Command::new("rm").args(["-rf", "tree"]).current_dir(dir),
    )
}

pub(crate) fn sqlite_commits(dir: &Path, commits: usize) -> Result<f64> {
    let setup = "pragma journal_mode=wal; pragma synchronous=full; create table t(v);";
    let inserts = std::iter::repeat_n("insert into t values(randomblob(100));", commits);
    rate(
        commits,
        Command::new("sqlite3")
            .args(["database", setup])
            .args(inserts)
            .current_dir(dir),
    )
}

/// Creates a packed repository, so that a clone spends its time on writing.
pub(crate) fn make_repository(at: &Path, files: usize) -> Result<()> {
    for number in 0..files {
        let (path, text) = text_file(number)?;
        let path = at.join(path);
        fs::create_dir_all(path.parent().unwrap_or(at))?;
        fs::write(path, text)?;
    }
    for line in ["init", "add -A", "commit -m files", "repack -a --window=0"] {
        run(git(at).args(line.split(' ')))?;
    }
    Ok(())
}

pub(crate) fn clone(from: &Path, dir: &Path, files: usize) -> Result<f64> {
    rate(
        files,
        git(dir).args(["clone", "-q", "--no-local"]).arg(from),
    )
}

fn git(dir: &Path) -> Command {
    let mut command = Command::new("git");
    for setting in ["user.name=bench", "user.email=bench@localhost", "gc.auto=0"] {
        command.args(["-c", setting]);
    }
    command.current_dir(dir);
    command
}
