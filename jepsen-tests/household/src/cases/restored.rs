//! System disks and data disks that are restored from earlier copies.

use super::{add_photos, homes};
use crate::household::{MINUTE, Name, SECOND};
use crate::owner::{Disks, MINI, NAS, Owner, PHOTOS, TOWER, Without, mount_point};
use crate::status::commands_in;
use crate::violation::{Verdict, ensure};
use std::time::Duration;

/// Longer than a metadata node needs to note what is committed, and than its peers need to copy that.
const NOTED_AFTER: Duration = SECOND.saturating_mul(15);

fn restore(owner: &mut Owner, name: Name, which: Disks) {
    owner.restore_image(name, which);
    owner.switch_on(name);
}

/// Demands that the main home stops, and advises a command that begins with these words.
fn expect_advice(owner: &mut Owner, words: &str) -> Verdict {
    let text = owner.wait_for_finding(NAS, "METAD_WENT_BACK")?;
    ensure(
        text.contains(&format!("`qsfs {words}")),
        &format!("the status advises `qsfs {words}`"),
    )?;
    ensure(
        owner.writers(PHOTOS).is_empty(),
        "nothing is written meanwhile",
    )
}

/// Both homes dropped the newer files, and the status said "ok".
pub(super) fn the_second_home_takes_over_from_a_restored_main_home(owner: &mut Owner) -> Verdict {
    homes(owner, 2, "")?;
    owner.take_image(NAS);
    add_photos(owner, false)?;
    owner.household.must(NAS, "snapshot create photos four")?;
    owner.push(NAS, PHOTOS, false);
    owner.household.wait(NOTED_AFTER);
    restore(owner, NAS, Disks::System);
    owner.household.wait(2 * NOTED_AFTER);
    for writer in owner.writers(PHOTOS) {
        owner.demand_at(writer, &mount_point(PHOTOS), owner.photos(PHOTOS))?;
    }
    expect_advice(owner, "takeover")?;
    owner.settle()?;
    let names = owner
        .photos(PHOTOS)
        .into_iter()
        .map(|name| format!(".snapshots/four/{name}"));
    owner.demand_at(MINI, &mount_point(PHOTOS), names.collect())?;
    ensure(owner.take_over(NAS, ""), "the lead is handed back")?;
    owner.demand_at(NAS, &mount_point(PHOTOS), owner.photos(PHOTOS))
}

/// A takeover would only strand the photos that the second home has missed.
pub(super) fn the_disks_give_the_newest_state_if_the_second_home_was_off(
    owner: &mut Owner,
) -> Verdict {
    homes(owner, 2, "")?;
    owner.take_image(NAS);
    add_photos(owner, false)?;
    owner.household.wait(NOTED_AFTER);
    owner.cut_power(MINI);
    owner.household.wait(2 * MINUTE);
    add_photos(owner, true)?;
    owner.switch_on(MINI);
    restore(owner, NAS, Disks::System);
    expect_advice(owner, "recover machine")?;
    owner.settle()?;
    ensure(owner.rescues == 0, "no photo was stranded")
}

/// With a node that had been off, the restored one made a majority that lacked the newer photos.
pub(super) fn one_of_three_voters_needs_no_command_and_elects_no_older_log(
    owner: &mut Owner,
) -> Verdict {
    homes(owner, 3, "")?;
    owner.take_image(NAS);
    add_photos(owner, false)?;
    restore(owner, NAS, Disks::System);
    add_photos_soon(owner)?;
    owner.settle()?;

    owner.take_image(NAS);
    owner.cut_power(TOWER);
    add_photos(owner, true)?;
    owner.cut_power(MINI);
    restore(owner, NAS, Disks::System);
    owner.switch_on(TOWER);
    expect_advice(owner, "recover machine")?;
    owner.switch_on(MINI);
    add_photos_soon(owner)?;
    owner.settle()
}

/// Demands that the main home has all photos and writes again, without any command.
fn add_photos_soon(owner: &mut Owner) -> Verdict {
    // A mount is marked read-only only a moment after it has started.
    owner.household.wait(NOTED_AFTER);
    owner.writer(PHOTOS)?;
    owner.demand_at(NAS, &mount_point(PHOTOS), owner.photos(PHOTOS))?;
    add_photos(owner, true).map(drop)
}

/// The status was ok, although only the disks of the unknown home had the newer photos.
pub(super) fn a_machine_from_before_the_second_home_is_told_of_it(owner: &mut Owner) -> Verdict {
    homes(owner, 1, "")?;
    owner.take_image(NAS);
    owner.add_home("")?;
    owner.settle()?;
    add_photos(owner, false)?;
    owner.household.wait(NOTED_AFTER);
    restore(owner, NAS, Disks::All);
    let text = owner.wait_for_finding(NAS, "METAD_WENT_BACK")?;
    let line = commands_in(&text).find(|line| line.starts_with("takeover"));
    ensure(line.is_some(), "the status advises a takeover")?;
    owner.cut_power(NAS);
    owner.household.must(MINI, line.unwrap_or_default())?;
    owner.demand_at(MINI, &mount_point(PHOTOS), owner.photos(PHOTOS))
}

/// The status promised the loss of a location until the next scrub, although the second home lacked the newer photos.
pub(super) fn old_copies_of_data_disks_are_repaired_without_a_scrub(owner: &mut Owner) -> Verdict {
    homes(owner, 2, "")?;
    for which in [Disks::All, Disks::AllData] {
        owner.household.must(NAS, "scrub start")?;
        owner.household.wait(MINUTE);
        owner.take_image(MINI);
        add_photos(owner, false)?;
        restore(owner, MINI, which);
        owner.settle()?;
        owner.demand(PHOTOS, Without::Home(NAS), owner.photos(PHOTOS))?;
    }
    Ok(())
}
