//! Decides what a request may do, after s3s has verified its signature and before any operation runs.

use crate::error::{from_volume, not_offered};
use crate::guard;
use crate::metadata::header;
use crate::service::OperationName;
use crate::store::ObjectStore;
use async_trait::async_trait;
use http::Method;
use qsfs_fs::namespace::Ino;
use qsfs_shared::internal::{Subject, VolumeCalls};
use qsfs_volume::access_keys::AccessKey;
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::{S3Auth, SecretKey};
use s3s::{S3Result, s3_error};

/// An attribute of a bucket's directory. Only root can set such attributes through a mount.
pub(crate) const PUBLIC_XATTR: &str = "trusted.qsfs.s3.public";
/// What anybody may do in a public bucket.
const PUBLIC_OPERATIONS: [&str; 6] = [
    "GetObject",
    "HeadObject",
    "HeadBucket",
    "GetBucketLocation",
    "ListObjects",
    "ListObjectsV2",
];

impl ObjectStore {
    async fn access_key(&self, id: &str) -> S3Result<AccessKey> {
        let key = self
            .mount
            .look_at(Some(Subject::File(Ino::ROOT)), |filesystem| {
                AccessKey::find(filesystem, id)
            })
            .await;
        key.map_err(from_volume)?.ok_or_else(|| {
            s3_error!(
                InvalidAccessKeyId,
                "The volume has no such access key; see `qsfs s3 key list`."
            )
        })
    }

    pub(crate) async fn is_public(&self, bucket: &str) -> S3Result<bool> {
        match self.directory(Ino::ROOT, bucket.as_bytes()).await? {
            Some(bucket) => Ok(self.xattr(bucket.ino, PUBLIC_XATTR).await? == Some(true)),
            None => Ok(false),
        }
    }

    async fn check_rights(
        &self,
        request: &S3AccessContext<'_>,
        key: Option<&AccessKey>,
    ) -> S3Result {
        let bucket = request.s3_path().get_bucket_name();
        if let Some(key) = key.filter(|key| bucket.is_none_or(|bucket| key.opens(bucket))) {
            return match key.read_only && ![Method::GET, Method::HEAD].contains(request.method()) {
                true => Err(s3_error!(AccessDenied, "The access key is read-only.")),
                false => Ok(()),
            };
        }
        match bucket {
            Some(bucket)
                if PUBLIC_OPERATIONS.contains(&request.s3_op().name())
                    && self.is_public(bucket).await? =>
            {
                Ok(())
            }
            _ if key.is_some() => Err(s3_error!(
                AccessDenied,
                "The access key does not open this bucket."
            )),
            _ => Err(s3_error!(
                AccessDenied,
                "The request needs an access key; see `qsfs s3 key create`."
            )),
        }
    }

    /// Objects have no ACLs, so a request may only ask for the one that its bucket gives them anyway.
    async fn check_object_acl(&self, request: &S3AccessContext<'_>) -> S3Result {
        let (Some((bucket, _)), Some(acl)) = (
            request.s3_path().as_object(),
            header(request.headers(), "x-amz-acl"),
        ) else {
            return Ok(());
        };
        match (acl, self.is_public(bucket).await?) {
            ("bucket-owner-full-control" | "bucket-owner-read", _)
            | ("private", false)
            | ("public-read", true) => Ok(()),
            _ => Err(not_offered(
                "ACLs of single objects: a bucket is private or public as a whole",
            )),
        }
    }
}

#[async_trait]
impl S3Auth for ObjectStore {
    async fn get_secret_key(&self, id: &str) -> S3Result<SecretKey> {
        Ok(self.access_key(id).await?.secret.into())
    }
}

#[async_trait]
impl S3Access for ObjectStore {
    async fn check(&self, request: &mut S3AccessContext<'_>) -> S3Result {
        let operation = request.s3_op().name().to_owned();
        if let Some(name) = request.extensions_mut().get::<OperationName>() {
            name.0.get_or_init(|| operation);
        }
        let key = match request.credentials() {
            Some(credentials) => Some(self.access_key(&credentials.access_key).await?),
            None => None,
        };
        self.check_rights(request, key.as_ref()).await?;
        guard::check_offered(request)?;
        guard::check_xml_length(request)?;
        self.check_object_acl(request).await?;
        // The list of buckets and the source of a copy need the key too.
        if let Some(key) = key {
            request.extensions_mut().insert(key);
        }
        Ok(())
    }
}
