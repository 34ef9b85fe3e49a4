//! Homes behind NAT, with the overlay networks of `docs/guide/network.md`. `just bench-wan --overlay` measures rates.

use crate::harness::PROGRAM;
use qsfs_jepsen_tests::internal::NatKind::{KeepsPorts, RandomPorts};
use qsfs_jepsen_tests::internal::{NAT_ENTRY_LIFE_S, OverlayKind};
use qsfs_jepsen_tests::lab::LabHost::{self, Ams, C1, C2, Par, Syd};
use qsfs_jepsen_tests::lab::{self, AddressPlan, LabCluster, LabMount, LabNetwork};
use qsfs_jepsen_tests::requirements::has_programs;
use qsfs_jepsen_tests::wait::holds;
use serde_json::Value;
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

const FILE_BYTES: u64 = 3_000_000;

/// Runs the test in a sandbox, and there returns the network of a few homes.
fn homes(test: &str, programs: &[&str]) -> Option<LabNetwork> {
    let can_run = has_programs(programs) && lab::is_inside(&format!("nat::{test}"));
    can_run.then(|| LabNetwork::new(&"home".parse().unwrap(), AddressPlan::Ipv4))
}

fn start(test: &str, overlay: OverlayKind) -> Option<LabCluster> {
    let network = homes(test, overlay.programs())?.behind_nat(overlay);
    let cluster = LabCluster::start(Path::new(PROGRAM), network);
    cluster.create_volume("v", "");
    Some(cluster)
}

/// Waits until the client sees so many sites with a healthy voter and both backends.
fn wait_for_sites(cluster: &LabCluster, sites: usize) {
    cluster.wait(&format!("{sites} sites"), || {
        let status = cluster.status(C1)?;
        let up = status.backends.iter().filter(|disk| disk.state == "up");
        let is_reached = up.count() == 2 * sites && status.quorum.healthy as usize == sites;
        holds(is_reached, format!("{status:?}"))
    });
}

/// Pushes a file and reads it back. `event` happens as soon as the push is on its way.
fn push_and_read(cluster: &LabCluster, mount: &LabMount, file: &Path, event: impl FnOnce()) {
    mount.copy(file);
    std::thread::scope(|scope| {
        let push = scope.spawn(|| mount.sync());
        let mut sent_bytes = 0;
        while sent_bytes < FILE_BYTES / 10 && !push.is_finished() {
            let pause = || std::thread::sleep(Duration::from_millis(20));
            sent_bytes += cluster.network.count_bytes(pause).sent_by(C1);
        }
        event();
    });
    mount.evict();
    mount.compare(file);
}

/// What `qsfs doctor` on a host says about the ports of the nodes.
fn port_problems(cluster: &LabCluster, host: LabHost) -> Vec<String> {
    // The sites have no cluster file of their own.
    let line = "doctor --json --cluster ../c1/.config/qsfs/cluster.toml";
    let output = cluster.qsfs(host, line);
    let report: Value = serde_json::from_str(&output.stdout).unwrap();
    let mut checks = report["checks"].as_array().unwrap().iter();
    let check = checks.find(|check| check["name"] == "network from this machine to all nodes");
    let check = check.unwrap_or_else(|| panic!("{report}"));
    serde_json::from_value(check["problems"].clone()).unwrap()
}

#[track_caller]
fn assert_problem(problems: &[String], place: &str, reason: &str) {
    let is_it = |problem: &String| problem.contains(place) && problem.contains(reason);
    assert!(
        problems.iter().any(is_it),
        "{place}, {reason}: {problems:#?}"
    );
}

#[test]
fn wireguard_connects_homes_for_as_long_as_its_hub_lives() {
    let test = "wireguard_connects_homes_for_as_long_as_its_hub_lives";
    let Some(cluster) = start(test, OverlayKind::WireGuard) else {
        return;
    };
    let network = &cluster.network;
    let idle_since = Instant::now();
    let mount = cluster.mount(C1, "v", "");
    let [first, second] = ["first", "second"].map(|name| cluster.noise(name, FILE_BYTES));
    push_and_read(&cluster, &mount, &first, || {
        network.change_public_address(C1, KeepsPorts);
        network.change_public_address(Par, KeepsPorts);
        network.expire_nat_entries(Syd);
    });

    // After a power cut, the services start before the overlay. Those of the second site listen on its address alone.
    for site in [Par, Syd] {
        network.stop_overlay(site);
        cluster.restart(site);
    }
    cluster.wait("the services to miss their address", || {
        let logs = cluster.logs();
        let is_waiting = |name| logs[name].contains("does not have the address 10.99.0.2");
        holds(
            is_waiting("par-metad") && is_waiting("par-agent"),
            "no warning",
        )
    });
    for site in [Par, Syd] {
        network.start_overlay(site);
    }
    wait_for_sites(&cluster, 3);
    push_and_read(&cluster, &mount, &second, || {});

    // Only the keepalive has kept the entry of this client, which has sent nothing else for longer than entries live.
    let entry_life = Duration::from_secs(NAT_ENTRY_LIFE_S + 5);
    std::thread::sleep(entry_life.saturating_sub(idle_since.elapsed()));
    let listener = network.on(C2, || TcpListener::bind((network.address(C2), 0)).unwrap());
    let address = listener.local_addr().unwrap();
    let connected = network.on(Par, || TcpStream::connect_timeout(&address, entry_life));
    connected.unwrap();

    // Without the hub, the two homes are a majority that cannot meet. Local data stays usable.
    network.unplug(Ams);
    let third = cluster.noise("third", FILE_BYTES);
    mount.compare(&second);
    mount.copy(&third);
    let problems = port_problems(&cluster, Par);
    assert_problem(&problems, "10.99.0.1:7400", "the port is silent");
    assert_problem(&problems, "10.99.0.3:7400", "the port is silent");
    network.change_link(Ams, |_| {});
    wait_for_sites(&cluster, 3);
    mount.sync();
    mount.evict();
    mount.compare(&third);
}

#[test]
fn nebula_with_two_hubs_survives_the_loss_of_either() {
    let test = "nebula_with_two_hubs_survives_the_loss_of_either";
    let Some(cluster) = start(test, OverlayKind::Nebula) else {
        return;
    };
    let network = &cluster.network;
    let mount = cluster.mount(C1, "v", "");
    let [first, second] = ["first", "second"].map(|name| cluster.noise(name, FILE_BYTES));
    let sent = network.count_bytes(|| push_and_read(&cluster, &mount, &first, || {}));
    // The third site has random ports, so only a relay reaches it.
    assert!(
        sent.between(&[Ams, C2], &[Syd]) > FILE_BYTES / 2,
        "{sent:?}"
    );

    // Whichever hub relays at first, one of the two losses makes the other hub take over.
    network.unplug(C2);
    push_and_read(&cluster, &mount, &second, || {});
    network.change_link(C2, |_| {});
    wait_for_sites(&cluster, 3);
    cluster.lose(Ams);
    // The remaining hub must also introduce the homes to each other again.
    network.change_public_address(Par, KeepsPorts);
    network.change_public_address(Syd, RandomPorts);
    wait_for_sites(&cluster, 2);
    mount.evict();
    mount.compare(&first);
    mount.compare(&second);
}

#[test]
fn doctor_tells_a_refused_port_from_a_silent_one_and_from_an_mtu_hole() {
    let test = "doctor_tells_a_refused_port_from_a_silent_one_and_from_an_mtu_hole";
    let Some(network) = homes(test, &["conntrack"]) else {
        return;
    };
    // A client needs no overlay.
    network.put_behind_nat(C1, RandomPorts);
    let cluster = LabCluster::start(Path::new(PROGRAM), network);
    let network = &cluster.network;
    cluster.create_volume("v", "");
    let mount = cluster.mount(C1, "v", "");
    push_and_read(&cluster, &mount, &cluster.noise("file", FILE_BYTES), || {
        network.change_public_address(C1, RandomPorts);
    });
    network.expire_nat_entries(C1);
    mount.unmount();

    cluster.kill_daemon(Ams, "agent");
    network.refuse_incoming(Par);
    network.drop_packets_above(Syd, 1_300);
    // This client cannot even ask for the list of the nodes.
    network.drop_packets_above(C2, 1_450);
    let (problems, of_second) = std::thread::scope(|scope| {
        let second = scope.spawn(|| port_problems(&cluster, C2));
        (port_problems(&cluster, C1), second.join().unwrap())
    });
    assert_problem(&problems, "10.77.1.1:7410", "the port is refused");
    for port in [7400, 7410] {
        assert_problem(
            &problems,
            &format!("10.77.2.1:{port}"),
            "the port is silent",
        );
        assert_problem(
            &problems,
            &format!("10.77.3.1:{port}"),
            "MTU hole: packets of 1280 bytes",
        );
    }
    assert_eq!(problems.len(), 5, "{problems:#?}");
    assert_problem(
        &of_second,
        "10.77.1.1:7400",
        "MTU hole: packets of 1400 bytes",
    );
}
