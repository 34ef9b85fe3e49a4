//! Downloads objects, and describes them.

use super::{S3Answer, STORAGE_CLASS, answer, sent};
use crate::checksum::with_checksum;
use crate::conditions::{Conditions, range_applies};
use crate::error::not_offered;
use crate::lifecycle::AgingObject;
use crate::metadata::{CONTENT_HEADERS, ObjectMetadata, StoredObject, is_stored_header};
use crate::protocol::headers::format_date;
use crate::request::VerifiedRequest;
use crate::store::ObjectStore;
use futures::{StreamExt, TryStreamExt, stream};
use http::{HeaderMap, HeaderName, HeaderValue};
use http_body::Frame;
use http_body_util::StreamBody;
use s3s::{Body, S3Request, S3Response, S3Result, dto, s3_error};
use std::ops::Range;

/// The headers of an answer.
#[derive(Default)]
struct ObjectHeaders(HeaderMap);

impl ObjectHeaders {
    /// Leaves out what is not valid in a header, because a mount may have written the metadata.
    fn set(&mut self, name: &str, value: impl AsRef<[u8]>) {
        if let (Ok(name), Ok(value)) = (
            HeaderName::try_from(name),
            HeaderValue::from_bytes(value.as_ref()),
        ) {
            self.0.insert(name, value);
        }
    }

    fn of(key: &str, object: &StoredObject) -> Self {
        let metadata = &object.metadata;
        let mut headers = Self::default();
        headers.set("last-modified", format_date(&metadata.last_modified()));
        headers.set("x-content-type-options", "nosniff");
        headers.set("etag", format!("\"{}\"", metadata.etag));
        headers.set("accept-ranges", "bytes");
        headers.set("content-type", object.default_type(key));
        for (name, value) in metadata
            .headers
            .iter()
            .filter(|(name, _)| is_stored_header(name))
        {
            headers.set(name, value);
        }
        headers
    }

    /// Returns the bytes that a request selects, or `None` for the whole object.
    fn select(
        &mut self,
        metadata: &ObjectMetadata,
        range: Option<dto::Range>,
        part: Option<i32>,
    ) -> S3Result<Option<Range<u64>>> {
        let Some(number) = part else {
            return range
                .map(|range| range.check(metadata.size))
                .transpose()
                .map_err(|_| {
                    let mut size = Self::default();
                    size.set("content-range", format!("bytes */{}", metadata.size));
                    let mut error =
                        s3_error!(InvalidRange, "The object has only {} bytes.", metadata.size);
                    error.set_headers(size.0);
                    error
                });
        };
        if range.is_some() {
            return Err(s3_error!(
                InvalidRequest,
                "A request cannot have both a range and the number of a part."
            ));
        }
        let sizes = part_sizes(metadata)?;
        if let Some(sizes) = &sizes {
            self.set("x-amz-mp-parts-count", sizes.len().to_string());
        }
        let sizes = sizes.unwrap_or_else(|| vec![metadata.size]);
        let part = usize::try_from(number)
            .ok()
            .and_then(|number| sizes.get(..number)?.split_last());
        let (bytes, before) =
            part.ok_or_else(|| s3_error!(InvalidPart, "The object has no part with this number."))?;
        let start: u64 = before.iter().sum();
        Ok(Some(start..start + bytes))
    }
}

/// Returns `None` unless the object was made by a multipart upload.
fn part_sizes(metadata: &ObjectMetadata) -> S3Result<Option<Vec<u64>>> {
    let sizes = metadata.upload.as_ref().map(|upload| upload.part_sizes());
    if sizes
        .as_ref()
        .is_some_and(|sizes| sizes.iter().copied().fold(0, u64::saturating_add) != metadata.size)
    {
        return Err(not_offered(
            "single parts of an object whose parts have very many sizes; use ranges",
        ));
    }
    Ok(sizes)
}

/// Does all that GET and HEAD have in common. Returns the object, the selected bytes and the headers of the answer.
async fn describe(
    store: &ObjectStore,
    request: &VerifiedRequest,
    (bucket, key): (&str, &str),
    part: Option<i32>,
) -> S3Result<(StoredObject, Range<u64>, HeaderMap)> {
    let (bucket, object) = store.readable_object(request, bucket, key).await?;
    store.check_whole(&object)?;
    let metadata = &object.metadata;
    let mut headers = ObjectHeaders::of(key, &object);
    for (name, value) in &request.target.query.0 {
        if let Some(name) = name
            .strip_prefix("response-")
            .filter(|name| CONTENT_HEADERS.contains(name))
        {
            // Otherwise a link could make browsers run any object of a public bucket as a web page.
            if !request.has_right() {
                return Err(s3_error!(
                    InvalidRequest,
                    "Only a key of the bucket can choose the headers of its answer."
                ));
            }
            headers.set(name, value);
        }
    }
    if Conditions::of_request(&request.headers).check_read(metadata)? {
        let mut unchanged = s3_error!(NotModified);
        if let Some(kind) = headers.0.remove(http::header::CONTENT_TYPE) {
            headers.0.insert(super::UNCHANGED_TYPE_HEADER, kind);
        }
        unchanged.set_headers(headers.0);
        return Err(unchanged);
    }
    // HTTP allows to ignore several ranges, and a malformed one.
    let range = request
        .header("range")
        .and_then(|range| dto::Range::parse(range).ok());
    let range = range.filter(|_| range_applies(&request.headers, metadata));
    let range = headers.select(metadata, range, part)?;
    let wants_checksum = request.header("x-amz-checksum-mode").is_some();
    match (&range, &metadata.checksum) {
        (Some(range), _) if !range.is_empty() => {
            headers.set(
                "content-range",
                format!("bytes {}-{}/{}", range.start, range.end - 1, metadata.size),
            );
        }
        (None, Some(checksum)) if wants_checksum => {
            headers.set(&checksum.kind.header_name(), &checksum.value);
            headers.set("x-amz-checksum-type", checksum.checksum_type().as_str());
        }
        _ => {}
    }
    let range = range.unwrap_or(0..metadata.size);
    headers.set("content-length", (range.end - range.start).to_string());
    let tags = store.tags(object.file.ino).await?;
    if !tags.is_empty() {
        headers.set("x-amz-tagging-count", tags.len().to_string());
    }
    let rules = store.lifecycle(bucket.ino).await?;
    if rules
        .expiry(AgingObject::new(key, &object.file), Some(&tags))
        .is_some()
    {
        let (aging, _) = store.aging(bucket.ino, key, &object.file).await?;
        headers.set(
            "x-amz-expiration",
            rules.expiration_header(aging, &tags).unwrap_or_default(),
        );
    }
    Ok((object, range, headers.0))
}

pub(super) async fn get_object(
    store: &ObjectStore,
    request: S3Request<dto::GetObjectInput>,
) -> S3Answer<dto::GetObjectOutput> {
    let input = &request.input;
    let (object, range, headers) = describe(
        store,
        sent(&request),
        (&input.bucket, &input.key),
        input.part_number,
    )
    .await?;
    let mut chunks = store.open(object.file).await?.read(range);
    // Once the answer has begun, a failure can only be shown by closing the connection.
    let first = chunks.try_next().await?;
    let frames = stream::iter(first.map(Ok)).chain(chunks).map_ok(|chunk| {
        qsfs_metrics::transferred("s3", "read", chunk.len());
        Frame::data(chunk)
    });
    let body = Some(Body::http_body_unsync(StreamBody::new(frames)).into());
    Ok(S3Response::with_headers(
        dto::GetObjectOutput {
            body,
            ..Default::default()
        },
        headers,
    ))
}

pub(super) async fn head_object(
    store: &ObjectStore,
    request: S3Request<dto::HeadObjectInput>,
) -> S3Answer<dto::HeadObjectOutput> {
    let input = &request.input;
    let (_, _, headers) = describe(
        store,
        sent(&request),
        (&input.bucket, &input.key),
        input.part_number,
    )
    .await?;
    Ok(S3Response::with_headers(
        dto::HeadObjectOutput::default(),
        headers,
    ))
}

pub(super) async fn get_object_attributes(
    store: &ObjectStore,
    request: S3Request<dto::GetObjectAttributesInput>,
) -> S3Answer<dto::GetObjectAttributesOutput> {
    let input = request.input;
    let (_, object) = store.object(&input.bucket, &input.key).await?;
    store.check_whole(&object)?;
    let metadata = object.metadata;
    let wants = |name| {
        input
            .object_attributes
            .iter()
            .any(|names| names.as_str().contains(name))
    };
    let checksum = metadata.checksum.as_ref().filter(|_| wants("Checksum"));
    let sizes = if wants("ObjectParts") {
        part_sizes(&metadata)?
    } else {
        None
    };
    answer(dto::GetObjectAttributesOutput {
        last_modified: Some(metadata.last_modified()),
        e_tag: wants("ETag").then(|| metadata.e_tag()),
        object_size: wants("ObjectSize").then_some(metadata.size.cast_signed()),
        storage_class: wants("StorageClass").then(|| dto::StorageClass::from_static(STORAGE_CLASS)),
        checksum: checksum.map(|checksum| dto::Checksum {
            checksum_type: Some(checksum.checksum_type()),
            ..with_checksum!(dto::Checksum, Some(checksum))
        }),
        object_parts: sizes
            .map(|sizes| super::list::object_parts(&sizes, &input))
            .transpose()?,
        ..Default::default()
    })
}
