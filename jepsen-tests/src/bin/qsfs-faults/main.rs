//! Runs real metadata nodes under partitions, kill -9, SIGSTOP, full disks and membership changes, then all checkers.
//!
//! ```text
//! qsfs-faults run [--seed N] [--seconds N] [--faults partition,kill,stop,disk,members] [--clients N]
//!                 [--disk loop|tmpfs] [--out DIR]
//! qsfs-faults check DIR       runs the checkers again on the files of a run
//! ```
//!
//! `run` starts this program again in a sandbox (`qsfs_jepsen_tests::metad::sandbox`), where the nodes live.

use anyhow::{Context as _, bail};
use clap::{Args, Parser, Subcommand};
use qsfs_jepsen_tests::metad::checkers::{Terms, check_all};
use qsfs_jepsen_tests::metad::final_state::FinalState;
use qsfs_jepsen_tests::metad::history::read_lines;
use qsfs_jepsen_tests::metad::plan::FaultKind;
use qsfs_jepsen_tests::metad::run::{RunOptions, history_file, run};
use qsfs_jepsen_tests::metad::sandbox;
use qsfs_jepsen_tests::metad::testbed::Disk;
use std::fs::{self, File};
use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::mpsc;
use std::time::Duration;

#[derive(Parser)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run nodes and clients under faults, then check their history
    Run(RunArguments),
    /// The part of `run` that is in the sandbox
    #[command(hide = true)]
    Inside {
        #[command(flatten)]
        arguments: RunArguments,
        #[arg(long)]
        work: PathBuf,
    },
    /// Check the files of an earlier run again
    Check {
        /// Output directory of the run
        dir: PathBuf,
    },
}

#[derive(Args, Clone)]
struct RunArguments {
    /// Seed of the faults and of the workload [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// How long faults are injected
    #[arg(long, default_value_t = 120)]
    seconds: u64,
    /// Kinds of faults
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "partition,kill,stop,disk,members"
    )]
    faults: Vec<FaultKind>,
    /// Clients at once, each in its own network namespace
    #[arg(long, default_value_t = 5)]
    clients: usize,
    /// Disks of the nodes: loop (ext4 in a file) or tmpfs
    #[arg(long, default_value = "loop", value_parser = disk)]
    disk: Disk,
    /// Directory for history, faults, logs and report [default: jepsen-SEED in the temporary directory]
    #[arg(long)]
    out: Option<PathBuf>,
    /// The `qsfs` to test [default: the one beside this program]
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
}

fn disk(text: &str) -> Result<Disk, String> {
    match text {
        "loop" => Ok(Disk::Loop),
        "tmpfs" => Ok(Disk::Tmpfs),
        _ => Err(format!("{text:?} is neither loop nor tmpfs")),
    }
}

fn main() -> ExitCode {
    let ended = match Arguments::parse().command {
        Command::Run(arguments) => run_in_sandbox(&arguments),
        Command::Inside { arguments, work } => inside(arguments, work),
        Command::Check { dir } => check(&dir),
    };
    ended.unwrap_or_else(|error| {
        eprintln!("{error:#}");
        ExitCode::FAILURE
    })
}

/// Path of the program to test, which must exist before the sandbox is created.
fn program(arguments: &RunArguments) -> anyhow::Result<PathBuf> {
    let program = match &arguments.program {
        Some(program) => program.clone(),
        None => std::env::current_exe()?.with_file_name("qsfs"),
    };
    program.canonicalize().with_context(|| {
        format!(
            "{} is missing: build it (`cargo build -p qsfs`) or give another one with --program",
            program.display()
        )
    })
}

/// Starts this program again in a sandbox, and deletes its work directory at the end.
fn run_in_sandbox(arguments: &RunArguments) -> anyhow::Result<ExitCode> {
    if let Some(why) = sandbox::obstacle() {
        bail!("this machine cannot run it: {why}");
    }
    let program = program(arguments)?;
    let seed = arguments
        .seed
        .unwrap_or_else(|| rand::random::<u32>().into());
    let out = arguments
        .out
        .clone()
        .unwrap_or_else(|| std::env::temp_dir().join(format!("jepsen-{seed}")));
    fs::create_dir_all(&out).with_context(|| format!("creating {}", out.display()))?;
    let work = tempfile::Builder::new().prefix("qsfs-faults-").tempdir()?;
    let kinds: Vec<_> = arguments.faults.iter().map(FaultKind::to_string).collect();
    let text = |path: &Path| path.to_string_lossy().into_owned();
    let disk = match arguments.disk {
        Disk::Loop => "loop",
        Disk::Tmpfs => "tmpfs",
    };
    let inside: Vec<String> = [
        "inside".into(),
        format!("--work={}", text(work.path())),
        format!("--seed={seed}"),
        format!("--seconds={}", arguments.seconds),
        format!("--faults={}", kinds.join(",")),
        format!("--clients={}", arguments.clients),
        format!("--disk={disk}"),
        format!("--out={}", text(&fs::canonicalize(&out)?)),
        format!("--program={}", text(&program)),
    ]
    .into();
    let mut child = sandbox::start(&std::env::current_exe()?, &inside)?;
    let (interrupt, interrupted) = mpsc::channel();
    // Keeps the channel open when the handler is gone.
    let _open = interrupt.clone();
    ctrlc::set_handler(move || {
        let _ = interrupt.send(());
    })?;
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(match status.code() {
                Some(0) => ExitCode::SUCCESS,
                _ => ExitCode::FAILURE,
            });
        }
        if interrupted.recv_timeout(Duration::from_millis(50)).is_ok() {
            child.kill()?;
            child.wait()?;
            eprintln!("interrupted; the history so far is in {}", out.display());
            return Ok(ExitCode::from(130));
        }
    }
}

fn inside(arguments: RunArguments, work: PathBuf) -> anyhow::Result<ExitCode> {
    let program = program(&arguments)?;
    let out = arguments.out.context("the outer part gives --out")?;
    println!("output: {}", out.display());
    let report = run(RunOptions {
        seed: arguments.seed.context("the outer part gives --seed")?,
        time: Duration::from_secs(arguments.seconds),
        kinds: arguments.faults,
        clients: arguments.clients,
        disk: arguments.disk,
        out,
        work,
        binary: program,
    })?;
    print!("{report}");
    Ok(match report.is_well() {
        true => ExitCode::SUCCESS,
        false => ExitCode::FAILURE,
    })
}

fn check(dir: &Path) -> anyhow::Result<ExitCode> {
    let history = File::open(history_file(dir)).context("opening the history")?;
    let events = read_lines(BufReader::new(history))?;
    let end = fs::read_to_string(dir.join("final.json")).context("reading final.json")?;
    let end: FinalState = serde_json::from_str(&end)?;
    let mut code = ExitCode::SUCCESS;
    for checked in check_all(&events, &end, Terms::default()) {
        match checked {
            Ok(summary) => println!("holds: {summary}"),
            Err(violation) => {
                println!("VIOLATED: {violation}");
                code = ExitCode::FAILURE;
            }
        }
    }
    Ok(code)
}
