//! The encodings of keys in paths, queries and headers.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use s3s::path::{ParseS3PathError, S3Path, parse_virtual_hosted_style};
use s3s::{S3Result, s3_error};

const ENCODED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');
const ENCODED_IN_PATH: &AsciiSet = &ENCODED.remove(b'/');

/// The decoded names and values of a query, in their order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Query(pub(crate) Vec<(String, String)>);

impl Query {
    pub(crate) fn parse(query: Option<&str>) -> Self {
        let decode = |text: &str| {
            percent_decode_str(&text.replace('+', " "))
                .decode_utf8_lossy()
                .into_owned()
        };
        let pairs = query.unwrap_or_default().split('&');
        let pairs = pairs
            .filter(|pair| !pair.is_empty())
            .map(|pair| pair.split_once('=').unwrap_or((pair, "")))
            .map(|(name, value)| (decode(name), decode(value)));
        Self(pairs.collect())
    }

    pub(crate) fn get(&self, wanted: &str) -> Option<&str> {
        let found = self.0.iter().find(|(name, _)| name == wanted);
        found.map(|(_, value)| value.as_str())
    }

    /// Returns the parameters with the chosen names in the sorted form that signatures cover.
    pub(crate) fn encode(&self, is_chosen: impl Fn(&str) -> bool) -> String {
        let encode = |text| utf8_percent_encode(text, ENCODED).to_string();
        let chosen = self.0.iter().filter(|(name, _)| is_chosen(name));
        let mut pairs = Vec::from_iter(chosen.map(|(name, value)| [encode(name), encode(value)]));
        pairs.sort_unstable();
        Vec::from_iter(pairs.iter().map(|pair| pair.join("="))).join("&")
    }
}

pub(crate) fn url_encode(key: &str) -> String {
    utf8_percent_encode(key, ENCODED_IN_PATH).to_string()
}

/// A plus stays a plus here, although AWS reads it as a space. SDKs encode both, so only people and simple programs
/// send it, and they mean a plus.
pub(crate) fn url_decode(path: &str) -> S3Result<String> {
    let decoded = percent_decode_str(path).decode_utf8();
    let decoded = decoded.map_err(|_| s3_error!(InvalidURI, "A key must be UTF-8."))?;
    Ok(decoded.into_owned())
}

/// Returns what a request is about. `host_bucket` is the bucket that its host name stands for.
pub(crate) fn parse_path(host_bucket: Option<&str>, path: &str) -> S3Result<S3Path> {
    parse_virtual_hosted_style(host_bucket, &url_decode(path)?).map_err(|error| match error {
        ParseS3PathError::InvalidPath => s3_error!(InvalidURI),
        ParseS3PathError::InvalidBucketName => s3_error!(InvalidBucketName),
        ParseS3PathError::KeyTooLong => s3_error!(KeyTooLongError),
    })
}

/// Returns `x-amz-copy-source` in a form that s3s reads as AWS reads the original, in which a plus is a space.
pub(crate) fn copy_source(sent: &str) -> S3Result<String> {
    let (path, version) = sent.split_at(sent.find("?versionId=").unwrap_or(sent.len()));
    Ok(url_encode(&url_decode(&path.replace('+', " "))?) + version)
}
