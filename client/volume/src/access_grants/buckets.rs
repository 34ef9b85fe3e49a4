//! Finds the grants of all buckets, whether they are in force or not.

use super::confirm::GrantError;
use super::{GENERATION_XATTR, Grant, HIDDEN_XATTR, public_mark, rule_of_policy, subject_of};
use qsfs_fs::filesystem::{Caller, FileSystem, FsError};
use qsfs_fs::namespace::{Attributes, Ino, Namespace, NamespaceEntry, XattrMode};
use qsfs_shared::internal::AccessRules;
use serde::de::{DeserializeOwned, IgnoredAny};
use std::ops::ControlFlow;
use tokio::task::block_in_place;

/// The number of entries of a directory that are read at once. Each bucket among them has three access rules.
const PAGE_ENTRIES: usize = 256;
/// Gateways show no file with a longer path.
const KEY_BYTES_MAX: usize = 1024;

/// A bucket with its grants. Those that an access rule has ended are left out, because nothing brings them back.
pub(super) struct BucketGrants {
    pub(super) name: String,
    pub(super) ino: Ino,
    /// The grants of the bucket as a whole.
    pub(super) settings: Vec<Grant>,
    /// Whether the marks of its objects count.
    pub(super) marks_count: bool,
    generation: Option<u64>,
}

/// Reads an attribute with JSON. Other contents count as absent, as they do for gateways.
pub(super) fn read<T: DeserializeOwned>(
    namespace: &Namespace,
    ino: Ino,
    name: &str,
) -> Result<Option<T>, FsError> {
    let value = namespace.xattr(ino, name.as_bytes())?;
    Ok(value.and_then(|value| serde_json::from_slice(&value).ok()))
}

/// Stores the name of an era in an attribute of a bucket.
pub(super) fn set_era(
    filesystem: &FileSystem,
    (bucket, name): (Ino, &str),
    era: &super::Era,
) -> Result<(), FsError> {
    let value = serde_json::to_vec(era.name()).expect("a text is valid in JSON");
    let caller = Caller::current();
    filesystem.setxattr(bucket, name.as_bytes(), &value, XattrMode::Any, caller)
}

/// Is true for all names of buckets, and for few others.
fn may_be_bucket(name: &str) -> bool {
    let is_plain = |char: char| char.is_ascii_lowercase() || char.is_ascii_digit();
    (3..=63).contains(&name.len())
        && name.starts_with(is_plain)
        && name
            .chars()
            .all(|char| is_plain(char) || ".-".contains(char))
}

impl BucketGrants {
    /// Returns the buckets with the wanted names, in the order of these names.
    pub(super) async fn all(
        namespace: &Namespace,
        rules: &dyn AccessRules,
        is_wanted: impl Fn(&str) -> bool + Send + Sync,
    ) -> Result<Vec<Self>, GrantError> {
        let (mut all, mut first) = (Vec::new(), Vec::new());
        loop {
            let page =
                block_in_place(|| namespace.entries_by_name(Ino::ROOT, &first, PAGE_ENTRIES));
            let page = page.map_err(FsError::from)?;
            let Some(last) = page.last() else {
                return Ok(all);
            };
            first = [&last.name[..], &[0]].concat();
            let mut buckets = Vec::new();
            for entry in page.into_iter().filter(|entry| entry.kind == libc::S_IFDIR) {
                let name = String::from_utf8(entry.name).ok();
                let name = name.filter(|name| may_be_bucket(name) && is_wanted(name));
                buckets.extend(name.zip(namespace.attributes(entry.ino).map_err(FsError::from)?));
            }
            let ruled = [
                Grant::BucketAcl.xattr(),
                Grant::Policy.xattr(),
                HIDDEN_XATTR,
            ];
            let subjects = buckets
                .iter()
                .flat_map(|(_, bucket)| ruled.map(|xattr| subject_of(bucket, xattr)));
            let subjects = Vec::from_iter(subjects);
            let found = rules.get(&subjects).await?;
            for ((name, bucket), rules) in buckets.into_iter().zip(found.as_chunks::<3>().0) {
                let rules = rules.each_ref().map(|rule| rule.0.as_str());
                all.push(Self::of(namespace, name, &bucket, rules)?);
            }
        }
    }

    fn of(
        namespace: &Namespace,
        name: String,
        bucket: &Attributes,
        [acl_rule, policy_rule, hidden_rule]: [&str; 3],
    ) -> Result<Self, FsError> {
        let ino = bucket.ino;
        let is_public = read(namespace, ino, Grant::BucketAcl.xattr())? == Some(true);
        let policy: Option<String> = read(namespace, ino, Grant::Policy.xattr())?;
        let lifecycle: Option<Vec<IgnoredAny>> = read(namespace, ino, Grant::Lifecycle.xattr())?;
        let is_allowed =
            |text: String| policy_rule.is_empty() || policy_rule == rule_of_policy(&text);
        let settings = [
            (is_public && acl_rule.is_empty()).then_some(Grant::BucketAcl),
            policy.is_some_and(is_allowed).then_some(Grant::Policy),
            (lifecycle.is_some_and(|rules| !rules.is_empty())).then_some(Grant::Lifecycle),
        ];
        let hidden_ms: u64 = read(namespace, ino, HIDDEN_XATTR)?.unwrap_or(0);
        Ok(Self {
            name,
            ino,
            settings: settings.into_iter().flatten().collect(),
            marks_count: hidden_rule.parse().unwrap_or(0) <= hidden_ms,
            generation: read(namespace, ino, GENERATION_XATTR)?,
        })
    }

    /// Whether the file at this path of the bucket has the ACL `public-read`.
    pub(super) fn is_marked(
        &self,
        namespace: &Namespace,
        path: &[u8],
        file: Ino,
    ) -> Result<bool, FsError> {
        let mark: Option<String> = read(namespace, file, Grant::ObjectAcl.xattr())?;
        let is_valid = |mark: String| mark == public_mark(self.ino, path, self.generation);
        Ok(self.marks_count && mark.is_some_and(is_valid))
    }

    /// Visits all entries below the bucket, each with its path and its directory. Blocking.
    pub(super) fn walk(
        &self,
        namespace: &Namespace,
        mut visit: impl FnMut(&[u8], Ino, &NamespaceEntry) -> Result<ControlFlow<()>, FsError>,
    ) -> Result<ControlFlow<()>, FsError> {
        // Each is a directory, its path with a final slash, and the first name that is still to be read.
        let mut open = vec![(self.ino, Vec::<u8>::new(), Vec::new())];
        while let Some((directory, prefix, first)) = open.pop() {
            let page = namespace.entries_by_name(directory, &first, PAGE_ENTRIES)?;
            if let Some(last) = page.get(PAGE_ENTRIES - 1) {
                open.push((directory, prefix.clone(), [&last.name[..], &[0]].concat()));
            }
            for entry in &page {
                let path = [&prefix[..], &entry.name[..]].concat();
                if visit(&path, directory, entry)?.is_break() {
                    return Ok(ControlFlow::Break(()));
                }
                if entry.kind == libc::S_IFDIR && path.len() < KEY_BYTES_MAX {
                    open.push((entry.ino, [&path[..], &b"/"[..]].concat(), Vec::new()));
                }
            }
        }
        Ok(ControlFlow::Continue(()))
    }
}
