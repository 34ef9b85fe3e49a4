//! A mirror in a bucket of the gateway of another cluster: what it costs, and what it survives.

use super::proxy::{FaultyProxy, ProxyMode, ProxyTraffic};
use super::{Background, KIT, SMALL, assert_extracts, json_of, mirror, state_numbers, wait_report};
use crate::harness::patient_cluster;
use qsfs_jepsen_tests::DevCluster;
use qsfs_jepsen_tests::binary::{COMMAND_DEADLINE, run_within};
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::process::resident_bytes;
use qsfs_jepsen_tests::s3::{GatewayProcess, S3Client, S3Credentials};
use qsfs_jepsen_tests::tree::files_below;
use qsfs_jepsen_tests::wait::{holds, wait_for};
use std::fs;

const ACCESS: &str = "--credentials ~/bucket.ini";

/// Serves a second volume of the cluster, with the bucket `copies`.
pub(super) fn start_gateway(cluster: &DevCluster) -> (GatewayProcess, S3Credentials) {
    cluster
        .run("volume create store --policy 2+1 --kit ~/store.kit")
        .ok();
    let mut command = cluster.binary().command();
    command.args(cluster.words("s3 serve store --kit ~/store.kit --durability local"));
    let gateway = GatewayProcess::spawn(command, &cluster.scratch("dev/gateway"));
    let create = format!(
        "s3 key create store --state-dir {} --all-buckets --json",
        gateway.state.display()
    );
    let key = S3Credentials::from_output(cluster.run(&create));
    gateway.client(&key).put("copies", b"").ok();
    (gateway, key)
}

pub(super) fn credentials_text(server: &str, key: &S3Credentials) -> String {
    format!(
        "[default]\r\naws_access_key_id = {}\r\naws_secret_access_key = {}\r\nendpoint_url = http://{server}\r\n",
        key.id, key.secret
    )
}

/// Copies, checks, prunes and extracts through a proxy that disturbs every third request. The server must have the
/// bucket `copies`, and the volume must have files.
pub(super) fn survives_faults(cluster: &DevCluster, server: &str, key: &S3Credentials) {
    let proxy = FaultyProxy::start(server);
    proxy.set_mode(ProxyMode::Faulty);
    let write_access = |server: &str| {
        fs::write(
            cluster.base().join("faulty.ini"),
            credentials_text(server, key),
        )
        .unwrap()
    };
    write_access(&proxy.address.to_string());
    let target = "s3://copies/faulty+ü --credentials ~/faulty.ini";
    for _ in 0..2 {
        shell(cluster.base(), "head -c 2M /dev/urandom > mnt/changing");
        cluster.sync();
        let copied = mirror(cluster, &format!("{target} --check=all"));
        assert_eq!(
            (&copied["lost_objects"], &copied["repaired_objects"]),
            (&0.into(), &0.into())
        );
    }
    let from = format!("{KIT} --from {target}");
    wait_for("the first state to expire", || {
        let pruned = mirror(cluster, &format!("{target} --keep 0 --accept-shrink"));
        holds(pruned["states"] == 1, pruned)
    });
    assert_extracts(cluster, &from, "mnt");
    // Without the proxy, connections are used again.
    write_access(server);
    assert_eq!(
        mirror(cluster, &format!("{target} --check=all"))["copied_objects"],
        0
    );
    assert_extracts(cluster, &from, "mnt");
}

fn show(what: &str, traffic: &ProxyTraffic) {
    let requests = traffic.requests.len();
    eprintln!(
        "{what}: {requests} requests, {} bytes up, {} down",
        traffic.uploaded_bytes, traffic.downloaded_bytes
    );
}

fn refuses_wrong_access(cluster: &DevCluster, proxy: &FaultyProxy, key: &S3Credentials) {
    let mut command = cluster.binary().command();
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("AWS_")) {
        command.env_remove(name);
    }
    command
        .args(["mirror", "dev", "s3://copies/x"])
        .env("AWS_ENDPOINT_URL", format!("http://{}", proxy.address));
    run_within(&mut command, COMMAND_DEADLINE)
        .code_is(2)
        .fails_naming(&["no credentials", "AWS_ACCESS_KEY_ID"]);
    assert_eq!(proxy.take_traffic().requests, [""; 0]);
    command
        .env("AWS_ACCESS_KEY_ID", &key.id)
        .env("AWS_SECRET_ACCESS_KEY", "mistyped");
    run_within(&mut command, COMMAND_DEADLINE).fails_naming(&["403", "check the key"]);
    cluster
        .run(&format!("mirror dev s3://missing {ACCESS}"))
        .fails_naming(&["create the bucket"]);
    assert_eq!(cluster.volume().unwrap().mirrors, []);
    proxy.take_traffic();
}

/// A disk that was filled at home is uploaded with any S3 client.
fn a_disk_seeds_a_bucket(cluster: &DevCluster, client: &S3Client) {
    mirror(cluster, "~/usb");
    let usb = cluster.base().join("usb");
    for file in files_below(&usb).unwrap() {
        let file = usb.join(file);
        let key = file.strip_prefix(&usb).unwrap().display();
        client
            .put(&format!("copies/seeded/{key}"), &fs::read(&file).unwrap())
            .ok();
    }
    let copied = mirror(cluster, &format!("s3://copies/seeded {ACCESS}"));
    assert_eq!(
        (&copied["copied_objects"], &copied["state"]),
        (&0.into(), &1.into())
    );
}

fn a_copier_sends_only_changes(cluster: &DevCluster, proxy: &FaultyProxy, target: &str) {
    // The log tells when a copier has found the mirror current.
    let line = format!("--log-level qsfs_mirror=debug mirror dev {target} --follow --every 200ms");
    let copier = Background::qsfs(cluster, "copier", &line);
    let wait_rounds = |count: usize| {
        let rounds = || copier.log().matches("the mirror is current").count();
        let before = rounds();
        wait_for("idle rounds", || {
            holds(rounds() >= before + count, copier.log())
        });
    };
    wait_rounds(1);
    show("the start of a copier", &proxy.take_traffic());
    wait_rounds(24);
    assert_eq!(
        proxy.take_traffic().requests,
        [""; 0],
        "the hourly rounds of an idle day"
    );
    shell(cluster.base(), "echo small > mnt/note");
    cluster.sync();
    wait_report(cluster, "a second state", |report, head| {
        report.head == head
    });
    wait_rounds(1);
    let change = proxy.take_traffic();
    show("a small change", &change);
    assert!(
        change.requests.len() <= 16 && change.uploaded_bytes < 8_000,
        "{change:?}"
    );
}

#[test]
fn a_bucket_costs_what_has_changed_and_survives_a_faulty_network() {
    let Some(cluster) = patient_cluster(&format!("{SMALL} --datafile-size 1MiB")) else {
        return;
    };
    let run = |line: &str| shell(cluster.base(), line);
    cluster.stop_snapshot_schedule();
    let Some(provider) = patient_cluster(SMALL) else {
        return;
    };
    let (gateway, key) = start_gateway(&provider);
    let server = gateway.url.trim_start_matches("http://");
    let proxy = FaultyProxy::start(server);
    fs::write(
        cluster.base().join("bucket.ini"),
        credentials_text(&proxy.address.to_string(), &key),
    )
    .unwrap();
    run("for n in $(seq 20); do head -c 1M /dev/urandom > mnt/$n; done");
    cluster.sync();
    refuses_wrong_access(&cluster, &proxy, &key);
    // A bucket would be lost together with the cluster of its gateway, by whatever address it is reached.
    let base = cluster.base().display();
    provider
        .run(&format!(
            "mirror dev s3://copies/own --credentials {base}/bucket.ini"
        ))
        .code_is(2)
        .fails_naming(&["no copy outside the cluster"]);
    assert_eq!(proxy.take_traffic().count("PUT", ""), 0);

    let target = format!("s3://copies/a/b {ACCESS}");
    let datafiles = mirror(&cluster, &target)["copied_objects"]
        .as_u64()
        .unwrap();
    let first = proxy.take_traffic();
    show(
        &format!("a first copy of 20 MiB in {datafiles} datafiles"),
        &first,
    );
    let spares = first.count("PUT", "/meta-");
    assert_eq!((first.count("PUT", "/objects/") - spares) as u64, datafiles);
    // The spare of each journal, of each list and of the state is one upload, and the check reads both copies.
    let for_spares = 3 * (spares + first.count("PUT", "/lists/spare-") + 1) as u64;
    assert!(
        first.requests.len() as u64 <= datafiles + for_spares + 40
            && first.uploaded_bytes < 21 << 20,
        "{first:?}"
    );

    a_copier_sends_only_changes(&cluster, &proxy, &target);

    let from = format!("{KIT} --from {target}");
    cluster.run(&format!("extract {from} --to ~/one 7")).ok();
    let one = proxy.take_traffic();
    show("one file of 1 MiB", &one);
    assert!(one.downloaded_bytes < 1_250_000, "{one:?}");
    // An owner may remember only the bucket.
    let listed = cluster
        .run(&format!("extract {KIT} --from s3://copies {ACCESS} --list"))
        .ok();
    assert!(format!("{}{}", listed.stdout, listed.stderr).contains("s3://copies/a/b"));
    // A bucket that fails is not taken for lost data.
    proxy.set_mode(ProxyMode::DeniesData);
    cluster
        .run(&format!("extract {from} --to ~/one"))
        .fails_naming(&["403", "the same command continues"]);

    // An archived object ended each extraction, and the check that had met it left no trace.
    proxy.set_mode(ProxyMode::ArchivesData);
    cluster
        .run(&format!("extract {from} --to ~/archived"))
        .code_is(14);
    proxy.take_traffic();
    mirror(&cluster, &format!("{target} --check=all"));
    assert!(proxy.take_traffic().count("PUT", "/data-") > 0);

    // Some servers refuse a damaged object instead of returning it.
    proxy.set_mode(ProxyMode::DeniesOriginalNames);
    assert_extracts(&cluster, &from, "mnt");

    proxy.set_mode(ProxyMode::DeniesDeletes);
    run("echo more > mnt/note; mkdir view");
    cluster.sync();
    assert_eq!(
        mirror(&cluster, &format!("{target} --keep 0"))["may_not_delete"],
        true
    );
    assert!(state_numbers(&cluster, &from).len() >= 3);
    cluster.run(&format!("extract {from} --to ~/one")).ok();
    cluster.run(&format!("mount dev ~/view {from}")).ok();
    // The extraction continues the state in which it was refused.
    run("diff -r -x note mnt one; grep small one/note; diff -r mnt view");
    cluster.run("umount ~/view").ok();

    // The volume of the gateway is a second volume in the same directory.
    a_disk_seeds_a_bucket(&cluster, &gateway.client(&key));
    let other = provider
        .run(&format!("mirror store {base}/usb --keep 0 --json"))
        .ok();
    assert_eq!(json_of(&other, "mirror")["freed_bytes"], 0);
    assert_extracts(&cluster, &format!("{KIT} --from ~/usb"), "mnt");
    survives_faults(&cluster, server, &key);
}

/// Copies a volume with large datafiles, and watches the memory of the copier.
pub(super) fn copies_large_datafiles(cluster: &DevCluster, server: &str, key: &S3Credentials) {
    fs::write(
        cluster.base().join("large.ini"),
        credentials_text(server, key),
    )
    .unwrap();
    let target = "s3://copies/large --credentials ~/large.ini";
    let copier = Background::qsfs(cluster, "large", &format!("mirror dev {target} --follow"));
    wait_for("a state", || {
        holds(copier.log().contains("has a new state"), copier.log())
    });
    let (_, peak_bytes) = resident_bytes(copier.0.id().cast_signed()).unwrap();
    eprintln!("the copier took {} MiB", peak_bytes >> 20);
    // Half a million records add 23 MiB. With more, the copier holds only one large datafile.
    assert!(peak_bytes < (256 - 23) << 20);
    assert_extracts(cluster, &format!("{KIT} --from {target}"), "mnt");
}
