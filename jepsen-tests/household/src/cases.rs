//! Scripted lives. Most of them once cost files.
//!
//! To add one, write its function in a module below, and put its name into [`with_cases`](crate::with_cases).

mod left_behind;
mod restored;
mod room;

use crate::household::{DAY, MINUTE};
use crate::owner::{NAS, Owner, PHOTOS};
use crate::violation::{Verdict, Violation, ensure};

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

/// A scripted life.
#[derive(Debug, Clone, Copy)]
pub struct Case {
    /// A sentence that says what must hold.
    pub name: &'static str,
    /// Sets the household up, causes the events, and judges.
    pub run: fn(&mut Owner) -> Result<(), Violation>,
}

/// Calls a macro with the module and the name of every case, so that each can become a test.
#[macro_export]
macro_rules! with_cases {
    ($then:ident) => {
        $then! {
            self::an_ordinary_day_passes,
            self::a_home_without_a_leader_stays_calm,
            left_behind::a_laptop_exports_what_it_has_pushed_to_a_burnt_home,
            left_behind::a_takeover_keeps_the_tail_of_the_safe_state_and_sets_the_rest_aside,
            left_behind::a_push_at_the_start_of_an_outage_costs_no_confirmed_tail,
            left_behind::a_takeover_of_three_homes_only_sets_a_confirmed_tail_aside,
            left_behind::a_writer_that_finds_only_an_older_copy_keeps_its_cache,
            left_behind::a_recovery_does_not_pass_over_an_unread_home,
            restored::the_second_home_takes_over_from_a_restored_main_home,
            restored::the_disks_give_the_newest_state_if_the_second_home_was_off,
            restored::one_of_three_voters_needs_no_command_and_elects_no_older_log,
            restored::a_machine_from_before_the_second_home_is_told_of_it,
            restored::old_copies_of_data_disks_are_repaired_without_a_scrub,
            room::a_full_second_home_keeps_its_old_files,
            room::a_joining_home_takes_no_file_out_of_the_house,
        }
    };
}

macro_rules! list {
    ($($module:ident::$name:ident,)*) => {
        /// All scripted lives.
        pub const CASES: &[Case] = &[$(Case { name: stringify!($name), run: $module::$name }),*];
    };
}

with_cases!(list);

impl Case {
    /// The case of this name.
    pub fn named(name: &str) -> Option<Self> {
        CASES.iter().copied().find(|case| case.name == name)
    }
}

/// Sets up so many homes as the README does, with some old photos.
fn homes(owner: &mut Owner, count: usize, options: &str) -> Verdict {
    owner.begin("", options)?;
    for _ in 1..count {
        owner.add_home("")?;
    }
    if owner.writes_on_laptop {
        owner.add_laptop()?;
    }
    let writer = owner.writer(PHOTOS)?;
    owner.write(writer, PHOTOS, 2, 64 * KIB);
    owner.settle()
}

/// Writes two photos wherever the volume is writable, pushes them, and returns their names.
fn add_photos(owner: &mut Owner, allows_degraded: bool) -> Verdict<Vec<String>> {
    let writer = owner.writer(PHOTOS)?;
    let names = owner.write(writer, PHOTOS, 2, 64 * KIB);
    ensure(
        names.len() == 2 && owner.push(writer, PHOTOS, allows_degraded),
        "new photos are written and pushed",
    )?;
    Ok(names)
}

/// The timers push the photos, and the hours between them are skipped.
fn an_ordinary_day_passes(owner: &mut Owner) -> Verdict {
    homes(owner, 2, "")?;
    for _ in 0..3 {
        owner.write(NAS, PHOTOS, 5, MIB);
        owner.household.wait(20 * MINUTE);
        owner.household.skip(DAY / 3 - 20 * MINUTE);
    }
    owner.settle()
}

/// Its agent and its mount asked for the leader ten times a second, for as long as the main home was off.
fn a_home_without_a_leader_stays_calm(owner: &mut Owner) -> Verdict {
    let calls_in_a_minute = |owner: &mut Owner| {
        let before = owner.household.kernel.calls();
        owner.household.wait(MINUTE);
        owner.household.kernel.calls() - before
    };
    homes(owner, 2, "")?;
    let with_leader = calls_in_a_minute(owner);
    // The machine refuses connections, which is quicker than if it were off.
    owner.shut_down(NAS)?;
    owner.household.machine(NAS).services.clear();
    owner.switch_on(NAS);
    owner.household.wait(MINUTE);
    let without = calls_in_a_minute(owner);
    let sentence = format!(
        "it makes at most twice the {with_leader} calls of two working homes; it makes {without}"
    );
    owner.household.note(&sentence);
    ensure(without <= 2 * with_leader, &sentence)
}
