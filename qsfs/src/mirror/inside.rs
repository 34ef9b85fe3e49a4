//! Refuses a directory that would be lost together with the cluster.

use crate::exit::CommandError;
use crate::output::{notice, printable};
use qsfs_agent::internal::MARKER_FILE;
use qsfs_disk::internal::DirectoryDevice;
use qsfs_fuse_client::internal::MountId;
use qsfs_proto::ErrorKind;
use qsfs_proto::status::{BackendState, BackendStatus};
use qsfs_volume::control::{self, requests};
use qsfs_volume::state::ClientFile;
use qsfs_volume::store::layout::StateDir;
use qsfs_zstor::id::ClusterId;
use std::path::Path;

/// Returns whether the mount that has this directory is of this cluster, if this user can find that out.
async fn is_of_cluster(dir: &Path, cluster: ClusterId) -> Option<bool> {
    let socket = control::find(dir).ok()?.socket;
    // The default state directories are named after their cluster.
    if socket.iter().any(|name| *name == *cluster.to_string()) {
        return Some(true);
    }
    let report = control::Client::new(socket)
        .call(requests::Report)
        .await
        .ok()?;
    let file = ClientFile::load(&StateDir::new(report.state_dir)).ok()??;
    Some(file.cluster() == cluster.to_string())
}

pub(super) async fn check(
    target: &Path,
    cluster: ClusterId,
    backends: &[BackendStatus],
) -> Result<(), CommandError> {
    let refuse = |place: &str| {
        let text = format!(
            "{} lies in {place}, so it would be no copy outside the cluster; choose a directory on another disk",
            target.display()
        );
        Err(CommandError::new(ErrorKind::Usage, text))
    };
    let existing = target.ancestors().find(|dir| dir.exists());
    // A bind mount hides the directories above it.
    let real = existing.and_then(|dir| dir.canonicalize().ok());
    let others = real.iter().flat_map(|dir| {
        MountId::of(dir).map_or_else(|_| Vec::new(), |mount| mount.other_paths_of(dir))
    });
    for path in others.chain(real.clone()).chain([target.to_owned()]) {
        for dir in path.ancestors() {
            if dir.join(MARKER_FILE).exists() {
                return refuse(&format!("the backend {}", dir.display()));
            }
            if dir.join("node.toml").exists() && dir.join("identity").exists() {
                return refuse(&format!("the metadata node {}", dir.display()));
            }
        }
    }
    // A container may see none of those directories, but the kernel tells it where the target lies in its filesystem.
    let place = DirectoryDevice::of(target).place.unwrap_or_default();
    // The device number of a backend that is down may belong to another disk by now.
    let contains = |backend: &&BackendStatus| {
        backend.is(BackendState::Up)
            && !backend.place.is_empty()
            && place.starts_with(&backend.place)
    };
    if let Some(backend) = backends.iter().find(contains) {
        return refuse(&format!(
            "the backend {} of {}",
            printable(&backend.path),
            printable(&backend.node)
        ));
    }
    let Some(dir) = existing.filter(|dir| MountId::of(dir).is_ok_and(MountId::is_volume)) else {
        return Ok(());
    };
    match is_of_cluster(dir, cluster).await {
        Some(true) => return refuse("a volume of this cluster"),
        Some(false) => {}
        None => notice(&format!(
            "warning: {} lies in a volume of QSFS. If that is in this cluster, the mirror is lost together with it",
            target.display()
        )),
    }
    Ok(())
}
