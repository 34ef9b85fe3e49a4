//! The ACL `public-read` of single objects, which a restore or a rollback must not bring back.
//!
//! A public object has a *mark* in an attribute. An access rule for each object would soon reach the limit of rules, so
//! each bucket has one: the time at which an object was last hidden. An attribute of the bucket has the same time. If
//! the attribute is older than the rule, the volume has gone back behind that hiding, and no mark of the bucket counts.
//! The next object that is published then begins a new *generation* of marks.

use crate::access_rules::subject_of;
use crate::conditions::Conditions;
use crate::metadata::{ObjectMetadata, ObjectSettings, StoredObject};
use crate::store::contents::NewContents;
use crate::store::{ObjectPlace, ObjectStore, keeps_changing};
use qsfs_fs::namespace::Attributes;
use qsfs_proto::clock::now_ms;
use s3s::S3Result;

/// The attribute of an object with its mark.
pub(crate) const PUBLIC_OBJECT_XATTR: &str = "trusted.qsfs.s3.public-at";
/// The attribute of a bucket with the time of the last hiding, in ms since the epoch.
const HIDDEN_XATTR: &str = "trusted.qsfs.s3.hidden";
/// The attribute of a bucket with the generation of its marks.
const GENERATION_XATTR: &str = "trusted.qsfs.s3.marks";
/// How often a hiding is repeated while other gateways overwrite its time.
const ATTEMPTS_MAX: usize = 8;

fn time_of(rule: &str) -> u64 {
    rule.parse().unwrap_or(0)
}

impl ObjectStore {
    /// Whether the object has the ACL `public-read`.
    pub(crate) async fn is_public_object(
        &self,
        place: &ObjectPlace,
        object: &StoredObject,
    ) -> S3Result<bool> {
        let Some(mark) = self
            .xattr::<String>(object.file.ino, PUBLIC_OBJECT_XATTR)
            .await?
        else {
            return Ok(false);
        };
        // The generation is read last, because it is written first.
        Ok(self.marks_count(&place.root).await? && mark == self.present_mark(place).await?)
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
            true => Some(self.new_mark(place).await?),
            false => None,
        };
        // A copy onto itself is a common way to change the ACL.
        let hides = !settings.is_public
            && match self.find(place).await? {
                Some(former) => self.has_mark(&former).await?,
                None => false,
            };
        let labels = (&settings.tags, mark);
        let put = self.put(place, contents, metadata, labels, conditions);
        match hides {
            true => self.as_hiding(&place.root, put).await,
            false => put.await,
        }
    }

    /// Returns the mark that makes an object public at this place.
    pub(crate) async fn new_mark(&self, place: &ObjectPlace) -> S3Result<String> {
        self.void_restored_marks(&place.root).await?;
        self.present_mark(place).await
    }

    /// Takes the ACL `public-read` from an object.
    pub(crate) async fn hide(&self, bucket: &Attributes, object: &StoredObject) -> S3Result {
        if !self.has_mark(object).await? {
            return Ok(());
        }
        let remove = self.remove_xattr(&object.file, PUBLIC_OBJECT_XATTR);
        self.as_hiding(bucket, remove).await
    }

    async fn has_mark(&self, object: &StoredObject) -> S3Result<bool> {
        let mark = self.xattr::<String>(object.file.ino, PUBLIC_OBJECT_XATTR);
        Ok(mark.await?.is_some())
    }

    /// Makes a change that removes a mark. The first note comes before it, so that a request that has failed can be
    /// repeated. Each state that has the mark also has an earlier time than the second note.
    async fn as_hiding(
        &self,
        bucket: &Attributes,
        change: impl Future<Output = S3Result>,
    ) -> S3Result {
        self.void_restored_marks(bucket).await?;
        self.note_hiding(bucket).await?;
        change.await?;
        self.note_hiding(bucket).await
    }

    /// The attribute is raised before the rule, so that the other objects stay public meanwhile.
    async fn note_hiding(&self, bucket: &Attributes) -> S3Result {
        let _one_at_a_time = self.rules.hiding.lock().await;
        for _ in 0..ATTEMPTS_MAX {
            let time_ms = now_ms().max(self.hidden_ms(bucket).await? + 1);
            self.set_xattr(bucket, HIDDEN_XATTR, &time_ms).await?;
            self.set_rule(bucket, HIDDEN_XATTR, &time_ms.to_string())
                .await?;
            if self.hidden_ms(bucket).await? >= time_ms {
                return Ok(());
            }
        }
        Err(keeps_changing())
    }

    async fn hidden_ms(&self, bucket: &Attributes) -> S3Result<u64> {
        Ok(self.xattr(bucket.ino, HIDDEN_XATTR).await?.unwrap_or(0))
    }

    /// Whether the bucket has all hidings that its rule knows of.
    async fn marks_count(&self, bucket: &Attributes) -> S3Result<bool> {
        Ok(self.missed_hiding(bucket).await?.is_none())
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

    /// Begins a new generation if the marks do not count. Gateways that do this at the same time write the same values.
    async fn void_restored_marks(&self, bucket: &Attributes) -> S3Result {
        if let Some(time_ms) = self.missed_hiding(bucket).await? {
            self.set_xattr(bucket, GENERATION_XATTR, &time_ms).await?;
            self.set_xattr(bucket, HIDDEN_XATTR, &time_ms).await?;
        }
        Ok(())
    }

    async fn present_mark(&self, place: &ObjectPlace) -> S3Result<String> {
        Ok(
            match self.xattr::<u64>(place.root.ino, GENERATION_XATTR).await? {
                None => place.public_mark(),
                Some(generation) => format!("{}-{generation}", place.public_mark()),
            },
        )
    }
}
