//! Large copies that finish at home, and are sent later.

use super::{KIB, MIB, MOUNT, NOTED_AFTER, homes};
use crate::owner::{MINI, NAS, Owner, PHOTOS, Without};
use crate::status::BackendState;
use crate::violation::{Verdict, ensure};
use nix::errno::Errno;

const PHOTO_BYTES: usize = 4 * MIB;
const FINISH_AT_HOME: &str = "volume set photos --offsite-within 3d";

/// Sets up two homes with the slowest supported uplink, and a backlog limit that is scaled down.
fn slow_homes(owner: &mut Owner) -> Verdict {
    homes(owner, 2, "")?;
    owner.set_uplink(2);
    owner
        .expect(NAS, "limit /mnt/photos --max-at-risk 64M", &[])
        .map(drop)
}

/// Lets a copy of so many photos finish at home.
fn copy_at_home(owner: &mut Owner, count: usize) -> Verdict<Vec<String>> {
    owner.expect(NAS, FINISH_AT_HOME, &[])?;
    let names = owner.copy_in(count, PHOTO_BYTES)?;
    owner.sync(true).map(|()| names)
}

pub(super) fn a_large_copy_finishes_on_two_disks_at_home_and_is_sent_once(
    owner: &mut Owner,
) -> Verdict {
    slow_homes(owner)?;
    let before = owner.household.sent_bytes(NAS);
    let bytes = copy_at_home(owner, 40)?.len() * PHOTO_BYTES;
    owner.expect_sent_below(before, bytes / 4)?;
    owner.wait_for_status(NAS, "the size and the age, without a warning", |status| {
        let waiting = status.volumes[0].offsite.as_ref();
        waiting.is_some_and(|it| it.waiting_bytes > bytes / 2 && it.age_ms > 0)
            && !status.has("POLICY_BELOW")
    })?;
    owner.expect(NAS, "status", &["only at home: 1"])?;
    owner.expect_refusal(
        NAS,
        "sync /mnt/photos --timeout 3",
        &["only at home so far"],
    )?;
    owner.demand(PHOTOS, Without::Disk(NAS, 0), owner.photos(PHOTOS))?;

    owner.set_uplink(100);
    owner.sync(false)?;
    owner.expect_sent_below(before, bytes * 115 / 100)?;
    owner.demand(PHOTOS, Without::Home(NAS), owner.photos(PHOTOS))
}

pub(super) fn by_default_the_copy_waits_and_the_status_names_the_setting(
    owner: &mut Owner,
) -> Verdict {
    slow_homes(owner)?;
    owner.copy_in(12, PHOTO_BYTES)?;
    let advice = format!("`qsfs {FINISH_AT_HOME}`");
    let status = owner.wait_for_status(NAS, "the advice", |status| {
        status.volumes[0].slowdown.contains(&advice)
    })?;
    ensure(
        status.volumes[0].below_policy == 0,
        "nothing is stored below the policy",
    )?;
    owner.expect_refusal(NAS, "volume set photos --offsite-within 3m", &["from 20m"])?;
    let before = owner.household.sent_bytes(NAS);
    owner.expect(NAS, FINISH_AT_HOME, &[])?;
    owner.copy_in(12, PHOTO_BYTES)?;
    owner.expect_sent_below(before, 6 * PHOTO_BYTES)
}

pub(super) fn a_remote_fsync_waits_for_what_is_only_at_home(owner: &mut Owner) -> Verdict {
    slow_homes(owner)?;
    copy_at_home(owner, 12)?;
    let copied = owner.photos(PHOTOS);
    // Only the mount knew that a former setting had left this data at home.
    owner.expect(
        NAS,
        "volume set photos --offsite-within 20m --fsync remote",
        &[],
    )?;
    owner.reboot(NAS);
    owner.household.wait(NOTED_AFTER);
    owner.wait_for_volume("the new mode", |volume| {
        volume
            .tail
            .as_ref()
            .is_some_and(|tail| tail.fsync == "remote")
    })?;
    owner.set_uplink(20);
    owner.copy_in(1, KIB)?;
    owner.demand(PHOTOS, Without::Home(NAS), copied)
}

/// The second home got no mount without the newest journal, and waited 40 seconds for each file that it lacked.
pub(super) fn the_second_home_reads_what_has_arrived_after_a_reboot_without_the_internet(
    owner: &mut Owner,
) -> Verdict {
    slow_homes(owner)?;
    let old = owner.photos(PHOTOS);
    let newest = copy_at_home(owner, 12)?.pop().unwrap_or_default();
    owner.household.wait(NOTED_AFTER);
    owner.set_line(MINI, false);
    owner.reboot(MINI);
    owner.wait_until("the old photos", |owner| {
        owner.demand_at(MINI, MOUNT, old.clone()).is_ok()
    })?;
    owner.wait_until("a refusal", |owner| {
        matches!(
            owner.read_error(MINI, &newest),
            Some(Errno::ENOENT | Errno::ENETUNREACH)
        )
    })?;
    owner.set_uplink(100);
    owner.settle()?;
    owner.wait_for_photos(MINI, &owner.photos(PHOTOS))
}

/// The new disk stayed empty, and the repair went over the link, for which the data was waiting anyway.
pub(super) fn waiting_data_gets_its_redundancy_back_on_a_new_disk_at_home(
    owner: &mut Owner,
) -> Verdict {
    slow_homes(owner)?;
    // At this rate, the copy needs longer than the case waits.
    owner.set_uplink(1);
    let waiting = copy_at_home(owner, 24)?;
    owner.break_disk(1);
    owner.wait_for_status(NAS, "the failure", |status| {
        status.backends[1].state != BackendState::Up && status.has("BACKEND_DOWN")
    })?;
    owner.expect(NAS, "backend replace 2 /disks/2/qsfs=1GiB --apply", &[])?;
    owner.wait_for_status(NAS, "the redundancy", |status| {
        status.backends[1].shards == 0
    })?;
    owner.break_disk(0);
    owner.demand(PHOTOS, Without::Home(MINI), waiting)
}
