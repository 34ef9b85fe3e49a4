//! Root works on the files of services that run as another user.

use crate::manual_cluster::ManualCluster;
use qsfs_jepsen_tests::daemons::printed_tokens;
use qsfs_jepsen_tests::dev_cluster::{shell, skip_reason};
use qsfs_jepsen_tests::requirements::is_root_to;
use qsfs_jepsen_tests::wait_for_success;

/// The directories of the services.
const DIRS: &str = "m1 m2 a1 a1-disk1 a1-disk2 state client";

struct RootShell(ManualCluster);

impl RootShell {
    fn shell(&self, line: &str) -> String {
        shell(self.0.daemons.base(), line)
    }

    /// Runs a command of the admin. `~` is the directory of the test.
    fn run(&self, line: &str) -> String {
        let line = line.replace("~/", &self.0.path(""));
        wait_for_success(&line, || self.0.qsfs.run(line.split_whitespace())).stdout
    }

    #[track_caller]
    fn assert_nothing_is_roots(&self, dirs: &str) {
        assert_eq!(self.shell(&format!("find {dirs} -uid 0")), "");
    }

    /// Runs a command, and checks the owners in these directories.
    #[track_caller]
    fn check(&self, line: &str, dirs: &str) -> String {
        let output = self.run(line);
        self.assert_nothing_is_roots(dirs);
        output
    }
}

/// `certificate follow` replaced `agent.toml` by a file that only root could read, and the agent did not start again.
#[test]
fn commands_of_root_leave_the_files_of_a_service_to_its_user() {
    if skip_reason().is_some() || !is_root_to("give files to another user") {
        return;
    }
    let mut cluster = ManualCluster::bootstrap("--down-after 30s");
    cluster.join_metad("m2", "par");
    cluster.join_agent("a1", "ams", 2, &[]);
    cluster.wait_for(2, 2);
    let mut test = RootShell(cluster);
    test.shell("mkdir mnt client gateway shared && chmod 755 client gateway && chmod 1777 shared");
    test.run("volume create photos --policy 1+1 --kit ~/gateway/photos.kit");
    let token = test.0.qsfs.create_token("client");
    test.run(&format!(
        "--cluster ~/client/cluster.toml client join {token}"
    ));
    let mount = "mount photos ~/mnt --kit ~/gateway/photos.kit --state-dir ~/state";
    test.run(mount);
    test.run("umount ~/mnt");
    for name in ["a1", "m2", "m1"] {
        test.0.daemons.stop(name);
    }
    test.shell(&format!("chown -R 65534:65534 {DIRS}"));

    eprintln!("-- root runs the services by hand");
    test.0
        .daemons
        .serve("metad", "m1", &["--notify-after", "1m"]);
    test.0.daemons.serve("metad", "m2", &[]);
    test.0
        .daemons
        .serve("agent", "a1", &["--delete-delay", "1h"]);
    test.run(mount);
    test.shell("echo text > mnt/file");
    test.run("umount ~/mnt");
    test.run("metad backup --data ~/m1 --to ~/backup");
    test.run("--cluster ~/client/cluster.toml certificate renew");

    eprintln!("-- a kit stays readable for its group, but a planted file gets no secret");
    test.shell("chgrp 65534 gateway/photos.kit && chmod 640 gateway/photos.kit");
    test.shell("cp gateway/photos.kit shared/planted.kit && chown 65534 shared/planted.kit");
    for kit in ["gateway/photos.kit", "shared/planted.kit"] {
        let path = test.0.daemons.base().join(kit);
        qsfs_volume::kit::RecoveryKit::load(&path)
            .unwrap()
            .save(&path)
            .unwrap();
    }
    let owners = test.shell("stat -c '%u %g %a' gateway/photos.kit shared/planted.kit");
    assert_eq!(
        owners.lines().collect::<Vec<_>>(),
        ["0 65534 640", "0 0 600"]
    );
    for name in ["a1", "m2", "m1"] {
        test.0.daemons.stop(name);
    }
    test.assert_nothing_is_roots(DIRS);

    eprintln!("-- links in the directory of a service give it no other file");
    test.shell("touch secret && ln secret m1/hard && ln -s ../gateway m1/soft");
    test.run("metad inspect --data ~/m1");
    assert_eq!(
        test.shell("find secret gateway ! -uid 0 && rm m1/hard m1/soft"),
        ""
    );

    eprintln!("-- root replaces the authority");
    test.check("certificate renew --data ~/m1", DIRS);
    let printed = test.check("certificate replace-authority --data ~/m1 --apply", DIRS);
    test.0.daemons.serve("metad", "m1", &[]);
    for (role, data) in [("agent", "a1"), ("metad", "m2")] {
        let token = printed_tokens(printed.lines(), role).remove(0);
        std::fs::write(test.0.path("token"), token).unwrap();
        test.check(
            &format!("certificate follow --data ~/{data} --token-file ~/token"),
            data,
        );
    }
    test.check("certificate renew --data ~/a1", "a1");
    test.0.daemons.stop("m1");
    test.check("metad inspect --data ~/m1", DIRS);
}
