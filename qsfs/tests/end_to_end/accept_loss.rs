//! Life with a damaged datafile, and the acceptance of its loss.

use crate::bad_sectors::{failing, from_all_disks, zero_sector};
use crate::filled_cluster::assert_has;
use crate::harness::patient_three_locations;
use crate::recover::{lose_metads_and_client, recover_line};
use qsfs_jepsen_tests::losses::{Backends, ThreeLocations};
use qsfs_jepsen_tests::wait::{holds, wait_for};
use qsfs_zstor::codec::Stripe;
use qsfs_zstor::record::EncodingRecord;
use serde_json::{Value, json};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;

const KIT: &str = "--kit ~/files.kit";
const PAGE_BYTES: usize = 4_096;

/// Pushes 40 files in one datafile of 2+1 shards, which a snapshot and a retained state have too. The first shard
/// gets a bad sector.
fn with_bad_sector() -> Option<(ThreeLocations, EncodingRecord, Stripe)> {
    let mut cluster = patient_three_locations()?;
    cluster.run("volume set files --policy 2+1 --apply").ok();
    cluster.run("umount ~/mnt").ok();
    cluster.kill("client");
    cluster.mount();
    cluster.shell("mkdir expected/d; for n in $(seq 10 49); do head -c 150000 /dev/urandom > expected/d/$n; done");
    cluster.shell("cp -r expected/d mnt/");
    cluster.run("snapshot create ~/mnt kept").ok();
    cluster.run("sync ~/mnt").ok();
    let (record, stripe) = Backends::of(&cluster).largest_data();
    // Retention would report the release of the only datafile as an unusual change.
    cluster.shell("seq 5000000 > mnt/large");
    cluster.run("sync ~/mnt").ok();
    cluster.run("cache evict --all ~/mnt").ok();
    cluster.run("volume set files --retain 1d").ok();
    wait_for("a retained state", || {
        let output = cluster.run("fsck files --state 1");
        holds(output.code == 0, output.stderr)
    });
    zero_sector(&cluster, |key| key == stripe.piece_key(0, 2));
    Some((cluster, record, stripe))
}

fn check(cluster: &mut ThreeLocations, options: &str, code: i32) -> Value {
    let output = cluster
        .run(&format!("fsck files {KIT} --json {options}"))
        .code_is(code);
    serde_json::from_str::<Value>(&output.stdout).unwrap()["fsck"].take()
}

/// Destroys a disk, and runs `qsfs backend VERB` for it.
fn lose_disk(cluster: &mut ThreeLocations, dead: u64, verb: &str) {
    let index = usize::try_from(dead - 1).unwrap();
    let agent = cluster.agents[index / 2].clone();
    cluster.kill(&agent);
    cluster.shell(&format!("rm -r {agent}/{}", ["a", "b"][index % 2]));
    cluster.spawn(&agent, &format!("agent serve --data ~/{agent}/data"));
    let admin = "--local-admin=~/m0";
    wait_for("the disk to be down", || {
        let output = cluster.run(&format!("{admin} backend {verb} {dead} --apply"));
        holds(output.code == 0, output.stderr)
    });
}

fn wait_for_damage(cluster: &mut ThreeLocations) {
    wait_for("the finding", || {
        let status = cluster.run("status").stdout;
        holds(status.contains("--accept-loss"), status)
    });
}

/// Counts the pages of these files that give an I/O error. All other pages must have the right contents.
fn lost_pages(cluster: &ThreeLocations, dir: &str, names: &[String]) -> usize {
    let mut lost = 0;
    for name in names {
        let file = File::open(cluster.path(dir).join(name)).unwrap();
        let expected = fs::read(cluster.path("expected").join(name)).unwrap();
        for (offset, page) in (0..).step_by(PAGE_BYTES).zip(expected.chunks(PAGE_BYTES)) {
            let mut found = vec![0; page.len()];
            match file.read_exact_at(&mut found, offset) {
                Ok(()) => assert!(found == page, "{name} at {offset}"),
                Err(error) => {
                    assert_eq!(error.raw_os_error(), Some(libc::EIO));
                    lost += 1;
                }
            }
        }
    }
    lost
}

/// After a dead disk and a bad sector, the status stayed critical for as long as a snapshot had the datafile.
#[test]
fn an_accepted_loss_keeps_failing_and_everything_else_is_whole_again() {
    let Some((mut cluster, record, _)) = with_bad_sector() else {
        return;
    };
    let dead = record.shards[2].backend.0;
    lose_disk(&mut cluster, dead, "give-up");
    let admin = "--local-admin=~/m0";
    wait_for_damage(&mut cluster);

    let refused = cluster.run("fsck files --accept-loss --apply").code_is(14);
    assert_has(&refused.stderr, &[&format!("--gone {dead}")]);
    let accept = format!("--accept-loss --gone {dead}");
    let plan = check(&mut cluster, &accept, 0);
    let lost: Vec<String> = serde_json::from_value(plan["unreadable_files"].clone()).unwrap();
    assert!((1..=2).contains(&lost.len()), "{plan}");
    check(&mut cluster, "", 14);

    cluster.wait_status("the other rebuilds", |status| {
        status["volumes"][0]["below_policy"] == 1
    });
    for _ in 0..2 {
        let report = check(&mut cluster, &format!("{accept} --apply"), 0);
        assert_eq!(report["accepted_files"], json!(lost));
        assert_eq!(
            report["accepted_in_snapshots"],
            plan["unreadable_in_snapshots"]
        );
    }
    cluster
        .run(&format!("{admin} backend retire {dead} --apply"))
        .ok();
    wait_for("the status to be ok", || {
        let status = cluster.run("status").stdout;
        holds(status.starts_with("ok"), status)
    });
    cluster.run("sync ~/mnt").ok();
    assert_has(&cluster.run("drill files").ok().stderr, &[&lost[0]]);
    assert_has(
        &cluster.run("cache warm ~/mnt/d").code_is(14).stderr,
        &["are lost"],
    );
    // The retained state has lost nothing more.
    assert_eq!(
        check(&mut cluster, "--state 1", 14)["unreadable_files"],
        json!(lost)
    );

    cluster.shell("mkdir usb");
    cluster.run("mirror files ~/usb").ok();
    for (from, to) in [
        (from_all_disks(&cluster), "disks"),
        (format!("{KIT} --from ~/usb"), "mirrored"),
    ] {
        let output = cluster
            .run(&format!("extract {from} --to ~/{to}"))
            .code_is(14);
        let printed = output.stdout + &output.stderr;
        assert!(!printed.contains("complete state"), "{printed}");
        assert_eq!(failing(&cluster, to), lost);
        cluster.run(&format!("drill files {from}")).ok();
    }
    cluster.destroy("client");
    cluster.mount();
    assert_eq!(failing(&cluster, "mnt"), lost);
    let pages = lost_pages(&cluster, "mnt", &lost);
    assert!((16..=35).contains(&pages), "{pages}");
    for name in &lost {
        cluster.shell(&format!(
            "dd if=expected/{name} of=mnt/{name} bs=1M conv=notrunc"
        ));
    }
    assert_eq!(failing(&cluster, "mnt"), [""; 0]);
    assert_eq!(lost_pages(&cluster, "mnt/.snapshots/kept", &lost), pages);
    cluster.run("sync ~/mnt").ok();
    assert_eq!(check(&mut cluster, "", 0)["accepted_files"], json!([]));
}

/// One damaged datafile kept `sync`, `move` and `key reencrypt` waiting, and kept its neighbours out of the cache.
#[test]
fn every_job_does_the_rest_and_says_what_it_left_out() {
    let Some((mut cluster, record, stripe)) = with_bad_sector() else {
        return;
    };
    Backends::of(&cluster).delete(&record, stripe.piece_key(2, 2));
    let lost = failing(&cluster, "mnt");
    wait_for_damage(&mut cluster);
    let next = "qsfs fsck files";
    assert_has(&cluster.run("sync ~/mnt").code_is(14).stderr, &[next]);
    assert_has(&cluster.run("drill files").code_is(3).stdout, &[&lost[0]]);
    cluster
        .run("cache warm ~/mnt/d")
        .fails_naming(&["are not local"]);
    let intact: Vec<_> = (10..50)
        .map(|number| format!("d/{number}"))
        .filter(|name| !lost.contains(name))
        .collect();
    for name in &intact {
        wait_for("the intact file to leave the damaged datafile", || {
            let info = cluster.run(&format!("info ~/mnt/{name}")).ok().stdout;
            holds(
                !info.contains(&format!("datafile {}:", record.datafile.0)),
                info,
            )
        });
    }

    cluster.shell("mkdir source && echo new > source/file");
    cluster.run("move ~/source ~/mnt/moved").ok();
    cluster.shell("test ! -e source/file && grep new mnt/moved/file");
    assert_has(
        &cluster.run("snapshot diff files kept").ok().stdout,
        &["moved"],
    );
    cluster
        .run("key rotate files --new-kit ~/new.kit --apply")
        .ok();
    cluster.run("key reencrypt files").fails_naming(&[
        "all other data has the newest key",
        "1 unreadable",
        next,
    ]);
    let admin = "--local-admin=~/m0";
    let backend = record.shards[1].backend.0;
    cluster
        .run(&format!(
            "{admin} backend drain {backend} --apply --wait 1s"
        ))
        .fails_naming(&[next]);
    cluster
        .run(&format!("{admin} volume set files --policy 1+2 --apply"))
        .ok();
    wait_for("the re-encoding", || {
        let info = cluster.run("info ~/mnt/moved/file").ok().stdout;
        holds(info.contains("committed at 1+2"), info)
    });
    let index = usize::try_from(backend - 1).unwrap();
    cluster.wait_status("the drain", |status| {
        status["backends"][index]["shards"] == 1
    });

    cluster.run("mirror files ~/usb").code_is(14);

    // Without a mount, the commands become the writer.
    cluster.run("umount ~/mnt").ok();
    cluster.kill("client");
    let unmounted = "--kit ~/new.kit --state-dir ~/client --apply";
    cluster
        .run(&format!("snapshot restore files kept {unmounted}"))
        .ok();
    let accepted = cluster
        .run(&format!(
            "fsck files --accept-loss --without-copies {unmounted}"
        ))
        .ok();
    assert_has(&accepted.stdout, &[&format!("accepted loss: {}", lost[0])]);
    cluster.run("mirror files ~/usb --check").ok();
    cluster.wait_status("the finding to end", |status| {
        status["volumes"][0]["unreadable"] == 0
    });
    cluster
        .run(&format!("{admin} volume rollback files 1 --apply"))
        .ok();
    wait_for_damage(&mut cluster);
}

/// A lost journal stopped `fsck` without any advice.
#[test]
fn the_state_directory_of_the_last_writer_makes_up_for_a_lost_journal() {
    let Some(mut cluster) = patient_three_locations() else {
        return;
    };
    cluster.change_files();
    let journal = Backends::of(&cluster).volume.head.datafile;
    cluster.change_files();
    let (data, _) = Backends::of(&cluster).largest_data();
    cluster.run("mirror files ~/usb").ok();
    cluster.run("cache evict --all ~/mnt").ok();
    cluster.run("umount ~/mnt").ok();
    cluster.kill("client");
    zero_sector(&cluster, |key| {
        [journal, data.datafile].contains(&key.datafile)
    });
    cluster.run("scrub start").ok();
    wait_for_damage(&mut cluster);
    cluster.wait_status("both losses", |status| {
        status["volumes"][0]["unreadable"] == 2
    });
    cluster
        .run(&format!("fsck files {KIT}"))
        .fails_naming(&["a journal or checkpoint of files is lost"]);
    // This advice once gave up the contents too, before any plan could name them.
    cluster
        .run(&format!(
            "fsck files {KIT} --accept-loss --apply --state-dir ~/client --without-copies"
        ))
        .code_is(14)
        .fails_naming(&["nothing was given up"]);
    cluster
        .run(&format!("fsck files {KIT} --repair --from ~/usb"))
        .ok();
    cluster.wait_until_healed();
    cluster.shell("rm -r client");
    cluster.mount();
    cluster.check_files();
}

/// One bad sector in the mirror cost the whole datafile, and so did a forgotten source.
#[test]
fn no_chunk_is_given_up_that_a_mirror_has() {
    let Some((mut cluster, record, stripe)) = with_bad_sector() else {
        return;
    };
    cluster.run("mirror files ~/usb").ok();
    cluster.run("umount ~/mnt").ok();
    cluster.kill("client");
    assert_eq!(failing_in_mirror(&mut cluster, "whole"), [""; 0]);
    cluster.shell("cp -r usb found-later; cp -r usb older; find older -size +1M -delete");
    let bytes = record.object_bytes + 32;
    cluster.shell(&format!(
        "dd if=/dev/zero of=$(find usb -size {bytes}c) seek=5000 count=1 conv=notrunc"
    ));
    let lost = failing_in_mirror(&mut cluster, "damaged");
    assert!((1..=2).contains(&lost.len()), "{lost:?}");
    let backends = Backends::of(&cluster);
    (0..3)
        .flat_map(|shard| stripe.shard_keys(shard))
        .for_each(|key| backends.delete(&record, key));

    let accept = "--accept-loss --apply";
    let sources = "--repair --from ~/usb";
    let state = "--state-dir ~/client";
    // The empty state directory of this command then passed for that of the last writer, and the right one did not.
    cluster
        .run(&format!("snapshot create files later {KIT}"))
        .ok();
    for (options, missing) in [
        (state, "the mirror"),
        ("--repair --from ~/older", "qsfs extract"),
        (sources, "the last writer"),
    ] {
        cluster
            .run(&format!("fsck files {KIT} {accept} {options}"))
            .code_is(14)
            .fails_naming(&[missing, "--without-copies"]);
    }
    // A mirror that was left out went unnoticed as soon as another source was given.
    cluster.run("mirror files ~/newer").code_is(14);
    cluster
        .run(&format!(
            "fsck files {KIT} {accept} {state} --repair --from ~/newer"
        ))
        .code_is(14)
        .fails_naming(&["each of the mirrors", "usb"]);
    cluster.run("mirror files ~/newer --forget").ok();
    assert_eq!(
        check(&mut cluster, &format!("{accept} {sources} {state}"), 0)["accepted_files"],
        json!(lost)
    );
    cluster.shell("rm -r client");
    cluster.mount();
    assert_eq!(failing(&cluster, "mnt/.snapshots/kept"), lost);
    // These files have the right size and time, so the extraction took them for good copies.
    let extract = format!("extract {KIT} --from ~/found-later --to ~/mnt d");
    cluster.run(&extract).fails_naming(&["lists"]);
    for name in &lost {
        fs::remove_file(cluster.path("mnt").join(name)).unwrap();
    }
    cluster.run(&extract).ok();
    assert_eq!(failing(&cluster, "mnt"), [""; 0]);
    check(&mut cluster, "--state 1 --repair --from ~/found-later", 0);
}

/// The disk of a mirror failed all reads for a moment, and bytes that it had were marked as lost for good.
#[test]
fn nothing_is_given_up_while_a_mirror_delivers_nothing_of_the_datafile() {
    let Some((mut cluster, record, stripe)) = with_bad_sector() else {
        return;
    };
    cluster.run("mirror files ~/usb").ok();
    let backends = Backends::of(&cluster);
    let keys = (0..3).flat_map(|shard| stripe.shard_keys(shard));
    keys.for_each(|key| backends.delete(&record, key));
    let file = cluster.shell(&format!("find usb -size {}c", record.object_bytes + 32));
    let file = file.trim();
    // The file is put on a disk that then shrinks, so that each read of it fails.
    cluster.shell(&format!(
        "mkdir one; cp {file} one/file; mkfs.ext4 -q -d one one.img 32M; mount -o loop,ro one.img one
         mount --bind one/file {file}; truncate -s 4096 one.img; losetup -c $(findmnt -no SOURCE one)"
    ));
    let accept = "--repair --from ~/usb --accept-loss --apply";
    cluster
        .run(&format!("fsck files {KIT} --read-data {accept}"))
        .fails_naming(&["no byte of", "nothing is given up"]);
    cluster.shell(&format!("umount {file} one"));
    check(&mut cluster, accept, 0);
    assert_eq!(failing(&cluster, "mnt/.snapshots/kept"), [""; 0]);
}

/// The same with an old disk, whose pieces were not even listed.
#[test]
fn nothing_is_given_up_that_an_old_disk_fails_to_read_for_a_moment() {
    let Some((mut cluster, record, stripe)) = with_bad_sector() else {
        return;
    };
    let index = usize::try_from(record.shards[2].backend.0 - 1).unwrap();
    let disk = format!("{}/{}", cluster.agents[index / 2], ["a", "b"][index % 2]);
    cluster.shell(&format!(
        "cp -r {disk} old; mkdir one; cp $(ls -S old/pieces/*.zdb | head -n 1) one/file
         mkfs.ext4 -q -d one one.img 128M; cp one.img whole.img; mount -o loop,ro one.img one
         mount --bind one/file $(ls -S old/pieces/*.zdb | head -n 1)
         truncate -s 4096 one.img; losetup -c $(findmnt -no SOURCE one)"
    ));
    let backends = Backends::of(&cluster);
    stripe
        .shard_keys(2)
        .for_each(|key| backends.delete(&record, key));
    let accept = "--read-data --repair --from ~/old --accept-loss --apply";
    cluster
        .run(&format!("fsck files {KIT} {accept}"))
        .code_is(14)
        .fails_naming(&["have failed, so it may have more"]);
    cluster.shell("cat whole.img > one.img; losetup -c $(findmnt -no SOURCE one)");
    assert_eq!(check(&mut cluster, accept, 0)["accepted_files"], json!([]));
    cluster.shell("umount $(ls -S old/pieces/*.zdb | head -n 1) one");
    assert_eq!(failing(&cluster, "mnt"), [""; 0]);
}

/// The copier had saved a part of the datafile, so its loss was accepted although an earlier state had the files. No
/// repair could use that state.
#[test]
fn files_that_a_mirror_has_from_before_a_compaction_are_not_given_up() {
    let Some(mut cluster) = patient_three_locations() else {
        return;
    };
    cluster.run("volume set files --policy 2+1 --apply").ok();
    cluster.run("umount ~/mnt").ok();
    cluster.kill("client");
    cluster.mount();
    cluster.shell("mkdir expected/d; for n in $(seq 10 69); do head -c 400000 /dev/urandom > expected/d/$n; done");
    cluster.shell("cp -r expected/d mnt/");
    cluster.run("sync ~/mnt").ok();
    cluster.run("mirror files ~/usb").ok();
    let backends = Backends::of(&cluster);
    let mirrored = backends.newest_data().0.datafile;
    cluster.shell("rm expected/d/?[1-9] mnt/d/?[1-9]");
    wait_for("the compaction", || {
        cluster.run("sync ~/mnt").ok();
        holds(
            backends.largest_data().0.datafile > mirrored,
            "not compacted",
        )
    });
    cluster.run("cache evict --all ~/mnt").ok();
    let (_, stripe) = backends.largest_data();
    for (shard, row) in [(0, 0), (2, 0), (0, 1), (2, 1)] {
        zero_sector(&cluster, |key| key == stripe.piece_key(shard, row));
    }
    check(&mut cluster, "--read-data --repair", 14);
    wait_for("a state with a gap", || {
        let copied = cluster.run("mirror files ~/usb");
        holds(copied.stdout.contains("an incomplete copy"), copied.stderr)
    });
    let extracted = cluster
        .run(&format!("extract {KIT} --from ~/usb --to ~/out d"))
        .ok();
    assert_has(
        &extracted.stdout,
        &["from the last complete state", "`--state 1`"],
    );
    cluster.shell("diff -r expected/d out/d");

    // A file whose inode has changed may have other bytes in the mirror, even with its former size and mtime.
    let lost = check(&mut cluster, "", 14)["unreadable_files"].take();
    assert!(lost.as_array().unwrap().len() > 1, "{lost}");
    let changed = lost[0].as_str().unwrap();
    cluster.shell(&format!("chmod 600 mnt/{changed}"));
    cluster.run("sync ~/mnt --allow-degraded");
    let sources = "--repair --from ~/usb";
    let left = check(&mut cluster, sources, 14);
    assert_eq!(left["unreadable_files"], json!([changed]));
    cluster
        .run(&format!("fsck files {KIT} {sources} --accept-loss --apply"))
        .code_is(14)
        .fails_naming(&["qsfs extract --state 1", "--without-copies"]);
    cluster.shell(&format!("rm mnt/{changed}; cp out/{changed} mnt/d/"));
    cluster.run("sync ~/mnt --allow-degraded");
    cluster.destroy("client");
    cluster.mount();
    cluster.shell("diff -r expected/d mnt/d");
}

/// The mirror got nothing of a datafile of which the cluster could still read half.
#[test]
fn a_mirror_saves_the_only_shard_that_is_left() {
    let Some((mut cluster, record, _)) = with_bad_sector() else {
        return;
    };
    cluster.run("umount ~/mnt").ok();
    wait_for("the extra parity of all journals", || {
        holds(
            cluster.status()["volumes"][0]["to_reencode"] == 0,
            "re-encoding",
        )
    });
    cluster.run("--local-admin=~/m0 heal pause").ok();
    for shard in &record.shards[1..] {
        lose_disk(&mut cluster, shard.backend.0, "drain");
    }
    wait_for("a state with a gap", || {
        let copied = cluster.run("mirror files ~/usb");
        holds(copied.stdout.contains("an incomplete copy"), copied.stderr)
    });
    let lost = failing_in_mirror(&mut cluster, "half").len();
    assert!((20..=24).contains(&lost), "{lost}");

    // A disk that failed while it was copied left zeros in the mirror for good.
    let path = cluster.path(cluster.shell("find usb -name 'partial-*' -size +5M").trim());
    let mut object = fs::read(&path).unwrap();
    object.truncate(object.len() - blake3::OUT_LEN);
    object[50_000..300_000].fill(0);
    fs::write(
        &path,
        [&object[..], blake3::hash(&object).as_bytes()].concat(),
    )
    .unwrap();
    assert!(failing_in_mirror(&mut cluster, "less").len() > lost);
    cluster.run("mirror files ~/usb --check=all");
    assert_eq!(failing_in_mirror(&mut cluster, "again").len(), lost);
}

/// After a recovery that had found nothing of a datafile, the status was ok, the mirror deleted the last copy, and no
/// command could use that copy or end the loss.
#[test]
fn datafiles_that_a_recovery_has_not_found_are_reported_and_taken_from_the_mirror() {
    let Some(mut cluster) = patient_three_locations() else {
        return;
    };
    let line = recover_line(&cluster);
    let backends = Backends::of(&cluster);
    cluster.shell("mkdir expected/d mnt/d");
    let push = |cluster: &mut ThreeLocations, numbers: &str| {
        cluster.shell(&format!(
            "for n in $(seq {numbers}); do head -c 30000 /dev/urandom | tee expected/d/$n > mnt/d/$n; done"
        ));
        cluster.run("sync ~/mnt").ok();
        backends.newest_data()
    };
    let mirrored = push(&mut cluster, "10 48");
    cluster.run("mirror files ~/usb").ok();
    let gone = push(&mut cluster, "49 49");
    cluster.run("snapshot create ~/mnt kept").ok();
    (0..4).for_each(|_| cluster.change_files());
    lose_metads_and_client(&mut cluster);
    for (record, stripe) in [mirrored, gone] {
        let keys = (0..6).flat_map(|shard| stripe.shard_keys(shard));
        keys.for_each(|key| backends.delete(&record, key));
    }
    cluster.run(&format!("{line} --apply --accept-loss")).ok();
    cluster.serve_first_metad();
    wait_for_damage(&mut cluster);
    assert_eq!(cluster.status()["volumes"][0]["unrecorded"], 2);
    let prune = |cluster: &mut ThreeLocations| {
        let output = cluster.run("mirror files ~/usb --keep 1s --check");
        output.stdout + &output.stderr
    };
    wait_for("the first state to be kept beyond its time", || {
        let printed = prune(&mut cluster);
        holds(printed.contains("keeps 1 state beyond --keep"), printed)
    });

    cluster.mount();
    let plan = check(&mut cluster, "", 14);
    assert_eq!(plan["unreadable_files"].as_array().unwrap().len(), 40);
    let accept = "--accept-loss --apply";
    let sources = "--repair --from ~/usb";
    for (options, missing) in [("", "the mirror"), (sources, "the sources lack")] {
        cluster
            .run(&format!("fsck files {KIT} {accept} {options}"))
            .code_is(14)
            .fails_naming(&[missing, "--without-copies"]);
    }
    let options = format!("{accept} {sources} --without-copies");
    let report = check(&mut cluster, &options, 0);
    assert_eq!(report["accepted_files"], json!(["d/49"]));
    cluster.wait_status("the end of the finding", |status| {
        status["volumes"][0]["unrecorded"] == 0
    });
    wait_for("the pruning", || {
        let printed = prune(&mut cluster);
        holds(printed.contains("holds 1 state in"), printed)
    });
    assert_eq!(failing_in_mirror(&mut cluster, "copied"), ["d/49"]);
    cluster.destroy("client");
    cluster.mount();
    for dir in ["mnt", "mnt/.snapshots/kept"] {
        assert_eq!(failing(&cluster, dir), ["d/49"]);
    }
    cluster.run("sync ~/mnt").ok();
}

fn failing_in_mirror(cluster: &mut ThreeLocations, to: &str) -> Vec<String> {
    cluster.run(&format!("extract {KIT} --from ~/usb --to ~/{to} d"));
    failing(cluster, to)
}
