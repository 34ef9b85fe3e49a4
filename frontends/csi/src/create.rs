//! Creates volumes, empty or as copies.
//!
//! ```text
//! the secret gets the id of this attempt -> create the volume -> fill it -> the secret gets the kit
//! ```
//!
//! Nobody can mount a volume before the last step, so an interrupted attempt is deleted and begun again.

use crate::controller::{Provisioner, VOLUME, apply_deletion, describe, kit_in, open};
use crate::kit_files::{KIT, create_private_dir};
use crate::kubernetes::EventSubject;
use crate::kubernetes::Secret;
use crate::requests::{
    ClassParameters, class_options, class_parameters, name, quota_within, snapshot_id, unsupported,
};
use crate::v1 as csi;
use anyhow::{Context as _, Result, bail};
use qsfs_admin::ClusterConnection;
use qsfs_admin::policy::{self, ChosenPolicy};
use qsfs_admin::volume;
use qsfs_fs::filesystem::{AttributeChange, Caller};
use qsfs_volume::control::SnapshotAction;
use qsfs_zstor::random::os_rng;

use qsfs_fs::namespace::Ino;
use qsfs_fs::tree_copy::copy_tree;
use qsfs_proto::api::{MetadError, Mutation, Volume, VolumeSettings};
use qsfs_proto::clock::millis;
use qsfs_proto::identity::provisioner;
use qsfs_volume::kit::RecoveryKit;
use qsfs_volume::session::Session;
use qsfs_zstor::id::{KeyId, VolumeId};
use tonic::Status;

/// The field of the secret that holds the parameters and the source of the creation request.
const REQUEST: &str = "request";
/// Field of the secret with the id of a volume that is not finished.
const ATTEMPT: &str = "attempt";

/// What a new volume is copied from: the name of a volume, and optionally the name of a snapshot of that volume.
type Source = (String, Option<String>);

pub(crate) fn source_of(request: &csi::CreateVolumeRequest) -> Result<Option<Source>, Status> {
    match &request.volume_content_source {
        None => Ok(None),
        Some(csi::VolumeContentSource {
            snapshot: Some(snapshot),
            ..
        }) => snapshot_id(&snapshot.snapshot_id)
            .map(|[volume, snapshot]| Some((volume, Some(snapshot)))),
        Some(source) => Ok(Some((
            name(&source.volume.clone().unwrap_or_default().volume_id)?,
            None,
        ))),
    }
}

impl Provisioner {
    pub(crate) async fn create(&self, request: &csi::CreateVolumeRequest) -> Result<csi::Volume> {
        if let Some(why) = unsupported(&request.volume_capabilities)? {
            bail!(Status::invalid_argument(why));
        }
        let name = name(&request.name)?;
        let parameters = class_parameters(&request.parameters, self.parse_parameters)?;
        let source = source_of(request)?;
        let wanted =
            serde_json::to_string(&(class_options(&request.parameters).join(" "), &source))?;
        let conflict = |why| Status::already_exists(format!("{name} exists already, {why}"));
        let connection = self.connect()?;
        let mut secret = self
            .api
            .get(&name)
            .await?
            .unwrap_or_else(|| Secret::new(&name, VOLUME));
        if !secret.is(VOLUME) {
            bail!(conflict("as a secret of somebody else"));
        }
        if let Some(kit) = kit_in(&secret)? {
            let volume = connection.client().volume_by_id(kit.volume_id).await?;
            let quota = volume.settings.quota_bytes;
            if secret.get(REQUEST) != wanted
                || quota_within(request.capacity_range, quota)? != quota
            {
                bail!(conflict("with another size, source or parameters"));
            }
            return Ok(describe(
                name,
                &volume,
                request.volume_content_source.clone(),
            ));
        }
        self.discard_attempt(&connection, &mut secret).await?;
        let mut settings = parameters.settings.apply_to(VolumeSettings::default());
        let least = self.size_of(source.as_ref()).await?;
        settings.quota_bytes =
            quota_within(request.capacity_range, settings.quota_bytes.max(least))?;
        if settings.quota_bytes < least {
            bail!(Status::out_of_range(format!(
                "the source needs {least} bytes"
            )));
        }
        let ChosenPolicy {
            policy, warning, ..
        } = policy::choose(&connection, parameters.policy, parameters.survive).await?;

        let id = provisioner::new_volume_id();
        secret.set(REQUEST, &wanted);
        secret.set(ATTEMPT, &id.to_string());
        self.api.save(&mut secret).await?;
        let creation = Mutation::CreateVolume {
            id,
            name: name.parse()?,
            policy,
            key_id: KeyId::random(&mut os_rng()),
            settings,
        };
        if let Err(error) = connection.client().mutate(creation).await {
            let refusal = match error {
                MetadError::Exists(_) => conflict("but its secret is missing"),
                MetadError::Invalid(why) => Status::invalid_argument(why),
                other => return Err(other.into()),
            };
            self.api.delete(&secret).await?;
            bail!(refusal);
        }
        let volume = connection.client().volume_by_id(id).await?;
        let filled = self.fill(&connection, &volume, &parameters, source).await;
        // Return `Unavailable`: after this code Kubernetes repeats the call even if the claim is gone, so no unfinished
        // volume is left behind.
        let kit = filled.map_err(|error| Status::unavailable(qsfs_admin::message(&error)))?;
        secret.set(KIT, &kit.to_file_text());
        secret.set(ATTEMPT, "");
        self.api.save(&mut secret).await?;
        if let Some(warning) = warning {
            self.warn_claim(request, &warning).await;
        }
        Ok(describe(
            name,
            &volume,
            request.volume_content_source.clone(),
        ))
    }

    async fn warn_claim(&self, request: &csi::CreateVolumeRequest, text: &str) {
        tracing::warn!(volume = request.name, "{text}");
        if let Some(claim) = EventSubject::claim(&request.parameters, &request.name) {
            self.api.post_warning(&claim, "PolicyReduced", text).await;
        }
    }

    /// Deletes the unfinished volume that a secret refers to, if there is one.
    pub(crate) async fn discard_attempt(
        &self,
        connection: &ClusterConnection,
        secret: &mut Secret,
    ) -> Result<()> {
        let Ok(volume) = secret.get(ATTEMPT).parse::<VolumeId>() else {
            return Ok(());
        };
        // After this change of the secret, another controller that still fills the volume cannot add the kit.
        secret.set(REQUEST, "");
        self.api.save(secret).await?;
        let _ = std::fs::remove_dir_all(self.dir.join(volume.to_string()));
        let deleted = apply_deletion(connection, Mutation::DeleteVolume { volume }).await;
        Ok(deleted.map_err(|error| {
            Status::aborted(format!(
                "an earlier attempt cannot be deleted yet: {error:#}"
            ))
        })?)
    }

    async fn size_of(&self, source: Option<&Source>) -> Result<u64> {
        match source {
            None => Ok(0),
            Some((volume, None)) => Ok(self.find(volume).await?.0.settings.quota_bytes),
            Some((volume, Some(snapshot))) => Ok(self
                .ready_snapshot(volume, snapshot)
                .await?
                .size_bytes
                .unsigned_abs()),
        }
    }

    async fn fill(
        &self,
        connection: &ClusterConnection,
        volume: &Volume,
        parameters: &ClassParameters,
        source: Option<Source>,
    ) -> Result<RecoveryKit> {
        let dir = self.dir.join(volume.id.to_string());
        create_private_dir(&dir)?;
        volume::write_kit(connection, volume, &dir.join(KIT), false, |text| {
            tracing::warn!("{text}")
        })
        .await?;
        let kit = RecoveryKit::load(&dir.join(KIT))?;
        parameters
            .settings
            .set_others(connection, volume.id)
            .await?;
        let fill = async |target: &Session| {
            // The root directory belongs to root, as on a new disk, whichever user runs the controller.
            let owner = AttributeChange {
                uid: Some(0),
                gid: Some(0),
                ..AttributeChange::default()
            };
            target
                .filesystem
                .setattr(Ino::ROOT, owner, Caller::current())?;
            if let Some(rule) = parameters.snapshot_schedule {
                target.snapshots(SnapshotAction::Keep { rule }).await?;
            }
            let Some((source, snapshot)) = source else {
                return Ok(());
            };
            let (original, kit) = self.find(&source).await?;
            let temporary = name(&format!("copy-for-{}", volume.name))?;
            if snapshot.is_none() {
                self.change_snapshot(&source, &temporary, false).await?;
            }
            let copy = async |from: &Session| {
                let copied =
                    tokio::task::block_in_place(|| copy_tree(&from.filesystem, &target.filesystem));
                copied.with_context(|| {
                    format!(
                        "copying the files of {source}; if some cannot be read, `qsfs fsck {source}` names them and \
                         the next step"
                    )
                })
            };
            open(
                &format!(
                    "{}@{}",
                    original.name,
                    snapshot.as_ref().unwrap_or(&temporary)
                ),
                &kit,
                &dir.join("source"),
                self.cluster.addresses(),
                copy,
            )
            .await?;
            if snapshot.is_none() {
                self.change_snapshot(&source, &temporary, true).await?;
            }
            Ok(())
        };
        open(
            volume.name.as_str(),
            &kit,
            &dir,
            self.cluster.addresses(),
            fill,
        )
        .await?;
        // Retention comes last, because it would keep the data of an attempt that has failed.
        if let Some(retain) = parameters.retain {
            let set = Mutation::SetRetention {
                volume: volume.id,
                retain_ms: millis(retain),
            };
            connection
                .apply(set)
                .await
                .context("setting the retention")?;
        }
        Ok(kit)
    }
}
