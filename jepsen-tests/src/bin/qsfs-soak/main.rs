//! Does what programs and people do with a mounted volume, and compares everything with a model.
//!
//! ```text
//! qsfs-soak [--seed N] [--seconds N] [--program FILE] [--events KIND,…] [--without KIND,…]
//! qsfs-soak [--seed N] [--seconds N] [--program FILE] --capacity [SIZE]
//! qsfs-soak [--seed N] [--program FILE] --life [PUSHES]
//! ```
//!
//! See `qsfs_jepsen_tests::soak`.

use anyhow::Context as _;
use clap::Parser;
use qsfs_jepsen_tests::life::{self, LifeOptions};
use qsfs_jepsen_tests::soak::mixed::{self, MixedOptions, SoakEvent};
use qsfs_jepsen_tests::soak::{SMALL_CAPACITY, SoakOptions, run};
use std::path::PathBuf;
use std::time::Duration;

#[derive(Parser)]
struct Arguments {
    /// Seed of the steps [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// How long steps are carried out
    #[arg(long, default_value_t = 600)]
    seconds: u64,
    /// The kinds of events [default: all]
    #[arg(long, value_name = "KIND,…", value_delimiter = ',')]
    events: Vec<SoakEvent>,
    /// Kinds of events that are left out
    #[arg(
        long,
        value_name = "KIND,…",
        value_delimiter = ',',
        hide_possible_values = true
    )]
    without: Vec<SoakEvent>,
    /// Instead of events, write large files on one mount, to four backends of this size. Without SIZE, the volume is
    /// full now and then
    #[arg(long, value_name = "SIZE", num_args = 0..=1, default_missing_value = SMALL_CAPACITY)]
    #[arg(conflicts_with_all = ["events", "without"])]
    capacity: Option<String>,
    /// Instead of events, live through three years with this many pushes, and print the costs at each age
    #[arg(long, value_name = "PUSHES", num_args = 0..=1, default_missing_value = "100000")]
    #[arg(conflicts_with_all = ["events", "without", "capacity", "seconds"])]
    life: Option<u64>,
    /// The `qsfs` to test [default: the one beside this program]
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
}

fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    let program = match arguments.program {
        Some(program) => program,
        None => std::env::current_exe()?.with_file_name("qsfs"),
    };
    let binary = program.canonicalize().with_context(|| {
        format!(
            "{} is missing: build it (`cargo build -p qsfs`) or give another one with --program",
            program.display()
        )
    })?;
    let seed = arguments
        .seed
        .unwrap_or_else(|| rand::random::<u32>().into());
    println!("seed {seed}");
    if let Some(pushes) = arguments.life {
        return life::run(&LifeOptions {
            seed,
            pushes,
            binary,
        });
    }
    let time = Duration::from_secs(arguments.seconds);
    if let Some(capacity) = arguments.capacity {
        let options = SoakOptions {
            seed,
            time,
            capacity,
            binary,
        };
        println!("{}", run(&options)?);
        return Ok(());
    }
    let mut events = arguments.events;
    if events.is_empty() {
        events = SoakEvent::all();
    }
    events.retain(|event| !arguments.without.contains(event));
    let options = MixedOptions {
        seed,
        time,
        events,
        binary,
    };
    println!("{}", mixed::run(&options)?);
    Ok(())
}
