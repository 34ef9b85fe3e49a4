//! The second home takes over before it has caught up, and so sets the newest state aside.

use super::absence::{BEYOND_SWEEPS, DOWN_AFTER, demand_elsewhere};
use super::steps::ensure_has;
use super::{KIB, MIB, MOUNT, NOTED_AFTER, add_photos, homes, homes_with_one_kit};
use crate::household::{DAY, MINUTE, SECOND};
use crate::owner::{Disks, LAPTOP, MINI, NAS, Owner, PAPERS, PHOTOS, SPARE_MOUNT_POINT, Without};
use crate::status::between;
use crate::violation::{Verdict, ensure};

/// Pushes photos while the second home is off. That home then gets the metadata, but no shards.
fn fall_behind(owner: &mut Owner) -> Verdict {
    owner.expect(NAS, "--local-admin heal pause", &[])?;
    owner.cut_power(MINI);
    owner.household.wait(DOWN_AFTER);
    add_photos(owner, true)?;
    owner.switch_on(MINI);
    owner.household.wait(NOTED_AFTER);
    Ok(())
}

fn lose_main_home(owner: &mut Owner) -> Verdict {
    owner.cut_power(NAS);
    ensure(owner.take_over(MINI, ""), "the second home takes over")
}

fn wait_for_tail_at_main_home(owner: &mut Owner) -> Verdict {
    owner.wait_until("the status of the tail", |owner| {
        let status = owner.household.ask(NAS, "status --json").stdout;
        status.contains("not pushed yet can be read only at home")
    })
}

/// Brings the main home back, and demands every photo from a mount of the state that is set aside.
fn demand_all_when_back(owner: &mut Owner, photos: Vec<String>) -> Verdict {
    owner.set_uplink(100);
    owner.switch_on(NAS);
    owner.household.wait(MINUTE);
    let mount = owner.mount_for_a_while(MINI, "photos@1", PHOTOS);
    let names = owner.names_at(MINI, SPARE_MOUNT_POINT);
    ensure(names.as_ref() == Some(&photos), "the state has all photos")?;
    owner.demand_at(MINI, SPARE_MOUNT_POINT, photos)?;
    owner.household.stop(MINI, mount)
}

/// The metadata of a returning home was current long before its disks. After a takeover, it named journals that had not
/// arrived, so the volume did not mount.
pub(super) fn a_home_that_has_not_caught_up_takes_over_and_mounts(owner: &mut Owner) -> Verdict {
    homes_with_one_kit(owner, ["", ""])?;
    let mut photos = owner.copy_in(1, MIB)?;
    owner.sync(false)?;
    owner.expect(NAS, "heal away parents 3d", &[])?;
    owner.cut_power(MINI);
    owner.household.wait(DOWN_AFTER);
    for _ in 0..10 {
        photos.extend(owner.copy_in(1, MIB)?);
        owner.sync(true)?;
    }
    // That is enough for the metadata, but for only one or two photos.
    owner.set_uplink(1);
    owner.switch_on(MINI);
    owner.household.wait(NOTED_AFTER);
    owner.wait_for_volume("a safe state", |volume| {
        let safe = volume.safe_state.as_ref();
        safe.is_some_and(|safe| safe.time_ms.is_some() && safe.newer_bytes > 0)
    })?;
    lose_main_home(owner)?;

    std::fs::create_dir_all(owner.household.path(MINI, MOUNT)).expect("creating a mount point");
    let mount = format!("mount photos {MOUNT} --kit photos.kit --takeover --foreground");
    owner.household.start(MINI, &mount);
    owner.writer(PHOTOS)?;
    let count = owner.names_at(MINI, MOUNT).map_or(0, |names| names.len());
    ensure(
        (1..photos.len()).contains(&count),
        "the volume has the old photo, but not the newest",
    )?;
    photos.truncate(count);
    owner.expect_photos(MINI, &photos)?;
    photos.extend(add_photos(owner, true)?);
    owner.demand(PHOTOS, Without::Home(NAS), photos)
}

/// A takeover that went back deleted the newest tail, which had the only copy of the latest files. And a writer that
/// was idle did not send its tail to a home that had returned.
pub(super) fn a_state_that_is_set_aside_keeps_its_tail(owner: &mut Owner) -> Verdict {
    homes(owner, 2, "")?;
    let old = owner.photos(PHOTOS);
    owner.expect(NAS, "volume set photos --datafile-size 1MiB", &[])?;
    owner.cut_power(MINI);
    owner.household.wait(DOWN_AFTER);
    owner.copy_in(160, 128 * KIB)?;
    owner.sync(true)?;
    let unpushed = owner.copy_in(1, 32 * KIB)?;
    let all = owner.photos(PHOTOS);
    wait_for_tail_at_main_home(owner)?;
    // The journal arrives first, and the photos would take minutes.
    owner.set_uplink(1);
    owner.switch_on(MINI);
    owner.wait_until("the tail at the second home", |owner| {
        // An extraction also finds the photo in a tail that has arrived before the journal.
        let extracted = owner.extract("", PHOTOS, Without::Home(NAS), unpushed.clone());
        extracted.is_ok_and(|(lacking, output)| {
            lacking.is_empty() && !output.contains("a part of the journal is lost")
        })
    })?;
    lose_main_home(owner)?;
    owner.expect_photos(MINI, &old)?;
    add_photos(owner, true)?;
    owner.household.wait(BEYOND_SWEEPS);
    demand_elsewhere(owner, "--state 1", &unpushed)?;
    demand_all_when_back(owner, all)
}

/// The takeover dropped a tail whose first segment was only at the main home, although the next segment repeats it.
pub(super) fn a_takeover_keeps_a_tail_that_began_while_the_second_home_was_off(
    owner: &mut Owner,
) -> Verdict {
    homes(owner, 2, "")?;
    owner.cut_power(MINI);
    owner.household.wait(DOWN_AFTER);
    // The push ends the segment that the second home had.
    add_photos(owner, true)?;
    owner.copy_in(1, MIB)?;
    wait_for_tail_at_main_home(owner)?;
    owner.switch_on(MINI);
    owner.wait_until("the tail at both homes", |owner| owner.confirm_tail(PHOTOS))?;
    let safe = owner.photos(PHOTOS);
    fall_behind(owner)?;
    lose_main_home(owner)?;
    owner.expect_photos(MINI, &safe)?;
    ensure(owner.push(MINI, PHOTOS, true), "the tail is pushed")?;
    owner.demand(PHOTOS, Without::Home(NAS), safe)?;

    demand_all_when_back(owner, owner.photos(PHOTOS))?;
    owner.wait_for_finding(MINI, "STATE_SET_ASIDE")?;
    owner.expect(MINI, "takeover --discard-newer --apply", &[])?;
    let is_reported = owner.status(MINI)?.has("STATE_SET_ASIDE");
    ensure(!is_reported, "the discard ends the finding")
}

/// While a state was set aside, `sync` failed for its lost datafiles, and a rollback did not shut the writer out.
pub(super) fn a_state_that_is_set_aside_disturbs_neither_sync_nor_a_rollback(
    owner: &mut Owner,
) -> Verdict {
    homes(owner, 2, "")?;
    fall_behind(owner)?;
    lose_main_home(owner)?;
    owner.expect(MINI, "heal resume", &[])?;
    let policy = "volume set photos --policy 2+2 --survive location=0,node=0 --apply";
    owner.expect(MINI, policy, &[])?;
    // The older photos need both remaining disks, for which `sync` rightly fails.
    for name in ["0000.jpg", "0001.jpg"] {
        owner.remove(MINI, name);
    }
    owner.write(MINI, PHOTOS, 1, MIB);
    owner.household.must(MINI, &format!("sync {MOUNT}"))?;
    let status = owner.household.run(MINI, "status --json").stdout;
    ensure_has(&status, &["that only retained states of photos need"])?;

    owner.expect(MINI, "volume rollback photos 2 --takeover --apply", &[])?;
    // The mount looks at the cluster several times meanwhile.
    owner.household.wait(20 * SECOND);
    let written = owner.write(MINI, PHOTOS, 1, KIB);
    ensure(written.is_empty(), "the writer is shut out")
}

pub(super) fn a_standby_follows_again_after_a_takeover_that_goes_back(
    owner: &mut Owner,
) -> Verdict {
    homes(owner, 2, "")?;
    owner.add_laptop()?;
    fall_behind(owner)?;
    owner.mount_for_a_while(LAPTOP, "photos --standby --state-dir /var/standby", PHOTOS);
    owner.household.wait(NOTED_AFTER);
    // Otherwise either mount could become the writer.
    owner.set_line(LAPTOP, false);
    lose_main_home(owner)?;
    owner.set_line(LAPTOP, true);
    let newest = owner.write(MINI, PHOTOS, 1, KIB);
    owner.wait_until("the new photo on the standby", |owner| {
        let shown = owner.demand_at(LAPTOP, SPARE_MOUNT_POINT, newest.clone());
        !newest.is_empty() && shown.is_ok()
    })
}

/// Only the state that was set aside had kept the later ones. The export lacked them, and the discard deleted them.
pub(super) fn what_a_rollback_to_the_state_that_is_set_aside_undoes_is_exported(
    owner: &mut Owner,
) -> Verdict {
    homes(owner, 2, "")?;
    fall_behind(owner)?;
    lose_main_home(owner)?;
    let undone = add_photos(owner, true)?;
    owner.switch_on(NAS);
    owner.household.wait(MINUTE);
    owner.expect(MINI, "heal resume", &[])?;
    owner.export_with_kit(PHOTOS)?;
    owner.expect(MINI, "volume rollback photos 1 --takeover --apply", &[])?;
    owner.expect_refusal(MINI, "takeover --discard-newer --apply", &["--accept-loss"])?;
    ensure_has(
        &owner.wait_for_finding(MINI, "STATE_SET_ASIDE")?,
        &["photos@3"],
    )?;
    let (exported, is_complete) = owner.export_with_kit(PHOTOS)?;
    ensure(
        is_complete && undone.iter().all(|name| exported.contains(name)),
        "the export has the photos that the rollback has undone",
    )?;
    owner.expect(MINI, "cache discard --volume photos", &["state 1, state 3"])?;
    owner.restart(MINI)?;
    owner.settle()
}

/// The discard also gave up the records of the stranded branch, whose state then showed the older files.
pub(super) fn a_discard_of_what_is_set_aside_spares_the_state_of_a_stranded_branch(
    owner: &mut Owner,
) -> Verdict {
    homes(owner, 2, "")?;
    fall_behind(owner)?;
    owner.set_line(NAS, false);
    let stranded = add_photos(owner, true)?;
    lose_main_home(owner)?;
    add_photos(owner, true)?;
    owner.set_line(NAS, true);
    owner.switch_on(NAS);
    owner.wait_until("the state of the branch", |owner| {
        let status = owner.household.ask(MINI, "status --json").stdout;
        status.contains("mount them as photos@3")
    })?;
    owner.cut_power(NAS);
    owner.household.wait(DOWN_AFTER);
    owner.expect(MINI, "takeover --discard-newer --apply", &[])?;
    // A mount reads deleted datafiles until their grace has ended.
    owner.household.skip(2 * DAY);
    owner.switch_on(NAS);
    owner.household.wait(2 * MINUTE);
    owner.demand_in_state(PHOTOS, "3", &stranded)
}

/// The recovery had merged that state with the one before it, which has the same head. So the finding named the next
/// one.
pub(super) fn a_state_that_is_set_aside_is_still_named_after_a_recovery(
    owner: &mut Owner,
) -> Verdict {
    homes(owner, 2, "--retain 1h")?;
    fall_behind(owner)?;
    let all = owner.photos(PHOTOS);
    lose_main_home(owner)?;
    add_photos(owner, true)?;
    owner.start_without_services(NAS);
    owner
        .household
        .start(NAS, "agent serve --data /var/lib/qsfs/agent");
    // The next backup would have these states.
    owner.household.wait(NOTED_AFTER);
    owner.destroy(MINI, Disks::System);
    let line = owner.prepare_recovery(MINI);
    owner.expect(MINI, &line, &[])?;
    owner.finish_recovery(MINI)?;
    let text = owner.wait_for_finding(MINI, "STATE_SET_ASIDE")?;
    let state = between(&text, "photos@", ",").unwrap_or_default();
    owner.demand_in_state(PHOTOS, state, &all)
}

/// The finding named an earlier state instead, and nothing led to the files on the disks that returned.
pub(super) fn a_state_that_is_set_aside_and_that_a_recovery_cannot_read_is_found_later(
    owner: &mut Owner,
) -> Verdict {
    homes(owner, 2, "")?;
    let old = owner.photos(PHOTOS);
    fall_behind(owner)?;
    let mut newer = owner.photos(PHOTOS);
    newer.retain(|name| !old.contains(name));
    owner.destroy(NAS, Disks::System);
    lose_main_home(owner)?;
    add_photos(owner, true)?;
    owner.household.wait(NOTED_AFTER);
    owner.destroy(MINI, Disks::System);
    let line = owner.prepare_recovery(MINI);
    owner.expect(MINI, &format!("{line} --accept-loss"), &[])?;
    owner.finish_recovery(MINI)?;
    add_photos(owner, true)?;
    owner.blank.remove(NAS);
    owner.reinstall(NAS)?;
    owner.wait_for_finding(MINI, "DATA_STRANDED")?;
    let (exported, _) = owner.export_with_kit(PHOTOS)?;
    ensure(
        newer.iter().all(|name| exported.contains(name)),
        "the export has the photos that were set aside",
    )
}

/// The command names no volume, and so deleted the state of one that was not exported yet.
pub(super) fn a_discard_after_one_export_spares_the_state_of_another_volume(
    owner: &mut Owner,
) -> Verdict {
    homes(owner, 2, "")?;
    owner.add_volume()?;
    owner.write(NAS, PAPERS, 1, KIB);
    owner.settle()?;
    owner.expect(NAS, "--local-admin heal pause", &[])?;
    owner.cut_power(MINI);
    owner.household.wait(DOWN_AFTER);
    owner.write(NAS, PAPERS, 2, 64 * KIB);
    ensure(owner.push(NAS, PAPERS, true), "the papers are pushed")?;
    fall_behind(owner)?;
    lose_main_home(owner)?;
    owner.switch_on(NAS);
    owner.household.wait(MINUTE);
    owner.export_with_kit(PHOTOS)?;
    let discard = "takeover --discard-newer --apply";
    owner.expect_refusal(MINI, discard, &["but not of papers"])?;
    owner.export_with_kit(PAPERS)?;
    owner.expect(MINI, discard, &[]).map(drop)
}
