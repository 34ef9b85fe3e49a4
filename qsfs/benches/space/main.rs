//! `just bench-space`: how much space a volume takes for what its files hold, and how much compaction copies, for
//! several workloads; and how long other programs wait meanwhile (`latency`). Scheduled snapshots are off. `scale`,
//! which runs only on request, measures a mount with many files and snapshots.
//!
//! Workloads write as fast as they can. With `steady`, they write at a fixed rate, all at once and each on a cluster of
//! its own.
//!
//! Usage: `cargo bench -p qsfs --bench space -- [WORKLOAD ...] [steady] [latency] [scale]`

#[expect(
    dead_code,
    reason = "shared with the other benchmark, which uses more of it"
)]
#[path = "../whole/cluster.rs"]
mod cluster;
mod latency;
mod scale;
mod workloads;

use anyhow::{Context, Result};
use cluster::Cluster;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use workloads::{Source, WORKLOADS};

/// Time between two looks at the stored bytes.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Time after the workload until the space at rest is measured.
const REST: Duration = Duration::from_secs(45);
/// Rate of steady workloads.
const STEADY_BYTES_PER_S: f64 = 3e6;
/// Less live data says little: journals and half-filled datafiles count too much.
const LIVE_MIN: u64 = 64 << 20;

/// Committed bytes divided by the bytes that files hold.
fn ratio(cluster: &Cluster) -> Result<Option<f64>> {
    let status = cluster.status()?;
    let stored = status["volumes"][0]["bytes"].as_u64().context("no bytes")?;
    let space = nix::sys::statvfs::statvfs(&cluster.mount())?;
    let live = (space.blocks() - space.blocks_free()) * space.fragment_size();
    Ok((live >= LIVE_MIN).then(|| stored as f64 / live as f64))
}

/// Bytes written by files and copied by compaction since the mount began.
fn written(cluster: &Cluster) -> Result<(f64, f64)> {
    let mount = cluster.mount().display().to_string();
    let report: serde_json::Value =
        serde_json::from_str(&cluster.qsfs(&["gc", &mount, "--json"])?)?;
    let number = |name: &str| {
        report["space"][name]
            .as_f64()
            .context("a number is missing")
    };
    Ok((number("written_bytes")?, number("copied_bytes")?))
}

fn start(options: &[&str]) -> Result<Cluster> {
    let cluster = Cluster::start(options);
    let mount = cluster.mount().display().to_string();
    cluster.qsfs(&["snapshot", "schedule", &mount, "--keep", "none"])?;
    Ok(cluster)
}

fn measure(name: &str, run: workloads::Run, bytes_per_s: f64) -> Result<()> {
    let cluster = start(&["--datafile-size", "8MiB", "--push-interval", "5s"])?;
    let mount = cluster.mount();
    let ended = AtomicBool::new(false);
    let begun = Instant::now();
    let mut ratios = std::thread::scope(|scope| {
        let watching = scope.spawn(|| {
            let mut ratios = Vec::new();
            while !ended.load(Ordering::Relaxed) {
                std::thread::sleep(LOOK_EVERY);
                ratios.extend(ratio(&cluster)?);
            }
            anyhow::Ok(ratios)
        });
        let done = run(&mount, &mut Source::new(bytes_per_s));
        ended.store(true, Ordering::Relaxed);
        done.and(watching.join().expect("the watching thread panicked"))
    })?;
    let seconds = begun.elapsed().as_secs_f64();
    let highest = ratios.iter().copied().fold(0.0, f64::max);
    // In the first half, the volume still fills.
    let mut late = ratios.split_off(ratios.len() / 2);
    late.sort_by(f64::total_cmp);
    let median = late.get(late.len() / 2).context("too little was written")?;
    std::thread::sleep(REST);
    let at_rest = ratio(&cluster)?.unwrap_or(0.0);
    let (written, copied) = written(&cluster)?;
    println!(
        "| {name} | {:.0} | {seconds:.0} | {median:.2} | {highest:.2} | {at_rest:.2} | {:.2} |",
        written / 1e6,
        1.0 + copied / written
    );
    Ok(())
}

fn main() -> Result<()> {
    let wanted: Vec<String> = std::env::args()
        .skip(1)
        .filter(|word| word != "--bench")
        .collect();
    if wanted.is_empty()
        || wanted
            .iter()
            .any(|word| word != "latency" && word != "scale")
    {
        println!(
            "| workload | written, MB | seconds | space, median | highest | space at rest | write amplification |"
        );
        println!("| --- | ---: | ---: | ---: | ---: | ---: | ---: |");
    }
    for (name, run) in WORKLOADS {
        if wanted.is_empty() || wanted.iter().any(|word| name.contains(word.as_str())) {
            measure(name, run, f64::INFINITY)?;
        }
    }
    if wanted.iter().any(|word| word == "steady") {
        let running = WORKLOADS
            .map(|(name, run)| std::thread::spawn(move || measure(name, run, STEADY_BYTES_PER_S)));
        // All end before an error is returned, so that no cluster is left.
        for ended in running.map(|thread| thread.join()) {
            ended.expect("a workload panicked")?;
        }
    }
    if wanted.is_empty() || wanted.iter().any(|word| word == "latency") {
        latency::measure()?;
    }
    if wanted.iter().any(|word| word == "scale") {
        scale::measure()?;
    }
    Ok(())
}
