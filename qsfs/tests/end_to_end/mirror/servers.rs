//! Mirrors in Garage and SeaweedFS, which `tools/install-test-tools --servers` installs.

use super::bucket::{copies_large_datafiles, credentials_text, survives_faults};
use super::{Background, KIT, SMALL};
use crate::harness::{PROGRAM, patient_cluster};
use qsfs_jepsen_tests::binary::{COMMAND_DEADLINE, run_within};
use qsfs_jepsen_tests::daemons::free_address;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::lab::LabHost::{Ams, C1};
use qsfs_jepsen_tests::lab::{self, AddressPlan, LabCluster, LabNetwork};
use qsfs_jepsen_tests::requirements::skip;
use qsfs_jepsen_tests::s3::{S3Client, S3Credentials};
use qsfs_jepsen_tests::wait::{holds, wait_for, wait_for_success};
use serde_json::json;
use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

const SERVERS: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/../tools/s3-servers/bin");

fn find_server(name: &str) -> Option<PathBuf> {
    let program = Some(Path::new(SERVERS).join(name)).filter(|program| program.exists());
    if program.is_none() {
        skip(&format!(
            "this machine lacks {name}: run tools/install-test-tools --servers"
        ));
    }
    program
}

/// A key in the form that Garage demands.
fn key() -> S3Credentials {
    serde_json::from_value(
        json!({ "id": format!("GK{}", "ab".repeat(12)), "secret": "cd".repeat(32) }),
    )
    .unwrap()
}

fn create_bucket(server: &str) {
    let client = S3Client::new(&format!("http://{server}"), &key());
    wait_for("a bucket", || {
        let reply = client
            .try_request("PUT", "copies", &[], b"")
            .map_err(|error| error.to_string())?;
        holds(reply.status == 200, reply.code())
    });
}

/// Starts one node, with the bucket `copies`.
fn start_garage(program: &Path, dir: &Path, server: &str) -> Background {
    fs::create_dir_all(dir).unwrap();
    let rpc = free_address();
    let settings = format!(
        "metadata_dir = 'meta'\ndata_dir = 'data'\ndb_engine = 'sqlite'\nreplication_factor = 1\nrpc_secret = '{}'\n\
         rpc_bind_addr = '{rpc}'\nrpc_public_addr = '{rpc}'\n[s3_api]\ns3_region = 'us-east-1'\n\
         api_bind_addr = '{server}'\n",
        "ef".repeat(32)
    );
    fs::write(dir.join("garage.toml"), settings).unwrap();
    let command = |line: &str| {
        let mut command = Command::new(program);
        command
            .current_dir(dir)
            .env("RUST_LOG", "warn")
            .args(["-c", "garage.toml"])
            .args(line.split(' '));
        command
    };
    let garage = Background::spawn(&mut command("server"), dir.join("log"));
    let run = |line: &str| {
        wait_for_success(line, || run_within(&mut command(line), COMMAND_DEADLINE)).stdout
    };
    run("status");
    run(&format!(
        "layout assign -z home -c 10G {}",
        &run("node id -q")[..16]
    ));
    run("layout apply --version 1");
    run(&format!("key import --yes {} {}", key().id, key().secret));
    run(&format!("key allow --create-bucket {}", key().id));
    create_bucket(server);
    garage
}

/// Returns the server, and a lock that keeps other tests from starting one. SeaweedFS names sockets in `/tmp` after its
/// ports, which are the same in the network namespaces of two tests, so two servers would talk to each other.
fn start_seaweedfs(program: &Path, dir: &Path, server: &str) -> (Background, fs::File) {
    let turn = fs::File::open(program).unwrap();
    turn.lock().unwrap();
    let credentials = json!([{ "accessKey": key().id, "secretKey": key().secret }]);
    let identity = json!({ "name": "test", "credentials": credentials, "actions": ["Admin", "Read", "Write", "List"] });
    let settings = json!({ "identities": [identity] }).to_string();
    let port = |address: &str| address.rsplit(':').next().unwrap().to_owned();
    let mut command = Command::new(program);
    let line = "-logtostderr server -ip=127.0.0.1 -ip.bind=127.0.0.1 -dir=. -master.telemetry=false -volume.max=30 \
                -master.volumeSizeLimitMB=256 -s3 -s3.config=s3.json -s3.port.iceberg=0 -s3.localSocket=s3.sock \
                -filer.localSocket=filer.sock";
    command
        .current_dir(dir)
        .args(line.split_whitespace())
        .arg(format!("-s3.port={}", port(server)));
    for option in [
        "master.port",
        "master.port.grpc",
        "volume.port",
        "volume.port.grpc",
        "filer.port",
        "filer.port.grpc",
        "s3.port.grpc",
    ] {
        command.arg(format!("-{option}={}", port(&free_address())));
    }
    let mut start = || {
        fs::remove_dir_all(dir).unwrap();
        fs::create_dir(dir).unwrap();
        fs::write(dir.join("s3.json"), &settings).unwrap();
        Background::spawn(&mut command, dir.join("log"))
    };
    // SeaweedFS 4.18 sometimes crashes while it elects its master, which is before it opens the port of S3.
    let mut weed = start();
    wait_for("SeaweedFS to listen", || {
        if let Some(status) = weed.0.try_wait().unwrap() {
            eprintln!("SeaweedFS has ended with {status}:\n{}", weed.log());
            weed = start();
        }
        TcpStream::connect(server).map_err(|error| error.to_string())
    });
    create_bucket(server);
    (weed, turn)
}

#[test]
fn garage_and_seaweedfs_hold_a_mirror_behind_a_faulty_network() {
    let Some((garage, weed)) = find_server("garage").zip(find_server("weed")) else {
        return;
    };
    let Some(cluster) = patient_cluster(SMALL) else {
        return;
    };
    let servers = [free_address(), free_address()];
    let _garage = start_garage(&garage, &cluster.scratch("garage"), &servers[0]);
    let _weed = start_seaweedfs(&weed, &cluster.scratch("weed"), &servers[1]);
    shell(cluster.base(), "seq 500000 > mnt/numbers");
    for server in &servers {
        survives_faults(&cluster, server, &key());
    }
}

#[test]
fn garage_and_seaweedfs_take_large_datafiles() {
    let Some((garage, weed)) = find_server("garage").zip(find_server("weed")) else {
        return;
    };
    let options = format!("{SMALL} --datafile-size 70MiB --push-interval 1h");
    let Some(cluster) = patient_cluster(&options) else {
        return;
    };
    let servers = [free_address(), free_address()];
    let _garage = start_garage(&garage, &cluster.scratch("garage"), &servers[0]);
    let _weed = start_seaweedfs(&weed, &cluster.scratch("weed"), &servers[1]);
    // Otherwise the tail and the limit of the backlog would seal smaller datafiles.
    cluster.run("umount ~/mnt").ok();
    let mount =
        format!("mount dev ~/mnt {KIT} --state-dir ~/large --tail-rate off --max-at-risk 5GB");
    cluster.run(&mount).ok();
    // The first datafile needs a multipart upload, and the second one is about as large as one request can be.
    shell(
        cluster.base(),
        "dd if=/dev/urandom of=mnt/large bs=1M count=134",
    );
    cluster.sync();
    assert_ne!(shell(cluster.base(), "find large/datafiles -size +66M"), "");
    for server in &servers {
        copies_large_datafiles(&cluster, server, &key());
    }
    cluster.run("umount ~/mnt").ok();
}

/// The parts of the link are printed and not asserted, because they depend on the load of the machine.
#[test]
fn a_home_line_carries_each_byte_of_a_mirror_once() {
    const BYTES: u64 = 24_000_000;
    let Some(garage) = find_server("garage") else {
        return;
    };
    if !lab::is_inside("mirror::servers::a_home_line_carries_each_byte_of_a_mirror_once") {
        return;
    }
    let network = LabNetwork::new(&"home".parse().unwrap(), AddressPlan::Ipv4);
    let cluster = LabCluster::start(Path::new(PROGRAM), network);
    let network = &cluster.network;
    cluster.create_volume("v", "--datafile-size 8MiB");
    let write = |name, bytes| {
        network.with_wide_links(|| {
            let mount = cluster.mount(C1, "v", "");
            mount.copy(&cluster.noise(name, bytes));
            mount.unmount();
        });
    };
    write("first", 1_000);
    let server = format!("{}:3900", network.address(Ams));
    let _garage = network.on(Ams, || {
        start_garage(&garage, &cluster.home(Ams).join("garage"), &server)
    });
    fs::write(
        cluster.home(C1).join("bucket.ini"),
        credentials_text(&server, &key()),
    )
    .unwrap();
    let measure = |line: &str, link_bits_per_s: f64| {
        let began = Instant::now();
        let sent = network.count_bytes(|| {
            drop(
                cluster
                    .qsfs(C1, &format!("{line} --credentials bucket.ini"))
                    .ok(),
            )
        });
        let seconds = began.elapsed().as_secs_f64();
        eprintln!(
            "{line}: {seconds:.1} s, {:.2} of the link",
            BYTES as f64 * 8.0 / seconds / link_bits_per_s
        );
        sent
    };
    // A first copy ends with a check, which would download all of so small a volume.
    cluster
        .qsfs(C1, "mirror v s3://copies --credentials bucket.ini")
        .ok();
    write("second", BYTES);
    let copied = measure("mirror v s3://copies", 10e6);
    assert!(copied.sent_by(C1) < BYTES * 12 / 10);
    // The uplink of the site with the bucket is the narrowest part.
    let extracted = measure(
        "extract --kit ../v.kit --from s3://copies --to out second.noise",
        20e6,
    );
    assert!(extracted.sent_to(C1) < BYTES * 12 / 10);
}

#[test]
fn a_recovery_downloads_each_byte_once_on_the_slowest_line() {
    const BYTES: u64 = 6_000_000;
    let Some(garage) = find_server("garage") else {
        return;
    };
    if !lab::is_inside("mirror::servers::a_recovery_downloads_each_byte_once_on_the_slowest_line") {
        return;
    }
    let profile = "home,up=2,down=16,rtt=600,buffer=2000,loss=2";
    let network = LabNetwork::new(&profile.parse().unwrap(), AddressPlan::Ipv4);
    let mut cluster = LabCluster::start_with(Path::new(PROGRAM), network, "--tombstone-grace 1s");
    cluster.patience *= 3;
    let network = &cluster.network;
    let server = format!("{}:3900", network.address(C1));
    let _garage = network.on(C1, || {
        start_garage(&garage, &cluster.home(C1).join("garage"), &server)
    });
    fs::write(
        cluster.home(Ams).join("bucket.ini"),
        credentials_text(&server, &key()),
    )
    .unwrap();
    let bucket = "s3://copies --credentials bucket.ini";
    let file = cluster.noise("file", BYTES);
    network.with_wide_links(|| {
        cluster.create_volume("v", "--datafile-size 1MiB");
        let mount = cluster.mount(Ams, "v", "");
        mount.copy(&file);
        mount.unmount();
        cluster.qsfs(Ams, &format!("mirror v {bucket}")).ok();
        cluster.qsfs(Ams, "volume rm v --now --apply").ok();
    });
    let began = Instant::now();
    let sent = network.count_bytes(|| {
        cluster.wait("the recovery", || {
            let output = cluster.qsfs(Ams, &format!("recover mirror {bucket} --kit ../v.kit"));
            // The agents may still be deleting the former volume.
            holds(!output.stderr.contains("being deleted"), &output.stderr).map(|()| output.ok())
        });
    });
    let downloaded = sent.sent_by(C1);
    eprintln!(
        "{:.0?}, {downloaded} bytes from the bucket",
        began.elapsed()
    );
    assert!(downloaded < BYTES * 13 / 10);
    network.with_wide_links(|| {
        let mount = cluster.mount(Ams, "v", "");
        mount.evict();
        mount.compare(&file);
        mount.unmount();
    });
}
