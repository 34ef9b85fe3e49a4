//! Simulates one household. If it breaks a promise, this prints its diary, a line that starts with `VIOLATION`, and the
//! command that replays it, and exits with 1.

use clap::Parser;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use qsfs_household::cases::{CASES, Case};
use qsfs_household::{Life, Options, simulate};
use std::path::PathBuf;
use std::process::ExitCode;

/// Runs the real program on simulated machines, in virtual time. It needs root.
#[derive(Parser)]
struct Arguments {
    /// The program `qsfs`, of this or of a former version
    program: PathBuf,
    /// Decides the events, the order of all threads, and all random numbers
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// How often machines fail, and the owner puts everything in order
    #[arg(long, default_value_t = 3)]
    episodes: u32,
    /// Run a scripted life instead of a random one
    #[arg(long, value_parser = case_parser())]
    case: Option<Case>,
    /// Print the diary while it is written
    #[arg(long)]
    verbose: bool,
    /// Copy the logs and disks of the machines to this directory in the end
    #[arg(long, value_name = "DIR")]
    logs: Option<PathBuf>,
    /// Write a line for each stopped system call to this file
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
}

fn case_parser() -> impl TypedValueParser<Value = Case> {
    let names = PossibleValuesParser::new(CASES.iter().map(|case| case.name));
    names.try_map(|name| Case::named(&name).ok_or(name))
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let options = Options {
        program: arguments.program,
        seed: arguments.seed,
        is_verbose: arguments.verbose,
        trace: arguments.trace,
        logs: arguments.logs,
    };
    match simulate(
        &options,
        arguments
            .case
            .map_or(Life::Random(arguments.episodes), Life::Scripted),
    ) {
        Ok(report) => {
            println!("{report}");
            ExitCode::from(u8::from(report.violation.is_some()))
        }
        Err(error) => {
            eprintln!(
                "cannot simulate {}: {error}. The program must exist, and only root can make namespaces",
                options.program.display()
            );
            ExitCode::from(2)
        }
    }
}
