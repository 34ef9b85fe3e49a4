//! All metadata nodes are lost: `recover --from-backends` and `metad restore --from-backends`.

mod directories;
mod history;

use crate::filled_cluster::assert_has;
use crate::harness::{patient_three_locations, three_locations};
use nix::sys::signal::Signal;
use qsfs_jepsen_tests::losses::{Backends, Loss, ThreeLocations};
use qsfs_jepsen_tests::wait::{holds, wait_for};
use qsfs_zstor::piece::encode_piece;

pub(crate) fn lose_metads_and_client(cluster: &mut ThreeLocations) {
    cluster.cause(&Loss {
        metads: vec![0, 1, 2],
        client: true,
        ..Loss::default()
    });
}

pub(crate) fn recover_line(cluster: &ThreeLocations) -> String {
    format!(
        "recover --from-backends ~/{}/a --kit ~/files.kit {}",
        cluster.agents[0],
        cluster.metad_options(0)
    )
}

#[test]
fn a_recovery_resumes_and_says_what_it_does_not_use() {
    let Some(mut cluster) = three_locations() else {
        return;
    };
    let line = recover_line(&cluster);
    let backends = Backends::of(&cluster);
    cluster.change_files();
    // One piece is destroyed, and another exists twice with different contents.
    let (record, stripe) = backends.newest_data();
    backends.set(
        record.shards[0].backend,
        stripe.piece_key(0, 0),
        vec![7; 500],
    );
    let other = encode_piece(
        &stripe,
        1,
        0,
        &vec![7; stripe.layout().shard_bytes().try_into().unwrap()],
    );
    backends.set(
        record.shards[2].backend,
        stripe.piece_key(1, 0),
        other.to_vec(),
    );
    cluster.run("snapshot create ~/mnt kept").ok();
    cluster.shell("cp -r expected kept");
    cluster.change_files();
    cluster.run(&line).fails_naming(&["still answer"]);
    lose_metads_and_client(&mut cluster);

    // While an agent hangs, the recovery cannot end before it is killed.
    cluster.signal(&cluster.agents[2], Signal::SIGSTOP);
    cluster.spawn("recovery", &format!("{line} --apply"));
    wait_for("saved progress", || {
        holds(
            !cluster
                .shell("find *.recovery-* -name 'backend-*' -size +500c || true")
                .is_empty(),
            "none",
        )
    });
    cluster.kill("recovery");
    cluster.signal(&cluster.agents[2], Signal::SIGCONT);

    assert_has(
        &cluster.run(&line).ok().stdout,
        &[
            "continuing with",
            "1 damaged pieces",
            "contradicts the others",
            "nothing was changed",
        ],
    );
    cluster.run(&format!("{line} --apply")).ok();
    cluster.serve_first_metad();
    cluster.mount();
    cluster.check_files();
    cluster.shell("diff -r kept mnt/.snapshots/kept && ! ls -d *.recovery-*");
    cluster.run("fsck files --read-data --repair").ok();
}

#[test]
fn a_loss_beyond_the_policy_must_be_accepted_and_its_files_are_named() {
    let Some(mut cluster) = three_locations() else {
        return;
    };
    let line = recover_line(&cluster);
    let backends = Backends::of(&cluster);
    cluster.shell("head -c 100000 /dev/urandom > mnt/gone");
    cluster.run("sync ~/mnt").ok();
    let (record, stripe) = backends.newest_data();
    (0..4).for_each(|_| cluster.change_files());
    lose_metads_and_client(&mut cluster);
    (0..3).for_each(|shard| backends.delete(&record, stripe.piece_key(shard, 0)));
    assert_has(
        &cluster.run(&format!("{line} --apply")).code_is(3).stdout,
        &["MISSING", "too few shards"],
    );
    cluster.run(&format!("{line} --apply --accept-loss")).ok();
    cluster.serve_first_metad();
    cluster.mount();
    assert_eq!(crate::fsck::unreadable(&mut cluster), ["gone"]);
    cluster.shell("rm mnt/gone");
    cluster.change_files();
    cluster.check_files();
    cluster.run("fsck files").ok();
}

/// Every hour with a change, the leader stored all records again, and a recovery read the header of every piece.
#[test]
fn backups_store_what_has_changed_and_spare_a_recovery_the_seeks() {
    let Some(mut cluster) = patient_three_locations() else {
        return;
    };
    let mut settings = 0..;
    let mut store_backup = |cluster: &mut ThreeLocations| {
        cluster.change_files();
        // A change of the setup brings the next backup forward.
        let minutes = 10 + settings.next().unwrap();
        cluster
            .run(&format!("volume set files --push-interval {minutes}m"))
            .ok();
        let changed_ms = qsfs_proto::clock::now_ms();
        cluster.wait_status("a backup", |status| {
            status["last_stored_backup_ms"].as_u64() > Some(changed_ms)
        });
    };
    // The volume has at least 288 pieces in large shards, and many small datafiles.
    cluster.shell("head -c 96M /dev/urandom | tee expected/large > mnt/large");
    for number in 0..30 {
        cluster.shell(&format!(
            "echo {number} | tee expected/{number} > mnt/{number}"
        ));
        cluster.run("sync ~/mnt").ok();
    }
    store_backup(&mut cluster);
    store_backup(&mut cluster);
    let backups = cluster.label().backups;
    let bytes: Vec<_> = backups
        .iter()
        .map(|backup| backup.parts[0].plain_bytes)
        .collect();
    assert!(
        matches!(bytes[..], [.., full, last] if last < full / 3),
        "{bytes:?}"
    );

    cluster.shell("cp m0/ca-key.pem .");
    lose_metads_and_client(&mut cluster);
    let (agent, node) = (cluster.agent_address(1), cluster.metad_options(0));
    let before = crate::fsck::disk_reads(&cluster);
    let plan = cluster.run(&format!(
        "recover --from-backends {agent} --authority-key ~/ca-key.pem {node}"
    ));
    assert_has(&plan.ok().stdout, &["records of the last backup"]);
    let reads = crate::fsck::disk_reads(&cluster) - before;
    assert!(reads < 288 / 2, "{reads} reads");
    cluster
        .run(&format!(
            "metad restore --from-backends {agent} {node} --kit ~/files.kit --apply"
        ))
        .ok();
    cluster.serve_first_metad();
    cluster.mount();
    cluster.check_files();
}

#[test]
fn a_backup_reaches_the_backends_by_itself_and_survives_a_location() {
    let Some(mut cluster) = three_locations() else {
        return;
    };
    cluster.change_files();
    cluster
        .run("volume create guest --policy 4+2 --kit ~/guest.kit")
        .ok();
    cluster
        .run("volume set guest --kit-recovers-cluster no")
        .ok();
    let changed_ms = qsfs_proto::clock::now_ms();
    cluster.wait_status("a backup", |status| {
        status["last_stored_backup_ms"].as_u64() > Some(changed_ms)
    });
    assert_has(&cluster.run("status").ok().stdout, &["on the data disks"]);
    let token = cluster.run("token create --role client").ok().stdout;
    cluster
        .run(&format!("--cluster ~/guest.toml client join {token}"))
        .ok();
    cluster.shell("cp m0/ca-key.pem .");
    lose_metads_and_client(&mut cluster);
    cluster.cause(&Loss {
        agent: Some(0),
        ..Loss::default()
    });

    let line = format!(
        "metad restore --from-backends {} {}",
        cluster.agent_address(1),
        cluster.metad_options(0)
    );
    cluster
        .run(&format!("{line} --kit ~/guest.kit"))
        .code_is(12);
    cluster
        .run(&format!("--cluster ~/guest.toml {line} --kit ~/files.kit"))
        .fails_naming(&["admin"]);
    assert_has(
        &cluster
            .run(&format!("{line} --authority-key ~/ca-key.pem"))
            .ok()
            .stdout,
        &["2 volumes"],
    );
    cluster
        .run(&format!("{line} --kit ~/files.kit --apply"))
        .ok();
    cluster.serve_first_metad();
    cluster.mount();
    cluster.check_files();
}
