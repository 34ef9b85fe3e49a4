//! The bucket policies that the gateway can enforce: those that allow everybody to read something.

use s3s::{S3Error, S3Result, s3_error};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fmt::Display;

/// The limit on a policy, as at AWS.
const POLICY_BYTES_MAX: usize = 20 << 10;
const RESOURCE_PREFIX: &str = "arn:aws:s3:::";

/// What a policy can allow to everybody.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PublicAction {
    GetObject,
    ListBucket,
    GetBucketLocation,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum OneOrMany<T> {
    Many(Vec<T>),
    One(T),
}

impl<T> OneOrMany<T> {
    fn into_vec(self) -> Vec<T> {
        match self {
            Self::Many(all) => all,
            Self::One(one) => vec![one],
        }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct PolicyDocument {
    #[serde(rename = "Version")]
    _version: Option<String>,
    #[serde(rename = "Id", alias = "ID")]
    _id: Option<String>,
    statement: OneOrMany<Statement>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Statement {
    #[serde(rename = "Sid")]
    _sid: Option<String>,
    effect: String,
    principal: Option<Value>,
    action: Option<OneOrMany<String>>,
    resource: Option<OneOrMany<String>>,
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

/// Each allowed action with a pattern for its keys. The pattern is empty for an action on the bucket.
#[derive(Debug, Default)]
pub(crate) struct BucketPolicy(Vec<(PublicAction, String)>);

fn malformed(why: impl Display) -> S3Error {
    s3_error!(MalformedPolicy, "The policy is not valid: {}.", why)
}

fn unenforceable(what: impl Display) -> S3Error {
    s3_error!(
        NotImplemented,
        "QSFS cannot enforce {}, so nothing was changed. A policy can only allow s3:GetObject, s3:ListBucket and \
         s3:GetBucketLocation to everybody. Use access keys for other rights.",
        what
    )
}

/// Whether a text fits a pattern in which `*` stands for any text, and `?` for one character.
pub(super) fn fits(pattern: &str, text: &str) -> bool {
    let (mut pattern, mut text) = (pattern.chars(), text.chars());
    let mut after_star = None;
    loop {
        let rest = text.clone();
        match (pattern.next(), text.next()) {
            (Some('*'), _) => {
                text = rest;
                after_star = Some((pattern.clone(), text.clone()));
            }
            (None, None) => return true,
            (Some(wanted), Some(found)) if wanted == found || wanted == '?' => {}
            _ => {
                // The last star takes one more character.
                let Some((pattern_there, text_there)) = &mut after_star else {
                    return false;
                };
                if text_there.next().is_none() {
                    return false;
                }
                (pattern, text) = (pattern_there.clone(), text_there.clone());
            }
        }
    }
}

impl BucketPolicy {
    /// Refuses a policy unless all of it can be enforced.
    pub(crate) fn parse(bucket: &str, text: &str) -> S3Result<Self> {
        if text.len() > POLICY_BYTES_MAX {
            return Err(malformed(format_args!(
                "it has more than {POLICY_BYTES_MAX} bytes"
            )));
        }
        let document: PolicyDocument =
            serde_json::from_str(text.trim_start_matches('\u{feff}')).map_err(malformed)?;
        let mut policy = Self::default();
        for statement in document.statement.into_vec() {
            policy.add(bucket, statement)?;
        }
        Ok(policy)
    }

    fn add(&mut self, bucket: &str, statement: Statement) -> S3Result {
        if let Some(name) = statement.others.keys().next() {
            return Err(unenforceable(format_args!("the element {name:?}")));
        }
        if statement.effect != "Allow" {
            return Err(unenforceable(format_args!(
                "the effect {:?}",
                statement.effect
            )));
        }
        let (Some(principal), Some(actions), Some(resources)) =
            (statement.principal, statement.action, statement.resource)
        else {
            return Err(malformed(
                "a statement needs a Principal, an Action and a Resource",
            ));
        };
        if ![json!("*"), json!({"AWS": "*"}), json!({"AWS": ["*"]})].contains(&principal) {
            return Err(unenforceable(format_args!("the principal {principal}")));
        }
        let mut patterns = Vec::new();
        for resource in resources.into_vec() {
            match resource
                .strip_prefix(RESOURCE_PREFIX)
                .and_then(|rest| rest.strip_prefix(bucket))
            {
                _ if resource.contains("${") => return Err(unenforceable("variables")),
                Some("") => patterns.push(String::new()),
                Some(rest) if rest.len() > 1 && rest.starts_with('/') => {
                    patterns.push(rest[1..].to_owned())
                }
                _ => {
                    return Err(malformed(format_args!(
                        "the resource {resource:?} is not in this bucket"
                    )));
                }
            }
        }
        let before = self.0.len();
        for name in actions.into_vec() {
            let action = match name.to_ascii_lowercase().as_str() {
                // The only version of an object is the present one.
                "s3:getobject" | "s3:getobjectversion" => PublicAction::GetObject,
                "s3:listbucket" => PublicAction::ListBucket,
                "s3:getbucketlocation" => PublicAction::GetBucketLocation,
                _ => return Err(unenforceable(format_args!("the action {name:?}"))),
            };
            let is_new = self.0[before..].iter().all(|(known, _)| *known != action);
            let applies = |pattern: &&String| {
                is_new && pattern.is_empty() != (action == PublicAction::GetObject)
            };
            self.0.extend(
                patterns
                    .iter()
                    .filter(applies)
                    .map(|pattern| (action, pattern.clone())),
            );
        }
        match self.0.len() > before {
            true => Ok(()),
            false => Err(malformed(
                "no action of a statement applies to its resources",
            )),
        }
    }

    /// The key is empty for an action on the bucket.
    pub(crate) fn allows(&self, wanted: PublicAction, key: &str) -> bool {
        self.0
            .iter()
            .any(|(action, pattern)| *action == wanted && fits(pattern, key))
    }

    pub(crate) fn is_public(&self) -> bool {
        !self.0.is_empty()
    }
}
