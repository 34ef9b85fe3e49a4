//! Reads of access rules, storage limits, locations, required disks and `--offsite-within`. Metadata nodes of a version
//! without them refuse these reads as invalid, which means that the defaults apply.

use super::{MetadClient, wrong_answer};
use crate::api::{MetadError, Secret, Volume};
use crate::internal::{OFFSITE_WITHIN_MS, OffsiteStatus, VolumeLocations, VolumeStorage};
use crate::query::{Answer, Query};
use qsfs_zstor::id::VolumeId;
use qsfs_zstor::internal::VolumePolicy;

impl MetadClient {
    /// Reads these access rules of a volume. A rule that was not set is empty.
    #[doc(hidden)]
    pub async fn access_rules(
        &self,
        volume: VolumeId,
        names: Vec<[u8; 16]>,
    ) -> Result<Vec<Secret>, MetadError> {
        let count = names.len();
        match self.ask(Query::AccessRules { volume, names }).await {
            Ok(Answer::AccessRules(rules)) if rules.len() == count => Ok(rules),
            Ok(_) => Err(wrong_answer()),
            Err(MetadError::Invalid(_)) => Ok(vec![Secret(String::new()); count]),
            Err(error) => Err(error),
        }
    }

    /// Reads what of a volume is only at home, and for how long it may be.
    #[doc(hidden)]
    pub async fn offsite(&self, volume: VolumeId) -> Result<OffsiteStatus, MetadError> {
        match self.ask(Query::Offsite { volume }).await {
            Ok(Answer::Offsite(status)) => Ok(status),
            Ok(_) => Err(wrong_answer()),
            Err(MetadError::Invalid(_)) => Ok(OffsiteStatus {
                within_ms: *OFFSITE_WITHIN_MS.start(),
                ..OffsiteStatus::default()
            }),
            Err(error) => Err(error),
        }
    }

    /// Reads at which locations a volume stays.
    #[doc(hidden)]
    pub async fn locations(&self, volume: VolumeId) -> Result<VolumeLocations, MetadError> {
        match self.ask(Query::Locations { volume }).await {
            Ok(Answer::Locations(locations)) => Ok(locations),
            Ok(_) => Err(wrong_answer()),
            Err(MetadError::Invalid(_)) => Ok(VolumeLocations::default()),
            Err(error) => Err(error),
        }
    }

    /// Reads how many disks a volume must be able to lose.
    #[doc(hidden)]
    pub async fn required_disks(&self, volume: VolumeId) -> Result<u32, MetadError> {
        match self.ask(Query::RequiredDisks(volume)).await {
            Ok(Answer::RequiredDisks(disks)) => Ok(disks),
            Ok(_) => Err(wrong_answer()),
            Err(MetadError::Invalid(_)) => Ok(1),
            Err(error) => Err(error),
        }
    }

    /// Completes the policy of a volume with its [`Self::required_disks`].
    #[doc(hidden)]
    pub async fn policy_of(&self, volume: &Volume) -> Result<VolumePolicy, MetadError> {
        let disks = self.required_disks(volume.id).await?;
        Ok(volume.policy.with_disks(disks))
    }

    /// Reads the storage limit of one volume, or of all volumes. Volumes without a limit are left out.
    #[doc(hidden)]
    pub async fn storage_limits(
        &self,
        volume: Option<VolumeId>,
    ) -> Result<Vec<VolumeStorage>, MetadError> {
        match self.ask(Query::StorageLimits { volume }).await {
            Ok(Answer::StorageLimits(limits)) => Ok(limits),
            Ok(_) => Err(wrong_answer()),
            Err(MetadError::Invalid(_)) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }
}
