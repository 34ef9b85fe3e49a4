//! What follows the copy: further hard links, and the list of what is missing.

use super::Extraction;
use super::copy::errno_of;
use super::directories::DirectoryOrigin;
use super::other_files::STATE_XATTR;
use super::plan::{LINKS, PlannedDirectory, PlannedFile, PlannedLink, UNCONFIRMED, numbered};
use super::report::{ExtractReport, FileFault, Reporter};
use super::target::{Existing, Target};
use super::work_dir::{ExtractDir, KeptWork, sync_filesystem};
use super::written::WrittenPath;
use crate::disks::DiskError;
use qsfs_fs::internal::{LocalAttributes, LocalFile};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;

impl Extraction<'_> {
    /// Gives the complete files their further names.
    pub(super) fn link_all(&mut self) -> Result<(), DiskError> {
        let plan = Arc::clone(&self.plan);
        for row in plan.with_prefix::<PlannedLink>(&[LINKS]) {
            let (_, (mut file, first)) = row?;
            if let Some(filled) = self.filled(file.attributes.ino)? {
                file.attributes = filled.attributes;
                file.earlier = filled.earlier;
            }
            let path = file.path.path();
            let existing = self.existing(&file)?;
            if existing == Ok(Existing::Other) {
                self.reporter.problem(path, FileFault::Taken)?;
                continue;
            }
            if let Some(fault) = file.outdated() {
                self.reporter.problem(path, fault)?;
            }
            let is_known = file.attributes.kind() != libc::S_IFREG
                || self.written.has(WrittenPath::File(path))?;
            if existing == Ok(Existing::Same) && is_known {
                self.reporter.report.known += 1;
                continue;
            }
            if self.target.existing(first.path(), &file.attributes) != Ok(Existing::Same)
                || self
                    .plan
                    .get::<()>(&numbered(UNCONFIRMED, file.attributes.ino.0))?
                    .is_some()
            {
                let fault = FileFault::LinkToIncomplete(first.path().to_owned());
                self.reporter.problem(path, fault)?;
                continue;
            }
            match existing {
                Ok(Existing::Same) => self.compare_link(first.path(), &file)?,
                _ => self.link(first.path(), &file)?,
            }
        }
        self.written.flush()
    }

    /// Checks a further name that the target has already.
    fn compare_link(&mut self, first: &Path, file: &PlannedFile) -> Result<(), DiskError> {
        let path = file.path.path();
        let [one, other] = [first, path].map(|path| Some(self.target.stat(path).ok()??.st_ino));
        let first = self.target.open_file(first).map_err(Into::into);
        if (one.is_some() && one == other) || self.target.has_copy_of(path, &file.attributes, first)
        {
            self.reporter.report.known += 1;
            return Ok(());
        }
        self.reporter.problem(path, FileFault::Taken)
    }

    fn link(&mut self, first: &Path, file: &PlannedFile) -> Result<(), DiskError> {
        let (path, is_regular) = (file.path.path(), file.attributes.kind() == libc::S_IFREG);
        let is_open = |found: rustix::fs::Stat| found.st_mode & 0o077 != 0;
        // A link would have the rights of the first name.
        if is_regular
            && file.is_closed
            && self.target.stat(first).ok().flatten().is_none_or(is_open)
        {
            return self.copy_instead_of_link(first, file);
        }
        match self.target.link(first, path) {
            Err(Errno::PERM | Errno::NOTSUP | Errno::NOSYS | Errno::MLINK) if is_regular => {
                self.copy_instead_of_link(first, file)
            }
            linked => {
                let is_linked = self.reporter.check(path, linked)?.is_some();
                self.reporter.report.written += u64::from(is_linked);
                Ok(())
            }
        }
    }

    /// Serves filesystems without hard links, such as exFAT.
    fn copy_instead_of_link(&mut self, first: &Path, file: &PlannedFile) -> Result<(), DiskError> {
        let wanted = self.file_attributes(file)?;
        let part = self.parts.path(file.attributes.ino);
        let copied = self.target.open_file(first).and_then(|mut from| {
            let mut copy = || -> io::Result<_> {
                let mut to = File::create(&part)?;
                io::copy(&mut from, &mut to)?;
                let lacking = LocalFile::Open(to.as_fd()).restore(&wanted);
                to.sync_all().map(|()| lacking)
            };
            copy().map_err(|error| errno_of(&error))
        });
        let Some(lacking) = self.reporter.check(file.path.path(), copied)? else {
            let _ = fs::remove_file(part);
            return Ok(());
        };
        self.reporter.lacking(file.path.path(), lacking)?;
        self.name_complete(&part, file)
    }

    pub(super) fn into_copied(self, root: &PlannedDirectory) -> Result<CopiedFiles, DiskError> {
        let mut attributes = self.directory_attributes(root)?;
        attributes.xattrs.retain(|(name, _)| name != STATE_XATTR);
        Ok(CopiedFiles {
            root: (root.origin == DirectoryOrigin::Own).then_some(attributes),
            target: self.target,
            reporter: self.reporter,
        })
    }
}

/// An extraction that has copied all files, and needs no temporary file any more.
pub struct CopiedFiles {
    target: Target,
    reporter: Reporter,
    /// The attributes of the root of the volume, if the target gets them.
    root: Option<LocalAttributes>,
}

impl CopiedFiles {
    /// Leaves the list of what is missing, and removes the work directory.
    pub fn end(self, dir: ExtractDir) -> Result<ExtractReport, DiskError> {
        let path = dir.target().to_owned();
        let report = self.reporter.end()?;
        let has_note =
            rustix::fs::fgetxattr(self.target.root(), STATE_XATTR, &mut [0; 64][..]).is_ok();
        dir.end(if report.problem_count > report.unsupported {
            KeptWork::Progress
        } else if has_note || self.target.features.has_permissions {
            KeptWork::Nothing
        } else {
            KeptWork::State
        })?;
        if let Some(attributes) = &self.root {
            LocalFile::Open(self.target.root()).restore(attributes);
        }
        sync_filesystem(self.target.root())
            .map_err(DiskError::io("sync the filesystem of", &path))?;
        Ok(report)
    }
}
