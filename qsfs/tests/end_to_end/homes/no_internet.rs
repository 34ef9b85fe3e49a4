//! A home whose internet is down, in a cluster with three voters.

use super::album::Album;
use super::household::{HomeLayout, Household};
use qsfs_jepsen_tests::lab::LabHost::{Ams, Par};
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::wait_for;
use std::fs::{self, File};

const ALBUM: Album = Album {
    photo_bytes: 3 << 20,
};

/// Stores four photos, of which the cache has none, and cuts the line of the main home.
fn cut_off(layout: HomeLayout) -> Option<Household> {
    let household = Household::start(layout)?;
    wait_for("three voters", || {
        let (status, json) = household.status()?;
        holds(status.quorum.healthy == 3, json)
    });
    household.wait_for_policy_at_mount();
    for number in 0..4 {
        ALBUM.add(&household.mount(), number);
        household.run(Ams, "sync @-mount").ok();
    }
    wait_for("the policy of all photos", || household.healed());
    household.empty_cache();
    let head = household.status().unwrap().0.volumes[0].head;
    wait_for("the head at home", || {
        holds(
            household
                .head_at(Ams)
                .is_some_and(|own| own.datafile.0 == head),
            head,
        )
    });
    household.network.unplug(Ams);
    Some(household)
}

/// With the rented third vote, a read asked a majority for its record, and failed.
#[test]
fn a_home_reads_its_disks_also_after_a_reboot_and_later_pushes_its_changes() {
    let Some(mut household) = cut_off(HomeLayout::TwoWithVoter) else {
        return;
    };
    let mount = household.mount();
    assert_eq!(ALBUM.read(&mount).complete.len(), 4);
    fs::write(mount.join("note"), "written offline").unwrap();
    File::open(mount.join("note")).unwrap().sync_all().unwrap();

    household.reboot(Ams);
    household
        .machine(Ams)
        .wait_to_read("note", "written offline");
    assert_eq!(ALBUM.read(&mount).complete.len(), 4);
    assert!(fs::write(mount.join("refused"), "").is_err());
    wait_for("the status", || {
        let (status, json) = household.status()?;
        holds(status.volumes[0].survives.contains("have all files"), json)
    });

    let open = File::open(mount.join("note")).unwrap();
    household.restore_line(Ams);
    wait_for("the writer", || {
        fs::write(mount.join("later"), "online").map_err(|error| error.to_string())
    });
    household.machine(Par).wait_to_read("later", "online");
    household
        .machine(Par)
        .wait_to_read("note", "written offline");
    assert_eq!(std::io::read_to_string(open).unwrap(), "written offline");
}

#[test]
fn a_home_that_has_started_offline_follows_a_takeover() {
    let Some(mut household) = cut_off(HomeLayout::TwoWithVoter) else {
        return;
    };
    fs::write(household.mount().join("note"), "written offline").unwrap();
    File::open(household.mount().join("note"))
        .unwrap()
        .sync_all()
        .unwrap();
    household.reboot(Ams);
    household
        .machine(Ams)
        .wait_to_read("note", "written offline");
    household.run(Par, "takeover --data @/data --apply").ok();
    fs::write(household.machine(Par).mount().join("winner"), "par").unwrap();

    household.restore_line(Ams);
    household.machine(Ams).wait_to_read("winner", "par");
    household.machine(Ams).wait_until_read_only();
    wait_for("the stranded note", || {
        let json = household.status()?.1.to_string();
        holds(json.contains("DATA_STRANDED"), json)
    });
}

#[test]
fn too_few_disks_at_home_give_a_refusal_instead_of_a_timeout() {
    let Some(household) = cut_off(HomeLayout::Three) else {
        return;
    };
    wait_for("the refusal", || {
        let error = fs::read(household.mount().join("photo-0")).unwrap_err();
        holds(
            error.kind() == std::io::ErrorKind::NetworkUnreachable,
            error,
        )
    });
    let (status, json) = household.status().unwrap();
    assert!(
        status.volumes[0].survives.contains("can need 4 disks at"),
        "{json}"
    );
}
