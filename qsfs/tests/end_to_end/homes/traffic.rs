//! What daily life at one of two homes costs on the link and on the system disk, in bytes per byte.

use super::album::Album;
use super::household::{HomeLayout, Household};
use qsfs_jepsen_tests::lab::LabHost::{Ams, Par};
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::wait_for;
use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;

const MIB: u64 = 1 << 20;
const ALBUM: Album = Album {
    photo_bytes: 1 << 20,
};

fn read_cache_bytes(household: &Household) -> u64 {
    let entries = fs::read_dir(household.machine(Ams).state_dir().join("read-cache"))
        .into_iter()
        .flatten();
    entries
        .map(|entry| entry.unwrap().metadata().unwrap().blocks() * 512)
        .sum()
}

#[test]
fn a_large_copy_crosses_the_link_once_and_is_read_at_home_without_the_cache() {
    let Some(household) = Household::start(HomeLayout::Two) else {
        return;
    };
    let mount = household.mount();
    // This is more than the mount keeps in memory.
    let photos = 128;
    let copied = household.network.count_bytes(|| {
        (0..photos).for_each(|number| ALBUM.add(&mount, number));
        household.run(Ams, "sync @-mount").ok();
    });
    assert!(
        copied.sent_by(Ams) < photos * MIB * 115 / 100,
        "{}",
        copied.sent_by(Ams)
    );

    household.empty_cache();
    let heads = household.network.count_bytes(|| {
        for number in (0..photos).map(|at| at * 37 % photos) {
            File::open(mount.join(format!("photo-{number}")))
                .unwrap()
                .read_exact(&mut vec![0; 64 << 10])
                .unwrap();
        }
    });
    assert!(
        heads.sent_by(Par) < photos * (64 << 10) / 50,
        "{}",
        heads.sent_by(Par)
    );

    let read_all = || {
        for number in 0..photos {
            let mut file = File::open(mount.join(format!("photo-{number}"))).unwrap();
            assert_eq!(std::io::copy(&mut file, &mut std::io::sink()).unwrap(), MIB);
            rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
        }
    };
    household.empty_cache();
    let fetched = household.network.count_bytes(read_all).sent_by(Par);
    assert!(fetched < photos * MIB / 50, "{fetched}");
    assert!(read_cache_bytes(&household) < photos * MIB / 10);
    read_all();
    assert!(
        read_cache_bytes(&household) > photos * MIB / 2,
        "a second read is cached"
    );

    household.empty_cache();
    household.run(Ams, "cache pin @-mount").ok();
    assert!(
        read_cache_bytes(&household) >= photos * MIB,
        "pins are cached"
    );
    assert_eq!(ALBUM.read(&mount).complete.len() as u64, photos);
}

/// The second home read the tail from the main home, so that each photo was uploaded three times.
#[test]
fn photos_one_by_one_cross_the_link_twice() {
    let Some(household) = Household::start(HomeLayout::Two) else {
        return;
    };
    // The writer needs some seconds to learn of the second home.
    wait_for("a tail at both homes", || {
        fs::write(household.mount().join("note"), "first").unwrap();
        let (status, json) = household.status()?;
        let tail = status.volumes[0].tail.as_ref();
        holds(tail.is_some_and(|tail| tail.backends.len() == 2), json)
    });
    household.run(Ams, "sync @-mount").ok();
    let sent = household.network.count_bytes(|| {
        for number in 0..7 {
            ALBUM.add(&household.mount(), number);
            let followed = household
                .machine(Par)
                .mount()
                .join(format!("photo-{number}"));
            wait_for("the photo at the second home", || {
                holds(followed.exists(), number)
            });
        }
        household.run(Ams, "sync @-mount").ok();
    });
    assert!(
        sent.sent_by(Ams) < 7 * MIB * 22 / 10,
        "{}",
        sent.sent_by(Ams)
    );
}

#[test]
fn compaction_sends_less_than_it_frees_and_df_counts_the_rest() {
    let Some(household) = Household::start(HomeLayout::Two) else {
        return;
    };
    let mount = household.mount();
    let free_bytes = || {
        let space = nix::sys::statvfs::statvfs(&mount).unwrap();
        space.blocks_available() * space.fragment_size()
    };
    let empty = free_bytes();
    for datafile in 0..8 {
        (0..6).for_each(|at| ALBUM.add(&mount, 6 * datafile + at));
        household.push();
    }
    let sent = household.network.count_bytes(|| {
        // The last datafile loses five of its photos, and the others two.
        let deleted = (0..42).step_by(3).chain(42..47);
        deleted.for_each(|number| Album::remove(&mount, number));
        household.push();
        wait_for("a compaction", || {
            holds(household.compacted_bytes() > 0, "nothing is copied")
        });
        household.push();
    });
    assert!(sent.sent_by(Ams) < 5 * MIB, "{}", sent.sent_by(Ams));
    wait_for("df to count all dead data", || {
        holds(
            free_bytes() + 32 * MIB > empty,
            empty.saturating_sub(free_bytes()),
        )
    });
    assert_eq!(ALBUM.read(&mount).complete.len(), 29);
}
