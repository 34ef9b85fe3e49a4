//! `qsfs volume rename`, and how the files of a client follow a new name.

use crate::connection::{self, ClusterConnection};
use crate::table::print_plan;
use anyhow::{Context as _, bail};
use qsfs_fuse_client::kit::RecoveryKit;
use qsfs_fuse_client::state::{self, ClientFile};
use qsfs_fuse_client::store::layout::StateDir;
use qsfs_proto::api::{Mutation, Volume};
use qsfs_proto::context::Context;
use qsfs_zstor::id::{ClientId, VolumeName};
use std::path::{Path, PathBuf};

pub(super) async fn run(
    connection: &ClusterConnection,
    name: &VolumeName,
    new_name: &VolumeName,
    apply: bool,
) -> anyhow::Result<()> {
    let volume = connection.volume(name).await?;
    if connection.volume(new_name).await.is_ok() {
        bail!("there is already a volume {new_name}; choose another name");
    }
    if apply {
        connection
            .apply(Mutation::RenameVolume {
                volume: volume.id,
                name: new_name.clone(),
            })
            .await?;
        super::removed::restore_saved_kit(&connection.state_dir()?, &volume, new_name)?;
    }
    print_plan(
        &format!(
            "rename volume {name} to {new_name}\nrunning mounts continue; new ones need the new name, also in /etc/fstab and services"
        ),
        apply,
    )
}

/// The entries beside a path that does not exist, without those of snapshots.
fn instead_of(wanted: &Path) -> Vec<PathBuf> {
    let dir = wanted.parent().filter(|_| !wanted.exists());
    let entries = dir
        .and_then(|dir| dir.read_dir().ok())
        .into_iter()
        .flatten()
        .flatten();
    entries
        .filter(|entry| !entry.file_name().to_string_lossy().contains('@'))
        .map(|entry| entry.path())
        .collect()
}

/// Gives the default state directory and the saved kit of a volume its present name. They hold its key, and perhaps data that is not
/// pushed yet.
pub(crate) async fn follow(context: &Context, name: &VolumeName) -> anyhow::Result<()> {
    let base = connection::state_dir(context)?;
    let state_dir = connection::mount_state_dir(&base, name);
    let (dirs, kits) = (
        instead_of(&state_dir),
        instead_of(&connection::kit_path(&base, name)),
    );
    // The mount explains an expired certificate.
    let has_expired = context.identity().expires_ms()? <= crate::units::now_ms();
    if has_expired || state_dir.exists() || (dirs.is_empty() && kits.is_empty()) {
        return Ok(());
    }
    // Without an answer, a new state directory would hide the old one for good.
    let volume = context
        .client(ClientId::random(&mut rand::rng()))?
        .volume(name)
        .await?;
    let is_its =
        |dir: &StateDir| matches!(ClientFile::load(dir), Ok(Some(file)) if file.is_of(volume.id));
    if let Some(former) = dirs.into_iter().map(StateDir::new).find(is_its) {
        let _unused = state::lock(&former)?;
        std::fs::rename(former.root(), &state_dir)
            .with_context(|| format!("renaming {}", former.root().display()))?;
    }
    let kit = kits
        .iter()
        .find(|path| RecoveryKit::load(path).is_ok_and(|kit| kit.volume_id == volume.id));
    if let Some(former) = kit.and_then(|path| path.file_stem()?.to_str()?.parse().ok()) {
        super::removed::restore_saved_kit(
            &base,
            &Volume {
                name: former,
                ..volume
            },
            name,
        )?;
    }
    Ok(())
}
