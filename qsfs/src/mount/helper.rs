//! `mount.qsfs`, which mount(8) runs for `mount -t qsfs` and for lines of `/etc/fstab`. It is this program under
//! another name.

use super::kind::MountRequest;
use crate::exit;
use anyhow::{Context as _, ensure};
use clap::Parser;
use nix::unistd::geteuid;
use qsfs_admin::internal::ClusterChoice;
use qsfs_fuse_client::fuse::MountedVolume;
use qsfs_proto::ErrorKind;
use qsfs_proto::backoff::Backoff;
use std::ffi::OsString;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::process::Command;

/// For how long the mount is retried while the cluster does not answer. After a power failure all machines start at
/// once. systemd gives a mount 90 seconds, and one attempt takes up to 30 seconds.
const CLUSTER_WAIT: Duration = Duration::from_secs(50);
/// Pauses while the cluster does not answer.
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(2));

/// Mount options that stand for the option of `qsfs mount` with the same name.
const LONG_OPTIONS: [&str; 13] = [
    "cluster",
    "metad",
    "kit",
    "state-dir",
    "cache-limit",
    "cache-max-age",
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
    /// Name of the volume, VOLUME@SNAPSHOT, or VOLUME@TIME for a retained state
    volume: String,
    /// Directory to mount it at
    dir: OsString,
    /// The options of `qsfs mount -o`, and cluster=FILE, kit=FILE, state_dir=DIR, cache_limit=SIZE,
    /// cache_max_age=DURATION, shutdown_timeout=S, log_level=LEVEL, metrics=ADDRESS:PORT, takeover, standby,
    /// fsync=MODE, tail_rate=SIZE, upload_limit=RATE, download_limit=RATE, max_at_risk=LIMIT,
    /// compaction_limit=RATE, metad=HOST:PORT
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
    /// Returns these arguments as a command line of `qsfs mount`.
    pub(crate) fn command_line(&self) -> Result<Vec<OsString>, clap::Error> {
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
        let volume = match self.volume.strip_prefix("qsfs:") {
            Some(volume) => volume.into(),
            None if self.volume.starts_with('/') => {
                typed_source(Path::new(&self.volume), Path::new("."))?
            }
            None => self.volume.clone().into(),
        };
        line.extend(["--".into(), volume, self.dir.clone()]);
        Ok(line)
    }
}

/// Returns the volume name as the user typed it. If the working directory has an entry of that name, mount(8) passes
/// the real path of the entry instead. At boot that directory is `/`, which has entries such as `data` and `home`.
fn typed_source(source: &Path, working_dir: &Path) -> Result<OsString, clap::Error> {
    let entries = std::fs::read_dir(working_dir)
        .into_iter()
        .flatten()
        .flatten();
    // Other entries are not looked at, because they may be mounts that hang.
    let mut names: Vec<OsString> = entries
        .filter(|entry| {
            source.file_name() == Some(&entry.file_name())
                || entry.file_type().is_ok_and(|kind| kind.is_symlink())
        })
        .filter(|entry| entry.path().canonicalize().is_ok_and(|real| real == source))
        .map(|entry| entry.file_name())
        .collect();
    match names.pop() {
        Some(name) if names.is_empty() => Ok(name),
        _ => {
            let text = format!(
                "the source {} does not name one volume; write it as qsfs:NAME\n",
                source.display()
            );
            Err(clap::Error::raw(clap::error::ErrorKind::InvalidValue, text))
        }
    }
}

pub(super) async fn run(
    request: &MountRequest,
    cluster: &ClusterChoice,
    log_level: Option<&str>,
) -> anyhow::Result<()> {
    let arguments = &request.arguments;
    // `mount -a` does not recognize its line in the mount table, which shows the type fuse.qsfs.
    let mounted = MountedVolume::find(&arguments.dir);
    if mounted.is_some_and(|volume| volume.name() == arguments.source.to_string())
        && nix::sys::statvfs::statvfs(&arguments.dir).is_ok()
    {
        return Ok(());
    }
    let begun = Instant::now();
    let mut pauses = RETRY_PAUSES;
    loop {
        match super::start(request.clone(), cluster, log_level).await {
            Err(error)
                if exit::kind_of(&error) == ErrorKind::NoQuorum
                    && begun.elapsed() < CLUSTER_WAIT =>
            {
                tokio::time::sleep(pauses.next_pause()).await
            }
            outcome => break outcome?,
        }
    }
    if let Err(error) = mark_as_remote(&arguments.dir).await {
        tracing::warn!("a shutdown may stop the network before this mount has pushed: {error:#}");
    }
    Ok(())
}

/// Makes systemd end the mount before the network and the local agents.
///
/// Once a filesystem is mounted, systemd takes `_netdev` from the records of mount(8) and no longer from `/etc/fstab`.
/// mount(8) records the source as it was typed, which does not match `qsfs:NAME` in the mount table.
async fn mark_as_remote(dir: &Path) -> anyhow::Result<()> {
    if !geteuid().is_root() || !qsfs_admin::internal::has_systemd() {
        return Ok(());
    }
    let volume = MountedVolume::find(dir).context("the mount has ended")?;
    let status = Command::new("/bin/mount")
        .args([
            "--fake",
            "--internal-only",
            "--no-canonicalize",
            "-t",
            "fuse.qsfs",
            "-o",
            "_netdev",
        ])
        .arg(format!("qsfs:{}", volume.name()))
        .arg(volume.path())
        .status()
        .await
        .context("running /bin/mount")?;
    ensure!(status.success(), "`mount --fake` has failed with {status}");
    Ok(())
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;

    #[test]
    fn a_source_that_mount_has_made_a_path_is_the_name_that_was_typed() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        std::fs::create_dir_all(root.join("data/inner")).unwrap();
        std::os::unix::fs::symlink("data/inner", root.join("home")).unwrap();
        let typed = |path: &str| typed_source(&root.join(path), &root).ok();
        assert_eq!(typed("data"), Some("data".into()));
        assert_eq!(typed("data/inner"), Some("home".into()));
        assert_eq!(typed("other"), None);
        std::os::unix::fs::symlink("data", root.join("backup")).unwrap();
        assert_eq!(typed("data"), None, "either of two volumes may be meant");
    }
}
