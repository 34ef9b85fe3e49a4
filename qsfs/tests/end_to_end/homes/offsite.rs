//! Large copies that finish at home, and are sent later.

use super::album::Album;
use super::household::{HomeLayout, Household};
use qsfs_jepsen_tests::lab::LabHost::{Ams, Par};
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::wait_for;
use qsfs_proto::status::FindingKind;
use std::fs::File;
use std::io::ErrorKind;
use std::thread;

const PHOTO_BYTES: u64 = 4 << 20;
const ALBUM: Album = Album {
    photo_bytes: 4 << 20,
};

/// Two homes with the slowest supported uplink, and a backlog limit that is scaled down.
fn slow_household() -> Option<Household> {
    let household = Household::start(HomeLayout::Two)?;
    household.wait_for_policy_at_mount();
    household.run(Ams, "sync @-mount").ok();
    household.run(Ams, "limit @-mount --max-at-risk 64M").ok();
    household.set_uplink(2.0);
    Some(household)
}

fn copy_in(household: &Household, photos: u64) {
    (0..photos).for_each(|number| ALBUM.add(&household.mount(), number));
    household.push();
}

#[test]
fn a_large_copy_finishes_on_two_disks_at_home_and_is_sent_once() {
    let Some(household) = slow_household() else {
        return;
    };
    let photos = 40;
    household
        .run(Ams, "volume set photos --offsite-within 3d")
        .ok();
    let all = household.network.count_bytes(|| {
        let sent = household
            .network
            .count_bytes(|| copy_in(&household, photos))
            .sent_by(Ams);
        assert!(sent < photos * PHOTO_BYTES / 4, "{sent}");
        wait_for("the size and the age, without a warning", || {
            let (status, json) = household.status()?;
            let waiting = status.volumes[0].offsite.unwrap();
            let is_warned = status
                .findings
                .iter()
                .any(|finding| finding.is(FindingKind::PolicyBelow));
            holds(
                waiting.waiting_bytes > photos * PHOTO_BYTES / 2
                    && waiting.age_ms > 0
                    && !is_warned,
                json,
            )
        });
        assert!(
            household
                .run(Ams, "status")
                .stdout
                .contains("only at home: 1")
        );
        let early = household.run(Ams, "sync @-mount --timeout 3");
        assert!(
            early.stderr.contains("only at home so far"),
            "{}",
            early.stderr
        );

        let disks = household.freeze();
        disks.lose(Ams, "a");
        // No home is left out here.
        let (found, printed) = household.extract(
            &disks,
            qsfs_jepsen_tests::lab::LabHost::SITES[2],
            &ALBUM,
            "",
        );
        assert_eq!(found.complete.len() as u64, photos, "{printed}");

        household.restore_line(Ams);
        household.run(Ams, "sync @-mount").ok();
    });
    assert!(
        all.between(&[Ams], &[Par]) < photos * PHOTO_BYTES * 115 / 100,
        "{}",
        all.sent_by(Ams)
    );
    let (found, printed) = household.extract(&household.freeze(), Ams, &ALBUM, "");
    assert_eq!(found.complete.len() as u64, photos, "{printed}");
}

#[test]
fn by_default_the_copy_waits_and_the_status_names_the_setting() {
    let Some(household) = slow_household() else {
        return;
    };
    let mount = household.mount();
    let copying = thread::spawn(move || (0..24).for_each(|number| ALBUM.add(&mount, number)));
    wait_for("the advice", || {
        let (status, json) = household.status()?;
        assert_eq!(status.volumes[0].below_policy, 0);
        holds(
            status.volumes[0]
                .slowdown
                .contains("`qsfs volume set photos --offsite-within 3d`"),
            json,
        )
    });
    assert!(
        household
            .run(Ams, "volume set photos --offsite-within 3m")
            .stderr
            .contains("from 20m")
    );
    let sent = household.network.count_bytes(|| {
        household
            .run(Ams, "volume set photos --offsite-within 3d")
            .ok();
        copying.join().unwrap();
    });
    assert!(sent.sent_by(Ams) < 6 * PHOTO_BYTES, "{}", sent.sent_by(Ams));
}

#[test]
fn a_remote_fsync_waits_for_what_is_only_at_home() {
    let Some(mut household) = slow_household() else {
        return;
    };
    household
        .run(Ams, "volume set photos --offsite-within 3d")
        .ok();
    copy_in(&household, 12);
    // Only the mount knew that a former setting had left this data at home.
    household
        .run(Ams, "volume set photos --offsite-within 20m --fsync remote")
        .ok();
    household.reboot(Ams);
    wait_for("the writer", || {
        holds(household.machine(Ams).is_writable(), "it is not")
    });
    wait_for("the new mode", || {
        let (status, json) = household.status()?;
        holds(
            status.volumes[0]
                .tail
                .as_ref()
                .is_some_and(|tail| tail.fsync == "remote"),
            json,
        )
    });
    household.set_uplink(20.0);
    File::create(household.mount().join("note"))
        .unwrap()
        .sync_all()
        .unwrap();
    let (found, printed) = household.extract(&household.freeze(), Ams, &ALBUM, "");
    assert_eq!(found.complete.len(), 12, "{printed}");
}

/// The second home got no mount without the newest journal, and waited 40 seconds for each file that it lacked.
#[test]
fn the_second_home_reads_what_has_arrived_after_a_reboot_without_the_internet() {
    let Some(mut household) = slow_household() else {
        return;
    };
    let old = "this has arrived";
    std::fs::write(household.mount().join("old"), old).unwrap();
    household.run(Ams, "sync @-mount").ok();
    household
        .run(Ams, "volume set photos --offsite-within 3d")
        .ok();
    (0..12).for_each(|number| ALBUM.add(&household.mount(), number));
    household.push();
    let head = household.status().unwrap().0.volumes[0].head;
    wait_for("the head at the second home", || {
        holds(
            household
                .head_at(Par)
                .is_some_and(|own| own.datafile.0 == head),
            head,
        )
    });
    household.network.unplug(Par);
    household.reboot(Par);
    household.machine(Par).wait_to_read("old", old);
    let newest = household.machine(Par).mount().join("photo-11");
    wait_for("a refusal", || {
        let kind = std::fs::read(&newest).unwrap_err().kind();
        holds(
            [ErrorKind::NotFound, ErrorKind::NetworkUnreachable].contains(&kind),
            kind,
        )
    });

    household.restore_line(Par);
    household.restore_line(Ams);
    wait_for("a safe volume", || household.healed());
    wait_for("the newest photo", || {
        std::fs::read(&newest).map_err(|error| error.to_string())
    });
    assert_eq!(
        ALBUM.read(&household.machine(Par).mount()).complete.len(),
        12
    );
}

/// The new disk stayed empty, and the repair went over the link, for which the data was waiting anyway.
#[test]
fn waiting_data_gets_its_redundancy_back_on_a_new_disk_at_home() {
    let Some(household) = slow_household() else {
        return;
    };
    let photos = 40;
    household
        .run(Ams, "volume set photos --offsite-within 3d")
        .ok();
    copy_in(&household, photos);
    household.set_uplink(0.5);
    let dir = household.machine(Ams).dir();
    std::fs::rename(dir.join("b"), dir.join("dead")).unwrap();
    std::fs::create_dir(dir.join("b")).unwrap();
    wait_for("the failure", || {
        let (status, json) = household.status()?;
        holds(
            !["up", "suspect"].contains(&status.backends[1].state.as_str()),
            json,
        )
    });
    household
        .run(
            Ams,
            "backend replace 2 @/b/qsfs=1GiB --data @/data/agent --apply",
        )
        .ok();
    wait_for("the redundancy", || {
        let (status, json) = household.status()?;
        holds(status.backends[1].shards == 0, json)
    });
    let disks = household.freeze();
    disks.lose(Ams, "a");
    let (found, printed) = household.extract(&disks, Par, &ALBUM, "");
    assert_eq!(found.complete.len() as u64, photos, "{printed}");
}
