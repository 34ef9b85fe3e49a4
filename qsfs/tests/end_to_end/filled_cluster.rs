//! A small dev cluster with a file in its volume, for tests of what operators do to a running cluster.

use crate::harness::dev_cluster;
use qsfs_jepsen_tests::DevCluster;
use qsfs_jepsen_tests::binary::{Binary, CommandOutput};
use qsfs_jepsen_tests::dev_cluster::shell;
use serde_json::Value;

pub(crate) struct FilledCluster {
    pub(crate) cluster: DevCluster,
}

impl FilledCluster {
    /// Four agents with one backend each. The volume has a copy of `~/original` as `file`. `None` if mounts are not
    /// possible.
    pub(crate) fn start() -> Option<Self> {
        let cluster = dev_cluster(
            "--backends 2 --policy 2+2 --capacity 1G --datafile-size 4M --tombstone-grace 1s --down-after 8s \
             --lost-after 1h",
        )?;
        let filled = Self { cluster };
        filled.cluster.stop_snapshot_schedule();
        filled.shell("head -c 9000001 /dev/urandom > original && cp original mnt/file");
        filled.cluster.sync_in_full();
        Some(filled)
    }

    /// Runs a command line of `qsfs`, in which `~` is the directory of the test.
    pub(crate) fn run_as(&self, binary: &Binary, line: &str) -> CommandOutput {
        binary.run(self.cluster.words(line))
    }

    /// [`Self::run_as`] the admin.
    pub(crate) fn run(&self, line: &str) -> CommandOutput {
        self.run_as(self.cluster.binary(), line)
    }

    pub(crate) fn output(&self, line: &str) -> String {
        self.run(line).ok().stdout
    }

    pub(crate) fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.output(&format!("{line} --json"))).unwrap()
    }

    pub(crate) fn shell(&self, line: &str) -> String {
        shell(self.cluster.base(), line)
    }

    /// The program on another machine, which has no cluster file.
    pub(crate) fn machine(&self, name: &str) -> Binary {
        Binary::new(self.cluster.binary().path(), self.cluster.scratch(name))
    }

    /// Reads `file` from the backends.
    pub(crate) fn check_file(&self) {
        self.cluster.evict();
        self.shell("cmp original mnt/file");
    }
}

#[track_caller]
pub(crate) fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in:\n{text}");
    }
}
