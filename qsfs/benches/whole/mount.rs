//! Measures file operations on a mount, a plain directory and a memory filesystem in the same run.

use crate::cluster::{self, Cluster};
use crate::everyday;
use crate::files;
use crate::memory_fs::MemoryFs;
use crate::report::{Report, Row};
use anyhow::Result;
use std::fs;
use std::path::Path;
use std::time::Duration;

/// Number of files in the repository that is cloned.
const REPOSITORY_FILES: usize = 4_650;

/// Bytes that are written before a busy measurement, and pushed during it.
const BUSY_BYTES: u64 = 512 << 20;
const IDLE_TIME: Duration = Duration::from_secs(20);
const LOCAL_READ: &str = "sequential read, kernel pages dropped";

/// Runs all measurements in one directory. `cpu` returns the CPU-seconds of the processes that serve it. `settle` waits
/// until they have no background work.
fn measure(
    dir: &Path,
    root: &Path,
    bytes: u64,
    cpu: &dyn Fn() -> Result<f64>,
    settle: &dyn Fn() -> Result<()>,
) -> Result<Vec<Row>> {
    let file = dir.join("sequential");
    let gib = bytes as f64 / f64::from(1u32 << 30);
    let before = cpu()?;
    let write = Row::new(
        "sequential write, 1 MiB blocks, fsync at the end",
        "MB/s",
        files::write_sequential(&file, bytes, 11)?,
    );
    let mut rows = vec![Row {
        cpu: Some((cpu()? - before) / gib),
        ..write
    }];
    settle()?;
    // Some machines take pages back from the cache within seconds, so the file is read into it once more.
    files::read_sequential(&file)?;
    let warm = files::read_sequential(&file)?;
    rows.push(Row::new("sequential read, warm", "MB/s", warm));
    let mut idle_and_busy = |what: &str, unit, work: &dyn Fn() -> Result<f64>| {
        for (suffix, filler) in [("", 0), (", busy", BUSY_BYTES)] {
            files::drop_pages(&file)?;
            // A new file each time: freeing the space of the last one would be background work, too.
            files::write_sequential(&dir.join(format!("filler {what}{suffix}")), filler, 17)?;
            rows.push(Row::new(&format!("{what}{suffix}"), unit, work()?));
            settle()?;
        }
        anyhow::Ok(())
    };
    idle_and_busy(LOCAL_READ, "MB/s", &|| files::read_sequential(&file))?;
    idle_and_busy(
        "4 KiB random read, kernel pages dropped",
        "reads/s",
        &|| files::read_random(&file),
    )?;
    idle_and_busy("sqlite, WAL, one fsync each", "commits/s", &|| {
        everyday::sqlite_commits(dir)
    })?;
    let before = cpu()?;
    let small = files::small_files(dir)?;
    rows.push(Row {
        cpu: Some(cpu()? - before),
        ..Row::new(
            "10,000 files of 4 KiB: create+write+close",
            "files/s",
            small.create,
        )
    });
    let mut add = |what, unit, rate| {
        rows.push(Row::new(what, unit, rate));
        settle()
    };
    add("10,000 files: stat", "files/s", small.stat)?;
    add("10,000 files: read", "files/s", small.read)?;
    add("10,000 files: unlink", "files/s", small.unlink)?;
    add(
        "`git clone` of 4,650 files",
        "clones/s",
        1.0 / files::clone(&root.join("repository"), &dir.join("clone"))?,
    )?;
    add(
        "`tar x` of 20,000 files",
        "files/s",
        everyday::extract(&root.join("archive"), dir)?,
    )?;
    add(
        "`rm -rf` of 20,000 files",
        "files/s",
        everyday::remove_extracted(dir)?,
    )?;
    add(
        "4 KiB random write, fsync every 32",
        "writes/s",
        everyday::write_random(dir)?,
    )?;
    Ok(rows)
}

/// Runs the whole comparison with a file of `bytes`.
pub(crate) fn run(root: &Path, bytes: u64, report: &mut Report) -> Result<()> {
    let repository = root.join("repository");
    files::make_repository(&repository, REPOSITORY_FILES)?;
    everyday::make_archive(&root.join("archive"))?;
    let this = || Ok(cluster::cpu_seconds("self"));
    let nothing = || Ok(());

    let plain_dir = root.join("plain");
    fs::create_dir_all(&plain_dir)?;
    let plain = measure(&plain_dir, root, bytes, &this, &nothing)?;

    let memory_dir = root.join("memory");
    fs::create_dir_all(&memory_dir)?;
    let session = MemoryFs::mount(&memory_dir)?;
    let memory = measure(&memory_dir, root, bytes, &this, &nothing);
    session.umount_and_join()?;
    let memory = memory?;

    let cluster = Cluster::start(&root.join("ours"), cluster::USUAL_INTERVALS)?;
    let all = || Ok(cluster.cpu_seconds()? + cluster::cpu_seconds("self"));
    let push = || cluster.sync().map(drop);
    let before = cluster.cpu_seconds()?;
    std::thread::sleep(IDLE_TIME);
    report.row(Row::new(
        "idle cluster with a mount",
        "% of a core",
        (cluster.cpu_seconds()? - before) / IDLE_TIME.as_secs_f64() * 100.0,
    ));
    let ours = measure(&cluster.mount(), root, bytes, &all, &push)?;
    let gib = bytes as f64 / f64::from(1u32 << 30);

    for ((row, plain), memory) in ours.into_iter().zip(&plain).zip(&memory) {
        report.row(Row {
            plain: Some(plain.ours),
            memory: Some(memory.ours),
            ..row
        });
    }
    let local = |rows: &[Row]| {
        rows.iter()
            .find(|row| row.what == LOCAL_READ)
            .map(|row| row.ours)
    };

    cluster.sync()?;
    cluster.evict()?;
    let before = all()?;
    let evicted = files::read_sequential(&cluster.mount().join("sequential"))?;
    report.row(Row {
        what: "sequential read, evicted".into(),
        unit: "MB/s",
        plain: local(&plain),
        memory: local(&memory),
        ours: evicted,
        cpu: Some((all()? - before) / gib),
    });
    Ok(())
}

/// Writes, pushes, evicts and fetches `bytes`, and reports the peak memory of the processes.
pub(crate) fn memory(root: &Path, bytes: u64, report: &mut Report) -> Result<()> {
    let cluster = Cluster::start(&root.join("memory-run"), &[])?;
    let file = cluster.mount().join("large");
    files::write_sequential(&file, bytes, 3)?;
    cluster.sync()?;
    cluster.evict()?;
    files::read_sequential(&file)?;
    for (process, limit) in [("mount", 512.0), ("agent", 256.0), ("metad", 256.0)] {
        report.row(Row {
            what: format!("peak resident memory of {process} (limit {limit} MiB)"),
            unit: "MiB",
            plain: None,
            memory: None,
            ours: cluster.peak_mib(process)?,
            cpu: None,
        });
    }
    Ok(())
}
