//! The second home is away for longer than the timers, and returns. It keeps its copy, and gets only what is new.

use super::album::Album;
use super::household::{BEYOND_TIMERS, HomeLayout, Household};
use qsfs_jepsen_tests::lab::LabHost::{Ams, Par};
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{wait_for, wait_for_success};
use std::collections::BTreeSet;
use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

const ALBUM: Album = Album {
    photo_bytes: 1 << 20,
};
/// At this rate, a photo takes more than eight seconds.
const SLOW_MBIT: f64 = 1.0;
/// An agent deletes a segment after two searches, which are a minute apart.
pub(super) const BEYOND_SWEEPS: Duration = Duration::from_secs(130);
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

/// Brings the second home back over a slow line. Its disks must give these photos at every look, until all is healed.
fn watch_return(household: &mut Household, photos: &BTreeSet<u64>) {
    household.power_on(Par, SLOW_MBIT);
    household.wait_for_backends(Par, &["up"]);
    let returned = Instant::now();
    while returned.elapsed() < BEYOND_TIMERS {
        sleep(Duration::from_secs(3));
        assert_second_home_has(household, photos, "after its return");
    }
    household.restore_line(Par);
    wait_for("the repairs", || {
        let healed = household.healed();
        assert_second_home_has(household, photos, "during the repairs");
        healed
    });
}

/// After an unannounced absence, the second home was told to delete its intact shards, and then got them again.
#[test]
fn a_returning_home_keeps_its_copy() {
    let Some(mut household) = Household::start(HomeLayout::Two) else {
        return;
    };
    household.run(Ams, "volume set photos --retain 30d").ok();
    let photos = fill(&household, 12, 1);
    household.power_off(Par);
    household.wait_for_backends(Par, ABSENT);
    sleep(BEYOND_TIMERS);
    watch_return(&mut household, &photos);
}

/// The second home deleted the sources of a compaction before it had the copies, and so lost files that nobody touched.
#[test]
fn compaction_takes_no_old_file_from_a_returning_home() {
    let Some(mut household) = Household::start(HomeLayout::Two) else {
        return;
    };
    let (kept, deleted): (BTreeSet<_>, _) = fill(&household, 40, 40)
        .into_iter()
        .partition(|number| number % 5 == 0);
    household.run(Ams, "heal away par 3d").ok();
    household.power_off(Par);
    household.wait_for_backends(Par, ABSENT);
    // The mount learns of the absence when it pushes.
    ALBUM.add(&household.mount(), 41);
    household.push();
    Album::remove(&household.mount(), 41);
    for number in deleted {
        Album::remove(&household.mount(), number);
    }
    for _ in 0..4 {
        household.push();
        sleep(BEYOND_TIMERS / 3);
    }
    assert_eq!(household.compacted_bytes(), 0);
    watch_return(&mut household, &kept);

    // Compaction waits for the second home, but not for ever.
    wait_for("the compaction", || {
        holds(household.compacted_bytes() > 0, "nothing was copied")
    });
    household.push();
    assert_second_home_has(&household, &kept, "after the compaction");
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

/// After an outage of the line that outlasted `--lost-after`, the whole volume was uploaded again.
#[test]
fn unchanged_data_does_not_cross_the_line_after_an_outage() {
    let Some(household) = Household::start(HomeLayout::Two) else {
        return;
    };
    // Handshakes and heartbeats take about 0.5 MB, whatever the size of the volume is.
    let photos = fill(&household, 56, 1);
    household.network.unplug(Ams);
    household.wait_for_backends(Par, ABSENT);
    sleep(BEYOND_TIMERS);
    let sent = household.network.count_bytes(|| {
        household.restore_line(Ams);
        wait_for("the repairs", || household.healed());
        // An upload that begins late counts too.
        sleep(BEYOND_TIMERS / 2);
        wait_for("later repairs", || household.healed());
    });
    let sent_bytes = sent.between(household.homes(), household.homes());
    let ratio = sent_bytes as f64 / (photos.len() * ALBUM.photo_bytes) as f64;
    println!("{ratio:.4} bytes have crossed the line per unchanged byte");
    assert!(ratio <= 0.02, "{ratio}");
    assert_second_home_has(&household, &photos, "after the outage");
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

/// After the takeover, no state gave the files that were newer than a journal which the second home lacked.
#[test]
fn a_state_that_is_set_aside_gives_the_files_after_a_missing_journal() {
    let Some(mut household) = Household::start(HomeLayout::Two) else {
        return;
    };
    household.wait_for_policy_at_mount();
    fill(&household, 1, 1);
    fall_behind(&mut household, 2);
    let gives = |household: &Household, options, photos: &[u64]| {
        let (found, printed) = household.extract(&household.freeze(), Ams, &ALBUM, options);
        holds(
            photos.iter().all(|one| found.complete.contains(one)),
            printed,
        )
    };
    // The mount learns only within some seconds that the second home is back.
    let mut pushed = 2;
    wait_for("a push to both homes", || {
        pushed += 1;
        ALBUM.add(&household.mount(), pushed);
        household.push();
        gives(&household, "", &[pushed])
    });
    ALBUM.add(&household.mount(), pushed + 1);
    let photos = [1, pushed, pushed + 1];
    wait_for("the tail", || gives(&household, "", &photos));

    lose_main_home(&mut household);
    let shown = ALBUM.read(&household.machine(Par).mount()).complete;
    assert_eq!(shown, [1].into());
    for state in ["--state 1", "--state before-takeover"] {
        wait_for(state, || gives(&household, state, &photos));
    }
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

/// With three homes, the writer deleted its cached copies of the state that was set aside, which were the last ones.
#[test]
fn the_writer_keeps_its_copies_of_a_state_that_is_set_aside() {
    let Some(mut household) = Household::start(HomeLayout::Three) else {
        return;
    };
    let third = household.homes()[2];
    fill(&household, 1, 1);
    household.run(Ams, "heal pause").ok();
    household.power_off(third);
    household.wait_for_backends(third, ABSENT);
    ALBUM.add(&household.mount(), 2);
    household.push();
    household.power_on(third, 100.0);
    household.wait_for_backends(third, &["up"]);
    household.power_off(Par);
    household.wait_for_backends(Par, ABSENT);

    household
        .run(Ams, "takeover --data @/data --state safe --apply")
        .ok();
    assert!(ALBUM.read(&household.mount()).complete.contains(&1));
    wait_for("the finding", || {
        let status = household.run(Ams, "status").stdout;
        holds(status.contains("DATA_STRANDED"), &status)
    });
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

/// While the second home was off, deleted files made no room within a storage limit.
#[test]
fn a_volume_at_its_storage_limit_can_be_emptied_while_a_home_is_off() {
    let Some(mut household) = Household::start(HomeLayout::Two) else {
        return;
    };
    household.wait_for_policy_at_mount();
    household
        .run(Ams, "volume set photos --storage-limit 100MiB")
        .ok();
    let photos = fill(&household, 38, 2);
    household.run(Ams, "heal away par 3d").ok();
    household.power_off(Par);
    household.wait_for_backends(Par, ABSENT);
    for number in photos {
        Album::remove(&household.mount(), number);
    }
    for number in 101..=115 {
        household.push();
        ALBUM.add(&household.mount(), number);
    }
    household.push();
    assert_eq!(
        ALBUM.read(&household.mount()).complete,
        (101..=115).collect()
    );
}

/// The status promised that a rollback survives the loss of the main home, although only that home knew of it.
#[test]
fn a_rollback_is_safe_only_when_the_second_home_knows_of_it() {
    let Some(mut household) = Household::start(HomeLayout::TwoWithOneKit) else {
        return;
    };
    fill(&household, 1, 1);
    household.run(Ams, "volume set photos --retain 30d").ok();
    ALBUM.add(&household.mount(), 2);
    household.push();
    wait_for("a copy at each home", || household.healed());
    household.power_off(Par);
    household.wait_for_backends(Par, ABSENT);
    let before_ms = household.safe_state()["time_ms"].as_u64().unwrap();
    ALBUM.add(&household.mount(), 3);
    household.push();
    household
        .run(Ams, "volume rollback photos 1 --takeover --apply")
        .ok();
    assert_eq!(household.safe_state()["time_ms"], before_ms);
    household.power_on(Par, 100.0);
    wait_for("a safe present", || household.healed());
}

/// With one of three homes off, a push freed the tail, although the tail survived a second loss and the push did not.
#[test]
fn a_push_below_the_policy_leaves_the_tail_on_the_disks() {
    let Some(mut household) = Household::start(HomeLayout::Three) else {
        return;
    };
    let third = household.homes()[2];
    fill(&household, 1, 1);
    household.run(Ams, "heal pause").ok();
    household.power_off(third);
    household.wait_for_backends(third, ABSENT);
    // The writer ends a segment that has a member there.
    sleep(BEYOND_TIMERS);
    let extract = |household: &Household, options| {
        let (found, printed) = household.extract(&household.freeze(), Ams, &ALBUM, options);
        holds(found.complete.contains(&2), printed)
    };
    ALBUM.add(&household.mount(), 2);
    wait_for("the tail at the second home", || extract(&household, ""));
    household.push();
    sleep(BEYOND_SWEEPS);
    extract(&household, "").unwrap();

    household.power_on(third, 100.0);
    household.wait_for_backends(third, &["up"]);
    household.power_off(Ams);
    wait_for_success("the takeover", || {
        household.run(Par, "takeover --data @/data --apply")
    });
    wait_for("the state that is set aside", || {
        extract(&household, "--state 1")
    });
}

/// A push during a short outage freed what the second home had of the tail. So did a
/// later push at the policy, although an earlier journal had not arrived.
#[test]
fn the_second_home_keeps_its_tail_until_all_pushes_have_arrived() {
    let Some(mut household) = Household::start(HomeLayout::Two) else {
        return;
    };
    fill(&household, 1, 1);
    household.run(Ams, "heal pause").ok();
    let wait_for_photo = |household: &Household, photo| {
        wait_for("the tail at the second home", || {
            let (found, printed) = household.extract(&household.freeze(), Ams, &ALBUM, "");
            holds(found.complete.contains(&photo), printed)
        });
    };
    ALBUM.add(&household.mount(), 2);
    wait_for_photo(&household, 2);
    household.power_off(Par);
    // The writer is refused at once, before metad has noticed anything.
    household.restore_line(Par);
    household.push();
    household.power_on(Par, 100.0);
    household.wait_for_backends(Par, &["up"]);
    sleep(BEYOND_TIMERS);
    ALBUM.add(&household.mount(), 3);
    wait_for_photo(&household, 3);
    household.push();
    sleep(BEYOND_TIMERS / 4);
    assert_second_home_has(&household, &[1, 2, 3].into(), "after the pushes");

    lose_main_home(&mut household);
    wait_for("the state that is set aside", || {
        let (found, printed) = household.extract(&household.freeze(), Ams, &ALBUM, "--state 1");
        holds(found.complete == [1, 2, 3].into(), printed)
    });
}
