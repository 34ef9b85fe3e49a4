//! Volumes that are removed, and brought back or deleted for good.

use crate::harness::patient_cluster;
use qsfs_jepsen_tests::binary::CommandOutput;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{DevCluster, wait_for};
use serde_json::Value;
use std::fs;
use std::path::Path;

struct Volumes {
    cluster: DevCluster,
    dir: String,
}

impl Volumes {
    fn volume(&self, arguments: &[&str]) -> CommandOutput {
        self.cluster.qsfs(&[&["volume"], arguments].concat())
    }

    fn create(&self, name: &str, kit: &str) {
        let kit = self.cluster.base().join(kit);
        let kit = kit.to_str().unwrap();
        self.volume(&["create", name, "--policy", "4+4", "--kit", kit])
            .ok();
    }

    fn mount(&self, name: &str) -> CommandOutput {
        self.cluster.qsfs(&["mount", name, &self.dir])
    }

    /// Mounts a volume, works on a file in it, and unmounts it.
    fn with_file(&self, name: &str, work: impl FnOnce(&Path)) {
        self.mount(name).ok();
        work(&Path::new(&self.dir).join("file"));
        self.cluster.qsfs(&["umount", &self.dir]).ok();
    }

    /// Names and ids of the removed volumes.
    fn deleted(&self) -> Vec<(String, String)> {
        let output = self.volume(&["list", "--deleted", "--json"]).ok().stdout;
        let output: Value = serde_json::from_str(&output).unwrap();
        assert_eq!(output["schema_version"], 1);
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let rows = output["deleted_volumes"].as_array().unwrap().iter();
        rows.map(|row| (text(&row["name"]), text(&row["id"])))
            .collect()
    }

    fn shards(&self) -> Result<u64, String> {
        let backends = self.cluster.status()?.backends;
        Ok(backends.iter().map(|backend| backend.shards).sum())
    }
}

/// A volume that was removed by mistake was lost at once.
#[test]
fn a_removed_volume_can_be_brought_back_until_it_is_deleted_for_good() {
    let Some(cluster) = patient_cluster("") else {
        return;
    };
    // The test counts the shards of all volumes, so `dev` must have nothing left to push.
    cluster.stop_snapshot_schedule();
    cluster.sync_in_full();
    let dir = cluster.scratch("photos");
    let dir = dir.to_str().unwrap().to_owned();
    let volumes = Volumes { cluster, dir };
    let before = volumes.shards().unwrap();
    volumes.create("photos", "first.kit");
    volumes.with_file("photos", |file| fs::write(file, "hello").unwrap());
    let stored = volumes.shards().unwrap();
    assert!(stored > before);

    let plan = volumes.volume(&["rm", "photos"]).ok().stdout;
    assert!(
        plan.contains("7 d") && plan.contains("volume undelete") && plan.contains("--apply"),
        "{plan}"
    );
    assert_eq!(volumes.deleted(), []);
    volumes.volume(&["rm", "photos", "--apply"]).ok();
    volumes.mount("photos").code_is(10);
    volumes.volume(&["rm", "photos"]).code_is(10);
    assert_eq!(volumes.shards().unwrap(), stored);

    // Another volume gets the name, and is removed as well.
    volumes.create("photos", "second.kit");
    volumes
        .volume(&["undelete", "photos"])
        .code_is(1)
        .fails_naming(&["--as"]);
    let first = volumes.deleted()[0].1.clone();
    volumes.volume(&["rm", "photos", "--apply"]).ok();
    let both = volumes.deleted();
    assert_eq!(both.len(), 2);
    volumes
        .volume(&["undelete", "photos"])
        .code_is(1)
        .fails_naming(&[&both[0].1, &both[1].1]);
    volumes.volume(&["undelete", "nothing"]).code_is(10);
    volumes
        .volume(&["undelete", &first, "--as", "old-photos"])
        .ok();
    volumes.with_file("old-photos", |file| {
        assert_eq!(fs::read(file).unwrap(), b"hello");
    });

    // Both ways to delete for good: without grace, and before the grace is over.
    volumes
        .volume(&["rm", "old-photos", "--now", "--apply"])
        .ok();
    volumes.volume(&["rm", "photos", "--now", "--apply"]).ok();
    assert_eq!(volumes.deleted(), []);
    wait_for("the end of all records", || {
        let shards = volumes.shards()?;
        holds(shards <= before, format!("{shards} shards"))
    });
}
