//! The cost of the tail: the same work without it, with it, and with remote `fsync`, in turns.
//!
//! The speed of a write depends on what ran before it, so each option comes first equally often.

use crate::cluster::{Cluster, USUAL_INTERVALS};
use crate::files;
use crate::report::{Report, Row};
use anyhow::Result;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::time::Instant;

const OPTIONS: [&str; 3] = ["--tail-rate=off", "--fsync=local", "--fsync=remote"];
const WORK: [(&str, &str); 3] = [
    ("sequential write", "MB/s"),
    ("create files of 4 KiB", "files/s"),
    ("append 4 KiB and fsync", "calls/s"),
];
const TURNS: usize = 15;
const APPENDS: u32 = 500;

pub(crate) fn run(root: &Path, bytes: u64, report: &mut Report) -> Result<()> {
    let mut results = OPTIONS.map(|_| Vec::new());
    for turn in 0..TURNS {
        let dir = root.join("tail");
        let cluster = Cluster::start(&dir, USUAL_INTERVALS)?;
        cluster.qsfs(&["umount", &cluster.mount().display().to_string()])?;
        for index in (turn..turn + OPTIONS.len()).map(|index| index % OPTIONS.len()) {
            results[index].push(measure(&cluster, OPTIONS[index], bytes / 2)?);
        }
        drop(cluster);
        fs::remove_dir_all(dir)?;
    }
    for (index, (work, unit)) in WORK.into_iter().enumerate() {
        for (option, turns) in OPTIONS.iter().zip(&mut results) {
            turns.sort_by(|one, other| one[index].total_cmp(&other[index]));
            let what = format!("{work}, `{option}`, median of {TURNS}");
            report.row(Row::new(&what, unit, turns[TURNS / 2][index]));
        }
    }
    Ok(())
}

fn measure(cluster: &Cluster, option: &str, bytes: u64) -> Result<[f64; 3]> {
    let [at, kit, state] = [
        cluster.mount(),
        cluster.data().join("volume.kit"),
        cluster.data().join("state"),
    ]
    .map(|path| path.display().to_string());
    cluster.qsfs(&[
        "mount",
        "dev",
        &at,
        "--kit",
        &kit,
        "--state-dir",
        &state,
        option,
    ])?;
    let dir = cluster.mount().join(option);
    let measured = work(&dir, bytes);
    cluster.qsfs(&["umount", &at])?;
    eprintln!("{option}: {measured:.0?}");
    measured
}

fn work(dir: &Path, bytes: u64) -> Result<[f64; 3]> {
    fs::create_dir(dir)?;
    let mut file = File::create(dir.join("log"))?;
    let begun = Instant::now();
    for _ in 0..APPENDS {
        file.write_all(&[1; 4096])?;
        file.sync_all()?;
    }
    let appends = f64::from(APPENDS) / begun.elapsed().as_secs_f64();
    let creates = files::small_files(dir)?.create;
    Ok([
        files::write_sequential(&dir.join("sequential"), bytes, 11)?,
        creates,
        appends,
    ])
}
