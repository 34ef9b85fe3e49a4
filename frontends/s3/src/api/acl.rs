//! The ACLs of buckets and objects. Each is private, or lets everybody read.

use super::unset::missing;
use super::{OWNER, S3Answer, answer, done, owner, sent};
use crate::access::PUBLIC_XATTR;
use crate::access_rules::PRIVATE;
use crate::error::{custom, not_offered};
use crate::metadata::{ObjectSettings, request_tags};
use crate::request::VerifiedRequest;
use crate::store::ObjectStore;
use http::StatusCode;
use qsfs_fs::namespace::Ino;
use qsfs_volume::internal::Grant;
use s3s::{S3Error, S3Request, S3Result, dto, s3_error};

/// An attribute of a bucket that was created with `x-amz-object-ownership`.
pub(super) const OWNERSHIP_XATTR: &str = "trusted.qsfs.s3.ownership";
/// With this ownership, a bucket has no ACLs.
const WITHOUT_ACLS: &str = dto::ObjectOwnership::BUCKET_OWNER_ENFORCED;
const ALL_USERS: &str = "http://acs.amazonaws.com/groups/global/AllUsers";

fn other_acl() -> S3Error {
    not_offered("other ACLs than private and public-read; use access keys")
}

/// Whether a request asks for `public-read`, in its header or its list of grants.
fn asks_for_public(
    request: &VerifiedRequest,
    listed: Option<&dto::AccessControlPolicy>,
) -> S3Result<bool> {
    let grants = match (request.header("x-amz-acl"), listed) {
        (None | Some("private" | "bucket-owner-full-control" | "bucket-owner-read"), None) => {
            return Ok(false);
        }
        (Some("public-read"), None) => return Ok(true),
        (Some(_), None) => return Err(other_acl()),
        (Some(_), Some(_)) => {
            return Err(s3_error!(
                InvalidRequest,
                "An ACL is sent in a header or in the body."
            ));
        }
        (None, Some(listed)) => listed.grants.iter().flatten(),
    };
    let mut is_public = false;
    for grant in grants {
        let grantee = grant.grantee.as_ref().ok_or_else(other_acl)?;
        let permission = grant.permission.as_ref().map(dto::Permission::as_str);
        match (grantee.id.as_deref(), grantee.uri.as_deref(), permission) {
            (Some(OWNER), None, Some(dto::Permission::FULL_CONTROL)) => {}
            (None, Some(ALL_USERS), Some(dto::Permission::READ)) => is_public = true,
            _ => return Err(other_acl()),
        }
    }
    Ok(is_public)
}

fn check_ownership(ownership: Option<&str>, is_public: bool) -> S3Result<bool> {
    match is_public && ownership == Some(WITHOUT_ACLS) {
        true => Err(custom(
            StatusCode::BAD_REQUEST,
            "AccessControlListNotSupported",
            "A bucket with BucketOwnerEnforced has no ACLs. Use a policy.",
        )),
        false => Ok(is_public),
    }
}

/// Returns the ownership of a new bucket, and whether it is public.
pub(super) fn of_new_bucket(request: &VerifiedRequest) -> S3Result<(Option<&'static str>, bool)> {
    let known = [
        WITHOUT_ACLS,
        dto::ObjectOwnership::BUCKET_OWNER_PREFERRED,
        dto::ObjectOwnership::OBJECT_WRITER,
    ];
    let ownership = request.header("x-amz-object-ownership").map(|sent| {
        let found = known
            .into_iter()
            .find(|name| name.eq_ignore_ascii_case(sent));
        found.ok_or_else(|| {
            s3_error!(
                InvalidArgument,
                "The ownership must be one of {}.",
                known.join(", ")
            )
        })
    });
    let ownership = ownership.transpose()?;
    Ok((
        ownership,
        check_ownership(ownership, asks_for_public(request, None)?)?,
    ))
}

async fn makes_public(
    store: &ObjectStore,
    bucket: Ino,
    request: &VerifiedRequest,
    listed: Option<&dto::AccessControlPolicy>,
) -> S3Result<bool> {
    if !asks_for_public(request, listed)? {
        return Ok(false);
    }
    let ownership: Option<String> = store.xattr(bucket, OWNERSHIP_XATTR).await?;
    check_ownership(ownership.as_deref(), true)
}

/// Returns the ACL and the tags that a request gives its new object.
pub(super) async fn of_new_object(
    store: &ObjectStore,
    bucket: Ino,
    request: &VerifiedRequest,
) -> S3Result<ObjectSettings> {
    Ok(ObjectSettings {
        tags: request_tags(&request.headers)?,
        is_public: makes_public(store, bucket, request, None).await?,
    })
}

fn grants(is_public: bool) -> Option<Vec<dto::Grant>> {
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
    let own = grant(
        dto::Permission::FULL_CONTROL,
        dto::Type::CANONICAL_USER,
        owner(),
        None,
    );
    Some(
        is_public
            .then_some(everybody)
            .into_iter()
            .chain([own])
            .collect(),
    )
}

pub(super) async fn get_bucket_acl(
    store: &ObjectStore,
    request: S3Request<dto::GetBucketAclInput>,
) -> S3Answer<dto::GetBucketAclOutput> {
    let bucket = store.bucket(&request.input.bucket).await?;
    answer(dto::GetBucketAclOutput {
        grants: grants(store.is_public(&bucket).await?),
        owner: Some(owner()),
    })
}

pub(super) async fn put_bucket_acl(
    store: &ObjectStore,
    request: S3Request<dto::PutBucketAclInput>,
) -> S3Answer<dto::PutBucketAclOutput> {
    let bucket = store.bucket(&request.input.bucket).await?;
    let listed = request.input.access_control_policy.as_ref();
    let is_public = makes_public(store, bucket.ino, sent(&request), listed).await?;
    if is_public {
        store.set_rule(&bucket, PUBLIC_XATTR, "").await?;
        store.set_grant(&bucket, Grant::BucketAcl, &true).await?;
    } else if store.xattr(bucket.ino, PUBLIC_XATTR).await? == Some(true) {
        store.set_rule(&bucket, PUBLIC_XATTR, PRIVATE).await?;
        store.set_xattr(&bucket, PUBLIC_XATTR, &false).await?;
    }
    done()
}

pub(super) async fn get_object_acl(
    store: &ObjectStore,
    request: S3Request<dto::GetObjectAclInput>,
) -> S3Answer<dto::GetObjectAclOutput> {
    let (place, object) = store
        .object(&request.input.bucket, &request.input.key)
        .await?;
    let is_public =
        store.is_public(&place.root).await? || store.is_public_object(&place, &object).await?;
    answer(dto::GetObjectAclOutput {
        grants: grants(is_public),
        owner: Some(owner()),
        request_charged: None,
    })
}

/// The ACL of a public bucket covers all its objects, so hiding one of them is refused.
pub(super) async fn put_object_acl(
    store: &ObjectStore,
    request: S3Request<dto::PutObjectAclInput>,
) -> S3Answer<dto::PutObjectAclOutput> {
    let (place, object) = store
        .object(&request.input.bucket, &request.input.key)
        .await?;
    let listed = request.input.access_control_policy.as_ref();
    if makes_public(store, place.root.ino, sent(&request), listed).await? {
        store.publish(&place, &object).await?;
    } else if sent(&request)
        .header("x-amz-acl")
        .is_none_or(|acl| acl == "private")
        && store.is_public(&place.root).await?
    {
        return Err(not_offered(
            "private objects in a public bucket; make the bucket private",
        ));
    } else {
        store.hide(&object).await?;
    }
    done()
}

pub(super) async fn get_bucket_ownership_controls(
    store: &ObjectStore,
    request: S3Request<dto::GetBucketOwnershipControlsInput>,
) -> S3Answer<dto::GetBucketOwnershipControlsOutput> {
    let bucket = store.bucket(&request.input.bucket).await?;
    let Some(ownership) = store.xattr::<String>(bucket.ino, OWNERSHIP_XATTR).await? else {
        return missing("OwnershipControlsNotFoundError");
    };
    let rules = vec![dto::OwnershipControlsRule {
        object_ownership: ownership.into(),
    }];
    answer(dto::GetBucketOwnershipControlsOutput {
        ownership_controls: Some(dto::OwnershipControls { rules }),
    })
}
