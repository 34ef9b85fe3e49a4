//! Whole households run this program in virtual time. `qsfs_household` has their events and their judge.

use qsfs_household::cases::Case;
use qsfs_household::{Life, Options, Report, simulate, with_cases};
use qsfs_jepsen_tests::requirements::is_root_to;

/// Returns the report of a life that has broken no promise, or `None` if this machine cannot simulate it.
fn live(seed: u64, life: Life) -> Option<Report> {
    let options = Options {
        program: env!("CARGO_BIN_EXE_qsfs").into(),
        seed,
        ..Options::default()
    };
    let report = is_root_to("simulate machines")
        .then(|| simulate(&options, life))?
        .expect("the simulation begins");
    println!("{report}");
    assert!(
        report.violation.is_none(),
        "the household has broken a promise"
    );
    Some(report)
}

#[test]
fn a_seed_repeats_exactly_and_another_one_differs() {
    let [first, again, other] =
        [7, 7, 8].map(|seed| live(seed, Life::Random(0)).map(|report| report.fingerprint));
    assert_eq!(first, again);
    assert!(first.is_none() || first != other);
}

#[test]
fn the_life_of_seed_3_keeps_all_promises() {
    live(3, Life::Random(1));
}

#[test]
fn the_life_of_seed_5_keeps_all_promises() {
    live(5, Life::Random(1));
}

#[test]
fn a_life_with_going_back_repeats_exactly() {
    let case = Case::named("the_second_home_takes_over_from_a_restored_main_home")
        .expect("the case exists");
    let [first, again] =
        [2, 2].map(|seed| live(seed, Life::Scripted(case)).map(|report| report.fingerprint));
    assert_eq!(first, again);
}

macro_rules! tests {
    ($($module:ident::$name:ident,)*) => {
        /// One test for each scripted life.
        mod scripted {
            use super::{Case, Life, live};
            $(
                #[test]
                fn $name() {
                    live(1, Life::Scripted(Case::named(stringify!($name)).expect("the case exists")));
                }
            )*
        }
    };
}

with_cases!(tests);
