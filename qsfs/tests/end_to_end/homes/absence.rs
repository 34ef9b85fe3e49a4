//! The second home takes over before it has caught up.

use super::album::Album;
use super::household::{BEYOND_TIMERS, HomeLayout, Household};
use qsfs_jepsen_tests::lab::LabHost::{Ams, Par};
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{wait_for, wait_for_success};
use std::collections::BTreeSet;
use std::fs;
use std::thread::sleep;
use std::time::Duration;

const ALBUM: Album = Album {
    photo_bytes: 1 << 20,
};
/// At this rate, a photo takes more than eight seconds.
const SLOW_MBIT: f64 = 1.0;
/// An agent deletes a segment after two searches, which are a minute apart.
const BEYOND_SWEEPS: Duration = Duration::from_secs(130);
const ABSENT: &[&str] = &["down", "lost"];

/// Stores so many photos at both homes, and returns their numbers.
pub(super) fn fill(household: &Household, photos: u64, per_push: u64) -> BTreeSet<u64> {
    for number in 1..=photos {
        ALBUM.add(&household.mount(), number);
        if number % per_push == 0 {
            household.push();
        }
    }
    wait_for("a copy at each home", || household.healed());
    let all = (1..=photos).collect();
    assert_second_home_has(household, &all, "before its absence");
    all
}

#[track_caller]
fn assert_second_home_has(household: &Household, photos: &BTreeSet<u64>, when: &str) {
    let (found, printed) = household.extract(&household.freeze(), Ams, &ALBUM, "");
    let missing: Vec<_> = photos.difference(&found.complete).collect();
    assert!(
        missing.is_empty(),
        "{when}, the second home lacks the photos {missing:?}:\n{printed}"
    );
}

/// The metadata of a returning home was current long before its disks. After a takeover, it named journals that had not
/// arrived, so the volume did not mount.
#[test]
fn a_home_that_has_not_caught_up_takes_over_and_mounts() {
    const LAST: u64 = 21;
    let Some(mut household) = Household::start(HomeLayout::TwoWithOneKit) else {
        return;
    };
    fill(&household, 1, 1);
    household.run(Ams, "heal away par 3d").ok();
    household.power_off(Par);
    household.wait_for_backends(Par, ABSENT);
    for number in 2..=LAST {
        ALBUM.add(&household.mount(), number);
        household.push();
    }
    household.power_on(Par, SLOW_MBIT);
    household.wait_for_backends(Par, &["up"]);
    // That is enough for the metadata, but for only one or two photos.
    sleep(BEYOND_TIMERS / 2);
    let safe_state = household.safe_state();
    household.power_off(Ams);

    household.run(Par, "takeover --data @/data --apply").ok();
    let mount = household.machine(Par).mount();
    fs::create_dir(&mount).unwrap();
    household
        .run(Par, "mount photos @-mount --kit ~/photos.kit --takeover")
        .ok();
    let found = ALBUM.read(&mount).complete;
    let newest = *found.last().expect("the old photo is there");
    assert_eq!(found, (1..=newest).collect());
    assert!(newest < LAST, "the second home had caught up");
    assert!(safe_state["time_ms"].is_u64(), "{safe_state}");
    assert!(safe_state["newer_bytes"].as_u64() > Some(0), "{safe_state}");

    ALBUM.add(&mount, LAST + 1);
    wait_for_success("a push", || {
        household.run(Par, "sync @-mount --allow-degraded")
    });
    let photos = (1..=newest).chain([LAST + 1]).collect();
    assert_second_home_has(&household, &photos, "after the takeover");
}

/// Pushes a photo while the second home is off. That home then gets the metadata, but no shards.
pub(super) fn fall_behind(household: &mut Household, photo: u64) {
    household.run(Ams, "heal pause").ok();
    household.power_off(Par);
    household.wait_for_backends(Par, ABSENT);
    ALBUM.add(&household.mount(), photo);
    household.push();
    household.power_on(Par, 100.0);
    household.wait_for_backends(Par, &["up"]);
    wait_for("the copy of the metadata", || {
        let head = household.head_at(Par);
        holds(
            head.is_some() && head == household.head_at(Ams),
            "it is behind",
        )
    });
}

pub(super) fn lose_main_home(household: &mut Household) {
    household.power_off(Ams);
    household.run(Par, "takeover --data @/data --apply").ok();
}

/// A takeover that went back deleted the newest tail, which had the only copy of the latest files. And a writer that
/// was idle did not send its tail to a home that had returned.
#[test]
fn a_state_that_is_set_aside_keeps_its_tail() {
    const SMALL: Album = Album {
        photo_bytes: 32 << 10,
    };
    const UNPUSHED: u64 = 800;
    let Some(mut household) = Household::start(HomeLayout::Two) else {
        return;
    };
    household
        .run(Ams, "volume set photos --datafile-size 1MiB")
        .ok();
    SMALL.add(&household.mount(), 1);
    household.push();
    wait_for("a copy at each home", || household.healed());
    household.power_off(Par);
    household.wait_for_backends(Par, ABSENT);
    (2..UNPUSHED).for_each(|number| SMALL.add(&household.mount(), number));
    household.push();
    SMALL.add(&household.mount(), UNPUSHED);
    wait_for_tail_at_main_home(&household);
    // The journal arrives first, and the photos would take minutes.
    household.power_on(Par, SLOW_MBIT);
    household.wait_for_backends(Par, &["up"]);
    let extract = |household: &Household, options| {
        let (found, printed) = household.extract(&household.freeze(), Ams, &SMALL, options);
        // An extraction also finds the photo in a tail that has arrived before the journal.
        let has_journal = !printed.contains("a part of the journal is lost");
        holds(has_journal && found.complete.contains(&UNPUSHED), printed)
    };
    wait_for("the tail at the second home", || extract(&household, ""));
    lose_main_home(&mut household);
    assert_eq!(
        SMALL.read(&household.machine(Par).mount()).complete,
        [1].into()
    );
    SMALL.add(&household.machine(Par).mount(), UNPUSHED + 1);
    household.run(Par, "sync @-mount --allow-degraded").ok();
    sleep(BEYOND_SWEEPS);
    extract(&household, "--state 1").unwrap();

    household.power_on(Ams, 100.0);
    household.restore_line(Par);
    household.wait_for_backends(Ams, &["up"]);
    assert_eq!(read_set_aside(&household, &SMALL), (1..=UNPUSHED).collect());
}

fn wait_for_tail_at_main_home(household: &Household) {
    wait_for("the status of the tail", || {
        let status = household.run(Ams, "status --json").stdout;
        holds(
            status.contains("not pushed yet can be read only at ams"),
            &status,
        )
    });
}

fn read_set_aside(household: &Household, album: &Album) -> BTreeSet<u64> {
    let newer = household.machine(Par).dir().join("newer");
    fs::create_dir(&newer).unwrap();
    household
        .run(Par, "mount photos%1 @/newer --kit ~/photos.kit")
        .ok();
    let found = album.read(&newer).complete;
    household.run(Par, "umount @/newer").ok();
    found
}

/// The takeover dropped a file that was only in the tail when the second home went off. Later it kept that file, but
/// could not push it, because the state that was set aside had its datafile. It also dropped a tail whose first segment
/// was only at the main home, although the next segment repeats it.
#[test]
fn a_takeover_keeps_the_tail_of_the_safe_state_and_sets_the_rest_aside() {
    let Some(mut household) = Household::start(HomeLayout::Two) else {
        return;
    };
    fill(&household, 1, 1);
    household.power_off(Par);
    household.wait_for_backends(Par, ABSENT);
    // The push ends the segment that the second home had.
    fs::write(household.mount().join("note"), "").unwrap();
    household.push();
    ALBUM.add(&household.mount(), 2);
    wait_for_tail_at_main_home(&household);
    household.power_on(Par, 100.0);
    wait_for("a copy at each home", || household.healed());
    wait_for("the tail at the second home", || {
        let (found, printed) = household.extract(&household.freeze(), Ams, &ALBUM, "");
        holds(found.complete.contains(&2), printed)
    });
    fall_behind(&mut household, 3);
    lose_main_home(&mut household);
    assert_eq!(
        ALBUM.read(&household.machine(Par).mount()).complete,
        [1, 2].into()
    );
    household
        .run(Par, "sync @-mount --allow-degraded --timeout 60s")
        .ok();
    assert_second_home_has(&household, &[1, 2].into(), "after the push");

    household.power_on(Ams, 100.0);
    household.wait_for_backends(Ams, &["up"]);
    sleep(BEYOND_TIMERS / 2);
    assert_eq!(read_set_aside(&household, &ALBUM), [1, 2, 3].into());
    assert!(
        household
            .run(Par, "status")
            .stdout
            .contains("STATE_SET_ASIDE")
    );
    household
        .run(Par, "takeover --data @/data --discard-newer --apply")
        .ok();
    assert!(
        !household
            .run(Par, "status")
            .stdout
            .contains("STATE_SET_ASIDE")
    );
}

/// While a state was set aside, `sync` failed for its lost datafiles, and a rollback did not shut the writer out.
#[test]
fn a_state_that_is_set_aside_disturbs_neither_sync_nor_a_rollback() {
    let Some(mut household) = Household::start(HomeLayout::Two) else {
        return;
    };
    fill(&household, 1, 1);
    // A policy cannot count on backends that are lost.
    household.run(Ams, "metad settings --lost-after 1h").ok();
    fall_behind(&mut household, 2);
    lose_main_home(&mut household);
    let mount = household.machine(Par).mount();

    household.run(Par, "heal resume").ok();
    household
        .run(
            Par,
            "volume set photos --policy 2+2 --survive location=0,node=0 --apply",
        )
        .ok();
    ALBUM.add(&mount, 3);
    wait_for_success("a sync", || household.run(Par, "sync @-mount"));
    let status = household.run(Par, "status --json").stdout;
    assert!(
        status.contains("that only retained states of photos need"),
        "{status}"
    );

    household
        .run(Par, "volume rollback photos 2 --takeover --apply")
        .ok();
    // The mount looks at the cluster several times meanwhile.
    sleep(BEYOND_TIMERS);
    fs::write(mount.join("note"), "shut out").unwrap_err();
}
