//! Ordinary ransomware on a client, and then the page "After an attack" of the manual, line by line.

use super::states;
use crate::filled_cluster::{FilledCluster, assert_has};
use qsfs_jepsen_tests::s3::{GatewayProcess, S3Credentials};
use qsfs_jepsen_tests::tree::compare;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{Binary, wait_for};

const PAGE: &str = include_str!("../../../../docs/guide/after-an-attack.md");

/// The time that the page uses as its example.
const EXAMPLE_STATE: &str = "2026-12-20T14:00:00Z";

/// The commands in the page's blocks of shell code, without their comments.
fn commands() -> Vec<&'static str> {
    let blocks = PAGE.split("```sh\n").skip(1);
    let lines = blocks.flat_map(|block| block.split("```").next().unwrap().lines());
    let commands = lines.map(|line| line.split('#').next().unwrap().trim());
    commands.filter(|command| !command.is_empty()).collect()
}

#[test]
fn the_manual_brings_a_volume_back_after_ransomware() {
    attack_and_recover("");
}

#[test]
fn the_manual_brings_a_shared_volume_back_after_ransomware() {
    attack_and_recover(" --shared");
}

/// The ransomware encrypts all files, removes the snapshots, and keeps the new key of the volume to itself. It has
/// also found a copy of the admin's file.
fn attack(test: &FilledCluster, laptop: &Binary) {
    test.shell(
        "cd m/infected/good && for f in *.jpg; do openssl enc -aes-256-ctr -pbkdf2 -k x -in $f -out $f.locked; rm $f; \
         done && echo pay > README",
    );
    test.run_as(laptop, "snapshot rm ~/m/infected safe").ok();
    test.run_as(
        laptop,
        "key rotate ~/m/infected --new-kit ~/laptop/stolen.kit --apply",
    )
    .ok();
    test.run_as(laptop, "key reencrypt ~/m/infected").ok();
    test.output("volume set photos --retain off");
    test.output("token create --role client");
    test.run("token create --role metad")
        .fails_naming(&["--local-admin"]);
}

/// `sharing` is added to the commands that mount the present.
fn attack_and_recover(sharing: &str) {
    let Some(test) = FilledCluster::start() else {
        return;
    };
    test.shell("mkdir -p m/photos m/check m/infected");
    test.output("volume create photos --policy 2+2 --retain 10m --kit ~/photos.kit");
    let laptop = test.machine("laptop");
    let token = test.output("token create --role client --volume photos");
    test.run_as(
        &laptop,
        &format!("client join {} --name laptop", token.trim()),
    )
    .ok();
    test.run_as(
        &laptop,
        &format!("mount photos ~/m/infected --kit ~/photos.kit{sharing}"),
    )
    .ok();
    test.shell(
        "mkdir good && for i in $(seq 20); do head -c 200000 /dev/urandom > good/$i.jpg; done && cp -a good m/infected",
    );
    test.run_as(&laptop, "snapshot create ~/m/infected safe")
        .ok();
    test.run_as(&laptop, "sync ~/m/infected").ok();
    // The damage must begin in a later second than the last good state, because states are named by seconds.
    wait_for("a state with the photos", || {
        let newest = states(&test, "photos").pop().unwrap_or_default();
        let age_ms =
            qsfs_proto::clock::now_ms().saturating_sub(newest["time_ms"].as_u64().unwrap_or(0));
        holds(
            newest["bytes"].as_u64() > Some(4_000_000) && age_ms > 2_000,
            newest,
        )
    });

    attack(&test, &laptop);

    let subject = test.cluster.wait_finding("UNUSUAL_CHANGE").remove(0);
    let time = subject.strip_prefix("photos@").unwrap();
    let base = test.cluster.base().to_str().unwrap();
    let mut shown = String::new();
    for command in commands() {
        let token = test.json("--local-admin token list")["tokens"]
            .as_array()
            .unwrap()
            .iter()
            .find(|token| token["used"] == false && token["role"] == "client")
            .map(|token| token["prefix"].as_str().unwrap().to_owned());
        let line = command
            .strip_prefix("qsfs ")
            .unwrap_or_else(|| panic!("the test cannot run {command:?}"))
            .replace(EXAMPLE_STATE, time)
            .replace("30d", "10m")
            .replace("3fa9c1d2", &token.unwrap_or_default())
            .replace("/var/lib/qsfs/metad", "~/dev/metad-1/data")
            .replace(
                "mount photos /mnt/photos",
                &format!("mount photos /mnt/photos{sharing}"),
            )
            .replace("/mnt/", "~/m/")
            .replace(" photos.kit", " ~/photos.kit")
            .replace(" photos-new.kit", " ~/photos-new.kit");
        if line.starts_with("umount ~/m/check") {
            compare(
                &test.cluster.base().join("good"),
                &test.cluster.base().join("m/check/good"),
            )
            .unwrap();
        }
        shown.push_str(&test.output(&line));
    }
    assert_has(
        &shown,
        &["laptop", "asked for no retention", "rotation", &subject],
    );

    compare(
        format!("{base}/good").as_ref(),
        format!("{base}/m/photos/good").as_ref(),
    )
    .unwrap();
    test.shell("cmp good/1.jpg m/photos/.snapshots/safe/good/1.jpg && echo works > m/photos/new");
    test.output("sync ~/m/photos");
    assert_ne!(test.run_as(&laptop, "status").code, 0);
    let findings = test.cluster.status().unwrap().findings;
    let names: Vec<_> = findings
        .iter()
        .map(|finding| finding.name.as_str())
        .collect();
    assert!(
        !names.contains(&"UNUSUAL_CHANGE") && !names.contains(&"PROTECTION_ENDING"),
        "{findings:?}"
    );
    test.output("umount ~/m/photos");
    if !sharing.is_empty() {
        share_with_later_kit(&test, time);
    }
}

/// Rolls the volume back across the owner's rotation too. Mounts and gateways then work with the newest kit.
fn share_with_later_kit(test: &FilledCluster, time: &str) {
    test.output(&format!(
        "--local-admin volume rollback photos {time} --apply"
    ));
    for name in ["one", "two"] {
        test.shell(&format!("mkdir m/{name}"));
        test.output(&format!(
            "mount photos ~/m/{name} --shared --state-dir ~/{name} --kit ~/photos-new.kit"
        ));
    }
    test.shell("cp good/1.jpg m/two/copy && cmp m/one/copy m/one/good/1.jpg");
    let mut serve = test.cluster.binary().command();
    serve.args(test.cluster.words("s3 serve photos --kit ~/photos-new.kit"));
    let gateway = GatewayProcess::spawn(serve, &test.cluster.scratch("gateway"));
    let create = "s3 key create photos --state-dir ~/gateway/state --all-buckets --json";
    let key = S3Credentials::from_output(test.run(create));
    gateway.client(&key).put("good/object", b"stored").ok();
    test.shell("grep -q stored m/two/good/object");
}
