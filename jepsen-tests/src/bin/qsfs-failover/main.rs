//! Makes writers fail under load, checks their standbys, and prints the times. It needs root. See
//! `qsfs_jepsen_tests::failover`.

use clap::Parser;
use qsfs_jepsen_tests::failover::{WriterFault, run};
use qsfs_jepsen_tests::metad::sandbox;
use qsfs_jepsen_tests::{DevCluster, DevOptions};
use std::path::PathBuf;

#[derive(Parser)]
struct Arguments {
    /// Number of failures
    #[arg(long, default_value_t = 50)]
    rounds: usize,
    /// The failures, in turn
    #[arg(long, value_delimiter = ',', default_value = "kill")]
    faults: Vec<WriterFault>,
    /// Mode of the volume
    #[arg(long, default_value = "remote")]
    fsync: String,
    /// Seed of contents and times
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The `qsfs` to test
    #[arg(long, value_name = "FILE")]
    program: PathBuf,
    /// Options of `qsfs dev`
    #[arg(last = true, default_value = "--push-interval=15m")]
    cluster: Vec<String>,
}

fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    sandbox::move_inside()?;
    let cluster = DevCluster::start(
        &arguments.program.canonicalize()?,
        DevOptions {
            arguments: arguments.cluster,
        },
    );
    let faults: Vec<_> = arguments
        .faults
        .into_iter()
        .cycle()
        .take(arguments.rounds)
        .collect();
    let times = run(&cluster, &arguments.fsync, &faults, arguments.seed)
        .inspect_err(|_| eprintln!("{}", cluster.logs()))?;
    for (what, mut times) in times {
        times.sort();
        let [least, median, p99, most] = [0, 50, 99, 100].map(|percent| {
            times[(times.len() * percent).div_ceil(100).saturating_sub(1)].as_secs_f64()
        });
        println!(
            "{what}: minimum {least:.2} s, median {median:.2}, p99 {p99:.2}, maximum {most:.2} of {}",
            times.len()
        );
    }
    Ok(())
}
