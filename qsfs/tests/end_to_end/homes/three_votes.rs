//! Three homes, whose metadata nodes keep a majority without the main one.

use super::household::{HomeLayout, Household};
use qsfs_jepsen_tests::lab::LabHost::{Ams, Par};
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{wait_for, wait_for_success};
use qsfs_proto::status::Status;
use std::fs;

/// A standby on the machine of the writer counted, so the status promised that writing goes on without that machine.
#[test]
fn only_a_standby_at_another_home_spares_the_takeover() {
    let Some(household) = Household::start(HomeLayout::Three) else {
        return;
    };
    for (home, standbys, needs_takeover) in [(Ams, 1, true), (Par, 2, false)] {
        fs::create_dir(household.machine(home).dir().join("standby")).unwrap();
        let mount = "mount photos @/standby --standby --kit ~/photos.kit --state-dir @/state";
        household.run(home, mount).ok();
        wait_for("the status to judge the standby", || {
            let volume = household.status()?.0.volumes.remove(0);
            let ready = volume.followers.iter();
            let ready = ready.filter(|one| one.standby && one.problem().is_none());
            let names_takeover = volume.survives.contains("after `qsfs takeover --apply`");
            holds(
                ready.count() == standbys && names_takeover == needs_takeover,
                format!("{volume:?}"),
            )
        });
    }
    for home in [Par, Ams] {
        household.run(home, "umount @/standby").ok();
    }
}

/// The gateway knew only the address in the kit, which is that of the main home.
#[test]
fn a_gateway_is_added_while_the_main_home_is_off() {
    let Some(mut household) = Household::start(HomeLayout::Three) else {
        return;
    };
    // The tail of the first changes is only at the main home, and ends some seconds after their push.
    household.push();
    wait_for("the end of the first tail", || {
        let (status, _) = household.status()?;
        let has_ended = status.backends.iter().all(|one| one.tails.is_empty());
        holds(has_ended, "a disk still has it")
    });
    household.power_off(Ams);
    wait_for_success("the takeover", || {
        household.run(Par, "takeover --data @/data --apply")
    });
    household.set_up_again(Par, "join --s3 127.0.0.1:9000");
    wait_for("the mount and the gateway", || {
        let text = household.run(Par, "status --json").stdout;
        let volumes = serde_json::from_str::<Status>(&text).map(|status| status.volumes);
        let mounts = volumes.iter().flatten().flat_map(|one| &one.shared_mounts);
        holds(mounts.count() == 2, &text)
    });
}
