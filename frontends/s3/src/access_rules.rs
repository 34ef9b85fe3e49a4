//! Keeps removed access keys and private buckets so after a restore or a rollback.
//!
//! An access needs both the attribute in the volume and its *access rule* in metad. Whoever ends an access changes the
//! rule first. The attribute then makes all gateways refuse at once, so they can remember a rule for as long as the
//! volume does not go back to an earlier state.

use crate::store::ObjectStore;
use parking_lot::Mutex;
use qsfs_fs::namespace::Attributes;
use qsfs_proto::api::{MetadError, Secret};
use qsfs_shared::internal::AccessRules;
use qsfs_volume::internal::subject_of;
use s3s::{S3Error, S3Result, s3_error};
use std::collections::HashMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// The number of remembered rules at which all are forgotten. It is above the rules that a volume can have.
const REMEMBERED_MAX: usize = 16_384;
/// The longest wait for the questions of other requests.
pub(crate) const TURN_WAIT_MAX: Duration = Duration::from_secs(60);
/// The rule of a bucket whose ACL was made private, or whose policy was deleted.
pub(crate) const PRIVATE: &str = "private";

/// Returns what [`qsfs_shared::SharedMount::access_rules`] does.
pub(crate) type RuleSource = dyn Fn() -> Option<(Arc<dyn AccessRules>, u64)> + Send + Sync;

struct RememberedRule {
    rule: Secret,
    /// The count of the mount's rewinds, and the time, before metad was asked.
    rewinds: u64,
    asked: Instant,
}

/// The rules that this gateway has read.
#[derive(Default)]
pub(crate) struct RememberedRules {
    by_subject: Mutex<HashMap<String, RememberedRule>>,
    /// Requests ask one at a time and share the answers, so that anonymous clients cannot flood metad.
    asking: tokio::sync::Mutex<()>,
}

pub(crate) fn unavailable(reason: impl Display) -> S3Error {
    tracing::debug!(%reason, "cannot use the access rules");
    s3_error!(
        ServiceUnavailable,
        "The gateway cannot reach the metadata nodes. Repeat the request."
    )
}

impl<V> ObjectStore<V> {
    /// Returns the access rules, and the count of the mount's rewinds.
    pub(crate) fn access_rules(&self) -> S3Result<(Arc<dyn AccessRules>, u64)> {
        (self.rule_source)().ok_or_else(|| unavailable("the volume is closed"))
    }
}

impl ObjectStore {
    /// Returns what `allow` makes of the rule for a subject. The caller has read the attribute before.
    pub(crate) async fn allowed<T>(
        &self,
        subject: String,
        allow: impl Fn(&str) -> Option<T>,
    ) -> S3Result<Option<T>> {
        let arrived = Instant::now();
        let (rules, rewinds) = self.access_rules()?;
        let remembered = || {
            let by_subject = self.rules.by_subject.lock();
            let known = by_subject.get(&subject)?;
            let allowed = allow(&known.rule.0);
            // A refusal needs a new answer, because another gateway may have allowed the access again.
            (known.asked > arrived || (known.rewinds == rewinds && allowed.is_some()))
                .then_some(allowed)
        };
        if let Some(allowed) = remembered() {
            return Ok(allowed);
        }
        let _asking = timeout(TURN_WAIT_MAX, self.rules.asking.lock())
            .await
            .map_err(unavailable)?;
        if let Some(allowed) = remembered() {
            return Ok(allowed);
        }
        let asked = Instant::now();
        let rule = rules
            .get(std::slice::from_ref(&subject))
            .await
            .map_err(unavailable)?
            .swap_remove(0);
        let allowed = allow(&rule.0);
        let mut by_subject = self.rules.by_subject.lock();
        if by_subject.len() >= REMEMBERED_MAX {
            by_subject.clear();
        }
        by_subject.insert(
            subject,
            RememberedRule {
                rule,
                rewinds,
                asked,
            },
        );
        Ok(allowed)
    }

    /// Sets the rule for a setting of a bucket. The caller changes the attribute afterwards.
    pub(crate) async fn set_rule(
        &self,
        bucket: &Attributes,
        xattr: &str,
        rule: &str,
    ) -> S3Result<()> {
        let (rules, _) = self.access_rules()?;
        let subject = subject_of(bucket, xattr);
        match rules.set(&subject, Secret(rule.to_owned())).await {
            // The limit on rules may not keep anybody from ending an access. If that access returns, it is suspended.
            Err(error @ MetadError::Denied(_)) => {
                tracing::info!(subject, %error, "a change of S3 access has got no access rule");
                Ok(())
            }
            done => done.map(drop).map_err(unavailable),
        }
    }
}
