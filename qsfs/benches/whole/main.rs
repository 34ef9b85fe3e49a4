//! `just bench`: compares QSFS with a plain directory and MooseFS in one run. No result makes the run fail.

#[expect(dead_code, reason = "other benchmarks use more of it")]
mod cluster;
mod compare;
mod everyday;
mod files;
mod memory;
mod moosefs;
mod report;
mod shards;
mod system;
mod table;
mod tail;
#[path = "../../src/bench/workloads.rs"]
mod workloads;

use anyhow::{Context, Result};
use clap::builder::RangedU64ValueParser;
use clap::{Parser, ValueEnum, value_parser};
use compare::RowGroup;
use report::Report;
use std::path::{Path, PathBuf};
use tokio::signal::unix::{SignalKind, signal};

/// `--write` replaces the text between these two lines.
const BEGIN: &str = "<!-- measured: begin -->";
const END: &str = "<!-- measured: end -->";

#[derive(Debug, Clone, Copy, ValueEnum)]
enum BenchPart {
    /// The comparison with a plain directory and MooseFS
    Mount,
    /// The cost of the tail and of remote fsync
    Tail,
    /// Push, fetch and rebuild at several geometries
    Shards,
    /// Peak memory
    Memory,
}

/// Measures the program $QSFS_BENCH_PROGRAM, or else the one of this build, in $TMPDIR. The defaults need 25 GB there.
#[derive(Parser)]
struct Wanted {
    /// Each part prints a table of its own
    #[arg(default_value = "mount")]
    parts: Vec<BenchPart>,
    /// Size of the large file
    #[arg(long, default_value_t = 512, value_parser = value_parser!(u64).range(1..=1 << 20))]
    mib: u64,
    /// Number of files in a tree; the numbers of other small operations follow from it
    #[arg(long, default_value_t = 3_000, value_parser = RangedU64ValueParser::<usize>::new().range(6..=100_000))]
    files: usize,
    /// Number of results of which `mount` and `shards` show the median
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..))]
    rounds: u32,
    /// Rows of the comparison [default: all]
    #[arg(long, value_delimiter = ',')]
    rows: Vec<RowGroup>,
    /// Directory into which MooseFS is installed or unpacked
    #[arg(long, value_name = "DIR", default_value = "/")]
    moosefs: PathBuf,
    /// Page whose table is replaced by the comparison, unless --rows is given
    #[arg(long, value_name = "FILE")]
    write: Option<PathBuf>,
    /// Cargo passes this option.
    #[arg(long = "bench", hide = true)]
    _bench: bool,
}

fn main() -> Result<()> {
    let wanted = Wanted::parse();
    // Ctrl-C ends the clusters. This process outlives them, fails at its next step, and so removes their data.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()?;
    let _interrupts = runtime.block_on(async { signal(SignalKind::interrupt()) })?;
    let bytes = wanted.mib << 20;
    for part in &wanted.parts {
        let mut report = Report::default();
        match part {
            BenchPart::Mount => {
                let root = tempfile::Builder::new().prefix("qsfs-bench-").tempdir()?;
                publish(&compare::run(root.path(), &wanted)?, &wanted)?;
                continue;
            }
            BenchPart::Tail => tail::run(bytes, &mut report)?,
            BenchPart::Shards => {
                let mut rounds: Vec<_> = (0..wanted.rounds).map(|_| Report::default()).collect();
                for round in &mut rounds {
                    shards::run(bytes, round)?;
                }
                report.add_medians(&rounds);
            }
            BenchPart::Memory => memory::run(8 * bytes, &mut report)?,
        }
        println!("{}", report.markdown());
    }
    Ok(())
}

/// Prints the comparison, and writes it to the page if it is complete.
fn publish(table: &str, wanted: &Wanted) -> Result<()> {
    let Wanted {
        mib, files, rounds, ..
    } = wanted;
    let measured = format!(
        "Made by `just bench --mib {mib} --files {files} --rounds {rounds}`\non {}.\n\n{table}",
        machine()
    );
    println!("{measured}");
    match &wanted.write {
        Some(path) if wanted.rows.is_empty() => write_page(path, &measured),
        _ => Ok(()),
    }
}

fn write_page(path: &Path, measured: &str) -> Result<()> {
    let page = std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
    let text = with_measured(&page, measured)
        .with_context(|| format!("{} has no lines {BEGIN} and {END}", path.display()))?;
    std::fs::write(path, text).with_context(|| format!("write {}", path.display()))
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
