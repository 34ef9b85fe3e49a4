//! What daily life at one of two homes costs on the line.

use super::{MIB, MOUNT, homes, homes_with_one_kit};
use crate::owner::{MINI, NAS, Owner, PHOTOS};
use crate::violation::Verdict;

/// The second home read the tail from the main home, so that each photo was uploaded three times.
pub(super) fn photos_one_by_one_cross_the_link_twice(owner: &mut Owner) -> Verdict {
    homes(owner, 2, "")?;
    let before = owner.household.sent_bytes(NAS);
    for _ in 0..7 {
        owner.copy_in(1, MIB)?;
        owner.wait_for_photos(MINI, &owner.photos(PHOTOS))?;
    }
    owner.sync(false)?;
    owner.expect_sent_below(before, 7 * MIB * 22 / 10)
}

pub(super) fn compaction_sends_less_than_it_frees_and_df_counts_the_rest(
    owner: &mut Owner,
) -> Verdict {
    homes_with_one_kit(owner, ["=1GiB"; 2])?;
    let empty_mib = owner.wait_for_df(0..=2048)?;
    for _ in 0..8 {
        owner.copy_in(6, MIB)?;
        owner.sync(false)?;
    }
    let before = owner.household.sent_bytes(NAS);
    // The last datafile loses five of its photos, and the others two.
    let names = owner.photos(PHOTOS);
    (0..42)
        .step_by(3)
        .chain(42..47)
        .for_each(|at| owner.remove(NAS, &names[at]));
    owner.sync(false)?;
    owner.wait_until("a compaction", |owner| {
        owner.space(MOUNT)["copied_bytes"].as_u64() > Some(0)
    })?;
    owner.sync(false)?;
    owner.expect_sent_below(before, 5 * MIB)?;
    owner.wait_for_df(empty_mib - 32..=empty_mib)?;
    owner.expect_photos(NAS, &owner.photos(PHOTOS))
}
