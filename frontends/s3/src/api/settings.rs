//! Reads and changes ACLs, CORS rules and tags, each of which is one extended attribute.

use super::{S3Answer, answer, done, owner};
use crate::access::PUBLIC_XATTR;
use crate::cors::{self, CORS_XATTR};
use crate::error::not_offered;
use crate::metadata::{OBJECT_TAGS_MAX, TAGS_XATTR, TextMap, checked_tags};
use crate::store::ObjectStore;
use s3s::{S3Request, S3Result, dto, s3_error};

const BUCKET_TAGS_MAX: usize = 50;
const ALL_USERS: &str = "http://acs.amazonaws.com/groups/global/AllUsers";
const OTHER_ACLS: &str = "ACLs other than the canned ACLs private and public-read of a bucket";

pub(super) fn is_public_acl(acl: &dto::BucketCannedACL) -> S3Result<bool> {
    match acl.as_str() {
        dto::BucketCannedACL::PRIVATE => Ok(false),
        dto::BucketCannedACL::PUBLIC_READ => Ok(true),
        _ => Err(not_offered(OTHER_ACLS)),
    }
}

async fn grants(store: &ObjectStore, bucket: &str) -> S3Result<Vec<dto::Grant>> {
    let grant = |permission, kind, dto::Owner { display_name, id }, uri| dto::Grant {
        permission: Some(dto::Permission::from_static(permission)),
        grantee: Some(dto::Grantee {
            type_: dto::Type::from_static(kind),
            display_name,
            id,
            uri,
            email_address: None,
        }),
    };
    let everybody = grant(
        dto::Permission::READ,
        dto::Type::GROUP,
        dto::Owner::default(),
        Some(ALL_USERS.to_owned()),
    );
    let mut grants = Vec::from_iter(store.is_public(bucket).await?.then_some(everybody));
    grants.push(grant(
        dto::Permission::FULL_CONTROL,
        dto::Type::CANONICAL_USER,
        owner(),
        None,
    ));
    Ok(grants)
}

pub(super) async fn get_bucket_acl(
    store: &ObjectStore,
    request: S3Request<dto::GetBucketAclInput>,
) -> S3Answer<dto::GetBucketAclOutput> {
    store.bucket(&request.input.bucket).await?;
    answer(dto::GetBucketAclOutput {
        grants: Some(grants(store, &request.input.bucket).await?),
        owner: Some(owner()),
    })
}

pub(super) async fn put_bucket_acl(
    store: &ObjectStore,
    request: S3Request<dto::PutBucketAclInput>,
) -> S3Answer<dto::PutBucketAclOutput> {
    let bucket = store.bucket(&request.input.bucket).await?;
    let (Some(acl), None) = (&request.input.acl, &request.input.access_control_policy) else {
        return Err(not_offered(OTHER_ACLS));
    };
    store
        .set_xattr(&bucket, PUBLIC_XATTR, &is_public_acl(acl)?)
        .await?;
    done()
}

pub(super) async fn get_object_acl(
    store: &ObjectStore,
    request: S3Request<dto::GetObjectAclInput>,
) -> S3Answer<dto::GetObjectAclOutput> {
    store
        .object(&request.input.bucket, &request.input.key)
        .await?;
    answer(dto::GetObjectAclOutput {
        grants: Some(grants(store, &request.input.bucket).await?),
        owner: Some(owner()),
        request_charged: None,
    })
}

/// The check of access lets only the canned ACL pass that the object has already.
pub(super) async fn put_object_acl(
    store: &ObjectStore,
    request: S3Request<dto::PutObjectAclInput>,
) -> S3Answer<dto::PutObjectAclOutput> {
    store
        .object(&request.input.bucket, &request.input.key)
        .await?;
    match (request.input.acl, request.input.access_control_policy) {
        (Some(_), None) => done(),
        _ => Err(not_offered(OTHER_ACLS)),
    }
}

pub(super) async fn get_bucket_cors(
    store: &ObjectStore,
    request: S3Request<dto::GetBucketCorsInput>,
) -> S3Answer<dto::GetBucketCorsOutput> {
    let bucket = store.bucket(&request.input.bucket).await?;
    match store.xattr(bucket.ino, CORS_XATTR).await? {
        None => Err(s3_error!(
            NoSuchCORSConfiguration,
            "The bucket has no CORS rules."
        )),
        cors_rules => answer(dto::GetBucketCorsOutput { cors_rules }),
    }
}

pub(super) async fn put_bucket_cors(
    store: &ObjectStore,
    request: S3Request<dto::PutBucketCorsInput>,
) -> S3Answer<dto::PutBucketCorsOutput> {
    let bucket = store.bucket(&request.input.bucket).await?;
    let rules = request.input.cors_configuration.cors_rules;
    cors::check_rules(&rules)?;
    store.set_xattr(&bucket, CORS_XATTR, &rules).await?;
    done()
}

pub(super) async fn delete_bucket_cors(
    store: &ObjectStore,
    request: S3Request<dto::DeleteBucketCorsInput>,
) -> S3Answer<dto::DeleteBucketCorsOutput> {
    let bucket = store.bucket(&request.input.bucket).await?;
    store.remove_xattr(&bucket, CORS_XATTR).await?;
    done()
}

fn tag_set(tags: TextMap) -> Vec<dto::Tag> {
    tags.into_iter()
        .map(|(key, value)| dto::Tag {
            key: Some(key),
            value: Some(value),
        })
        .collect()
}

fn tags_of(tagging: dto::Tagging, count_max: usize) -> S3Result<TextMap> {
    let pairs = tagging
        .tag_set
        .into_iter()
        .map(|tag| (tag.key.unwrap_or_default(), tag.value.unwrap_or_default()));
    checked_tags(pairs.collect(), count_max)
}

pub(super) async fn get_bucket_tagging(
    store: &ObjectStore,
    request: S3Request<dto::GetBucketTaggingInput>,
) -> S3Answer<dto::GetBucketTaggingOutput> {
    let bucket = store.bucket(&request.input.bucket).await?;
    match tag_set(store.tags(bucket.ino).await?) {
        tag_set if tag_set.is_empty() => Err(s3_error!(NoSuchTagSet, "The bucket has no tags.")),
        tag_set => answer(dto::GetBucketTaggingOutput { tag_set }),
    }
}

pub(super) async fn put_bucket_tagging(
    store: &ObjectStore,
    request: S3Request<dto::PutBucketTaggingInput>,
) -> S3Answer<dto::PutBucketTaggingOutput> {
    let bucket = store.bucket(&request.input.bucket).await?;
    let tags = tags_of(request.input.tagging, BUCKET_TAGS_MAX)?;
    store.set_xattr(&bucket, TAGS_XATTR, &tags).await?;
    done()
}

pub(super) async fn delete_bucket_tagging(
    store: &ObjectStore,
    request: S3Request<dto::DeleteBucketTaggingInput>,
) -> S3Answer<dto::DeleteBucketTaggingOutput> {
    let bucket = store.bucket(&request.input.bucket).await?;
    store.remove_xattr(&bucket, TAGS_XATTR).await?;
    done()
}

pub(super) async fn get_object_tagging(
    store: &ObjectStore,
    request: S3Request<dto::GetObjectTaggingInput>,
) -> S3Answer<dto::GetObjectTaggingOutput> {
    let object = store
        .object(&request.input.bucket, &request.input.key)
        .await?;
    answer(dto::GetObjectTaggingOutput {
        tag_set: tag_set(store.tags(object.file.ino).await?),
        version_id: None,
    })
}

pub(super) async fn put_object_tagging(
    store: &ObjectStore,
    request: S3Request<dto::PutObjectTaggingInput>,
) -> S3Answer<dto::PutObjectTaggingOutput> {
    let object = store
        .object(&request.input.bucket, &request.input.key)
        .await?;
    let tags = tags_of(request.input.tagging, OBJECT_TAGS_MAX)?;
    store.set_xattr(&object.file, TAGS_XATTR, &tags).await?;
    done()
}

pub(super) async fn delete_object_tagging(
    store: &ObjectStore,
    request: S3Request<dto::DeleteObjectTaggingInput>,
) -> S3Answer<dto::DeleteObjectTaggingOutput> {
    let object = store
        .object(&request.input.bucket, &request.input.key)
        .await?;
    store.remove_xattr(&object.file, TAGS_XATTR).await?;
    done()
}
