//! Finds, stores and removes objects through the calls of a volume. A gateway has those of a shared mount.

pub(crate) mod contents;
mod expiry;
mod moves;
mod quota;
mod receive;
#[cfg(test)]
mod tests;
pub(crate) mod uploads;

use crate::access_rules::{RememberedRules, RuleSource};
use crate::conditions::Conditions;
use crate::error::from_volume;
use crate::grants::Suspensions;
use crate::key::ObjectPath;
use crate::listing::{self, ListQuery};
use crate::metadata::{ObjectMetadata, StoredObject, TAGS_XATTR, TextMap, read_xattr, xattr};
use crate::public_objects::PublicMark;
use contents::NewContents;
use parking_lot::Mutex;
use qsfs_fs::filesystem::{
    Caller, ExpectedFile, PathContents, PathTarget, PutPath, RemovePath, XATTR_VALUE_BYTES_MAX,
};
use qsfs_fs::internal::{OBJECT_XATTR, UMASK_XATTR};
use qsfs_fs::namespace::{Attributes, Ino, XattrMode};
use qsfs_shared::internal::{Subject, VolumeCalls};
use qsfs_shared::{Change, SharedError, SharedMount};
use qsfs_volume::internal::Grant;
use s3s::{S3Error, S3Result, s3_error};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::block_in_place;

/// Keys with their objects, or with `None` for common prefixes.
type ListedPage = Vec<(String, Option<StoredObject>)>;

pub(crate) const UMASK: u32 = 0o022;
/// The number of changes that one request has on their way. Other requests get the rest of the mount's slots.
pub(crate) const CHANGES_AT_ONCE: usize = 32;
/// How often a conditional change is tried while others change its object.
const ATTEMPTS_MAX: usize = 4;
/// The limit on the memory that makes requests quicker: for whole small objects, and for large reads and writes.
const ROOM_BYTES: usize = 32 << 20;
/// The number of names of the root directory that are in memory at once.
const ROOT_NAMES_AT_ONCE: usize = 1000;

#[derive(Clone)]
pub(crate) struct ObjectStore<V = Arc<SharedMount>> {
    pub(crate) mount: V,
    pub(crate) rule_source: Arc<RuleSource>,
    pub(crate) rules: Arc<RememberedRules>,
    pub(crate) suspensions: Arc<Suspensions>,
    /// One permit for each free byte of [`ROOM_BYTES`].
    room: Arc<Semaphore>,
    /// For each bucket that has a quota and uploads.
    counted_uploads: Arc<Mutex<HashMap<Ino, quota::CountedUploads>>>,
}

/// The place of an object or of a part, which may not exist.
pub(crate) struct ObjectPlace {
    /// The directory of the bucket or of the upload. New files belong to its owner.
    pub(crate) root: Attributes,
    pub(crate) path: ObjectPath,
}

impl ObjectPlace {
    fn target(&self, expected: ExpectedFile) -> PathTarget {
        PathTarget {
            root: self.root.ino,
            names: self.path.names.clone(),
            expected,
        }
    }
}

pub(crate) fn no_such_key() -> S3Error {
    s3_error!(NoSuchKey, "The bucket has no object with this key.")
}

pub(crate) fn no_such_bucket() -> S3Error {
    s3_error!(
        NoSuchBucket,
        "The volume has no top directory with the name of this bucket."
    )
}

pub(crate) fn keeps_changing() -> S3Error {
    s3_error!(
        ConditionalRequestConflict,
        "Other requests keep changing the object. Repeat the request."
    )
}

impl<V: VolumeCalls> ObjectStore<V> {
    pub(crate) fn new(mount: V, rule_source: Arc<RuleSource>) -> Self {
        Self {
            mount,
            room: Arc::new(Semaphore::new(ROOM_BYTES)),
            counted_uploads: Arc::default(),
            rule_source,
            rules: Arc::default(),
            suspensions: Arc::default(),
        }
    }

    pub(crate) fn owner_of(&self, file: &Attributes) -> Caller {
        Caller {
            uid: file.uid,
            gid: file.gid,
            now: self.mount.now(),
        }
    }

    /// Returns room for a large read or write, if half of all room is left to small objects, which gain more from it.
    fn spare_room(&self, bytes: u32) -> Option<OwnedSemaphorePermit> {
        let is_plenty = self.room.available_permits() > ROOM_BYTES / 2;
        is_plenty.then(|| Arc::clone(&self.room).try_acquire_many_owned(bytes).ok())?
    }

    /// Makes a change, and waits until it is durable.
    pub(crate) async fn change(&self, change: Change, caller: Caller) -> Result<(), SharedError> {
        self.mount.change(change, caller, None).await?;
        if self.mount.answers_early() {
            self.mount
                .look_at(None, |filesystem| block_in_place(|| filesystem.sync()))
                .await?;
        }
        Ok(())
    }

    /// Finds a real directory, which is neither a symlink nor the way to the snapshots.
    pub(crate) async fn directory(&self, parent: Ino, name: &[u8]) -> S3Result<Option<Attributes>> {
        match self.mount.lookup_on_path(parent, name).await {
            Ok(found) => Ok(found
                .filter(|found| found.kind() == libc::S_IFDIR && found.ino == found.ino.today())),
            // The parent was removed just now.
            Err(error) if error.errno() == libc::ESTALE => Ok(None),
            Err(error) => Err(from_volume(error)),
        }
    }

    pub(crate) async fn bucket(&self, name: &str) -> S3Result<Attributes> {
        self.directory(Ino::ROOT, name.as_bytes())
            .await?
            .ok_or_else(no_such_bucket)
    }

    /// Returns all buckets in the order of their names.
    pub(crate) async fn buckets(&self) -> S3Result<Vec<(String, Attributes)>> {
        let listing = self
            .mount
            .look_at(Some(Subject::Listing(Ino::ROOT)), |filesystem| {
                let namespace = filesystem.namespace();
                let (mut buckets, mut first) = (Vec::new(), Vec::new());
                block_in_place(|| {
                    loop {
                        let entries =
                            namespace.entries_by_name(Ino::ROOT, &first, ROOT_NAMES_AT_ONCE)?;
                        let Some(last) = entries.last() else {
                            return Ok(buckets);
                        };
                        first = [&last.name[..], &[0]].concat();
                        for entry in entries
                            .into_iter()
                            .filter(|entry| entry.kind == libc::S_IFDIR)
                        {
                            let name = String::from_utf8(entry.name)
                                .ok()
                                .filter(|name| crate::is_bucket_name(name));
                            buckets.extend(name.zip(namespace.attributes(entry.ino)?));
                        }
                    }
                })
            });
        listing.await.map_err(from_volume)
    }

    /// Returns the place for a new object, and refuses a key that cannot be stored.
    pub(crate) async fn place(&self, bucket: &str, key: &str) -> S3Result<ObjectPlace> {
        let root = self.bucket(bucket).await?;
        let path = ObjectPath::parse(key)?;
        for name in path.names.iter().filter(|name| name.starts_with(b".")) {
            // A file with this name would hide the snapshots from mounts.
            if self
                .mount
                .look_at(None, |filesystem| filesystem.snapshot_directory())
                .await
                .map_err(from_volume)?
                == *name
            {
                let name = String::from_utf8_lossy(name);
                return Err(s3_error!(
                    InvalidArgument,
                    "No part of a key can be `{}`, where mounts show snapshots.",
                    name
                ));
            }
        }
        Ok(ObjectPlace { root, path })
    }

    /// Returns the last directory that exists on the way to a place, and whether it is the parent of the place.
    async fn nearest_directory(&self, place: &ObjectPlace) -> S3Result<(Ino, bool)> {
        let mut nearest = place.root.ino;
        for name in &place.path.names[..place.path.names.len() - 1] {
            match self.directory(nearest, name).await? {
                Some(directory) => nearest = directory.ino,
                None => return Ok((nearest, false)),
            }
        }
        Ok((nearest, true))
    }

    /// Returns the inode at a place, and the object that this inode is.
    async fn look_at(
        &self,
        place: &ObjectPlace,
    ) -> S3Result<(Option<Attributes>, Option<StoredObject>)> {
        let ((parent, true), Some(name)) = (
            self.nearest_directory(place).await?,
            place.path.names.last(),
        ) else {
            return Ok((None, None));
        };
        let found = match self.mount.lookup(parent, name).await {
            Err(error) if error.errno() == libc::ESTALE => None,
            found => found
                .map_err(from_volume)?
                .filter(|file| file.ino == file.ino.today()),
        };
        let Some(file) =
            found.filter(|file| (file.kind() == libc::S_IFDIR) == place.path.is_directory)
        else {
            return Ok((found, None));
        };
        let object = self
            .mount
            .look_at(None, |filesystem| StoredObject::read(filesystem, file))
            .await;
        Ok((found, object.map_err(from_volume)?))
    }

    pub(crate) async fn find(&self, place: &ObjectPlace) -> S3Result<Option<StoredObject>> {
        Ok(self.look_at(place).await?.1)
    }

    pub(crate) async fn object(
        &self,
        bucket: &str,
        key: &str,
    ) -> S3Result<(ObjectPlace, StoredObject)> {
        let root = self.bucket(bucket).await?;
        let path = ObjectPath::parse(key).map_err(|_| no_such_key())?;
        let place = ObjectPlace { root, path };
        let object = self.find(&place).await?.ok_or_else(no_such_key)?;
        Ok((place, object))
    }

    /// Fails if write-behind has sent only a part of an object, so that its size and its tag would mislead.
    pub(crate) fn check_whole(&self, object: &StoredObject) -> S3Result {
        match object.file.kind() {
            libc::S_IFREG => (self.mount.check_listing_whole(object.file.ino)).map_err(from_volume),
            _ => Ok(()),
        }
    }

    /// See [`listing::list`]. Fails if the page may lack the work of an owner that is gone.
    pub(crate) async fn list(
        &self,
        root: Ino,
        query: ListQuery<'_>,
        count: usize,
    ) -> S3Result<ListedPage> {
        let (page, doubtful) = self.list_arrived(root, query, count).await?;
        for ino in doubtful {
            self.mount.check_listing_whole(ino).map_err(from_volume)?;
        }
        Ok(page)
    }

    /// Returns a page with all that living owners had queued for it. With it come the roots of the trees that it
    /// touches, and its directories that are marked as incomplete.
    async fn list_arrived(
        &self,
        root: Ino,
        query: ListQuery<'_>,
        count: usize,
    ) -> S3Result<(ListedPage, BTreeSet<Ino>)> {
        let (mut known_trees, mut first_owners) = (BTreeSet::new(), None);
        loop {
            let (mut trees, mut incomplete) = (BTreeSet::new(), BTreeSet::new());
            let listed = self.mount.look_at(Some(Subject::Everything), |filesystem| {
                // A tree that begins during a wait has only work that is newer than the request.
                let owners = first_owners.get_or_insert_with(|| filesystem.namespace().owners());
                let lacks_names = |ino| {
                    let is_directory = || {
                        filesystem
                            .getattr(ino)
                            .is_ok_and(|file| file.kind() == libc::S_IFDIR)
                    };
                    filesystem.is_incomplete(ino).unwrap_or(true) && is_directory()
                };
                let visit = |ino| {
                    trees.extend(owners.of(ino).map(|tree| tree.root));
                    incomplete.extend(lacks_names(ino).then_some(ino));
                };
                block_in_place(|| listing::list(filesystem, root, query, count, visit))
            });
            let listed = listed.await.map_err(from_volume)?;
            if trees.is_subset(&known_trees) {
                return Ok((listed, &trees | &incomplete));
            }
            for tree in trees.into_iter().filter(|tree| known_trees.insert(*tree)) {
                self.mount
                    .catch_up_with_tree(tree)
                    .await
                    .map_err(from_volume)?;
            }
        }
    }

    /// Checks the conditions of a change. The leader then makes the change only if it finds the returned state.
    pub(crate) async fn check(
        &self,
        place: &ObjectPlace,
        conditions: &Conditions,
    ) -> S3Result<ExpectedFile> {
        if *conditions == Conditions::default() {
            return Ok(ExpectedFile::Any);
        }
        let (file, object) = self.look_at(place).await?;
        match object {
            Some(object) => conditions.check(&object.metadata)?,
            None if conditions.if_match.is_some() => return Err(no_such_key()),
            None => {}
        }
        Ok(file.map_or(ExpectedFile::Absent, |file| {
            ExpectedFile::Version((&file).into())
        }))
    }

    /// Gives complete contents their name and their metadata, whose time is set here. With a `mark`, the object is
    /// public.
    pub(crate) async fn put(
        &self,
        place: &ObjectPlace,
        contents: &NewContents<V>,
        metadata: &mut ObjectMetadata,
        (tags, mark): (&TextMap, Option<PublicMark>),
        conditions: &Conditions,
    ) -> S3Result {
        let contents = match place.path.is_directory {
            false => contents.finish().await?,
            true if metadata.size == 0 => PathContents::Directory,
            true => {
                return Err(s3_error!(
                    InvalidArgument,
                    "A key that ends with `/` is a directory, and has no bytes."
                ));
            }
        };
        (metadata.mtime, metadata.marked) = (self.mount.now(), true);
        let mut xattrs = vec![xattr(OBJECT_XATTR, metadata)];
        // A directory is not replaced, so its former settings must be overwritten.
        let is_kept = place.path.is_directory;
        xattrs.extend((!tags.is_empty() || is_kept).then(|| xattr(TAGS_XATTR, tags)));
        let value = mark.as_ref().map(|mark| &mark.value);
        xattrs.extend((mark.is_some() || is_kept).then(|| xattr(Grant::ObjectAcl.xattr(), &value)));
        xattrs.extend(mark.map(|mark| xattr(Grant::ObjectAcl.era_xattr(), &mark.era.name())));
        for _ in 0..ATTEMPTS_MAX {
            let put = PutPath {
                target: place.target(self.check(place, conditions).await?),
                contents: contents.clone(),
                umask: UMASK,
                mtime: metadata.mtime,
                xattrs: xattrs.clone(),
            };
            match self
                .change(Change::PutPath(Box::new(put)), self.owner_of(&place.root))
                .await
            {
                Err(error) if error.errno() == libc::ESTALE => {}
                outcome => return outcome.map_err(from_volume),
            }
        }
        Err(keeps_changing())
    }

    /// Removes an object. As in S3, that succeeds if there is none.
    pub(crate) async fn remove(
        &self,
        bucket: Attributes,
        key: &str,
        conditions: &Conditions,
    ) -> S3Result {
        let Ok(path) = ObjectPath::parse(key) else {
            return Ok(());
        };
        let place = ObjectPlace { root: bucket, path };
        // A missing key takes no round trip, so a batch that has timed out on a slow link gets further when repeated.
        match self.find(&place).await? {
            None => return Ok(()),
            Some(object) if object.is_as_put && !object.metadata.marked => {
                self.mark_directories(&place).await?
            }
            Some(_) => {}
        }
        for _ in 0..ATTEMPTS_MAX {
            let expected = match self.check(&place, conditions).await {
                Err(error) if *error.code() == s3s::S3ErrorCode::NoSuchKey => return Ok(()),
                checked => checked?,
            };
            let remove = RemovePath {
                target: place.target(expected),
                is_directory: place.path.is_directory,
                marker: OBJECT_XATTR.into(),
            };
            match self
                .change(Change::RemovePath(remove), self.owner_of(&bucket))
                .await
            {
                Err(error) if error.errno() == libc::ESTALE => {}
                Err(error)
                    if matches!(error.errno(), libc::ENOENT | libc::ENOTDIR | libc::ENODATA) =>
                {
                    return Ok(());
                }
                outcome => return outcome.map_err(from_volume),
            }
        }
        Err(keeps_changing())
    }

    /// Lets the directories of an object of version 0.7.0 go with their last object, as they did then.
    async fn mark_directories(&self, place: &ObjectPlace) -> S3Result {
        let mut parent = place.root.ino;
        for name in &place.path.names[..place.path.names.len() - 1] {
            let Some(directory) = self.directory(parent, name).await? else {
                break;
            };
            if directory.flags == 0
                && self
                    .xattr::<u32>(directory.ino, UMASK_XATTR)
                    .await?
                    .is_none()
            {
                self.set_xattr(&directory, UMASK_XATTR, &UMASK).await?;
            }
            parent = directory.ino;
        }
        Ok(())
    }

    pub(crate) async fn xattr<T: DeserializeOwned>(
        &self,
        ino: Ino,
        name: &str,
    ) -> S3Result<Option<T>> {
        self.mount
            .look_at(Some(Subject::File(ino)), |filesystem| {
                read_xattr(filesystem, ino, name)
            })
            .await
            .map_err(from_volume)
    }

    pub(crate) async fn tags(&self, ino: Ino) -> S3Result<TextMap> {
        Ok(self.xattr(ino, TAGS_XATTR).await?.unwrap_or_default())
    }

    pub(crate) async fn set_xattr(
        &self,
        file: &Attributes,
        name: &str,
        value: &(impl Serialize + Sync),
    ) -> S3Result {
        let (name, value) = xattr(name, value);
        if value.len() > XATTR_VALUE_BYTES_MAX {
            return Err(s3_error!(
                InvalidRequest,
                "A setting can have at most {} bytes.",
                XATTR_VALUE_BYTES_MAX
            ));
        }
        let change = Change::SetXattr {
            ino: file.ino,
            name,
            value,
            mode: XattrMode::Any,
        };
        self.change(change, self.owner_of(file))
            .await
            .map_err(from_volume)
    }

    pub(crate) async fn remove_xattr(&self, file: &Attributes, name: &str) -> S3Result {
        match self
            .change(
                Change::RemoveXattr {
                    ino: file.ino,
                    name: name.into(),
                },
                self.owner_of(file),
            )
            .await
        {
            Err(error) if matches!(error.errno(), libc::ENODATA | libc::ENOENT) => Ok(()),
            outcome => outcome.map_err(from_volume),
        }
    }
}
