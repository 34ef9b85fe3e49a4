//! A home whose internet is down, in a cluster with three voters.

use super::{KIB, MIB, MOUNT, NOTED_AFTER, homes};
use crate::owner::{MINI, NAS, Owner, PHOTOS};
use crate::violation::{Verdict, ensure};
use nix::errno::Errno;

/// Stores four photos, empties the cache, and cuts the line of the main home.
fn cut_off(owner: &mut Owner) -> Verdict {
    owner.wait_for_status(NAS, "three voters", |status| status.quorum.healthy == 3)?;
    for _ in 0..4 {
        owner.copy_in(1, 3 * MIB)?;
        owner.sync(false)?;
    }
    owner.household.wait(NOTED_AFTER);
    owner.expect(NAS, "cache evict /mnt/photos --all", &[])?;
    owner.set_line(NAS, false);
    Ok(())
}

/// Cuts off one of two homes that have rented a third vote. It reads and writes, and then loses its power.
fn work_offline_and_reboot(owner: &mut Owner) -> Verdict {
    homes(owner, 2, "")?;
    owner.disks_per_server = 0;
    owner.add_home_with("", "--voter")?;
    cut_off(owner)?;
    owner.expect_photos(NAS, &owner.photos(PHOTOS))?;
    owner.copy_in(1, KIB)?;
    owner.reboot(NAS);
    owner.wait_for_photos(NAS, &owner.photos(PHOTOS))
}

/// With the rented third vote, a read asked a majority for its record, and failed.
pub(super) fn a_home_reads_its_disks_also_after_a_reboot_and_later_pushes_its_changes(
    owner: &mut Owner,
) -> Verdict {
    work_offline_and_reboot(owner)?;
    ensure(
        owner.write(NAS, PHOTOS, 1, KIB).is_empty(),
        "nothing is written after the reboot",
    )?;
    owner.wait_for_volume("the status", |volume| {
        volume.survives.contains("have all files")
    })?;
    let offline = owner.photos(PHOTOS).pop().unwrap_or_default();
    let mut files = owner.household.files(NAS, MOUNT).expect("it is mounted");
    let (mount, content, open) = (files.mount, files.read(&offline), files.open(&offline));
    owner.set_line(NAS, true);
    owner.wait_until("the writer", |owner| {
        owner.write(NAS, PHOTOS, 1, KIB).len() == 1
    })?;
    let files = owner
        .household
        .files(NAS, MOUNT)
        .filter(|files| files.mount == mount);
    let read = files.map(|mut files| files.read_and_close(open?));
    ensure(
        content.is_ok() && read == Some(content),
        "an open file stays readable",
    )?;
    owner.wait_for_photos(MINI, &owner.photos(PHOTOS))
}

pub(super) fn a_home_that_has_started_offline_follows_a_takeover(owner: &mut Owner) -> Verdict {
    work_offline_and_reboot(owner)?;
    let mut continued = owner.photos(PHOTOS);
    continued.pop();
    owner.expect(MINI, "takeover --apply", &[])?;
    continued.extend(owner.write(MINI, PHOTOS, 1, KIB));
    owner.set_line(NAS, true);
    owner.wait_for_photos(NAS, &continued)?;
    owner.wait_until("one writer", |owner| owner.writers(PHOTOS) == [MINI])?;
    owner.wait_for_finding(NAS, "DATA_STRANDED").map(drop)
}

pub(super) fn too_few_disks_at_home_give_a_refusal_instead_of_a_timeout(
    owner: &mut Owner,
) -> Verdict {
    homes(owner, 3, "")?;
    cut_off(owner)?;
    let newest = owner.photos(PHOTOS).pop().unwrap_or_default();
    owner.wait_until("the refusal", |owner| {
        owner.read_error(NAS, &newest) == Some(Errno::ENETUNREACH)
    })?;
    owner.wait_for_volume("the reason", |volume| {
        volume.survives.contains("can need 4 disks at")
    })
}
