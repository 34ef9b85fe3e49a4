//! Lists, creates and deletes buckets.

use super::acl::{self, OWNERSHIP_XATTR};
use super::{S3Answer, answer, done, owner, sent};
use crate::error::from_volume;
use crate::metadata::{timestamp, xattr};
use crate::store::{ObjectStore, UMASK, no_such_bucket};
use qsfs_fs::filesystem::{ExpectedFile, PathContents, PathTarget, PutPath};
use qsfs_fs::namespace::Ino;
use qsfs_shared::Change;
use qsfs_shared::internal::VolumeCalls as _;
use qsfs_volume::internal::Grant;
use s3s::{S3Request, dto, s3_error};

/// The greatest number of buckets on a page, as at AWS.
const PAGE_BUCKETS_MAX: i32 = 10_000;
const DEFAULT_REGION: &str = "us-east-1";

pub(super) async fn list_buckets(
    store: &ObjectStore,
    request: S3Request<dto::ListBucketsInput>,
) -> S3Answer<dto::ListBucketsOutput> {
    let input = &request.input;
    let count = input
        .max_buckets
        .unwrap_or(PAGE_BUCKETS_MAX)
        .clamp(1, PAGE_BUCKETS_MAX)
        .unsigned_abs() as usize;
    let mut buckets = Vec::<dto::Bucket>::new();
    let mut continuation_token = None;
    for (name, bucket) in store.buckets().await? {
        if sent(&request).opens(&name)
            && name.starts_with(input.prefix.as_deref().unwrap_or_default())
            && Some(&name) > input.continuation_token.as_ref()
        {
            if let Some(last) = buckets.get(count - 1) {
                continuation_token.clone_from(&last.name);
                break;
            }
            buckets.push(dto::Bucket {
                name: Some(name),
                creation_date: Some(timestamp(bucket.btime)),
                ..Default::default()
            });
        }
    }
    answer(dto::ListBucketsOutput {
        buckets: Some(buckets),
        continuation_token,
        owner: Some(owner()),
        prefix: input.prefix.as_deref().and_then(super::shown),
    })
}

pub(super) async fn create_bucket(
    store: &ObjectStore,
    request: S3Request<dto::CreateBucketInput>,
) -> S3Answer<dto::CreateBucketOutput> {
    let name = &request.input.bucket;
    if name.contains(".-") || name.contains("-.") {
        return Err(s3_error!(
            InvalidBucketName,
            "A bucket must be valid as a host name, with no hyphen beside a dot."
        ));
    }
    let (ownership, is_public) = acl::of_new_bucket(sent(&request))?;
    let mut xattrs = Vec::new();
    if is_public {
        xattrs.push(xattr(Grant::BucketAcl.xattr(), &true));
        xattrs.push(xattr(
            Grant::BucketAcl.era_xattr(),
            &store.era().await?.name(),
        ));
    }
    xattrs.extend(ownership.map(|ownership| xattr(OWNERSHIP_XATTR, &ownership)));
    let put = PutPath {
        target: PathTarget {
            root: Ino::ROOT,
            names: vec![name.clone().into()],
            expected: ExpectedFile::Absent,
        },
        contents: PathContents::Directory,
        umask: UMASK,
        mtime: store.mount.now(),
        xattrs,
    };
    let root = store.mount.getattr(Ino::ROOT).await.map_err(from_volume)?;
    match store
        .change(Change::PutPath(Box::new(put)), store.owner_of(&root))
        .await
    {
        // As in the default region of AWS, creating the same bucket again succeeds.
        Err(error) if error.errno() == libc::ESTALE => {
            let Some(bucket) = store.directory(Ino::ROOT, name.as_bytes()).await? else {
                return Err(s3_error!(
                    BucketAlreadyExists,
                    "The volume has a file with this name."
                ));
            };
            if store.is_public(&bucket).await? != is_public {
                return Err(s3_error!(
                    BucketAlreadyOwnedByYou,
                    "The bucket exists, and has another ACL."
                ));
            }
        }
        outcome => outcome.map_err(from_volume)?,
    }
    answer(dto::CreateBucketOutput {
        location: Some(format!("/{name}")),
        ..Default::default()
    })
}

pub(super) async fn head_bucket(
    store: &ObjectStore,
    request: S3Request<dto::HeadBucketInput>,
) -> S3Answer<dto::HeadBucketOutput> {
    store.bucket(&request.input.bucket).await?;
    answer(dto::HeadBucketOutput {
        bucket_region: Some(DEFAULT_REGION.to_owned()),
        ..Default::default()
    })
}

pub(super) async fn delete_bucket(
    store: &ObjectStore,
    request: S3Request<dto::DeleteBucketInput>,
) -> S3Answer<dto::DeleteBucketOutput> {
    let bucket = store.bucket(&request.input.bucket).await?;
    // The same access key could create the bucket again, without the quota.
    if store.quota(bucket.ino).await?.is_some() {
        return Err(s3_error!(
            AccessDenied,
            "The bucket has a quota. Remove that first, with `qsfs quota`."
        ));
    }
    // A grant with an era is suspended if the bucket ever returns, so it needs no access rule any more. Versions up to
    // 0.10.0 stored no era, and the rules with which they have ended an access stay.
    let mut spare_rules = Vec::new();
    for grant in [Grant::BucketAcl, Grant::Policy] {
        let era: Option<String> = store.xattr(bucket.ino, grant.era_xattr()).await?;
        spare_rules.extend(era.map(|_| grant.xattr()));
    }
    let name = &request.input.bucket;
    let rmdir = Change::Rmdir {
        parent: Ino::ROOT,
        name: name.clone().into(),
    };
    store
        .change(rmdir, store.owner_of(&bucket))
        .await
        .map_err(|error| match error.errno() {
            libc::ENOENT => no_such_bucket(),
            libc::ENOTEMPTY => s3_error!(
                BucketNotEmpty,
                "The bucket has objects, or files that only a mount shows, such as symlinks."
            ),
            _ => from_volume(error),
        })?;
    // An error would not help the client, which can no longer repeat the request.
    for setting in spare_rules {
        if let Err(error) = store.set_rule(&bucket, setting, "").await {
            tracing::info!(bucket = name, %error, "cannot remove the access rule of a deleted bucket");
        }
    }
    for upload in store.uploads(bucket.ino).await? {
        store.end_upload(upload).await?;
    }
    done()
}

/// The empty answer stands for the default region. The gateway accepts signatures for any region.
pub(super) async fn get_bucket_location(
    store: &ObjectStore,
    request: S3Request<dto::GetBucketLocationInput>,
) -> S3Answer<dto::GetBucketLocationOutput> {
    store.bucket(&request.input.bucket).await?;
    done()
}
