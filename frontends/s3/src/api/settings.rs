//! Reads and changes policies, lifecycle rules, CORS rules and tags, each of which is one extended attribute.

use super::unset::missing;
use super::{S3Answer, answer, done, shown};
use crate::access::POLICY_XATTR;
use crate::access_rules::PRIVATE;
use crate::cors::{self, CORS_XATTR};
use crate::lifecycle::Lifecycle;
use crate::metadata::{OBJECT_TAGS_MAX, TAGS_XATTR, TextMap, checked_tags};
use crate::protocol::bucket_policy::BucketPolicy;
use crate::protocol::xml::with_allowed_characters;
use crate::store::ObjectStore;
use qsfs_volume::internal::{Grant, rule_of_policy};
use s3s::{S3Error, S3Request, S3Result, dto, s3_error};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

const BUCKET_TAGS_MAX: usize = 50;

async fn remove_setting<T: Default>(store: &ObjectStore, bucket: &str, name: &str) -> S3Answer<T> {
    store
        .remove_xattr(&store.bucket(bucket).await?, name)
        .await?;
    done()
}

pub(super) async fn get_bucket_policy(
    store: &ObjectStore,
    request: S3Request<dto::GetBucketPolicyInput>,
) -> S3Answer<dto::GetBucketPolicyOutput> {
    let bucket = store.bucket(&request.input.bucket).await?;
    match store.policy_text(&bucket).await? {
        None => missing("NoSuchBucketPolicy"),
        policy => answer(dto::GetBucketPolicyOutput { policy }),
    }
}

pub(super) async fn get_bucket_policy_status(
    store: &ObjectStore,
    request: S3Request<dto::GetBucketPolicyStatusInput>,
) -> S3Answer<dto::GetBucketPolicyStatusOutput> {
    let name = &request.input.bucket;
    let Some(policy) = store.policy((name, &store.bucket(name).await?)).await? else {
        return missing("NoSuchBucketPolicy");
    };
    let is_public = Some(policy.is_public());
    answer(dto::GetBucketPolicyStatusOutput {
        policy_status: Some(dto::PolicyStatus { is_public }),
    })
}

pub(super) async fn put_bucket_policy(
    store: &ObjectStore,
    request: S3Request<dto::PutBucketPolicyInput>,
) -> S3Answer<dto::PutBucketPolicyOutput> {
    let input = request.input;
    let bucket = store.bucket(&input.bucket).await?;
    BucketPolicy::parse(&input.bucket, &input.policy)?;
    store
        .set_rule(&bucket, POLICY_XATTR, &rule_of_policy(&input.policy))
        .await?;
    store
        .set_grant(&bucket, Grant::Policy, &input.policy)
        .await?;
    done()
}

pub(super) async fn delete_bucket_policy(
    store: &ObjectStore,
    request: S3Request<dto::DeleteBucketPolicyInput>,
) -> S3Answer<dto::DeleteBucketPolicyOutput> {
    let bucket = store.bucket(&request.input.bucket).await?;
    if store
        .xattr::<String>(bucket.ino, POLICY_XATTR)
        .await?
        .is_some()
    {
        store.set_rule(&bucket, POLICY_XATTR, PRIVATE).await?;
        store.remove_xattr(&bucket, POLICY_XATTR).await?;
    }
    done()
}

pub(super) async fn get_bucket_lifecycle_configuration(
    store: &ObjectStore,
    request: S3Request<dto::GetBucketLifecycleConfigurationInput>,
) -> S3Answer<dto::GetBucketLifecycleConfigurationOutput> {
    let bucket = store.bucket(&request.input.bucket).await?;
    let stored: Option<Lifecycle> = store.xattr(bucket.ino, Grant::Lifecycle.xattr()).await?;
    match stored.unwrap_or_default() {
        Lifecycle(rules) if rules.is_empty() => missing("NoSuchLifecycleConfiguration"),
        Lifecycle(rules) => answer(dto::GetBucketLifecycleConfigurationOutput {
            rules: Some(shown_rules(&rules)?),
            ..Default::default()
        }),
    }
}

pub(super) async fn put_bucket_lifecycle_configuration(
    store: &ObjectStore,
    request: S3Request<dto::PutBucketLifecycleConfigurationInput>,
) -> S3Answer<dto::PutBucketLifecycleConfigurationOutput> {
    let bucket = store.bucket(&request.input.bucket).await?;
    let sent = request.input.lifecycle_configuration;
    let sent =
        sent.ok_or_else(|| s3_error!(MalformedXML, "The request has no lifecycle rules."))?;
    store
        .set_grant(&bucket, Grant::Lifecycle, &Lifecycle::new(sent.rules)?)
        .await?;
    done()
}

pub(super) async fn delete_bucket_lifecycle(
    store: &ObjectStore,
    request: S3Request<dto::DeleteBucketLifecycleInput>,
) -> S3Answer<dto::DeleteBucketLifecycleOutput> {
    remove_setting(store, &request.input.bucket, Grant::Lifecycle.xattr()).await
}

pub(super) async fn get_bucket_cors(
    store: &ObjectStore,
    request: S3Request<dto::GetBucketCorsInput>,
) -> S3Answer<dto::GetBucketCorsOutput> {
    let bucket = store.bucket(&request.input.bucket).await?;
    match store
        .xattr::<Vec<dto::CORSRule>>(bucket.ino, CORS_XATTR)
        .await?
    {
        None => Err(s3_error!(
            NoSuchCORSConfiguration,
            "The bucket has no CORS rules."
        )),
        Some(rules) => answer(dto::GetBucketCorsOutput {
            cors_rules: Some(shown_rules(&rules)?),
        }),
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
    remove_setting(store, &request.input.bucket, CORS_XATTR).await
}

/// Returns stored rules with each of their texts as it can stand in an answer.
fn shown_rules<T: Serialize + DeserializeOwned>(rules: &T) -> S3Result<T> {
    fn correct(value: &mut Value) {
        match value {
            Value::String(text) => *text = with_allowed_characters(text),
            Value::Array(items) => items.iter_mut().for_each(correct),
            Value::Object(fields) => fields.values_mut().for_each(correct),
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }
    let mut rules = serde_json::to_value(rules).map_err(S3Error::internal_error)?;
    correct(&mut rules);
    serde_json::from_value(rules).map_err(S3Error::internal_error)
}

fn tag_set(tags: TextMap) -> Vec<dto::Tag> {
    tags.into_iter()
        .map(|(key, value)| dto::Tag {
            key: shown(&key),
            value: shown(&value),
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
    remove_setting(store, &request.input.bucket, TAGS_XATTR).await
}

pub(super) async fn get_object_tagging(
    store: &ObjectStore,
    request: S3Request<dto::GetObjectTaggingInput>,
) -> S3Answer<dto::GetObjectTaggingOutput> {
    let (_, object) = store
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
    let (_, object) = store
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
    let (_, object) = store
        .object(&request.input.bucket, &request.input.key)
        .await?;
    store.remove_xattr(&object.file, TAGS_XATTR).await?;
    done()
}
