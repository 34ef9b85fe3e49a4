//! Removes the objects that lifecycle rules have expired.
//!
//! Objects expire at midnight, so a gateway looks through a bucket once a day, and when its rules have changed.

use super::{CHANGES_AT_ONCE, ObjectPlace, ObjectStore};
use crate::conditions::Conditions;
use crate::error::from_volume;
use crate::key::ObjectPath;
use crate::lifecycle::{AgingObject, DAY_SECONDS, Lifecycle};
use crate::listing::ListQuery;
use crate::metadata::timestamp;
use crate::protocol::headers::format_date;
use futures::{StreamExt, TryStreamExt, stream};
use qsfs_fs::namespace::Attributes;
use qsfs_shared::internal::VolumeCalls;
use s3s::{S3ErrorCode, S3Result};
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// The least time between two looks at the rules of all buckets. These looks take at most `1 / LOOK_PART` of the time.
const LOOK_EVERY: Duration = Duration::from_secs(30);
const LOOK_PART: u32 = 200;
/// Reading the keys of a bucket takes at most `1 / SCAN_PART` of the time.
const SCAN_PART: u32 = 5;
const PAGE_KEYS: usize = 1000;

impl<V: VolumeCalls> ObjectStore<V> {
    /// A wrong clock of this machine or of the cluster alone must not expire anything.
    pub(super) fn earliest_seconds(&self) -> i64 {
        (self.mount.clock().earliest_ms() / 1000).cast_signed()
    }

    /// Returns `now` without the part of the time since `since` for which only one clock vouches.
    pub(super) fn witnessed_seconds(&self, since: i64, now: i64) -> i64 {
        let since_ms = since.max(0).cast_unsigned().saturating_mul(1000);
        let doubtful_ms = self.mount.clock().witnessed().doubtful_ms(since_ms);
        now.saturating_sub_unsigned(doubtful_ms / 1000)
    }

    /// Runs until the future is dropped.
    pub(crate) async fn expire_objects(&self) {
        // The day and the rules of each bucket's last complete scan.
        let mut scanned = HashMap::new();
        loop {
            let begun = Instant::now();
            let buckets = self.buckets().await.unwrap_or_default();
            let pause = LOOK_EVERY
                .max(begun.elapsed() * LOOK_PART)
                .min(LOOK_EVERY * 120);
            let last = std::mem::take(&mut scanned);
            for (name, bucket) in buckets {
                let now = self.earliest_seconds();
                let rules = self.lifecycle(bucket.ino).await.unwrap_or_default();
                let state = (now / DAY_SECONDS, rules);
                if last.get(&bucket.ino) != Some(&state)
                    && let Err(error) = self.expire_in((&name, bucket), &state.1, now).await
                {
                    tracing::info!(bucket = name, %error, "cannot remove expired objects now");
                } else if !state.1.0.is_empty() {
                    scanned.insert(bucket.ino, state);
                }
            }
            tokio::time::sleep(pause).await;
        }
    }

    pub(super) async fn expire_in(
        &self,
        (name, bucket): (&str, Attributes),
        rules: &Lifecycle,
        now: i64,
    ) -> S3Result {
        for prefix in &rules.prefixes() {
            let mut after = String::new();
            loop {
                let begun = Instant::now();
                let query = ListQuery {
                    prefix,
                    after: &after,
                    ..ListQuery::default()
                };
                let (page, _) = self.list_arrived(bucket.ino, query, PAGE_KEYS).await?;
                let Some((last, _)) = page.last() else { break };
                after.clone_from(last);
                let due = Vec::from_iter(page.into_iter().filter_map(|(key, object)| {
                    (rules.expiry(AgingObject::new(&key, &object?.file), None)?.0 <= now)
                        .then_some(key)
                }));
                tokio::time::sleep((begun.elapsed() * (SCAN_PART - 1)).min(LOOK_EVERY)).await;
                let due = stream::iter(due).map(Ok);
                due.try_for_each_concurrent(CHANGES_AT_ONCE, |key| {
                    self.expire((name, bucket), key, now)
                })
                .await?;
            }
        }
        Ok(())
    }

    /// The object and the rules may have changed since the page was read.
    async fn expire(&self, (bucket, root): (&str, Attributes), key: String, now: i64) -> S3Result {
        let place = ObjectPlace {
            root,
            path: ObjectPath::parse(&key)?,
        };
        let Some(object) = self.find(&place).await? else {
            return Ok(());
        };
        // A removal would strand the work of an owner that is away.
        let is_complete = self.mount.catch_up_with_tree(object.file.ino).await;
        if !is_complete.map_err(from_volume)? {
            return Ok(());
        }
        let tags = self.tags(object.file.ino).await?;
        let rules = self.lifecycle(root.ino).await?;
        let (aging, moved) = self.aging(root.ino, &key, &object.file).await?;
        let now = self.witnessed_seconds(aging.changed.seconds, now);
        let expiry = rules.expiry(aging, Some(&tags));
        let Some((_, rule)) = expiry.filter(|(time, _)| *time <= now) else {
            if expiry.is_some() {
                self.note_moves(moved).await;
            }
            return Ok(());
        };
        let unchanged = Conditions {
            last_modified: Some(object.metadata.last_modified()),
            if_match: Some(object.metadata.etag),
            ..Conditions::default()
        };
        match self.remove(root, &key, &unchanged).await {
            Err(error) if *error.code() == S3ErrorCode::ServiceUnavailable => Err(error),
            // An immutable file must not keep the others.
            Err(_) => Ok(()),
            Ok(()) => {
                let (bytes, changed) = (aging.size, format_date(&timestamp(aging.changed)));
                tracing::info!(
                    bucket,
                    key,
                    rule,
                    bytes,
                    changed,
                    "a lifecycle rule has removed an object"
                );
                qsfs_metrics::s3_expired("object", 1);
                Ok(())
            }
        }
    }
}
