//! One copy of a segment: framed files that are named after their first entry, and the empty file `fenced`.
//!
//! There is always at least one framed file, so that the number of the next entry is known.

use crate::protocol::{READ_BYTES, ReplicaError};
use bytes::Bytes;
use qsfs_disk::datafile::{Datafile, DatafileError, DatafileHeader, Tail};
use qsfs_disk::media::{Media, OpenMode};
use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;

/// Size at which the next file begins. Space is freed by whole files.
const FILE_BYTES: u64 = 16 << 20;
const KIND_ENTRY: u8 = 1;
const FENCE_FILE: &str = "fenced";

pub(super) const fn header(first: u64) -> DatafileHeader {
    DatafileHeader {
        purpose: *b"QSTL",
        id: first,
    }
}

#[derive(Debug)]
struct EntryFile {
    first: u64,
    file: Datafile,
    /// The offsets of the durable entries in the file.
    offsets: Vec<u64>,
}

impl EntryFile {
    fn next(&self) -> u64 {
        self.first + self.offsets.len() as u64
    }
}

#[derive(Debug)]
pub(super) struct SegmentFiles {
    media: Arc<dyn Media>,
    dir: PathBuf,
    files: VecDeque<EntryFile>,
    fenced: bool,
}

impl SegmentFiles {
    fn empty(media: &Arc<dyn Media>, dir: PathBuf) -> Self {
        Self {
            media: Arc::clone(media),
            fenced: media.exists(&dir.join(FENCE_FILE)),
            dir,
            files: VecDeque::new(),
        }
    }

    pub(super) fn create(media: &Arc<dyn Media>, dir: PathBuf) -> Result<Self, ReplicaError> {
        // The path of a disk that is gone may now be on the system disk, or on its empty replacement.
        if !dir.parent().is_some_and(|parent| media.exists(parent)) {
            return Err(ReplicaError::failed("the directory is missing"));
        }
        media.create_dir_all(&dir).map_err(ReplicaError::failed)?;
        let mut segment = Self::empty(media, dir);
        segment.add_file()?;
        Ok(segment)
    }

    /// Opens and verifies a copy. Fails if anything is damaged, because a copy that seemed to end early would make a
    /// takeover lose entries.
    pub(super) fn open(media: &Arc<dyn Media>, dir: PathBuf) -> Result<Self, ReplicaError> {
        let mut segment = Self::empty(media, dir);
        for name in media.list(&segment.dir).map_err(ReplicaError::failed)? {
            let Ok(first) = u64::from_str_radix(&name, 16) else {
                continue;
            };
            let (path, mut offsets) = (segment.dir.join(name), Vec::new());
            let (file, found) = match Datafile::open_visiting(
                media,
                &path,
                header(first),
                Tail::Cut,
                &mut |frame| offsets.push(frame.offset),
            ) {
                Err(DatafileError::NoHeader {
                    never_born: true, ..
                }) => {
                    media.remove(&path).map_err(ReplicaError::failed)?;
                    continue;
                }
                opened => opened.map_err(ReplicaError::failed)?,
            };
            if !found.damaged.is_empty()
                || segment
                    .files
                    .back()
                    .is_some_and(|before| before.next() != first)
            {
                return Err(ReplicaError::Failed(format!(
                    "its copy of the tail is damaged in or before {}",
                    path.display()
                )));
            }
            segment.files.push_back(EntryFile {
                first,
                file,
                offsets,
            });
        }
        if segment.files.is_empty() {
            Err(ReplicaError::Unknown)
        } else {
            Ok(segment)
        }
    }

    pub(super) fn first(&self) -> u64 {
        self.files.front().map_or(0, |oldest| oldest.first)
    }

    pub(super) fn next(&self) -> u64 {
        self.files.back().map_or(0, EntryFile::next)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.files.iter().map(|part| part.file.len()).sum()
    }

    fn add_file(&mut self) -> Result<(), ReplicaError> {
        let first = self.next();
        let file = Datafile::create(
            &self.media,
            &self.dir.join(format!("{first:016x}")),
            header(first),
        )
        .map_err(ReplicaError::failed)?;
        self.files.push_back(EntryFile {
            first,
            file,
            offsets: Vec::new(),
        });
        Ok(())
    }

    pub(super) fn append(&mut self, number: u64, entry: &[u8]) -> Result<(), ReplicaError> {
        if self.fenced {
            return Err(ReplicaError::Fenced);
        }
        if number != self.next() {
            return Err(ReplicaError::Failed(format!(
                "it expects entry {} of the tail, not {number}",
                self.next()
            )));
        }
        if self
            .files
            .back()
            .is_some_and(|newest| newest.file.len() >= FILE_BYTES)
        {
            self.add_file()?;
        }
        let newest = self.files.back_mut().ok_or(ReplicaError::Unknown)?;
        let offset = newest
            .file
            .append(KIND_ENTRY, &[entry])
            .map_err(ReplicaError::failed)?;
        newest.file.sync().map_err(ReplicaError::failed)?;
        newest.offsets.push(offset);
        // Without a mark, damage to the last entry would look like a write that never finished.
        newest.file.mark_idle().map_err(ReplicaError::failed)
    }

    pub(super) fn fence(&mut self) -> Result<(), ReplicaError> {
        self.fenced = true;
        let path = self.dir.join(FENCE_FILE);
        if !self.media.exists(&path) {
            self.media
                .open(&path, OpenMode::CreateNew)
                .map_err(ReplicaError::failed)?;
        }
        self.media.sync_dir(&self.dir).map_err(ReplicaError::failed)
    }

    pub(super) fn read(&self, from: u64, entries: &mut Vec<Bytes>) -> Result<(), ReplicaError> {
        let mut bytes = 0;
        for part in &self.files {
            let skipped = usize::try_from(from.saturating_sub(part.first)).unwrap_or(usize::MAX);
            for offset in part.offsets.iter().skip(skipped) {
                let entry = part
                    .file
                    .read(*offset)
                    .map_err(ReplicaError::failed)?
                    .payload;
                bytes += entry.len() + size_of::<Bytes>();
                entries.push(entry);
                if bytes >= READ_BYTES {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    pub(super) fn trim(&mut self, before: u64) -> Result<(), ReplicaError> {
        if before >= self.next()
            && self
                .files
                .back()
                .is_some_and(|newest| !newest.offsets.is_empty())
        {
            self.add_file()?;
        }
        while self.files.len() > 1 && self.files[0].next() <= before {
            self.media
                .remove(self.files[0].file.path())
                .map_err(ReplicaError::failed)?;
            self.files.pop_front();
            // Sync after each removal, so that a crash leaves no gap between the remaining files.
            self.media
                .sync_dir(&self.dir)
                .map_err(ReplicaError::failed)?;
        }
        Ok(())
    }
}
