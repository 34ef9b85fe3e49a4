//! Carries out the steps of the plan in the order of the data. Other threads read ahead while this one writes.

use super::compare::Comparisons;
use super::fill_in::IncompleteFile;
use super::plan::{CopyStep, FILLED, INCOMPLETE, PlannedFile, StepAction, WINDOW_BYTES, numbered};
use super::target::split;
use super::work_dir::DataPosition;
use super::written::WrittenPath;
use super::{ExtractProgress, Extraction};
use crate::disks::DiskError;
use crate::disks::contents::DiskContents;
use crate::disks::versions::ContentChange;
use crate::local_file::{self, xattrs_of};
use bytes::Bytes;
use qsfs_fs::internal::{LocalAttributes, LocalFile};
use qsfs_fs::namespace::{Attributes, Ino};
use rustix::io::Errno;
use std::collections::{HashMap, VecDeque};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// The number of batches that are read ahead.
const READ_AHEAD: usize = 4;
/// The most steps that are read together.
const BATCH_STEPS_MAX: usize = 4_096;
/// After a failed read, bytes are tried in pieces of this size, which is that of the smallest chunks.
const RETRY_BYTES: u64 = 64 << 10;
/// The finished files are synced and get their names after this time, or when there are so many.
const SAVE_EVERY: Duration = Duration::from_secs(5);
const FINISHED_MAX: usize = 20_000;

/// A step, and those of its bytes that could be read. Each run of bytes has its offset within the step.
type ReadStep = (CopyStep, Vec<(u64, Bytes)>);

/// What keeps a part from becoming its file.
#[derive(Debug, Clone, Copy)]
enum PartFault {
    /// The disks lack so many of its bytes.
    Missing(u64),
    /// The target has refused a write.
    Refused(Errno),
}

/// The parts that this run has begun, and that have no name yet.
struct OpenParts {
    /// The part that was written last.
    last: Option<(Ino, File)>,
    faults: HashMap<Ino, PartFault>,
    /// Parts that wait for the next sync, each with the number of its missing bytes.
    finished: Vec<(PlannedFile, u64)>,
    saved_at: Instant,
}

pub(super) fn errno_of(error: &io::Error) -> Errno {
    Errno::from_io_error(error).unwrap_or(Errno::IO)
}

/// Whether two steps lie in the same window of the same datafile.
fn share_window(one: &CopyStep, other: &CopyStep) -> bool {
    let window = |step: &CopyStep| (step.position.0, step.position.1 / WINDOW_BYTES);
    window(one) == window(other)
}

/// Reads the bytes of steps that share a window. Reads as much as possible if some are missing.
async fn read_batch(contents: Arc<DiskContents>, steps: Vec<CopyStep>) -> Vec<ReadStep> {
    let (datafile, start) = steps[0].position;
    let ends = steps.iter().map(|step| step.position.1 + step.bytes);
    let end = ends.max().unwrap_or(start);
    let all = match end > start {
        true => contents.read(datafile, start..end).await.ok(),
        false => Some(Bytes::new()),
    };
    let mut read = Vec::new();
    for step in steps {
        let from = step.position.1;
        let mut runs = Vec::new();
        if let Some(all) = &all {
            let at = |offset| usize::try_from(offset - start).expect("a window fits into memory");
            runs.push((0, all.slice(at(from)..at(from + step.bytes))));
        } else {
            let mut at = from;
            while at < from + step.bytes {
                let until = (at + 1)
                    .next_multiple_of(RETRY_BYTES)
                    .min(from + step.bytes);
                let found = contents.read(datafile, at..until).await;
                runs.extend(found.map(|bytes| (at - from, bytes)));
                at = until;
            }
        }
        read.push((step, runs));
    }
    read
}

impl Extraction<'_> {
    /// Copies all planned files, and gives them their names.
    pub(super) fn copy_all(&mut self, runtime: &Handle) -> Result<(), DiskError> {
        let plan = Arc::clone(&self.plan);
        let steps = plan.with_prefix::<CopyStep>(&[self.source().1]);
        let mut steps = steps.map(|row| row.map(|(_, step)| step)).peekable();
        if let Some(Ok(first)) = steps.peek() {
            self.parts.begin_at(first.position)?;
        }
        let mut open = OpenParts {
            last: None,
            faults: HashMap::new(),
            finished: Vec::new(),
            saved_at: Instant::now(),
        };
        let mut reading = VecDeque::new();
        let mut comparisons = Comparisons::default();
        loop {
            while reading.len() < READ_AHEAD
                && let Some(first) = steps.next()
            {
                let mut batch = vec![first?];
                while batch.len() < BATCH_STEPS_MAX
                    && let Some(step) = steps.next_if(|step| {
                        step.as_ref()
                            .is_ok_and(|step| share_window(step, &batch[0]))
                    })
                {
                    batch.push(step?);
                }
                let position = batch[0].position;
                let contents = Arc::clone(&self.source().0.contents);
                reading.push_back((position, runtime.spawn(read_batch(contents, batch))));
            }
            let Some((position, batch)) = reading.pop_front() else {
                return self.name_finished(&mut open);
            };
            if open.finished.len() >= FINISHED_MAX || open.saved_at.elapsed() >= SAVE_EVERY {
                self.save(&mut open, position)?;
            }
            let batch = runtime.block_on(batch);
            let batch = batch.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
            if let Some(reason) = self.volume.contents.source.outage() {
                // The files are not incomplete; the next run continues here.
                self.save(&mut open, position)?;
                return Err(DiskError::Outage(reason));
            }
            let bytes = batch.iter().map(|(step, _)| step.bytes).sum();
            for (step, runs) in batch {
                let done = match step.action {
                    StepAction::Write => self.write_step(&mut open, step, &runs),
                    StepAction::Compare => self.compare_step(&mut comparisons, &step, &runs),
                };
                if let Err(error) = done {
                    // The next run need not repeat these files. The first error is the one to report.
                    let _ = self.name_finished(&mut open);
                    return Err(error);
                }
            }
            (self.progress)(ExtractProgress::Copied(bytes));
        }
    }

    /// Makes everything before `position` durable, so that the next run can continue there.
    fn save(&mut self, open: &mut OpenParts, position: DataPosition) -> Result<(), DiskError> {
        let mut incomplete: Vec<_> = open.faults.keys().copied().collect();
        // The renames below are not durable yet.
        let finished = open.finished.iter().filter(|(_, missing)| *missing > 0);
        incomplete.extend(finished.map(|(file, _)| file.attributes.ino));
        self.name_finished(open)?;
        open.saved_at = Instant::now();
        self.parts.save(position, incomplete)
    }

    fn open_part<'a>(&self, open: &'a mut OpenParts, ino: Ino) -> Result<&'a File, Errno> {
        let file = match open.last.take().filter(|(last, _)| *last == ino) {
            Some((_, file)) => file,
            None => File::options()
                .write(true)
                .create(true)
                .truncate(false)
                .mode(0o600)
                .custom_flags(libc::O_NOFOLLOW)
                .open(self.parts.path(ino))
                .map_err(|error| errno_of(&error))?,
        };
        Ok(&open.last.insert((ino, file)).1)
    }

    fn write_step(
        &mut self,
        open: &mut OpenParts,
        step: CopyStep,
        runs: &[(u64, Bytes)],
    ) -> Result<(), DiskError> {
        let mut missing_bytes = step.bytes;
        for (offset, bytes) in runs.iter().filter(|(_, bytes)| !bytes.is_empty()) {
            missing_bytes -= bytes.len() as u64;
            let written = self.open_part(open, step.ino).and_then(|part| {
                let written = part.write_all_at(bytes, step.start + offset);
                written.map_err(|error| errno_of(&error))
            });
            if let Err(errno) = written {
                self.reporter.check_fatal(errno)?;
                open.faults.insert(step.ino, PartFault::Refused(errno));
            }
        }
        if missing_bytes > 0
            && let PartFault::Missing(sum) =
                open.faults.entry(step.ino).or_insert(PartFault::Missing(0))
        {
            *sum += missing_bytes;
            self.unreadable.insert(step.position.0);
        }
        let ends_file = |file: &PlannedFile| step.start + step.bytes == file.attributes.size;
        match step.finishes {
            Some(file) => {
                let has_size = missing_bytes == 0 && ends_file(&file);
                self.finish_part(open, file, has_size)
            }
            None => Ok(()),
        }
    }

    /// Returns the attributes that a file gets. The extended ones are from the same state as the others.
    pub(super) fn file_attributes(&self, file: &PlannedFile) -> Result<LocalAttributes, DiskError> {
        let (volume, ino) = match file.earlier {
            Some((ino, ContentChange::Changed)) => (self.source().0, ino),
            _ => (self.volume, file.attributes.ino),
        };
        let attributes = Attributes {
            ino,
            ..file.attributes
        };
        let mut wanted =
            LocalAttributes::of(&attributes, xattrs_of(&volume.filesystem, &attributes)?);
        if file.is_closed {
            wanted.close_to_others();
        }
        Ok(wanted)
    }

    /// Gives a part its size and its attributes. `has_size` says that its last byte was just written.
    fn finish_part(
        &mut self,
        open: &mut OpenParts,
        file: PlannedFile,
        has_size: bool,
    ) -> Result<(), DiskError> {
        let filesystem = &self.volume.filesystem;
        let attributes = &file.attributes;
        let part = self.parts.path(attributes.ino);
        let mut wanted = self.file_attributes(&file)?;
        let fault = open.faults.remove(&attributes.ino);
        let missing_bytes = match fault {
            Some(PartFault::Missing(bytes)) => bytes,
            _ => 0,
        };
        if missing_bytes > 0 {
            // Nobody should run a program that has holes.
            wanted.mode &= !0o7111;
        }
        let by_path = |()| LocalFile::At(&part).restore(&wanted);
        let lacking = match (fault, attributes.kind()) {
            (Some(PartFault::Refused(errno)), _) => Err(errno),
            (_, libc::S_IFREG) => self.open_part(open, attributes.ino).and_then(|part| {
                // A filesystem without holes would fill a file of which nothing is left with zeros.
                if !has_size && (missing_bytes == 0 || missing_bytes < attributes.allocated) {
                    rustix::fs::ftruncate(part, attributes.size)?;
                }
                Ok(LocalFile::Open(part.as_fd()).restore(&wanted))
            }),
            (_, libc::S_IFLNK) => {
                let target = filesystem.readlink(attributes.ino)?;
                rustix::fs::symlink(target, &part).map(by_path)
            }
            _ => local_file::make_special(&part, attributes).map(by_path),
        };
        open.last = None;
        match self.reporter.check(file.path.path(), lacking)? {
            Some(lacking) => {
                // An unchanged file replaces its incomplete copy, which has lacked the same attributes.
                if file.earlier.is_none() || file.outdated().is_some() {
                    self.reporter.lacking(file.path.path(), lacking)?;
                }
                open.finished.push((file, missing_bytes));
            }
            None => drop(fs::remove_file(part)),
        }
        Ok(())
    }

    /// Syncs the parts, and moves the finished ones to their places.
    fn name_finished(&mut self, open: &mut OpenParts) -> Result<(), DiskError> {
        // Some filesystems in FUSE cannot rename or remove a file that is open.
        open.last = None;
        self.parts.sync()?;
        for (file, missing_bytes) in std::mem::take(&mut open.finished) {
            let part = self.parts.path(file.attributes.ino);
            let is_unsent = self.volume.filesystem.is_incomplete(file.attributes.ino)?;
            match missing_bytes {
                0 if !is_unsent => self.name_complete(&part, &file)?,
                _ => self.name_incomplete(&part, &file, missing_bytes)?,
            }
        }
        self.written.flush()
    }

    /// Moves a part to a path in the target. Returns false if that has failed, and was reported.
    fn move_part(&mut self, part: &Path, path: &Path) -> Result<bool, DiskError> {
        let (dir, name) = split(path);
        let dir = self.target.directory(dir);
        let moved = dir.and_then(|dir| local_file::publish(part, dir, name));
        let is_moved = self.reporter.check(path, moved)?.is_some();
        if !is_moved {
            let _ = fs::remove_file(part);
        }
        Ok(is_moved)
    }

    /// Gives a part that is complete and durable the name of its file.
    pub(super) fn name_complete(
        &mut self,
        part: &Path,
        file: &PlannedFile,
    ) -> Result<(), DiskError> {
        let path = file.path.path();
        if file.has_incomplete
            && self
                .target
                .has_copy_of(path, &file.attributes, File::open(part))
        {
            let _ = fs::remove_file(part);
            self.reporter.report.known += 1;
        } else if self.move_part(part, path)? {
            self.reporter.report.written += 1;
            if file.attributes.kind() == libc::S_IFREG {
                self.reporter.report.bytes += file.attributes.size;
            }
        } else {
            return Ok(());
        }
        if file.outdated().is_none() {
            self.written.add(WrittenPath::File(path));
        }
        if file.earlier.is_some() {
            self.plan
                .insert(&numbered(FILLED, file.attributes.ino.0), file)?;
        }
        if file.has_incomplete && file.outdated().is_none() {
            let incomplete = self.incomplete_path(file)?;
            let _ = self.target.remove(&incomplete);
        }
        Ok(())
    }

    fn name_incomplete(
        &mut self,
        part: &Path,
        file: &PlannedFile,
        missing_bytes: u64,
    ) -> Result<(), DiskError> {
        let key = numbered(INCOMPLETE, file.attributes.ino.0);
        // If the version in the complete state is damaged, it counts only if it has more of the same bytes.
        if let Some((_, missing_before)) = self.plan.get::<IncompleteFile>(&key)?
            && (file.outdated().is_some() || missing_before <= missing_bytes)
        {
            let _ = fs::remove_file(part);
            return Ok(());
        }
        self.plan.insert(&key, &(file, missing_bytes))?;
        let path = self.incomplete_path(file)?;
        if let Ok(Some(earlier)) = self.target.stat(&path) {
            // An earlier run with other disks may have got more of the file.
            let blocks = fs::metadata(part).map_or(0, |found| found.blocks());
            if i128::from(earlier.st_blocks) > i128::from(blocks) {
                let _ = fs::remove_file(part);
                return Ok(());
            }
            let _ = self.target.remove(&path);
        }
        self.move_part(part, &path).map(drop)
    }
}
