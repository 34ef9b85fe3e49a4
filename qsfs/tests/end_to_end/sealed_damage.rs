//! Damage that has got into a stripe before its hashes, so that no scrub finds it.

use crate::bad_sectors::{failing, from_all_disks};
use crate::filled_cluster::assert_has;
use crate::harness::patient_three_locations;
use qsfs_jepsen_tests::losses::{Backends, ThreeLocations};
use qsfs_jepsen_tests::wait::{holds, wait_for};
use qsfs_proto::api::Mutation;
use qsfs_zstor::codec::Stripe;
use qsfs_zstor::record::EncodingRecord;
use std::fs;

const FSCK: &str = "fsck files --kit ~/files.kit";

/// Pushes 40 files in one datafile, which a snapshot has too.
pub(crate) fn with_files() -> Option<(ThreeLocations, Backends, EncodingRecord)> {
    let mut cluster = patient_three_locations()?;
    cluster.shell("mkdir expected/d; for n in $(seq 10 49); do head -c 150000 /dev/urandom > expected/d/$n; done");
    cluster.shell("cp -r expected/d mnt/");
    cluster.run("snapshot create ~/mnt kept").ok();
    cluster.run("sync ~/mnt").ok();
    let backends = Backends::of(&cluster);
    let record = backends.largest_data().0;
    Some((cluster, backends, record))
}

pub(crate) fn retain(cluster: &mut ThreeLocations) {
    cluster.run("volume set files --retain 1d").ok();
    wait_for("a retained state", || {
        let output = cluster.run("fsck files --state 1");
        holds(output.code == 0, output.stderr)
    });
}

fn wait_for_undecryptable(cluster: &ThreeLocations, count: u64) {
    cluster.wait_status("the number of undecryptable datafiles", |status| {
        let volume = &status["volumes"][0];
        volume["undecryptable"] == count && volume["unreadable"] == count
    });
}

pub(crate) fn check_on_new_machine(cluster: &mut ThreeLocations) {
    cluster.destroy("client");
    cluster.mount();
    for dir in ["mnt", "mnt/.snapshots/kept"] {
        assert_eq!(failing(cluster, dir), [""; 0]);
    }
}

/// A read failed for a whole MiB, the status stayed ok, and `--repair --from` ignored the intact mirror.
#[test]
fn a_read_reports_a_chunk_that_does_not_decrypt_and_a_mirror_heals_it() {
    let Some((mut cluster, backends, record)) = with_files() else {
        return;
    };
    cluster.run("mirror files ~/usb").ok();
    cluster.run("cache evict --all ~/mnt").ok();
    backends.seal_flip(&record, (1, 1, 300_000), true);
    let lost = failing(&cluster, "mnt");
    assert!((1..=2).contains(&lost.len()), "{lost:?}");
    wait_for_undecryptable(&cluster, 1);
    let status = cluster.run("status").stdout;
    assert_has(&status, &["DATA_UNREADABLE", "does not decrypt"]);
    assert_has(&cluster.run(FSCK).code_is(14).stdout, &[&lost[0]]);

    // The mirror must keep the states that have the only good copy.
    cluster.change_files();
    wait_for("the first state to be kept beyond its time", || {
        let output = cluster
            .run("mirror files ~/usb --keep 1s --check")
            .code_is(14);
        let printed = output.stdout + &output.stderr;
        holds(printed.contains("beyond --keep"), printed)
    });
    let repaired = cluster.run(&format!("{FSCK} --repair --from ~/usb")).ok();
    assert_has(&repaired.stdout, &["restored 1 datafile"]);
    wait_for_undecryptable(&cluster, 0);
    check_on_new_machine(&mut cluster);
}

/// The cache had the only good copy, and evicted it.
#[test]
fn the_cache_of_the_writer_heals_the_present_and_retention_keeps_its_record() {
    let Some((mut cluster, backends, record)) = with_files() else {
        return;
    };
    let sealed = backends.seal_flip(&record, (0, 1, 300_000), true);
    retain(&mut cluster);
    cluster.run("umount ~/mnt").ok();
    cluster.kill("client");
    cluster.run(&format!("{FSCK} --read-data")).code_is(14);
    wait_for_undecryptable(&cluster, 1);
    cluster.mount();
    cluster.run("cache evict --all ~/mnt");
    wait_for("the writer to save the files", || {
        let checked = cluster.run(FSCK);
        holds(checked.code == 0, checked.stdout)
    });
    let retained = cluster.run(&format!("{FSCK} --state 1")).code_is(14);
    let name = format!("datafile {}: 1 of its chunks", sealed.datafile);
    assert_has(&retained.stdout, &[&name]);
    wait_for_undecryptable(&cluster, 1);
    cluster.run(&format!("{FSCK} --accept-loss --apply")).ok();
    wait_for_undecryptable(&cluster, 0);
    check_on_new_machine(&mut cluster);
}

/// The check found the wrong parity, and nothing repaired it.
#[test]
fn agents_replace_wrong_parity_also_under_retention() {
    let Some((mut cluster, backends, record)) = with_files() else {
        return;
    };
    backends.seal_flip(&record, (4, 0, 300_000), false);
    retain(&mut cluster);
    cluster.run("--local-admin=~/m0 heal pause").ok();
    cluster.run(&format!("{FSCK} --read-data")).code_is(3);
    cluster.wait_status("the lost redundancy", |status| {
        status["volumes"][0]["loss_budget"]["backends"] == 0
    });
    cluster.run("--local-admin=~/m0 heal resume").ok();
    cluster.run(&format!("{FSCK} --read-data --repair")).ok();
    let (record, stripe) = backends.largest_data();
    for key in (0..2).flat_map(|shard| stripe.shard_keys(shard)) {
        backends.delete(&record, key);
    }
    check_on_new_machine(&mut cluster);
}

/// The memory of the reader may be at fault instead.
#[test]
fn the_writer_ends_a_wrong_report_without_copying_anything() {
    let Some((cluster, backends, record)) = with_files() else {
        return;
    };
    cluster.signal("client", nix::sys::signal::Signal::SIGSTOP);
    backends.mutate(Mutation::ReportContents {
        volume: record.volume,
        datafile: record.datafile,
        salt: record.salt,
        is_undecryptable: true,
        has_wrong_parity: false,
    });
    wait_for_undecryptable(&cluster, 1);
    cluster.signal("client", nix::sys::signal::Signal::SIGCONT);
    wait_for_undecryptable(&cluster, 0);
    assert_eq!(backends.largest_data().0, record);
}

/// The extraction from all disks lacked a file that it gave with one disk fewer, and a read reported nothing.
#[test]
fn parity_that_has_the_right_bytes_is_used_and_not_replaced() {
    let Some((mut cluster, backends, record)) = with_files() else {
        return;
    };
    cluster.destroy("client");
    backends.seal_flip(&record, (1, 1, 300_000), false);
    let from = from_all_disks(&cluster);
    cluster.run(&format!("extract {from} --to ~/out")).ok();
    assert_eq!(failing(&cluster, "out"), [""; 0]);
    cluster.run(&format!("{FSCK} --read-data")).code_is(3);
    wait_for_undecryptable(&cluster, 1);
    assert_eq!(cluster.status()["volumes"][0]["to_reencode"], 0);
    cluster.mount();
    wait_for_undecryptable(&cluster, 0);
    cluster.run(&format!("{FSCK} --read-data")).ok();
    check_on_new_machine(&mut cluster);
}

/// A read of a damaged header reported nothing. The repair aborted at the retired key, and one changed file cost its
/// neighbours in the datafile.
#[test]
fn a_lost_header_is_reported_and_unchanged_files_come_from_before_a_reencryption() {
    let Some((mut cluster, backends, _)) = with_files() else {
        return;
    };
    cluster.shell("head -c 150000 /dev/urandom | tee expected/d/11 > mnt/d/11");
    cluster.run("sync ~/mnt").ok();
    cluster.run("mirror files ~/usb").ok();
    // The snapshot still has the second file as the mirror has it.
    cluster.shell("chmod 600 mnt/d/11 mnt/d/12");
    cluster
        .run("key rotate ~/mnt --new-kit ~/rotated.kit --apply")
        .ok();
    cluster
        .run("key reencrypt ~/mnt --new-kit ~/rotated.kit")
        .ok();
    cluster.run("cache evict --all ~/mnt").ok();
    backends.seal_flip(&backends.largest_data().0, (0, 0, 200), true);
    assert!(fs::read(cluster.path("mnt/d/10")).is_err());
    wait_for_undecryptable(&cluster, 1);
    let repair = "fsck files --kit ~/rotated.kit --repair --from ~/usb";
    cluster
        .run(repair)
        .code_is(14)
        .fails_naming(&["qsfs extract --state 1"]);
    cluster
        .run(&format!("{repair} --trust-former-keys"))
        .code_is(14);
    assert_eq!(failing(&cluster, "mnt"), ["d/11"]);
}

/// All files were unreadable, but the status only had a warning about a repair, and `qsfs fsck` found no problem.
#[test]
fn a_rebuild_that_meets_wrong_parity_raises_the_finding_and_the_cache_heals_it() {
    let Some((mut cluster, backends, record)) = with_files() else {
        return;
    };
    let record = backends.seal_flip(&record, (4, 0, 300_000), false);
    cluster.run("umount ~/mnt").ok();
    cluster.kill("client");
    let stripe = Stripe::of(&record).unwrap();
    for key in [0, 5]
        .into_iter()
        .flat_map(|shard| stripe.shard_keys(shard))
    {
        backends.delete(&record, key);
    }
    cluster.run("scrub start").ok();
    wait_for_undecryptable(&cluster, 1);
    cluster.run(FSCK).code_is(14);
    cluster.mount();
    wait_for_undecryptable(&cluster, 0);
    check_on_new_machine(&mut cluster);
}

/// The mirror got a state without names, which then was the one that an extraction took.
#[test]
fn a_mirror_makes_no_state_of_a_journal_that_does_not_decrypt() {
    let Some((mut cluster, backends, record)) = with_files() else {
        return;
    };
    cluster.destroy("client");
    let journal = backends.newest_journal();
    backends.mutate(Mutation::ReportContents {
        volume: record.volume,
        datafile: journal.datafile,
        salt: journal.salt,
        is_undecryptable: true,
        has_wrong_parity: false,
    });
    wait_for_undecryptable(&cluster, 1);
    cluster
        .run("mirror files ~/usb")
        .code_is(14)
        .fails_naming(&["does not decrypt"]);
}

/// No rebuild could give the hash of the wrong shard, so a retained state stayed without its redundancy.
#[test]
fn wrong_parity_that_is_lost_is_replaced_under_retention() {
    let Some((mut cluster, backends, record)) = with_files() else {
        return;
    };
    let sealed = backends.seal_flip(&record, (4, 0, 300_000), false);
    retain(&mut cluster);
    backends.delete(&sealed, Stripe::of(&sealed).unwrap().piece_key(4, 0));
    cluster.run("scrub start").ok();
    wait_for("another stripe of the same datafile", || {
        let now = backends.largest_data().0;
        holds(
            now.datafile == sealed.datafile && now.salt != sealed.salt,
            format!("{now:?}"),
        )
    });
    wait_for_undecryptable(&cluster, 0);
    cluster.run(&format!("{FSCK} --state 1 --read-data")).ok();
}
