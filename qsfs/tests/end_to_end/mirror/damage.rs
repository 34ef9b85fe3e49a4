//! Damage to the names in a mirror, and a mirror of a damaged volume.

use super::{Background, KIT, SMALL, assert_extracts, json_of, mirror, state_numbers, wait_report};
use crate::filled_cluster::assert_has;
use crate::harness::patient_cluster;
use qsfs_jepsen_tests::DevCluster;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::tree::files_below;
use qsfs_jepsen_tests::wait::{holds, wait_for};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

fn flip(path: &Path, at: usize) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at as u64).unwrap();
    file.write_all_at(&[byte[0] ^ 1], at as u64).unwrap();
}

/// One changed bit in a checkpoint or a state made all files of a mirror unreadable, and the weekly check passed.
#[test]
fn each_journal_checkpoint_and_state_may_be_damaged_or_missing() {
    let Some(cluster) = patient_cluster(&format!("{SMALL} --tombstone-grace 1s")) else {
        return;
    };
    let run = |line: &str| shell(cluster.base(), line);
    let from = "--kit ~/new.kit --from ~/usb";
    cluster.stop_snapshot_schedule();
    run("seq 10000 > mnt/early; cp -r mnt first");
    mirror(&cluster, "~/usb");
    // This makes a checkpoint, and the cluster then deletes the journals of the first state.
    cluster
        .run("key rotate ~/mnt --new-kit ~/new.kit --apply")
        .ok();
    cluster.run("key reencrypt ~/mnt").ok();
    run("seq 20000 > mnt/late");
    mirror(&cluster, "~/usb");

    // A mirror without spares gets them, and that is no damage.
    let list = "find usb -name 'meta-*' -o -name 'spare-*' -o -path '*/states/0*' -o -path '*/lists/*' | sort";
    let names = run(list);
    assert_eq!(names.matches("/spare-").count() * 2, names.lines().count());
    run("find usb -name 'spare-*' -delete");
    assert_eq!(mirror(&cluster, "~/usb")["repaired_objects"], 0);
    assert_eq!(run(list), names);

    for name in names.lines() {
        let path = cluster.base().join(name);
        let good = fs::read(&path).unwrap();
        for flipped in [Some(20), Some(good.len().saturating_sub(40)), None] {
            eprintln!("{name}: {flipped:?}");
            match flipped {
                Some(at) => flip(&path, at),
                None => fs::remove_file(&path).unwrap(),
            }
            assert_extracts(&cluster, from, "mnt");
            assert_extracts(&cluster, &format!("{from} --state 1"), "first");
            assert_eq!(mirror(&cluster, "~/usb --check")["state"], 2);
            assert_eq!(fs::read(&path).unwrap(), good);
        }
    }

    // A pruning deletes the spares too. Release 0.9.0 leaves them, and they do not count as a damaged state.
    run("find usb -name 'spare-*' | tar cf spares.tar -T -");
    assert_eq!(mirror(&cluster, "~/usb --keep 0")["states"], 1);
    let pruned = run(list);
    assert_eq!(
        pruned.matches("/spare-").count() * 2,
        pruned.lines().count()
    );
    run("tar xf spares.tar");
    assert_eq!(mirror(&cluster, "~/usb --check")["states"], 1);
    assert_eq!(run(list), pruned);
}

/// Returns the place of a byte in the first chunk of every shard of the one large datafile.
fn first_chunks(cluster: &DevCluster) -> Vec<(PathBuf, usize)> {
    let mut places = Vec::new();
    for (_, dir) in cluster.backend_dirs() {
        for path in files_below(&dir.join("pieces")).unwrap() {
            for (at, header) in fs::read(&path).unwrap().windows(104).enumerate() {
                // The header goes on with the number 0 and the size 512 KiB.
                if header.starts_with(b"QSFSPIEC") && header.ends_with(&[0, 0, 0, 0, 0, 0, 8, 0]) {
                    places.push((path.clone(), at + 1_000));
                }
            }
        }
    }
    places
}

/// After one bad sector beyond the policy, the mirror got no further state. Later, a bad sector in the first piece
/// kept the whole datafile out of the mirror.
#[test]
fn a_lost_datafile_is_left_out_and_added_when_it_is_back() {
    let Some(cluster) =
        patient_cluster("--locations 3 --backends 1 --policy 1+2 --datafile-size 16MiB")
    else {
        return;
    };
    let run = |line: &str| shell(cluster.base(), line);
    let from = format!("{KIT} --from ~/usb");
    cluster.stop_snapshot_schedule();
    cluster.run("scrub pause").ok();
    cluster.run("heal pause").ok();
    run("seq 10000 > mnt/report; cp -r mnt first");
    mirror(&cluster, "~/usb");
    run("rm mnt/report; head -c 4000000 /dev/urandom | split -b 200000 - mnt/photo-");
    cluster.sync_in_full();
    run("cp -r mnt second");
    cluster.evict();
    // The writer would move the intact files out of the damaged datafile, which makes further states.
    cluster.run("umount ~/mnt").ok();
    let places = first_chunks(&cluster);
    assert_eq!(places.len(), 3);

    // The only good copy is on a disk that is away, which is no loss.
    let (away, here): (Vec<_>, Vec<_>) = places
        .iter()
        .partition(|(path, _)| path.to_str().unwrap().contains("loc1"));
    cluster.kill(&["loc1"]);
    here.iter().for_each(|(path, at)| flip(path, *at));
    cluster
        .run("mirror dev ~/usb")
        .code_is(14)
        .fails_naming(&["which backends are missing"]);
    assert_eq!(state_numbers(&cluster, &from), ["1"]);
    cluster.start_again(&["loc1"]);
    flip(&away[0].0, away[0].1);

    wait_for("a state with a gap", || {
        let copied = cluster.run("mirror dev ~/usb").code_is(14);
        holds(
            copied
                .stdout
                .contains("an incomplete copy of dev as state 2"),
            copied.stderr,
        )
    });
    let part = cluster
        .run(&format!("extract {from} --to ~/rest --json"))
        .code_is(14);
    assert_eq!(json_of(&part, "extraction")["incomplete_files"], 1);
    cluster.start_again(&["mount"]);
    run("seq 500 | tee second/later > mnt/later");
    cluster.run("umount ~/mnt").ok();
    wait_for("the second state to expire", || {
        let copied = json_of(
            &cluster.run("mirror dev ~/usb --keep 0 --json").code_is(14),
            "mirror",
        );
        assert_eq!(copied["left_out_datafiles"].as_array().unwrap().len(), 1);
        holds(
            copied["states"] == 2 && copied["states_before_gaps"] == 1,
            copied,
        )
    });
    assert_eq!(state_numbers(&cluster, &from), ["1", "3"]);
    let status = cluster.run("status").stdout;
    assert_has(
        &status,
        &["MIRROR_DAMAGED", "incomplete", "mirror of dev: state of"],
    );
    assert_extracts(&cluster, &format!("{from} --state 1"), "first");
    let part = cluster
        .run(&format!("extract {from} --to ~/part --json"))
        .code_is(14);
    let incomplete = json_of(&part, "extraction")["incomplete_files"]
        .as_u64()
        .unwrap();
    assert_eq!(incomplete, 1);
    let marks = || {
        let listed = cluster.run(&format!("extract {from} --list --json")).ok();
        let listing = json_of(&listed, "listing");
        [0, 1].map(|at| listing["states"][at]["is_incomplete"].as_bool().unwrap())
    };
    assert_eq!(marks(), [false, true]);
    assert_has(
        &cluster.run(&format!("extract {from} --list")).stdout,
        &["  incomplete\n"],
    );
    run("cmp second/later part/later");

    let copier = Background::qsfs(&cluster, "copier", "mirror dev ~/usb --follow --every 1s");
    wait_for("a warning", || {
        holds(copier.log().contains("is incomplete"), copier.log())
    });
    places.iter().for_each(|(path, at)| flip(path, *at));
    wait_report(&cluster, "a closed gap", |report, head| {
        report.head == head && report.lost_objects == 0 && report.problem.is_empty()
    });
    drop(copier);
    assert_eq!(marks(), [false, false]);
    assert_extracts(&cluster, &format!("{from} --state 3"), "second");
    assert_eq!(mirror(&cluster, "~/usb --keep 0")["states"], 1);
    assert_eq!(run("find usb -name 'partial-*'"), "");
}
