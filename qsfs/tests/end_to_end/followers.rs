//! Programs on a follower, while the writer replaces and removes their files.

use crate::harness::patient_cluster;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::failover::ClientMachine;
use qsfs_jepsen_tests::requirements::has_programs;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{DevCluster, wait_for};
use std::fs::{self, File};
use std::io::Read;

/// Serves the site from the follower and requests all its pages, while rsync updates them on the writer.
const SERVE_DURING_UPDATES: &str = r"
import functools, http.client, http.server, os, subprocess, sys, threading, time
source, writer, follower = sys.argv[1:]
def page(name, version): return f'{name} {version:03}\n'.encode() * (1 + name ** 4 + version)
def publish(version):
    for name in range(12):
        with open(f'{source}/{name}', 'wb') as file: file.write(page(name, version))
    subprocess.run(['rsync', '-a', '--delete', f'{source}/', f'{writer}/site'], check=True)
publish(0)
while not all(os.path.exists(f'{follower}/site/{name}') for name in range(12)): time.sleep(0.05)
class Handler(http.server.SimpleHTTPRequestHandler):
    def log_request(*_): pass
server = http.server.ThreadingHTTPServer(('127.0.0.1', 0), functools.partial(Handler, directory=f'{follower}/site'))
threading.Thread(target=server.serve_forever, daemon=True).start()
def update():
    for version in range(1, 21): publish(version); time.sleep(0.1)
threading.Thread(target=update, daemon=True).start()
seen = [0] * 12
while min(seen) < 20:
    for name in range(12):
        client = http.client.HTTPConnection(*server.server_address)
        client.request('GET', f'/{name}')
        answer = client.getresponse()
        assert answer.status == 200, (name, answer.status)
        body = answer.read()
        seen[name] = int(body.split()[1])
        assert body == page(name, seen[name]), name
";

/// A follower has the time of the tombstone grace to read or copy what the writer has removed.
fn start() -> Option<DevCluster> {
    patient_cluster("--backends 2 --policy 2+2 --push-interval 1s --tombstone-grace 10s")
}

/// Up to a quarter of the requests failed.
#[test]
fn a_web_server_on_a_follower_serves_a_site_that_rsync_updates() {
    if !has_programs(&["python3", "rsync"]) {
        return;
    }
    let Some(cluster) = start() else { return };
    let follower = ClientMachine::mount(&cluster, 1, &["-o", "ro"]);
    fs::write(cluster.base().join("serve.py"), SERVE_DURING_UPDATES).unwrap();
    let dirs = [&cluster.scratch("source"), cluster.mount(), &follower.dir];
    let dirs = dirs.map(|dir| dir.display().to_string()).join(" ");
    shell(cluster.base(), &format!("python3 serve.py {dirs}"));
}

/// Reads failed with ENOENT, and a running program got SIGBUS.
#[test]
fn an_open_file_outlasts_its_removal_the_deletion_of_its_shards_and_a_takeover() {
    let Some(cluster) = start() else { return };
    cluster.stop_snapshot_schedule();
    let standby = ClientMachine::mount(&cluster, 1, &["--standby"]);
    let wait_for_shards = |what, fits: fn(u64) -> bool| {
        wait_for(what, || {
            let backends = cluster.status()?.backends;
            let used = backends.iter().map(|backend| backend.used_bytes).sum();
            holds(fits(used), format!("{used} bytes"))
        });
    };
    shell(
        cluster.mount(),
        "head -c 3M /dev/urandom > file; truncate -s 5M file; echo end >> file; touch ready",
    );
    let expected = fs::read(cluster.mount().join("file")).unwrap();
    cluster.sync();
    wait_for_shards("the shards", |used| used > 6 << 20);
    wait_for("the file", || {
        holds(standby.dir.join("ready").exists(), "missing")
    });
    let mut open = File::open(standby.dir.join("file")).unwrap();

    shell(cluster.mount(), "echo new > new; mv new file");
    cluster.sync();
    wait_for_shards("the deletion of the shards", |used| used < 1 << 20);
    cluster.qsfs(&["volume", "handover", "dev"]).ok();
    let dir = standby.dir.to_str().unwrap();
    cluster.qsfs(&["cache", "evict", dir, "--all"]).ok();
    let mut found = Vec::new();
    open.read_to_end(&mut found).unwrap();
    assert!(found == expected);
    assert_eq!(
        shell(&standby.dir, "echo more >> file; cat file"),
        "new\nmore\n"
    );
}
