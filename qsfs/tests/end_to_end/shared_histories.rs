//! The checker of histories on three real shared mounts.

use crate::harness::patient_cluster;
use qsfs_jepsen_tests::metad::sandbox;
use qsfs_jepsen_tests::shared::SharedMountFault::{
    DeafenLeader, KillLeader, KillOther, MuteOther, PauseLeader,
};
use qsfs_jepsen_tests::shared::run_on_mounts;

#[test]
fn names_locks_and_contents_hold_under_kills_pauses_and_partitions() {
    if sandbox::is_inside(
        "shared_histories::names_locks_and_contents_hold_under_kills_pauses_and_partitions",
    ) && let Some(cluster) = patient_cluster("--lease-ttl 6s")
    {
        let run = run_on_mounts(
            &cluster,
            &[KillLeader, PauseLeader, KillOther, DeafenLeader, MuteOther],
            1,
        );
        std::fs::write(cluster.base().join("history.txt"), run.calls.join("\n")).unwrap();
        assert!(run.violations.is_empty(), "{run}");
        println!("{run}");
    }
}
