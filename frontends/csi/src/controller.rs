//! The controller's calls on existing volumes. For Kubernetes, a volume exists once the secret with the volume's name
//! holds its recovery kit.

use crate::kit_files::{KIT, save_kit};
use crate::kubernetes::{KubernetesApi, Secret};
use crate::requests::{ParseParameters, class_parameters, name, page, quota_within, unsupported};
use crate::v1 as csi;
use anyhow::{Result, bail};
use qsfs_admin::ClusterConnection;
use qsfs_admin::internal::ClusterChoice;
use qsfs_admin::local_volume::VolumeFiles;
use qsfs_admin::{local_volume, policy};
use qsfs_proto::ErrorKind;
use qsfs_proto::api::{MetadError, Mutation, Volume};
use qsfs_proto::identity::provisioner;
use qsfs_volume::kit::RecoveryKit;
use qsfs_volume::session::Session;

use qsfs_zstor::internal::DiskShares;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tonic::Status;

/// Kind of the secret of a volume.
pub(crate) const VOLUME: &str = "volume";
/// Kind of the secret that keeps a kit while `qsfs volume undelete` can bring its volume back.
pub(crate) const DELETED: &str = "deleted";
/// The cache limit for a volume that the controller opens.
const CACHE_BYTES: u64 = 1 << 30;
/// Time limit for pushing a full cache.
const LAST_PUSH_MAX: Duration = Duration::from_secs(1_800);

#[derive(Clone)]
pub(crate) struct Provisioner {
    pub(crate) api: KubernetesApi,
    pub(crate) cluster: ClusterChoice,
    pub(crate) dir: PathBuf,
    pub(crate) parse_parameters: ParseParameters,
}

pub(crate) fn kit_in(secret: &Secret) -> Result<Option<RecoveryKit>> {
    let text = secret.get(KIT);
    Ok((!text.is_empty())
        .then(|| RecoveryKit::parse(&text, Path::new(secret.name())))
        .transpose()?)
}

pub(crate) fn describe(
    volume_id: String,
    volume: &Volume,
    content_source: Option<csi::VolumeContentSource>,
) -> csi::Volume {
    csi::Volume {
        volume_id,
        capacity_bytes: volume.settings.quota_bytes.cast_signed(),
        content_source,
    }
}

/// Applies a deletion, and succeeds also if the volume is already gone.
pub(crate) async fn apply_deletion(
    connection: &ClusterConnection,
    deletion: Mutation,
) -> Result<()> {
    match connection.client().mutate(deletion).await {
        Ok(_) | Err(MetadError::NoSuchVolume(_)) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Opens `VOLUME` for writing, or `VOLUME@SNAPSHOT` for reading, with the certificate of the kit, and runs `work`.
/// `dir` holds the local state, and is removed afterwards.
pub(crate) async fn open(
    source: &str,
    kit: &RecoveryKit,
    dir: &Path,
    given_addresses: &[String],
    work: impl AsyncFnOnce(&Session) -> Result<()>,
) -> Result<()> {
    let (kit, cluster) = save_kit(kit, dir, given_addresses)?;
    let state_dir = dir.join("state");
    let files = VolumeFiles {
        kit: Some(&kit),
        state_dir: Some(&state_dir),
        cluster: Some(&cluster),
    };
    let mut options = local_volume::options(&source.parse()?, files)?;
    options.cache_limit_bytes = Some(CACHE_BYTES);
    options.shutdown_timeout = LAST_PUSH_MAX;
    let done = Box::pin(local_volume::with_session(options, work)).await;
    let _ = std::fs::remove_dir_all(dir);
    done?
}

impl Provisioner {
    /// Connects to the cluster. The cluster file is read each time, because Kubernetes replaces it.
    pub(crate) fn connect(&self) -> Result<ClusterConnection> {
        self.cluster.connect()
    }

    pub(crate) async fn find(&self, id: &str) -> Result<(Volume, RecoveryKit)> {
        let kit = self
            .api
            .get(&name(id)?)
            .await?
            .as_ref()
            .map(kit_in)
            .transpose()?
            .flatten();
        let kit = kit.ok_or_else(|| {
            Status::not_found(format!("volume {id} has no secret with its recovery kit"))
        })?;
        Ok((
            self.connect()?.client().volume_by_id(kit.volume_id).await?,
            kit,
        ))
    }

    pub(crate) async fn delete(&self, request: &csi::DeleteVolumeRequest) -> Result<()> {
        let name = name(&request.volume_id)?;
        let connection = self.connect()?;
        let Some(mut secret) = self
            .api
            .get(&name)
            .await?
            .filter(|secret| secret.is(VOLUME))
        else {
            return Ok(());
        };
        if let Some(kit) = kit_in(&secret)? {
            if let Some(snapshot) = self
                .snapshots()
                .await?
                .iter()
                .find(|snapshot| snapshot.source_volume_id == name)
            {
                bail!(Status::failed_precondition(format!(
                    "the volume holds snapshot {}; delete its snapshots first",
                    snapshot.snapshot_id
                )));
            }
            if !is_ours(&kit, &connection) {
                bail!(Status::failed_precondition(
                    "the kit in its secret belongs to another cluster"
                ));
            }
            apply_deletion(
                &connection,
                Mutation::RemoveVolume {
                    volume: kit.volume_id,
                },
            )
            .await?;
            let mut kept = Secret::new(&format!("{DELETED}.{}", kit.volume_id), DELETED);
            kept.set(KIT, &secret.get(KIT));
            if self.api.get(kept.name()).await?.is_none() {
                self.api.save(&mut kept).await?;
            }
        } else {
            self.discard_attempt(&connection, &mut secret).await?;
        }
        self.api.delete(&secret).await
    }

    pub(crate) async fn expand(
        &self,
        request: &csi::ControllerExpandVolumeRequest,
    ) -> Result<csi::ControllerExpandVolumeResponse> {
        if request.capacity_range.is_none() {
            bail!(Status::invalid_argument("the capacity is missing"));
        }
        if let Ok(Some(why)) = unsupported(request.volume_capability.as_slice()) {
            bail!(Status::invalid_argument(why));
        }
        let Volume {
            id: volume,
            mut settings,
            ..
        } = self.find(&request.volume_id).await?.0;
        let quota = quota_within(request.capacity_range, settings.quota_bytes)?;
        if quota < settings.quota_bytes {
            bail!(Status::out_of_range("a volume cannot shrink"));
        }
        if settings.quota_bytes != 0 {
            settings.quota_bytes = quota;
            self.connect()?
                .apply(Mutation::AlterVolume { volume, settings })
                .await?;
        }
        Ok(csi::ControllerExpandVolumeResponse {
            capacity_bytes: quota.cast_signed(),
        })
    }

    pub(crate) async fn validate(
        &self,
        request: &csi::ValidateVolumeCapabilitiesRequest,
    ) -> Result<csi::ValidateVolumeCapabilitiesResponse> {
        let why = unsupported(&request.volume_capabilities)?;
        self.find(&request.volume_id).await?;
        Ok(csi::ValidateVolumeCapabilitiesResponse {
            confirmed: why.is_none().then(|| {
                csi::validate_volume_capabilities_response::Confirmed {
                    volume_capabilities: request.volume_capabilities.clone(),
                }
            }),
            message: why.unwrap_or_default().to_owned(),
        })
    }

    pub(crate) async fn list(
        &self,
        request: &csi::ListVolumesRequest,
    ) -> Result<csi::ListVolumesResponse> {
        let volumes = self
            .connect()?
            .client()
            .volumes()
            .await?
            .into_iter()
            .filter(|volume| provisioner::owns(volume.id));
        let entries = volumes.map(|volume| {
            let name = volume.name.to_string();
            let volume = Some(describe(name.clone(), &volume, None));
            (name, csi::list_volumes_response::Entry { volume })
        });
        let (entries, next_token) = page(
            entries.collect(),
            &request.starting_token,
            request.max_entries,
        )?;
        Ok(csi::ListVolumesResponse {
            entries,
            next_token,
        })
    }

    pub(crate) async fn capacity(
        &self,
        request: &csi::GetCapacityRequest,
    ) -> Result<csi::GetCapacityResponse> {
        let parameters = class_parameters(&request.parameters, self.parse_parameters)?;
        let connection = self.connect()?;
        if let Ok(Some(_)) = unsupported(&request.volume_capabilities) {
            return Ok(csi::GetCapacityResponse::default());
        }
        let policy = match policy::choose(&connection, parameters.policy, parameters.survive).await
        {
            Err(error) if qsfs_admin::kind_of(&error) == ErrorKind::PolicyUnmet => {
                return Ok(csi::GetCapacityResponse::default());
            }
            chosen => chosen?.policy,
        };
        let shares = DiskShares::of(
            &policy,
            &qsfs_admin::internal::backends_of_new_volume(&connection, &policy).await?,
        );
        Ok(csi::GetCapacityResponse {
            available_capacity: shares.free_bytes().cast_signed(),
        })
    }
}

pub(crate) fn is_ours(kit: &RecoveryKit, connection: &ClusterConnection) -> bool {
    kit.context().cluster() == connection.context().cluster()
}
