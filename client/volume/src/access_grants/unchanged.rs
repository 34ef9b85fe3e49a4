//! Keeps the grants in force that the restore of a snapshot has not touched.
//!
//! A grant goes on if it was in force just before the restore, and if no file that it covers has come back or changed.
//! Otherwise a public bucket would show a file that was deleted or moved away, or a lifecycle rule would remove the
//! files that the owner has just restored. If this is interrupted, the rest stays suspended.

use super::buckets::{BucketGrants, read, set_era};
use super::confirm::GrantError;
use super::{Era, GENERATION_XATTR, Grant, OBJECTS_ERA_XATTR};
use crate::access_keys::stored::StoredAccessKey;
use qsfs_fs::filesystem::{FileSystem, FsError};
use qsfs_fs::namespace::{Attributes, Ino, Namespace, NamespaceEntry};
use qsfs_shared::internal::AccessRules;
use std::ffi::OsStr;
use std::ops::ControlFlow;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use tokio::task::block_in_place;

/// The volume is not served during the comparison, so a bucket with more entries waits for its owner instead.
const COMPARED_ENTRIES_MAX: u64 = 1_000_000;

/// The state from just before a restore.
pub(crate) struct StateBefore {
    /// The number of the snapshot that has this state.
    pub(crate) snapshot: u64,
    pub(crate) era: Era,
}

/// What the comparison of a bucket has found.
#[derive(Default)]
struct Comparison {
    has_other_files: bool,
    has_public_objects: bool,
    has_other_public_objects: bool,
}

fn is_same_version(now: &Attributes, before: &Attributes) -> bool {
    // The times of a directory change with its entries, which are compared one by one.
    now.ino == before.ino.today()
        && (now.kind() == libc::S_IFDIR
            || (now.size, now.mtime, now.ctime) == (before.size, before.mtime, before.ctime))
}

impl StateBefore {
    /// Gives the untouched grants the present era. Returns whether any other grant may be suspended.
    pub(crate) async fn keep_unchanged(
        &self,
        filesystem: &FileSystem,
        rules: &dyn AccessRules,
    ) -> Result<bool, GrantError> {
        let era = Era::read(rules).await?;
        let buckets = BucketGrants::all(filesystem.namespace(), rules, |_| true).await?;
        block_in_place(|| {
            // The top directories of a volume without access keys are rarely buckets, and may have millions of files.
            let has_keys = !StoredAccessKey::all(filesystem)?.is_empty();
            let mut is_suspended = false;
            for bucket in &buckets {
                if has_keys || !bucket.settings.is_empty() {
                    is_suspended |= self.keep_in(filesystem, bucket, &era)?;
                }
            }
            filesystem.sync()?;
            Ok(is_suspended)
        })
    }

    fn keep_in(
        &self,
        filesystem: &FileSystem,
        bucket: &BucketGrants,
        era: &Era,
    ) -> Result<bool, FsError> {
        let namespace = filesystem.namespace();
        let found = self.compare(namespace, bucket)?;
        let mut kept = Vec::new();
        for grant in bucket.settings.iter().filter(|_| !found.has_other_files) {
            let stored = self.stored_era(namespace, bucket.ino, grant.era_xattr())?;
            if self.era.admits(stored.as_deref())
                && self.has_same(namespace, bucket.ino, grant.xattr())?
            {
                kept.push(grant.era_xattr());
            }
        }
        let mut is_suspended = kept.len() < bucket.settings.len() || found.has_other_public_objects;
        if found.has_public_objects && !found.has_other_public_objects {
            kept.push(OBJECTS_ERA_XATTR);
        }
        for xattr in kept {
            // An immutable bucket must not keep the other buckets suspended.
            is_suspended |= set_era(filesystem, (bucket.ino, xattr), era).is_err();
        }
        Ok(is_suspended)
    }

    fn compare(&self, namespace: &Namespace, bucket: &BucketGrants) -> Result<Comparison, FsError> {
        let mut found = Comparison {
            has_other_files: !self.had(namespace, Path::new(&bucket.name), bucket.ino)?,
            ..Comparison::default()
        };
        let mut entries = 0;
        let walked = bucket.walk(namespace, |path, directory, entry| {
            if !bucket.settings.is_empty() && !found.has_other_files {
                found.has_other_files = !self.had_entry(namespace, directory, entry)?;
            }
            if !found.has_other_public_objects && bucket.is_marked(namespace, path, entry.ino)? {
                found.has_public_objects = true;
                found.has_other_public_objects =
                    !self.was_public(namespace, bucket, path, entry.ino)?;
            }
            entries += 1;
            Ok(match entries > COMPARED_ENTRIES_MAX {
                true => ControlFlow::Break(()),
                false => ControlFlow::Continue(()),
            })
        })?;
        found.has_other_files |= walked.is_break();
        found.has_other_public_objects |= walked.is_break();
        Ok(found)
    }

    /// Whether this version of a file was at this path of the volume.
    fn had(&self, namespace: &Namespace, path: &Path, file: Ino) -> Result<bool, FsError> {
        let mut before = namespace.attributes(Ino::ROOT.in_snapshot(self.snapshot))?;
        for name in path {
            let Some(parent) = before else { break };
            before = namespace.lookup(parent.ino, name.as_bytes())?;
        }
        let both = namespace.attributes(file)?.zip(before);
        Ok(both.is_some_and(|(now, before)| is_same_version(&now, &before)))
    }

    /// Whether the directory had this entry, with this version of its file.
    fn had_entry(
        &self,
        namespace: &Namespace,
        directory: Ino,
        entry: &NamespaceEntry,
    ) -> Result<bool, FsError> {
        let directory = directory.in_snapshot(self.snapshot);
        let before = namespace.entries_by_name(directory, &entry.name, 1)?.pop();
        // The cookie tells whether a directory was moved away and back, which begins the days of its files again.
        let Some(before) =
            before.filter(|one| one.name == entry.name && one.cookie == entry.cookie)
        else {
            return Ok(false);
        };
        let both = namespace
            .attributes(entry.ino)?
            .zip(namespace.attributes(before.ino)?);
        Ok(both.is_some_and(|(now, before)| is_same_version(&now, &before)))
    }

    /// Whether anybody could read this version of an object, because of its own ACL.
    fn was_public(
        &self,
        namespace: &Namespace,
        bucket: &BucketGrants,
        path: &[u8],
        file: Ino,
    ) -> Result<bool, FsError> {
        let path = Path::new(&bucket.name).join(OsStr::from_bytes(path));
        if !self.had(namespace, Path::new(&bucket.name), bucket.ino)?
            || !self.had(namespace, &path, file)?
        {
            return Ok(false);
        }
        let own = self.stored_era(namespace, file, Grant::ObjectAcl.era_xattr())?;
        let of_bucket = self.stored_era(namespace, bucket.ino, OBJECTS_ERA_XATTR)?;
        Ok(self.era.admits_object(own.as_deref(), of_bucket.as_deref())
            && self.has_same(namespace, file, Grant::ObjectAcl.xattr())?
            && self.has_same(namespace, bucket.ino, GENERATION_XATTR)?
            && self.has_same(namespace, bucket.ino, super::HIDDEN_XATTR)?)
    }

    fn stored_era(
        &self,
        namespace: &Namespace,
        ino: Ino,
        xattr: &str,
    ) -> Result<Option<String>, FsError> {
        read(namespace, ino.in_snapshot(self.snapshot), xattr)
    }

    fn has_same(&self, namespace: &Namespace, ino: Ino, xattr: &str) -> Result<bool, FsError> {
        let before = namespace.xattr(ino.in_snapshot(self.snapshot), xattr.as_bytes())?;
        Ok(namespace.xattr(ino, xattr.as_bytes())? == before)
    }
}
