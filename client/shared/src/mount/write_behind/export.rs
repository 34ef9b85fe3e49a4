//! Writes the unsent work of a tree into a directory, as ordinary files with their rights, attributes and times.
//!
//! A file is made from the segments if they have all its operations. Otherwise it begins with the part that the volume
//! has. If that is gone too, the file has holes, and its name ends with [`INCOMPLETE_SUFFIX`]. A file whose name is not
//! known is called `inode-N`.

mod names;
#[cfg(test)]
mod tests;

use super::frames::Finding;
use super::queue::{Queue, remove_dir};
use crate::late_work::is_queued_until;
use names::TreeNames;
use qsfs_fs::filesystem::is_acl;
use qsfs_fs::internal::{LocalAttributes, LocalFile, is_listed};
use qsfs_fs::namespace::{Action, Attributes, Ino, Namespace, Operation, Time};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt, symlink};
use std::path::{Path, PathBuf};

/// Ends the name of an exported file that lacks some of its bytes.
pub const INCOMPLETE_SUFFIX: &str = ".qsfs-incomplete";
/// Has the contents of the files, under their inode numbers, until they get their names.
const CONTENTS_DIR: &str = ".qsfs-contents";

/// What the segments still have of one tree.
#[derive(Default)]
pub(super) struct TreeHistory {
    /// The operations with their positions. The one that creates the root has the position 0.
    operations: Vec<(u64, Operation)>,
    /// The positions of the operations that damage has destroyed. Their trees are not known.
    lost: BTreeSet<u64>,
}

/// Reads the histories of these trees. Blocking.
pub(super) fn histories(
    queue: &Queue,
    roots: &BTreeSet<Ino>,
) -> io::Result<BTreeMap<Ino, TreeHistory>> {
    let (mut trees, mut lost) = (BTreeMap::<Ino, TreeHistory>::new(), BTreeSet::new());
    queue.history(|finding| {
        let (root, position, operation) = match finding {
            Finding::Writer(_) => return,
            Finding::Root(root, creation) => (root, 0, creation),
            Finding::Operation(found) => {
                lost.extend(found.position - found.lost_before..found.position);
                (found.root, found.position, found.operation)
            }
        };
        if roots.contains(&root) {
            let operations = &mut trees.entry(root).or_default().operations;
            operations.push((position, operation));
        }
    })?;
    for tree in trees.values_mut() {
        tree.lost.clone_from(&lost);
    }
    Ok(trees)
}

/// Where the bytes come from that a file had before its unsent operations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Base {
    /// The segments have all operations of the file.
    Segments,
    /// They were copied from the volume.
    Volume,
    #[default]
    Missing,
}

#[derive(Debug, Default)]
struct Inode {
    /// `None` if neither the segments nor the volume know the inode. It is then taken for a regular file.
    mode: Option<u32>,
    owner: (Option<u32>, Option<u32>),
    atime: Option<Time>,
    mtime: Option<Time>,
    target: Vec<u8>,
    xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
    base: Base,
    /// The positions of its first and its last operation.
    span: Option<(u64, u64)>,
    /// Whether an unsent operation changes the inode or gives it a name.
    is_changed: bool,
    /// Whether an unsent copy needs its bytes.
    is_copied: bool,
    is_incomplete: bool,
}

impl Inode {
    fn kind(&self) -> u32 {
        self.mode.map_or(libc::S_IFREG, |mode| mode & libc::S_IFMT)
    }

    fn has_contents(&self) -> bool {
        self.kind() == libc::S_IFREG && (self.is_changed || self.is_copied)
    }

    /// Sets what can be set. The user may not be root, and the filesystem may keep no owners.
    fn set_attributes(&self, path: &Path, may_set_ids: bool) {
        let mut mode = self.mode.unwrap_or(libc::S_IFREG | 0o600);
        if !may_set_ids {
            mode &= !(libc::S_ISUID | libc::S_ISGID);
        }
        // The user must be able to discard the files.
        if self.kind() == libc::S_IFDIR {
            mode |= 0o700;
        }
        // Other attributes can grant privileges, as the set-id bits do.
        let is_harmless = |name: &[u8]| is_acl(name) || name.starts_with(b"user.");
        let mut xattrs = Vec::from_iter(self.xattrs.clone());
        xattrs.retain(|(name, _)| is_listed(name) && (may_set_ids || is_harmless(name)));
        LocalFile::At(path).restore(&LocalAttributes {
            mode,
            uid: self.owner.0,
            gid: self.owner.1,
            xattrs,
            times: self.mtime.map(|mtime| (self.atime.unwrap_or(mtime), mtime)),
        });
    }
}

/// The export of one tree.
pub(super) struct TreeExport {
    root: Ino,
    history: TreeHistory,
    /// The position up to which the volume has the operations.
    sent: u64,
    dir: PathBuf,
    names: TreeNames,
    inodes: BTreeMap<Ino, Inode>,
}

impl TreeExport {
    /// Finds out what belongs into `dir`, and makes that directory anew. Blocking.
    pub(super) fn begin(
        (root, history): (Ino, TreeHistory),
        sent: u64,
        replica: Option<&Namespace>,
        dir: PathBuf,
    ) -> io::Result<Self> {
        remove_dir(&dir)?;
        // The directories above the tree may keep others out, and they are not exported.
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(dir.join(CONTENTS_DIR))?;
        let (mut names, mut inodes) = (TreeNames::default(), BTreeMap::<Ino, Inode>::new());
        let first_unsent = (history.operations).partition_point(|(position, _)| *position <= sent);
        for (index, (position, operation)) in history.operations.iter().enumerate() {
            if let Some(replica) = replica.filter(|_| index == first_unsent) {
                names.add_from_volume(replica, root)?;
            }
            let is_unsent = index >= first_unsent;
            for action in operation.actions() {
                // The parent of the root lies outside of the tree.
                for ino in names
                    .replay(action, root)
                    .into_iter()
                    .filter(|ino| *ino >= root)
                {
                    let inode = inodes.entry(ino).or_default();
                    inode.is_changed |= is_unsent;
                    inode.span = Some((inode.span.map_or(*position, |span| span.0), *position));
                }
                match action {
                    Action::Create { ino, .. } => {
                        inodes.entry(*ino).or_default().base = Base::Segments;
                    }
                    Action::Share { from, .. } if is_unsent => {
                        inodes.entry(*from).or_default().is_copied = true;
                    }
                    Action::Share { to, .. } => inodes.entry(*to).or_default().base = Base::Missing,
                    _ => {}
                }
            }
        }
        let mut export = Self {
            root,
            history,
            sent,
            dir,
            names,
            inodes,
        };
        export.note_losses();
        export.find_attributes(replica)?;
        Ok(export)
    }

    /// A destroyed operation probably belongs to a file that was being written at that time.
    fn note_losses(&mut self) {
        for inode in self.inodes.values_mut() {
            let Some((first, last)) = inode.span else {
                continue;
            };
            for lost in self.history.lost.range(first.saturating_sub(1)..=last + 1) {
                match *lost > self.sent {
                    true => (inode.is_incomplete, inode.is_changed) = (true, true),
                    false => inode.base = Base::Missing,
                }
            }
        }
    }

    /// Takes the attributes that the volume has, and then those that the operations set.
    fn find_attributes(&mut self, replica: Option<&Namespace>) -> io::Result<()> {
        let changed = self.inodes.iter().filter(|(_, inode)| inode.is_changed);
        for directory in self.names.directories_above(changed.map(|(ino, _)| *ino)) {
            self.inodes.entry(directory).or_default().is_changed = true;
        }
        for directory in self.names.directories() {
            self.inodes.entry(directory).or_default().mode = Some(libc::S_IFDIR | 0o700);
        }
        for (ino, inode) in &mut self.inodes {
            let Some(replica) = replica.filter(|_| inode.is_changed) else {
                continue;
            };
            if let Some(found) = replica.attributes(*ino).map_err(io::Error::other)? {
                (inode.mode, inode.owner) = (Some(found.mode), (Some(found.uid), Some(found.gid)));
                (inode.atime, inode.mtime) = (Some(found.atime), Some(found.mtime));
                let target = replica.target(*ino).map_err(io::Error::other)?;
                inode.target = target.unwrap_or_default();
                for name in replica.xattrs(*ino).map_err(io::Error::other)? {
                    let value = replica.xattr(*ino, &name).map_err(io::Error::other)?;
                    inode.xattrs.extend(value.map(|value| (name, value)));
                }
            }
        }
        for (_, operation) in &self.history.operations {
            for action in operation.actions() {
                replay_attributes(&mut self.inodes, action, operation.time);
            }
        }
        Ok(())
    }

    /// Returns the inodes whose changes the volume lacks, including the directories whose entries have changed.
    pub(super) fn unsent_inodes(&self) -> BTreeSet<Ino> {
        let is_unsent = |inode: &Inode| inode.span.is_some_and(|(_, last)| last > self.sent);
        let unsent = self.inodes.iter().filter(|(_, inode)| is_unsent(inode));
        unsent.map(|(ino, _)| *ino).collect()
    }

    /// Returns the files that must begin with what the volume has of them.
    pub(super) fn missing_bases(&self) -> Vec<Ino> {
        let is_missing = |(ino, inode): &(&Ino, &Inode)| {
            let is_needed = inode.is_copied || !self.names.is_removed(**ino);
            inode.has_contents() && inode.base == Base::Missing && is_needed
        };
        let missing = self.inodes.iter().filter(is_missing);
        missing.map(|(ino, _)| *ino).collect()
    }

    /// Whether nobody has written to this file of the volume since the first unsent operation was made.
    pub(super) fn is_unchanged(&self, file: &Attributes) -> bool {
        let mut operations = self.history.operations.iter();
        let first = operations.find(|(position, _)| *position > self.sent);
        first.is_some_and(|(_, operation)| is_queued_until(file.mtime, operation.time))
    }

    fn contents_path(&self, ino: Ino) -> PathBuf {
        self.dir.join(CONTENTS_DIR).join(ino.0.to_string())
    }

    /// Opens the contents of a file.
    pub(super) fn open(&self, ino: Ino) -> io::Result<File> {
        File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(self.contents_path(ino))
    }

    /// Notes that the contents of a file are now those that the volume has.
    pub(super) fn note_base(&mut self, ino: Ino) {
        self.inodes.entry(ino).or_default().base = Base::Volume;
    }

    /// Replays the contents, gives the files their names, and makes them durable. Returns the number of incomplete
    /// files. Blocking.
    pub(super) fn finish(mut self, queue: &Queue, root_name: &[u8]) -> io::Result<usize> {
        for (position, operation) in std::mem::take(&mut self.history.operations) {
            for action in operation.actions() {
                self.replay_contents(queue, position, action)?;
            }
        }
        self.names.name_root(self.root, root_name);
        let mut changed = Vec::from_iter(self.inodes.iter().filter(|(_, inode)| inode.is_changed));
        // Symlinks come last, so that no path leads through one.
        changed.sort_by_key(|(_, inode)| inode.kind() == libc::S_IFLNK);
        let (mut named, mut incomplete) = (Vec::new(), 0);
        for (ino, inode) in changed {
            let is_incomplete = inode.kind() == libc::S_IFREG
                && (inode.is_incomplete || inode.base == Base::Missing);
            let paths = self.give_names(*ino, inode, is_incomplete)?;
            incomplete += usize::from(is_incomplete && !paths.is_empty());
            named.extend(paths.into_iter().map(|path| (path, inode)));
        }
        remove_dir(&self.dir.join(CONTENTS_DIR))?;
        // Syncing comes first, because a mode may keep this user from opening the file.
        for (path, _) in named
            .iter()
            .filter(|(_, inode)| inode.kind() != libc::S_IFLNK)
        {
            File::open(path)?.sync_all()?;
        }
        // After damage, an operation may really be a part of some user's file.
        let entries = queue.entries_after(0, |_| true);
        let may_set_ids = !entries.iter().any(|entry| entry.is_damaged);
        for (path, inode) in &named {
            inode.set_attributes(path, may_set_ids);
        }
        File::open(&self.dir)?.sync_all()?;
        Ok(incomplete)
    }

    /// Creates an inode under all its names, and returns these.
    fn give_names(&self, ino: Ino, inode: &Inode, is_incomplete: bool) -> io::Result<Vec<PathBuf>> {
        if self.names.is_removed(ino) {
            return Ok(Vec::new());
        }
        let create = |path: PathBuf| {
            let mut path = self.dir.join(path);
            if is_incomplete {
                path.as_mut_os_string().push(INCOMPLETE_SUFFIX);
            }
            fs::create_dir_all(path.parent().unwrap_or(&self.dir))?;
            match inode.kind() {
                libc::S_IFREG => fs::hard_link(self.contents_path(ino), &path)?,
                libc::S_IFDIR => fs::create_dir_all(&path)?,
                libc::S_IFLNK => symlink(OsStr::from_bytes(&inode.target), &path)?,
                _ => return Err(io::ErrorKind::Unsupported.into()),
            }
            io::Result::Ok(path)
        };
        if inode.kind() == libc::S_IFREG {
            self.open(ino)?;
        }
        let paths = self.names.paths(ino).into_iter();
        let mut created = Vec::from_iter(paths.filter_map(|path| create(path).ok()));
        // A file that cannot get its name, such as one whose path is too long, is kept under its number.
        if created.is_empty() && inode.kind() == libc::S_IFREG {
            created.push(create(names::by_number(ino))?);
        }
        Ok(created)
    }

    fn replay_contents(&mut self, queue: &Queue, position: u64, action: &Action) -> io::Result<()> {
        let (Action::Write { ino, .. }
        | Action::Punch { ino, .. }
        | Action::Share { to: ino, .. }
        | Action::SetAttr {
            ino, size: Some(_), ..
        }) = *action
        else {
            return Ok(());
        };
        let is_wanted = |inode: &Inode| {
            let is_needed = inode.is_copied || !self.names.is_removed(ino);
            let is_in_base = inode.base == Base::Volume && position <= self.sent;
            inode.has_contents() && is_needed && !is_in_base
        };
        if !self.inodes.get(&ino).is_some_and(is_wanted) {
            return Ok(());
        }
        let mut file = self.open(ino)?;
        let is_whole = match *action {
            Action::Write {
                mut offset,
                ref extents,
                ..
            } => {
                let mut is_whole = true;
                for extent in extents {
                    let mut data = Vec::new();
                    match queue.read_extent(extent, &mut data) {
                        Ok(()) => file.write_all_at(&data, offset)?,
                        Err(_) => is_whole = false,
                    }
                    offset += u64::from(extent.bytes);
                }
                file.set_len(offset.max(file.metadata()?.len()))?;
                is_whole
            }
            Action::SetAttr {
                size: Some(size), ..
            } => {
                let inode = self.inodes.entry(ino).or_default();
                if size == 0 && inode.base == Base::Missing {
                    inode.base = Base::Segments;
                }
                // The local disk may not allow so large a file.
                file.set_len(size).is_ok()
            }
            Action::Punch {
                offset,
                bytes,
                extend_to,
                ..
            } => {
                let size = file.metadata()?.len();
                file.seek(SeekFrom::Start(offset.min(size)))?;
                let zeroes = bytes.min(size.saturating_sub(offset));
                io::copy(&mut io::repeat(0).take(zeroes), &mut file)?;
                file.set_len(size.max(extend_to)).is_ok()
            }
            // Only version 0.8.0 has queued copies.
            Action::Share {
                from,
                from_offset,
                to_offset,
                bytes,
                ..
            } => {
                let mut source = self.open(from)?;
                source.seek(SeekFrom::Start(from_offset))?;
                file.seek(SeekFrom::Start(to_offset))?;
                let copied = io::copy(&mut source.take(bytes), &mut file)?;
                let is_known = |from: &Inode| from.base != Base::Missing && !from.is_incomplete;
                copied == bytes && self.inodes.get(&from).is_some_and(is_known)
            }
            _ => true,
        };
        self.inodes.entry(ino).or_default().is_incomplete |= !is_whole;
        Ok(())
    }
}

fn replay_attributes(inodes: &mut BTreeMap<Ino, Inode>, action: &Action, time: Time) {
    let mut touch = |ino: &Ino| inodes.entry(*ino).or_default().mtime = Some(time);
    match action {
        Action::Create {
            parent,
            ino,
            mode,
            uid,
            gid,
            target,
            ..
        } => {
            touch(parent);
            let inode = inodes.entry(*ino).or_default();
            (inode.mode, inode.owner) = (Some(*mode), (Some(*uid), Some(*gid)));
            (inode.atime, inode.mtime) = (Some(time), Some(time));
            inode.target.clone_from(target);
        }
        Action::SetAttr {
            ino,
            mode,
            uid,
            gid,
            size,
            atime,
            mtime,
            ..
        } => {
            let inode = inodes.entry(*ino).or_default();
            inode.mode = mode.map(|mode| inode.kind() | mode).or(inode.mode);
            inode.owner = (uid.or(inode.owner.0), gid.or(inode.owner.1));
            inode.atime = atime.or(inode.atime);
            inode.mtime = mtime.or(size.map(|_| time)).or(inode.mtime);
        }
        Action::SetXattr {
            ino, name, value, ..
        } => {
            inodes
                .entry(*ino)
                .or_default()
                .xattrs
                .insert(name.clone(), value.clone());
        }
        Action::RemoveXattr { ino, name } => {
            drop(inodes.entry(*ino).or_default().xattrs.remove(name))
        }
        Action::Rename {
            parent, new_parent, ..
        } => [parent, new_parent].into_iter().for_each(touch),
        Action::Link { parent: ino, .. }
        | Action::Unlink { parent: ino, .. }
        | Action::Rmdir { parent: ino, .. }
        | Action::Write { ino, .. }
        | Action::Punch { ino, .. }
        | Action::Share { to: ino, .. } => touch(ino),
        _ => {}
    }
}
