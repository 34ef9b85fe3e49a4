//! `qsfs mount --replace`: the checks of the new process, and the return of the old process if the new one fails.

use super::kind::MountRequest;
use super::{MountArguments, foreground};
use crate::exit;
use anyhow::Context as _;
use qsfs_admin::internal::ClusterChoice;
use qsfs_fs::filesystem::CONTROL_XATTR;
use qsfs_fuse_client::fuse::MountedVolume;
use qsfs_fuse_client::internal::take_mount_as;
use qsfs_fuse_client::replace::{InheritedMount, ReplaceError};
use qsfs_fuse_client::run::MountOptions;
use qsfs_proto::ErrorKind;
use qsfs_proto::backoff::Backoff;
use qsfs_volume::Volume;
use qsfs_volume::store::layout::StateDir;
use qsfs_web::HttpAddress;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long an old process that resumes its mount waits for the cluster. Programs wait as well.
const CLUSTER_WAIT_MAX: Duration = Duration::from_secs(600);
/// How often it tries after other errors. The failed process may hold files of the state directory for a moment.
const ATTEMPTS_MAX: u32 = 3;
/// Pauses after the mount could not be resumed.
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(2));
const PATH_BYTES_MAX: usize = 4096;

fn failed(arguments: &MountArguments) -> String {
    format!("cannot replace the mount at {}", arguments.dir.display())
}

/// Fills in the mount point and the state directory of the running mount.
pub(super) fn prepare(arguments: &mut MountArguments) -> anyhow::Result<()> {
    let mounted = MountedVolume::find(&arguments.dir).ok_or(ReplaceError::NotMounted);
    arguments.dir = mounted
        .with_context(|| failed(arguments))?
        .path()
        .to_owned();
    if arguments.state_dir.is_none() {
        arguments.state_dir = state_dir_of(&arguments.dir);
    }
    Ok(())
}

fn state_dir_of(mount_point: &Path) -> Option<PathBuf> {
    let mut socket = [0; PATH_BYTES_MAX];
    let bytes = rustix::fs::getxattr(mount_point, CONTROL_XATTR, &mut socket).ok()?;
    Some(
        Path::new(OsStr::from_bytes(&socket[..bytes]))
            .parent()?
            .to_owned(),
    )
}

/// Checks all that can be checked, and then takes the mount from its process.
pub(super) async fn take(
    request: &MountRequest,
    options: &MountOptions,
) -> anyhow::Result<Arc<InheritedMount>> {
    let arguments = &request.arguments;
    let is_home = request.home().is_some();
    let mut to_check = options.volume_options();
    // The mount of a home that reads needs neither a leader nor a kit that may write.
    to_check.read_only |= is_home
        && MountedVolume::find(&arguments.dir)
            .is_some_and(|mounted| mounted.options().contains(&"ro".to_owned()));
    let checked = Volume::check_options(&to_check).await;
    checked.with_context(|| failed(arguments))?;
    let is_shared = request.sharing().is_some();
    let flags = request.options.more_flags;
    tokio::task::block_in_place(|| take_mount_as(options, flags, is_shared, is_home))
        .with_context(|| failed(arguments))
}

/// Serves the mount again after the new process has failed.
pub(super) async fn resume(
    mut request: MountRequest,
    cluster: &ClusterChoice,
    mount: Arc<InheritedMount>,
) -> anyhow::Result<()> {
    // The files of the command line may be gone by now. The kit in the state directory replaces both.
    let arguments = &mut request.arguments;
    let dir = StateDir::new(mount.state_dir());
    arguments.state_dir = Some(dir.root().to_owned());
    arguments.kit = Some(dir.kit());
    let cluster = &cluster.with_file(
        cluster
            .file()
            .filter(|file| file.exists())
            .map(Path::to_owned),
    );
    arguments.report_start = false;
    arguments.tail.discard_tail = false;
    if let Err(error) = arguments.metrics.serve(super::DaemonRole::Mount).await {
        tracing::warn!("the mount continues without metrics: {error:#}");
    }
    arguments.metrics.metrics = HttpAddress::Off;
    let begun = Instant::now();
    let mut attempts = 0;
    let mut pauses = RETRY_PAUSES;
    loop {
        let error = match Box::pin(foreground(&request, cluster, Some(Arc::clone(&mount)))).await {
            Err(error) if !mount.has_served() => error,
            ended => return ended,
        };
        let needs_cluster = matches!(
            exit::kind_of(&error),
            ErrorKind::NoQuorum | ErrorKind::DataUnavailable
        );
        attempts += u32::from(!needs_cluster);
        if attempts == ATTEMPTS_MAX || begun.elapsed() > CLUSTER_WAIT_MAX {
            return Err(error);
        }
        tracing::warn!("cannot resume the mount yet: {error:#}");
        tokio::time::sleep(pauses.next_pause()).await;
    }
}

/// Whether standard error leads to the journal of systemd, as it does during `systemctl reload`.
pub(super) fn logs_to_journal() -> bool {
    rustix::fs::fstat(std::io::stderr()).is_ok_and(|stream| {
        std::env::var("JOURNAL_STREAM") == Ok(format!("{}:{}", stream.st_dev, stream.st_ino))
    })
}
