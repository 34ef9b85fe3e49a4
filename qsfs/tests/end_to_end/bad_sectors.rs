//! Bad sectors that no parity is left to make up for.

use crate::filled_cluster::assert_has;
use crate::harness::patient_three_locations;
use qsfs_jepsen_tests::losses::{Backends, Loss, ThreeLocations};
use qsfs_jepsen_tests::wait::{holds, wait_for};
use qsfs_zstor::piece::{PIECE_HEADER_BYTES, PieceHeader, PieceKey};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;

/// Zeroes 512 bytes in the middle of these pieces, or half of a smaller piece, in the files of their backends.
pub(crate) fn zero_sector(cluster: &ThreeLocations, is_hit: impl Fn(PieceKey) -> bool) {
    let mut hits = 0;
    for path in cluster.shell("ls a*/?/pieces/*.zdb").lines() {
        let path = cluster.path(path);
        let bytes = fs::read(&path).unwrap();
        for at in (0..bytes.len()).filter(|at| bytes[*at] == b'Q') {
            if let Ok(header) = PieceHeader::decode(&bytes[at..])
                && is_hit(header.key())
            {
                let half = header.payload_bytes() / 2;
                let offset = (at + PIECE_HEADER_BYTES + half) as u64;
                let file = File::options().write(true).open(&path).unwrap();
                file.write_all_at(&vec![0; half.min(512)], offset).unwrap();
                hits += 1;
            }
        }
    }
    assert!(hits > 0);
}

pub(crate) fn from_all_disks(cluster: &ThreeLocations) -> String {
    format!(
        "--kit ~/files.kit --from ~/{}",
        cluster.agents.join(" --from ~/")
    )
}

/// Returns the files of `expected/d` that cannot be read below `dir`. All others must have the right contents.
pub(crate) fn failing(cluster: &ThreeLocations, dir: &str) -> Vec<String> {
    let fails = |name: &String| {
        let expected = fs::read(cluster.path("expected").join(name)).unwrap();
        let found = fs::read(cluster.path(dir).join(name));
        found
            .map(|found| assert!(found == expected, "{name}"))
            .is_err()
    };
    (10..50)
        .map(|number| format!("d/{number}"))
        .filter(fails)
        .collect()
}

fn check(cluster: &mut ThreeLocations) -> Value {
    let output = cluster.run("fsck files --json").code_is(14);
    serde_json::from_str::<Value>(&output.stdout).unwrap()["fsck"].take()
}

/// A bad sector in the first piece cost the whole datafile, `fsck` called all files readable, and a recovery dropped
/// the datafile.
#[test]
fn a_bad_sector_costs_only_its_files_and_they_are_named() {
    let Some(mut cluster) = patient_three_locations() else {
        return;
    };
    cluster.run("snapshot create ~/mnt before").ok();
    cluster.shell("mkdir expected/d; for n in $(seq 10 49); do head -c 150000 /dev/urandom > expected/d/$n; done");
    cluster.shell("cp -r expected/d mnt/former");
    cluster.run("snapshot create ~/mnt kept").ok();
    cluster.shell("mv mnt/former mnt/d");
    cluster.run("sync ~/mnt").ok();
    cluster.run("cache evict --all ~/mnt").ok();
    let backends = Backends::of(&cluster);
    let (record, stripe) = backends.largest_data();
    zero_sector(&cluster, |key| key == stripe.piece_key(0, 0));
    for key in [4, 5]
        .into_iter()
        .flat_map(|shard| stripe.shard_keys(shard))
    {
        backends.delete(&record, key);
    }

    let lost = failing(&cluster, "mnt");
    assert!((1..=2).contains(&lost.len()), "{lost:?}");
    wait_for("the finding", || {
        let status = cluster.run("status").stdout;
        holds(
            status.contains("they are damaged") && status.contains("qsfs fsck files"),
            status,
        )
    });
    let report = check(&mut cluster);
    assert_eq!(report["unreadable_files"], json!(lost));
    assert_eq!(report["read_bytes"], record.plain_bytes);
    let in_snapshot =
        |path: &String| json!({ "path": path.replace("d/", "former/"), "snapshots": ["kept"] });
    let in_snapshots: Value = lost.iter().map(in_snapshot).collect();
    assert_eq!(report["unreadable_in_snapshots"], in_snapshots);

    let from = from_all_disks(&cluster);
    cluster
        .run(&format!("extract {from} --to ~/out"))
        .code_is(14);
    assert_eq!(failing(&cluster, "out"), lost);

    cluster.cause(&Loss {
        metads: vec![0, 1, 2],
        client: true,
        ..Loss::default()
    });
    let recover = crate::recover::recover_line(&cluster);
    cluster
        .run(&format!("{recover} --apply --accept-loss"))
        .ok();
    cluster.serve_first_metad();
    cluster.mount();
    assert_eq!(failing(&cluster, "mnt"), lost);

    cluster.shell(&format!("cd mnt && rm {}", lost.join(" ")));
    cluster.run("sync ~/mnt --allow-degraded").ok();
    let report = check(&mut cluster);
    assert_eq!(report["unreadable_files"], json!([]));
    assert_eq!(report["unreadable_in_snapshots"], in_snapshots);
}

/// An extraction ended at the first journal that it could not read, although the later files were intact.
#[test]
fn an_extraction_passes_a_lost_journal_and_marks_the_older_files() {
    let Some(mut cluster) = patient_three_locations() else {
        return;
    };
    let mut push = |line: &str| {
        cluster.shell(&format!("cd mnt && {line}"));
        cluster.run("sync ~/mnt").ok();
        Backends::of(&cluster).volume.head.datafile
    };
    let before = push("for f in still grown anew; do echo 1 > $f; done");
    let lost = push("mkdir unknown && echo 2 >> grown && echo 2 > gone");
    let last = push(
        "mkdir later && for f in later/file unknown/orphan anew; do echo 3 > $f; done && echo 3 >> grown",
    );
    cluster.kill("client");
    for agent in cluster.agents.clone() {
        cluster.kill(&agent);
    }
    cluster.shell("rm -rf a*/?/tails");
    zero_sector(&cluster, |key| key.datafile == lost);

    let from = from_all_disks(&cluster);
    let state = format!("journal-{before}");
    for _ in 0..2 {
        let output = cluster
            .run(&format!("extract {from} --to ~/out"))
            .code_is(14);
        assert_has(&output.stdout, &["lost+found", &state]);
        // The lost journal may have made files private.
        assert_eq!(cluster.shell("stat -c %a out").trim(), "700");
        let contents = cluster
            .shell("cd out && cat still grown anew later/file lost+found/*/orphan | tr -d '\\n'");
        assert_eq!(contents, "11333");
        cluster.shell("printf '1\\n\\000\\0003\\n' | cmp - out/lost+found/*.qsfs-incomplete");
        let list = cluster.shell("cat out/QSFS-INCOMPLETE.txt");
        assert_has(
            &list,
            &[
                "/still\tpossibly outdated",
                "/grown\toutdated",
                ".qsfs-incomplete\tincomplete",
            ],
        );
        assert!(
            !list.contains("/later") && !list.contains("/anew"),
            "{list}"
        );
    }
    cluster
        .run(&format!("extract {from} --to ~/exact --state {state}"))
        .ok();
    cluster.shell("cmp exact/still exact/anew && test ! -e exact/later");
    // After a recovery, the later journals can only be reached by their name.
    cluster
        .run(&format!(
            "extract {from} --to ~/named --state journal-{last}"
        ))
        .code_is(14);
    cluster.shell("cmp out/later/file named/later/file");
}
