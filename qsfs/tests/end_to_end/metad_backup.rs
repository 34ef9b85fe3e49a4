//! Backup and disaster recovery of the metadata: backup, verify, restore, recover, inspect, and watch.

mod forks;

use crate::manual_cluster::ManualCluster;
use qsfs_jepsen_tests::binary::Binary;
use qsfs_jepsen_tests::daemons::{place, printed_tokens};
use qsfs_jepsen_tests::dev_cluster::skip_reason;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{free_address, wait_for, wait_for_success};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

fn wait_for_voters(qsfs: &Binary, voters: u32) {
    qsfs.wait_status("the voters", |status| {
        status.quorum.voters == voters && status.quorum.healthy == voters
    });
}

/// Creates tokens, as recognisable changes of the state.
fn create_tokens(qsfs: &Binary, count: usize) {
    for _ in 0..count {
        qsfs.run(["token", "create", "--role", "client"]).ok();
    }
}

fn count_tokens(qsfs: &Binary) -> usize {
    let output = qsfs.run(["token", "list"]).ok().stdout;
    output
        .lines()
        .filter(|line| line.contains("client"))
        .count()
}

fn start() -> ManualCluster {
    let cluster = ManualCluster::with_three_nodes("");
    wait_for_voters(&cluster.qsfs, 3);
    cluster
}

#[test]
fn a_cluster_is_restored_from_a_backup_and_from_its_last_survivor() {
    let mut cluster = start();
    create_tokens(&cluster.qsfs, 3);
    let backup = back_up(&cluster);
    create_tokens(&cluster.qsfs, 2);
    for name in ["m1", "m2", "m3"] {
        cluster.daemons.stop(name);
    }
    inspect_node(&cluster);
    restore_backup(&mut cluster, &backup);
    recover_survivor(&mut cluster);
}

fn back_up(cluster: &ManualCluster) -> String {
    let data = cluster.daemons.path("m1");
    let file = cluster.daemons.path("meta.backup");
    let backup = ["metad", "backup", "--data", &data, "--to", &file];
    let output = cluster.qsfs.run(backup).ok().stdout;
    assert!(output.contains("intact"), "{output}");
    for name in [file.clone(), format!("{file}.ca-key.pem")] {
        let mode = fs::metadata(name).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }
    cluster.qsfs.run(backup).fails_naming(&["exists already"]);
    cluster.qsfs.run(["metad", "verify", &file]).ok();
    let mut bytes = fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    let rotten = cluster.daemons.path("rotten.backup");
    fs::write(&rotten, bytes).unwrap();
    cluster
        .qsfs
        .run(["metad", "verify", &rotten])
        .fails_naming(&["damaged"]);
    file
}

fn inspect_node(cluster: &ManualCluster) {
    let data = cluster.daemons.path("m2");
    let output = cluster
        .qsfs
        .run(["metad", "inspect", "--data", &data])
        .ok()
        .stdout;
    for word in ["vote", "segment", "whole: entries", "state", "3 metads"] {
        assert!(output.contains(word), "{word} is missing:\n{output}");
    }
    assert!(!output.contains("DAMAGED"), "{output}");
}

fn restore_backup(cluster: &mut ManualCluster, backup: &str) {
    let address = free_address();
    let data = cluster.daemons.path("n1");
    let file = format!("{data}/cluster.toml");
    let mut arguments = vec!["metad", "restore", backup];
    arguments.extend(place("n1", "ams", &address, &data));
    let qsfs = cluster.daemons.binary().with_cluster(&file);
    let plan = qsfs.run(&arguments).ok().stdout;
    assert!(
        plan.contains("is lost") && plan.contains("--apply"),
        "{plan}"
    );
    assert!(!Path::new(&data).exists());
    arguments.push("--apply");
    let output = qsfs.run(&arguments).ok().stdout;
    cluster.daemons.serve("metad", "n1", &[]);
    wait_for_voters(&qsfs, 1);
    assert_eq!(
        count_tokens(&qsfs),
        3,
        "what was there when it was backed up"
    );
    let tokens = printed_tokens(output.lines(), "metad");
    cluster.daemons.join_metad("n2", "par", &tokens[0]);
    cluster.daemons.join_metad("n3", "fra", &tokens[1]);
    wait_for_voters(&qsfs, 3);
    create_tokens(&qsfs, 1);
    // The nodes that joined have the complete state: nothing is missing without the first one.
    cluster.daemons.stop("n1");
    qsfs.wait_for_leader();
    assert_eq!(count_tokens(&qsfs), 4);
    let plan = qsfs.run(["metad", "remove", "n1"]).ok().stdout;
    assert!(plan.contains("--apply"), "{plan}");
    qsfs.run(["metad", "remove", "n1", "--apply"]).ok();
    wait_for_voters(&qsfs, 2);
    cluster.qsfs = qsfs;
}

fn recover_survivor(cluster: &mut ManualCluster) {
    for name in ["n2", "n3"] {
        cluster.daemons.stop(name);
    }
    let data = cluster.daemons.path("n3");
    let file = format!("{data}/cluster.toml");
    let qsfs = cluster.daemons.binary().with_cluster(&file);
    let plan = qsfs.run(["metad", "recover", "--data", &data]).ok().stdout;
    assert!(
        plan.contains("n3 holds everything") && plan.contains("is lost"),
        "{plan}"
    );
    let output = qsfs
        .run(["metad", "recover", "--data", &data, "--apply"])
        .ok()
        .stdout;
    cluster.daemons.serve("metad", "n3", &[]);
    wait_for_voters(&qsfs, 1);
    assert_eq!(count_tokens(&qsfs), 4);
    cluster
        .daemons
        .join_metad("o1", "ams", &printed_tokens(output.lines(), "metad")[0]);
    wait_for_voters(&qsfs, 2);
}

fn status(qsfs: &Binary) -> Result<serde_json::Value, String> {
    let output = qsfs.run(["status", "--json"]);
    serde_json::from_str(&output.stdout).map_err(|_| output.stderr)
}

#[test]
fn changes_are_watched_and_status_without_a_quorum_shows_its_age() {
    let mut cluster = start();
    let before = status(&cluster.qsfs).unwrap()["quorum"]["applied"].to_string();
    for rebuilds in ["3", "4"] {
        let change = ["metad", "settings", "--rebuilds", rebuilds];
        cluster.qsfs.run(change).ok();
    }
    let watch = [
        "metad", "watch", "--after", &before, "--count", "2", "--json",
    ];
    let output = cluster.qsfs.run(watch).ok().stdout;
    let lines: Vec<serde_json::Value> = output
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let began = &lines[0];
    assert_eq!(
        (&began["event"], &began["index"].to_string()),
        (&"began".into(), &before)
    );
    let changes: Vec<_> = lines
        .iter()
        .filter(|line| line["event"] == "changes")
        .collect();
    let rebuilds = changes
        .iter()
        .map(|line| &line["changes"][0]["settings"]["rebuilds_max"]);
    assert_eq!(rebuilds.collect::<Vec<_>>(), [3, 4]);
    assert!(changes[0]["index"].as_u64() < changes[1]["index"].as_u64());
    let output = cluster
        .qsfs
        .run(["metad", "watch", "--after", &before, "--count", "1"])
        .ok()
        .stdout;
    assert!(output.contains("settings changed"), "{output}");

    // m1 keeps running; it was up to date until now.
    for name in ["m2", "m3"] {
        cluster.daemons.stop(name);
    }
    wait_for("no quorum", || {
        let status = status(&cluster.qsfs)?;
        let told = |finding: &&serde_json::Value| finding["name"] == "NO_QUORUM";
        let finding = status["findings"]
            .as_array()
            .into_iter()
            .flatten()
            .find(told);
        let text = finding.map_or("", |finding| finding["text"].as_str().unwrap());
        holds(
            status["verdict"] == "critical"
                && text.contains("it was up to date")
                && ["m2 (", "m3 ("].iter().all(|name| text.contains(name))
                && !text.contains("m1 (")
                && status["quorum"]["leader"] == "",
            &status,
        )
    });
    // Without a quorum, these commands still print what is known, and exit with 13.
    for listing in [
        &["status"][..],
        &["status", "--json"],
        &["metad", "members"],
    ] {
        let output = cluster.qsfs.run(listing);
        assert_eq!(output.code, 13, "{listing:?}: {}", output.stdout);
        assert!(output.stdout.contains("m2"), "{}", output.stdout);
    }
    let output = cluster.qsfs.run(["status"]).stdout;
    assert!(
        output.contains("NO QUORUM") && output.contains("at most"),
        "{output}"
    );
    cluster.daemons.stop("m1");
    let output = cluster.qsfs.run(["status", "--json"]);
    assert_eq!(output.code, 13, "{}", output.stderr);
    let nothing: serde_json::Value = serde_json::from_str(&output.stdout).unwrap();
    assert_eq!(nothing["verdict"], "critical");
    assert_eq!(nothing["findings"][0]["name"], "NO_QUORUM");
}

/// Starts one metad, one agent with three backends, and a volume `v` on them.
fn small_cluster() -> ManualCluster {
    let mut cluster = ManualCluster::bootstrap("--heartbeat 300ms --lease-ttl 3s");
    cluster.join_agent("a1", "ams", 3, &[]);
    cluster.wait_for_backends("a1");
    let kit = cluster.path("v.kit");
    cluster
        .run(&["volume", "create", "v", "--policy", "2+1", "--kit", &kit])
        .ok();
    cluster
}

impl ManualCluster {
    fn wait_for_backends(&self, agent: &str) {
        self.qsfs.wait_status("three backends", |status| {
            let up = status
                .backends
                .iter()
                .filter(|backend| backend.node == agent && backend.state == "up");
            up.count() == 3
        });
    }

    /// Mounts `v` at a directory with its own state directory.
    fn mount(&self, name: &str, more: &[&str]) -> std::path::PathBuf {
        let mount = self.daemons.base().join(name);
        fs::create_dir_all(&mount).unwrap();
        let path = mount.to_str().unwrap();
        let state = self.daemons.path(&format!("{name}-state"));
        let kit = self.daemons.path("v.kit");
        let usual = ["mount", "v", path, "--state-dir", &state, "--kit", &kit];
        self.qsfs.run([&usual, more].concat()).ok();
        mount
    }

    fn on(&self, verb: &[&str], mount: &Path, more: &[&str]) {
        let path = mount.to_str().unwrap();
        self.qsfs.run([verb, &[path], more].concat()).ok();
    }

    fn back_up(&self) -> String {
        let data = self.daemons.path("m1");
        let file = self.daemons.path("v.backup");
        let backup = ["metad", "backup", "--data", &data, "--to", &file];
        self.qsfs.run(backup).ok();
        file
    }

    /// Replaces the only metad by one that is restored from the backup, at the same address.
    fn restore(&mut self, backup: &str) {
        self.daemons.stop("m1");
        let data = self.daemons.path("n1");
        let mut restore = vec!["metad", "restore", backup, "--apply"];
        restore.extend(place("n1", "ams", &self.metads[0], &data));
        self.qsfs.run(&restore).ok();
        self.daemons.serve("metad", "n1", &[]);
    }
}

fn write(mount: &Path, names: &[&str]) {
    for name in names {
        fs::write(mount.join(name), name.repeat(100_000)).unwrap();
    }
}

fn check(mount: &Path, names: &[&str]) {
    for name in names {
        let found = fs::read(mount.join(name)).unwrap();
        assert!(found == name.repeat(100_000).as_bytes(), "{name}");
    }
}

/// Data that was committed after the backup was lost: it had been evicted, or the next mount could not read it.
#[test]
fn files_newer_than_the_restored_backup_are_kept() {
    if skip_reason().is_some() {
        return;
    }
    let mut cluster = small_cluster();
    let mount = cluster.mount("mnt", &[]);
    write(&mount, &["old"]);
    cluster.on(&["sync"], &mount, &[]);
    let backup = cluster.back_up();
    // The next mount has an epoch that the backup does not contain.
    cluster.on(&["umount"], &mount, &[]);
    cluster.mount("mnt", &[]);
    write(&mount, &["evicted"]);
    cluster.on(&["sync"], &mount, &[]);
    cluster.on(&["cache", "evict"], &mount, &["--all"]);
    write(&mount, &["local"]);
    cluster.on(&["sync"], &mount, &[]);
    eprintln!("-- the mount runs while metad is restored");
    cluster.restore(&backup);
    write(&mount, &["later"]);
    cluster.on(&["sync"], &mount, &[]);
    cluster.on(&["cache", "evict"], &mount, &["--all"]);
    let all = ["old", "evicted", "local", "later"];
    check(&mount, &all);
    wait_for("nothing to complain about", || {
        let status = status(&cluster.qsfs)?;
        let findings = status["findings"].as_array().unwrap();
        let bad = ["PUSH_BLOCKED", "DATA_UNREADABLE", "POLICY_BELOW"];
        let is_bad = |one: &serde_json::Value| bad.iter().any(|name| one["name"] == *name);
        holds(!findings.iter().any(is_bad), &status)
    });
    cluster.on(&["cache", "evict"], &mount, &["--all"]);
    cluster.on(&["umount"], &mount, &[]);
    cluster.mount("mnt", &[]);
    check(&mount, &all);
    cluster.on(&["umount"], &mount, &[]);
    eprintln!("-- another machine");
    let other = cluster.mount("other", &[]);
    check(&other, &all);
    cluster.on(&["umount"], &other, &[]);
}

/// Unpushed data that the local disk could not read was reported only after a sync had failed.
#[test]
fn unreadable_unpushed_data_is_a_finding() {
    if skip_reason().is_some() {
        return;
    }
    let cluster = small_cluster();
    let mount = cluster.mount("mnt", &[]);
    write(&mount, &["at risk"]);
    fs::File::open(mount.join("at risk"))
        .unwrap()
        .sync_all()
        .unwrap();
    let datafiles = fs::read_dir(cluster.daemons.base().join("mnt-state/datafiles")).unwrap();
    let mut paths = datafiles.map(|entry| entry.unwrap().path());
    let is_open = |path: &std::path::PathBuf| path.to_str().unwrap().ends_with(".data.open");
    let datafile = paths.find(is_open).unwrap();
    let good = fs::read(&datafile).unwrap();
    let mut bad = good.clone();
    // The parity would repair one page.
    bad[5_000] ^= 1;
    bad[10_000] ^= 1;
    fs::write(&datafile, bad).unwrap();
    // Drop the page cache, so that reads reach the disk.
    cluster.on(&["cache", "evict"], &mount, &["--all"]);
    assert!(fs::read(mount.join("at risk")).is_err());
    let blocked = || {
        let status = status(&cluster.qsfs)?;
        let findings = status["findings"].as_array().unwrap();
        let found = findings.iter().find(|one| one["name"] == "PUSH_BLOCKED");
        Ok::<_, String>(found.map_or(String::new(), |one| one["text"].to_string()))
    };
    let name = datafile.file_name().unwrap().to_str().unwrap();
    wait_for("the finding", || {
        let output = blocked()?;
        holds(output.contains(name), &output)
    });
    fs::write(&datafile, good).unwrap();
    wait_for("the finding to go", || {
        let output = blocked()?;
        holds(output.is_empty(), &output)
    });
    cluster.on(&["sync"], &mount, &[]);
    cluster.on(&["cache", "evict"], &mount, &["--all"]);
    check(&mount, &["at risk"]);
    cluster.on(&["umount"], &mount, &[]);
}

/// metad did not know the agent any more, so the shards on it counted as lost although all of them existed.
#[test]
fn an_agent_that_joined_after_the_restored_backup_is_known_again() {
    if skip_reason().is_some() {
        return;
    }
    let mut cluster = small_cluster();
    let backup = cluster.back_up();
    cluster.join_agent("a2", "ams", 3, &[]);
    cluster.wait_for_backends("a2");
    let mount = cluster.mount("mnt", &[]);
    let all = ["one", "two", "three", "four"];
    for name in all {
        write(&mount, &[name]);
        cluster.on(&["sync"], &mount, &[]);
    }
    cluster.on(&["cache", "evict"], &mount, &["--all"]);
    cluster.restore(&backup);
    cluster.wait_for_backends("a2");
    wait_for_success("a sync in full", || {
        cluster.qsfs.run(["sync", mount.to_str().unwrap()])
    });
    cluster.on(&["cache", "evict"], &mount, &["--all"]);
    check(&mount, &all);
    cluster.on(&["umount"], &mount, &[]);
}
