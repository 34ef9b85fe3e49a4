//! Three metadata nodes under partitions, kill -9, SIGSTOP and full disks, judged by all checkers. `just soak`
//! and `just jepsen` run longer, with membership changes and other seeds.

use crate::harness::PROGRAM;
use qsfs_jepsen_tests::metad::plan::FaultKind;
use qsfs_jepsen_tests::metad::run::{RunOptions, run};
use qsfs_jepsen_tests::metad::sandbox;
use qsfs_jepsen_tests::metad::testbed::Disk;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

#[test]
fn metad_upholds_its_guarantees_under_faults() {
    if !sandbox::is_inside("metad_faults::metad_upholds_its_guarantees_under_faults") {
        return;
    }
    // In the directory of the sandbox, which `QSFS_TEST_KEEP` keeps.
    let [out, work] = ["out", "work"].map(|name| std::env::temp_dir().join(name));
    fs::create_dir(&out).unwrap();
    fs::create_dir(&work).unwrap();
    let report = run(RunOptions {
        seed: 1,
        time: Duration::from_secs(25),
        kinds: vec![
            FaultKind::Partition,
            FaultKind::Kill,
            FaultKind::Stop,
            FaultKind::Disk,
        ],
        clients: 5,
        disk: Disk::Tmpfs,
        out,
        work,
        binary: PathBuf::from(PROGRAM),
    })
    .unwrap();
    assert!(report.is_well(), "{report}");
}
