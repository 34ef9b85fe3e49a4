//! The rules by which a bucket expires objects and aborts uploads. There is no I/O here.

use crate::error::not_offered;
use crate::metadata::{TextMap, timestamp};
use crate::protocol::headers::{format_date, seconds};
use crate::protocol::url::url_encode;
use qsfs_fs::namespace::{Attributes, Time};
use qsfs_zstor::random::os_random;
use s3s::dto::{self, LifecycleRule};
use s3s::{S3Result, s3_error};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

pub(crate) const DAY_SECONDS: i64 = 24 * 3600;
const ID_CHARS_MAX: usize = 255;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Lifecycle(pub(crate) Vec<LifecycleRule>);

/// What decides when an object expires, besides its tags.
#[derive(Clone, Copy)]
pub(crate) struct AgingObject<'a> {
    pub(crate) key: &'a str,
    pub(crate) size: u64,
    pub(crate) changed: Time,
}

impl<'a> AgingObject<'a> {
    /// A file that a mount has copied or moved here keeps its old mtime, and must not expire at once.
    pub(crate) fn new(key: &'a str, file: &Attributes) -> Self {
        Self {
            key,
            size: file.size,
            changed: file.mtime.max(file.ctime),
        }
    }
}

/// The filter of a rule, in whichever of its three forms it was written.
fn filter_of(rule: &LifecycleRule) -> dto::LifecycleRuleAndOperator {
    let filter = rule.filter.clone().unwrap_or_default();
    filter.and.unwrap_or(dto::LifecycleRuleAndOperator {
        prefix: filter
            .prefix
            .filter(|prefix| !prefix.is_empty())
            .or(rule.prefix.clone()),
        tags: filter.tag.map(|tag| vec![tag]),
        object_size_greater_than: filter.object_size_greater_than,
        object_size_less_than: filter.object_size_less_than,
    })
}

fn prefix_of(rule: &LifecycleRule) -> String {
    filter_of(rule).prefix.unwrap_or_default()
}

/// As at AWS, the time is rounded up to midnight UTC.
fn days_after(time: i64, days: i32) -> i64 {
    (time.div_euclid(DAY_SECONDS) + 1 + i64::from(days)).saturating_mul(DAY_SECONDS)
}

fn check_rule(rule: &LifecycleRule) -> S3Result {
    let invalid = |why| {
        Err(s3_error!(
            InvalidArgument,
            "A lifecycle rule is not valid: {}.",
            why
        ))
    };
    let malformed = |why| {
        Err(s3_error!(
            MalformedXML,
            "A lifecycle rule is not valid: {}.",
            why
        ))
    };
    let filter = rule.filter.clone().unwrap_or_default();
    let is_and_empty = filter.and == Some(dto::LifecycleRuleAndOperator::default());
    let conditions = [
        rule.prefix
            .as_ref()
            .is_some_and(|prefix| !prefix.is_empty()),
        filter.and.is_some(),
        filter.prefix.is_some_and(|prefix| !prefix.is_empty()),
        filter.tag.is_some(),
        filter
            .object_size_greater_than
            .or(filter.object_size_less_than)
            .is_some(),
    ];
    let dto::LifecycleExpiration { date, days, .. } = rule.expiration.clone().unwrap_or_default();
    let abort = rule.abort_incomplete_multipart_upload.as_ref();
    let abort_days = abort.map(|abort| abort.days_after_initiation.unwrap_or_default());
    let filter = filter_of(rule);
    let sizes = [
        filter.object_size_greater_than,
        filter.object_size_less_than,
    ];
    let needs_object = filter.tags.is_some() || sizes != [None; 2];
    if rule.transitions.is_some() || rule.noncurrent_version_transitions.is_some() {
        Err(not_offered("transitions to other storage classes"))
    } else if ![
        dto::ExpirationStatus::ENABLED,
        dto::ExpirationStatus::DISABLED,
    ]
    .contains(&rule.status.as_str())
    {
        malformed("its status must be Enabled or Disabled")
    } else if rule.filter.is_none() && rule.prefix.is_none() {
        malformed("it needs a Filter, which is empty for the whole bucket")
    } else if is_and_empty {
        malformed("And needs a condition")
    } else if filter.tags.iter().flatten().any(|tag| tag.key.is_none()) {
        malformed("a tag needs a Key")
    } else if sizes.into_iter().flatten().any(|size| size < 0) {
        invalid("a size must not be negative")
    } else if conditions.into_iter().filter(|is_set| *is_set).count() > 1 {
        malformed("several conditions must be joined by And")
    } else if date.is_some() && days.is_some() {
        malformed("it expires objects by Date or by Days")
    } else if days.into_iter().chain(abort_days).any(|days| days < 1) {
        invalid("a number of days must be positive")
    } else if date.is_some_and(|date| seconds(date) % DAY_SECONDS != 0) {
        invalid("a date must be at midnight UTC")
    } else if abort.is_some() && needs_object {
        invalid("uploads can be chosen only by a prefix")
    } else if rule.expiration.is_none()
        && abort.is_none()
        && rule.noncurrent_version_expiration.is_none()
    {
        invalid("it has no action")
    } else {
        Ok(())
    }
}

impl Lifecycle {
    /// Checks the rules of a request, and gives each an id. Actions on former versions are accepted, because there are
    /// no such versions.
    pub(crate) fn new(mut rules: Vec<LifecycleRule>) -> S3Result<Self> {
        let mut ids = BTreeSet::new();
        for rule in &mut rules {
            check_rule(rule)?;
            let id = rule
                .id
                .get_or_insert_with(|| format!("{:016x}", os_random::<u64>()));
            if id.chars().count() > ID_CHARS_MAX || !ids.insert(id.clone()) {
                return Err(s3_error!(
                    InvalidArgument,
                    "Rules need different ids of at most {} characters.",
                    ID_CHARS_MAX
                ));
            }
        }
        Ok(Self(rules))
    }

    fn enabled(&self) -> impl Iterator<Item = &LifecycleRule> {
        self.0
            .iter()
            .filter(|rule| rule.status.as_str() == dto::ExpirationStatus::ENABLED)
    }

    /// Returns the prefixes below which objects can expire. None begins with another.
    pub(crate) fn prefixes(&self) -> Vec<String> {
        let expires = |rule: &&LifecycleRule| {
            rule.expiration
                .as_ref()
                .is_some_and(|end| end.date.is_some() || end.days.is_some())
        };
        let mut prefixes = Vec::from_iter(self.enabled().filter(expires).map(prefix_of));
        prefixes.sort_unstable();
        prefixes.dedup_by(|longer, kept| longer.starts_with(kept.as_str()));
        prefixes
    }

    /// Returns when an object expires, and the id of that rule. With `None` for the tags, no rule fails for its tags.
    pub(crate) fn expiry(
        &self,
        object: AgingObject<'_>,
        tags: Option<&TextMap>,
    ) -> Option<(i64, &str)> {
        let (key, size, changed) = (
            object.key,
            object.size.cast_signed(),
            object.changed.seconds,
        );
        let has_tag = |tag: &dto::Tag| {
            let value = tag.value.clone().unwrap_or_default();
            tags.is_none_or(|tags| tag.key.as_ref().and_then(|key| tags.get(key)) == Some(&value))
        };
        let expiries = self.enabled().filter_map(|rule| {
            let filter = filter_of(rule);
            let applies = key.starts_with(&filter.prefix.unwrap_or_default())
                && !key.ends_with('/')
                && filter.tags.iter().flatten().all(has_tag)
                && filter
                    .object_size_greater_than
                    .is_none_or(|least| size > least)
                && filter.object_size_less_than.is_none_or(|most| size < most);
            let end = rule.expiration.as_ref().filter(|_| applies)?;
            let time = end
                .days
                .map(|days| days_after(changed, days))
                .or(end.date.clone().map(seconds))?;
            Some((time, rule.id.as_deref().unwrap_or_default()))
        });
        expiries.min()
    }

    /// Returns the value of `x-amz-expiration`.
    pub(crate) fn expiration_header(
        &self,
        object: AgingObject<'_>,
        tags: &TextMap,
    ) -> Option<String> {
        let (seconds, id) = self.expiry(object, Some(tags))?;
        let date = format_date(&timestamp(Time { seconds, nanos: 0 }));
        Some(format!(
            "expiry-date=\"{date}\", rule-id=\"{}\"",
            url_encode(id)
        ))
    }

    /// Returns when an upload is aborted that has begun at this time.
    pub(crate) fn abort_time(&self, key: &str, begun: i64) -> Option<i64> {
        let rules = self
            .enabled()
            .filter(|rule| key.starts_with(&prefix_of(rule)));
        let days = rules.filter_map(|rule| {
            rule.abort_incomplete_multipart_upload
                .as_ref()?
                .days_after_initiation
        });
        days.min().map(|days| days_after(begun, days))
    }
}

#[cfg(test)]
mod tests {
    /// The type belongs to s3s, so a new version of that crate could change what is stored.
    #[test]
    fn stored_rules_keep_their_format() {
        let stored = concat!(
            r#"[{"abort_incomplete_multipart_upload":{"days_after_initiation":2},"expiration":{"#,
            r#""date":"2030-01-01T00:00:00.000Z","days":1,"expired_object_delete_marker":null},"filter":{"and":{"#,
            r#""object_size_greater_than":1,"object_size_less_than":9,"prefix":"a","tags":[{"key":"k","value":"v"}]},"#,
            r#""object_size_greater_than":1,"object_size_less_than":9,"prefix":"a","tag":{"key":"k","value":"v"}},"#,
            r#""id":"a","noncurrent_version_expiration":null,"noncurrent_version_transitions":null,"prefix":"a","#,
            r#""status":"Enabled","transitions":null}]"#
        );
        let rules: super::Lifecycle = serde_json::from_str(stored).expect("the format is known");
        assert_eq!(serde_json::to_string(&rules).ok().as_deref(), Some(stored));
    }
}
