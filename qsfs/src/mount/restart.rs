//! Starts a mount again whose session cannot continue. The process keeps its id, so this works in the same way under
//! systemd, in a container and in the background.

use anyhow::Context as _;
use qsfs_admin::internal::ClusterChoice;
use qsfs_fuse_client::run::MountOptions;
use qsfs_proto::context::Context;
use qsfs_proto::identity::{Identity, VolumeScope};
use qsfs_proto::ticks::next_tick;
use std::os::unix::process::CommandExt as _;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The renewal of the certificate reads the same file at this interval.
const CERTIFICATE_LOOK_EVERY: Duration = Duration::from_secs(6);

/// The options that hold only for the first start of the process.
const ONLY_ONCE: [&str; 4] = [
    "--report-start",
    "--replace",
    "--discard-tail",
    "--takeover",
];

/// Whether a mount that has begun with `used` must start again to use `kept`. A session follows a new authority by
/// itself only with the same rights. It is not restarted for a certificate with which it could not mount.
fn needs_new_mount(used: &Identity, kept: &Identity, is_read_only: bool) -> bool {
    let old = used.peer();
    let new = kept.peer();
    let opens_volume = match (old.volume_scope(), new.volume_scope()) {
        (Some(VolumeScope::One(old)), Some(VolumeScope::One(new))) => old == new,
        (_, new) => new == Some(VolumeScope::All),
    };
    kept.has_newer_authority_than(used)
        && old != new
        && opens_volume
        && (is_read_only || !new.is_read_only())
}

/// Cancels `unmount` when `qsfs certificate follow` has put a certificate into the cluster file that only a new mount
/// can use. Until then, this mount is cut off from its cluster.
pub(super) async fn watch_certificate(options: MountOptions, unmount: CancellationToken) {
    let Some((file, used)) = options.cluster_file.zip(options.context) else {
        return;
    };
    loop {
        next_tick(CERTIFICATE_LOOK_EVERY).await;
        let file = file.clone();
        if let Ok(Ok(kept)) = tokio::task::spawn_blocking(move || Context::load(&file)).await
            && needs_new_mount(used.identity(), kept.identity(), options.read_only)
        {
            tracing::warn!(
                "the cluster file has a certificate of a new authority, with other rights; the volume is mounted again"
            );
            return unmount.cancel();
        }
    }
}

/// Repeats the command of this process, whose mount has ended in this way. Returns only if that fails.
pub(super) fn after(ended: anyhow::Result<()>, cluster: &ClusterChoice) -> anyhow::Result<()> {
    if let Err(error) = ended {
        tracing::warn!("{error:#}");
    }
    let repeated = std::env::args_os()
        .skip(1)
        .filter(|word| !ONLY_ONCE.iter().any(|once| word == once));
    Err(cluster.command()?.args(repeated).exec()).context("starting the mount again")
}
