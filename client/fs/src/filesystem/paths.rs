//! Puts a whole file at a path, or removes it, in one operation, as an object store needs it. The directories on the
//! way are created and removed together with the file. Symlinks and snapshots are never followed.

use super::names::{NewInode, check_name};
use super::objects::{UMASK_XATTR, set_number};
use super::{Caller, FileSystem, FsError, NewMode, XATTR_VALUE_BYTES_MAX, acl, sharing};
use crate::namespace::{Action, ActionGroup, Attributes, Ino, PlanContext, Time, XattrMode};
use crate::store_api::DataExtent;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// An operation has cookies for only so many new names.
const NEW_NAMES_MAX: usize = 4;
/// The umask with which a directory that was made otherwise would return.
const USUAL_UMASK: u32 = 0o022;

/// Identifies the contents of a file without reading them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileVersion {
    ino: Ino,
    size: u64,
    /// Only this changes while a large file without a name is freed step by step.
    allocated: u64,
    mtime: Time,
}

impl From<&Attributes> for FileVersion {
    fn from(file: &Attributes) -> Self {
        Self {
            ino: file.ino,
            size: file.size,
            allocated: file.allocated,
            mtime: file.mtime,
        }
    }
}

/// What a change expects at its path. If something else is there, the change fails with [`FsError::Stale`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExpectedFile {
    /// The path may exist or not.
    Any,
    /// The path does not exist.
    Absent,
    /// The path leads to this version of a file.
    Version(FileVersion),
}

/// The place of a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathTarget {
    /// The directory at which the path begins. It is never created or removed.
    pub root: Ino,
    /// The names of the path. There is at least one.
    pub names: Vec<Vec<u8>>,
    /// The condition of the change.
    pub expected: ExpectedFile,
}

/// What [`FileSystem::put_path`] puts at a path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PathContents {
    /// A new file with these bytes.
    Bytes(Bytes),
    /// A file that was created without a name, and is complete.
    Unnamed(FileVersion),
    /// A directory. An existing directory keeps its entries.
    Directory,
}

/// The arguments of [`FileSystem::put_path`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PutPath {
    /// Where the file is put.
    pub target: PathTarget,
    /// What is put there.
    pub contents: PathContents,
    /// The permissions that new files and directories do not get.
    pub umask: u32,
    /// The modification time that the file gets.
    pub mtime: Time,
    /// The names and values of the extended attributes that the file gets. ACLs are not allowed.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

/// The arguments of [`FileSystem::remove_path`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovePath {
    /// What is removed.
    pub target: PathTarget,
    /// Whether the path stands for a directory. Otherwise it stands for a regular file.
    pub is_directory: bool,
    /// A directory with an extended attribute of this name stays when it becomes empty.
    pub marker: Vec<u8>,
}

/// The part of a path that exists.
struct FoundPath {
    /// The root and the directories below it. The directory at an index holds the name at the same index.
    directories: Vec<Ino>,
    /// What the whole path leads to.
    file: Option<Attributes>,
}

impl FoundPath {
    /// Returns the last directory, and the names of the path from there on.
    fn end<'t>(&self, target: &'t PathTarget) -> (Ino, &'t [Vec<u8>]) {
        let index = self.directories.len() - 1;
        (self.directories[index], &target.names[index..])
    }

    /// Returns the actions that remove the directories which are empty once the last one has lost `lost` entries.
    /// `may_go` gets each directory after its parent.
    fn emptied(
        &self,
        plan: &PlanContext<'_, '_>,
        target: &PathTarget,
        mut lost: u64,
        may_go: impl Fn([Ino; 2]) -> Result<bool, FsError>,
    ) -> Result<Vec<Action>, FsError> {
        let mut actions = Vec::new();
        let pairs = self.directories.array_windows().zip(&target.names);
        for (&[parent, directory], name) in pairs.rev() {
            if plan.entry_count(directory)? > lost || !may_go([parent, directory])? {
                break;
            }
            let name = name.clone();
            actions.push(Action::Rmdir { parent, name });
            lost = 1;
        }
        Ok(actions)
    }
}

impl PathTarget {
    /// Follows the path as far as it exists, and checks the condition.
    fn find(&self, plan: &PlanContext<'_, '_>) -> Result<FoundPath, FsError> {
        let last = self
            .names
            .len()
            .checked_sub(1)
            .ok_or(FsError::Invalid("an empty path"))?;
        self.names.iter().try_for_each(|name| check_name(name))?;
        let mut found = FoundPath {
            directories: vec![self.root],
            file: None,
        };
        for (index, name) in self.names.iter().enumerate() {
            match plan.entry(found.directories[index], name)? {
                None => break,
                Some((ino, _)) if index == last => found.file = plan.attributes(ino)?,
                Some((ino, libc::S_IFDIR)) => found.directories.push(ino),
                Some(_) => return Err(FsError::NotDirectory),
            }
        }
        match (self.expected, &found.file) {
            (ExpectedFile::Any, _) | (ExpectedFile::Absent, None) => Ok(found),
            (ExpectedFile::Version(version), Some(file)) if version == file.into() => Ok(found),
            _ => Err(FsError::Stale),
        }
    }
}

fn new_inode(kind: u32, umask: u32) -> NewInode<'static> {
    let mode = if kind == libc::S_IFDIR { 0o777 } else { 0o666 };
    NewInode::of(kind, NewMode { mode, umask })
}

impl PlanContext<'_, '_> {
    /// Returns `None` unless [`FileSystem::put_path`] has made this directory.
    fn umask_of(&self, directory: Ino) -> Result<Option<u32>, FsError> {
        let mark = self.xattr(directory, UMASK_XATTR.as_bytes())?;
        Ok(mark.and_then(|mark| String::from_utf8(mark).ok()?.parse().ok()))
    }

    /// Whether a directory that is removed and made again has the same owner, permissions, flags and quota.
    fn would_return_unchanged(
        &self,
        [parent, directory]: [Ino; 2],
        caller: Caller,
    ) -> Result<bool, FsError> {
        let found = self.attributes(directory)?.ok_or(FsError::NotFound)?;
        let umask = self.umask_of(directory)?.unwrap_or(USUAL_UMASK);
        let new = new_inode(libc::S_IFDIR, umask).actions(self, (parent, b""), caller)?;
        let mut is_same = matches!(new.action, Action::Create { mode, uid, gid, .. }
            if (mode, uid, gid) == (found.mode, found.uid, found.gid));
        for acl in [acl::ACCESS, acl::DEFAULT] {
            let inherited = new.also.iter().find_map(|action| match action {
                Action::SetXattr { name, value, .. } if name == acl => Some(value),
                _ => None,
            });
            is_same &= self.xattr(directory, acl)?.as_ref() == inherited;
        }
        Ok(is_same && found.flags == 0 && !self.has_quota(directory)?)
    }
}

/// Collects the actions of an operation that creates each new inode within the one before it.
struct NewPath<'p, 'a, 'd> {
    plan: &'p PlanContext<'a, 'd>,
    caller: Caller,
    umask: u32,
    /// The last existing directory. New directories pass on its group and its default ACL unchanged.
    ancestor: Ino,
    /// The inode that was created last, or the ancestor.
    last: Ino,
    actions: Vec<Action>,
}

impl NewPath<'_, '_, '_> {
    fn create(&mut self, name: &[u8], kind: u32) -> Result<Ino, FsError> {
        let inode = new_inode(kind, self.umask);
        let ActionGroup { action, also } =
            inode.actions(self.plan, (self.ancestor, name), self.caller)?;
        let new = self.plan.new_ino.max(Ino(self.last.0 + 1));
        for mut action in std::iter::once(action).chain(also) {
            match &mut action {
                Action::Create { parent, ino, .. } => (*parent, *ino) = (self.last, new),
                Action::SetXattr { ino, .. } => *ino = new,
                _ => unreachable!("a new inode only gets ACLs"),
            }
            self.actions.push(action);
        }
        let mark = (kind == libc::S_IFDIR).then(|| set_number(new, UMASK_XATTR, self.umask));
        self.actions.extend(mark);
        self.last = new;
        Ok(new)
    }

    /// Adds the last name of the path, and returns its inode.
    fn add(
        &mut self,
        name: &[u8],
        contents: &PathContents,
        extents: &[DataExtent],
    ) -> Result<Ino, FsError> {
        match contents {
            PathContents::Directory => self.create(name, libc::S_IFDIR),
            PathContents::Bytes(_) => {
                let ino = self.create(name, libc::S_IFREG)?;
                if !extents.is_empty() {
                    self.actions.push(Action::Write {
                        ino,
                        offset: 0,
                        extents: extents.to_vec(),
                        clear_privileges: false,
                    });
                }
                Ok(ino)
            }
            PathContents::Unnamed(version) => {
                let file = self.plan.attributes(version.ino)?;
                if !file.is_some_and(|file| file.nlink == 0 && *version == (&file).into()) {
                    return Err(FsError::NotFound);
                }
                self.actions.push(Action::Link {
                    ino: version.ino,
                    parent: self.last,
                    name: name.to_vec(),
                });
                Ok(version.ino)
            }
        }
    }
}

fn group(mut actions: Vec<Action>) -> ActionGroup {
    ActionGroup::new(actions.remove(0), actions)
}

impl PutPath {
    fn attribute_actions(&self, ino: Ino) -> impl Iterator<Item = Action> {
        let xattrs = self.xattrs.iter().cloned();
        let xattrs = xattrs.map(move |(name, value)| Action::SetXattr {
            ino,
            name,
            value,
            mode: XattrMode::Any,
        });
        xattrs.chain([Action::SetAttr {
            ino,
            mode: None,
            uid: None,
            gid: None,
            size: None,
            atime: None,
            mtime: Some(self.mtime),
            clear_privileges: false,
        }])
    }
}

impl FileSystem {
    /// Puts a file with its attributes at a path, and replaces a file that is there. Nobody sees a state in between,
    /// except for the first directories of a path that lacks more than three. They go again if the file is refused.
    pub fn put_path(&self, put: &PutPath, caller: Caller) -> Result<(), FsError> {
        for (name, value) in &put.xattrs {
            Self::check_xattr(name)?;
            if acl::is_acl(name) || value.len() > XATTR_VALUE_BYTES_MAX {
                return Err(FsError::Invalid(
                    "an extended attribute is an ACL or too long",
                ));
            }
        }
        let _naming = self.writes.read();
        self.writable()?;
        let extents = match &put.contents {
            PathContents::Bytes(data) if !data.is_empty() => {
                let bytes = data.len() as u64;
                // The operation itself checks the quotas of directories.
                self.check_volume_quota(|| Ok(bytes), bytes)?;
                self.store.append_data(data)?
            }
            _ => Vec::new(),
        };
        // Only the last operation may record the call as done.
        let call = sharing::CALL.take();
        let mut is_done = false;
        let mut rest = None;
        let mut first_new = None;
        while !is_done {
            let outcome = self.execute(caller.now, |plan| {
                let found = put.target.find(plan)?;
                let (ancestor, names) = found.end(&put.target);
                let (name, directories) = names.split_last().expect("a path has a name");
                let mut new = NewPath {
                    plan,
                    caller,
                    umask: put.umask,
                    ancestor,
                    last: ancestor,
                    actions: Vec::new(),
                };
                for directory in directories.iter().take(NEW_NAMES_MAX) {
                    new.create(directory, libc::S_IFDIR)?;
                }
                if names.len() > NEW_NAMES_MAX {
                    first_new.get_or_insert(plan.new_ino);
                    return Ok(group(new.actions));
                }
                let ino = match (found.file, &put.contents) {
                    (Some(old), PathContents::Directory) if old.kind() == libc::S_IFDIR => old.ino,
                    (Some(_), PathContents::Directory) => return Err(FsError::NotDirectory),
                    (old, contents) => {
                        if old.is_some() {
                            let reap;
                            (reap, rest) = self.prepare_removal(plan, ancestor, name, caller)?;
                            new.actions.push(Action::Unlink {
                                parent: ancestor,
                                name: name.clone(),
                                reap,
                            });
                        }
                        new.add(name, contents, &extents)?
                    }
                };
                new.actions.extend(put.attribute_actions(ino));
                is_done = true;
                sharing::CALL.set(call);
                Ok(group(new.actions))
            });
            if let (Err(_), Some(first)) = (&outcome, first_new) {
                sharing::CALL.set(None);
                // This fails if nothing was made, if others use the directories by now, or if nothing can be written.
                let _ = self.remove_new_directories(&put.target, first, caller);
            }
            outcome?;
        }
        self.reap_rest(rest, caller.now);
        Ok(())
    }

    /// Removes the empty directories at the end of a path, as far as they are not older than the inode `first`.
    fn remove_new_directories(
        &self,
        target: &PathTarget,
        first: Ino,
        caller: Caller,
    ) -> Result<(), FsError> {
        let target = PathTarget {
            expected: ExpectedFile::Any,
            ..target.clone()
        };
        self.execute(caller.now, |plan| {
            let found = target.find(plan)?;
            let actions =
                found.emptied(plan, &target, 0, |[_, directory]| Ok(directory >= first))?;
            match actions.is_empty() {
                true => Err(FsError::NotFound),
                false => Ok(group(actions)),
            }
        })
    }

    /// Removes the file at a path, and the directories that become empty if [`Self::put_path`] has made them and they
    /// lack the marker. A directory that is not empty only loses its marker. No directory is removed that has an owner,
    /// permissions, flags or a quota of its own.
    pub fn remove_path(&self, remove: &RemovePath, caller: Caller) -> Result<(), FsError> {
        let RemovePath {
            target,
            is_directory,
            marker,
        } = remove;
        let kind = if *is_directory {
            libc::S_IFDIR
        } else {
            libc::S_IFREG
        };
        let mut rest = None;
        self.execute(caller.now, |plan| {
            let found = target.find(plan)?;
            let file = found
                .file
                .filter(|file| file.kind() == kind)
                .ok_or(FsError::NotFound)?;
            if plan.entry_count(file.ino)? > 0 {
                return Ok(Action::RemoveXattr {
                    ino: file.ino,
                    name: marker.clone(),
                }
                .into());
            }
            let (parent, names) = found.end(target);
            if *is_directory && !plan.would_return_unchanged([parent, file.ino], caller)? {
                return Err(FsError::NotPermitted(
                    "the directory has an owner, permissions, flags or a quota of its own",
                ));
            }
            let name = names[0].clone();
            let reap;
            (reap, rest) = self.prepare_removal(plan, parent, &name, caller)?;
            let mut actions = vec![match is_directory {
                true => Action::Rmdir { parent, name },
                false => Action::Unlink { parent, name, reap },
            }];
            actions.extend(found.emptied(plan, target, 1, |[parent, directory]| {
                Ok(plan.umask_of(directory)?.is_some()
                    && plan.xattr(directory, marker)?.is_none()
                    && plan
                        .attributes(parent)?
                        .is_some_and(|found| found.flags == 0)
                    && plan.would_return_unchanged([parent, directory], caller)?)
            })?);
            Ok(group(actions))
        })?;
        self.reap_rest(rest, caller.now);
        Ok(())
    }
}
