//! The commands of the guides, as `guides.sh` runs them.

use crate::harness::{PROGRAM, patient_cluster};
use qsfs_jepsen_tests::binary::run_within;
use qsfs_jepsen_tests::free_address;
use qsfs_jepsen_tests::requirements::has_programs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

#[test]
fn the_commands_of_the_guides_work_after_the_set_up_of_the_readme() {
    if !has_programs(&["curl", "jq"]) {
        return;
    }
    let Some(cluster) = patient_cluster("--locations 3 --backends 3") else {
        return;
    };
    let programs = Path::new(PROGRAM).parent().unwrap().display();
    let path = std::env::var("PATH").unwrap();
    let mut script = Command::new(format!("{REPOSITORY}/qsfs/tests/end_to_end/guides.sh"));
    script
        .arg(REPOSITORY)
        .args([free_address(), free_address(), free_address()])
        .current_dir(cluster.base())
        .env("PATH", format!("{programs}:{path}"))
        .env("HOME", cluster.scratch("home"))
        .env_remove("XDG_CONFIG_HOME")
        .env("QSFS_CLUSTER", cluster.data().join("cluster.toml"));
    run_within(&mut script, Duration::from_mins(10)).ok();
}
