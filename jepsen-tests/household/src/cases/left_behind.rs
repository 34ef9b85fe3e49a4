//! Work that a takeover or a recovery leaves behind.

use super::{KIB, add_photos, homes};
use crate::household::SECOND;
use crate::owner::{Disks, LAPTOP, MINI, NAS, Owner, PHOTOS, mount_point};
use crate::violation::{Verdict, ensure};
use std::time::Duration;

/// The export had only the changes since the last push, and the discard then deleted the last copy of the others.
pub(super) fn a_laptop_exports_what_it_has_pushed_to_a_burnt_home(owner: &mut Owner) -> Verdict {
    owner.writes_on_laptop = true;
    homes(owner, 2, "")?;
    owner.household.wait(5 * SECOND);
    owner.shut_down(MINI)?;
    add_photos(owner, true)?;
    owner.write(LAPTOP, PHOTOS, 2, 64 * KIB);
    owner.set_line(LAPTOP, false);
    owner.destroy(NAS, Disks::All);
    owner.switch_on(MINI);
    owner.household.wait(5 * SECOND);
    owner.take_over(MINI, "");
    owner.write(MINI, PHOTOS, 1, 64 * KIB);
    ensure(owner.push(MINI, PHOTOS, true), "the second home writes")?;
    owner.settle()
}

/// The recovery used only the disks of the reinstalled home, and afterwards both homes wrote for good.
pub(super) fn a_recovery_does_not_pass_over_an_unread_home(owner: &mut Owner) -> Verdict {
    homes(owner, 2, "")?;
    // The label on the disks gets the new policy.
    owner.household.wait(90 * SECOND);
    owner.destroy(NAS, Disks::System);
    owner.take_over(MINI, "");
    add_photos(owner, true)?;
    owner.set_line(NAS, false);
    let line = owner.prepare_recovery(NAS);
    let output = owner.household.run(NAS, &line);
    if output.is_ok() {
        owner.finish_recovery(NAS)?;
    } else {
        ensure(
            output.text().contains("MISSING"),
            "the recovery names what it lacks",
        )?;
    }
    owner.settle()
}

/// Confirms a tail, lets a home fall behind, and loses these disks of the main home. Returns the photos of that tail.
fn take_over_while_behind(
    owner: &mut Owner,
    pause: Duration,
    lost: Option<Disks>,
) -> Verdict<Vec<String>> {
    let in_tail = owner.write(NAS, PHOTOS, 2, 64 * KIB);
    ensure(owner.confirm_tail(PHOTOS), "the tail has all changes")?;
    owner.fall_behind(MINI, pause);
    match lost {
        Some(which) => owner.destroy(NAS, which),
        None => owner.cut_power(NAS),
    }
    ensure(owner.take_over(MINI, ""), "the second home takes over")?;
    owner.wait_for_finding(MINI, "STATE_SET_ASIDE")?;
    Ok(in_tail)
}

pub(super) fn a_takeover_keeps_the_tail_of_the_safe_state_and_sets_the_rest_aside(
    owner: &mut Owner,
) -> Verdict {
    homes(owner, 2, "")?;
    let in_tail = take_over_while_behind(owner, 70 * SECOND, None)?;
    owner.demand_at(MINI, &mount_point(PHOTOS), in_tail)?;
    owner.settle()?;
    ensure(owner.rescues == 2, "the two large photos are copied back")
}

pub(super) fn a_push_at_the_start_of_an_outage_costs_no_confirmed_tail(
    owner: &mut Owner,
) -> Verdict {
    homes(owner, 2, "")?;
    let in_tail = take_over_while_behind(owner, Duration::ZERO, Some(Disks::All))?;
    owner.demand_at(MINI, &mount_point(PHOTOS), in_tail)?;
    owner.settle()
}

/// A known fault: the volume lacks these photos, because their segment went on growing after the next push.
pub(super) fn a_takeover_of_three_homes_only_sets_a_confirmed_tail_aside(
    owner: &mut Owner,
) -> Verdict {
    homes(owner, 3, "")?;
    let in_tail = take_over_while_behind(owner, 70 * SECOND, Some(Disks::All))?;
    owner.settle()?;
    ensure(
        owner.rescues == in_tail.len(),
        "the owner copies them from the state that is set aside",
    )
}

/// The mount started before its own metadata node, read the copy at the second home, and deleted the datafiles that
/// this copy lacked. They were the last copies of the newest photos.
pub(super) fn a_writer_that_finds_only_an_older_copy_keeps_its_cache(owner: &mut Owner) -> Verdict {
    homes(owner, 2, "")?;
    owner.set_line(MINI, false);
    let newest = add_photos(owner, true)?;
    owner.household.wait(20 * SECOND);
    // Without its disks, the metadata node waits for its witnesses.
    owner.destroy(NAS, Disks::AllData);
    owner.set_line(MINI, true);
    owner.switch_on(NAS);
    owner.household.wait(30 * SECOND);
    owner.demand_at(NAS, &mount_point(PHOTOS), newest)?;
    owner.settle()
}
