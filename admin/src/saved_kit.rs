//! The copies of recovery kits that this machine keeps, by the name of their volume, so that mounts need no `--kit`.

use crate::connection;
use anyhow::Context as _;
use qsfs_proto::api::Volume;
use qsfs_volume::kit::RecoveryKit;
use qsfs_zstor::id::{VolumeId, VolumeName};
use std::path::{Path, PathBuf};

/// Path at which the saved kit of a volume waits while another volume has its name.
fn set_aside_path(saved: &Path, id: VolumeId) -> PathBuf {
    saved.with_file_name(format!("{id}.kit"))
}

/// Moves away the kit of another volume that is saved at this path. The kit is kept, because that volume may be brought
/// back.
pub fn set_aside(saved: &Path) -> anyhow::Result<()> {
    if !saved.exists() {
        return Ok(());
    }
    let aside = match RecoveryKit::load(saved) {
        Ok(kit) => set_aside_path(saved, kit.volume_id),
        Err(_) => saved.with_extension("kit.damaged"),
    };
    std::fs::rename(saved, &aside)
        .with_context(|| format!("renaming {} to {}", saved.display(), aside.display()))
}

/// Moves the saved kit of a volume that was renamed or brought back to the path for its new name. Returns whether this
/// machine has a kit of the volume.
pub fn restore(state_dir: &Path, old: &Volume, name: &VolumeName) -> anyhow::Result<bool> {
    let wanted = connection::kit_path(state_dir, name);
    let former = connection::kit_path(state_dir, &old.name);
    let aside = set_aside_path(&former, old.id);
    let fits = |path: &PathBuf| {
        let kit = path.exists().then(|| RecoveryKit::load(path).ok());
        kit.flatten().is_some_and(|kit| kit.volume_id == old.id)
    };
    let Some(found) = [former, aside].into_iter().find(fits) else {
        return Ok(false);
    };
    if found != wanted {
        set_aside(&wanted)?;
        std::fs::rename(&found, &wanted)
            .with_context(|| format!("renaming {} to {}", found.display(), wanted.display()))?;
    }
    Ok(true)
}
