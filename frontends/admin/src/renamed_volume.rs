//! Lets the state directories and the saved kit of a client follow the new name of their volume.

use crate::connection;
use anyhow::Context as _;
use qsfs_proto::api::MetadError;
use qsfs_proto::context::Context;
use qsfs_volume::kit::RecoveryKit;
use qsfs_volume::state::{self, ClientFile};
use qsfs_volume::store::layout::StateDir;
use qsfs_zstor::id::{ClientId, VolumeId, VolumeName};
use qsfs_zstor::random::os_rng;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Longest wait for metad if a state directory has the name of the volume. That directory nearly always belongs to the
/// volume.
const LOOKUP_WAIT_MAX: Duration = Duration::from_secs(3);

/// Lists the directory that contains `path`.
fn beside(path: &Path) -> Vec<PathBuf> {
    let entries = path.parent().and_then(|dir| dir.read_dir().ok());
    let entries = entries.into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}

fn client_file(dir: &Path) -> Option<ClientFile> {
    ClientFile::load(&StateDir::new(dir)).ok().flatten()
}

/// The id of the volume that has this name now; `None` if there is none, or if metad does not answer soon.
pub async fn present_id(context: &Context, name: &VolumeName) -> Option<VolumeId> {
    let client = context.client(ClientId::random(&mut os_rng())).ok()?;
    let asked = tokio::time::timeout(LOOKUP_WAIT_MAX, client.volume(name)).await;
    Some(asked.ok()?.ok()?.id)
}

/// Returns the default state directory of a volume; see [`follow_source`].
pub async fn follow(context: &Context, name: &VolumeName) -> anyhow::Result<PathBuf> {
    follow_source(context, name, None).await
}

/// Returns the default state directory of a volume or of one of its snapshots, and renames that directory and the saved
/// kit to the present name of the volume. Both hold the volume's key, and perhaps data that is not pushed yet.
///
/// The state directory of another volume is never moved, because it may be mounted. While it has the wanted name, the
/// volume keeps the directory that it has, or gets one that is named after its id.
pub async fn follow_source(
    context: &Context,
    name: &VolumeName,
    snapshot: Option<&str>,
) -> anyhow::Result<PathBuf> {
    let base = connection::state_dir(context)?;
    let suffix = snapshot.map_or(String::new(), |snapshot| format!("@{snapshot}"));
    let named = connection::mount_state_dir(&base, &format!("{name}{suffix}"));
    let saved_kit = connection::kit_path(&base, name);
    let mut dirs = beside(&named);
    // With an expired certificate, skip the lookup: the mount reports the expiry.
    let has_expired = context.identity().expires_ms()? <= qsfs_proto::clock::now_ms();
    if has_expired || (dirs.is_empty() && beside(&saved_kit).is_empty()) {
        return Ok(named);
    }
    let client = context
        .client(ClientId::random(&mut os_rng()))?
        .reading_copies();
    let volume = if named.exists() {
        // If the lookup fails, use the existing directory. The mount checks which volume it belongs to, and explains
        // errors better.
        match tokio::time::timeout(LOOKUP_WAIT_MAX, client.volume(name)).await {
            Ok(Ok(volume)) => volume,
            _ => return Ok(named),
        }
    } else {
        // Wait for the answer, because a new state directory would hide the directory that has the volume's former
        // name.
        client.volume(name).await?
    };
    follow_kit(&saved_kit, volume.id)?;
    let is_own = |dir: &PathBuf| client_file(dir).is_some_and(|file| file.is_of(volume.id));
    if is_own(&named) {
        return Ok(named);
    }
    dirs.retain(|dir| {
        let name = dir.file_name().unwrap_or_default().to_string_lossy();
        name.split_once('@').map(|(_, snapshot)| snapshot) == snapshot
    });
    match (dirs.into_iter().find(is_own), client_file(&named)) {
        (Some(own), _) if named.exists() => Ok(own),
        (Some(own), _) => {
            let _unused = state::lock(&StateDir::new(&own))?;
            std::fs::rename(&own, &named).with_context(|| format!("renaming {}", own.display()))?;
            Ok(named)
        }
        (None, None) => Ok(named),
        (None, Some(other)) => match other.namesake(&volume) {
            // The directory belongs to a deleted volume. The mount sets that state aside, so the name can be used.
            Some(id)
                if matches!(
                    client.volume_by_id(id).await,
                    Err(MetadError::NoSuchVolume(_))
                ) =>
            {
                Ok(named)
            }
            _ => Ok(connection::mount_state_dir(
                &base,
                &format!("{}{suffix}", volume.id),
            )),
        },
    }
}

/// Moves the kit of the volume to this path, if this machine has saved the kit.
fn follow_kit(saved: &Path, volume: VolumeId) -> anyhow::Result<()> {
    let volume_of = |path: &Path| RecoveryKit::load(path).ok().map(|kit| kit.volume_id);
    match volume_of(saved) {
        Some(other) if other != volume => crate::saved_kit::set_aside(saved)?,
        _ if saved.exists() => return Ok(()),
        _ => {}
    }
    let mut kits = beside(saved).into_iter();
    match kits.find(|path| volume_of(path) == Some(volume)) {
        Some(own) => {
            std::fs::rename(&own, saved).with_context(|| format!("renaming {}", own.display()))
        }
        None => Ok(()),
    }
}
