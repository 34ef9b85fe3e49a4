//! Creates a volume with its key and recovery kit, and changes the settings of a volume.

use crate::connection::{self, ClusterConnection};
use crate::policy::locations::PolicyRequest;
use crate::{endpoints, policy, saved_kit};
use anyhow::{Context as _, bail};
use qsfs_proto::api::{Applied, FsyncMode, MetadError, Mutation, Volume, VolumeSettings};
use qsfs_proto::clock::millis;
use qsfs_volume::kit::{RecoveryKit, create_kit};
use qsfs_zstor::id::{KeyId, LocationName, VolumeId, VolumeName};
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::placement::RequiredSurvival;
use qsfs_zstor::policy::Geometry;
use qsfs_zstor::random::os_rng;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// New values for the settings of a volume. A setting whose field is `None` stays as it is.
#[derive(Debug, Clone, Copy, Default)]
pub struct SettingsChange {
    /// The maximum time until written data is pushed.
    pub push_interval: Option<Duration>,
    /// The size in bytes at which a datafile is sealed.
    pub datafile_size: Option<u64>,
    /// The limit on the total bytes of all files; 0 means no limit.
    pub quota: Option<u64>,
    /// The fsync mode, which decides what `fsync` waits for.
    pub fsync: Option<FsyncMode>,
    /// Whether the recovery kit can recover the whole cluster.
    pub kit_recovers_cluster: Option<bool>,
}

impl SettingsChange {
    /// Sends metad the new fsync mode and `kit_recovers_cluster`. These two are not part of [`VolumeSettings`], whose
    /// format is fixed.
    pub async fn set_others(
        &self,
        connection: &ClusterConnection,
        volume: VolumeId,
    ) -> anyhow::Result<()> {
        if let Some(allowed) = self.kit_recovers_cluster {
            connection
                .apply(Mutation::SetKitRecovery { volume, allowed })
                .await?;
        }
        match self.fsync {
            Some(mode) => connection.apply(Mutation::SetFsync { volume, mode }).await,
            None => Ok(()),
        }
    }

    /// Returns `settings` with the new values. [`Self::set_others`] sets the remaining values.
    pub fn apply_to(&self, settings: VolumeSettings) -> VolumeSettings {
        VolumeSettings {
            push_interval_ms: self.push_interval.map_or(settings.push_interval_ms, millis),
            datafile_bytes: self.datafile_size.unwrap_or(settings.datafile_bytes),
            quota_bytes: self.quota.unwrap_or(settings.quota_bytes),
        }
    }
}

/// Parameters of a new volume.
pub struct NewVolume {
    /// No other volume of the cluster may have this name.
    pub name: VolumeName,
    /// Number of data and parity shards; chosen automatically if `None`.
    pub geometry: Option<Geometry>,
    /// Failures that must be survivable; the most that the geometry allows if `None`.
    pub survive: Option<RequiredSurvival>,
    /// The push interval, the size of datafiles and the quota.
    pub settings: VolumeSettings,
    /// Path of the recovery kit.
    pub kit: PathBuf,
    /// Whether to save a copy of the kit where mounts on this machine find it.
    pub keep_copy: bool,
}

/// Creates a volume, its key and its recovery kit. If the kit cannot be written, the volume is deleted again,
/// because it cannot be used without its key.
pub async fn create(
    connection: &ClusterConnection,
    new: NewVolume,
    warn: impl Fn(&str),
) -> anyhow::Result<Volume> {
    create_with(connection, new, (None, &[]), warn).await
}

/// Like [`create`], for a volume that must be able to lose so many `disks`, and stays at these `locations`.
#[doc(hidden)]
pub async fn create_with(
    connection: &ClusterConnection,
    new: NewVolume,
    (disks, locations): (Option<u32>, &[LocationName]),
    warn: impl Fn(&str),
) -> anyhow::Result<Volume> {
    if new.kit.exists() {
        bail!(
            "{} already exists; give another file with --kit",
            new.kit.display()
        );
    }
    let request = PolicyRequest {
        geometry: new.geometry,
        survive: new.survive,
        disks,
        locations,
    };
    let placed = request.for_new_volume(connection).await?;
    let policy = match &placed {
        Some(placed) => *placed.policy,
        None => policy::choose_and_warn(connection, new.geometry, new.survive, &warn).await?,
    };
    if let Some(warning) = placed.as_ref().and_then(|placed| placed.warning.as_ref()) {
        warn(&format!("warning: {warning}"));
    }
    let key_id = KeyId::random(&mut os_rng());
    let created = connection
        .client()
        .mutate(Mutation::CreateVolume {
            id: VolumeId::random(&mut os_rng()),
            name: new.name,
            policy,
            key_id,
            settings: new.settings,
        })
        .await?;
    let Applied::Volume(volume) = created else {
        bail!("unexpected answer from metad");
    };
    // Nothing can be written before the kit exists, so no data is stored with only a part of the policy.
    let mut written = match placed {
        Some(placed) => connection.apply(placed.mutation(volume.id)).await,
        None => Ok(()),
    };
    if written.is_ok() {
        written = write_kit(connection, &volume, &new.kit, new.keep_copy, &warn).await;
    }
    if let Err(error) = written {
        let volume = volume.id;
        let undone = connection.apply(Mutation::DeleteVolume { volume }).await;
        return Err(error.context(match undone {
            Ok(()) => "the volume was not created".to_owned(),
            Err(also) => format!(
                "deleting the new volume, which has no recovery kit, failed ({also:#}); run `qsfs \
                                  volume rm`"
            ),
        }));
    }

    Ok(*volume)
}

/// Generates the key of a new volume, and writes its recovery kit to `path`.
pub async fn write_kit(
    connection: &ClusterConnection,
    volume: &Volume,
    path: &Path,
    keep_copy: bool,
    warn: impl Fn(&str),
) -> anyhow::Result<()> {
    let identity = connection.kit_identity(volume.id).await?;
    let endpoints = endpoints::for_kit(connection, None, &warn).await;
    let key = VolumeKey::generate(&mut os_rng());
    let kit = create_kit(volume, key, endpoints, identity);
    kit.save(path)?;
    if keep_copy {
        let copy = connection::kit_path(&connection.state_dir()?, &volume.name);
        let dir = copy.parent().context("a kit has a directory")?;
        std::fs::create_dir_all(dir).with_context(|| format!("creating {}", dir.display()))?;
        saved_kit::set_aside(&copy)?;
        kit.save(&copy)?;
    }
    // The volume works without the verifier, and its first writer stores it too.
    if let Err(error) = store_verifier(connection, &kit, volume).await {
        warn(&format!("{error:#}"));
    }
    Ok(())
}

/// Lets metad check proofs of the key of a volume. It does nothing if the kit lacks that key, or if metad is of an
/// older version.
pub async fn store_verifier(
    connection: &ClusterConnection,
    kit: &RecoveryKit,
    volume: &Volume,
) -> anyhow::Result<()> {
    let Some(set) = kit.set_verifier(volume) else {
        return Ok(());
    };
    match connection.client().mutate(set).await {
        Ok(_) | Err(MetadError::Invalid(_)) => Ok(()),
        Err(error) => Err(error).context("storing the verifier of the key"),
    }
}
