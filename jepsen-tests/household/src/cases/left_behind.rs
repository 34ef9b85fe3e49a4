//! Work that a takeover or a recovery leaves behind.

use super::steps::ensure_has;
use super::{KIB, add_photos, homes};
use crate::household::{DAY, MINUTE, SECOND};
use crate::owner::{Disks, LAPTOP, MINI, NAS, Owner, PHOTOS, TOWER, Without, mount_point};
use crate::status::between;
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
        // The judge shows what comes of that.
        owner.finish_recovery(NAS)?;
    } else {
        ensure(output.code == Some(3), "the recovery asks for consent")?;
        ensure_has(
            &output.text(),
            &["MISSING", "it was at parents/", "takeover", "gone for good"],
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

/// The volume lacked these photos, because their segment went on growing after the next push.
pub(super) fn a_takeover_of_three_homes_keeps_a_tail_that_went_on_growing(
    owner: &mut Owner,
) -> Verdict {
    homes(owner, 3, "")?;
    let in_tail = owner.write(NAS, PHOTOS, 2, 64 * KIB);
    ensure(owner.confirm_tail(PHOTOS), "the tail has all changes")?;
    // The segment would end if one of its members went off.
    let status = owner.status(NAS)?;
    let mut backends = status.backends.iter();
    let has_tail = backends.any(|backend| backend.node == MINI && !backend.tails.is_empty());
    owner.fall_behind(if has_tail { TOWER } else { MINI }, 70 * SECOND);
    owner.destroy(NAS, Disks::All);
    owner.household.wait(15 * SECOND);
    ensure(owner.take_over(MINI, ""), "the second home takes over")?;
    owner.wait_for_finding(MINI, "STATE_SET_ASIDE")?;
    owner.demand_at(MINI, &mount_point(PHOTOS), in_tail)?;
    owner.settle()
}

/// Waits until the only finding about work that was left behind has these words, and returns its text.
fn wait_for_only_finding(owner: &mut Owner, words: &str) -> Verdict<String> {
    let mut found = Vec::new();
    let what = format!("a finding with \"{words}\"");
    owner.household.wait_for(15 * MINUTE, &what, |household| {
        let findings = household
            .status(MINI)
            .into_iter()
            .flat_map(|status| status.findings);
        let left = findings
            .filter(|one| ["DATA_STRANDED", "STATE_SET_ASIDE"].contains(&one.name.as_str()));
        found = left.map(|one| one.text).collect();
        found.iter().any(|text| text.contains(words))
    })?;
    owner.household.note(found.join("\n"));
    ensure(found.len() == 1, "one event raises one finding")?;
    Ok(found.remove(0))
}

/// Demands these photos from an export with the kit, a mount and an extraction of a state.
fn demand_from_all_readers(owner: &mut Owner, state: &str, photos: &[String]) -> Verdict {
    let (exported, is_complete) = owner.export_with_kit(PHOTOS)?;
    ensure(
        is_complete && photos.iter().all(|name| exported.contains(name)),
        &format!("the export has {photos:?}; it has {exported:?}"),
    )?;
    owner.demand_in_state(PHOTOS, state, photos)
}

/// The second home pushed the beginning of a datafile under the id of the whole one. That was then no longer repaired,
/// and no rollback could go to its state.
pub(super) fn a_state_that_is_set_aside_stays_whole_beside_a_continued_tail(
    owner: &mut Owner,
) -> Verdict {
    homes(owner, 2, "")?;
    take_over_while_behind(owner, 70 * SECOND, None)?;
    ensure(
        owner.push(MINI, PHOTOS, true),
        "the second home pushes the tail",
    )?;
    owner.switch_on(NAS);
    let text = wait_for_only_finding(owner, "only on nas")?;
    let state = between(&text, "photos@", ",").unwrap_or_default();
    let photos = owner.photos(PHOTOS);
    demand_from_all_readers(owner, state, &photos[4..])?;
    let line = format!("--local-admin volume rollback {PHOTOS} {state} --takeover --apply");
    owner.household.must(MINI, &line).map(drop)
}

/// Lets both homes push photos, after the second one has got others from the tail. Returns those of the main home.
fn let_both_homes_go_on(owner: &mut Owner) -> Verdict<Vec<String>> {
    let in_tail = owner.write(NAS, PHOTOS, 2, 64 * KIB);
    ensure(owner.confirm_tail(PHOTOS), "the tail has all changes")?;
    owner.set_line(NAS, false);
    ensure(owner.take_over(MINI, ""), "the second home takes over")?;
    let left = owner.write(NAS, PHOTOS, 2, 64 * KIB);
    let newest = owner.write(MINI, PHOTOS, 1, 64 * KIB);
    ensure(
        owner.push(NAS, PHOTOS, true) && owner.push(MINI, PHOTOS, true),
        "both homes push",
    )?;
    owner.set_line(NAS, true);
    wait_for_only_finding(owner, "losing side")?;
    owner.household.wait(MINUTE);
    for home in [NAS, MINI] {
        owner.demand_at(home, &mount_point(PHOTOS), [&in_tail[..], &newest].concat())?;
    }
    Ok(left)
}

/// The two journals have the same operations, but other ids of datafiles.
pub(super) fn a_push_of_changes_that_the_tail_had_brought_over_leaves_no_finding(
    owner: &mut Owner,
) -> Verdict {
    homes(owner, 2, "")?;
    owner.write(NAS, PHOTOS, 2, 64 * KIB);
    ensure(owner.confirm_tail(PHOTOS), "the tail has all changes")?;
    owner.set_line(NAS, false);
    ensure(owner.take_over(MINI, ""), "the second home takes over")?;
    let (_, output) = owner.extract("", PHOTOS, Without::Nothing, Vec::new())?;
    ensure(
        !output.contains("does not continue"),
        "an extraction names no other history",
    )?;
    ensure(owner.push(NAS, PHOTOS, true), "the losing home pushes")?;
    owner.set_line(NAS, true);
    owner.wait_until("the comparison", |owner| {
        owner
            .household
            .ask(MINI, "audit")
            .stdout
            .contains("found nothing lost")
    })?;
    owner.wait_for_status(MINI, "the end of the finding", |status| {
        !status.has("DATA_STRANDED")
    })?;
    owner.wait_for_photos(NAS, &owner.photos(PHOTOS))
}

/// What the losing side had pushed was never repaired, and could not be mounted.
pub(super) fn the_losing_side_becomes_a_state_that_outlives_its_home(owner: &mut Owner) -> Verdict {
    homes(owner, 2, "")?;
    let left = let_both_homes_go_on(owner)?;
    let text = wait_for_only_finding(owner, "mount them as")?;
    let state = between(&text, "photos@", ",").unwrap_or_default();
    ensure(
        !text.contains("unpushed"),
        "the state has all that the tail had",
    )?;
    owner.household.wait(3 * MINUTE);
    owner.destroy(NAS, Disks::All);
    owner.household.wait(MINUTE);
    demand_from_all_readers(owner, state, &left)?;
    owner.settle()
}

/// The export found nothing while the losing home was away, and the discard then deleted the photos.
pub(super) fn a_discard_refuses_what_was_found_after_the_export(owner: &mut Owner) -> Verdict {
    homes(owner, 2, "")?;
    owner.set_line(NAS, false);
    ensure(owner.take_over(MINI, ""), "the second home takes over")?;
    let left = owner.write(NAS, PHOTOS, 2, 64 * KIB);
    ensure(owner.push(NAS, PHOTOS, true), "the losing home pushes")?;
    // An extraction took the losing side without a word, because only that had pushed.
    let (_, output) = owner.extract("", PHOTOS, Without::Nothing, Vec::new())?;
    ensure_has(&output, &["has left this state behind"])?;
    let newest = owner.write(MINI, PHOTOS, 1, 64 * KIB);
    owner.household.wait(10 * SECOND);
    owner.demand(PHOTOS, Without::Nothing, newest)?;
    let (_, output) = owner.extract("", PHOTOS, Without::Nothing, Vec::new())?;
    let named = between(&output, "They are the state ", "\n").unwrap_or_default();
    let option = format!("--state {named}");
    let (lacking, _) = owner.extract(&option, PHOTOS, Without::Nothing, left)?;
    ensure(lacking.is_empty(), "the note names the losing side")?;
    let (exported, _) = owner.export_with_kit(PHOTOS)?;
    ensure(exported.is_empty(), "the early export has nothing")?;
    owner.set_line(NAS, true);
    wait_for_only_finding(owner, "losing side")?;
    let line = format!("--local-admin cache discard --volume {PHOTOS} --apply");
    let output = owner.household.run(MINI, &line);
    ensure(!output.is_ok(), "the discard is refused")?;
    ensure_has(&output.text(), &["--accept-loss"])?;
    owner.settle()
}

/// No finding named these photos, and the agent deleted them after 30 days.
pub(super) fn a_tail_that_only_the_reinstalled_loser_has_is_reported_and_kept(
    owner: &mut Owner,
) -> Verdict {
    homes(owner, 2, "")?;
    owner.cut_power(MINI);
    owner.household.wait(70 * SECOND);
    let left = owner.write(NAS, PHOTOS, 2, 64 * KIB);
    owner.household.wait(10 * SECOND);
    owner.destroy(NAS, Disks::System);
    owner.switch_on(MINI);
    owner.household.wait(5 * SECOND);
    ensure(owner.take_over(MINI, ""), "the second home takes over")?;
    add_photos(owner, true)?;
    owner.blank.remove(NAS);
    owner.reinstall(NAS)?;
    let text = wait_for_only_finding(owner, "mount them as")?;
    owner.household.skip(35 * DAY);
    owner.household.wait(3 * MINUTE);
    let state = between(&text, "photos@", ",").unwrap_or_default();
    demand_from_all_readers(owner, state, &left)?;
    ensure_has(&text, &["the unpushed ones are only on the disks at home"])?;
    let named = between(&text, "(state ", ")").unwrap_or_default();
    // An extraction of the newest state did not mention them.
    let (_, output) = owner.extract("", PHOTOS, Without::Nothing, Vec::new())?;
    ensure_has(&output, &["unpushed changes that this state does not"])?;
    let noted = between(&output, "They are in the state ", "\n").unwrap_or_default();
    for name in [named, noted, "before-takeover"] {
        let option = format!("--state {name}");
        let (lacking, _) = owner.extract(&option, PHOTOS, Without::Nothing, left.clone())?;
        ensure(lacking.is_empty(), &format!("{name} has the photos"))?;
    }
    let option = format!("--state {state}");
    let (_, output) = owner.extract(&option, PHOTOS, Without::Home(NAS), left)?;
    ensure_has(&output, &["the last changes may be missing"])?;
    owner.settle()
}

/// Nothing named these photos, and the agent deleted them after 30 days.
pub(super) fn a_restored_backup_names_the_later_pushes(owner: &mut Owner) -> Verdict {
    homes(owner, 1, "")?;
    owner.back_up_metadata()?;
    add_photos(owner, false)?;
    owner.destroy(NAS, Disks::System);
    owner.restore_backup()?;
    owner.settle()?;
    ensure(owner.rescues == 2, "the owner copies the photos back")
}

/// Nothing named the photos of the home that the owner had passed over.
pub(super) fn a_home_that_a_recovery_has_passed_over_brings_its_pushes(
    owner: &mut Owner,
) -> Verdict {
    homes(owner, 2, "")?;
    owner.household.wait(90 * SECOND);
    owner.destroy(NAS, Disks::System);
    owner.take_over(MINI, "");
    add_photos(owner, true)?;
    owner.destroy(MINI, Disks::System);
    let line = owner.prepare_recovery(NAS);
    owner
        .household
        .must(NAS, &format!("{line} --accept-loss"))?;
    owner.main = NAS;
    owner.finish_recovery(NAS)?;
    owner.settle()?;
    ensure(owner.rescues == 2, "the owner copies the photos back")
}

/// Every takeover made the mounts accept data from a thief with a former kit again.
pub(super) fn keys_stay_retired_after_a_takeover(owner: &mut Owner) -> Verdict {
    homes(owner, 2, "")?;
    owner.rotate_key()?;
    owner
        .household
        .must(NAS, &format!("key reencrypt {}", mount_point(PHOTOS)))?;
    owner.household.wait(20 * SECOND);
    owner.cut_power(NAS);
    ensure(owner.take_over(MINI, ""), "the second home takes over")?;
    owner.settle()?;
    ensure(
        !owner
            .household
            .log(NAS)
            .contains("accepts data with retired keys"),
        "the mount keeps them retired",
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

/// The mount of the laptop was refused for ever, and only a running mount reported its changes.
pub(super) fn a_laptop_that_may_not_write_again_reports_its_changes(owner: &mut Owner) -> Verdict {
    owner.writes_on_laptop = true;
    homes(owner, 2, "")?;
    owner.destroy(NAS, Disks::System);
    owner.write(LAPTOP, PHOTOS, 2, 64 * KIB);
    owner.shut_down(LAPTOP)?;
    ensure(owner.take_over(MINI, ""), "the second home takes over")?;
    owner.switch_on(LAPTOP);
    owner.wait_for_finding(MINI, "DATA_STRANDED")?;
    owner.settle()
}

/// The former main home knew nothing of the takeover, and took the photos on the returning disks for waste.
pub(super) fn the_pushes_of_a_winner_that_was_reinstalled_are_not_passed_over(
    owner: &mut Owner,
) -> Verdict {
    homes(owner, 2, "")?;
    owner.shut_down(NAS)?;
    ensure(owner.take_over(MINI, ""), "the second home takes over")?;
    add_photos(owner, true)?;
    owner.household.wait(20 * SECOND);
    owner.destroy(MINI, Disks::System);
    owner.settle()
}

/// Only `qsfs join` reported the tail on the disks of the losing home. So nothing named these photos.
pub(super) fn the_tail_of_a_lost_laptop_is_reported_when_its_home_returns(
    owner: &mut Owner,
) -> Verdict {
    owner.writes_on_laptop = true;
    homes(owner, 2, "")?;
    owner.cut_power(MINI);
    owner.household.wait(70 * SECOND);
    let left = owner.write(LAPTOP, PHOTOS, 2, 64 * KIB);
    owner.household.wait(10 * SECOND);
    owner.destroy(LAPTOP, Disks::System);
    owner.cut_power(NAS);
    owner.switch_on(MINI);
    owner.household.wait(5 * SECOND);
    ensure(owner.take_over(MINI, ""), "the second home takes over")?;
    add_photos(owner, true)?;
    owner.switch_on(NAS);
    let text = wait_for_only_finding(owner, "mount them as")?;
    let state = between(&text, "photos@", ",").unwrap_or_default();
    // The label on the disks gets the number of the state.
    owner.household.wait(2 * MINUTE);
    demand_from_all_readers(owner, state, &left)
}

/// Its disks still have the segments that its last push has replaced.
pub(super) fn a_home_that_was_shut_down_returns_after_a_takeover_without_any_finding(
    owner: &mut Owner,
) -> Verdict {
    homes(owner, 2, "")?;
    owner.write(NAS, PHOTOS, 2, 64 * KIB);
    ensure(owner.confirm_tail(PHOTOS), "the tail has all changes")?;
    owner.shut_down(NAS)?;
    ensure(owner.take_over(MINI, ""), "the second home takes over")?;
    owner.household.wait(MINUTE);
    owner.switch_on(NAS);
    for _ in 0..60 {
        owner.household.wait(SECOND / 2);
        let is_reported = owner.status(MINI)?.has("DATA_STRANDED");
        ensure(!is_reported, "nothing is called stranded")?;
    }
    owner.settle()
}

/// Its mount ended with "wrong key" before it had reported anything, and the status was ok.
pub(super) fn a_former_writer_reports_its_changes_although_the_key_was_rotated(
    owner: &mut Owner,
) -> Verdict {
    owner.writes_on_laptop = true;
    homes(owner, 2, "")?;
    owner.set_line(LAPTOP, false);
    owner.write(LAPTOP, PHOTOS, 2, 64 * KIB);
    owner.cut_power(LAPTOP);
    owner.cut_power(NAS);
    ensure(owner.take_over(MINI, ""), "the second home takes over")?;
    owner.expect(MINI, "key rotate photos --new-kit new.kit --apply", &[])?;
    owner.set_line(LAPTOP, true);
    owner.switch_on(LAPTOP);
    wait_for_only_finding(owner, "only on laptop").map(drop)
}
