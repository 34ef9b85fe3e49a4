//! The checks that s3s leaves out. It accepts old signatures and unsigned headers, and it ignores what it does not
//! know: it would take `PUT /bucket/key?renameObject` for an upload of no bytes.

use crate::error::not_offered;
use crate::key::parse_query;
use crate::metadata::{ENCRYPTION_HEADER, header};
use http::request::Parts;
use http::{HeaderName, HeaderValue, Method};
use s3s::access::S3AccessContext;
use s3s::{S3Result, s3_error};

/// The limit on the query and all headers of a request. AWS allows 8 KiB.
const HEAD_BYTES_MAX: usize = 16 << 10;
/// The limit on a body with XML. It holds 10,000 parts with their checksums, or 1,000 of the longest keys.
pub(crate) const XML_BYTES_MAX: usize = 4 << 20;
/// The greatest lifetime of a presigned URL, as at AWS.
const PRESIGNED_SECONDS_MAX: u32 = 7 * 24 * 3600;
/// The SDK for JavaScript adds this checksum of no bytes to every presigned upload, whatever is uploaded later.
const PLACEHOLDER_CHECKSUM: (&str, &str) = ("x-amz-checksum-crc32", "AAAAAA==");

/// The beginnings of the headers that ask for a missing feature, each with the values that are true here anyway.
const FEATURE_HEADERS: [(&str, &[&str]); 14] = [
    ("x-amz-bucket-object-lock-enabled", &["false"]),
    ("x-amz-copy-source-server-side-encryption", &[]),
    ("x-amz-expected-bucket-owner", &[crate::api::OWNER]),
    ("x-amz-grant-", &[]),
    ("x-amz-if-match-initiated-time", &[]),
    ("x-amz-mfa", &[]),
    ("x-amz-object-lock-", &[]),
    ("x-amz-object-ownership", &["BucketOwnerEnforced"]),
    ("x-amz-server-side-encryption-", &[]),
    (ENCRYPTION_HEADER, &["AES256"]),
    ("x-amz-source-expected-bucket-owner", &[crate::api::OWNER]),
    ("x-amz-storage-class", &["STANDARD"]),
    ("x-amz-website-redirect-location", &[]),
    ("x-amz-write-offset-bytes", &[]),
];

/// Checks a request before s3s gets it, and turns the `x-amz-` parameters of a presigned URL into headers.
pub(crate) fn admit(request: &mut Parts) -> S3Result {
    let header_bytes: usize = request
        .headers
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len())
        .sum();
    if header_bytes + request.uri.query().map_or(0, str::len) > HEAD_BYTES_MAX {
        return Err(s3_error!(
            RequestHeaderSectionTooLarge,
            "The query and the headers can have at most {} bytes.",
            HEAD_BYTES_MAX
        ));
    }
    // s3s would hold the whole file of a form in memory, even before it has checked any rights.
    let is_form = |value: &HeaderValue| {
        value
            .as_bytes()
            .to_ascii_lowercase()
            .starts_with(b"multipart/form-data")
    };
    if request.method == Method::POST && request.headers.get_all("content-type").iter().any(is_form)
    {
        return Err(not_offered("uploads from HTML forms; use a presigned PUT"));
    }
    let query = parse_query(request.uri.query());
    let Some(signed) = signed_headers(request, &query)? else {
        return Ok(());
    };
    for (name, value) in &request.headers {
        let needs_signature = name == "host"
            || (name.as_str().starts_with("x-amz-") && name != "x-amz-content-sha256");
        // s3s leaves a value that is not text out of the signature.
        if needs_signature
            && !(signed.split(';').any(|signed| signed == name.as_str())
                && str::from_utf8(value.as_bytes()).is_ok())
        {
            return Err(s3_error!(
                AccessDenied,
                "The header {} must be signed, and its value must be UTF-8.",
                name
            ));
        }
    }
    // The signature covers the query. The parameters of the signature itself begin with capitals.
    for (name, value) in &query {
        if name.starts_with("x-amz-") && (name.as_str(), value.as_str()) != PLACEHOLDER_CHECKSUM {
            let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::try_from(value))
            else {
                return Err(s3_error!(
                    InvalidArgument,
                    "The parameter {:?} is not valid as a header.",
                    name
                ));
            };
            request.headers.entry(name).or_insert(value);
        }
    }
    Ok(())
}

/// Returns the list of the signed headers, or `None` if the request is anonymous.
fn signed_headers<'a>(
    request: &'a Parts,
    query: &'a [(String, String)],
) -> S3Result<Option<&'a str>> {
    let parameter = |wanted| {
        query
            .iter()
            .find(|(name, _)| name == wanted)
            .map(|(_, value)| value.as_str())
    };
    let authorization = header(&request.headers, "authorization");
    if parameter("Signature").is_some()
        || authorization.is_some_and(|value| !value.starts_with("AWS4-HMAC-SHA256"))
    {
        return Err(s3_error!(
            InvalidRequest,
            "Only signature version 4 (AWS4-HMAC-SHA256) is accepted. In boto3, set signature_version to s3v4."
        ));
    }
    let authorizations = request.headers.get_all("authorization").iter().count();
    let signed = match (authorizations, parameter("X-Amz-Signature")) {
        (0, None) => return Ok(None),
        (0, Some(_)) => {
            let lifetime = parameter("X-Amz-Expires").and_then(|seconds| seconds.parse().ok());
            if !lifetime.is_some_and(|seconds| (1..=PRESIGNED_SECONDS_MAX).contains(&seconds)) {
                return Err(s3_error!(
                    AccessDenied,
                    "A presigned URL must last between one second and seven days."
                ));
            }
            parameter("X-Amz-SignedHeaders")
        }
        (1, None) => {
            match Vec::from_iter(authorization.unwrap_or_default().split("SignedHeaders="))[..] {
                [_, rest] => rest.split(',').next(),
                _ => None,
            }
        }
        _ => None,
    };
    signed.map(Some).ok_or_else(|| {
        s3_error!(
            InvalidArgument,
            "The request must have exactly one complete signature."
        )
    })
}

/// Refuses a request that asks for more than its operation would do.
pub(crate) fn check_offered(request: &S3AccessContext<'_>) -> S3Result {
    for (name, value) in request.headers() {
        let feature = FEATURE_HEADERS
            .iter()
            .find(|(prefix, _)| name.as_str().starts_with(prefix));
        if feature.is_some_and(|(_, allowed)| {
            !allowed
                .iter()
                .any(|allowed| allowed.as_bytes().eq_ignore_ascii_case(value.as_bytes()))
        }) {
            return Err(not_offered(format_args!("what the header {name} asks for")));
        }
    }
    // s3s chooses these operations if it knows no parameter. Downloads stay free, because web pages add parameters.
    let known: Option<&[&str]> = match request.s3_op().name() {
        "CreateBucket" | "DeleteBucket" | "PutObject" | "CopyObject" | "DeleteObject" => Some(&[]),
        "ListObjects" => Some(&["delimiter", "encoding-type", "marker", "max-keys", "prefix"]),
        _ => None,
    };
    for (name, value) in parse_query(request.uri().query()) {
        if name == "versionId" {
            check_version(Some(&value))?;
        } else if !name.to_ascii_lowercase().starts_with("x-")
            && known.is_some_and(|known| !known.contains(&name.as_str()))
        {
            return Err(not_offered(format_args!(
                "the parameter {name:?} in this request"
            )));
        }
    }
    Ok(())
}

/// s3s keeps this limit too, but reports an internal error, on which clients repeat the request.
pub(crate) fn check_xml_length(request: &S3AccessContext<'_>) -> S3Result {
    let length = header(request.headers(), "content-length").and_then(|length| length.parse().ok());
    if length > Some(XML_BYTES_MAX)
        && !["PutObject", "UploadPart"].contains(&request.s3_op().name())
    {
        return Err(s3_error!(
            MaxMessageLengthExceeded,
            "A body with XML can have at most {} bytes.",
            XML_BYTES_MAX
        ));
    }
    Ok(())
}

/// In a bucket without versioning, every object has the version `null`.
pub(crate) fn check_version(version: Option<&str>) -> S3Result {
    match version {
        None | Some("null" | "") => Ok(()),
        Some(_) => Err(not_offered("versions of objects; use snapshots")),
    }
}
