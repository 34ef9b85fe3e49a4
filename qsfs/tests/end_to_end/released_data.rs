//! Data written by released versions can be read completely. `jepsen-tests/released/README.md` describes it.

use crate::emulation::ARM_PROGRAM;
use crate::harness::PROGRAM;
use aws_lc_rs::digest::{Context, SHA256};
use qsfs_jepsen_tests::binary::tool;
use qsfs_jepsen_tests::dev_cluster::skip_reason;
use qsfs_jepsen_tests::metad::sandbox;
use qsfs_jepsen_tests::s3::{GatewayProcess, S3Credentials};
use qsfs_jepsen_tests::{Daemons, DevCluster, DevOptions, wait_for};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The releases whose data is kept, oldest first.
pub(crate) const RELEASES: [&str; 6] = [
    "1bb4389", "11cf0ff", "d4203de5", "7dc4f32f", "d220db25", "6825deb2",
];
/// Compression window of the archives: 128 MiB.
const WINDOW_LOG: u32 = 27;
/// Directory in which the data was created; configuration files contain it.
const FORMER_DATA: &str = "/tmp/qsfs-released/data";

/// The program that reads the data. `tools/test-emulation` gives the one for arm64.
fn program() -> PathBuf {
    std::env::var_os(ARM_PROGRAM).map_or_else(|| PROGRAM.into(), PathBuf::from)
}

/// The path of a file such as `1bb4389/tree.sha256`.
pub(crate) fn released(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../jepsen-tests/released")
        .join(name)
}

/// Extracts the directory in an archive to `to`.
pub(crate) fn unpack(name: &str, to: &Path) {
    unpack_at_depth(name, 2, to);
}

/// Like [`unpack`], for a directory whose path in the archive has `depth` components.
pub(crate) fn unpack_at_depth(name: &str, depth: u8, to: &Path) {
    fs::create_dir_all(to).unwrap();
    let mut tar = Command::new("tar")
        .args(["-x", &format!("--strip-components={depth}"), "-C"])
        .arg(to)
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    let mut archive = zstd::Decoder::new(File::open(released(name)).unwrap()).unwrap();
    archive.window_log_max(WINDOW_LOG).unwrap();
    io::copy(&mut archive, &mut tar.stdin.take().unwrap()).unwrap();
    assert!(tar.wait().unwrap().success());
}

fn hexadecimal(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

pub(crate) fn sha256(mut from: impl Read) -> String {
    let mut hash = Context::new(&SHA256);
    let mut buffer = vec![0; 1 << 20];
    loop {
        match from.read(&mut buffer).unwrap() {
            0 => return hexadecimal(hash.finish().as_ref()),
            length => hash.update(&buffer[..length]),
        }
    }
}

fn attributes(path: &Path) -> String {
    let mut names = vec![0; 64 << 10];
    let length = rustix::fs::llistxattr(path, &mut names[..]).unwrap();
    let names = names[..length].split(|byte| *byte == 0);
    let mut names: Vec<&str> = names
        .map(|name| std::str::from_utf8(name).unwrap())
        .collect();
    names.retain(|name| !name.is_empty());
    names.sort_unstable();
    let one = |name: &&str| {
        let mut value = vec![0; 64 << 10];
        let length = rustix::fs::lgetxattr(path, *name, &mut value[..]).unwrap();
        format!("'{name}': '{}'", hexadecimal(&value[..length]))
    };
    let all: Vec<String> = names.iter().map(one).collect();
    format!("{{{}}}", all.join(", "))
}

/// Lists everything below a directory in the format of `tree.sha256`.
fn tree(top: &Path, dir: &Path, lines: &mut BTreeSet<String>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let found = fs::symlink_metadata(&path).unwrap();
        let kind = found.file_type();
        let body = if kind.is_symlink() {
            fs::read_link(&path).unwrap().display().to_string()
        } else if kind.is_file() {
            sha256(File::open(&path).unwrap())
        } else {
            String::new()
        };
        let (size, modified_ns, links) = match kind.is_dir() {
            true => (0, 0, 0),
            false => (
                found.size(),
                found.mtime() * 1_000_000_000 + found.mtime_nsec(),
                found.nlink(),
            ),
        };
        lines.insert(format!(
            "'{}' {:o} {}:{} {size} {modified_ns} {links} {} {body}",
            path.strip_prefix(top).unwrap().display(),
            found.mode(),
            found.uid(),
            found.gid(),
            attributes(&path),
        ));
        if kind.is_dir() {
            tree(top, &path, lines);
        }
    }
}

/// Compares a directory with a listing such as `1bb4389/tree.sha256`.
#[track_caller]
pub(crate) fn assert_complete(mount: &Path, listing: &str) {
    assert_listed(
        mount,
        fs::read_to_string(released(listing)).unwrap().lines(),
    );
}

/// Compares a directory with lines of such a listing.
#[track_caller]
pub(crate) fn assert_listed<'a>(mount: &Path, lines: impl Iterator<Item = &'a str>) {
    let expected: BTreeSet<String> = lines.map(str::to_owned).collect();
    let mut found = BTreeSet::new();
    tree(mount, mount, &mut found);
    let missing: Vec<_> = expected.difference(&found).take(10).collect();
    let other: Vec<_> = found.difference(&expected).take(10).collect();
    assert!(
        missing.is_empty() && other.is_empty(),
        "missing: {missing:#?}\nfound instead: {other:#?}"
    );
}

/// Unpacks the cluster of a release, so that its daemons can start in `data`.
fn prepare_cluster(release: &str, data: &Path) {
    unpack(&format!("{release}/cluster.tar.zst"), data);
    let agents = fs::read_dir(data)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let mut configurations: Vec<PathBuf> = agents.map(|dir| dir.join("data/agent.toml")).collect();
    configurations.retain(|file| file.exists());
    assert_eq!(configurations.len(), 4);
    for file in configurations {
        let text = fs::read_to_string(&file).unwrap();
        fs::write(&file, text.replace(FORMER_DATA, data.to_str().unwrap())).unwrap();
    }
    // The certificate of the cluster file expires in 2028.
    let renew = ["certificate", "renew", "--authority"].map(str::to_owned);
    let authority = data.join("metad-1/data").to_str().unwrap().to_owned();
    let qsfs = qsfs_jepsen_tests::Binary::new(program(), data.join("home"));
    qsfs.with_cluster(data.join("cluster.toml"))
        .run([&renew[..], &[authority]].concat())
        .ok();
}

/// Starts the cluster of a release, with the local data of its mount. Returns `None` outside of the sandbox of `test`.
pub(crate) fn start(release: &str, test: &str) -> Option<DevCluster> {
    if skip_reason().is_some() || !sandbox::is_inside(test) {
        return None;
    }
    let prepare = |data: &Path| prepare_cluster(release, data);
    Some(DevCluster::start_on(
        &program(),
        DevOptions::default(),
        prepare,
    ))
}

/// Mounts a volume read-only, with only the backends and a recovery kit, and compares it with a listing.
#[track_caller]
pub(crate) fn assert_complete_elsewhere(
    cluster: &DevCluster,
    volume: &str,
    kit: &str,
    listing: &str,
) {
    cluster.scratch("elsewhere");
    let options = format!("-o ro --state-dir ~/state-{volume} --kit ~/dev/{kit}");
    cluster
        .run(&format!("mount {volume} ~/elsewhere {options}"))
        .ok();
    assert_complete(&cluster.base().join("elsewhere"), listing);
    cluster.run("umount ~/elsewhere").ok();
}

/// Reads the volume `dev` through its own mount, and again from the backends.
pub(crate) fn read_volume(cluster: &DevCluster, release: &str, kit: &str) {
    let listing = format!("{release}/tree.sha256");
    assert_complete(cluster.mount(), &listing);
    cluster.sync_in_full();
    cluster
        .run(&format!("key verify-kit --kit ~/dev/{kit}"))
        .ok();
    assert_complete_elsewhere(cluster, "dev", kit, &listing);
}

fn read_snapshot(cluster: &DevCluster, release: &str) {
    let listing = format!("{release}/snapshot-first.sha256");
    assert_complete(&cluster.mount().join(".snapshots/first"), &listing);
}

/// Starts a gateway for the volume `team`, and reads its object with the stored access key.
fn read_object(cluster: &DevCluster, release: &str) -> (GatewayProcess, S3Credentials) {
    let mut serve = cluster.binary().command();
    serve.args(cluster.words("s3 serve team --kit ~/dev/team.kit"));
    let gateway = GatewayProcess::spawn(serve, &cluster.scratch("gateway"));
    let key = fs::read_to_string(cluster.data().join("team.access-key")).unwrap();
    let mut values = key.lines().map(|line| line.split_once('=').unwrap().1);
    let key = json!({ "id": values.next(), "secret": values.next() });
    let key: S3Credentials = serde_json::from_value(key).unwrap();
    let object = gateway.client(&key).get("box/dir/text").ok();
    assert_eq!(object.header("x-amz-meta-colour"), "green");
    let listing = fs::read_to_string(released(&format!("{release}/team.sha256"))).unwrap();
    assert!(listing.contains(&sha256(&object.body[..])));
    (gateway, key)
}

/// Reads the volume `team` and its retained state from the backends.
fn read_team(cluster: &DevCluster, release: &str, kit: &str) {
    for (volume, listing) in [("team", "team"), ("team@1", "team-state-1")] {
        assert_complete_elsewhere(cluster, volume, kit, &format!("{release}/{listing}.sha256"));
    }
}

/// Checks what no listing shows: a hold, a pin, the read cache, a quota and a storage limit.
fn assert_settings(cluster: &DevCluster) {
    let ask = |command: &str| -> Value {
        serde_json::from_str(&cluster.run(&format!("{command} --json")).ok().stdout).unwrap()
    };
    let snapshots = ask("snapshot list ~/mnt");
    let mut snapshots = snapshots["snapshots"].as_array().unwrap().iter();
    assert_eq!(
        snapshots
            .find(|snapshot| snapshot["name"] == "first")
            .unwrap()["held"],
        true
    );
    let cache = &ask("cache status ~/mnt")["cache"];
    assert_eq!(cache["pinned"]["pins"][0]["path"], "docs", "{cache}");
    assert!(
        cache["read_cache"]["bytes"].as_u64().unwrap() >= 3_000_000,
        "{cache}"
    );
    assert_eq!(cache["read_cache"]["damaged"], 0, "{cache}");
    let quota =
        json!({"limit_bytes": 5 << 20, "limit_files": 100, "used_bytes": 3, "used_files": 1});
    assert_eq!(ask("quota get ~/mnt/limited")["quota"], quota);
    assert_eq!(
        ask("volume info team")["volume"]["storage"]["limit_bytes"],
        5_u64 << 30
    );
}

/// The mount that was killed continues with its owned trees and its queue.
fn send_queue(cluster: &DevCluster, release: &str) {
    let team = cluster.scratch("team");
    cluster
        .run("mount team ~/team --shared --kit ~/dev/team.kit --state-dir ~/dev/behind-state")
        .ok();
    cluster.run("sync ~/team").ok();
    fs::write(team.join("owned/deep/new"), "new").unwrap();
    cluster.run("umount ~/team").ok();
    cluster
        .run("mount team ~/team -o ro --kit ~/dev/team.kit --state-dir ~/state-sent")
        .ok();
    let queued = fs::read_to_string(released(&format!("{release}/queued.txt"))).unwrap();
    assert_eq!(fs::read_to_string(team.join("queued/f")).unwrap(), queued);
    assert_eq!(
        fs::read_to_string(team.join("owned/deep/new")).unwrap(),
        "new"
    );
    cluster.run("umount ~/team").ok();
}

#[test]
fn the_cluster_of_1bb4389_is_read_completely() {
    let test = "released_data::the_cluster_of_1bb4389_is_read_completely";
    let Some(cluster) = start("1bb4389", test) else {
        return;
    };
    read_volume(&cluster, "1bb4389", "volume.kit");
}

#[test]
fn the_cluster_of_11cf0ff_is_read_completely() {
    let test = "released_data::the_cluster_of_11cf0ff_is_read_completely";
    let Some(cluster) = start("11cf0ff", test) else {
        return;
    };
    read_volume(&cluster, "11cf0ff", "volume-2.kit");
    read_snapshot(&cluster, "11cf0ff");
}

#[test]
fn the_cluster_of_d4203de5_is_read_completely() {
    let test = "released_data::the_cluster_of_d4203de5_is_read_completely";
    let Some(cluster) = start("d4203de5", test) else {
        return;
    };
    read_volume(&cluster, "d4203de5", "volume-2.kit");
    read_snapshot(&cluster, "d4203de5");
    read_object(&cluster, "d4203de5").0.stop();
    read_team(&cluster, "d4203de5", "team.kit");
}

/// Reads all that the clusters have from 0.8.0 on.
fn read_cluster_with_queue(release: &str) {
    let test = format!("released_data::the_cluster_of_{release}_is_read_completely");
    let Some(cluster) = start(release, &test) else {
        return;
    };
    assert_settings(&cluster);
    read_volume(&cluster, release, "volume-2.kit");
    read_snapshot(&cluster, release);
    read_team(&cluster, release, "team.paper");
    send_queue(&cluster, release);

    // The access key is sealed.
    let (mut gateway, key) = read_object(&cluster, release);
    let rules = gateway.client(&key).get("box?lifecycle").ok();
    let rule = ["ID", "Prefix", "Days", "Status"].map(|name| rules.elements(name).concat());
    assert_eq!(rule, ["kept", "old/", "3", "Enabled"]);
    let without_key = |object: &str| {
        let url = format!("{}/box/{object}", gateway.url);
        tool(cluster.base(), "curl", &["-s", "--noproxy", "*", &url]).stdout
    };
    assert_eq!(without_key("open/hello"), "hello");
    assert!(without_key("dir/text").contains("AccessDenied"));
    gateway.stop();
}

#[test]
fn the_cluster_of_7dc4f32f_is_read_completely() {
    read_cluster_with_queue("7dc4f32f");
}

#[test]
fn the_cluster_of_d220db25_is_read_completely() {
    read_cluster_with_queue("d220db25");
}

#[test]
fn the_cluster_of_6825deb2_is_read_completely() {
    read_cluster_with_queue("6825deb2");
}

/// The newest file is in no datafile of the backends, and the kit is put together from its parts.
fn take_over_with_tail(release: &str) {
    let test = format!("released_data::a_takeover_reads_the_tail_of_{release}");
    if skip_reason().is_some() || !sandbox::is_inside(&test) {
        return;
    }
    let mut daemons = Daemons::new(&program());
    let data = daemons.base().join("dev");
    prepare_cluster(release, &data);
    let metads = ["1", "2", "3"].map(|node| ("metad", node));
    let agents = ["loc1-1", "loc1-2", "loc2-1", "loc2-2"].map(|node| ("agent", node));
    for (role, node) in metads.into_iter().chain(agents) {
        let name = format!("{role}-{node}");
        let dir = daemons.path(&format!("dev/{name}/data"));
        daemons.start(&name, &[role, "serve", "--data", &dir]);
    }
    let qsfs = daemons.binary().with_cluster(data.join("cluster.toml"));
    qsfs.wait_status("all backends", |status| {
        status
            .backends
            .iter()
            .filter(|backend| backend.state == "up")
            .count()
            == 8
    });

    let [kit, mount] = ["combined.kit", "mnt"].map(|name| daemons.path(name));
    let parts = [1, 2, 3].map(|part| daemons.path(&format!("dev/volume-2.kit.part{part}")));
    qsfs.run([
        "key", "combine", &parts[0], &parts[1], &parts[2], "--kit", &kit,
    ])
    .ok();
    fs::create_dir(&mount).unwrap();
    qsfs.run(["mount", "dev", &mount, "--kit", &kit, "--takeover"])
        .ok();
    assert_complete(Path::new(&mount), &format!("{release}/tree.sha256"));
    qsfs.run(["umount", &mount]).ok();
}

#[test]
fn a_takeover_reads_the_tail_of_7dc4f32f() {
    take_over_with_tail("7dc4f32f");
}

#[test]
fn a_takeover_reads_the_tail_of_d220db25() {
    take_over_with_tail("d220db25");
}

#[test]
fn a_takeover_reads_the_tail_of_6825deb2() {
    take_over_with_tail("6825deb2");
}

#[test]
fn the_0_db_of_every_release_is_read_completely() {
    for release in RELEASES {
        read_0_db(release);
    }
}

fn read_0_db(release: &str) {
    let mut daemons = Daemons::new(&program());
    let data = daemons.path("data");
    unpack(&format!("{release}/zdb.tar.zst"), Path::new(&data));
    let address = daemons.serve_zdb("zdb", "data", &["--mode", "mixed"]);
    let client = redis::Client::open(format!("redis://{address}/")).unwrap();
    let mut connection = wait_for("a connection", || client.get_connection());
    let expected = fs::read_to_string(released(&format!("{release}/zdb.json"))).unwrap();
    let expected: Value = serde_json::from_str(&expected).unwrap();
    let mut ask = |words: &[&[u8]]| -> redis::RedisResult<Option<Vec<u8>>> {
        let mut command = redis::Cmd::new();
        for word in words {
            command.arg(*word);
        }
        match command.query(&mut connection)? {
            redis::Value::BulkString(value) => Ok(Some(value)),
            _ => Ok(None),
        }
    };
    let short = |value: Option<Vec<u8>>| value.map(|value| sha256(&value[..])[..16].to_owned());

    ask(&[b"SELECT", b"users"]).unwrap();
    let keys = expected["users"].as_object().unwrap();
    assert_eq!(keys.len(), 500);
    for (key, value) in keys {
        let found = short(ask(&[b"GET", key.as_bytes()]).unwrap());
        assert_eq!(json!(found), *value, "{key}");
    }
    ask(&[b"SELECT", b"log"]).unwrap();
    let entries = expected["log"].as_array().unwrap();
    assert_eq!(entries.len(), 200);
    for entry in entries {
        let id = entry[0].as_str().unwrap();
        let id = u64::from_str_radix(id, 16).unwrap().to_be_bytes();
        let found = short(ask(&[b"GET", &id]).unwrap());
        assert_eq!(json!(found), entry[1], "{id:?}");
    }
    assert!(ask(&[b"SELECT", b"private", b"wrong"]).is_err());
    ask(&[b"SELECT", b"private", b"a secret"]).unwrap();
    let only = ask(&[b"GET", b"only"]).unwrap().unwrap();
    assert_eq!(hexadecimal(&only), expected["private"].as_str().unwrap());
}
