//! Compares a file that the target has already with the volume. Its size and time prove nothing, unless an extraction
//! has written it: it may be of another state, or lie in a damaged volume.

use super::Extraction;
use super::plan::{COMPARED, CopyStep, PlannedFile, PlannedPath, UNCONFIRMED, numbered};
use super::report::FileFault;
use super::written::WrittenPath;
use crate::disks::DiskError;
use bytes::Bytes;
use qsfs_fs::filesystem::{FsError, Seek};
use qsfs_fs::namespace::Ino;
use rustix::fs::SeekFrom;
use rustix::io::Errno;
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

/// A hole is compared in blocks of this size.
const HOLE_BLOCK_BYTES: u64 = 256 << 10;

/// The files whose comparison has begun.
#[derive(Default)]
pub(super) struct Comparisons {
    /// The file that was read last.
    last: Option<(Ino, File)>,
    faults: HashMap<Ino, FileFault>,
}

fn has_bytes(file: &File, offset: u64, expected: &[u8]) -> io::Result<bool> {
    let mut found = vec![0; expected.len()];
    file.read_exact_at(&mut found, offset)
        .map(|()| found == expected)
}

fn has_zeros(file: &File, mut range: Range<u64>) -> io::Result<bool> {
    loop {
        range.start = match rustix::fs::seek(file, SeekFrom::Data(range.start)) {
            Err(Errno::NXIO) => range.end,
            found => found.unwrap_or(range.start),
        };
        let bytes = range.end.saturating_sub(range.start).min(HOLE_BLOCK_BYTES);
        if bytes == 0 {
            return Ok(true);
        }
        if !has_bytes(
            file,
            range.start,
            &vec![0; usize::try_from(bytes).unwrap_or(0)],
        )? {
            return Ok(false);
        }
        range.start += bytes;
    }
}

fn fault_of(is_equal: io::Result<bool>) -> Option<FileFault> {
    match is_equal {
        Ok(true) => None,
        Ok(false) => Some(FileFault::Taken),
        Err(_) => Some(FileFault::Unreadable),
    }
}

impl Extraction<'_> {
    /// Lists an existing file that admits somebody whom the volume keeps out.
    pub(super) fn report_open_file(&mut self, file: &PlannedFile) -> Result<(), DiskError> {
        let (path, wanted) = (file.path.path(), &file.attributes);
        if wanted.kind() != libc::S_IFREG || !self.target.features.has_permissions {
            return Ok(());
        }
        let Ok(Some(found)) = self.target.stat(path) else {
            return Ok(());
        };
        let has_former_owner = self.follows_other_state
            && nix::unistd::geteuid().is_root()
            && (found.st_uid, found.st_gid) != (wanted.uid, wanted.gid);
        match has_former_owner || found.st_mode & 0o077 & !wanted.mode != 0 {
            true => self.reporter.problem(path, FileFault::MoreOpen),
            false => Ok(()),
        }
    }

    fn compared_file<'a>(
        &mut self,
        open: &'a mut Comparisons,
        ino: Ino,
    ) -> Result<io::Result<&'a File>, DiskError> {
        let file = match open.last.take().filter(|(last, _)| *last == ino) {
            Some((_, file)) => Ok(file),
            None => {
                let path = self.plan.get::<PlannedPath>(&numbered(COMPARED, ino.0))?;
                path.map_or(Err(Errno::NOENT), |path| self.target.open_file(path.path()))
            }
        };
        Ok(file
            .map(|file| &open.last.insert((ino, file)).1)
            .map_err(Into::into))
    }

    /// Returns what is wrong with the places at which a file of the volume has holes.
    fn compare_holes(
        &mut self,
        open: &mut Comparisons,
        file: &PlannedFile,
    ) -> Result<Option<FileFault>, DiskError> {
        let (ino, size) = (file.attributes.ino, file.attributes.size);
        let filesystem = &self.volume.filesystem;
        let seek = |from, what| match filesystem.seek_exact(ino, from, what) {
            Err(FsError::NoDataThere) => Ok(size),
            found => found,
        };
        let mut at = seek(0, Seek::Hole)?;
        while at < size {
            let end = seek(at, Seek::Data)?;
            if let Some(fault) = fault_of(
                self.compared_file(open, ino)?
                    .and_then(|found| has_zeros(found, at..end)),
            ) {
                return Ok(Some(fault));
            }
            at = seek(end, Seek::Hole)?;
        }
        Ok(None)
    }

    /// Compares the bytes of a step that could be read. The last step of a file reports the result.
    pub(super) fn compare_step(
        &mut self,
        open: &mut Comparisons,
        step: &CopyStep,
        runs: &[(u64, Bytes)],
    ) -> Result<(), DiskError> {
        let mut fault = open.faults.remove(&step.ino);
        for (offset, bytes) in runs {
            if matches!(fault, None | Some(FileFault::Unconfirmed)) && !bytes.is_empty() {
                let found = self.compared_file(open, step.ino)?;
                fault =
                    fault_of(found.and_then(|found| has_bytes(found, step.start + offset, bytes)))
                        .or(fault);
            }
        }
        let read_bytes: u64 = runs.iter().map(|(_, bytes)| bytes.len() as u64).sum();
        fault = fault.or((read_bytes < step.bytes).then_some(FileFault::Unconfirmed));
        let Some(file) = &step.finishes else {
            open.faults.extend(fault.map(|fault| (step.ino, fault)));
            return Ok(());
        };
        if fault.is_none() {
            fault = self.compare_holes(open, file)?;
        }
        open.last = None;
        let Some(fault) = fault else {
            self.written.add(WrittenPath::File(file.path.path()));
            self.reporter.report.known += 1;
            return Ok(());
        };
        self.plan.insert(&numbered(UNCONFIRMED, step.ino.0), &())?;
        self.reporter.problem(file.path.path(), fault)
    }
}
