//! The conditions of a request, in the order of RFC 9110, section 13.2.2. There is no I/O here.

use crate::metadata::ObjectMetadata;
use crate::protocol::headers::{header, parse_date};
use http::HeaderMap;
use s3s::dto::Timestamp;
use s3s::{S3Error, S3Result, s3_error};

#[derive(Debug, Default, PartialEq)]
pub(crate) struct Conditions {
    pub(crate) if_match: Option<String>,
    pub(crate) if_none_match: Option<String>,
    pub(crate) if_modified_since: Option<Timestamp>,
    pub(crate) if_unmodified_since: Option<Timestamp>,
    /// Only a deletion can name the exact size and time.
    pub(crate) size: Option<i64>,
    pub(crate) last_modified: Option<Timestamp>,
}

fn failed() -> S3Error {
    s3_error!(
        PreconditionFailed,
        "The object does not meet a condition of the request."
    )
}

/// Whether a list of ETags has this one. A weak ETag in the list does not count.
fn has_etag(list: &str, etag: &str) -> bool {
    list.split(',')
        .any(|item| ["*", etag].contains(&item.trim().trim_matches('"')))
}

/// Whether the range of a request applies. With `If-Range`, it does so only for an unchanged object.
pub(crate) fn range_applies(headers: &HeaderMap, object: &ObjectMetadata) -> bool {
    header(headers, "if-range").is_none_or(|known| {
        has_etag(known, &object.etag) || parse_date(known) == Some(object.last_modified())
    })
}

impl Conditions {
    pub(crate) fn of_request(headers: &HeaderMap) -> Self {
        Self::with_prefix(headers, "")
    }

    pub(crate) fn of_copy_source(headers: &HeaderMap) -> Self {
        Self::with_prefix(headers, "x-amz-copy-source-")
    }

    fn with_prefix(headers: &HeaderMap, prefix: &str) -> Self {
        let get = |name| header(headers, &[prefix, name].concat());
        Self {
            if_match: get("if-match").map(str::to_owned),
            if_none_match: get("if-none-match").map(|list| list.replace("W/", "")),
            if_modified_since: get("if-modified-since").and_then(parse_date),
            if_unmodified_since: get("if-unmodified-since").and_then(parse_date),
            ..Self::default()
        }
    }

    /// Fails unless the object is the one that the client expects. Returns whether the client has the object already.
    pub(crate) fn check_read(&self, object: &ObjectMetadata) -> S3Result<bool> {
        let modified = object.last_modified();
        let matches = |etags: &Option<String>, since: &Option<Timestamp>| match etags {
            Some(list) => Some(has_etag(list, &object.etag)),
            None => since.as_ref().map(|since| modified <= *since),
        };
        if matches(&self.if_match, &self.if_unmodified_since) == Some(false)
            || self
                .size
                .is_some_and(|size| size != object.size.cast_signed())
            || self
                .last_modified
                .as_ref()
                .is_some_and(|time| *time != modified)
        {
            return Err(failed());
        }
        Ok(matches(&self.if_none_match, &self.if_modified_since) == Some(true))
    }

    /// Fails unless the object meets all conditions.
    pub(crate) fn check(&self, object: &ObjectMetadata) -> S3Result {
        if self.check_read(object)? {
            Err(failed())
        } else {
            Ok(())
        }
    }
}
