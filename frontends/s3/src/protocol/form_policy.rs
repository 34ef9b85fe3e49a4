//! The signed policy that says what a form may upload.

use super::headers::seconds;
use data_encoding::BASE64;
use s3s::dto::{Timestamp, TimestampFormat};
use s3s::{S3Error, S3Result, s3_error};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::RangeInclusive;

/// The fields that need no condition, and the beginnings of further ones. A checksum can only narrow an upload.
const FREE_FIELDS: [&str; 5] = [
    "awsaccesskeyid",
    "policy",
    "signature",
    "submit",
    "x-amz-signature",
];
const FREE_PREFIXES: [&str; 2] = ["x-ignore-", "x-amz-checksum-"];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PolicyDocument {
    expiration: String,
    conditions: Vec<Value>,
}

#[derive(Debug)]
struct FieldCondition {
    /// In lower case.
    field: String,
    text: String,
    is_prefix: bool,
}

#[derive(Debug)]
pub(crate) struct FormPolicy {
    expiration: i64,
    conditions: Vec<FieldCondition>,
    /// The sizes that the file may have.
    pub(crate) sizes: RangeInclusive<u64>,
}

fn invalid(why: impl Display) -> S3Error {
    s3_error!(
        InvalidPolicyDocument,
        "The policy of the form is not valid: {}.",
        why
    )
}

fn denied(why: impl Display) -> S3Error {
    s3_error!(AccessDenied, "Invalid according to Policy: {}.", why)
}

/// Removes what AWS accepts beyond JSON, and shows in its examples: a comma before a bracket, and `\$`.
fn strict_json(text: &[u8]) -> Vec<u8> {
    let mut json = Vec::with_capacity(text.len());
    let (mut is_quoted, mut is_escaped) = (false, false);
    for &byte in text {
        let follows_comma = !is_quoted && json.last() == Some(&b',');
        if (is_escaped && byte == b'$') || (follows_comma && b"]}".contains(&byte)) {
            json.pop();
        }
        is_quoted ^= byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        json.extend((is_quoted || !byte.is_ascii_whitespace() || !follows_comma).then_some(byte));
    }
    json
}

/// Applications write numbers with and without quotation marks.
fn text_of(value: &Value) -> S3Result<String> {
    match value {
        Value::String(text) => Ok(text.clone()),
        Value::Number(number) => Ok(number.to_string()),
        _ => Err(invalid("a condition must consist of texts and numbers")),
    }
}

impl FieldCondition {
    fn is_met_by(&self, value: &str) -> bool {
        match (self.is_prefix, self.field.as_str()) {
            (false, _) => value == self.text,
            // Browsers obey the last type of a list, so `image/png,text/html` is no image.
            (true, "content-type") => value
                .split(',')
                .all(|kind| kind.trim_start().starts_with(&self.text)),
            (true, _) => value.starts_with(&self.text),
        }
    }
}

impl FormPolicy {
    pub(crate) fn parse(encoded: &str) -> S3Result<Self> {
        let json = BASE64
            .decode(encoded.replace(['\r', '\n'], "").as_bytes())
            .map_err(invalid)?;
        let document: PolicyDocument =
            serde_json::from_slice(&strict_json(&json)).map_err(invalid)?;
        let expiration = Timestamp::parse(TimestampFormat::DateTime, &document.expiration).ok();
        let expiration = expiration.filter(|_| document.expiration.contains('T'));
        let mut policy = Self {
            expiration: seconds(
                expiration.ok_or_else(|| invalid("the expiration is not a time of ISO 8601"))?,
            ),
            conditions: Vec::new(),
            sizes: 0..=u64::MAX,
        };
        for condition in &document.conditions {
            match condition {
                Value::Object(pair)
                    if let (1, Some((field, value))) = (pair.len(), pair.iter().next()) =>
                {
                    policy.add("eq", &format!("${field}"), text_of(value)?)?;
                }
                Value::Array(words) if let [operator, first, second] = &words[..] => {
                    policy.add(&text_of(operator)?, &text_of(first)?, text_of(second)?)?;
                }
                _ => {
                    return Err(invalid(format_args!(
                        "the condition {condition} is unknown"
                    )));
                }
            }
        }
        Ok(policy)
    }

    fn add(&mut self, operator: &str, first: &str, second: String) -> S3Result {
        match (
            operator.to_ascii_lowercase().as_str(),
            first.strip_prefix('$'),
        ) {
            (operator @ ("eq" | "starts-with"), Some(field)) => {
                self.conditions.push(FieldCondition {
                    field: field.to_ascii_lowercase(),
                    text: second,
                    is_prefix: operator != "eq",
                })
            }
            ("content-length-range", _) => {
                let [least, most] = [first, &second].map(str::parse::<u64>);
                let (least, most) = (least.map_err(invalid)?, most.map_err(invalid)?);
                self.sizes = least.max(*self.sizes.start())..=most.min(*self.sizes.end());
            }
            _ => {
                return Err(invalid(format_args!(
                    "the condition {operator:?} on {first:?} is unknown"
                )));
            }
        }
        Ok(())
    }

    /// Checks the fields of a form, which include the bucket. `now` is in seconds since 1970.
    pub(crate) fn check(&self, fields: &BTreeMap<String, String>, now: i64) -> S3Result {
        if now > self.expiration {
            return Err(denied("Policy expired"));
        }
        for condition in &self.conditions {
            if !condition.is_met_by(fields.get(&condition.field).map_or("", String::as_str)) {
                return Err(denied(format_args!(
                    "the field {:?} fails its condition",
                    condition.field
                )));
            }
        }
        let is_covered = |name: &&String| {
            FREE_FIELDS.contains(&name.as_str())
                || FREE_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
                || self
                    .conditions
                    .iter()
                    .any(|condition| condition.field == **name)
        };
        match fields.keys().find(|name| !is_covered(name)) {
            Some(name) => Err(denied(format_args!("the field {name:?} has no condition"))),
            None => Ok(()),
        }
    }
}
