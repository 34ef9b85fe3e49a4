//! Ends a mount that only idle containers still have.
//!
//! A container with a directory of the volume has a copy of the mount in its own namespace. After an unmount on the
//! host, that copy would keep the process alive, and with it the lease and the state directory, so that the volume
//! could not be mounted again.

use crate::output::notice;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use qsfs_admin::mount_users::{self, Device};
use qsfs_fuse_client::fuse::MountedVolume;
use std::path::Path;
use tokio::net::UnixStream;

/// Stops the process of a volume that was unmounted here, if other namespaces have it and no program uses it.
pub(super) async fn release(mounted: &MountedVolume, device: Device, socket: &Path) {
    if mounted.is_mounted_anywhere() {
        return;
    }
    let holders = mount_users::with_mount_of(device);
    let Some(holder) = holders
        .first()
        .filter(|_| mount_users::find(device).is_empty())
    else {
        return;
    };
    // The kernel translates this pid, whereas the mount could only report its pid in its own namespace.
    let peer = UnixStream::connect(socket)
        .await
        .and_then(|stream| stream.peer_cred());
    if let Some(pid) = peer.ok().and_then(|peer| peer.pid()).filter(|pid| *pid > 0)
        && kill(Pid::from_raw(pid), Signal::SIGTERM).is_ok()
    {
        notice(&format!(
            "the container of {holder} still had {}, and must be restarted after the next mount",
            mounted.path().display()
        ));
    }
}
