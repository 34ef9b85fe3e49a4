//! Runs shared mounts in the simulation, also with the bugs that the checker must find.
//!
//! `QSFS_SHARED_SEEDS=FIRST..END` replaces the usual seeds, and `RUST_LOG=info` shows what the mounts log.

use qsfs_jepsen_tests::shared::{
    SharedRule, SharedRun, SimulatedMountFault, simulate_finished_tree, simulate_full_volume,
    simulate_mounts, simulate_recalls, simulate_write_behind,
};
use qsfs_shared::SeededBug;
use std::ops::Range;
use std::time::Duration;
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

fn assert_sound(simulate: impl Fn(u64) -> SharedRun) {
    let logging = tracing_subscriber::fmt().with_env_filter(EnvFilter::from_default_env());
    let _logging = tracing::subscriber::set_default(logging.without_time().finish());
    let mut failed = Vec::new();
    for seed in seeds() {
        let run = simulate(seed);
        let calls = run.calls.join("\n");
        let hash = crc32fast::hash(calls.as_bytes());
        println!("seed {seed}: {} calls, history {hash:08x}", run.calls.len());
        println!("{}", run.notes.last().map_or("", String::as_str));
        tracing::info!("the calls:\n{calls}");
        if !run.violations.is_empty() {
            println!("{run}");
            println!("repeat it with QSFS_SHARED_SEEDS={seed}..{}", seed + 1);
            failed.push(seed);
        }
    }
    assert!(failed.is_empty(), "failing seeds: {failed:?}");
}

/// A run also fails if the mounts need more than 15 s after the death of their leader.
#[test]
fn shared_mounts_keep_their_promises_under_all_faults() {
    assert_sound(|seed| simulate_mounts(SimulatedMountFault::ALL, seed));
}

#[test]
fn mounts_with_write_behind_keep_their_promises_under_all_faults() {
    assert_sound(|seed| simulate_write_behind(SimulatedMountFault::ALL, seed));
}

/// A recall takes up to 250 ms here, and a message 10 ms on average.
#[test]
fn owner_reader_and_leader_may_fail_at_every_step_of_a_recall() {
    for step in 0..25 {
        let delay = Duration::from_millis(10 * step);
        let run = simulate_recalls(delay, seeds().start + step);
        println!(
            "after {delay:?}: {}",
            run.notes.last().map_or("", String::as_str)
        );
        assert!(run.violations.is_empty(), "{run}");
    }
}

fn assert_caught(bug: SeededBug, faults: &[SimulatedMountFault], rule: SharedRule) {
    SeededBug::seed(Some(bug));
    let caught = SEEDS_FOR_BUG.into_iter().find(|seed| {
        let run = match rule {
            SharedRule::Prefix => simulate_write_behind(faults, *seed),
            _ => simulate_mounts(faults, *seed),
        };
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

#[test]
fn a_queue_that_is_overtaken_skipped_or_repeated_is_caught() {
    // Readers wait for a living owner, so only its death shows what the volume really had.
    for bug in [SeededBug::OvertakesQueue, SeededBug::SyncsEarly] {
        assert_caught(
            bug,
            &[SimulatedMountFault::KillOther; 4],
            SharedRule::Prefix,
        );
    }
    for bug in [SeededBug::RepeatsQueue, SeededBug::ReadsPrefix] {
        assert_caught(
            bug,
            &[SimulatedMountFault::LoseReplies; 2],
            SharedRule::Prefix,
        );
    }
}

#[test]
fn a_full_volume_loses_no_moved_file_and_can_be_emptied() {
    assert_sound(simulate_full_volume);
}

/// Each call of `ls -l` asked the owner, for as long as it kept the tree.
#[test]
fn a_finished_tree_is_listed_with_few_questions_and_shows_the_next_change() {
    assert_sound(simulate_finished_tree);
    assert_caught_as(
        SeededBug::BreaksDelegation,
        simulate_finished_tree,
        "the listing after a change",
    );
}

/// Fails unless some run with this bug has a violation with this text.
fn assert_caught_as(bug: SeededBug, simulate: impl Fn(u64) -> SharedRun, text: &str) {
    SeededBug::seed(Some(bug));
    let has_text = |run: SharedRun| {
        run.violations
            .iter()
            .any(|found| found.details.contains(text))
    };
    let caught = SEEDS_FOR_BUG
        .into_iter()
        .find(|seed| has_text(simulate(*seed)));
    SeededBug::seed(None);
    let seed = caught.unwrap_or_else(|| panic!("{bug:?} is caught in no run"));
    println!("{bug:?} is caught with seed {seed}");
}

#[test]
fn a_volume_that_stays_full_or_loses_a_moved_file_is_caught() {
    assert_caught_as(SeededBug::StaysBlocked, simulate_full_volume, "rm -r");
    assert_caught_as(
        SeededBug::RemovesSources,
        simulate_full_volume,
        "neither directory",
    );
}

#[test]
fn a_change_or_a_confirmation_behind_stranded_work_is_caught() {
    let simulate = |seed| simulate_recalls(Duration::ZERO, seed);
    assert_caught_as(
        SeededBug::FollowsStranded,
        simulate,
        "the work before it is stranded",
    );
    assert_caught_as(
        SeededBug::ConfirmsStranded,
        simulate,
        "confirmed stranded work",
    );
}
