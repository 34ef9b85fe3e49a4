//! Copies objects and ranges of objects. A copy refers to the bytes of its source.

use super::{S3Answer, acl, answer, sent};
use crate::checksum::{ChecksumKind, ObjectChecksum, with_checksum};
use crate::conditions::Conditions;
use crate::error::not_offered;
use crate::guard::check_version;
use crate::metadata::{
    ENCRYPTION_HEADER, ObjectMetadata, StoredObject, stored_headers, version_tag,
};
use crate::request::VerifiedRequest;
use crate::store::contents::NewContents;
use crate::store::{ObjectPlace, ObjectStore};
use s3s::{S3Request, S3Result, dto, s3_error};
use std::ops::Range;

async fn find_source(
    store: &ObjectStore,
    request: &VerifiedRequest,
    source: &dto::CopySource,
) -> S3Result<StoredObject> {
    let dto::CopySource::Bucket {
        bucket,
        key,
        version_id,
    } = source
    else {
        return Err(not_offered("access points"));
    };
    check_version(version_id.as_deref())?;
    let (_, object) = store.readable_object(request, bucket, key).await?;
    Conditions::of_copy_source(&request.headers).check(&object.metadata)?;
    Ok(object)
}

/// Returns contents for `place` that share a range of the source, and their checksum if a kind is wanted. The bytes are
/// read only if that checksum is not known.
async fn share(
    store: &ObjectStore,
    place: &ObjectPlace,
    source: &StoredObject,
    range: Range<u64>,
    wanted: Option<ChecksumKind>,
) -> S3Result<(NewContents, Option<ObjectChecksum>)> {
    let from = store.open(source.file).await?;
    let to = store.create_unnamed(place).await?;
    to.share(0, &from, range.clone()).await?;
    let is_whole = range == (0..source.metadata.size);
    let checksum = match (wanted, &source.metadata.checksum) {
        (None, _) => None,
        (Some(kind), Some(known)) if known.kind == kind && is_whole && !known.is_composite() => {
            Some(known.clone())
        }
        (Some(kind), _) => Some(from.checksum(kind, range).await?),
    };
    let contents = NewContents::Unnamed(to);
    store.check_quota(place.root.ino, &contents).await?;
    Ok((contents, checksum))
}

/// Whether a directive says that the copy gets the values of the request instead of those of the source.
fn replaces(request: &VerifiedRequest, directive: &str) -> S3Result<bool> {
    match request.header(directive) {
        None | Some("COPY") => Ok(false),
        Some("REPLACE") => Ok(true),
        Some(_) => Err(s3_error!(
            InvalidArgument,
            "The header {} must be COPY or REPLACE.",
            directive
        )),
    }
}

pub(super) async fn copy_object(
    store: &ObjectStore,
    request: S3Request<dto::CopyObjectInput>,
) -> S3Answer<dto::CopyObjectOutput> {
    let (input, request) = (&request.input, sent(&request));
    let headers = &request.headers;
    let place = store.place(&input.bucket, &input.key).await?;
    let source = find_source(store, request, &input.copy_source).await?;
    let kind = ChecksumKind::of_request(headers)?;
    let mut metadata = source.metadata.clone();
    if let dto::CopySource::Bucket { key, .. } = &input.copy_source {
        let kind = metadata.headers.entry("content-type".to_owned());
        kind.or_insert_with(|| source.default_type(key).to_owned());
    }
    let is_itself = matches!(&input.copy_source, dto::CopySource::Bucket { bucket, key, .. }
        if **bucket == input.bucket && **key == input.key);
    if replaces(request, "x-amz-metadata-directive")? {
        metadata.headers = stored_headers(headers)?;
    } else if is_itself
        && kind.is_none()
        && request
            .header("x-amz-storage-class")
            .or(request.header(ENCRYPTION_HEADER))
            .is_none()
    {
        return Err(s3_error!(
            InvalidRequest,
            "A copy of an object onto itself must replace its metadata."
        ));
    }
    let mut settings = acl::of_new_object(store, place.root.ino, request).await?;
    if !replaces(request, "x-amz-tagging-directive")? {
        // Being public does not show the tags of an object.
        let is_open = matches!(&input.copy_source, dto::CopySource::Bucket { bucket, .. } if request.opens(bucket));
        settings.tags = store.tags(source.file.ino).await?;
        settings.tags.retain(|_, _| is_open);
    }
    let (contents, checksum) = share(store, &place, &source, 0..metadata.size, kind).await?;
    metadata.checksum = checksum.or(metadata.checksum);
    store
        .put_object(
            &place,
            &contents,
            &mut metadata,
            &settings,
            &Conditions::of_request(headers),
        )
        .await?;
    let result = dto::CopyObjectResult {
        e_tag: Some(metadata.e_tag()),
        last_modified: Some(metadata.last_modified()),
        checksum_type: metadata
            .checksum
            .as_ref()
            .map(ObjectChecksum::checksum_type),
        ..with_checksum!(dto::CopyObjectResult, metadata.checksum)
    };
    answer(dto::CopyObjectOutput {
        copy_object_result: Some(result),
        ..Default::default()
    })
}

pub(super) async fn upload_part_copy(
    store: &ObjectStore,
    request: S3Request<dto::UploadPartCopyInput>,
) -> S3Answer<dto::UploadPartCopyOutput> {
    let (input, request) = (&request.input, sent(&request));
    let target = store.place(&input.bucket, &input.key).await?;
    let (upload, record) = store
        .upload(&input.bucket, &input.key, &input.upload_id)
        .await?;
    let place = upload.part(input.part_number)?;
    let source = find_source(store, request, &input.copy_source).await?;
    let size = source.metadata.size;
    let range = match input.copy_source_range.as_deref().map(dto::Range::parse) {
        None => 0..size,
        Some(Ok(dto::Range::Int {
            first,
            last: Some(last),
        })) if last < size => first..last + 1,
        Some(Ok(dto::Range::Int { last: Some(_), .. })) => {
            return Err(s3_error!(
                InvalidRange,
                "The source has only {} bytes.",
                size
            ));
        }
        Some(_) => {
            return Err(s3_error!(
                InvalidArgument,
                "The range of the source must be written as bytes=FIRST-LAST."
            ));
        }
    };
    let (contents, checksum) =
        share(store, &target, &source, range.clone(), record.checksum).await?;
    let mut part = ObjectMetadata {
        size: range.end - range.start,
        etag: version_tag(&source.file, range),
        checksum,
        ..ObjectMetadata::default()
    };
    store.put_part(&place, &contents, &mut part).await?;
    let result = dto::CopyPartResult {
        e_tag: Some(part.e_tag()),
        last_modified: Some(part.last_modified()),
        ..with_checksum!(dto::CopyPartResult, part.checksum)
    };
    answer(dto::UploadPartCopyOutput {
        copy_part_result: Some(result),
        ..Default::default()
    })
}
