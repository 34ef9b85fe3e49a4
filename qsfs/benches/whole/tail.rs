//! The cost of the tail: the same work without it, with it, and with remote `fsync`, in turns.
//!
//! The speed of a write depends on what ran before it, so each option comes first equally often.

use crate::cluster::{Cluster, USUAL_INTERVALS};
use crate::report::{Report, Row};
use crate::{files, workloads};
use anyhow::Result;
use std::fs;
use std::path::Path;

const OPTIONS: [&str; 3] = ["--tail-rate=off", "--fsync=local", "--fsync=remote"];
const WORK: [(&str, &str); 3] = [
    ("sequential write", "MB/s"),
    ("create files of 4 KiB", "files/s"),
    ("append 4 KiB and fsync", "calls/s"),
];
const TURNS: usize = 15;
const APPENDS: usize = 500;
const SMALL_FILES: usize = 10_000;

pub(crate) fn run(bytes: u64, report: &mut Report) -> Result<()> {
    let mut results = OPTIONS.map(|_| Vec::new());
    for turn in 0..TURNS {
        let cluster = Cluster::start(USUAL_INTERVALS);
        cluster.qsfs(&["umount", &cluster.mount().display().to_string()])?;
        for index in (turn..turn + OPTIONS.len()).map(|index| index % OPTIONS.len()) {
            results[index].push(measure(&cluster, OPTIONS[index], bytes)?);
        }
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
    let appends = workloads::append_and_sync(&dir.join("log"), APPENDS, files::NEVER)?.per_second();
    let creates = files::small_files(dir, SMALL_FILES)?.create;
    Ok([
        files::write_sequential(&dir.join("sequential"), bytes)?,
        creates,
        appends,
    ])
}
