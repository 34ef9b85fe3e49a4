//! Runs one seed of the simulation (`qsfs_jepsen_tests::sim`) in its own process. If a checker finds a
//! violation, it prints lines that start with `VIOLATION` and exits with 1.
//!
//! ```text
//! qsfs-sim SEED [--faults partition,crash,…] [--span MS] [--broken VARIANT [--rounds N]] [--trace]
//! qsfs-sim SEED --homes 2|3 [--bug BUG] [--rounds N] [--trace]
//! ```

mod entropy;

use clap::ValueEnum as _;
use qsfs_jepsen_tests::internal::{HomesBug, HomesOptions, LEASES, run_homes};
use qsfs_jepsen_tests::sim::broken::Variant;
use qsfs_jepsen_tests::sim::plan::{ABSENCE, DISTANCE, KINDS};
use qsfs_jepsen_tests::sim::{PANICS, SimOptions, run};
use std::process::ExitCode;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// Default virtual time with faults, in milliseconds.
const SPAN_MS: u64 = 12_000;

fn options() -> Result<(SimOptions, HomesOptions), String> {
    let mut homes = HomesOptions::default();
    let mut arguments = std::env::args().skip(1);
    let mut options = SimOptions {
        seed: 1,
        span_ms: SPAN_MS,
        kinds: KINDS.to_vec(),
        broken: None,
        rounds: 4,
        echo: false,
    };
    let number = |text: Option<String>| -> Result<u64, String> {
        let text = text.ok_or("a number is missing")?;
        text.parse().map_err(|_| format!("{text:?} is no number"))
    };
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--trace" => options.echo = true,
            "--span" => options.span_ms = number(arguments.next())?,
            "--rounds" => options.rounds = number(arguments.next())?,
            "--homes" => {
                homes.homes = match number(arguments.next())? {
                    2 => 2,
                    3 => 3,
                    _ => return Err("there can be 2 or 3 homes".into()),
                }
            }
            "--bug" => {
                homes.bug = Some(HomesBug::from_str(
                    &arguments.next().unwrap_or_default(),
                    false,
                )?)
            }
            "--faults" => {
                let wanted = arguments.next().unwrap_or_default();
                let kinds = KINDS.iter().chain([&ABSENCE, &DISTANCE, &LEASES]);
                let known = |name: &str| kinds.clone().find(|kind| **kind == name).copied();
                let wanted = wanted.split(',').filter(|name| !name.is_empty());
                options.kinds = wanted
                    .map(|name| {
                        known(name).ok_or(format!(
                            "{name:?} is none of {KINDS:?}, nor {ABSENCE:?}, {DISTANCE:?} or {LEASES:?}"
                        ))
                    })
                    .collect::<Result<_, _>>()?;
            }
            "--broken" => {
                let wanted = arguments.next().unwrap_or_default();
                let found = Variant::ALL.iter().find(|variant| variant.name() == wanted);
                let names: Vec<_> = Variant::ALL.iter().map(|variant| variant.name()).collect();
                options.broken = Some(*found.ok_or(format!("{wanted:?} is none of {names:?}"))?);
            }
            seed => options.seed = number(Some(seed.to_owned()))?,
        }
    }
    Ok((options, homes))
}

fn main() -> ExitCode {
    let (options, homes) = match options() {
        Ok(options) => options,
        Err(error) => {
            eprintln!("qsfs-sim: {error}");
            return ExitCode::from(2);
        }
    };
    // Logging uses hash maps and so draws random numbers: a seed with logs is a different run.
    if std::env::var_os("RUST_LOG").is_some() {
        let filter = tracing_subscriber::EnvFilter::from_default_env();
        tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_writer(std::io::stderr)
            .without_time()
            .init();
    }
    if let Err(error) = entropy::fix_addresses() {
        eprintln!("qsfs-sim: addresses stay random, so a seed may not repeat itself: {error}");
    }
    let usual = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        PANICS.fetch_add(1, Ordering::Relaxed);
        usual(info);
    }));
    let began = Instant::now();
    entropy::begin(options.seed);
    let report = match homes.homes {
        0 => run(&options, entropy::advance),
        _ => run_homes(&options, homes, entropy::advance),
    };
    entropy::end();
    let (lines, hash) = &report.trace;
    println!(
        "seed {}: trace {hash} ({lines} lines), {} events, {:.1} virtual s in {:.1} s",
        options.seed,
        report.events,
        report.virtual_time.as_secs_f64(),
        began.elapsed().as_secs_f64(),
    );
    for summary in &report.summaries {
        println!("  {summary}");
    }
    for violation in &report.violations {
        println!("VIOLATION {violation}");
    }
    if report.violations.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
