//! Work that a takeover or a recovery leaves behind.

use super::{KIB, add_photos, homes};
use crate::household::SECOND;
use crate::owner::{Disks, LAPTOP, MINI, NAS, Owner, PHOTOS};
use crate::violation::{Verdict, ensure};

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
