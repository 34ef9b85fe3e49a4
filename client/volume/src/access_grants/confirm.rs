//! Lists the grants that are suspended, and confirms them.

use super::buckets::{BucketGrants, read, set_era};
use super::{Era, Grant, OBJECTS_ERA_XATTR};
use qsfs_fs::filesystem::{FileSystem, FsError};
use qsfs_fs::namespace::Namespace;
use qsfs_proto::ErrorKind;
use qsfs_proto::api::MetadError;
use qsfs_shared::internal::AccessRules;
use serde::{Deserialize, Serialize};
use std::ops::ControlFlow;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// The number of objects that are named for each bucket, and for a bucket that the request names.
const NAMED_OBJECTS_MAX: usize = 10;
const NAMED_OBJECTS_OF_CHOSEN_MAX: usize = 1000;

const INTERRUPTED: FsError = FsError::Invalid("the request was interrupted");

/// Why grants cannot be listed or confirmed.
#[derive(Debug, thiserror::Error)]
pub enum GrantError {
    /// The request names a bucket that does not exist.
    #[error("the volume has no bucket {0}; leave out --bucket to see all that is suspended")]
    UnknownBucket(String),
    /// A bucket cannot take the confirmation.
    #[error("cannot confirm the settings of bucket {0}: {1}")]
    Bucket(String, #[source] FsError),
    /// The filesystem has failed.
    #[error("cannot use the settings of the buckets: {0}")]
    Filesystem(#[from] FsError),
    /// The access rules or the breaks cannot be read.
    #[error("cannot find out what is suspended: {0}")]
    Metad(#[from] MetadError),
}

impl GrantError {
    /// Returns the kind, from which a command derives its exit code.
    pub const fn kind(&self) -> ErrorKind {
        match self {
            Self::UnknownBucket(_) => ErrorKind::NotFound,
            Self::Bucket(_, error) | Self::Filesystem(error) => error.kind(),
            Self::Metad(error) => error.kind(),
        }
    }
}

/// What is suspended in one bucket.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SuspendedBucket {
    /// The name of the bucket.
    pub bucket: String,
    /// Whether its ACL `public-read` is suspended.
    pub acl: bool,
    /// Whether its policy is suspended.
    pub policy: bool,
    /// Whether its lifecycle rules are suspended.
    pub lifecycle: bool,
    /// The number of objects whose own ACL `public-read` is suspended.
    pub objects: u64,
    /// The keys of some of these objects.
    pub keys: Vec<String>,
}

/// A request to list what is suspended, and maybe to confirm it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Confirmation {
    /// The buckets to look at. All are meant if it is empty.
    pub buckets: Vec<String>,
    /// Whether to put what is suspended in force.
    pub apply: bool,
}

impl Confirmation {
    /// Returns what was suspended before this call.
    pub async fn run(
        &self,
        filesystem: &Arc<FileSystem>,
        rules: &dyn AccessRules,
    ) -> Result<Vec<SuspendedBucket>, GrantError> {
        let era = Era::read(rules).await?;
        let is_wanted =
            |name: &str| self.buckets.is_empty() || self.buckets.iter().any(|one| one == name);
        let buckets = BucketGrants::all(filesystem.namespace(), rules, is_wanted).await?;
        let is_unknown = |name: &&String| buckets.iter().all(|bucket| bucket.name != **name);
        if let Some(name) = self.buckets.iter().find(is_unknown) {
            return Err(GrantError::UnknownBucket(name.clone()));
        }
        // Looking through a large bucket takes minutes, and must end when nobody waits for it.
        let abandoned = CancellationToken::new();
        let _guard = abandoned.clone().drop_guard();
        let (request, filesystem) = (self.clone(), Arc::clone(filesystem));
        let run = move || request.run_in(&filesystem, &buckets, &era, &abandoned);
        let done = tokio::task::spawn_blocking(run).await;
        done.unwrap_or_else(|_| Err(INTERRUPTED.into()))
    }

    fn run_in(
        &self,
        filesystem: &FileSystem,
        buckets: &[BucketGrants],
        era: &Era,
        abandoned: &CancellationToken,
    ) -> Result<Vec<SuspendedBucket>, GrantError> {
        let namespace = filesystem.namespace();
        let mut all = Vec::new();
        for bucket in buckets {
            let mut found = self.suspended_objects(namespace, bucket, era, abandoned)?;
            let mut outdated = Vec::from_iter((found.objects > 0).then_some(OBJECTS_ERA_XATTR));
            for grant in &bucket.settings {
                let stored: Option<String> = read(namespace, bucket.ino, grant.era_xattr())?;
                if !era.admits(stored.as_deref()) {
                    outdated.push(grant.era_xattr());
                }
            }
            if outdated.is_empty() {
                continue;
            }
            found.bucket.clone_from(&bucket.name);
            found.acl = outdated.contains(&Grant::BucketAcl.era_xattr());
            found.policy = outdated.contains(&Grant::Policy.era_xattr());
            found.lifecycle = outdated.contains(&Grant::Lifecycle.era_xattr());
            for xattr in outdated.into_iter().filter(|_| self.apply) {
                set_era(filesystem, (bucket.ino, xattr), era)
                    .map_err(|error| GrantError::Bucket(bucket.name.clone(), error))?;
            }
            all.push(found);
        }
        if self.apply {
            filesystem.sync()?;
        }
        Ok(all)
    }

    fn suspended_objects(
        &self,
        namespace: &Namespace,
        bucket: &BucketGrants,
        era: &Era,
        abandoned: &CancellationToken,
    ) -> Result<SuspendedBucket, FsError> {
        let mut found = SuspendedBucket::default();
        let confirmed: Option<String> = read(namespace, bucket.ino, OBJECTS_ERA_XATTR)?;
        if !bucket.marks_count || confirmed.as_deref() == Some(era.name()) {
            return Ok(found);
        }
        let keys_max = match self.buckets.is_empty() {
            true => NAMED_OBJECTS_MAX,
            false => NAMED_OBJECTS_OF_CHOSEN_MAX,
        };
        let walked = bucket.walk(namespace, |path, _, entry| {
            if abandoned.is_cancelled() {
                return Ok(ControlFlow::Break(()));
            }
            if bucket.is_marked(namespace, path, entry.ino)? {
                let own: Option<String> = read(namespace, entry.ino, Grant::ObjectAcl.era_xattr())?;
                if !era.admits(own.as_deref()) {
                    found.objects += 1;
                    let slash = if entry.kind == libc::S_IFDIR { "/" } else { "" };
                    let key = || format!("{}{slash}", String::from_utf8_lossy(path));
                    found.keys.extend((found.keys.len() < keys_max).then(key));
                }
            }
            Ok(ControlFlow::Continue(()))
        })?;
        found.keys.sort_unstable();
        walked.is_continue().then_some(found).ok_or(INTERRUPTED)
    }
}
