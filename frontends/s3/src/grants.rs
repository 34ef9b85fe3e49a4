//! Enforces that public access and lifecycle rules are suspended after the volume has gone back, and says so.
//!
//! A [`Grant`] is in force only in the [`Era`] that it names. Requests for a setting get it even while it is suspended,
//! so that its owner can check it before `qsfs s3 confirm`.

use crate::access_rules::{TURN_WAIT_MAX, unavailable};
use crate::lifecycle::Lifecycle;
use crate::store::ObjectStore;
use parking_lot::Mutex;
use qsfs_fs::namespace::{Attributes, Ino};
use qsfs_shared::internal::VolumeCalls;
use qsfs_volume::internal::{Era, Grant, OBJECTS_ERA_XATTR};
use qsfs_zstor::id::Epoch;
use s3s::S3Result;
use serde::Serialize;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// The least time between two looks for suspended grants. These looks take at most `1 / LOOK_PART` of the time.
const LOOK_EVERY: Duration = Duration::from_secs(5);
const LOOK_PART: u32 = 200;
/// The number of buckets that a warning names.
const NAMED_BUCKETS_MAX: usize = 5;
/// The limit on the buckets for which a refused object is remembered.
const REFUSALS_MAX: usize = 1024;

/// The count of the mount's rewinds, the newest epoch, and that of the tail. One of them changes with every new era. A
/// takeover begins its era between the changes of the two epochs.
type EraSigns = (u64, Epoch, Epoch);

/// What a gateway remembers about suspended grants.
#[derive(Default)]
pub(crate) struct Suspensions {
    /// The era, with its signs from before metad was asked.
    era: Mutex<Option<(EraSigns, Arc<Era>)>>,
    asking: tokio::sync::Mutex<()>,
    /// A suspended object of each bucket that was asked for. Finding the others would take a scan of all files.
    refused: Mutex<HashMap<Ino, Ino>>,
}

impl<V: VolumeCalls> ObjectStore<V> {
    /// Returns the present era. Whoever enforces a grant reads it first, and whoever makes one asks for the era first.
    /// Then a grant is suspended if the volume goes back in between.
    pub(crate) async fn era(&self) -> S3Result<Arc<Era>> {
        let (rules, rewinds) = self.access_rules()?;
        let signs = (rewinds, rules.newest_epoch(), rules.tail_epoch());
        let remembered = || {
            let known = self.suspensions.era.lock().clone();
            known.and_then(|(known_signs, era)| (known_signs == signs).then_some(era))
        };
        if let Some(era) = remembered() {
            return Ok(era);
        }
        let asking = timeout(TURN_WAIT_MAX, self.suspensions.asking.lock()).await;
        let _asking = asking.map_err(unavailable)?;
        if let Some(era) = remembered() {
            return Ok(era);
        }
        let era = Arc::new(Era::read(&*rules).await.map_err(unavailable)?);
        *self.suspensions.era.lock() = Some((signs, Arc::clone(&era)));
        Ok(era)
    }

    /// Returns the setting of a bucket that `read` finds, unless it is suspended.
    pub(crate) async fn in_force<T>(
        &self,
        bucket: Ino,
        grant: Grant,
        read: impl Future<Output = S3Result<Option<T>>>,
    ) -> S3Result<Option<T>> {
        // The era of a grant is read first, because it is written last.
        let stored: Option<String> = self.xattr(bucket, grant.era_xattr()).await?;
        let Some(setting) = read.await? else {
            return Ok(None);
        };
        Ok(self
            .era()
            .await?
            .admits(stored.as_deref())
            .then_some(setting))
    }

    /// Stores a grant, which is in force from now on.
    pub(crate) async fn set_grant(
        &self,
        file: &Attributes,
        grant: Grant,
        value: &(impl Serialize + Sync),
    ) -> S3Result {
        let era = self.era().await?;
        self.set_xattr(file, grant.xattr(), value).await?;
        let stored: Option<String> = self.xattr(file.ino, grant.era_xattr()).await?;
        if stored.as_deref() != Some(era.name()) {
            self.set_xattr(file, grant.era_xattr(), &era.name()).await?;
        }
        Ok(())
    }

    /// Returns the lifecycle rules of a bucket, or none while they are suspended.
    pub(crate) async fn lifecycle(&self, bucket: Ino) -> S3Result<Lifecycle> {
        let stored = self.xattr(bucket, Grant::Lifecycle.xattr());
        let rules = self.in_force(bucket, Grant::Lifecycle, stored).await?;
        Ok(rules.unwrap_or_default())
    }
}

impl ObjectStore {
    /// Whether the ACL `public-read` that this object has is in force.
    pub(crate) async fn admits_object(&self, bucket: Ino, object: Ino) -> S3Result<bool> {
        let own: Option<String> = self.xattr(object, Grant::ObjectAcl.era_xattr()).await?;
        let of_bucket: Option<String> = self.xattr(bucket, OBJECTS_ERA_XATTR).await?;
        let era = self.era().await?;
        let is_admitted = era.admits_object(own.as_deref(), of_bucket.as_deref());
        if !is_admitted {
            let mut refused = self.suspensions.refused.lock();
            if refused.len() < REFUSALS_MAX {
                refused.insert(bucket, object);
            }
        }
        Ok(is_admitted)
    }

    /// Keeps the warning for the log and for `qsfs doctor` up to date. Runs until the future is dropped.
    pub(crate) async fn warn_of_suspensions(&self) {
        let mut last = None;
        loop {
            let begun = Instant::now();
            if let Ok(warning) = self.warning().await
                && warning != last
            {
                if let Some(warning) = &warning {
                    tracing::warn!("{warning}");
                }
                qsfs_proto::process::describe(|own| own.warnings = Vec::from_iter(warning.clone()));
                last = warning;
            }
            let pause = (begun.elapsed() * LOOK_PART).clamp(LOOK_EVERY, LOOK_EVERY * 120);
            tokio::time::sleep(pause).await;
        }
    }

    async fn warning(&self) -> S3Result<Option<String>> {
        let mut names = Vec::new();
        for (name, bucket) in self.buckets().await? {
            if self.has_suspended(&bucket).await? {
                names.push(name);
            }
        }
        if names.len() > NAMED_BUCKETS_MAX {
            let rest = names.split_off(NAMED_BUCKETS_MAX);
            names.push(format!("and {} more", rest.len()));
        }
        Ok((!names.is_empty()).then(|| {
            format!(
                "the volume has gone back, so public access or lifecycle rules are suspended in these buckets: {}; \
                 check and confirm them with `qsfs s3 confirm`",
                names.join(", ")
            )
        }))
    }

    async fn has_suspended(&self, bucket: &Attributes) -> S3Result<bool> {
        let lifecycle: Option<Lifecycle> = self.xattr(bucket.ino, Grant::Lifecycle.xattr()).await?;
        let settings = [
            (Grant::BucketAcl, self.is_public(bucket).await?),
            (Grant::Policy, self.policy_text(bucket).await?.is_some()),
            (
                Grant::Lifecycle,
                lifecycle.is_some_and(|rules| !rules.0.is_empty()),
            ),
        ];
        for (grant, is_set) in settings {
            if is_set
                && self
                    .in_force(bucket.ino, grant, async { Ok(Some(())) })
                    .await?
                    .is_none()
            {
                return Ok(true);
            }
        }
        let Some(object) = self.suspensions.refused.lock().remove(&bucket.ino) else {
            return Ok(false);
        };
        // If the object is still suspended, it is remembered again.
        Ok(self.has_mark(object).await? && !self.admits_object(bucket.ino, object).await?)
    }
}
