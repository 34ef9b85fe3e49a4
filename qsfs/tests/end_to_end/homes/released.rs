//! The homes and mirrors that the releases from 0.9.0 on have left. `jepsen-tests/released/README.md` describes them.

use super::machine::{Machine, Site};
use crate::released_data::{assert_complete, assert_listed, released, sha256, unpack_at_depth};
use qsfs_jepsen_tests::metad::sandbox;
use qsfs_jepsen_tests::requirements::is_root_to;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{wait_for, wait_for_success};
use qsfs_proto::status::{FindingKind, Status};
use std::fs::{self, File};
use std::path::{Path, PathBuf};

/// The directory in which the machines were set up.
const FORMER_BASE: &str = "/tmp/qsfs-released-homes";
/// The value of `--offsite-within` in the archives with a left branch: three days.
const OFFSITE_WITHIN_MS: u64 = 3 * 24 * 3_600_000;

/// Unpacks an archive such as `d220db25/homes`, and returns the main home and the second home.
fn unpack_homes(site: &Site, archive: &str) -> [Machine; 2] {
    unpack_at_depth(&format!("{archive}.tar.zst"), 1, site.base());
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

/// The machines have fixed addresses, so they run in a sandbox. Returns `None` outside of the sandbox of `test`.
fn sandboxed_site(test: &str) -> Option<Site> {
    Site::new().filter(|_| sandbox::is_inside(&format!("homes::released::{test}")))
}

/// Starts both homes, compares their albums with a listing, and waits until the second home writes: it had taken over.
#[track_caller]
fn start_homes(ams: &mut Machine, par: &mut Machine, listing: &str) {
    let common = "--disk @/a=2GiB --disk @/b=2GiB --kit ~/photos.kit --mount @-mount";
    par.start(&format!(
        "join --token-file ~/token --location par {common}"
    ));
    ams.start(&format!(
        "init --volume photos --tails @/ssd --maintenance-at 03:00 --location ams {common}"
    ));
    for machine in [&ams, &par] {
        machine.wait_to_read("album/after-takeover", "");
        assert_complete(&machine.mount().join("album"), listing);
    }
    wait_for("the writer", || holds(par.is_writable(), "read-only"));
    ams.wait_until_read_only();
}

/// Writes the file `note`, and waits until the other home shows it.
#[track_caller]
fn send_note(writer: &Machine, reader: &Machine, text: &str) {
    fs::write(writer.mount().join("note"), text).unwrap();
    wait_for_success("a push to both homes", || writer.run("sync @-mount"));
    reader.wait_to_read("note", text);
}

/// Extracts to `@/NAME`, and returns that directory.
#[track_caller]
fn extract(machine: &Machine, name: &str, options: &str) -> PathBuf {
    machine
        .run(&format!("extract --to @/{name} {options}"))
        .ok();
    machine.dir().join(name)
}

/// Extracts to `@/NAME` with the paper kit, and compares the album with a listing.
#[track_caller]
fn assert_extracted(machine: &Machine, name: &str, options: &str, listing: &str) {
    let files = extract(machine, name, &format!("--kit ~/photos.paper {options}"));
    assert_complete(&files.join("album"), listing);
}

/// Adds a state to the mirror, which must then have the album of this listing, and the note.
#[track_caller]
fn continue_mirror(writer: &Machine, listing: &str, note: &str) {
    writer.run("mirror photos ~/mirror").ok();
    writer.run("mirror photos ~/mirror --check=all").ok();
    assert_extracted(writer, "newest", "--from ~/mirror", listing);
    let mirrored = fs::read_to_string(writer.dir().join("newest/note"));
    assert_eq!(mirrored.unwrap(), note);
}

fn extract_homes_and_mirror(release: &str) {
    let Some(site) = Site::new().filter(|_| is_root_to("restore the owners of files")) else {
        return;
    };
    let newest = format!("{release}/homes.sha256");
    let first = format!("{release}/homes-state-1.sha256");
    let [ams, par] = unpack_homes(&site, &format!("{release}/homes"));
    for machine in [&ams, &par] {
        assert_extracted(machine, "disks", "--from @/a --from @/b", &newest);
    }
    assert_extracted(&ams, "newest", "--from ~/mirror", &newest);
    assert_extracted(&ams, "first", "--from ~/mirror --state 1", &first);
}

#[test]
fn each_home_and_the_mirror_of_d220db25_are_extracted() {
    extract_homes_and_mirror("d220db25");
}

#[test]
fn each_home_and_the_mirror_of_6825deb2_are_extracted() {
    extract_homes_and_mirror("6825deb2");
}

fn hand_back_and_continue_mirror(release: &str) {
    let test = format!("the_homes_of_{release}_start_hand_back_and_continue_their_mirror");
    let Some(site) = sandboxed_site(&test) else {
        return;
    };
    let newest = format!("{release}/homes.sha256");
    let first = format!("{release}/homes-state-1.sha256");
    let [mut ams, mut par] = unpack_homes(&site, &format!("{release}/homes"));
    start_homes(&mut ams, &mut par, &newest);

    send_note(&par, &ams, "at par");
    ams.run("takeover --data @/data --apply").ok();
    send_note(&ams, &par, "at ams");
    ams.run("fsck photos --kit ~/photos.kit --read-data").ok();

    continue_mirror(&ams, &newest, "at ams");
    assert_extracted(&ams, "first", "--from ~/mirror --state 1", &first);
}

#[test]
fn the_homes_of_d220db25_start_hand_back_and_continue_their_mirror() {
    hand_back_and_continue_mirror("d220db25");
}

#[test]
fn the_homes_of_6825deb2_start_hand_back_and_continue_their_mirror() {
    hand_back_and_continue_mirror("6825deb2");
}

/// Two running homes after a takeover, which has left a branch with the file `album/left`.
struct HomesWithBranch {
    ams: Machine,
    par: Machine,
    /// The archive, such as `6825deb2/stranded`.
    archive: String,
}

impl HomesWithBranch {
    /// Each home must show the present: from its disks alone, and then in its mount.
    fn start(site: &Site, archive: String) -> Self {
        let present = format!("{archive}-present.sha256");
        let [mut ams, mut par] = unpack_homes(site, &archive);
        for machine in [&ams, &par] {
            let files = extract(machine, "disks", "--kit ~/photos.kit --from @/a --from @/b");
            assert_complete(&files.join("album"), &present);
        }
        start_homes(&mut ams, &mut par, &present);
        let info = par.run("volume info photos --json").ok().stdout;
        let info: serde_json::Value = serde_json::from_str(&info).unwrap();
        let settings = &info["volume"]["settings"];
        assert_eq!(settings["offsite_within_ms"], OFFSITE_WITHIN_MS);
        Self { ams, par, archive }
    }

    fn present(&self) -> String {
        format!("{}-present.sha256", self.archive)
    }

    #[track_caller]
    fn assert_left_file(&self, branch: &Path) {
        let line = fs::read_to_string(released(&format!("{}-left.sha256", self.archive))).unwrap();
        let found = sha256(File::open(branch.join("album/left")).unwrap());
        assert_eq!(Some(found.as_str()), line.split_whitespace().next());
    }

    /// Exports the stranded files of `source`, which are those of one writer.
    #[track_caller]
    fn assert_exported(&self, machine: &Machine, source: &str) {
        machine
            .run(&format!("cache export {source} --to @/rescued"))
            .ok();
        let epochs = fs::read_dir(machine.dir().join("rescued")).unwrap();
        let epochs: Vec<_> = epochs.map(|entry| entry.unwrap().path()).collect();
        assert_eq!(epochs.len(), 1, "{epochs:?}");
        self.assert_left_file(&epochs[0]);
    }

    #[track_caller]
    fn assert_mounted(&self, state: &str) {
        let newer = self.par.dir().join("newer");
        fs::create_dir(&newer).unwrap();
        self.par
            .run(&format!("mount photos%{state} @/newer --kit ~/photos.kit"))
            .ok();
        self.assert_left_file(&newer);
        self.par.run("umount @/newer").ok();
    }

    /// The former writer has kept its copy of the branch. Exports that copy, and discards all stranded data.
    #[track_caller]
    fn export_and_discard_at_former_writer(&self) {
        let state = format!("--state-dir {}", self.ams.state_dir().display());
        self.assert_exported(&self.ams, &state);
        self.ams.run(&format!("cache discard {state} --apply")).ok();
    }

    /// After the discard, the findings end and the present stays whole.
    #[track_caller]
    fn assert_only_the_present_remains(&self) {
        send_note(&self.par, &self.ams, "at par");
        self.par.qsfs.wait_status("no left branch", |status| {
            !reports(status, FindingKind::DataStranded)
                && !reports(status, FindingKind::StateSetAside)
        });
        self.par
            .run("fsck photos --kit ~/photos.kit --read-data")
            .ok();
        for machine in [&self.ams, &self.par] {
            assert_complete(&machine.mount().join("album"), &self.present());
        }
    }
}

fn reports(status: &Status, kind: FindingKind) -> bool {
    status.findings.iter().any(|finding| finding.is(kind))
}

#[test]
fn the_stranded_branch_of_6825deb2_is_exported_and_discarded() {
    let test = "the_stranded_branch_of_6825deb2_is_exported_and_discarded";
    let Some(site) = sandboxed_site(test) else {
        return;
    };
    let homes = HomesWithBranch::start(&site, "6825deb2/stranded".to_owned());
    let par = &homes.par;
    par.qsfs.wait_status("the stranded branch", |status| {
        reports(status, FindingKind::DataStranded)
            && status.backends.iter().all(|backend| backend.state == "up")
    });
    homes.assert_exported(par, "--kit ~/photos.kit");
    let state_in = |status: &Status| {
        let mut texts = status.findings.iter().map(|finding| &finding.text);
        texts.find_map(|text| {
            Some(
                text.split_once("mount them as photos@")?
                    .1
                    .split_once(',')?
                    .0
                    .to_owned(),
            )
        })
    };
    let status = par
        .qsfs
        .wait_status("its retained state", |status| state_in(status).is_some());
    homes.assert_mounted(&state_in(&status).unwrap());
    homes.export_and_discard_at_former_writer();
    homes.assert_only_the_present_remains();
    par.run("key verify-kit --kit ~/retired.kit").code_is(12);

    // The first state of the mirror is from before the takeover.
    continue_mirror(par, &homes.present(), "at par");
    let options = "--kit ~/photos.paper --from ~/mirror --state 1";
    let first = extract(par, "first", options);
    let present = fs::read_to_string(released(&homes.present())).unwrap();
    let mirrored = present
        .lines()
        .filter(|line| !line.starts_with("'after-takeover'"));
    assert_listed(&first.join("album"), mirrored);
}

#[test]
fn the_state_that_6825deb2_has_set_aside_is_read_and_discarded() {
    let test = "the_state_that_6825deb2_has_set_aside_is_read_and_discarded";
    let Some(site) = sandboxed_site(test) else {
        return;
    };
    let homes = HomesWithBranch::start(&site, "6825deb2/set-aside".to_owned());
    let par = &homes.par;
    par.qsfs
        .wait_status("the state that is set aside", |status| {
            reports(status, FindingKind::StateSetAside)
                && status.backends.iter().all(|backend| backend.state == "up")
        });
    homes.assert_mounted("1");
    homes.assert_exported(par, "--kit ~/photos.kit");
    homes.export_and_discard_at_former_writer();
    par.run("takeover --data @/data --discard-newer --apply")
        .ok();
    homes.assert_only_the_present_remains();
}
