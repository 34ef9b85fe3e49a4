//! Uses a volume through `qsfs_volume::Volume`, without a mount.

#[path = "../../../client/volume/examples/files.rs"]
#[expect(dead_code, reason = "the test calls the example without its `main`")]
mod example;

use crate::harness::{PROGRAM, dev_cluster};
use qsfs_fs::filesystem::{Caller, FsError};
use qsfs_fs::namespace::{Ino, Time};
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::lab::LabHost::{C1, C2};
use qsfs_jepsen_tests::lab::{self, AddressPlan, LabCluster, LabNetwork};
use qsfs_jepsen_tests::wait::{PATIENCE, holds};
use qsfs_jepsen_tests::wait_for;
use qsfs_proto::ErrorKind;
use qsfs_volume::backlog::WaitLimit;
use qsfs_volume::control::{Client, requests};
use qsfs_volume::error::MountError;
use qsfs_volume::{Frontend, Volume, VolumeOptions};
use std::path::Path;
use std::time::Duration;
use std::{fs, io};
use tokio::runtime::Runtime;
use tokio::time::timeout;

/// Creates a file in the root directory.
async fn put(volume: &Volume, name: &str, contents: &[u8]) -> Result<Ino, FsError> {
    let filesystem = volume.filesystem();
    let file = filesystem.create(Ino::ROOT, name.as_bytes(), 0o644, Caller::current())?;
    volume
        .write_at(file.ino, 0, contents.to_vec().into())
        .await?;
    filesystem.release(file.ino, Time::now())?;
    Ok(file.ino)
}

#[test]
fn the_example_and_a_mount_read_what_the_other_has_written() {
    let Some(cluster) = dev_cluster("--datafile-size 1MiB") else {
        return;
    };
    let runtime = Runtime::new().unwrap();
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

/// A front end with a bug. The volume calls `flush` in the task that hands over.
struct PanickingFrontend;

impl Frontend for PanickingFrontend {
    fn flush(&self) -> io::Result<usize> {
        panic!("the bug of this front end");
    }
}

#[test]
fn a_volume_fails_when_its_handover_panics_but_not_when_it_is_taken_over() {
    let Some(cluster) = dev_cluster("") else {
        return;
    };
    cluster.on_mount(&["umount"], &[]).ok();
    let runtime = Runtime::new().unwrap();
    let options = |state_dir: &str| {
        let mut options = VolumeOptions::new("dev".parse().unwrap(), cluster.scratch(state_dir));
        options.kit = Some(cluster.data().join("volume.kit"));
        options
    };
    let opening = Volume::open_with(options("first"), async |_| Ok(PanickingFrontend));
    let (mut first, _) = runtime.block_on(opening).unwrap();
    let file = runtime.block_on(put(&first, "file", b"kept")).unwrap();
    let mut standby = options("second");
    standby.tail.standby = true;
    let mut second = runtime.block_on(Volume::open(standby)).unwrap();
    wait_for("the report of the standby", || {
        let followers = cluster.volume()?.followers;
        let is_ready = followers
            .iter()
            .any(|one| one.standby && one.problem.is_empty());
        holds(is_ready, format!("{followers:?}"))
    });

    // The first volume keeps its lease until the program closes it. Then the standby takes over.
    std::thread::scope(|scope| {
        // A standby leaves the status for a moment if a busy machine delays its reports by some seconds.
        let handover = scope.spawn(|| {
            wait_for("the command to find the standby", || {
                let output = cluster.run("volume handover dev --timeout 90s");
                holds(!output.stderr.contains("has no standby"), &output.stderr).map(|()| output)
            })
        });
        let Ok(error) = runtime.block_on(async { timeout(PATIENCE, first.failed()).await }) else {
            panic!("the handover has not begun: {:?}", handover.join().unwrap());
        };
        assert!(matches!(error, MountError::Task(_)), "{error:?}");
        assert!(error.to_string().contains("the bug of this front end"));
        runtime.block_on(first.close()).unwrap();
        handover.join().unwrap().ok();
    });
    wait_for("the standby to write", || {
        holds(!second.session().report().read_only, "it is read-only")
    });
    let read = runtime.block_on(second.read_at(file, 0, 100));
    assert_eq!(read.unwrap(), b"kept");

    let mut takeover = options("third");
    takeover.takeover = true;
    let third = runtime.block_on(Volume::open(takeover)).unwrap();
    wait_for("the second volume to notice the takeover", || {
        let written = runtime.block_on(put(&second, "late", b"stranded"));
        let is_refused = matches!(&written, Err(error) if error.kind() == ErrorKind::ReadOnly);
        let fenced_by = second.session().report().fenced_by;
        let is_fenced = fenced_by == Some(third.session().epoch().0);
        holds(
            is_refused && is_fenced,
            format!("{written:?} {fenced_by:?}"),
        )
    });
    runtime.block_on(async {
        let failed = timeout(Duration::from_secs(1), second.failed()).await;
        assert!(failed.is_err(), "{failed:?}");
        third.close().await.unwrap();
    });
}

/// The link has the rates and the round trip of the worst supported one. It loses no packets, which would only make
/// the time of the test vary.
#[test]
fn a_program_writes_and_reads_behind_the_slowest_link() {
    if !lab::is_inside("library::a_program_writes_and_reads_behind_the_slowest_link") {
        return;
    }
    let network = LabNetwork::new(&"metro".parse().unwrap(), AddressPlan::Ipv4);
    let cluster = LabCluster::start(Path::new(PROGRAM), network);
    cluster.create_volume("v", "");
    cluster.network.change_link(C1, |link| {
        link.up_mbit = 2.0;
        link.down_mbit = 2.0;
        link.delay = Duration::from_millis(300);
        link.buffer = Duration::from_secs(2);
    });
    let source = cluster.noise("file", 100_000);
    let contents = fs::read(&source).unwrap();
    let mut options = VolumeOptions::new("v".parse().unwrap(), cluster.home(C1).join("state"));
    options.kit = Some(cluster.kit("v"));
    let program = async {
        let volume = Volume::open(options).await.unwrap();
        let name = source.file_name().unwrap().to_str().unwrap();
        let file = put(&volume, name, &contents).await.unwrap();
        let limit = WaitLimit::NoProgressFor(PATIENCE);
        let synced = volume.session().sync_within(limit, true, &|_| {}).await;
        synced.unwrap();
        let evicted = volume.session().evict_all();
        assert!(evicted.datafiles > 0, "{evicted:?}");
        let read = volume.read_at(file, 0, 2 * contents.len()).await;
        assert!(read.unwrap() == contents);
        assert!(volume.session().report().pieces_fetched > 0);
        volume.close().await.unwrap();
    };
    // The threads of the runtime inherit the network of the thread that creates them.
    cluster
        .network
        .on(C1, || Runtime::new().unwrap().block_on(program));
    cluster.mount(C2, "v", "-o ro").compare(&source);
}
