//! `mount.qsfs`, which mount(8) runs for `mount -t qsfs` and for lines of `/etc/fstab`. It is this program under another name.

use super::MountArguments;
use crate::exit;
use clap::Parser;
use qsfs_fuse_client::fuse::MountedVolume;
use std::ffi::OsString;
use std::path::Path;
use std::time::{Duration, Instant};

/// How long new attempts begin while the cluster does not answer. After a power failure all machines start at once. systemd gives a mount
/// 90 seconds, and one attempt takes up to 30.
const CLUSTER_WAIT: Duration = Duration::from_secs(50);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Mount options that stand for the option of `qsfs mount` with the same name.
const LONG_OPTIONS: [&str; 11] = [
    "cluster",
    "kit",
    "state-dir",
    "cache-limit",
    "shutdown-timeout",
    "log-level",
    "metrics",
    "takeover",
    "standby",
    "fsync",
    "tail-rate",
];

/// Mount a QSFS volume for mount(8) and /etc/fstab
#[derive(Debug, Parser)]
#[command(name = "mount.qsfs", version)]
pub(crate) struct HelperArguments {
    /// Name of the volume, or VOLUME@SNAPSHOT
    volume: String,
    /// Directory to mount it at
    dir: OsString,
    /// The options of `qsfs mount -o`, and cluster=FILE, kit=FILE, state_dir=DIR, cache_limit=SIZE, shutdown_timeout=S, log_level=LEVEL,
    /// metrics=ADDRESS:PORT, takeover, standby, fsync=MODE, tail_rate=SIZE, upload_limit=RATE, download_limit=RATE,
    /// max_at_risk=LIMIT
    #[arg(short, value_name = "OPTION,…", value_delimiter = ',')]
    options: Vec<String>,
    /// Ignore unknown options
    #[arg(short)]
    sloppy: bool,
    /// Check the options, but do not mount
    #[arg(short)]
    pub(crate) fake: bool,
    /// Without effect
    #[arg(short)]
    no_mtab: bool,
    /// Without effect
    #[arg(short)]
    verbose: bool,
    /// Without effect
    #[arg(short, value_name = "TYPE")]
    type_name: Option<String>,
}

impl HelperArguments {
    /// The same as a command line of `qsfs mount`.
    pub(crate) fn command_line(&self) -> Vec<OsString> {
        let mut line: Vec<OsString> = ["qsfs", "mount", "--as-helper"].map(OsString::from).into();
        for option in &self.options {
            let (name, value) = option.split_at(option.find('=').unwrap_or(option.len()));
            let name = name.replace('_', "-");
            if LONG_OPTIONS.contains(&name.as_str()) {
                line.push(format!("--{name}{value}").into());
            } else if name == "degrade"
                && let Some(mode) = line
                    .last_mut()
                    .filter(|last| last.to_string_lossy().starts_with("--fsync="))
            {
                // The comma in `fsync=remote,degrade=30s` also separates options.
                mode.push(format!(",{option}"));
            } else if !self.sloppy || super::options::check(option).is_ok() {
                line.extend(["-o".into(), option.into()]);
            }
        }
        let volume = self.volume.strip_prefix("qsfs:").unwrap_or(&self.volume);
        line.extend(["--".into(), volume.into(), self.dir.clone()]);
        line
    }
}

pub(super) async fn run(
    arguments: &MountArguments,
    cluster: Option<&Path>,
    log_level: Option<&str>,
) -> anyhow::Result<()> {
    // `mount -a` does not recognize its line in the mount table, which shows the type fuse.qsfs.
    let mounted = MountedVolume::find(&arguments.dir);
    if mounted.is_some_and(|volume| volume.name() == arguments.source.to_string())
        && nix::sys::statvfs::statvfs(&arguments.dir).is_ok()
    {
        return Ok(());
    }
    let begun = Instant::now();
    loop {
        match super::start(arguments.clone(), cluster, log_level).await {
            Err(error)
                if exit::code_of(&error) == exit::NO_QUORUM && begun.elapsed() < CLUSTER_WAIT =>
            {
                tokio::time::sleep(RETRY_PAUSE).await
            }
            outcome => return outcome,
        }
    }
}
