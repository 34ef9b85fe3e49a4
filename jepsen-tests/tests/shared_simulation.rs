//! Runs shared mounts in the simulation, also with the bugs that the checker must find.
//!
//! `QSFS_SHARED_SEEDS=FIRST..END` replaces the seeds of the first test, and `RUST_LOG=info` shows what the mounts log.

use qsfs_jepsen_tests::shared::{SharedRule, SimulatedMountFault, simulate_mounts};
use qsfs_shared::SeededBug;
use std::ops::Range;
use tracing_subscriber::EnvFilter;

const SEEDS: Range<u64> = 1..5;
/// The checker must find a bug with one of these seeds.
const SEEDS_FOR_BUG: Range<u64> = 1..30;

fn seeds() -> Range<u64> {
    let Ok(text) = std::env::var("QSFS_SHARED_SEEDS") else {
        return SEEDS;
    };
    let parse = || {
        let (first, end) = text.split_once("..")?;
        Some(first.parse().ok()?..end.parse().ok()?)
    };
    parse().expect("QSFS_SHARED_SEEDS is a range such as 1..100")
}

/// A run also fails if the mounts need more than 15 s after the death of their leader.
#[test]
fn shared_mounts_keep_their_promises_under_all_faults() {
    let logging = tracing_subscriber::fmt().with_env_filter(EnvFilter::from_default_env());
    let _logging = tracing::subscriber::set_default(logging.without_time().finish());
    let mut failed = Vec::new();
    for seed in seeds() {
        let run = simulate_mounts(SimulatedMountFault::ALL, seed);
        let calls = run.calls.join("\n");
        let hash = crc32fast::hash(calls.as_bytes());
        println!("seed {seed}: {} calls, history {hash:08x}", run.calls.len());
        tracing::info!("the calls:\n{calls}");
        if !run.violations.is_empty() {
            println!("{run}");
            println!("repeat it with QSFS_SHARED_SEEDS={seed}..{}", seed + 1);
            failed.push(seed);
        }
    }
    assert!(failed.is_empty(), "failing seeds: {failed:?}");
}

fn assert_caught(bug: SeededBug, faults: &[SimulatedMountFault], rule: SharedRule) {
    SeededBug::seed(Some(bug));
    let caught = SEEDS_FOR_BUG.into_iter().find(|seed| {
        let run = simulate_mounts(faults, *seed);
        run.violations.iter().any(|found| found.rule == rule)
    });
    SeededBug::seed(None);
    let seed = caught.unwrap_or_else(|| panic!("{bug:?} breaks {rule:?} in no run"));
    println!("{bug:?} breaks {rule:?} with seed {seed}");
}

#[test]
fn a_repeated_operation_is_caught() {
    let faults = [SimulatedMountFault::LoseReplies; 2];
    assert_caught(SeededBug::RepeatsCalls, &faults, SharedRule::Names);
    assert_caught(SeededBug::RepeatsCalls, &faults, SharedRule::Appends);
}

#[test]
fn a_lock_that_is_lost_in_a_failover_is_caught() {
    let faults = [SimulatedMountFault::KillLeader; 3];
    assert_caught(SeededBug::ForgetsLocks, &faults, SharedRule::Locks);
}

#[test]
fn a_stale_open_is_caught() {
    let faults = [SimulatedMountFault::CutOther];
    assert_caught(SeededBug::ReadsStale, &faults, SharedRule::CloseToOpen);
}
