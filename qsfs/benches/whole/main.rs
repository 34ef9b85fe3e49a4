//! `just bench`: measures the machine and QSFS in one run and compares them. No result makes the run fail.
//!
//! Usage: `cargo bench -p qsfs --bench whole -- [mount|tail|memory|shards ...] [--mib N] [--write FILE]`. FILE is a
//! page with two marks, between which the table is written.

#[expect(dead_code, reason = "other benchmarks use more of it")]
mod cluster;
mod everyday;
mod files;
mod memory_fs;
mod mount;
mod report;
mod shards;
mod tail;

use anyhow::{Context, Result, bail};
use report::Report;
use std::path::{Path, PathBuf};

const PARTS: [&str; 4] = ["mount", "tail", "shards", "memory"];
/// Runs of the parts whose single results vary too much.
const TURNS: usize = 3;

/// `--write` replaces the text between these two lines.
const BEGIN: &str = "<!-- measured: begin -->";
const END: &str = "<!-- measured: end -->";

struct Wanted {
    parts: Vec<String>,
    mib: u64,
    write: Option<PathBuf>,
}

fn wanted() -> Result<Wanted> {
    let mut wanted = Wanted {
        parts: Vec::new(),
        mib: 1024,
        write: None,
    };
    let mut words = std::env::args().skip(1);
    while let Some(word) = words.next() {
        match word.as_str() {
            "--bench" => {}
            "--mib" => wanted.mib = words.next().context("--mib N")?.parse()?,
            "--write" => wanted.write = Some(words.next().context("--write FILE")?.into()),
            part if PARTS.contains(&part) => wanted.parts.push(part.to_owned()),
            other => bail!("{other:?} is none of {PARTS:?}, --mib N, --write FILE"),
        }
    }
    if wanted.parts.is_empty() {
        wanted.parts = PARTS.map(String::from).to_vec();
    }
    Ok(wanted)
}

fn main() -> Result<()> {
    let wanted = wanted()?;
    let root = tempfile::Builder::new().prefix("qsfs-bench-").tempdir()?;
    let mut report = Report::default();
    let bytes = wanted.mib << 20;
    for part in &wanted.parts {
        eprintln!("== {part}");
        match part.as_str() {
            "mount" => in_turns(root.path(), bytes, &mut report, mount::run)?,
            "tail" => tail::run(root.path(), bytes, &mut report)?,
            "shards" => in_turns(root.path(), bytes, &mut report, shards::run)?,
            _ => mount::memory(root.path(), 4 << 30, &mut report)?,
        }
    }
    let table = report.markdown();
    println!("{table}");
    if let Some(path) = wanted.write {
        let command = format!(
            "cargo bench -p qsfs --bench whole -- {} --mib {}",
            wanted.parts.join(" "),
            wanted.mib
        );
        let measured = format!("Made by `{command}` on {}.\n\n{table}", machine());
        let page =
            std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
        let text = with_measured(&page, &measured)
            .with_context(|| format!("{} has no lines {BEGIN} and {END}", path.display()))?;
        std::fs::write(&path, text).with_context(|| format!("write {}", path.display()))?;
    }
    Ok(())
}

/// Runs a part several times, each in an empty directory, and reports the medians.
fn in_turns(
    root: &Path,
    bytes: u64,
    report: &mut Report,
    part: fn(&Path, u64, &mut Report) -> Result<()>,
) -> Result<()> {
    let mut turns: [Report; TURNS] = Default::default();
    for turn in &mut turns {
        part(tempfile::tempdir_in(root)?.path(), bytes, turn)?;
    }
    report.add_medians(&turns);
    Ok(())
}

/// Replaces the text between the two marks of a page.
fn with_measured(page: &str, measured: &str) -> Option<String> {
    let (before, rest) = page.split_once(BEGIN)?;
    let (_, after) = rest.split_once(END)?;
    Some(format!("{before}{BEGIN}\n\n{measured}\n{END}{after}"))
}

/// Describes this machine, from `/proc`.
fn machine() -> String {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let cpu = read("/proc/cpuinfo");
    let model = cpu
        .lines()
        .find_map(|line| line.strip_prefix("model name"))
        .unwrap_or(" : unknown CPU");
    let cores = cpu
        .lines()
        .filter(|line| line.starts_with("processor"))
        .count();
    let memory = read("/proc/meminfo");
    let kib = memory
        .split_whitespace()
        .nth(1)
        .and_then(|word| word.parse::<u64>().ok())
        .unwrap_or(0);
    let kernel = read("/proc/sys/kernel/osrelease");
    format!(
        "{cores} cores of {}, {} GiB of memory, Linux {}",
        model.trim_start_matches([' ', '\t', ':']).trim(),
        kib >> 20,
        kernel.split('-').next().unwrap_or_default().trim()
    )
}
