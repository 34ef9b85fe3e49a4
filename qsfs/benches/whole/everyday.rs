//! Workloads of everyday programs. Each returns operations per second.

use crate::files::Noise;
use anyhow::{Result, ensure};
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

const ARCHIVE_FILES: u32 = 20_000;
const COMMITS: u32 = 1_000;
const RANDOM_WRITES: u32 = 16_384;

fn rate(count: u32, command: &mut Command) -> Result<f64> {
    let begun = Instant::now();
    let output = command.output()?;
    ensure!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(f64::from(count) / begun.elapsed().as_secs_f64())
}

/// Writes an archive of files with up to 16 KiB.
pub(crate) fn make_archive(path: &Path) -> Result<()> {
    let mut archive = tar::Builder::new(File::create(path)?);
    let mut noise = Noise::new(3);
    for number in 0..ARCHIVE_FILES {
        let (mut header, mut contents) = (
            tar::Header::new_gnu(),
            vec![0; (noise.next() % 16_384) as usize],
        );
        noise.fill(&mut contents);
        header.set_size(contents.len() as u64);
        header.set_mode(0o644);
        archive.append_data(
            &mut header,
            format!("tree/{}/{number}", number / 50),
            &contents[..],
        )?;
    }
    Ok(archive.finish()?)
}

pub(crate) fn extract(archive: &Path, dir: &Path) -> Result<f64> {
    rate(
        ARCHIVE_FILES,
        Command::new("tar").arg("xf").arg(archive).current_dir(dir),
    )
}

pub(crate) fn remove_extracted(dir: &Path) -> Result<f64> {
    rate(
        ARCHIVE_FILES,
        Command::new("rm").args(["-rf", "tree"]).current_dir(dir),
    )
}

pub(crate) fn sqlite_commits(dir: &Path) -> Result<f64> {
    let setup =
        "pragma journal_mode=wal; pragma synchronous=full; create table if not exists t(v);";
    let inserts = "insert into t values(randomblob(100));".repeat(COMMITS as usize);
    rate(
        COMMITS,
        Command::new("sqlite3")
            .args(["database", setup, &inserts])
            .current_dir(dir),
    )
}

/// Overwrites pages of a file of 64 MiB.
pub(crate) fn write_random(dir: &Path) -> Result<f64> {
    let (path, mut noise, mut page) = (dir.join("random"), Noise::new(13), [0; 4096]);
    crate::files::write_sequential(&path, 64 << 20, 13)?;
    let file = fs::OpenOptions::new().write(true).open(path)?;
    let begun = Instant::now();
    for number in 1..=RANDOM_WRITES {
        noise.fill(&mut page);
        file.write_all_at(&page, noise.next() % 16_384 * 4096)?;
        if number % 32 == 0 {
            file.sync_all()?;
        }
    }
    Ok(f64::from(RANDOM_WRITES) / begun.elapsed().as_secs_f64())
}
