//! Lets the mount and the gateway of a machine find their volume after a rename.
//!
//! The cluster owns the name of a volume. A service keeps the name with which it was set up, and the variable
//! [`VARIABLE`] says which volume that name stands for.

use crate::{connection, endpoints};
use qsfs_proto::ErrorKind;
use qsfs_proto::api::MetadError;
use qsfs_proto::context::Context;
use qsfs_volume::VolumeOptions;
use qsfs_volume::kit::RecoveryKit;
use qsfs_volume::state::ClientFile;
use qsfs_volume::store::layout::StateDir;
use qsfs_zstor::id::{ClientId, VolumeId, VolumeName};
use qsfs_zstor::random::os_rng;
use std::path::Path;
use std::time::Duration;

/// Its value is `NAME:ID`. It has the name too, so that a copy of a service's settings does not mislead another one.
pub const VARIABLE: &str = "QSFS_VOLUME_ID";
/// Time for metad to answer a process that can go on without it.
const SHORT_WAIT: Duration = Duration::from_secs(2);

/// What a process does if the cluster does not answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WithoutCluster {
    /// It fails, because another volume may have got the name.
    Fail,
    /// It soon goes on with the name that the volume had when it was last opened here.
    UseLastName,
    /// It uses that name only if a node without a majority answers, as at a home whose internet is down.
    UseLastNameIfCutOff,
}

fn pinned_id(name: &VolumeName) -> Option<VolumeId> {
    let value = std::env::var(VARIABLE).ok()?;
    let (pinned, id) = value.rsplit_once(':')?;
    id.parse().ok().filter(|_| pinned == name.as_str())
}

/// Returns the present name of the volume that a service knows as `name`.
pub async fn resolve(
    name: &VolumeName,
    options: impl FnOnce() -> anyhow::Result<VolumeOptions>,
    without_cluster: WithoutCluster,
) -> anyhow::Result<VolumeName> {
    let Some(id) = pinned_id(name) else {
        return Ok(name.clone());
    };
    let options = options()?;
    let Some(mut context) = options.context else {
        return Ok(name.clone());
    };
    // The kit in the state directory may have a renewed certificate, and newer addresses.
    if let Ok(kept) = RecoveryKit::load(&StateDir::new(&options.state_dir).kit()) {
        context = endpoints::with_known(context, Some(&kept));
        if options.cluster_file.is_none() && kept.identity.supersedes(context.identity()) {
            context = context.with_identity(kept.identity);
        }
    }
    let present = present_name(&context, id, without_cluster).await?;
    let found = present
        .or_else(|| name_in(&options.state_dir, id))
        .or_else(|| last_name(&context, id));
    Ok(found.unwrap_or_else(|| name.clone()))
}

/// Asks the cluster for the name of a volume. Refusals give `None`, because opening the volume explains them better.
pub async fn present_name(
    context: &Context,
    id: VolumeId,
    without_cluster: WithoutCluster,
) -> anyhow::Result<Option<VolumeName>> {
    if context.identity().expires_ms()? <= qsfs_proto::clock::now_ms() {
        return Ok(None);
    }
    let client = context
        .client(ClientId::random(&mut os_rng()))?
        .reading_copies();
    let request = client.volume_by_id(id);
    let is_silence = |error: &MetadError| error.kind() == ErrorKind::NoQuorum;
    let volume = match without_cluster {
        WithoutCluster::Fail | WithoutCluster::UseLastNameIfCutOff => tokio::select! {
            answer = request => match answer {
                Err(error) if is_silence(&error) => return Err(error.into()),
                answer => answer.ok(),
            },
            () = client.until_node_is_cut_off(), if without_cluster != WithoutCluster::Fail => None,
        },
        WithoutCluster::UseLastName => {
            let answer = tokio::time::timeout(SHORT_WAIT, request).await;
            answer.ok().and_then(Result::ok)
        }
    };
    Ok(volume.map(|volume| volume.name))
}

/// Returns the name with which this user has last mounted a volume in a default state directory.
pub fn last_name(context: &Context, id: VolumeId) -> Option<VolumeName> {
    let mounts = connection::mount_state_dir(&connection::state_dir(context).ok()?, &"");
    let dirs = mounts.read_dir().ok()?.flatten();
    dirs.filter(|dir| !dir.file_name().as_encoded_bytes().contains(&b'@'))
        .find_map(|dir| name_in(&dir.path(), id))
}

fn name_in(state_dir: &Path, id: VolumeId) -> Option<VolumeName> {
    let file = ClientFile::load(&StateDir::new(state_dir)).ok()??;
    file.volume_name().filter(|_| file.is_of(id))
}
