//! Datafiles of which no single source has everything.

use crate::bad_sectors::{failing, zero_sector};
use crate::recover::{lose_metads_and_client, recover_line};
use crate::sealed_damage::{check_on_new_machine, retain, with_files};
use qsfs_jepsen_tests::losses::{Backends, ThreeLocations};
use qsfs_jepsen_tests::wait::{holds, wait_for};
use qsfs_zstor::codec::Stripe;
use qsfs_zstor::piece::{PIECE_HEADER_BYTES, PieceHeader};
use qsfs_zstor::record::{EncodingRecord, ShardState};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;

fn delete_shards(backends: &Backends, record: &EncodingRecord, shards: std::ops::Range<u32>) {
    let stripe = Stripe::of(record).unwrap();
    let keys = shards.flat_map(|shard| stripe.shard_keys(shard));
    keys.for_each(|key| backends.delete(record, key));
}

/// Waits until the very same stripe is whole again, which heals retained states too.
fn wait_for_shards(backends: &Backends, old: &EncodingRecord) {
    wait_for("all shards", || {
        let now = backends.largest_data().0;
        let is_whole = now.shards.iter().all(|one| one.state == ShardState::Stored);
        let is_healed = now.salt == old.salt && now.version > old.version && is_whole;
        holds(is_healed, format!("{now:?}"))
    });
}

fn damage_local_copy(cluster: &ThreeLocations, dir: &str) {
    cluster.shell(&format!(
        "dd if=/dev/zero of=$(find {dir}/datafiles -size +5M) seek=100 count=1 conv=notrunc"
    ));
}

/// Only the writer stored lost data again, and only from what it had written itself.
#[test]
fn a_follower_stores_a_datafile_again_from_its_read_cache() {
    let Some((mut cluster, backends, record)) = with_files() else {
        return;
    };
    cluster.destroy("client");
    let options = "--kit ~/files.kit -o ro -f --state-dir ~/follower";
    cluster.shell("mkdir follows");
    cluster.spawn("follower", &format!("mount files ~/follows {options}"));
    wait_for("the follower", || {
        holds(cluster.path("follows/d").exists(), "not mounted")
    });
    cluster.run("cache warm ~/follows/d").ok();
    delete_shards(&backends, &record, 0..6);
    cluster.run("scrub start").ok();
    wait_for_shards(&backends, &record);
    cluster.run("umount ~/follows").ok();
    cluster.mount();
    assert_eq!(failing(&cluster, "mnt"), [""; 0]);
}

/// One bad page kept the writer from using its copy at all.
#[test]
fn a_damaged_local_copy_and_damaged_shards_complete_each_other() {
    let Some((mut cluster, backends, record)) = with_files() else {
        return;
    };
    retain(&mut cluster);
    damage_local_copy(&cluster, "client");
    delete_shards(&backends, &record, 1..6);
    cluster.run("scrub start").ok();
    wait_for_shards(&backends, &record);
    cluster.run("fsck files --state 1 --read-data").ok();
    check_on_new_machine(&mut cluster);
}

/// The files could be read, but nothing made the pieces whole unless a source was given.
#[test]
fn a_repair_needs_no_source_if_the_pieces_are_damaged_in_different_chunks() {
    let Some((mut cluster, backends, record)) = with_files() else {
        return;
    };
    cluster.destroy("client");
    let stripe = Stripe::of(&record).unwrap();
    delete_shards(&backends, &record, 5..6);
    zero_sector(&cluster, |key| key == stripe.piece_key(0, 0));
    for path in cluster.shell("ls a*/?/pieces/*.zdb").lines() {
        let path = cluster.path(path);
        let bytes = fs::read(&path).unwrap();
        for at in memchr::memmem::find_iter(&bytes, b"QSFSPIEC") {
            if PieceHeader::decode(&bytes[at..])
                .is_ok_and(|one| one.key() == stripe.piece_key(4, 0))
            {
                let file = File::options().write(true).open(&path).unwrap();
                let offset = (at + PIECE_HEADER_BYTES + 20_000) as u64;
                file.write_all_at(b"bad sector", offset).unwrap();
            }
        }
    }
    cluster
        .run("fsck files --kit ~/files.kit --read-data --repair")
        .ok();
    wait_for_shards(&backends, &record);
}

/// A damaged last copy was not pushed at all. The export found last copies only after a mount, and none of a snapshot.
#[test]
fn last_copies_without_a_record_are_exported_and_saved_although_they_are_damaged() {
    let Some((mut cluster, backends, record)) = with_files() else {
        return;
    };
    let line = recover_line(&cluster);
    cluster.shell("rm mnt/d/49");
    (0..4).for_each(|_| cluster.change_files());
    cluster.run("umount ~/mnt").ok();
    cluster.kill("client");
    cluster.shell("mv client former; mkdir client");
    cluster.mount();
    lose_metads_and_client(&mut cluster);
    delete_shards(&backends, &record, 0..6);
    cluster.run(&format!("{line} --apply --accept-loss")).ok();
    cluster.serve_first_metad();
    cluster.wait_status("the finding", |status| {
        status["volumes"][0]["unrecorded"] == 1
    });
    cluster
        .run("cache export --state-dir ~/former --to ~/out")
        .ok();
    cluster.shell(
        "mv out/epoch-*/.snapshots/kept/d/49 out/epoch-*/d/; diff -r expected/d out/epoch-*/d",
    );

    damage_local_copy(&cluster, "former");
    cluster.shell("mv former client");
    cluster.mount();
    wait_for("the writer to save the other files", || {
        let checked = cluster.run("fsck files --kit ~/files.kit");
        let lost = checked.stdout.matches("cannot be read: ").count();
        holds(lost == 1, checked.stdout + &checked.stderr)
    });
    cluster.destroy("client");
    cluster.mount();
    assert_eq!(failing(&cluster, "mnt/.snapshots/kept").len(), 1);
}
