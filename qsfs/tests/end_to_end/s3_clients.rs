//! Real S3 clients against a gateway beside a shared mount.
//!
//! `tools/install-s3-clients` installs the clients. Most checks are Python tests in `qsfs/tests/s3`.

use crate::harness::{PROGRAM, patient_cluster};
use qsfs_jepsen_tests::DevCluster;
use qsfs_jepsen_tests::binary::{run_within, tool};
use qsfs_jepsen_tests::process::resident_bytes;
use qsfs_jepsen_tests::requirements::{has_programs, skip};
use qsfs_jepsen_tests::s3::{GatewayProcess, S3Client, S3Credentials};
use qsfs_jepsen_tests::wait::{holds, wait_for};
use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const CLIENTS: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/../tools/s3-clients");
const MORE_CLIENTS: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/../tools/more-s3-clients");
const CLIENT_DEADLINE: Duration = Duration::from_secs(600);
const NOBODY: u32 = 65534;

/// Starts `qsfs dev --s3`, and returns it with the `aws` command that it prints.
fn start_cluster() -> Option<(DevCluster, String)> {
    if !Path::new(CLIENTS).join("installed").exists() {
        skip("this machine lacks the S3 clients: run tools/install-s3-clients");
        return None;
    }
    let cluster = patient_cluster("--s3")?;
    let printed = wait_for("qsfs dev to print an aws command", || {
        let log = fs::read_to_string(cluster.base().join("dev.log")).unwrap();
        let start = log.find("AWS_ACCESS_KEY_ID=");
        let line = start.and_then(|start| log[start..].split_once('\n'));
        line.map(|(line, _)| line.to_owned()).ok_or(log)
    });
    Some((cluster, printed))
}

/// A command that finds the clients, but none of the user's credentials, endpoints or proxies.
fn client_command(cluster: &DevCluster, program: &str) -> Command {
    let path = std::env::var("PATH").unwrap();
    let mut command = Command::new(program);
    command
        .env_clear()
        .env("PATH", format!("{CLIENTS}/bin:{path}"))
        .env("HOME", cluster.scratch("home"))
        .env("LANG", "C.UTF-8")
        .env("AWS_EC2_METADATA_DISABLED", "true");
    command
}

/// A command that runs the Python tests whose names are added to it.
fn python_tests(cluster: &DevCluster, url: &str, key: &S3Credentials) -> Command {
    let mut command = client_command(cluster, "python3");
    command
        .args(["-B", "-m", "unittest", "--verbose"])
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/s3"))
        .env("AWS_ENDPOINT_URL", url)
        .env("AWS_ACCESS_KEY_ID", &key.id)
        .env("AWS_SECRET_ACCESS_KEY", &key.secret)
        .env("QSFS_CLUSTER", cluster.data().join("cluster.toml"))
        .env("QSFS_TEST_PROGRAM", PROGRAM)
        .env("QSFS_TEST_MOUNT", cluster.mount())
        .env("QSFS_TEST_STATE", cluster.data().join("mount/data"));
    command
}

fn create_key(cluster: &DevCluster) -> S3Credentials {
    let line = "s3 key create dev --all-buckets --json --state-dir ~/dev/mount/data";
    S3Credentials::from_output(cluster.run(line))
}

#[test]
fn programs_keep_their_data_in_the_gateway_of_a_dev_cluster() {
    let Some((cluster, printed)) = start_cluster() else {
        return;
    };
    let mut shell = client_command(&cluster, "sh");
    run_within(shell.args(["-c", &printed]), CLIENT_DEADLINE).ok();
    assert!(cluster.mount().join("demo").is_dir(), "{printed}");

    let url = printed.split(' ').find(|word| word.starts_with("http://"));
    let url = url.expect("the command names the endpoint");
    let key = create_key(&cluster);
    let mut tests = python_tests(&cluster, url, &key);
    // The first test needs a volume on which nothing was deleted.
    tests.args([
        "test_space.Sharing",
        "test_space.Interrupted",
        "test_programs",
    ]);
    run_within(&mut tests, CLIENT_DEADLINE).ok();
    an_abandoned_upload_is_removed(&cluster, &S3Client::new(url, &key));
    assert_eq!(cluster.logged_errors(), [""; 0]);
}

#[test]
fn further_clients_a_browser_and_a_web_application_work_with_their_defaults() {
    if !Path::new(MORE_CLIENTS).join("installed").exists() {
        return skip(
            "this machine lacks the further S3 clients: run tools/install-s3-clients --slow",
        );
    }
    let Some((cluster, _)) = has_programs(&["chromium"]).then(start_cluster).flatten() else {
        return;
    };
    let gateway = GatewayProcess::start(&cluster, "second", &[]);
    let mut tests = python_tests(&cluster, &gateway.url, &create_key(&cluster));
    // Version 1 of the AWS CLI and Debian's rclone take the place of the current ones.
    let path = std::env::var("PATH").unwrap();
    tests.env("PATH", format!("{MORE_CLIENTS}/bin:{CLIENTS}/bin:{path}"));
    tests.env("NODE_PATH", format!("{MORE_CLIENTS}/node_modules"));
    run_within(
        tests.args(["test_programs", "test_applications"]),
        CLIENT_DEADLINE,
    )
    .ok();
}

#[test]
fn a_gateway_stays_within_its_memory_and_serves_others_while_clients_stall() {
    let Some((cluster, _)) = start_cluster() else {
        return;
    };
    cluster.on_mount(&["umount"], &[]).ok();
    let gateway = GatewayProcess::start(&cluster, "second", &[]);
    let key = gateway.create_key(&cluster, &["--all-buckets"]);
    run_within(
        python_tests(&cluster, &gateway.url, &key).arg("test_limits"),
        CLIENT_DEADLINE,
    )
    .ok();
    let (_, peak) = resident_bytes(gateway.pid()).unwrap();
    eprintln!("the gateway took {} MiB", peak >> 20);
    assert!(peak <= 512 << 20);
}

#[test]
fn web_applications_and_mounts_share_a_gateway() {
    let Some((cluster, _)) = start_cluster() else {
        return;
    };
    let gateway = GatewayProcess::start(&cluster, "second", &[]);
    let mut tests = python_tests(&cluster, &gateway.url, &create_key(&cluster));
    run_within(
        tests.args(["test_requests", "test_mounts", "test_web"]),
        CLIENT_DEADLINE,
    )
    .ok();
    assert_eq!(cluster.logged_errors(), [""; 0]);
}

fn an_abandoned_upload_is_removed(cluster: &DevCluster, client: &S3Client) {
    let find_part = || tool(cluster.mount(), "find", &[".qsfs-s3", "-size", "12345c"]).stdout;
    client.put("abandoned", b"").ok();
    let mut upload = client.start_upload("abandoned/object");
    client.upload_part(&mut upload, &[1; 12_345]);
    assert_ne!(find_part(), "");

    let _impatient = GatewayProcess::start(cluster, "impatient", &["--abort-uploads-after", "1s"]);
    wait_for("the upload to be removed", || {
        let listed = client.get("abandoned?uploads").ok().elements("UploadId");
        let remains = listed.concat() + &find_part();
        holds(remains.is_empty(), remains)
    });
    assert_eq!(
        client.put(&upload.next_part(), b"late").code(),
        "NoSuchUpload"
    );
}

#[test]
fn boto3_works_with_a_gateway_that_has_tls_and_no_privileges() {
    if !has_programs(&["openssl"]) {
        return;
    }
    let Some((cluster, _)) = start_cluster() else {
        return;
    };
    let home = cluster.scratch("dev/unprivileged");
    let mut gateway = start_unprivileged_with_tls(&cluster, &home);
    // boto3 trusts only this second certificate, so the gateway must notice the renewal.
    write_certificate(&home);
    let mut tests = python_tests(&cluster, &gateway.url, &create_key(&cluster));
    tests.env("AWS_CA_BUNDLE", home.join("cert.pem"));
    tests.args([
        "test_objects",
        "test_listings",
        "test_uploads",
        "test_access",
        "test_refusals",
    ]);
    run_within(&mut tests, CLIENT_DEADLINE).ok();
    gateway.stop();
    assert_eq!(cluster.logged_errors(), [""; 0]);
}

fn write_certificate(home: &Path) {
    let certify = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out cert.pem \
        -subj /CN=gateway -addext subjectAltName=IP:127.0.0.1,DNS:*.s3.test";
    tool(home, "openssl", &certify.split(' ').collect::<Vec<_>>()).ok();
}

fn start_unprivileged_with_tls(cluster: &DevCluster, home: &Path) -> GatewayProcess {
    write_certificate(home);
    // Another user may have no access to the target directory.
    tool(home, "cp", &[PROGRAM, "qsfs"]).ok();
    fs::copy(cluster.data().join("volume.kit"), home.join("kit")).unwrap();

    let serve = "s3 serve dev --kit kit --tls-cert cert.pem --tls-key key.pem --domain s3.test";
    let mut command = Command::new(home.join("qsfs"));
    command.args(serve.split(' ')).current_dir(home).env_clear();
    if nix::unistd::geteuid().is_root() {
        tool(home, "chown", &["-R", &NOBODY.to_string(), "."]).ok();
        tool(cluster.base(), "chmod", &["o+x", ".", "dev"]).ok();
        command.uid(NOBODY).gid(NOBODY);
    }
    GatewayProcess::spawn(command, home)
}
