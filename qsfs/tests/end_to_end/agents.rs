//! Agents whose disks are unmounted, whose address is wrong, or whose attached 0-db may lose data. Real
//! processes without a mount.

use crate::manual_cluster::ManualCluster;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{free_address, wait_for};
use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

/// A silent backend is down after two seconds, and lost after `lost_after`.
fn start(lost_after: &str) -> ManualCluster {
    ManualCluster::bootstrap(&format!(
        "--heartbeat 200ms --suspect-after 1s --down-after 2s --lost-after {lost_after}"
    ))
}

fn wait_state(cluster: &ManualCluster, node: &str, state: &str) {
    cluster
        .qsfs
        .wait_status(&format!("{node} to be {state}"), |status| {
            status
                .backends
                .iter()
                .any(|b| b.node == node && b.state == state)
        });
}

/// A backend that could not be opened at the start of its agent stayed closed until the agent was restarted,
/// even if it had become lost by then.
#[test]
fn a_backend_is_used_again_when_its_disk_is_mounted() {
    let mut cluster = start("4s");
    cluster.join_agent("n1", "ams", 1, &[]);
    cluster.join_agent("n2", "par", 1, &[]);
    // A backend is up as soon as it is registered. Its agent saves its configuration and handles SIGTERM only later.
    wait_for("n1 to serve", || {
        let log = cluster.daemons.log("n1");
        holds(log.contains("serving backends"), log)
    });
    wait_state(&cluster, "n1", "up");
    let disk = cluster.daemons.disk("n1", 1);
    let away = cluster.daemons.disk("away", 1);
    // Like an unmounted disk: its mount point is an empty directory.
    let unmount = || {
        fs::rename(&disk, &away).unwrap();
        fs::create_dir(&disk).unwrap();
    };
    let mount = || {
        fs::remove_dir(&disk).expect("nothing was written below the disk");
        fs::rename(&away, &disk).unwrap();
    };
    assert_eq!(cluster.daemons.stop("n1"), Some(0));
    unmount();
    cluster.daemons.serve("agent", "n1", &[]);
    cluster.qsfs.wait_status("the disk to be missed", |status| {
        let texts = status.findings.iter().map(|finding| &finding.text);
        texts
            .clone()
            .any(|text| text.contains("is its disk mounted?"))
            || texts
                .clone()
                .any(|text| text.contains("location ams is down"))
    });
    wait_state(&cluster, "n1", "lost");
    mount();
    wait_state(&cluster, "n1", "up");
    // The disk disappears while the agent is running.
    unmount();
    // The backend is "down" for two seconds only, which a busy machine can miss.
    wait_state(&cluster, "n1", "lost");
    mount();
    cluster.qsfs.wait_status("all backends to be up", |status| {
        status
            .findings
            .iter()
            .all(|finding| finding.name.starts_with("METAD"))
            && status.backends.iter().all(|backend| backend.state == "up")
    });
}

/// An agent with a wrong address sent heartbeats, so it counted as up: it received shards that nobody could
/// read, and the loss budget was wrong.
#[test]
fn an_unreachable_agent_is_down_until_its_address_is_corrected() {
    let mut cluster = start("1h");
    let first = cluster.join_agent("n1", "ams", 1, &[]);
    let nowhere = free_address();
    let second = cluster.join_agent("n2", "par", 1, &["--advertise", &nowhere]);
    let unreachable = |cluster: &ManualCluster, words: [&str; 2]| {
        let what = format!("n2 to be unreachable: {words:?}");
        cluster.qsfs.wait_status(&what, |status| {
            let named = status.findings.iter().any(|finding| {
                (finding.name.as_str(), finding.subject.as_str()) == ("AGENT_UNREACHABLE", "par/n2")
                    && words.iter().all(|word| finding.text.contains(word))
            });
            let state = |node| {
                status
                    .backends
                    .iter()
                    .find(|b| b.node == node)
                    .map(|b| &b.state[..])
            };
            named && state("n1") == Some("up") && state("n2") == Some("down")
        });
    };
    unreachable(&cluster, [&nowhere, "agent set-address"]);
    assert_eq!(cluster.daemons.stop("n2"), Some(0));
    // Another agent answers at this address.
    cluster
        .daemons
        .serve("agent", "n2", &["--advertise", &first]);
    unreachable(&cluster, [&first, "ams/n1"]);
    assert_eq!(cluster.daemons.stop("n2"), Some(0));
    cluster
        .daemons
        .serve("agent", "n2", &["--advertise", &second]);
    cluster.qsfs.wait_status("n2 to be reached", |status| {
        status.backends.iter().all(|backend| backend.state == "up")
            && status
                .findings
                .iter()
                .all(|f| f.name != "AGENT_UNREACHABLE")
    });
    // The address is saved.
    assert_eq!(cluster.daemons.stop("n2"), Some(0));
    wait_state(&cluster, "n2", "down");
    cluster.daemons.serve("agent", "n2", &[]);
    wait_state(&cluster, "n2", "up");
}

/// Starts a proxy that hides the revision of a 0-db, and returns its address. Like the original 0-db, the
/// server then does not report whether it syncs.
fn start_proxy_without_revision(server: String) -> String {
    const OURS: &[u8] = b"server_revision: qsfs-";
    const ANOTHER: &[u8] = b"server_revision: 16301";
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let mut from = TcpStream::connect(&server).unwrap();
            let mut asked = client.try_clone().unwrap();
            let mut to = from.try_clone().unwrap();
            std::thread::spawn(move || std::io::copy(&mut asked, &mut to));
            std::thread::spawn(move || {
                let (mut client, mut part) = (client, vec![0; 1 << 16]);
                while let Ok(length @ 1..) = from.read(&mut part) {
                    let output = &mut part[..length];
                    if let Some(at) = output.windows(OURS.len()).position(|words| words == OURS) {
                        output[at..at + OURS.len()].copy_from_slice(ANOTHER);
                    }
                    if client.write_all(output).is_err() {
                        return;
                    }
                }
            });
        }
    });
    address
}

/// Without `--sync`, the original 0-db acknowledges data that a power failure can delete. Nothing warned about
/// that.
#[test]
fn an_attached_0_db_that_may_not_sync_is_a_finding() {
    let mut cluster = start("1h");
    let ours = cluster.daemons.serve_zdb("ours", "ours", &[]);
    let [silent, told] = ["silent", "told"]
        .map(|name| start_proxy_without_revision(cluster.daemons.serve_zdb(name, name, &[])));
    let attach = |address: &str, more: &str| format!("zdb://{address}/default?capacity=1GiB{more}");
    cluster.join_agent("n1", "ams", 1, &["--attach", &attach(&silent, "")]);
    cluster.join_agent("n2", "par", 1, &["--attach", &attach(&ours, "")]);
    cluster.join_agent("n3", "fra", 1, &["--attach", &attach(&told, "&sync=yes")]);
    let status = cluster
        .qsfs
        .wait_status("six backends, and a finding about one", |status| {
            let up = status.backends.iter().filter(|b| b.state == "up").count();
            let unsynced = status.findings.iter().any(|f| f.name == "BACKEND_UNSYNCED");
            up == 6 && unsynced
        });
    let unsynced = status
        .findings
        .iter()
        .filter(|f| f.name == "BACKEND_UNSYNCED");
    let texts: Vec<_> = unsynced.map(|finding| &finding.text).collect();
    assert!(texts.len() == 1 && texts[0].contains(&silent), "{texts:?}");
    let warned =
        |cluster: &ManualCluster, name| cluster.daemons.log(name).contains("Start it with --sync");
    assert_eq!(
        ["n1", "n2", "n3"].map(|name| warned(&cluster, name)),
        [true, false, false]
    );
}
