//! Short soak tests of a mounted volume. `just soak` and `just soak-volume` run longer, with other seeds.

use crate::harness::soaked_program;
use qsfs_jepsen_tests::dev_cluster::skip_reason;
use qsfs_jepsen_tests::life::{self, LifeOptions};
use qsfs_jepsen_tests::requirements::skip;
use qsfs_jepsen_tests::soak::mixed::{self, MixedOptions, SoakEvent};
use qsfs_jepsen_tests::soak::{SMALL_CAPACITY, SoakOptions, run};
use std::time::Duration;

#[test]
fn a_busy_volume_has_what_was_written_and_gives_back_the_rest() {
    if skip_reason().is_some() {
        return;
    }
    let report = run(&SoakOptions {
        seed: 1,
        time: Duration::from_secs(20),
        capacity: SMALL_CAPACITY.into(),
        binary: soaked_program(),
    });
    println!("{}", report.unwrap());
}

#[test]
fn mounts_show_only_true_states_through_commands_failures_and_restores() {
    if skip_reason().is_some() {
        return;
    }
    let mut events = SoakEvent::all();
    events.retain(|event| {
        let Some(missing) = event.missing_requirement() else {
            return true;
        };
        skip(&format!("the event {event} needs {missing}"));
        false
    });
    let report = mixed::run(&MixedOptions {
        seed: 1,
        time: Duration::from_secs(170),
        events,
        binary: soaked_program(),
    });
    println!("{}", report.unwrap());
}

/// `just life` has 100,000 pushes.
#[test]
fn the_costs_of_a_cluster_level_off_within_three_years() {
    if skip_reason().is_some() {
        return;
    }
    life::run(&LifeOptions {
        seed: 1,
        pushes: 1_200,
        binary: soaked_program(),
    })
    .unwrap();
}
