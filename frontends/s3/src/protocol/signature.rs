//! Signatures of version 2 and 4, in a header, a presigned URL or a form.
//!
//! s3s can verify them too. But it refuses regions with capitals, accepts unsigned headers, compares some signatures in
//! variable time, and keeps forms and signed chunks in memory.

use super::headers::{header, joined, parse_date, seconds};
use super::url::{Query, url_decode, url_encode};
use aws_lc_rs::digest::{self, SHA256};
use aws_lc_rs::hmac::{self, HMAC_SHA1_FOR_LEGACY_USE_ONLY, HMAC_SHA256};
use data_encoding::{BASE64, HEXLOWER, HEXLOWER_PERMISSIVE};
use http::request::Parts;
use s3s::{S3Error, S3Result, s3_error};
use std::collections::BTreeMap;

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
const UNSIGNED_PAYLOAD: &str = "UNSIGNED-PAYLOAD";
/// How much the clock of a client may differ, as at AWS.
const SKEW_SECONDS_MAX: u64 = 15 * 60;
/// The greatest lifetime of a presigned URL of version 4, as at AWS.
const PRESIGNED_SECONDS_MAX: i64 = 7 * 24 * 3600;
/// The parameters that version 2 covers, besides those that stand for headers of the request or the answer.
const SUBRESOURCES: &str = "accelerate acl analytics cors delete inventory lifecycle location logging metrics \
    notification object-lock partNumber policy replication requestPayment restore select select-type storageClass \
    tagging torrent uploadId uploads versionId versioning versions website";

/// A signature that is in time, but not verified yet.
#[derive(Debug)]
pub(crate) struct Signature {
    pub(crate) key_id: String,
    /// `DATE/REGION/s3/aws4_request` and the time, or `None` in version 2.
    scope: Option<(String, String)>,
    /// What the client may have signed. Clients write the same request in different ways.
    texts: Vec<String>,
    value: String,
}

/// Verifies the signatures of the chunks of a body. Each covers the one before it.
pub(crate) struct ChunkSignatures {
    key: hmac::Key,
    time_and_scope: String,
    previous: String,
}

pub(crate) fn sha256(data: &[u8]) -> String {
    HEXLOWER.encode(digest::digest(&SHA256, data).as_ref())
}

fn mismatch() -> S3Error {
    s3_error!(
        SignatureDoesNotMatch,
        "The signature does not fit the request. Check the secret key, and that no proxy changes the host or the path."
    )
}

fn incomplete() -> S3Error {
    s3_error!(
        InvalidArgument,
        "The request must have exactly one complete signature."
    )
}

fn check_expiry(end: i64, now: i64) -> S3Result {
    match now > end {
        true => Err(s3_error!(AccessDenied, "Request has expired")),
        false => Ok(()),
    }
}

fn check_skew(time: i64, now: i64) -> S3Result {
    match time.abs_diff(now) > SKEW_SECONDS_MAX {
        true => Err(s3_error!(
            RequestTimeTooSkewed,
            "The clocks of the client and the gateway differ by more than 15 minutes."
        )),
        false => Ok(()),
    }
}

/// Reads a time such as `20260131T235900Z`, or a date of HTTP.
fn signing_time(text: &str) -> S3Result<i64> {
    let mut extended = text.to_owned();
    if text.len() == 16 && text.is_ascii() {
        for (at, separator) in [(13, ':'), (11, ':'), (6, '-'), (4, '-')] {
            extended.insert(at, separator);
        }
    }
    let time = parse_date(&extended).map(seconds);
    time.ok_or_else(|| s3_error!(AccessDenied, "A signed request needs a valid x-amz-date."))
}

impl Signature {
    /// Returns `None` if the request is anonymous. `now` is in seconds since 1970.
    pub(crate) fn of_request(
        head: &Parts,
        query: &Query,
        host_bucket: Option<&str>,
        now: i64,
    ) -> S3Result<Option<Self>> {
        let authorization = joined(&head.headers, "authorization");
        let parameter = |name| query.get(name).ok_or_else(incomplete);
        let (scheme, fields) = authorization
            .split_once(' ')
            .unwrap_or((&authorization, ""));
        let signature = match (scheme, query.get("X-Amz-Signature"), query.get("Signature")) {
            ("", None, None) => return Ok(None),
            (ALGORITHM, None, None) => Self::in_header_v4(head, query, fields, now)?,
            ("", Some(value), None) => Self::in_query_v4(head, query, value, now)?,
            ("AWS", None, None) => {
                let date = header(&head.headers, "date").unwrap_or_default();
                let own_date = header(&head.headers, "x-amz-date");
                check_skew(signing_time(own_date.unwrap_or(date))?, now)?;
                let (key_id, value) = fields.split_once(':').ok_or_else(incomplete)?;
                let date = if own_date.is_some() { "" } else { date };
                Self::v2(key_id, value, texts_v2(head, query, host_bucket, date))
            }
            ("", None, Some(value)) => {
                let end = parameter("Expires")?;
                check_expiry(end.parse().map_err(|_| incomplete())?, now)?;
                let texts = texts_v2(head, query, host_bucket, end);
                Self::v2(parameter("AWSAccessKeyId")?, value, texts)
            }
            _ => return Err(incomplete()),
        };
        Ok(Some(signature))
    }

    /// Returns the signature of a form's policy, which has its own expiry. The names of the fields are in lower case.
    pub(crate) fn of_form(fields: &BTreeMap<String, String>) -> S3Result<Option<Self>> {
        let field = |name| fields.get(name).map(String::as_str).ok_or_else(incomplete);
        let Ok(policy) = field("policy") else {
            return Ok(None);
        };
        let texts = vec![policy.to_owned()];
        Ok(Some(match field("x-amz-signature") {
            Ok(value) if field("x-amz-algorithm")? == ALGORITHM => Self {
                texts,
                ..Self::v4(field("x-amz-credential")?, field("x-amz-date")?, value)?
            },
            _ => Self::v2(field("awsaccesskeyid")?, field("signature")?, texts),
        }))
    }

    fn v2(key_id: &str, value: &str, texts: Vec<String>) -> Self {
        Self {
            key_id: key_id.to_owned(),
            scope: None,
            texts,
            // Some clients leave a plus in a URL unencoded.
            value: value.replace(' ', "+"),
        }
    }

    fn v4(credential: &str, time: &str, value: &str) -> S3Result<Self> {
        let (key_id, scope) = credential.split_once('/').ok_or_else(incomplete)?;
        match Vec::from_iter(scope.split('/'))[..] {
            [date, _region, "s3", "aws4_request"] if time.get(..8) == Some(date) => Ok(Self {
                key_id: key_id.to_owned(),
                scope: Some((scope.to_owned(), time.to_owned())),
                texts: Vec::new(),
                value: value.to_owned(),
            }),
            _ => Err(s3_error!(
                AuthorizationHeaderMalformed,
                "The credential must be KEY/DATE/REGION/s3/aws4_request, with the date of x-amz-date."
            )),
        }
    }

    fn in_header_v4(head: &Parts, query: &Query, fields: &str, now: i64) -> S3Result<Self> {
        let field = |name| {
            let mut fields = fields.split([',', ' ']);
            fields
                .find_map(|field| field.strip_prefix(name))
                .ok_or_else(incomplete)
        };
        let time = header(&head.headers, "x-amz-date").unwrap_or_default();
        check_skew(signing_time(time)?, now)?;
        let payload = header(&head.headers, "x-amz-content-sha256").ok_or_else(|| {
            s3_error!(
                InvalidRequest,
                "The header x-amz-content-sha256 is missing."
            )
        })?;
        let signature = Self::v4(field("Credential=")?, time, field("Signature=")?)?;
        signature.covering(head, query, field("SignedHeaders=")?, payload)
    }

    fn in_query_v4(head: &Parts, query: &Query, value: &str, now: i64) -> S3Result<Self> {
        let parameter = |name| query.get(name).ok_or_else(incomplete);
        let Ok(lifetime @ 1..=PRESIGNED_SECONDS_MAX) = parameter("X-Amz-Expires")?.parse() else {
            return Err(s3_error!(
                AccessDenied,
                "A presigned URL must last between one second and seven days."
            ));
        };
        if parameter("X-Amz-Algorithm")? != ALGORITHM {
            return Err(incomplete());
        }
        let time = parameter("X-Amz-Date")?;
        let begin = signing_time(time)?;
        check_skew(begin.max(now), now)?;
        check_expiry(begin + lifetime, now)?;
        Self::v4(parameter("X-Amz-Credential")?, time, value)?.covering(
            head,
            query,
            parameter("X-Amz-SignedHeaders")?,
            query
                .get("X-Amz-Content-Sha256")
                .unwrap_or(UNSIGNED_PAYLOAD),
        )
    }

    /// Adds the texts of version 4. `signed` lists the signed headers.
    fn covering(
        mut self,
        head: &Parts,
        query: &Query,
        signed: &str,
        payload: &str,
    ) -> S3Result<Self> {
        let mut names = Vec::from_iter(signed.split(';'));
        names.sort_unstable();
        names.dedup();
        for name in head.headers.keys().map(http::HeaderName::as_str) {
            let needs_signature =
                name == "host" || (name.starts_with("x-amz-") && name != "x-amz-content-sha256");
            if needs_signature && !names.contains(&name) {
                return Err(s3_error!(
                    AccessDenied,
                    "The header {} must be signed.",
                    name
                ));
            }
        }
        let headers = String::from_iter(names.iter().map(|name| {
            // Version 2 of the SDK for JavaScript signs headers that it then sends only in the query.
            let in_query = query
                .0
                .iter()
                .find(|(other, _)| other.eq_ignore_ascii_case(name));
            let value = match in_query.filter(|_| !head.headers.contains_key(*name)) {
                Some((_, value)) => value.clone(),
                None => joined(&head.headers, name),
            };
            format!(
                "{name}:{}\n",
                Vec::from_iter(value.split_ascii_whitespace()).join(" ")
            )
        }));
        let query = query.encode(|name| name != "X-Amz-Signature");
        let (method, signed) = (&head.method, names.join(";"));
        let (scope, time) = self.scope.clone().unwrap_or_default();
        let mut paths = vec![
            url_encode(&url_decode(head.uri.path())?),
            head.uri.path().to_owned(),
        ];
        paths.dedup();
        for path in paths {
            let request = format!("{method}\n{path}\n{query}\n{headers}\n{signed}\n{payload}");
            self.texts.push(format!(
                "{ALGORITHM}\n{time}\n{scope}\n{}",
                sha256(request.as_bytes())
            ));
        }
        Ok(self)
    }

    /// Returns what verifies the chunks of the body, if this version has signed chunks.
    pub(crate) fn verify(self, secret: &str) -> S3Result<Option<ChunkSignatures>> {
        let (key, encoding) = match &self.scope {
            None => (
                hmac::Key::new(HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret.as_bytes()),
                BASE64,
            ),
            Some((scope, _)) => {
                let first = hmac::Key::new(HMAC_SHA256, format!("AWS4{secret}").as_bytes());
                let derive = |key, part: &str| {
                    hmac::Key::new(HMAC_SHA256, hmac::sign(&key, part.as_bytes()).as_ref())
                };
                (scope.split('/').fold(first, derive), HEXLOWER_PERMISSIVE)
            }
        };
        let tag = encoding
            .decode(self.value.as_bytes())
            .map_err(|_| mismatch())?;
        if !self
            .texts
            .iter()
            .any(|text| hmac::verify(&key, text.as_bytes(), &tag).is_ok())
        {
            return Err(mismatch());
        }
        Ok(self.scope.map(|(scope, time)| ChunkSignatures {
            key,
            time_and_scope: format!("{time}\n{scope}"),
            previous: self.value,
        }))
    }
}

fn texts_v2(head: &Parts, query: &Query, host_bucket: Option<&str>, time: &str) -> Vec<String> {
    let in_query = query
        .0
        .iter()
        .map(|(name, value)| (name.to_ascii_lowercase(), value.trim().to_owned()));
    let sent = head
        .headers
        .keys()
        .map(|name| (name.to_string(), joined(&head.headers, name.as_str())));
    let mut headers = Vec::from_iter(
        in_query
            .chain(sent)
            .filter(|(name, _)| name.starts_with("x-amz-")),
    );
    headers.sort_unstable();
    headers.dedup();
    let headers = String::from_iter(
        headers
            .iter()
            .map(|(name, value)| format!("{name}:{value}\n")),
    );
    let mut subresources = query.0.clone();
    subresources.retain(|(name, _)| {
        name.starts_with("response-") || SUBRESOURCES.split(' ').any(|known| known == name)
    });
    subresources.sort_unstable();
    let subresources = String::from_iter(subresources.iter().enumerate().map(
        |(index, (name, value))| {
            let separator = if index == 0 { '?' } else { '&' };
            let equals = if value.is_empty() { "" } else { "=" };
            format!("{separator}{name}{equals}{value}")
        },
    ));
    let path = host_bucket
        .map(|bucket| format!("/{bucket}"))
        .unwrap_or_default()
        + head.uri.path();
    // boto3 signs the path of a bucket with a final slash, but sends it without.
    let with_slash = (path.matches('/').count() == 1).then(|| format!("{path}/"));
    let [md5, kind] = ["content-md5", "content-type"].map(|name| joined(&head.headers, name));
    let paths = with_slash.into_iter().chain([path]);
    paths
        .map(|path| {
            format!(
                "{}\n{md5}\n{kind}\n{time}\n{headers}{path}{subresources}",
                head.method
            )
        })
        .collect()
}

impl ChunkSignatures {
    pub(super) fn verify_chunk(&mut self, hash: digest::Digest, value: &str) -> S3Result {
        let hashes = format!("{}\n{}", sha256(b""), HEXLOWER.encode(hash.as_ref()));
        self.verify_next("PAYLOAD", &hashes, value)
    }

    pub(super) fn verify_trailers(&mut self, lines: &str, value: &str) -> S3Result {
        self.verify_next("TRAILER", &sha256(lines.as_bytes()), value)
    }

    fn verify_next(&mut self, kind: &str, hashes: &str, value: &str) -> S3Result {
        let previous = std::mem::replace(&mut self.previous, value.to_owned());
        let text = format!(
            "{ALGORITHM}-{kind}\n{}\n{previous}\n{hashes}",
            self.time_and_scope
        );
        let tag = HEXLOWER_PERMISSIVE
            .decode(value.as_bytes())
            .unwrap_or_default();
        hmac::verify(&self.key, text.as_bytes(), &tag)
            .map_err(|_| s3_error!(SignatureDoesNotMatch, "A chunk has a wrong signature."))
    }
}
