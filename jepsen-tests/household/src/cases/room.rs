//! Homes that fill up, and homes that bring new room.

use super::{KIB, MIB};
use crate::household::{DAY, HOUR, MINUTE};
use crate::owner::{MINI, NAS, Owner, PHOTOS, Without, mount_point};
use crate::violation::{Verdict, ensure};

/// A checkpoint is due after 128 pushes.
const PUSHES: usize = 132;

/// Creates empty files with long names, which make the checkpoint large.
fn add_names(owner: &mut Owner, count: usize) -> Verdict {
    for _ in 0..count {
        let digits =
            [(); 7].map(|()| format!("{:032x}", rand::Rng::random::<u128>(&mut owner.random)));
        let files = owner.household.files(NAS, &mount_point(PHOTOS));
        let created = files.map(|mut files| files.create(&digits.concat(), &[]));
        ensure(created == Some(Ok(())), "an empty file is created")?;
    }
    Ok(())
}

/// It deleted the checkpoint and the journals of the safe state, and had no room for the new checkpoint.
pub(super) fn a_full_second_home_keeps_its_old_files(owner: &mut Owner) -> Verdict {
    owner.begin("", "")?;
    owner.add_home("=24MiB")?;
    owner.household.must(
        NAS,
        "--local-admin volume set photos --policy 2+2 --survive location=1 --apply",
    )?;
    owner.household.wait(MINUTE);
    let old = owner.write(NAS, PHOTOS, 10, MIB);
    add_names(owner, 3_000)?;
    ensure(
        owner.push(NAS, PHOTOS, false),
        "the old photos reach both homes",
    )?;
    for _ in 0..12 {
        owner.write(NAS, PHOTOS, 4, MIB);
        owner.push(NAS, PHOTOS, true);
    }
    add_names(owner, 500)?;
    owner.demand(PHOTOS, Without::Home(NAS), old.clone())?;
    for _ in 0..PUSHES {
        owner.write(NAS, PHOTOS, 1, 100 * KIB);
        owner.push(NAS, PHOTOS, true);
    }
    owner.household.wait(2 * MINUTE);
    owner.household.skip(2 * HOUR);
    owner.demand(PHOTOS, Without::Home(NAS), old)?;
    owner.settle()
}

/// Five minutes after the join, rebalancing moved the only copy to the new home.
pub(super) fn a_joining_home_takes_no_file_out_of_the_house(owner: &mut Owner) -> Verdict {
    owner.takes_advised_policy = false;
    owner.disks_per_server = 3;
    owner.begin("=40MiB", "")?;
    for _ in 0..12 {
        owner.write(NAS, PHOTOS, 1, 2 * MIB);
        owner.push(NAS, PHOTOS, false);
    }
    owner.add_home("")?;
    owner.household.wait(7 * MINUTE);
    owner.household.skip(2 * DAY);
    owner.demand(PHOTOS, Without::Home(MINI), owner.photos(PHOTOS))
}
