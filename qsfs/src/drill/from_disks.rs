//! `qsfs drill --from DISK`: rehearses the day on which only these disks and the kit are left.

use super::kit_mount::KitMount;
use super::{DrillArguments, compare};
use crate::disks::GivenDisks;
use crate::scratch::{LiveMount, MOUNT_POINT};
use anyhow::Context as _;
use qsfs_admin::internal::ClusterChoice;
use qsfs_proto::api::DrillResult;

/// Needs no cluster. If the volume is mounted on this machine, the disks are compared with that mount.
pub(super) async fn rehearse(
    arguments: &DrillArguments,
    cluster: &ClusterChoice,
) -> anyhow::Result<DrillResult> {
    let volume = &arguments.volume;
    let kit = volume.kit.as_deref().context("--from needs --kit")?;
    let given = GivenDisks::find(kit, &arguments.from, arguments.credentials.as_deref())?;
    let scratch = crate::scratch::dir_for_disks(None, &given)?;
    let (source, live) = match volume.state {
        Some(state) => (format!("{}@{state}", volume.volume), None),
        None => {
            let live = LiveMount::find(&volume.volume, cluster).await?;
            (volume.volume.to_string(), live)
        }
    };
    let mount = async {
        let mut command = KitMount::command(scratch.path())?;
        command.args(["--require-complete", &source]);
        command.args(volume.state.map(|_| "-oretained"));
        for disk in &arguments.from {
            command.arg("--from").arg(disk);
        }
        if let Some(file) = &arguments.credentials {
            command.arg("--credentials").arg(file);
        }
        // After a rollback, the files may need a retired key. That is no reason to call them lost.
        command.arg("--trust-former-keys");
        let state_dir = scratch.path().join("state");
        KitMount::spawn(command, &scratch.path().join(MOUNT_POINT), kit, &state_dir).await
    };
    compare(live.as_ref(), mount, arguments.sample).await
}
