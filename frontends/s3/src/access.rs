//! Decides what a request may do, after its signature is verified and before any operation runs.

use crate::error::with_allowed_message;
use crate::guard;
use crate::key::ObjectPath;
use crate::metadata::StoredObject;
use crate::protocol::bucket_policy::{BucketPolicy, PublicAction};
use crate::request::VerifiedRequest;
use crate::store::{ObjectPlace, ObjectStore, no_such_key};
use async_trait::async_trait;
use qsfs_fs::namespace::{Attributes, Ino};
use qsfs_volume::internal::{Grant, rule_of_policy, subject_of};
use s3s::access::{S3Access, S3AccessContext};
use s3s::{S3Error, S3Result, s3_error};

pub(crate) const PUBLIC_XATTR: &str = Grant::BucketAcl.xattr();
pub(crate) const POLICY_XATTR: &str = Grant::Policy.xattr();

impl VerifiedRequest {
    pub(crate) fn opens(&self, bucket: &str) -> bool {
        self.key.as_ref().is_some_and(|key| key.opens(bucket))
    }

    /// Whether the access key allows this request, whatever is public.
    pub(crate) fn has_right(&self) -> bool {
        self.key
            .as_ref()
            .is_some_and(|key| self.is_read() || !key.read_only)
            && self
                .target
                .path
                .get_bucket_name()
                .is_none_or(|bucket| self.opens(bucket))
    }

    fn denial(&self, bucket: Option<&str>) -> S3Error {
        match (&self.key, bucket) {
            (None, _) => s3_error!(
                AccessDenied,
                "The request needs an access key; see `qsfs s3 key create`."
            ),
            (_, Some(bucket)) if !self.opens(bucket) => {
                s3_error!(
                    AccessDenied,
                    "The access key does not open the bucket {}.",
                    bucket
                )
            }
            _ => s3_error!(AccessDenied, "The access key is read-only."),
        }
    }
}

impl ObjectStore {
    /// Whether the bucket has the ACL `public-read`, which may be suspended.
    pub(crate) async fn is_public(&self, bucket: &Attributes) -> S3Result<bool> {
        if self.xattr(bucket.ino, PUBLIC_XATTR).await? != Some(true) {
            return Ok(false);
        }
        let allow = |rule: &str| rule.is_empty().then_some(());
        Ok(self
            .allowed(subject_of(bucket, PUBLIC_XATTR), allow)
            .await?
            .is_some())
    }

    /// Returns the policy of a bucket, unless a restore has brought back one that was replaced or deleted.
    pub(crate) async fn policy_text(&self, bucket: &Attributes) -> S3Result<Option<String>> {
        let Some(text) = self.xattr::<String>(bucket.ino, POLICY_XATTR).await? else {
            return Ok(None);
        };
        let allow =
            |rule: &str| (rule.is_empty() || rule == rule_of_policy(&text)).then(|| text.clone());
        self.allowed(subject_of(bucket, POLICY_XATTR), allow).await
    }

    /// A policy names its bucket, so it allows nothing once a mount has renamed the directory.
    pub(crate) async fn policy(
        &self,
        (name, bucket): (&str, &Attributes),
    ) -> S3Result<Option<BucketPolicy>> {
        let text = self.policy_text(bucket).await?;
        Ok(text.map(|text| BucketPolicy::parse(name, &text).unwrap_or_default()))
    }

    async fn allows_everybody(
        &self,
        bucket: (&str, &Attributes),
        action: PublicAction,
        key: &str,
    ) -> S3Result<bool> {
        let ino = bucket.1.ino;
        let acl = async { Ok(self.is_public(bucket.1).await?.then_some(())) };
        if self.in_force(ino, Grant::BucketAcl, acl).await?.is_some() {
            return Ok(true);
        }
        let policy = self
            .in_force(ino, Grant::Policy, self.policy(bucket))
            .await?;
        Ok(policy.is_some_and(|policy| policy.allows(action, key)))
    }

    /// Returns a bucket and one of its objects, if the request may read that object. As at AWS, only those who may
    /// list a bucket learn that an object is missing.
    pub(crate) async fn readable_object(
        &self,
        request: &VerifiedRequest,
        name: &str,
        key: &str,
    ) -> S3Result<(Attributes, StoredObject)> {
        if request.opens(name) {
            return self
                .object(name, key)
                .await
                .map(|(place, object)| (place.root, object));
        }
        let denial = || request.denial(Some(name));
        let root = self
            .directory(Ino::ROOT, name.as_bytes())
            .await?
            .ok_or_else(denial)?;
        let allows = |action, key| self.allows_everybody((name, &root), action, key);
        if let Ok(place) = ObjectPath::parse(key).map(|path| ObjectPlace { root, path })
            && let Some(object) = self.find(&place).await?
        {
            return match (self.is_public_object(&place, &object).await?
                && self.admits_object(root.ino, object.file.ino).await?)
                || allows(PublicAction::GetObject, key).await?
            {
                true => Ok((root, object)),
                false => Err(denial()),
            };
        }
        match allows(PublicAction::ListBucket, "").await? {
            true => Err(no_such_key()),
            false => Err(denial()),
        }
    }

    async fn is_public_operation(&self, name: Option<&str>, operation: &str) -> S3Result<bool> {
        let (name, action) = match (name, operation) {
            // These get their object from `readable_object`.
            (_, "GetObject" | "HeadObject") => return Ok(true),
            (Some(name), "HeadBucket" | "ListObjects" | "ListObjectsV2") => {
                (name, PublicAction::ListBucket)
            }
            (Some(name), "GetBucketLocation") => (name, PublicAction::GetBucketLocation),
            _ => return Ok(false),
        };
        match self.directory(Ino::ROOT, name.as_bytes()).await? {
            Some(bucket) => self.allows_everybody((name, &bucket), action, "").await,
            None => Ok(false),
        }
    }
}

#[async_trait]
impl S3Access for ObjectStore {
    async fn check(&self, context: &mut S3AccessContext<'_>) -> S3Result {
        let operation = context.s3_op().name().to_owned();
        let request = VerifiedRequest::of(context.extensions_mut());
        let operation = request.operation.get_or_init(|| operation);
        let bucket = request.target.path.get_bucket_name();
        if !request.has_right() && !self.is_public_operation(bucket, operation).await? {
            return Err(with_allowed_message(request.denial(bucket)));
        }
        guard::check_offered(request, operation).map_err(with_allowed_message)
    }
}
