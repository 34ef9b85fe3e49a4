//! Data written by released versions can be read completely. `jepsen-tests/released/README.md` describes it.

use crate::harness::{PROGRAM, daemons};
use aws_lc_rs::digest::{Context, SHA256};
use qsfs_jepsen_tests::dev_cluster::skip_reason;
use qsfs_jepsen_tests::metad::sandbox;
use qsfs_jepsen_tests::{DevCluster, DevOptions, wait_for};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Compression window of the archives: 128 MiB.
const WINDOW_LOG: u32 = 27;
/// Directory in which the data was created; configuration files contain it.
const FORMER_DATA: &str = "/tmp/qsfs-released/data";

fn released(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../jepsen-tests/released/1bb4389")
        .join(name)
}

/// Extracts the directory in an archive to `to`.
fn unpack(name: &str, to: &Path) {
    fs::create_dir_all(to).unwrap();
    let mut tar = Command::new("tar")
        .args(["-x", "--strip-components=2", "-C"])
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

fn sha256(mut from: impl Read) -> String {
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

#[track_caller]
fn assert_complete(mount: &Path) {
    let expected = fs::read_to_string(released("tree.sha256")).unwrap();
    let expected: BTreeSet<String> = expected.lines().map(str::to_owned).collect();
    let mut found = BTreeSet::new();
    tree(mount, mount, &mut found);
    let missing: Vec<_> = expected.difference(&found).take(10).collect();
    let other: Vec<_> = found.difference(&expected).take(10).collect();
    assert!(
        missing.is_empty() && other.is_empty(),
        "missing: {missing:#?}\nfound instead: {other:#?}"
    );
}

/// Opens a complete cluster with the local data of its mount, then mounts the volume again with only the
/// backends and the recovery kit.
#[test]
fn a_released_cluster_is_read_completely() {
    if skip_reason().is_some()
        || !sandbox::is_inside("released_data::a_released_cluster_is_read_completely")
    {
        return;
    }
    let binary = Path::new(PROGRAM);
    let cluster = DevCluster::start_on(binary, DevOptions::default(), |data| {
        unpack("cluster.tar.zst", data);
        let agents = fs::read_dir(data)
            .unwrap()
            .map(|entry| entry.unwrap().path());
        let mut configurations: Vec<PathBuf> =
            agents.map(|dir| dir.join("data/agent.toml")).collect();
        configurations.retain(|file| file.exists());
        assert_eq!(configurations.len(), 4);
        for file in configurations {
            let text = fs::read_to_string(&file).unwrap();
            fs::write(&file, text.replace(FORMER_DATA, data.to_str().unwrap())).unwrap();
        }
        // The certificate of the cluster file expires in 2028.
        let renew = ["certificate", "renew", "--authority"].map(str::to_owned);
        let authority = data.join("metad-1/data").to_str().unwrap().to_owned();
        let qsfs = qsfs_jepsen_tests::Binary::new(binary, data.join("home"));
        qsfs.with_cluster(data.join("cluster.toml"))
            .run([&renew[..], &[authority]].concat())
            .ok();
    });
    assert_complete(cluster.mount());
    cluster.sync_in_full();
    let elsewhere = cluster.scratch("elsewhere");
    let state = cluster.scratch("state");
    let elsewhere_text = elsewhere.to_str().unwrap();
    let state = state.to_str().unwrap();
    let kit = cluster.data().join("volume.kit");
    let kit = kit.to_str().unwrap();
    cluster.qsfs(&["key", "verify-kit", "--kit", kit]).ok();
    let mount = [
        "mount",
        "dev",
        elsewhere_text,
        "-o",
        "ro",
        "--state-dir",
        state,
    ];
    cluster.qsfs(&[&mount[..], &["--kit", kit]].concat()).ok();
    assert_complete(&elsewhere);
    cluster.qsfs(&["umount", elsewhere_text]).ok();
}

#[test]
fn a_released_0_db_is_read_completely() {
    let mut daemons = daemons();
    let data = daemons.path("data");
    unpack("zdb.tar.zst", Path::new(&data));
    let address = daemons.serve_zdb("zdb", "data", &["--mode", "mixed"]);
    let client = redis::Client::open(format!("redis://{address}/")).unwrap();
    let mut connection = wait_for("a connection", || client.get_connection());
    let expected = fs::read_to_string(released("zdb.json")).unwrap();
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
