//! `just bench-growth`: how a mount behaves as its volume grows.
//!
//! Usage: `cargo bench -p qsfs --bench growth -- [files] [datafiles] [--tenth]`. `--tenth` stops at a tenth of the
//! size.

#[expect(
    dead_code,
    reason = "shared with another benchmark, which uses more of it"
)]
#[path = "../whole/cluster.rs"]
mod cluster;
mod datafiles;
mod files;

use anyhow::Result;
use cluster::Cluster;
use std::path::Path;
use std::time::Instant;

fn seconds<T>(work: impl FnOnce() -> Result<T>) -> Result<f64> {
    let begun = Instant::now();
    work()?;
    Ok(begun.elapsed().as_secs_f64())
}

/// Starts a cluster with the intervals of a real one.
fn start() -> Cluster {
    let options = ["--push-interval", "15m", "--capacity", "64GiB"];
    Cluster::start(&[cluster::USUAL_INTERVALS, &options].concat())
}

/// Kills the mount, and returns the seconds until it is mounted again.
fn remount(cluster: &Cluster) -> Result<f64> {
    cluster.dev("kill", "mount")?;
    seconds(|| cluster.dev("start", "mount"))
}

/// Kills the mount, and returns the seconds until one with only the kit is mounted and has passed `check`.
fn take_over(cluster: &Cluster, check: impl FnOnce(&Path) -> Result<()>) -> Result<f64> {
    cluster.dev("kill", "mount")?;
    let other = tempfile::tempdir_in(cluster.data())?;
    let dir = other.path().join("mnt");
    std::fs::create_dir(&dir)?;
    let [at, kit, state] = [
        dir.clone(),
        cluster.data().join("volume.kit"),
        other.path().join("state"),
    ]
    .map(|path| path.display().to_string());
    let taken = seconds(|| {
        cluster.qsfs(&[
            "mount",
            "dev",
            &at,
            "--kit",
            &kit,
            "--state-dir",
            &state,
            "--takeover",
        ])?;
        check(&dir)
    });
    cluster.qsfs(&["umount", &at])?;
    taken
}

fn main() -> Result<()> {
    let named = |word| std::env::args().any(|argument| argument == word);
    let divisor = if named("--tenth") { 10 } else { 1 };
    if named("files") || !named("datafiles") {
        files::measure(&start(), 10_000_000 / divisor)?;
    }
    if named("datafiles") || !named("files") {
        datafiles::measure(&start(), 1_000_000 / divisor)?;
    }
    Ok(())
}
