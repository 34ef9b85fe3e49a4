//! Keeps the access rules of S3 gateways in metad.

use crate::access_grants::Era;
use crate::lease::ACQUIRE_DEADLINE;
use crate::session::Session;
use async_trait::async_trait;
use qsfs_proto::api::{MetadError, Mutation, Secret, TailLog};
use qsfs_proto::internal::VolumeBreaks;
use qsfs_shared::internal::AccessRules;
use qsfs_zstor::id::Epoch;
use tokio::task::block_in_place;

const NAME_CONTEXT: &str = "QSFS 2026-12-30 v1 name of an access rule";
/// The subject of the rule with the epoch of the last leading mount that has answered changes before they were in the
/// tail. A takeover may lose the beginning of its term too, so the journal cannot tell that.
const EARLY_SUBJECT: &str = "early answers";

/// metad has room for a rule with this prefix even if the volume has reached its limit.
fn early_rule(epoch: Epoch) -> String {
    format!("back-after-{epoch}")
}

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

    /// Suspends the public access of S3 if a takeover is about to lose changes, which may have ended an access: those
    /// in the `former` tail, or those that its writer has answered before they were in the tail.
    pub(in crate::session) async fn suspend_grants_before_loss(
        &self,
        former: &TailLog,
        loses_tail: bool,
    ) -> Result<(), MetadError> {
        // A takeover that has failed in between releases the lease too.
        let is_orderly = self.succession.was_handed_over() && self.epoch().0 == former.epoch.0 + 1;
        let is_left = !is_orderly
            && former
                .writer
                .is_some_and(|writer| writer != self.terms.client);
        if loses_tail || (is_left && self.has_answered_early(former.epoch).await?) {
            Era::begin(self).await?;
        }
        if self.filesystem.is_shared() && !self.terms.answers_from_tail {
            let own = Secret(early_rule(self.epoch()));
            self.set(EARLY_SUBJECT, own).await?;
        }
        Ok(())
    }

    async fn has_answered_early(&self, epoch: Epoch) -> Result<bool, MetadError> {
        // The journal spares most failovers the question.
        let term = block_in_place(|| self.filesystem.namespace().writer_term());
        if matches!(term, Ok(Some(term)) if term.epoch == epoch && term.answers_from_tail) {
            return Ok(false);
        }
        let rules = self.get(&[EARLY_SUBJECT.to_owned()]).await?;
        Ok(rules.iter().any(|rule| rule.0 == early_rule(epoch)))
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

    fn tail_epoch(&self) -> Epoch {
        self.views.borrow().tail.log.epoch
    }
}
