//! Keeps the access rules of S3 gateways in metad.

use crate::access_grants::Era;
use crate::access_keys::stored::StoredAccessKey;
use crate::lease::ACQUIRE_DEADLINE;
use crate::session::Session;
use async_trait::async_trait;
use qsfs_proto::api::{MetadError, Mutation, Secret};
use qsfs_proto::internal::VolumeBreaks;
use qsfs_shared::internal::AccessRules;
use qsfs_zstor::id::Epoch;
use tokio::task::block_in_place;

const NAME_CONTEXT: &str = "QSFS 2026-12-30 v1 name of an access rule";

impl Session {
    /// A certificate without the key of the volume can name no rule. The first key is in every kit, whatever was
    /// rotated or rolled back.
    fn rule_name(&self, subject: &str) -> [u8; 16] {
        let first_key = self
            .context
            .key
            .lock()
            .generations()
            .next()
            .expect("a volume has a key");
        let mut hasher = blake3::Hasher::new_derive_key(NAME_CONTEXT);
        hasher.update(first_key.expose()).update(subject.as_bytes());
        let mut name = [0; 16];
        hasher.finalize_xof().fill(&mut name);
        name
    }

    /// Suspends the public access of a volume with S3 gateways, after a takeover has given up changes of another mount.
    /// Those may have ended an access.
    pub(in crate::session) async fn suspend_grants_after_loss(&self) {
        let keys = block_in_place(|| StoredAccessKey::all(&self.filesystem));
        if keys.is_ok_and(|keys| keys.is_empty()) {
            return;
        }
        // The tail is given up already, so a failure must not stop the takeover.
        if let Err(error) = Era::begin(self).await {
            tracing::warn!(%error, "cannot suspend S3 access; check the public objects and the lifecycle rules");
        }
    }
}

#[async_trait]
impl AccessRules for Session {
    async fn get(&self, subjects: &[String]) -> Result<Vec<Secret>, MetadError> {
        if subjects.is_empty() {
            return Ok(Vec::new());
        }
        let names = subjects.iter().map(|subject| self.rule_name(subject));
        self.context
            .cluster
            .access_rules(self.volume.id, names.collect())
            .await
    }

    async fn set(&self, subject: &str, value: Secret) -> Result<bool, MetadError> {
        let set = Mutation::SetAccessRule {
            volume: self.volume.id,
            name: self.rule_name(subject),
            value,
        };
        match self.context.cluster.mutate(set, ACQUIRE_DEADLINE).await {
            Ok(_) => Ok(true),
            // An older metad may not keep anybody from ending an access.
            Err(error @ MetadError::Invalid(_)) => {
                tracing::warn!(subject, %error, "this change of S3 access is only in the volume; a restore undoes it");
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    async fn breaks(&self) -> Result<VolumeBreaks, MetadError> {
        self.context.cluster.breaks(self.volume.id).await
    }

    fn newest_epoch(&self) -> Epoch {
        let polled = self.views.borrow().volume.epoch;
        let last_start = Epoch(self.context.cluster.began_anew());
        self.epoch().max(polled).max(last_start)
    }
}
