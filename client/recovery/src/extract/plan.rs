//! Walks the tree, makes its directories, and writes the plan. The plan is a table with these rows:
//!
//! ```text
//! c | inode                                the path of an existing file that is compared instead of written
//! d | number                               a directory; parents come before their children
//! e | datafile | offset | inode | start    a step of the copy; the last step of a file also finishes it
//! f | inode                                the first name of a file that may have several
//! i | inode                                a file that the copy has left incomplete
//! l | number                               a further name
//! n | directory | name                     a name in the target, and the name in the volume that has got it
//! o | datafile | offset | inode | start    a step of the copy from the complete state
//! u | inode                                a file whose comparison has failed
//! v | inode                                the version of a file that the target has got from the complete state
//! w | hash                                 a path that an earlier run has written
//! x | number                               a file of the target that the state does not have
//! ```

use super::directories::DirectoryOrigin;
use super::report::FileFault;
use super::target::Existing;
use super::work_dir::DataPosition;
use super::written::WrittenPath;
use super::{ExtractProgress, Extraction};
use crate::disks::DiskError;
use crate::disks::gaps::{GapDoubt, patched_name};
use crate::disks::versions::ContentChange;
use qsfs_fs::filesystem::{DirectoryEntry, FileSystem, FsError, NAME_BYTES_MAX};
use qsfs_fs::namespace::{Attributes, Ino};
use qsfs_volume::internal::INCOMPLETE_SUFFIX;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::ffi::OsStr;
use std::ops::ControlFlow;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

pub(super) const COMPARED: u8 = b'c';
pub(super) const DIRECTORIES: u8 = b'd';
pub(super) const STEPS: u8 = b'e';
const FIRST_NAMES: u8 = b'f';
pub(super) const INCOMPLETE: u8 = b'i';
pub(super) const LINKS: u8 = b'l';
pub(super) const CLAIMED_NAMES: u8 = b'n';
pub(super) const EARLIER_STEPS: u8 = b'o';
pub(super) const UNCONFIRMED: u8 = b'u';
pub(super) const FILLED: u8 = b'v';
pub(super) const WRITTEN: u8 = b'w';
pub(super) const OTHER_FILES: u8 = b'x';
/// No step crosses a multiple of this offset in its datafile, so that the steps of one window are read together.
pub(super) const WINDOW_BYTES: u64 = 4 << 20;
/// The number of entries or extents that are read from the namespace at a time.
const PAGE: usize = 1_024;

/// A path in the target, as bytes because a name need not be text.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct PlannedPath(Vec<u8>);

impl PlannedPath {
    pub(super) fn of(path: &Path) -> Self {
        Self(path.as_os_str().as_bytes().to_vec())
    }

    pub(super) fn path(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.0))
    }
}

/// A directory of the target.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct PlannedDirectory {
    pub(super) path: PlannedPath,
    pub(super) attributes: Attributes,
    pub(super) origin: DirectoryOrigin,
    /// Whether only its owner may enter it, because its parent in the target is too open.
    pub(super) is_closed: bool,
    /// False for a directory that only leads to a path that was asked for.
    is_wanted: bool,
}

/// A name of a file that is not a directory.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct PlannedFile {
    pub(super) path: PlannedPath,
    pub(super) parent: Ino,
    pub(super) attributes: Attributes,
    /// Whether only its owner may use it, because its directory in the target is too open.
    pub(super) is_closed: bool,
    /// Whether the target has an incomplete copy.
    pub(super) has_incomplete: bool,
    /// Set if the contents are those of this inode of the complete state. If they have changed since, so are the
    /// `attributes`, except for the inode number, which names the part.
    pub(super) earlier: Option<(Ino, ContentChange)>,
}

/// What becomes of the bytes of a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum StepAction {
    Write,
    /// They are compared with a file that the target has already.
    Compare,
}

/// Copies bytes from a datafile to a part. A file without contents has one step without bytes.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct CopyStep {
    pub(super) position: DataPosition,
    pub(super) bytes: u64,
    pub(super) ino: Ino,
    /// The offset in the file.
    pub(super) start: u64,
    pub(super) action: StepAction,
    /// Set in the last step of the file.
    pub(super) finishes: Option<PlannedFile>,
}

/// A further name of a file, and its first name.
pub(super) type PlannedLink = (PlannedFile, PlannedPath);

/// A path that was asked for: each of its names, with the attributes of what it names.
#[derive(Debug)]
pub(super) struct Root(Vec<(Vec<u8>, Attributes)>);

impl Root {
    pub(super) fn path(&self) -> PathBuf {
        self.names().into_iter().map(OsStr::from_bytes).collect()
    }

    pub(super) fn names(&self) -> Vec<&[u8]> {
        self.0.iter().map(|(name, _)| name.as_slice()).collect()
    }
}

/// Looks up a path from the root of the volume. Symlinks are not followed.
fn look_up(filesystem: &FileSystem, path: &Path) -> Result<Root, DiskError> {
    let missing = || DiskError::NoSuchPath(path.to_owned());
    let mut found = Vec::new();
    let mut parent = filesystem.getattr(Ino::ROOT)?;
    for component in path.components() {
        let name = match component {
            Component::RootDir | Component::CurDir => continue,
            Component::Normal(name) if parent.kind() == libc::S_IFDIR => name.as_bytes(),
            _ => return Err(missing()),
        };
        parent = filesystem.lookup(parent.ino, name)?.ok_or_else(missing)?;
        found.push((name.to_vec(), parent));
    }
    Ok(Root(found))
}

/// Finds the paths that were asked for, and leaves out those that lie within another one.
pub(super) fn resolve(filesystem: &FileSystem, paths: &[PathBuf]) -> Result<Vec<Root>, DiskError> {
    let found = paths.iter().map(|path| look_up(filesystem, path));
    let mut roots = found.collect::<Result<Vec<_>, _>>()?;
    roots.sort_by(|one, other| one.names().cmp(&other.names()));
    if roots.is_empty() {
        roots.push(Root(Vec::new()));
    }
    let mut kept: Vec<Root> = Vec::new();
    for root in roots {
        // A directory does not list its snapshots, so they lie within no other path.
        let is_within = |outer: &Root| {
            let rest = root.0.get(outer.0.len()..).unwrap_or_default();
            root.names().starts_with(&outer.names())
                && !rest.iter().any(|(_, found)| found.ino.is_snapshot_list())
        };
        if !kept.iter().any(is_within) {
            kept.push(root);
        }
    }
    Ok(kept)
}

/// Returns the entries of a directory after a cookie, at most a page of them. `.` and `..` are among them.
fn entries_after(
    filesystem: &FileSystem,
    directory: Ino,
    cookie: u64,
) -> Result<Vec<DirectoryEntry>, FsError> {
    let mut page = Vec::new();
    let handle = filesystem.opendir(directory)?;
    let listed = filesystem.readdir(directory, handle, cookie, true, &mut |entry| {
        page.push(entry);
        match page.len() < PAGE {
            true => ControlFlow::Continue(()),
            false => ControlFlow::Break(()),
        }
    });
    filesystem.releasedir(handle);
    match listed {
        // An incomplete directory gives the names that it has, and is reported when it is planned.
        Ok(()) | Err(FsError::Owned(_)) => Ok(page),
        Err(error) => Err(error),
    }
}

/// Passes the name and the attributes of each entry of a directory to `visit`.
fn for_each_entry(
    filesystem: &FileSystem,
    directory: Ino,
    visit: &mut impl FnMut(&[u8], Option<Attributes>) -> Result<(), DiskError>,
) -> Result<(), DiskError> {
    let mut cookie = 0;
    loop {
        let page = entries_after(filesystem, directory, cookie)?;
        for DirectoryEntry { entry, attributes } in &page {
            cookie = entry.cookie;
            if !matches!(&entry.name[..], b"." | b"..") {
                visit(&entry.name, *attributes)?;
            }
        }
        if page.len() < PAGE {
            return Ok(());
        }
    }
}

/// Passes the entries of the directory at `path` to `visit`, or else the file itself.
pub fn list_path(
    filesystem: &FileSystem,
    path: &Path,
    visit: &mut dyn FnMut(&Path, &Attributes),
) -> Result<(), DiskError> {
    let Root(names) = look_up(filesystem, path)?;
    let path: PathBuf = names
        .iter()
        .map(|(name, _)| OsStr::from_bytes(name))
        .collect();
    let found = match names.last() {
        Some((_, found)) => *found,
        None => filesystem.getattr(Ino::ROOT)?,
    };
    if found.kind() != libc::S_IFDIR {
        visit(&path, &found);
        return Ok(());
    }
    for_each_entry(filesystem, found.ino, &mut |name, attributes| {
        if let Some(attributes) = attributes {
            visit(&path.join(OsStr::from_bytes(name)), &attributes);
        }
        Ok(())
    })?;
    Ok(filesystem.check_whole(found.ino)?)
}

pub(super) fn numbered(table: u8, number: u64) -> Vec<u8> {
    [&[table][..], &number.to_be_bytes()].concat()
}

/// The counters of a plan that is being written.
#[derive(Default)]
pub(super) struct PlanCounts {
    directories: u64,
    links: u64,
    pub(super) bytes: u64,
    /// Whether a file with one link can have two names. Two paths can lead to the same file in a snapshot.
    may_meet_twice: bool,
}

impl Extraction<'_> {
    /// Returns the target as a directory of the plan. `is_new` says that an extraction has created it.
    pub(super) fn plan_target(&mut self, is_new: bool) -> Result<PlannedDirectory, DiskError> {
        let mut attributes = self.volume.filesystem.getattr(Ino::ROOT)?;
        // A lost journal may have made any file or directory private.
        let is_closed = self.volume.gaps.is_some();
        if is_closed {
            attributes.mode &= !0o077;
        }
        self.reporter.report.has_no_permissions = !self.target.features.has_permissions;
        Ok(PlannedDirectory {
            path: PlannedPath::of(Path::new("")),
            attributes,
            origin: self.look_at_root(&attributes, is_new)?,
            is_closed,
            is_wanted: true,
        })
    }

    /// Writes the plan, and returns the number of bytes to copy.
    pub(super) fn make_plan(
        &mut self,
        target: &PlannedDirectory,
        roots: &[Root],
    ) -> Result<u64, DiskError> {
        let filesystem = &self.volume.filesystem;
        let mut counts = PlanCounts {
            may_meet_twice: roots.len() > 1,
            ..PlanCounts::default()
        };
        for root in roots {
            self.add_root(target.clone(), root, &mut counts)?;
        }
        // The rows of the directories are the queue of this walk.
        let mut next = 0;
        while let Some(dir) = self
            .plan
            .get::<PlannedDirectory>(&numbered(DIRECTORIES, next))?
        {
            next += 1;
            if dir.is_wanted {
                for_each_entry(filesystem, dir.attributes.ino, &mut |name, attributes| {
                    (self.progress)(ExtractProgress::Planned(1));
                    let added = self.add_entry(&dir, (name, attributes), true, &mut counts);
                    added.map(drop)
                })?;
                if dir.origin != DirectoryOrigin::New {
                    self.find_other_files(&dir)?;
                }
            }
        }
        Ok(counts.bytes)
    }

    fn add_root(
        &mut self,
        mut dir: PlannedDirectory,
        root: &Root,
        counts: &mut PlanCounts,
    ) -> Result<(), DiskError> {
        if root.0.is_empty() {
            return self.add_directory(&dir, counts);
        }
        for (at, (name, attributes)) in root.0.iter().enumerate() {
            let is_wanted = at + 1 == root.0.len();
            match self.add_entry(&dir, (name, Some(*attributes)), is_wanted, counts)? {
                Some(child) => dir = child,
                None => break,
            }
        }
        Ok(())
    }

    fn add_directory(
        &mut self,
        dir: &PlannedDirectory,
        counts: &mut PlanCounts,
    ) -> Result<(), DiskError> {
        let key = numbered(DIRECTORIES, counts.directories);
        counts.directories += 1;
        Ok(self.plan.insert(&key, dir)?)
    }

    /// Plans one entry of a directory. Returns the entry if it is a directory that the target has now.
    fn add_entry(
        &mut self,
        dir: &PlannedDirectory,
        (name, attributes): (&[u8], Option<Attributes>),
        is_wanted: bool,
        counts: &mut PlanCounts,
    ) -> Result<Option<PlannedDirectory>, DiskError> {
        let parent = dir.attributes.ino;
        let is_plain = !name.is_empty() && !name.contains(&b'/') && !name.contains(&0);
        let Some(attributes) = attributes.filter(|_| is_plain) else {
            let shown = [&dir.path.0[..], b"/", name].concat();
            let shown = Path::new(OsStr::from_bytes(&shown));
            return self
                .reporter
                .problem(shown, FileFault::Invalid)
                .map(|()| None);
        };
        let path = self.choose_path(dir, name, &attributes)?;
        let is_closed = dir.origin.exposes();
        if is_wanted && self.volume.filesystem.is_incomplete(attributes.ino)? {
            self.reporter.problem(&path, FileFault::Unsent)?;
        }
        if attributes.kind() != libc::S_IFDIR {
            if let Some(fault) = self.why_unsupported(&attributes)? {
                return self.reporter.problem(&path, fault).map(|()| None);
            }
            self.report_doubt(&path, attributes.ino)?;
            let file = PlannedFile {
                path: PlannedPath::of(&path),
                parent,
                attributes,
                is_closed,
                has_incomplete: false,
                earlier: None,
            };
            return self
                .add_file(file, dir.origin == DirectoryOrigin::New, counts)
                .map(|()| None);
        }
        if !self.is_child(parent, attributes.ino)? {
            return self
                .reporter
                .problem(&path, FileFault::Invalid)
                .map(|()| None);
        }
        let Some(origin) = self.make_directory(dir.origin, &path, &attributes)? else {
            return Ok(None);
        };
        self.reporter.report.directories += u64::from(is_wanted);
        let is_foreign = matches!(origin, DirectoryOrigin::Foreign { .. });
        self.reporter.report.closed +=
            u64::from(is_closed && !is_foreign && attributes.mode & 0o077 != 0);
        let child = PlannedDirectory {
            path: PlannedPath::of(&path),
            attributes,
            origin,
            is_closed,
            is_wanted,
        };
        self.add_directory(&child, counts)?;
        Ok(Some(child))
    }

    /// Returns a fault if the filesystem of the target has no files of this type.
    fn why_unsupported(&self, file: &Attributes) -> Result<Option<FileFault>, DiskError> {
        let features = &self.target.features;
        Ok(match file.kind() {
            libc::S_IFREG => None,
            libc::S_IFLNK if features.has_symlinks => None,
            libc::S_IFLNK => {
                let target = self.volume.filesystem.readlink(file.ino)?;
                Some(FileFault::NoSymlinks(OsStr::from_bytes(&target).into()))
            }
            _ => (!features.has_special_files).then_some(FileFault::NoSpecialFiles),
        })
    }

    /// Looks at the place of a file. Only the bytes of a regular file remain to be compared.
    pub(super) fn existing(
        &mut self,
        file: &PlannedFile,
    ) -> Result<Result<Existing, Errno>, DiskError> {
        let path = file.path.path();
        let found = self.target.existing(path, &file.attributes);
        if found == Ok(Existing::Same)
            && file.attributes.kind() == libc::S_IFLNK
            && self.target.read_link(path)
                != Ok(self.volume.filesystem.readlink(file.attributes.ino)?)
        {
            return Ok(Ok(Existing::Other));
        }
        Ok(found)
    }

    /// Lists a file that a lost journal may have changed.
    fn report_doubt(&mut self, path: &Path, ino: Ino) -> Result<(), DiskError> {
        let Some(gaps) = &self.volume.gaps else {
            return Ok(());
        };
        let fault = match gaps.doubt(ino)? {
            None => return Ok(()),
            Some(GapDoubt::Older) => FileFault::BeforeGap,
            Some(GapDoubt::ChangedLater) => FileFault::ChangedAfterGap(patched_name(ino)),
            Some(GapDoubt::Patched) => FileFault::Patched,
        };
        self.reporter.problem(path, fault)
    }

    /// Whether a directory names this parent as its own. Otherwise the directories could form a circle.
    fn is_child(&self, parent: Ino, child: Ino) -> Result<bool, DiskError> {
        let namespace = self.volume.filesystem.namespace();
        Ok(parent.is_snapshot_list()
            || child.is_snapshot_list()
            || (child != parent && namespace.parent(child)? == Some(parent)))
    }

    fn add_file(
        &mut self,
        mut file: PlannedFile,
        is_in_new_directory: bool,
        counts: &mut PlanCounts,
    ) -> Result<(), DiskError> {
        let mut existing = Existing::Nothing;
        if !is_in_new_directory {
            let found = self.existing(&file)?;
            let Some(found) = self.reporter.check(file.path.path(), found)? else {
                return Ok(());
            };
            if file.attributes.allocated > 0 || found == Existing::Nothing {
                let incomplete = self.incomplete_path(&file)?;
                file.has_incomplete = matches!(self.target.stat(&incomplete), Ok(Some(_)));
            }
            // A file beside an incomplete copy may be outdated, whatever its size and time. The copy compares it.
            if !file.has_incomplete {
                existing = found;
            }
        }
        match existing {
            Existing::Nothing => {
                self.reporter.report.closed +=
                    u64::from(file.is_closed && file.attributes.mode & 0o077 != 0);
            }
            Existing::Same => self.report_open_file(&file)?,
            Existing::Other => {}
        }
        let mut first = None;
        if file.attributes.nlink > 1 || counts.may_meet_twice {
            let key = numbered(FIRST_NAMES, file.attributes.ino.0);
            first = self.plan.get::<PlannedPath>(&key)?;
            if first.is_none() && existing != Existing::Other {
                self.plan.insert(&key, &file.path)?;
            }
        }
        if let Some(first) = first {
            counts.links += 1;
            let link: PlannedLink = (file, first);
            return Ok(self.plan.insert(&numbered(LINKS, counts.links), &link)?);
        }
        match existing {
            Existing::Nothing => self.add_steps(file, StepAction::Write, counts),
            Existing::Same
                if file.attributes.kind() == libc::S_IFREG
                    && !self.written.has(WrittenPath::File(file.path.path()))? =>
            {
                self.plan
                    .insert(&numbered(COMPARED, file.attributes.ino.0), &file.path)?;
                self.add_steps(file, StepAction::Compare, counts)
            }
            Existing::Same => {
                self.reporter.report.known += 1;
                Ok(())
            }
            Existing::Other => self.reporter.problem(file.path.path(), FileFault::Taken),
        }
    }

    /// Adds the steps that copy a file, except those that an earlier run has done.
    pub(super) fn add_steps(
        &self,
        file: PlannedFile,
        action: StepAction,
        counts: &mut PlanCounts,
    ) -> Result<(), DiskError> {
        let Attributes { ino, size, .. } = file.attributes;
        let namespace = self.source().0.filesystem.namespace();
        let source_ino = file.earlier.map_or(ino, |(ino, _)| ino);
        let has_contents = file.attributes.kind() == libc::S_IFREG && file.attributes.allocated > 0;
        // The step that comes last in the order of the data is held back, so that it can finish the file.
        let mut last: Option<CopyStep> = None;
        let mut from = 0;
        while has_contents && from < size {
            let extents = namespace.extents(source_ino, from, size, PAGE)?;
            let is_last_page = extents.len() < PAGE;
            for extent in extents {
                from = from.max(extent.start);
                let end = extent.end().min(size);
                while from < end {
                    let offset = extent.offset + (from - extent.start);
                    let mut step = CopyStep {
                        position: (extent.datafile, offset),
                        bytes: (end - from).min(WINDOW_BYTES - offset % WINDOW_BYTES),
                        ino,
                        start: from,
                        action,
                        finishes: None,
                    };
                    from += step.bytes;
                    match &mut last {
                        None => last = Some(step),
                        Some(last) => {
                            if step.position >= last.position {
                                std::mem::swap(last, &mut step);
                            }
                            if action == StepAction::Compare || !self.parts.has(ino, step.position)
                            {
                                self.add_step(&step, counts)?;
                            }
                        }
                    }
                }
            }
            if is_last_page {
                break;
            }
        }
        let last = last.unwrap_or(CopyStep {
            position: DataPosition::default(),
            bytes: 0,
            ino,
            start: 0,
            action,
            finishes: None,
        });
        let finishes = Some(file);
        self.add_step(&CopyStep { finishes, ..last }, counts)
    }

    fn add_step(&self, step: &CopyStep, counts: &mut PlanCounts) -> Result<(), DiskError> {
        let (datafile, offset) = step.position;
        let mut key = vec![self.source().1];
        for number in [datafile.0, offset, step.ino.0, step.start] {
            key.extend(number.to_be_bytes());
        }
        counts.bytes += step.bytes;
        Ok(self.plan.insert(&key, step)?)
    }

    /// Returns the path for what can be had of an incomplete file. No file of the volume has that path.
    pub(super) fn incomplete_path(&self, file: &PlannedFile) -> Result<PathBuf, DiskError> {
        let path = file.path.path();
        let name = path.file_name().unwrap_or_default().as_bytes();
        let mut chosen = [name, INCOMPLETE_SUFFIX.as_bytes()].concat();
        let namespace = self.volume.filesystem.namespace();
        if chosen.len() > NAME_BYTES_MAX || namespace.lookup(file.parent, &chosen)?.is_some() {
            let suffix = format!(".{}{INCOMPLETE_SUFFIX}", file.attributes.ino.0);
            let text = String::from_utf8_lossy(name);
            let kept = text.floor_char_boundary(NAME_BYTES_MAX - suffix.len());
            chosen = [&text[..kept], &suffix].concat().into_bytes();
        }
        Ok(path.with_file_name(OsStr::from_bytes(&chosen)))
    }
}
