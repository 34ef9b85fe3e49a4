//! Finds what this machine needs to open a volume: an identity, the recovery kit and a state directory.

use crate::cluster_choice::ClusterChoice;
use crate::{MountSource, connection, endpoints};
use qsfs_proto::api::MetadError;
use qsfs_proto::clock::now_ms;
use qsfs_proto::context::Context;
use qsfs_volume::kit::RecoveryKit;
use qsfs_volume::session::Session;
use qsfs_volume::store::layout::StateDir;
use qsfs_volume::{Volume, VolumeOptions};
use qsfs_zstor::id::{ClientId, VolumeName};
use qsfs_zstor::random::os_rng;
use std::path::{Path, PathBuf};

/// The files that the user has given for a volume. The default is used for a field that is `None`.
#[derive(Debug, Clone, Copy)]
pub struct VolumeFiles<'a> {
    /// The default is the kit that `volume create` has saved on this machine, or the key in the state directory.
    pub kit: Option<&'a Path>,
    /// The default is a directory per volume below the state directory of the cluster.
    pub state_dir: Option<&'a Path>,
    /// The default is the cluster file at one of the usual paths, or the identity in the kit.
    pub cluster: Option<&'a Path>,
}

/// Returns the default options for opening `source` with these files. A snapshot is opened read-only.
pub fn options(source: &MountSource, files: VolumeFiles<'_>) -> anyhow::Result<VolumeOptions> {
    options_in(
        &ClusterChoice::of_file(files.cluster),
        source,
        files.kit,
        files.state_dir,
    )
}

/// [`options`] for any choice of a cluster.
#[doc(hidden)]
pub fn options_in(
    cluster: &ClusterChoice,
    source: &MountSource,
    kit_file: Option<&Path>,
    state_dir: Option<&Path>,
) -> anyhow::Result<VolumeOptions> {
    let kit = kit_file.map(RecoveryKit::load).transpose()?;
    let (context, cluster_file) = cluster.load_for(kit.as_ref())?;
    let context = endpoints::with_known(context, kit.as_ref());
    let state_dir = match state_dir {
        Some(dir) => std::path::absolute(dir)?,
        None => connection::mount_state_dir(&connection::state_dir(&context)?, source),
    };
    let kit = kit_file
        .map(Path::to_owned)
        .or_else(|| saved_kit(&context, &source.volume))
        .or_else(|| kit_of_present(&context, source, &state_dir));
    let mut options = VolumeOptions::new(source.volume.clone(), state_dir);
    options.context = Some(context);
    options.cluster_file = cluster_file;
    options.kit = kit;
    options.read_only = source.snapshot.is_some();
    options.snapshot = source.snapshot.clone();
    Ok(options)
}

/// Opens a volume without mounting it, and runs `command`. What `command` changes is pushed before this returns.
pub async fn with_session<T>(
    options: VolumeOptions,
    command: impl AsyncFnOnce(&Session) -> T,
) -> anyhow::Result<T> {
    let volume = Volume::open_for_command(options).await?;
    let done = command(volume.session()).await;
    volume.close().await?;
    Ok(done)
}

/// Returns the path of the kit that `volume create` saved on this machine, if there is one.
fn saved_kit(context: &Context, volume: &VolumeName) -> Option<PathBuf> {
    let path = connection::kit_path(&connection::state_dir(context).ok()?, volume);
    path.exists().then_some(path)
}

/// Returns the path of the kit with which this machine has mounted the volume, if `source` is an earlier state whose
/// own state directory has no kit yet.
fn kit_of_present(context: &Context, source: &MountSource, state_dir: &Path) -> Option<PathBuf> {
    if source.snapshot.is_none() || StateDir::new(state_dir).kit().exists() {
        return None;
    }
    let present =
        connection::mount_state_dir(&connection::state_dir(context).ok()?, &source.volume);
    Some(StateDir::new(present).kit()).filter(|path| path.exists())
}

/// Checks that the volume exists, so that a mistyped name is not reported as a missing key.
pub async fn check_volume(options: &VolumeOptions) -> anyhow::Result<()> {
    let Some(context) = &options.context else {
        return Ok(());
    };
    if context.identity().expires_ms()? <= now_ms() {
        // Skip the check with an expired certificate. The mount either has a newer certificate, or reports the expiry
        // itself.
        return Ok(());
    }
    let client = context
        .client(ClientId::random(&mut os_rng()))?
        .reading_copies();
    tokio::select! {
        answer = client.volume(&options.volume) => match answer {
            Err(error @ MetadError::NoSuchVolume(_)) => Err(error.into()),
            // The mount itself reports other errors better.
            _ => Ok(()),
        },
        () = client.until_node_is_cut_off() => Ok(()),
    }
}
