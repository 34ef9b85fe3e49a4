//! The two homes and the mirror that release 0.9.0 has left. `jepsen-tests/released/README.md` describes them.

use super::machine::{Machine, Site};
use crate::released_data::{assert_complete, unpack_at_depth};
use qsfs_jepsen_tests::metad::sandbox;
use qsfs_jepsen_tests::requirements::is_root_to;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{wait_for, wait_for_success};
use std::fs;

/// The directory in which the machines were set up.
const FORMER_BASE: &str = "/tmp/qsfs-released-homes";
const NEWEST: &str = "d220db25/homes.sha256";
const FIRST_STATE: &str = "d220db25/homes-state-1.sha256";

fn unpack_homes(site: &Site) -> [Machine; 2] {
    unpack_at_depth("d220db25/homes.tar.zst", 1, site.base());
    for name in [
        "ams/data/machine.toml",
        "ams/data/agent/agent.toml",
        "ams/a/qsfs/tails/elsewhere",
        "ams/b/qsfs/tails/elsewhere",
        "par/data/machine.toml",
        "par/data/agent/agent.toml",
    ] {
        let file = site.base().join(name);
        let text = fs::read_to_string(&file).unwrap();
        fs::write(
            file,
            text.replace(FORMER_BASE, site.base().to_str().unwrap()),
        )
        .unwrap();
    }
    [("ams", "127.0.9.1"), ("par", "127.0.9.2")].map(|(name, address)| {
        let mut machine = site.machine(name);
        machine.address = address.to_owned();
        machine
    })
}

/// Extracts to `@/NAME` with the paper kit, and compares the album with a listing.
#[track_caller]
fn assert_extracted(machine: &Machine, name: &str, options: &str, listing: &str) {
    machine
        .run(&format!(
            "extract --kit ~/photos.paper --to @/{name} {options}"
        ))
        .ok();
    assert_complete(&machine.dir().join(name).join("album"), listing);
}

#[test]
fn each_home_and_the_mirror_of_d220db25_are_extracted() {
    let Some(site) = Site::new().filter(|_| is_root_to("restore the owners of files")) else {
        return;
    };
    let [ams, par] = unpack_homes(&site);
    for machine in [&ams, &par] {
        assert_extracted(machine, "disks", "--from @/a --from @/b", NEWEST);
    }
    assert_extracted(&ams, "newest", "--from ~/mirror", NEWEST);
    assert_extracted(&ams, "first", "--from ~/mirror --state 1", FIRST_STATE);
}

#[test]
fn the_homes_of_d220db25_start_hand_back_and_continue_their_mirror() {
    let Some(site) = Site::new() else { return };
    // The machines have fixed addresses.
    if !sandbox::is_inside(
        "homes::released::the_homes_of_d220db25_start_hand_back_and_continue_their_mirror",
    ) {
        return;
    }
    let [mut ams, mut par] = unpack_homes(&site);
    let common = "--disk @/a=2GiB --disk @/b=2GiB --kit ~/photos.kit --mount @-mount";
    par.start(&format!(
        "join --token-file ~/token --location par {common}"
    ));
    ams.start(&format!(
        "init --volume photos --tails @/ssd --maintenance-at 03:00 --location ams {common}"
    ));
    for machine in [&ams, &par] {
        machine.wait_to_read("album/after-takeover", "");
        assert_complete(&machine.mount().join("album"), NEWEST);
    }

    // The second home had taken over.
    wait_for("the writer", || holds(par.is_writable(), "read-only"));
    ams.wait_until_read_only();
    fs::write(par.mount().join("note"), "at par").unwrap();
    wait_for_success("a push to both homes", || par.run("sync @-mount"));
    ams.wait_to_read("note", "at par");
    ams.run("takeover --data @/data --apply").ok();
    fs::write(ams.mount().join("note"), "at ams").unwrap();
    wait_for_success("a push to both homes", || ams.run("sync @-mount"));
    par.wait_to_read("note", "at ams");
    ams.run("fsck photos --kit ~/photos.kit --read-data").ok();

    ams.run("mirror photos ~/mirror").ok();
    ams.run("mirror photos ~/mirror --check=all").ok();
    assert_extracted(&ams, "newest", "--from ~/mirror", NEWEST);
    assert_eq!(
        fs::read_to_string(ams.dir().join("newest/note")).unwrap(),
        "at ams"
    );
    assert_extracted(&ams, "first", "--from ~/mirror --state 1", FIRST_STATE);
}
