//! Processes of `qsfs s3 serve`, their access keys, and a small [client](S3Client).

mod client;
mod load;

pub use client::{S3Client, S3Reply, StartedUpload, UnfinishedRequest};
pub use load::{PutLoad, PutPlan, object_bytes};

use crate::wait::{holds, wait_for};
use crate::{CommandOutput, DevCluster, process};
use nix::sys::signal::Signal;
use serde_json::Value;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};

/// An access key with its secret.
#[derive(Debug, Clone, PartialEq, Eq, serde::Deserialize)]
#[non_exhaustive]
pub struct S3Credentials {
    /// The value of `AWS_ACCESS_KEY_ID`.
    pub id: String,
    /// The value of `AWS_SECRET_ACCESS_KEY`.
    pub secret: String,
}

impl S3Credentials {
    /// Parses the output of `qsfs s3 key create --json`, which must have succeeded.
    #[track_caller]
    pub fn from_output(output: CommandOutput) -> Self {
        let mut report: Value = serde_json::from_str(&output.ok().stdout).expect("it is JSON");
        serde_json::from_value(report["key"].take()).expect("a key has an id and a secret")
    }
}

/// A running gateway. Dropping it kills the process, and leaves the state directory.
pub struct GatewayProcess {
    /// Where it serves, such as `http://127.0.0.1:40000`.
    pub url: String,
    /// The state directory.
    pub state: PathBuf,
    log: PathBuf,
    child: Child,
}

impl GatewayProcess {
    /// Serves the volume of a dev cluster on a free port, unless the options have `--listen`. The volume must have no
    /// mounts but shared ones. A `name` that was used before continues with its state directory.
    pub fn start(cluster: &DevCluster, name: &str, options: &[&str]) -> Self {
        let mut command = cluster.binary().command();
        command.args(["s3", "serve", "dev", "--kit"]);
        command.arg(cluster.data().join("volume.kit")).args(options);
        Self::spawn(command, &cluster.scratch(&format!("dev/{name}")))
    }

    /// Completes and runs a command `qsfs s3 serve VOLUME`, and waits until it serves. The log and the state directory
    /// are in `home`.
    pub fn spawn(mut command: Command, home: &Path) -> Self {
        if !command.get_args().any(|word| word == "--listen") {
            command.args(["--listen", "127.0.0.1:0"]);
        }
        let state = home.join("state");
        let log = home.join("log");
        let output = home.join("output");
        fs::create_dir_all(home).expect("a directory can be made");
        let stderr = File::options().create(true).append(true).open(&log);
        command.arg("--state-dir").arg(&state);
        command.stdout(File::create(&output).expect("a file can be made"));
        command.stderr(stderr.expect("a log can be opened"));
        let mut gateway = Self {
            url: String::new(),
            state,
            log,
            child: command.spawn().expect("qsfs can be started"),
        };
        gateway.url = wait_for("a gateway to serve", || {
            if let Some(status) = gateway.exit_status() {
                panic!("the gateway ended with {status}: {}", gateway.log());
            }
            let output = fs::read_to_string(&output).unwrap_or_default();
            let rest = output.split_once(" is served at ").map(|(_, rest)| rest);
            let line = rest.and_then(|rest| rest.split_once('\n'));
            line.map(|(url, _)| url.to_owned())
                .ok_or_else(|| gateway.log())
        });
        gateway
    }

    /// Runs `qsfs s3 key VERB dev OPTIONS` through this gateway.
    pub fn key_command(&self, cluster: &DevCluster, verb: &str, options: &[&str]) -> CommandOutput {
        let state = self.state.to_string_lossy();
        cluster.qsfs(&[&["s3", "key", verb, "dev", "--state-dir", &state], options].concat())
    }

    /// Creates an access key with options such as `--all-buckets`.
    #[track_caller]
    pub fn create_key(&self, cluster: &DevCluster, options: &[&str]) -> S3Credentials {
        let options = [options, &["--json"]].concat();
        S3Credentials::from_output(self.key_command(cluster, "create", &options))
    }

    /// A client that signs with this key.
    pub fn client(&self, key: &S3Credentials) -> S3Client {
        S3Client::new(&self.url, key)
    }

    /// The id of its process.
    pub fn pid(&self) -> i32 {
        self.child.id().cast_signed()
    }

    /// Whether this `host:pid` names it.
    pub fn is(&self, holder: &str) -> bool {
        holder.ends_with(&format!(":{}", self.pid()))
    }

    /// Waits until it is the leading one of the shared mounts of the cluster's only volume.
    pub fn wait_until_leading(&self, cluster: &DevCluster) {
        wait_for("a gateway to lead", || {
            let volumes = cluster.status()?.volumes;
            let mut writers = volumes.iter().flat_map(|volume| &volume.writer);
            let leads = writers.any(|writer| self.is(writer));
            holds(leads, format!("{volumes:?}"))
        });
    }

    /// All that it has written to its standard error.
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// How its process has ended, if it has.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok()?
    }

    /// Sends SIGTERM, after which the gateway must exit with 0.
    #[track_caller]
    pub fn stop(&mut self) {
        if self.exit_status().is_none() {
            process::signal(self.pid(), Signal::SIGTERM);
        }
        let status = wait_for("a gateway to end", || self.exit_status().ok_or("it runs"));
        assert!(status.success(), "{status}: {}", self.log());
    }

    /// Sends SIGKILL, and waits until the process has ended.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Kills the process and deletes the state directory, as if the machine were lost.
    pub fn destroy(&mut self) {
        self.kill();
        fs::remove_dir_all(&self.state).expect("the state directory can be removed");
    }
}

impl Drop for GatewayProcess {
    fn drop(&mut self) {
        self.kill();
    }
}
