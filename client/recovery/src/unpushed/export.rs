//! Copies unpushed files to an ordinary directory.
//!
//! Existing files are never replaced. Each file is written under a temporary name, gets its contents and attributes,
//! and is then renamed. Directories get their attributes at the end, because adding files changes their times.

use super::{ChangedFile, Unpushed};
use crate::local_file::{self, is_same, xattrs_of};
use qsfs_fs::filesystem::{FsError, Seek};
use qsfs_fs::internal::{Lacking, LocalAttributes, LocalFile};
use qsfs_fs::namespace::{Attributes, Ino};
use rustix::fs::CWD;
use rustix::io::Errno;
use std::collections::{HashMap, HashSet};
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};
use tokio::runtime::Handle;

/// Bytes copied at a time.
const COPY_BYTES: u64 = 4 << 20;
/// Temporary name of a file that is being written.
const PART: &str = ".qsfs-export.part";

/// Result of an export.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Exported {
    /// Number of files, directories and others that were written.
    pub written: u64,
    /// Size of their contents.
    pub bytes: u64,
    /// Number of files that an earlier export had already written.
    pub known: u64,
    /// Files that could not be written, or not with all their attributes.
    pub problems: Vec<Problem>,
}

/// A file that could not be exported completely.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// Path relative to the root of the volume.
    pub path: PathBuf,
    /// Description for users.
    pub what: String,
}

/// Why a file could not be exported.
#[derive(Debug, thiserror::Error)]
enum ExportError {
    #[error("a different file of this name exists; it was not replaced")]
    Taken,
    #[error("{0}")]
    Read(#[from] FsError),
    #[error("{0}")]
    Write(#[from] io::Error),
    #[error("{0}")]
    Attributes(#[from] Errno),
}

impl Unpushed {
    /// Copies all changed files to `target`. Blocks, so it must not be called by a thread of the runtime. Fetches from
    /// the backends run on `runtime`.
    pub fn export(&self, target: &Path, runtime: &Handle) -> Exported {
        let mut export = Export {
            from: self,
            target,
            runtime,
            is_root: nix::unistd::geteuid().is_root(),
            known: HashSet::new(),
            made: Vec::new(),
            links: HashMap::new(),
            done: Exported::default(),
        };
        for changed in &self.changed {
            if let Err(error) = export.put(changed) {
                export.problem(&changed.path, error.to_string());
            } else if self
                .filesystem
                .is_incomplete(changed.attributes.ino)
                .unwrap_or(true)
            {
                let what =
                    "a mount with --write-behind had sent only a part of it, which was exported";
                export.problem(&changed.path, what.to_owned());
            }
        }
        export.finish()
    }
}

struct Export<'a> {
    from: &'a Unpushed,
    target: &'a Path,
    runtime: &'a Handle,
    is_root: bool,
    /// Directories that exist.
    known: HashSet<PathBuf>,
    /// Directories created by this export.
    made: Vec<(PathBuf, Attributes)>,
    /// First exported name of each inode, for hard links.
    links: HashMap<Ino, PathBuf>,
    done: Exported,
}

impl Export<'_> {
    fn problem(&mut self, path: &Path, what: String) {
        self.done.problems.push(Problem {
            path: path.to_owned(),
            what,
        });
    }

    fn put(&mut self, changed: &ChangedFile) -> Result<(), ExportError> {
        let path = &changed.path;
        let attributes = &changed.attributes;
        if attributes.kind() == libc::S_IFDIR {
            return self.directory(path);
        }
        let parent = path.parent().unwrap_or(Path::new(""));
        self.directory(parent)?;
        let to = self.target.join(path);
        match rustix::fs::lstat(&to) {
            Ok(found)
                if is_same(&found, attributes, 0) && self.has_contents(&to, attributes)? =>
            {
                self.done.known += 1;
                self.links.entry(attributes.ino).or_insert(to);
                return Ok(());
            }
            Ok(_) => return Err(ExportError::Taken),
            Err(Errno::NOENT) => {}
            Err(error) => return Err(error.into()),
        }
        if let Some(first) = self.links.get(&attributes.ino) {
            fs::hard_link(first, &to)?;
        } else {
            let part = self.target.join(parent).join(PART);
            let made = self
                .make(&part, attributes)
                .and_then(|()| self.set_attributes(&part, path, attributes))
                .and_then(|()| publish(&part, &to));
            if made.is_err() {
                let _ = fs::remove_file(&part);
            }
            made?;
            self.links.insert(attributes.ino, to);
        }
        self.done.written += 1;
        Ok(())
    }

    /// Creates a directory and its parents if they do not exist.
    fn directory(&mut self, path: &Path) -> Result<(), ExportError> {
        if self.known.contains(path) {
            return Ok(());
        }
        if let Some(parent) = path.parent() {
            self.directory(parent)?;
        }
        let to = self.target.join(path);
        match DirBuilder::new().mode(0o700).create(&to) {
            Ok(()) => {
                let found = super::changes::lookup(self.from.filesystem.namespace(), path);
                let attributes = found.map_err(FsError::from)?.ok_or(FsError::NotFound)?;
                self.made.push((path.to_owned(), attributes));
                self.done.written += 1;
            }
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                if !fs::symlink_metadata(&to)?.is_dir() {
                    return Err(ExportError::Taken);
                }
            }
            Err(error) => return Err(error.into()),
        }
        self.known.insert(path.to_owned());
        Ok(())
    }

    fn make(&mut self, part: &Path, attributes: &Attributes) -> Result<(), ExportError> {
        // An export that was killed may have left this file.
        match fs::remove_file(part) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
            _ => {}
        }
        match attributes.kind() {
            libc::S_IFREG => self.copy(part, attributes),
            libc::S_IFLNK => {
                let target = self.from.filesystem.readlink(attributes.ino)?;
                Ok(symlink(std::ffi::OsStr::from_bytes(&target), part)?)
            }
            _ => Ok(local_file::make_special(part, attributes)?),
        }
    }

    /// Reads the beginning of a range of a file.
    fn read_part(&self, ino: Ino, range: Range<u64>) -> Result<Vec<u8>, ExportError> {
        let filesystem = &self.from.filesystem;
        let bytes = usize::try_from((range.end - range.start).min(COPY_BYTES));
        let mut buffer = vec![0; bytes.unwrap_or(usize::MAX)];
        let read = filesystem.read(ino, range.start, &mut buffer)?;
        let whole = filesystem.complete(buffer, read.missing);
        Ok(self.runtime.block_on(whole)?)
    }

    /// Whether an exported file of the same size and mtime is this version. Some programs set the mtime back after a
    /// change. The ctime then differs from it, and only the contents can tell.
    fn has_contents(&self, exported: &Path, attributes: &Attributes) -> Result<bool, ExportError> {
        if attributes.kind() != libc::S_IFREG || attributes.ctime == attributes.mtime {
            return Ok(true);
        }
        let (file, mut at) = (File::open(exported)?, 0);
        while at < attributes.size {
            let wanted = self.read_part(attributes.ino, at..attributes.size)?;
            let mut found = vec![0; wanted.len()];
            file.read_exact_at(&mut found, at)?;
            if found != wanted {
                return Ok(false);
            }
            at += wanted.len() as u64;
        }
        Ok(true)
    }

    /// Copies the contents and keeps holes.
    fn copy(&mut self, part: &Path, attributes: &Attributes) -> Result<(), ExportError> {
        let ino = attributes.ino;
        let filesystem = &self.from.filesystem;
        let file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(part)?;
        let mut at = 0;
        loop {
            at = match filesystem.seek_exact(ino, at, Seek::Data) {
                Err(FsError::NoDataThere) => break,
                found => found?,
            };
            let end = filesystem.seek_exact(ino, at, Seek::Hole)?;
            while at < end {
                let part = self.read_part(ino, at..end)?;
                file.write_all_at(&part, at)?;
                at += part.len() as u64;
                self.done.bytes += part.len() as u64;
            }
        }
        Ok(file.set_len(attributes.size)?)
    }

    /// Sets the owner (only as root), extended attributes, mode and times.
    fn set_attributes(
        &mut self,
        to: &Path,
        path: &Path,
        attributes: &Attributes,
    ) -> Result<(), ExportError> {
        let xattrs = xattrs_of(&self.from.filesystem, attributes)?;
        for (lacking, errno) in LocalFile::At(to).restore(&LocalAttributes::of(attributes, xattrs))
        {
            if self.is_root || lacking != Lacking::Owner {
                self.problem(path, format!("written, but without {lacking}: {errno}"));
            }
        }
        Ok(())
    }

    /// Sets the attributes of the directories, deepest first, and syncs the disk, because the originals may be removed
    /// after the export.
    fn finish(mut self) -> Exported {
        for (path, attributes) in std::mem::take(&mut self.made).into_iter().rev() {
            let to = self.target.join(&path);
            if let Err(error) = self.set_attributes(&to, &path, &attributes) {
                self.problem(&path, error.to_string());
            }
        }
        // The target is created with the first file.
        if self.known.is_empty() {
            return self.done;
        }
        let target = File::open(self.target);
        if let Err(error) = target.and_then(|target| Ok(rustix::fs::syncfs(target)?)) {
            self.problem(
                Path::new("."),
                format!("the exported files may not be durable yet: {error}"),
            );
        }
        self.done
    }
}

/// Renames the finished file to its final name unless that exists.
fn publish(part: &Path, to: &Path) -> Result<(), ExportError> {
    match local_file::publish(part, CWD, to.as_os_str()) {
        Err(Errno::EXIST) => Err(ExportError::Taken),
        published => Ok(published?),
    }
}
