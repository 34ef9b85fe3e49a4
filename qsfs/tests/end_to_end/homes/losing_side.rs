//! What the losing side of a takeover has pushed stays on its disks, is reported, and can be exported.

use super::album::Album;
use super::household::{BEYOND_TIMERS, HomeLayout, Household};
use super::machine::{INIT, Machine, Site, follow_advice, join};
use super::takeover::{two_homes, wait_until_healthy};
use crate::filled_cluster::assert_has;
use nix::sys::signal::Signal;
use qsfs_admin::cluster_file::local_admin;
use qsfs_jepsen_tests::lab::LabHost::{self, Ams, Par};
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{process, wait_for, wait_for_success};
use qsfs_proto::api::Mutation;
use qsfs_proto::status::{FindingKind, Status};
use qsfs_zstor::id::ClientId;
use qsfs_zstor::random::os_rng;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

const ALBUM: Album = Album {
    photo_bytes: 4 << 10,
};
const LAPTOP: &str = "join --kit ~/photos.kit --mount @-mount --mount-as writer";
/// A checkpoint is due after 128 journals.
const BEYOND_CHECKPOINT: u64 = 135;

fn is_on_backends(status: &Status) -> bool {
    status.findings.iter().any(|finding| {
        finding.is(FindingKind::DataStranded) && finding.text.contains("losing side")
    })
}

fn epochs_in(export: &Path) -> Vec<PathBuf> {
    fs::read_dir(export)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect()
}

impl Household {
    fn status_at(&self, home: LabHost) -> Result<Status, String> {
        let output = self.run(home, "--local-admin=@/data/metad status --json");
        serde_json::from_str(&output.stdout).map_err(|_| output.stderr)
    }

    /// Cuts the link, and lets the second home take over. The main home goes on writing.
    pub(super) fn split(&self) {
        self.network.unplug(Par);
        println!(
            "{}",
            self.run(Par, "takeover --data @/data --apply").ok().stdout
        );
    }

    pub(super) fn push_at(&self, home: LabHost) {
        wait_for_success("a push", || self.run(home, "sync @-mount --allow-degraded"));
    }

    /// Succeeds if both homes follow the leader at the second home, only that home writes, and all disks are searched.
    pub(super) fn is_one_cluster(&self) -> Result<(), String> {
        for home in [Ams, Par] {
            let status = self.status_at(home)?;
            let is_searched = status.backends.iter().all(|backend| backend.state == "up")
                && !status
                    .findings
                    .iter()
                    .any(|finding| finding.is(FindingKind::SearchingDisks));
            holds(
                status.quorum.leader == "par",
                format!("{home:?} follows {}", status.quorum.leader),
            )?;
            holds(is_searched, format!("{:?}", status.findings))?;
            holds(
                self.machine(home).is_writable() == (home == Par),
                format!("{home:?} has the wrong role"),
            )?;
        }
        Ok(())
    }

    /// Succeeds if each of these photos is in the volume, or is named by a finding and exported without any cache.
    /// Returns the exported ones.
    pub(super) fn has_or_exports(
        &self,
        album: &Album,
        committed: &BTreeSet<u64>,
    ) -> Result<BTreeSet<u64>, String> {
        let winner = self.machine(Par);
        let mut exported = BTreeSet::new();
        if is_on_backends(&self.status_at(Par)?) {
            let target = winner.dir().join("rescued");
            drop(fs::remove_dir_all(&target));
            let output = self.run(Par, "cache export --kit ~/photos.kit --to @/rescued");
            println!("{}{}", output.stdout, output.stderr);
            holds(output.code == 0, &output.stderr)?;
            exported.extend(
                epochs_in(&target)
                    .iter()
                    .flat_map(|dir| album.read(dir).complete),
            );
        }
        let forgotten = &(committed - &exported) - &album.read(&winner.mount()).complete;
        holds(
            forgotten.is_empty(),
            format!("these photos are forgotten: {forgotten:?}"),
        )
        .map(|()| exported)
    }

    fn wait_until_nothing_is_stranded(&self) {
        wait_for("the end of the findings", || {
            self.is_one_cluster()?;
            let findings = self.status_at(Par)?.findings;
            holds(
                !findings
                    .iter()
                    .any(|finding| finding.is(FindingKind::DataStranded)),
                format!("{findings:?}"),
            )
        });
    }
}

/// Two homes that both have the photo 0 and the file `diary`.
fn household() -> Option<Household> {
    let household = Household::start(HomeLayout::Two)?;
    ALBUM.add(&household.mount(), 0);
    fs::write(household.mount().join("diary"), "common").unwrap();
    household.push();
    wait_for("a safe volume", || household.healed());
    Some(household)
}

#[test]
fn the_export_has_all_that_differs_whatever_checkpoints_and_deletions_have_done() {
    let Some(household) = household() else { return };
    let [loser, winner] = [Ams, Par].map(|home| household.machine(home).mount());
    household.split();
    // The contents of this file stay in a datafile that the winner releases.
    fs::rename(loser.join("diary"), loser.join("renamed")).unwrap();
    fs::remove_file(winner.join("diary")).unwrap();
    Album::remove(&winner, 0);
    for number in 1..=BEYOND_CHECKPOINT {
        ALBUM.add(&loser, number);
        household.push_at(Ams);
        ALBUM.add(&winner, 1_000 + number);
        household.push_at(Par);
    }
    household.run(Ams, "cache evict @-mount --all").ok();
    fs::write(loser.join("unpushed"), "only in the cache").unwrap();
    household.restore_line(Par);
    wait_for("one cluster", || household.is_one_cluster());
    wait_for("the repairs", || household.healed());
    // Deletions and scrubs get their time.
    std::thread::sleep(BEYOND_TIMERS);
    let committed = (1..=BEYOND_CHECKPOINT).collect();
    assert_eq!(
        household.has_or_exports(&ALBUM, &committed),
        Ok(committed.clone())
    );
    assert_has(
        &household
            .run(Par, "cache discard --volume photos")
            .ok()
            .stdout,
        &["nothing was changed"],
    );

    let state = format!(
        "--state-dir {}",
        household.machine(Ams).state_dir().display()
    );
    household
        .run(Ams, &format!("cache export {state} --to @/rescued"))
        .ok();
    let [rescued] = &epochs_in(&household.machine(Ams).dir().join("rescued"))[..] else {
        panic!("one writer has one directory");
    };
    assert_eq!(ALBUM.read(rescued).complete, committed);
    assert_eq!(fs::read(rescued.join("renamed")).unwrap(), b"common");
    assert_eq!(
        fs::read(rescued.join("unpushed")).unwrap(),
        b"only in the cache"
    );
    assert!(is_on_backends(&household.status_at(Par).unwrap()));
    household
        .run(Ams, &format!("cache discard {state} --apply"))
        .ok();
    household.wait_until_nothing_is_stranded();
    household
        .run(Par, "fsck photos --kit ~/photos.kit --read-data")
        .ok();
}

/// The seeded bug is a mount that finds nothing lost although a photo is.
#[test]
fn the_checks_of_the_soak_test_catch_two_clusters_and_a_forgotten_history() {
    let Some(household) = household() else { return };
    household.split();
    ALBUM.add(&household.mount(), 1);
    household.push();
    assert_has(&household.is_one_cluster().unwrap_err(), &["follows ams"]);
    household.restore_line(Par);
    wait_for("one cluster", || household.is_one_cluster());
    household.has_or_exports(&ALBUM, &[0, 1].into()).unwrap();

    let admin = local_admin(&household.machine(Par).dir().join("data/metad")).unwrap();
    let forget = async || {
        let client = admin.client(ClientId::random(&mut os_rng())).unwrap();
        let volume = client.volumes().await.unwrap()[0].id;
        let journal = client.forks(volume).await.unwrap().forks[0]
            .stranded
            .pop()
            .unwrap();
        client
            .mutate(Mutation::SettleFork {
                volume,
                journal,
                discard: false,
            })
            .await
            .unwrap();
    };
    household.network.on(Par, || {
        tokio::runtime::Runtime::new().unwrap().block_on(forget())
    });
    assert_has(
        &household
            .has_or_exports(&ALBUM, &[0, 1].into())
            .unwrap_err(),
        &["forgotten: {1}"],
    );
}

fn assert_exports_only(machine: &Machine, volume: &str, name: &str) {
    machine
        .run(&format!(
            "cache export --kit ~/{volume}.kit --to @/{volume}"
        ))
        .ok();
    let rescued = epochs_in(&machine.dir().join(volume)).remove(0);
    assert_eq!(fs::read_to_string(rescued.join(name)).unwrap(), name);
    assert_eq!(fs::read_dir(rescued).unwrap().count(), 1);
}

#[test]
fn disks_that_return_without_their_system_report_the_files_of_every_volume() {
    let Some(site) = Site::new() else { return };
    let [mut ams, mut par] = two_homes(&site);
    fs::write(ams.mount().join("old"), "old").unwrap();
    wait_for_success("the new policy", || ams.run("sync @-mount"));
    wait_until_healthy(&ams);
    par.shut_down();
    fs::write(ams.mount().join("wedding"), "wedding").unwrap();
    wait_for_success("a push", || ams.run("sync @-mount --allow-degraded"));
    ams.run("volume create notes --policy 1+1 --kit ~/notes.kit")
        .ok();
    fs::create_dir(site.base().join("notes")).unwrap();
    ams.run("mount notes ~/notes --kit ~/notes.kit").ok();
    fs::write(site.base().join("notes/list"), "list").unwrap();
    ams.run("umount ~/notes").ok();
    ams.power_off();
    for system in ["data", ".local", ".config"] {
        drop(fs::remove_dir_all(ams.dir().join(system)));
    }

    par.power_on();
    par.wait_until_mounted();
    par.run("takeover --data @/data --apply").ok();
    par.wait_to_read("old", "old");
    par.qsfs
        .wait_status("a warning about the absent disks", |status| {
            status
                .findings
                .iter()
                .any(|finding| finding.text.contains("Do not wipe"))
        });
    let token = par
        .run("--local-admin=@/data/metad token create --role metad --ttl 1d")
        .ok()
        .stdout;
    ams.set_up_server(&join(token.trim(), "ams"));
    let stranded = |status: &Status| -> Vec<String> {
        let found = status.findings.iter().filter(|finding| {
            finding
                .text
                .contains("losing side of a takeover has pushed")
        });
        found.map(|finding| finding.subject.clone()).collect()
    };
    let status = par
        .qsfs
        .wait_status("two findings", |status| stranded(status).len() == 2);
    assert_exports_only(&par, "photos", "wedding");
    assert_exports_only(&par, "notes", "list");
    for volume in stranded(&status) {
        par.run(&format!("cache discard --volume {volume} --apply"))
            .ok();
    }
    // The new volume is listed as a lost change, unless the power failed before it was in the label.
    wait_for_success("a healthy cluster", || {
        par.run("takeover --data @/data --dismiss-changes --apply");
        par.run("health")
    });
}

/// The export had put the new journals on the checkpoint of the common state, and had found no difference.
#[test]
fn the_export_follows_a_rollback_of_the_losing_side_and_names_its_snapshots() {
    let Some(site) = Site::new() else { return };
    let [mut ams, mut par] = two_homes(&site);
    for number in 0..BEYOND_CHECKPOINT {
        ALBUM.add(&ams.mount(), number);
        wait_for_success("a push", || ams.run("sync @-mount"));
    }
    wait_until_healthy(&ams);
    par.shut_down();
    ams.run("volume rollback photos 1 --takeover --apply").ok();
    ams.power_off();
    ams.power_on();
    wait_for("the writer", || holds(ams.is_writable(), "it cannot write"));
    fs::write(ams.mount().join("later"), "later").unwrap();
    ams.run("snapshot create photos precious").ok();
    wait_for_success("a push", || ams.run("sync @-mount --allow-degraded"));
    ams.power_off();
    par.power_on();
    par.wait_until_mounted();
    par.run("takeover --data @/data --apply").ok();
    ams.power_on();
    par.qsfs.wait_status("stranded data", is_on_backends);
    let output = par.run("cache export --kit ~/photos.kit --to @/rescued");
    assert_has(&output.stderr, &["the snapshot precious is not exported"]);
    assert_eq!(output.code, 3);
    let rescued = epochs_in(&par.dir().join("rescued")).remove(0);
    assert_eq!(fs::read(rescued.join("later")).unwrap(), b"later");
    let discard = "cache discard --volume photos --apply";
    assert_has(&par.run(discard).code_is(3).stderr, &["--accept-loss"]);
    par.run(&format!("{discard} --accept-loss")).ok();
}

/// These small disks count as short of space, so the main home deletes although the second one is silent.
#[test]
fn shards_that_the_losing_side_has_deleted_are_rebuilt_without_a_scrub() {
    let Some(household) = household() else { return };
    household
        .run(Ams, "metad settings --scrub-interval 30d --lost-after 1h")
        .ok();
    ALBUM.add(&household.mount(), 1);
    household.push();
    wait_for("a safe volume", || household.healed());
    household.split();
    Album::remove(&household.mount(), 1);
    household.push();
    std::thread::sleep(BEYOND_TIMERS);
    household.restore_line(Par);
    wait_for("one cluster", || household.is_one_cluster());
    wait_for("the repairs", || household.healed());
    assert!(household.status_at(Par).unwrap().rot.repaired > 0);
    household
        .run(Par, "fsck photos --kit ~/photos.kit --read-data")
        .ok();
}

/// A laptop that writes for two homes. It has pushed the photos 1 and 2 only to the main home, which is then lost for
/// good. The second home has taken over, and has written. The laptop is stopped meanwhile, or `is_killed`.
fn laptop_after_a_fire(
    site: &Site,
    is_killed: bool,
    prepare: impl FnOnce(&Machine),
) -> [Machine; 2] {
    let [mut ams, mut par, mut laptop] = ["ams", "par", "laptop"].map(|name| site.machine(name));
    let token = ams.set_up_server(&format!("{INIT} --mount-as reader"));
    par.set_up_server(&join(&token, "par"));
    follow_advice(&ams, "2+2");
    laptop.set_up(LAPTOP, "is set up");
    wait_for("the writer", || holds(laptop.is_writable(), "read-only"));
    ALBUM.add(&laptop.mount(), 0);
    wait_for_success("a push", || laptop.run("sync @-mount"));
    wait_for("the first photo at the second home", || {
        holds(
            ALBUM.read(&par.mount()).complete.contains(&0),
            "it lacks it",
        )
    });
    par.shut_down();
    (1..=2).for_each(|number| ALBUM.add(&laptop.mount(), number));
    wait_for_success("a push", || laptop.run("sync @-mount --allow-degraded"));
    prepare(&laptop);
    let mounts = process::all_naming(&laptop.mount());
    let signal = |signal| {
        mounts
            .iter()
            .for_each(|(pid, _)| process::signal(*pid, signal))
    };
    match is_killed {
        true => laptop.power_off(),
        false => signal(Signal::SIGSTOP),
    }
    ams.power_off();
    par.power_on();
    par.wait_until_mounted();
    par.run("takeover --data @/data --apply").ok();
    ALBUM.add(&par.mount(), 100);
    wait_for_success("a push", || par.run("sync @-mount --allow-degraded"));
    if !is_killed {
        signal(Signal::SIGCONT);
    }
    [par, laptop]
}

fn exported_photos(machine: &Machine) -> BTreeSet<u64> {
    let epochs = epochs_in(&machine.dir().join("rescued"));
    let photos = epochs.iter().flat_map(|dir| ALBUM.read(dir).complete);
    photos.collect()
}

fn wait_for_stranded_data(machine: &Machine, is_expected: bool) {
    machine.qsfs.wait_status("the finding to change", |status| {
        let mut findings = status.findings.iter();
        findings.any(|finding| finding.is(FindingKind::DataStranded)) == is_expected
    });
}

/// The running mount reported nothing, because it had pushed everything. The export left those files out, and the
/// discard deleted their last copy.
#[test]
fn a_writer_that_outlives_the_disks_of_its_pushes_reports_and_exports_them() {
    let Some(site) = Site::new() else { return };
    let [par, mut laptop] = laptop_after_a_fire(&site, false, |_| ());
    wait_for_stranded_data(&par, true);
    // An export reads these files without a lock, so the running mount must not rename them.
    let local = fs::read_dir(laptop.state_dir().join("datafiles")).unwrap();
    let local = Vec::from_iter(local.map(|entry| entry.unwrap().file_name()));
    assert!(!format!("{local:?}").contains(".sealed"), "{local:?}");
    let state = format!("--state-dir {}", laptop.state_dir().display());
    laptop
        .run(&format!("cache export {state} --to @/rescued"))
        .ok();
    assert_eq!(exported_photos(&laptop), [1, 2].into());
    wait_for_stranded_data(&par, false);
    laptop.shut_down();
    let discarded = laptop.run(&format!("cache discard {state} --apply")).ok();
    assert_has(&discarded.stdout, &["delete for good"]);
}

/// The export exited with 0 although it had none of the pushed photos, and the discard did not look at the export.
#[test]
fn a_discard_spares_what_the_export_has_left_out_unless_the_owner_insists() {
    let Some(site) = Site::new() else { return };
    let [_par, laptop] = laptop_after_a_fire(&site, true, |laptop| {
        laptop.run("cache evict @-mount --all").ok();
        ALBUM.add(&laptop.mount(), 3);
        wait_for_success("a push", || laptop.run("sync @-mount --allow-degraded"));
        ALBUM.add(&laptop.mount(), 4);
        let unpushed = fs::File::open(laptop.mount().join("photo-4")).unwrap();
        unpushed.sync_all().unwrap();
    });
    let state = format!("--state-dir {}", laptop.state_dir().display());
    let export = format!("cache export {state} --to @/rescued");
    assert_has(
        &laptop.run(&export).code_is(3).stderr,
        &["photo-1", "photo-2"],
    );
    assert_eq!(exported_photos(&laptop), [3, 4].into());

    let discard = format!("cache discard {state} --apply");
    assert_has(&laptop.run(&discard).code_is(3).stderr, &["--accept-loss"]);
    let listing = format!("cache export {state}");
    assert_has(&laptop.run(&listing).ok().stdout, &["photo-3", "photo-4"]);
    laptop.run(&format!("{discard} --accept-loss")).ok();
    assert!(!laptop.run(&listing).stdout.contains("photo-4"));
    // The next mount would report a cached copy of the third photo as stranded again.
    let left = fs::read_dir(laptop.state_dir().join("datafiles")).unwrap();
    let left = Vec::from_iter(left.map(|entry| entry.unwrap().file_name()));
    assert!(!format!("{left:?}").contains(".data."), "{left:?}");
}
