//! The file in the target that says what is incomplete. It has a line for each problem: a path, a tab and a text.
//!
//! Invariant: a line is removed only by an extraction that includes its path. So the target has the file for as long as
//! any extraction into it lacks anything.

use super::plan::Root;
use super::report::escaped;
use super::work_dir::ExtractDir;
use crate::disks::DiskError;
use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, BufWriter, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

pub(super) const LIST_FILE: &str = "QSFS-INCOMPLETE.txt";

const HEAD: &str = "This directory is not exactly as the volume was. What is missing or different is listed below.\n\
    A file whose name ends in .qsfs-incomplete has zeros where its data is missing.\n\
    If you find more disks, run `qsfs extract` again with all of them. Give the same --to, unless a line says that\n\
    changes are missing or that a file is outdated. Then give a new directory, because an extraction never replaces\n\
    or removes a file. If you will not extract again, you can remove this file and the directory .qsfs-extract.\n\n";
const UNFINISHED: &str =
    "the extraction has not finished, so files are missing; repeat the command";

/// The paths that an extraction was asked for, as the list has them.
pub(super) struct Scope {
    roots: Vec<String>,
    /// The directory of the snapshots, which lies within no other path.
    snapshots: String,
}

impl Scope {
    pub(super) fn new(roots: &[Root], snapshots: &Path) -> Self {
        Self {
            roots: roots.iter().map(|root| listed(&root.path())).collect(),
            snapshots: listed(snapshots),
        }
    }

    fn includes(&self, path: &str) -> bool {
        let path = Path::new(path);
        let is_snapshot = |path: &Path| path.starts_with(&self.snapshots);
        let mut roots = self.roots.iter().map(Path::new);
        roots.any(|root| path.starts_with(root) && is_snapshot(path) == is_snapshot(root))
    }
}

fn listed(path: &Path) -> String {
    format!("/{}", escaped(path))
}

/// A list in the work directory, which can replace the one in the target.
pub(super) struct ListFile {
    draft: PathBuf,
    list: PathBuf,
    file: BufWriter<File>,
    has_lines: bool,
}

impl ListFile {
    /// Marks the paths of `scope` as unfinished in the target. Returns the list as it will be at the end, which so far
    /// has the lines of earlier extractions about other paths.
    pub(super) fn begin(dir: &ExtractDir, scope: &Scope) -> Result<Self, DiskError> {
        let mut unfinished = Self::with_other_paths(dir, scope)?;
        unfinished.add_to_all(scope, &UNFINISHED)?;
        unfinished.publish()?;
        Self::with_other_paths(dir, scope)
    }

    fn with_other_paths(dir: &ExtractDir, scope: &Scope) -> Result<Self, DiskError> {
        let draft = dir.scratch().join(LIST_FILE);
        // The names of the files may be secret.
        let mut options = File::options();
        let file = options
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&draft);
        let mut new = Self {
            file: BufWriter::new(file.map_err(DiskError::io("create", &draft))?),
            list: dir.target().join(LIST_FILE),
            draft,
            has_lines: false,
        };
        let copied = new.copy_other_paths(scope);
        copied.map_err(DiskError::io("write", &new.list))?;
        Ok(new)
    }

    fn copy_other_paths(&mut self, scope: &Scope) -> io::Result<()> {
        self.file.write_all(HEAD.as_bytes())?;
        if !fs::symlink_metadata(&self.list).is_ok_and(|found| found.is_file()) {
            return Ok(());
        }
        for line in BufReader::new(File::open(&self.list)?).split(b'\n') {
            let line = String::from_utf8_lossy(&line?).into_owned();
            if let Some((path, _)) = line.split_once('\t')
                && !scope.includes(path)
            {
                writeln!(self.file, "{line}")?;
                self.has_lines = true;
            }
        }
        Ok(())
    }

    pub(super) fn add(&mut self, path: &Path, text: &dyn Display) -> Result<(), DiskError> {
        self.add_line(&listed(path), text)
    }

    /// Adds a text that concerns all paths of an extraction.
    pub(super) fn add_to_all(
        &mut self,
        scope: &Scope,
        text: &dyn Display,
    ) -> Result<(), DiskError> {
        let mut roots = scope.roots.iter();
        roots.try_for_each(|root| self.add_line(root, text))
    }

    fn add_line(&mut self, path: &str, text: &dyn Display) -> Result<(), DiskError> {
        self.has_lines = true;
        writeln!(self.file, "{path}\t{text}").map_err(DiskError::io("write", &self.draft))
    }

    /// Puts this list into the target, and returns its path. Without any line, it removes the list of the target.
    pub(super) fn publish(mut self) -> Result<Option<PathBuf>, DiskError> {
        if !self.has_lines {
            return match fs::remove_file(&self.list) {
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    Err(DiskError::io("remove", &self.list)(error))
                }
                _ => Ok(None),
            };
        }
        let synced = self
            .file
            .flush()
            .and_then(|()| self.file.get_ref().sync_data());
        drop(self.file);
        let renamed = synced.and_then(|()| fs::rename(&self.draft, &self.list));
        renamed.map_err(DiskError::io("write", &self.list))?;
        Ok(Some(self.list))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_extraction_includes_what_is_below_its_paths_but_no_other_snapshots() {
        let includes = |root: &str, path| {
            let scope = Scope {
                roots: vec![root.to_owned()],
                snapshots: "/.snapshots".to_owned(),
            };
            scope.includes(path)
        };
        assert!(includes("/", "/") && includes("/", "/a/b") && includes("/a", "/a/b"));
        assert!(!includes("/a", "/") && !includes("/a", "/ab"));
        assert!(!includes("/", "/.snapshots/x/a") && includes("/.snapshots", "/.snapshots/x/a"));
    }
}
