//! What snapshots cost on a mount that grows to a million files and a thousand snapshots.

use crate::cluster::Cluster;
use crate::start;
use anyhow::{Result, ensure};
use std::fs;
use std::path::Path;
use std::time::Instant;

/// Files in each directory. After each directory, a snapshot is made.
const FILES: usize = 1_000;
/// Older files that change between two snapshots.
const CHANGED: usize = 20;
/// Numbers of directories at which a row is printed.
const SIZES: [usize; 4] = [1, 100, 300, 1_000];

fn ms(work: impl FnOnce() -> Result<()>) -> Result<f64> {
    let begun = Instant::now();
    work()?;
    Ok(begun.elapsed().as_secs_f64() * 1e3)
}

fn list(dir: &Path) -> Result<()> {
    let mut files = 0;
    for entry in fs::read_dir(dir)? {
        files += usize::from(entry?.metadata()?.is_file());
    }
    ensure!(files == FILES, "{} has {files} files", dir.display());
    Ok(())
}

fn print_row(cluster: &Cluster, size: usize, mut snapshot_ms: Vec<f64>) -> Result<()> {
    snapshot_ms.sort_by(f64::total_cmp);
    let median = snapshot_ms[snapshot_ms.len() / 2];
    let slowest = snapshot_ms[snapshot_ms.len() - 1];
    cluster.sync()?;
    let memory = cluster.peak_mib("mount")?;
    cluster.dev("kill", "mount")?;
    let mount_s = ms(|| cluster.dev("start", "mount"))? / 1e3;
    let today = ms(|| list(&cluster.mount().join("0")))?;
    let past = ms(|| list(&cluster.mount().join("0/.snapshots/0")))?;
    println!(
        "| {} | {size} | {median:.0} ({slowest:.0}) | {memory:.0} | {mount_s:.1} | {today:.0} | {past:.0} |",
        size * FILES
    );
    Ok(())
}

pub(crate) fn measure() -> Result<()> {
    let cluster = start(&["--datafile-size", "64MiB", "--push-interval", "15m"])?;
    let file = |dir: usize, file: usize| cluster.mount().join(format!("{dir}/{file}"));
    println!(
        "\n| files | snapshots | snapshot, ms (slowest) | memory, MiB | mount after `kill -9`, s | listing, \
         ms | in a snapshot, ms |"
    );
    println!("| ---: | ---: | ---: | ---: | ---: | ---: | ---: |");
    let mut done = 0;
    for size in SIZES {
        let mut snapshot_ms = Vec::new();
        for dir in done..size {
            let name = dir.to_string();
            fs::create_dir(cluster.mount().join(&name))?;
            for number in 0..FILES {
                fs::write(file(dir, number), [1; 100])?;
            }
            for number in 0..CHANGED {
                fs::write(file(dir * number / CHANGED, dir % FILES), [2; 100])?;
            }
            snapshot_ms.push(ms(|| {
                cluster
                    .qsfs(&["snapshot", "create", "dev", &name])
                    .map(drop)
            })?);
        }
        print_row(&cluster, size, snapshot_ms)?;
        done = size;
    }
    Ok(())
}
