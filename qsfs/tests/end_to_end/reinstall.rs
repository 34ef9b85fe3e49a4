//! Machines lose their system disks, and disks are moved and copied, in a cluster with retention.

use crate::filled_cluster::assert_has;
use crate::manual_cluster::ManualCluster;
use qsfs_jepsen_tests::dev_cluster::{shell, skip_reason};
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{CommandOutput, free_address, wait_for, wait_for_success};
use qsfs_proto::status::Status;

/// Three machines with a metadata node and an agent each. The agent `a2` has two disks and a delay of deletions.
struct ThreeMachines(ManualCluster);

impl ThreeMachines {
    fn start() -> Self {
        let mut cluster =
            ManualCluster::with_three_nodes("--heartbeat 200ms --down-after 10s --lost-after 1h");
        cluster.join_agent("a1", "ams", 1, &[]);
        cluster.wait_for(3, 1);
        cluster.join_agent("a2", "par", 2, &["--delete-delay", "1d"]);
        cluster.wait_for(3, 3);
        cluster.join_agent("a3", "fra", 1, &[]);
        cluster.wait_for(3, 4);
        let test = Self(cluster);
        test.admin(
            "volume create photos --policy 2+1 --survive location=1 --retain 1h --kit ~/photos.kit",
        );
        test.shell("mkdir mnt expected");
        test.admin("mount photos ~/mnt --kit ~/photos.kit --state-dir ~/state");
        test.store("first");
        test
    }

    fn shell(&self, line: &str) -> String {
        shell(self.0.daemons.base(), line)
    }

    /// Runs a command with the admin's cluster file. `~` is the directory of the test.
    fn run(&self, line: &str) -> CommandOutput {
        let line = line.replace("~/", &self.0.path(""));
        self.0.qsfs.run(line.split_whitespace())
    }

    fn admin(&self, line: &str) -> String {
        wait_for_success(line, || self.run(line)).stdout
    }

    fn token(&self, role: &str) -> String {
        self.admin(&format!("--local-admin=~/m1 token create --role {role}"))
    }

    fn store(&self, name: &str) {
        self.shell(&format!(
            "head -c 1000000 /dev/urandom | tee expected/{name} > mnt/{name}"
        ));
        self.admin("sync ~/mnt");
    }

    /// Joins an agent with the data directory `data` and one disk.
    fn join(&self, data: &str, place: &str, disk: &str) -> CommandOutput {
        let (location, name) = place.split_once('/').unwrap();
        self.run(&format!(
            "agent join {} --location {location} --name {name} --data ~/{data} --listen {} --backend ~/{disk}=2GiB \
             --no-serve",
            self.token("agent"),
            free_address()
        ))
    }

    /// Joins and starts a new agent with the disk of one that was stopped.
    fn take_over(&mut self, place: &str, disk: &str) {
        let (_, name) = place.split_once('/').unwrap();
        wait_for_success("the join", || self.join(name, place, disk));
        self.0.daemons.serve("agent", name, &[]);
    }

    /// Waits until the backends 1 to 4 are as `wanted`, such as `a1 up`.
    fn wait_for_backends(&self, wanted: [&str; 4]) -> Status {
        self.0.qsfs.wait_status(&format!("{wanted:?}"), |status| {
            let backends = status.backends.iter();
            backends
                .map(|backend| format!("{} {}", backend.node, backend.state))
                .eq(wanted)
        })
    }

    fn wait_for_log(&self, name: &str, words: &str) -> String {
        wait_for(words, || {
            let log = self.0.daemons.log(name);
            holds(log.contains(words), &log).map(|()| log)
        })
    }

    fn reinstall_metadata_node(&mut self) {
        self.0.daemons.kill("m2");
        self.shell("rm -r m2");
        let join = format!(
            "metad join {} --name m2 --location par --listen {} --data ~/m2 --no-serve",
            self.token("metad"),
            self.0.metads[1]
        );
        let advice = "metad remove m2 --apply --local-admin";
        self.run(&join).fails_naming(&[advice, "same token"]);
        self.admin(&format!("{advice}=~/m1"));
        self.run(&join).ok();
        self.0.daemons.serve("metad", "m2", &[]);
    }

    fn reinstall_agent(&mut self) {
        self.0.daemons.kill("a2");
        self.shell("rm -r a2");
        let joined = wait_for_success("the join", || self.join("a2", "par/a2", "a2-disk1"));
        assert_has(
            &joined.stdout,
            &[
                "is backend 2 of par/a2",
                "delays them by",
                "backend 3 of this machine",
            ],
        );
        assert_has(
            &self.shell("cat a2/agent.toml a2/has-retention"),
            &["delete_delay_s = 86400", "yes"],
        );
        self.0.daemons.serve("agent", "a2", &[]);
        self.wait_for_backends(["a1 up", "a2 up", "a2 down", "a3 up"]);
        let attached = self.admin("backend attach ~/a2-disk2=1GiB --data ~/a2 --apply");
        assert_has(&attached, &["is backend 3 of par/a2"]);
        let status = self.wait_for_backends(["a1 up", "a2 up", "a2 up", "a3 up"]);
        assert_eq!(status.backends[1].capacity_bytes, 2 << 30);
        assert_has(
            &self.wait_for_log("a2", "checked which shards"),
            &["missing=0"],
        );
        assert_has(&self.admin("client list"), &["fenced"]);
    }
}

/// `agent join` refused the disks of its own machine, so a dead system disk cost a rebuild of all their shards.
#[test]
fn disks_return_under_their_ids_and_a_copy_is_never_a_second_backend() {
    if skip_reason().is_some() {
        return;
    }
    let mut test = ThreeMachines::start();
    test.reinstall_metadata_node();
    test.reinstall_agent();
    test.0.wait_for(3, 4);

    eprintln!("-- a copy is refused beside its original");
    test.0.daemons.stop("a3");
    test.shell("cp -a a3-disk1 copy && cp -a copy keyless && rm keyless/qsfs-rejoin.toml");
    test.0.daemons.serve("agent", "a3", &[]);
    test.wait_for_log("a3", "session with metad begins");
    test.wait_for_backends(["a1 up", "a2 up", "a2 up", "a3 up"]);
    test.store("second");
    test.join("a4", "fra/a4", "a3-disk1")
        .fails_naming(&["in use by fra/a3"]);
    test.join("a4", "fra/a4", "copy")
        .fails_naming(&["a copy of backend 4"]);
    test.shell("cmp copy/qsfs-backend.toml a3-disk1/qsfs-backend.toml");

    eprintln!("-- the refusal of a whole disk names the backend on it");
    test.shell("mkdir disk && cp -a copy disk/qsfs");
    test.join("a5", "fra/a5", "disk")
        .fails_naming(&["contains the backend", "disk/qsfs;"]);

    eprintln!("-- a token and the name of an absent agent do not give its backend");
    test.0.daemons.stop("a3");
    wait_for("the refusal", || {
        let refused = test.join("keyless-data", "fra/a3", "keyless");
        holds(
            refused.stderr.contains("not have the key of backend 4"),
            refused.stderr,
        )
    });

    eprintln!("-- the copy replaces the original, and gets the shards that it lacks");
    test.join("a4", "fra/a4", "copy").ok();
    test.0.daemons.serve("agent", "a4", &[]);
    let log = test.wait_for_log("a4", "checked which shards");
    assert!(!log.contains("missing=0"), "{log}");
    test.0.daemons.serve("agent", "a3", &[]);
    test.wait_for_log("a3", "another agent has taken this backend over");
    test.wait_for_backends(["a1 up", "a2 up", "a2 up", "a4 up"]);
    test.0.qsfs.wait_status("the repair", |status| {
        status.volumes[0].below_policy == 0 && status.resilver.pending_shards == 0
    });
    assert_has(
        &test.shell("cat copy/README.txt"),
        &["Backend: 4\n", "Machine: a4\n"],
    );
    assert_has(&test.admin("audit"), &["taken over from fra/a3"]);
    test.0.daemons.kill("a1");
    test.admin("cache evict ~/mnt --all");
    test.shell("cmp expected/first mnt/first && cmp expected/second mnt/second");
}

/// The repairs had been given up while two old copies stood in, so the data counted as unreadable for another hour.
#[test]
fn original_disks_that_return_end_the_loss_that_old_copies_have_caused() {
    if skip_reason().is_some() {
        return;
    }
    let mut test = ThreeMachines::start();
    for (agent, copy) in [("a1", "ams-copy"), ("a3", "fra-copy")] {
        test.0.daemons.stop(agent);
        test.shell(&format!("cp -a {agent}-disk1 {copy}"));
        test.0.daemons.serve("agent", agent, &[]);
        test.wait_for_log(agent, "session with metad begins");
    }
    test.wait_for_backends(["a1 up", "a2 up", "a2 up", "a3 up"]);
    test.store("second");
    // The writer would store the lost shards again.
    test.admin("umount ~/mnt");
    // Both agents stop first, so that neither copy is repaired from the other original.
    test.0.daemons.stop("a1");
    test.0.daemons.stop("a3");
    test.take_over("ams/b1", "ams-copy");
    test.take_over("fra/b3", "fra-copy");
    test.0.qsfs.wait_status("the end of the repairs", |status| {
        format!("{:?}", status.findings).contains("needs 2 shards")
    });
    test.0.daemons.stop("b1");
    test.0.daemons.stop("b3");
    test.take_over("ams/c1", "a1-disk1");
    test.take_over("fra/c3", "a3-disk1");
    test.0.qsfs.wait_status("the repair", |status| {
        status.volumes[0].below_policy == 0 && status.resilver.pending_shards == 0
    });
}
