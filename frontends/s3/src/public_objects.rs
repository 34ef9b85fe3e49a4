//! The ACL `public-read` of single objects.
//!
//! A public object has a *mark* in an attribute. Like every grant, it is suspended after the volume has gone back.
//!
//! Versions up to 0.10.0 instead noted when an object of a bucket was last hidden, both in an access rule and in an
//! attribute of the bucket. What they have hidden must stay private. So if the attribute is older than the rule, no
//! mark of the bucket counts, and the next object that is published begins a new *generation* of marks.

use crate::conditions::Conditions;
use crate::metadata::{ObjectMetadata, ObjectSettings, StoredObject};
use crate::store::contents::NewContents;
use crate::store::{ObjectPlace, ObjectStore};
use qsfs_fs::namespace::{Attributes, Ino};
use qsfs_volume::internal::{Era, GENERATION_XATTR, Grant, HIDDEN_XATTR, public_mark, subject_of};
use s3s::S3Result;
use std::sync::Arc;

const MARK_XATTR: &str = Grant::ObjectAcl.xattr();

/// What makes a new object public.
pub(crate) struct PublicMark {
    pub(crate) value: String,
    pub(crate) era: Arc<Era>,
}

fn time_of(rule: &str) -> u64 {
    rule.parse().unwrap_or(0)
}

impl ObjectStore {
    /// Whether the object has the ACL `public-read`, which may be suspended.
    pub(crate) async fn is_public_object(
        &self,
        place: &ObjectPlace,
        object: &StoredObject,
    ) -> S3Result<bool> {
        let Some(mark) = self.xattr::<String>(object.file.ino, MARK_XATTR).await? else {
            return Ok(false);
        };
        // The generation is read last, because it is written first.
        Ok(self.missed_hiding(&place.root).await?.is_none()
            && mark == self.present_mark(place).await?)
    }

    /// Stores an object with its tags and its ACL.
    pub(crate) async fn put_object(
        &self,
        place: &ObjectPlace,
        contents: &NewContents,
        metadata: &mut ObjectMetadata,
        settings: &ObjectSettings,
        conditions: &Conditions,
    ) -> S3Result {
        let mark = match settings.is_public {
            true => Some(PublicMark {
                era: self.era().await?,
                value: self.new_mark(place).await?,
            }),
            false => None,
        };
        self.put(
            place,
            contents,
            metadata,
            (&settings.tags, mark),
            conditions,
        )
        .await
    }

    /// Gives an object the ACL `public-read`.
    pub(crate) async fn publish(&self, place: &ObjectPlace, object: &StoredObject) -> S3Result {
        let mark = self.new_mark(place).await?;
        self.set_grant(&object.file, Grant::ObjectAcl, &mark).await
    }

    /// Takes the ACL `public-read` from an object.
    pub(crate) async fn hide(&self, object: &StoredObject) -> S3Result {
        match self.has_mark(object.file.ino).await? {
            true => self.remove_xattr(&object.file, MARK_XATTR).await,
            false => Ok(()),
        }
    }

    pub(crate) async fn has_mark(&self, object: Ino) -> S3Result<bool> {
        Ok(self.xattr::<String>(object, MARK_XATTR).await?.is_some())
    }

    /// Returns the mark that makes an object public at this place, and begins a new generation if the marks do not
    /// count. Gateways that do this at the same time write the same values.
    async fn new_mark(&self, place: &ObjectPlace) -> S3Result<String> {
        if let Some(time_ms) = self.missed_hiding(&place.root).await? {
            self.set_xattr(&place.root, GENERATION_XATTR, &time_ms)
                .await?;
            self.set_xattr(&place.root, HIDDEN_XATTR, &time_ms).await?;
        }
        self.present_mark(place).await
    }

    async fn hidden_ms(&self, bucket: &Attributes) -> S3Result<u64> {
        Ok(self.xattr(bucket.ino, HIDDEN_XATTR).await?.unwrap_or(0))
    }

    /// Returns the time of the last hiding, if the volume has gone back behind it.
    async fn missed_hiding(&self, bucket: &Attributes) -> S3Result<Option<u64>> {
        let subject = || subject_of(bucket, HIDDEN_XATTR);
        let seen_ms = self.hidden_ms(bucket).await?;
        let is_seen = |rule: &str| (time_of(rule) <= seen_ms).then_some(());
        if self.allowed(subject(), is_seen).await?.is_some() {
            return Ok(None);
        }
        // A hiding may have come between the two reads, so the attribute is read again after the rule.
        let rule_ms = self.allowed(subject(), |rule| Some(time_of(rule))).await?;
        let seen_ms = self.hidden_ms(bucket).await?;
        Ok(rule_ms.filter(|rule_ms| *rule_ms > seen_ms))
    }

    async fn present_mark(&self, place: &ObjectPlace) -> S3Result<String> {
        let generation = self.xattr(place.root.ino, GENERATION_XATTR).await?;
        Ok(public_mark(
            place.root.ino,
            &place.path.names.join(&b'/'),
            generation,
        ))
    }
}
