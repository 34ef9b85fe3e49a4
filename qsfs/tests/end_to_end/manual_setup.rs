//! A cluster that is set up by hand, one process at a time, and what happens after mistakes.

use crate::manual_cluster::ManualCluster;
use qsfs_jepsen_tests::binary::Binary;
use qsfs_jepsen_tests::daemons::{place, printed_tokens};
use qsfs_jepsen_tests::dev_cluster::skip_reason;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{free_address, process, wait_for, wait_for_success};
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

#[test]
fn a_cluster_is_set_up_by_hand() {
    if skip_reason().is_some() {
        return;
    }
    let mut cluster = start();
    eprintln!("-- volumes");
    volumes(&cluster);
    eprintln!("-- tokens");
    bad_tokens(&mut cluster);
    eprintln!("-- another cluster");
    another_cluster(&mut cluster);
    eprintln!("-- mounts");
    mounts(&mut cluster);
    eprintln!("-- garbage");
    garbage(&cluster);
    eprintln!("-- the first metad dies");
    first_metad_dies(&mut cluster);
    eprintln!("-- no quorum");
    no_quorum(&mut cluster);
}

fn start() -> ManualCluster {
    // The writer must keep its lease through a stall, because a second mount is expected to be refused.
    let mut cluster = ManualCluster::with_three_nodes("--heartbeat 300ms --lease-ttl 30s");
    let file = cluster.path("m1.toml");
    assert!(
        cluster.printed.last().unwrap().ends_with(&file),
        "{:?}",
        cluster.printed
    );
    assert_eq!(
        fs::metadata(&file).unwrap().permissions().mode() & 0o777,
        0o600
    );
    let tokens = printed_tokens(&cluster.printed, "agent");
    for (name, location, token) in [("a1", "ams", &tokens[0]), ("a2", "par", &tokens[1])] {
        let token_file = cluster.path(&format!("{name}.token"));
        fs::write(&token_file, token).unwrap();
        let from_file = format!("--token-file={token_file}");
        let address = cluster
            .daemons
            .join_agent(name, location, &from_file, 2, &[]);
        cluster.agents.push(address);
    }
    cluster.wait_for(3, 4);
    cluster
}

fn volumes(cluster: &ManualCluster) {
    let kit = cluster.path("big.kit");
    let unmet = cluster.run(&["volume", "create", "big", "--policy", "4+4", "--kit", &kit]);
    unmet
        .code_is(15)
        .fails_naming(&["policy cannot be met", "8 backends"]);
    assert!(!Path::new(&kit).exists());
    let unmet = cluster.run(&[
        "volume",
        "create",
        "big",
        "--policy",
        "3+1",
        "--survive",
        "location=1",
        "--kit",
        &kit,
    ]);
    unmet.code_is(15).fails_naming(&["location"]);
    cluster
        .run(&["volume", "create", "big", "--policy", "4-4"])
        .code_is(2);
    let kit = cluster.path("photos.kit");
    let output = cluster
        .run(&[
            "volume",
            "create",
            "photos",
            "--survive",
            "location=1,node=1",
            "--kit",
            &kit,
        ])
        .ok();
    assert!(
        output.stdout.contains("policy 2+2") && output.stdout.contains("Keep a copy"),
        "{}",
        output.stdout
    );
    assert_eq!(
        fs::metadata(&kit).unwrap().permissions().mode() & 0o777,
        0o600
    );
    cluster
        .run(&[
            "volume",
            "create",
            "photos",
            "--policy",
            "2+2",
            "--kit",
            &cluster.path("x.kit"),
        ])
        .fails_naming(&["exists"]);
    cluster
        .run(&[
            "volume",
            "create",
            "other",
            "--policy",
            "2+2",
            "--kit",
            &cluster.path("other.kit"),
        ])
        .ok();
    cluster
        .run(&["volume", "set", "other", "--push-interval", "1m"])
        .ok();
    assert!(
        cluster
            .run(&["volume", "info", "other"])
            .ok()
            .stdout
            .contains("1 min")
    );
    assert!(
        cluster
            .run(&["volume", "rm", "other"])
            .ok()
            .stdout
            .contains("--apply")
    );
    cluster.run(&["key", "verify-kit", "--kit", &kit]).ok();
}

fn bad_tokens(cluster: &mut ManualCluster) {
    let address = free_address();
    let data = cluster.path("nobody");
    let backend = format!("{}=1GiB", cluster.path("nobody-disk"));
    let join = |cluster: &ManualCluster, token: &str| {
        let place = place("nobody", "ams", &address, &data);
        cluster.run(&[&["agent", "join", token, "--backend", &backend][..], &place].concat())
    };
    let used = fs::read_to_string(cluster.path("a1.token")).unwrap();
    join(cluster, &used).fails_naming(&["token"]);
    join(cluster, "nonsense").fails_naming(&["not a join token"]);
    let good = printed_tokens(&cluster.printed, "agent").remove(2);
    join(cluster, &good[..good.len() - 3]).fails_naming(&["token"]);
    let client = cluster
        .run(&["token", "create", "--role", "client"])
        .ok()
        .stdout;
    join(cluster, client.trim()).fails_naming(&["client"]);
    let expired = cluster
        .run(&["token", "create", "--role", "agent", "--ttl", "1ms"])
        .ok()
        .stdout;
    join(cluster, expired.trim()).fails_naming(&["expired"]);
    let revoked = cluster
        .run(&["token", "create", "--role", "agent"])
        .ok()
        .stdout;
    let list = cluster.run(&["token", "list"]).ok().stdout;
    let newest = list
        .lines()
        .find(|line| line.contains("in 59 min") && line.contains("agent"))
        .unwrap();
    cluster
        .run(&["token", "revoke", newest.split_whitespace().next().unwrap()])
        .ok();
    join(cluster, revoked.trim()).fails_naming(&["token"]);
    assert!(
        cluster
            .run(&["status", "--json"])
            .ok()
            .stdout
            .matches("\"node\"")
            .count()
            == 4
    );
    // The client token is still valid after the failed attempt.
    let file = cluster.path("client.toml");
    let token_file = cluster.path("client.token");
    fs::write(&token_file, client).unwrap();
    cluster
        .run(&[
            "client",
            "join",
            "--token-file",
            &token_file,
            "--cluster",
            &file,
        ])
        .ok();
    let as_client = cluster.daemons.binary().with_cluster(file);
    as_client.run(["status"]).ok();
    as_client
        .run(["token", "create", "--role", "agent"])
        .fails_naming(&["denied"]);
}

fn another_cluster(cluster: &mut ManualCluster) {
    let (address, output, _) = cluster.daemons.bootstrap("stranger", &[]);
    let token = printed_tokens(&output, "agent").remove(0);
    let data = cluster.path("a1");
    let backend = format!("{}=1GiB", cluster.path("stranger-disk"));
    let listen = free_address();
    let place = place("a1", "ams", &listen, &data);
    let other = cluster.run(
        &[
            &["agent", "join", &token, "--backend", &backend][..],
            &place,
        ]
        .concat(),
    );
    assert!(other.code == 1, "{other:?}");
    // The certificate of one cluster with the address of another: both sides refuse the connection.
    let ours = fs::read_to_string(cluster.path("m1.toml")).unwrap();
    let wrong = cluster.path("wrong.toml");
    let crossed: String = ours
        .lines()
        .map(|line| match line.starts_with("endpoints") {
            true => format!("endpoints = [\"{address}\"]\n"),
            false => format!("{line}\n"),
        })
        .collect();
    fs::write(&wrong, crossed).unwrap();
    // The usual home directory has saved the right addresses.
    let elsewhere = Binary::new(crate::harness::PROGRAM, cluster.path("empty-home"));
    let refused = elsewhere.with_cluster(wrong).run(["status"]);
    assert!(refused.code > 0 && refused.stdout.is_empty(), "{refused:?}");
    assert_eq!(cluster.daemons.stop("stranger"), Some(0));
}

fn mounts(cluster: &mut ManualCluster) {
    let mount = cluster.path("mnt");
    let state = cluster.path("state");
    fs::create_dir(&mount).unwrap();
    cluster.run(&["mount", "nothing", &mount]).code_is(10);
    let wrong = cluster.path("other.kit");
    cluster
        .run(&[
            "mount",
            "photos",
            &mount,
            "--state-dir",
            &state,
            "--kit",
            &wrong,
        ])
        .code_is(12);
    let damaged = cluster.path("damaged.kit");
    let kit = fs::read_to_string(cluster.path("photos.kit")).unwrap();
    // More damage than the second copy in the kit can repair.
    fs::write(&damaged, &kit[..kit.len() / 4]).unwrap();
    cluster
        .run(&[
            "mount",
            "photos",
            &mount,
            "--state-dir",
            &state,
            "--kit",
            &damaged,
        ])
        .fails_naming(&["damaged.kit"]);
    assert!(!process::is_mounted(Path::new(&mount)));
    // Creating the volume has saved its kit on this machine.
    cluster.run(&["mount", "photos", &mount]).ok();
    assert!(process::is_mounted(Path::new(&mount)));
    fs::write(Path::new(&mount).join("a"), b"hello").unwrap();
    cluster
        .run(&["mount", "photos", &mount])
        .fails_naming(&["mounted"]);
    cluster.run(&["sync", &mount]).ok();
    let second = cluster.path("second");
    fs::create_dir(&second).unwrap();
    let kit = cluster.path("photos.kit");
    let held = cluster.run(&[
        "mount",
        "photos",
        &second,
        "--state-dir",
        &state,
        "--kit",
        &kit,
    ]);
    held.code_is(11).fails_naming(&["--takeover"]);
    cluster
        .run(&["volume", "rm", "photos", "--apply"])
        .code_is(11);
    cluster.run(&["umount", &mount]).ok();
    assert!(!process::is_mounted(Path::new(&mount)));
    cluster
        .run(&["umount", &mount])
        .fails_naming(&["not inside a mounted"]);
    // Mount elsewhere, with the kit alone.
    let bare = cluster.daemons.binary().with_cluster("");
    bare.run([
        "mount",
        "photos",
        &second,
        "--state-dir",
        &state,
        "--kit",
        &kit,
    ])
    .ok();
    assert_eq!(fs::read(Path::new(&second).join("a")).unwrap(), b"hello");
    cluster.run(&["umount", &second]).ok();
    // The state directory belongs to another volume.
    let wrong = cluster.run(&[
        "mount",
        "other",
        &second,
        "--state-dir",
        &state,
        "--kit",
        &cluster.path("other.kit"),
    ]);
    wrong.fails_naming(&["belongs to"]);
    cluster.run(&["volume", "rm", "other", "--apply"]).ok();
}

/// Sends garbage instead of TLS to every port. That must not affect the cluster.
fn garbage(cluster: &ManualCluster) {
    for address in cluster.metads.iter().chain(&cluster.agents) {
        let mut stream = TcpStream::connect(address).unwrap();
        stream
            .set_read_timeout(Some(Duration::from_secs(20)))
            .unwrap();
        let _ = stream.write_all(&[0x2a; 4_096]);
        let mut answer = Vec::new();
        let _ = stream.read_to_end(&mut answer);
        assert!(
            answer.len() < 1_024,
            "{address} answered {} bytes to garbage",
            answer.len()
        );
    }
    cluster.run(&["status"]).ok();
    wait_for("health after the garbage", || {
        let output = cluster.run(&["health"]);
        holds(output.code == 0, cluster.run(&["status"]).stdout)
    });
}

/// Agents that joined while there was one metad only knew that one, and counted as dead when it died.
fn first_metad_dies(cluster: &mut ManualCluster) {
    cluster.run(&["metad", "members"]).ok();
    wait_for("the agents to know all metads", || {
        let known = ["a1", "a2"].map(|name| {
            let path = Path::new(&cluster.path(name)).join("agent.toml");
            fs::read_to_string(path).unwrap_or_default()
        });
        let all = |text: &String| cluster.metads.iter().all(|metad| text.contains(metad));
        holds(known.iter().all(all), "one is not known")
    });
    let sessions = |cluster: &ManualCluster, name: &str| {
        let log = cluster.daemons.log(name);
        log.matches("session with metad begins").count()
    };
    // Agents begin a new session only if the leader stops, and a stall may have caused an election.
    wait_for_success("m1 to lead", || cluster.run(&["metad", "transfer", "m1"]));
    let before = ["a1", "a2"].map(|name| sessions(cluster, name));
    assert_eq!(cluster.daemons.stop("m1"), Some(0));
    wait_for("the agents to find the new leader", || {
        let now = ["a1", "a2"].map(|name| sessions(cluster, name));
        holds(
            now[0] > before[0] && now[1] > before[1],
            format!("{before:?} {now:?}"),
        )
    });
    cluster.run(&["status"]).ok();
    cluster.daemons.serve("metad", "m1", &[]);
    wait_for_success("three metads again", || cluster.run(&["health"]));
}

fn no_quorum(cluster: &mut ManualCluster) {
    for name in ["m2", "m3"] {
        assert_eq!(
            cluster.daemons.stop(name),
            Some(0),
            "{name}: {}",
            cluster.daemons.log(name)
        );
    }
    let refused = cluster.run(&[
        "volume",
        "create",
        "late",
        "--policy",
        "2+2",
        "--kit",
        &cluster.path("late.kit"),
    ]);
    refused.code_is(13);
    let health = cluster.run(&["health"]);
    assert!(health.code >= 2, "{health:?}");
    cluster.daemons.serve("metad", "m2", &[]);
    wait_for("a quorum again", || {
        let output = cluster.run(&["volume", "list", "--json"]);
        holds(
            output.code == 0 && output.stdout.contains("photos"),
            &output.stderr,
        )
    });
    for name in ["a1", "a2", "m2", "m1"] {
        assert_eq!(
            cluster.daemons.stop(name),
            Some(0),
            "{name}: {}",
            cluster.daemons.log(name)
        );
    }
}
