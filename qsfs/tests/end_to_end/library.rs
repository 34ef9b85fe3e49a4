//! Uses a volume through `qsfs_volume::Volume`, without a mount.

#[path = "../../../client/volume/examples/files.rs"]
#[expect(dead_code, reason = "the test calls the example without its `main`")]
mod example;

use crate::harness::dev_cluster;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_volume::control::{Client, requests};
use qsfs_volume::{Volume, VolumeOptions};
use std::fs;

#[test]
fn the_example_and_a_mount_read_what_the_other_has_written() {
    let Some(cluster) = dev_cluster("--datafile-size 1MiB") else {
        return;
    };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let kit = cluster.data().join("volume.kit");
    let run_example = |state_dir: &str, action: &str, name: &str, input: &[u8]| {
        let state_dir = cluster.scratch(state_dir);
        let arguments = [
            "dev",
            kit.to_str().unwrap(),
            state_dir.to_str().unwrap(),
            action,
            name,
        ];
        let arguments = arguments.map(str::to_owned);
        let mut output = Vec::new();
        runtime
            .block_on(example::run(&arguments, input, &mut output))
            .unwrap();
        output
    };
    shell(cluster.mount(), "head -c 2500K /dev/urandom > from-mount");
    let contents = fs::read(cluster.mount().join("from-mount")).unwrap();
    cluster.sync();
    assert!(run_example("reader.state", "get", "from-mount", &[]) == contents);

    let mount = cluster.mount().to_str().unwrap();
    cluster.qsfs(&["umount", mount]).ok();
    run_example("writer.state", "put", "from-library", &contents[7..]);

    // A program that has the volume open holds its lease, and answers on the control socket as a mount does.
    runtime.block_on(async {
        let mut options =
            VolumeOptions::new("dev".parse().unwrap(), cluster.scratch("other.state"));
        options.kit = Some(kit.clone());
        let volume = Volume::open(options).await.unwrap();
        let socket = volume.control_socket();
        let report = Client::new(&socket).call(requests::Report).await.unwrap();
        assert!(!report.read_only && report.volume == "dev");
        volume.close().await.unwrap();
        assert!(!socket.exists());
    });

    let other = cluster.scratch("other");
    let state_dir = cluster.scratch("mount.state");
    let [other, kit, state_dir] = [&other, &kit, &state_dir].map(|path| path.to_str().unwrap());
    cluster
        .qsfs(&[
            "mount",
            "dev",
            other,
            "--kit",
            kit,
            "--state-dir",
            state_dir,
        ])
        .ok();
    let read = fs::read(format!("{other}/from-library"));
    cluster.qsfs(&["umount", other]).ok();
    assert!(read.unwrap() == contents[7..]);
}
