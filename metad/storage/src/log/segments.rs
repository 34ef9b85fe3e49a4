//! The segments of the log, and an index of their entries in memory.

mod cache;
mod inspect;
mod scan;

pub use cache::{CACHED_BYTES_MAX, CACHED_ENTRIES_MAX};
pub use inspect::inspect;

use super::LogError;
use crate::durable;
use crate::environment::{CommandSet, unknown_entry};
use crate::raft::proposed::{decode_entry, encode_entry};
use crate::raft::{LogEntry, LogId, Vote};
use bytes::Bytes;
use cache::EntryCache;
use openraft::RaftLogId;
use qsfs_disk::datafile::{
    Datafile, DatafileError, DatafileHeader, DatafileReader, FRAME_HEADER_BYTES, FrameParts,
    SyncHandle,
};
use qsfs_disk::media::Media;
use qsfs_disk::page_parity::PageParity;
use scan::LogScan;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

#[doc(hidden)]
pub use crate::compat::segments::*;

/// Size at which a new segment is begun.
pub const SEGMENT_BYTES: u64 = 16 << 20;

/// Version of the entry encoding, the first byte of every entry frame.
const ENTRY_VERSION: u8 = 1;

/// The file with the id of the last purged entry.
pub(super) const PURGED_FILE: &str = "purged";

const PURPOSE: [u8; 4] = *b"RLOG";
const KIND_ENTRY: u8 = 1;
const KIND_TRUNCATE: u8 = 2;

/// Where an entry is stored.
#[derive(Debug, Clone, Copy)]
struct LogEntryLocation {
    segment: u64,
    offset: u64,
    bytes: u32,
    /// Encoded bytes of all entries since the log was opened, up to and including this one. The size of a range is the
    /// difference of two such values.
    reached: u64,
    id: LogId,
}

/// The size of a part of the log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogSize {
    /// Number of entries.
    pub entries: u64,
    /// Encoded bytes of the entries.
    pub bytes: u64,
}

impl LogSize {
    /// Whether neither value exceeds that of `most`.
    pub fn within(self, most: Self) -> bool {
        self.entries <= most.entries && self.bytes <= most.bytes
    }
}

/// Returns the total encoded bytes up to the newest entry.
fn reached(locations: &BTreeMap<u64, LogEntryLocation>) -> u64 {
    locations
        .last_key_value()
        .map_or(0, |(_, location)| location.reached)
}

/// The log on disk and its index in memory.
#[derive(Debug)]
pub struct Segments {
    media: Arc<dyn Media>,
    dir: PathBuf,
    sealed: BTreeMap<u64, DatafileReader>,
    active: Datafile,
    locations: BTreeMap<u64, LogEntryLocation>,
    keeps_parity: bool,
    cache: EntryCache,
    purged: Option<LogId>,
    segment_bytes: u64,
    program: CommandSet,
}

impl Segments {
    /// Opens or creates the log of a directory. Fails if `program` does not know one of the entries.
    pub fn open(
        media: Arc<dyn Media>,
        dir: &Path,
        segment_bytes: u64,
        program: CommandSet,
    ) -> Result<Self, LogError> {
        Self::open_after((media, dir), (segment_bytes, program), None, &mut Err)
    }

    /// Like [`Self::open`], but treats the entries up to `applied` as purged. If damage has cost a later entry,
    /// `on_damage` decides whether that is fatal. If it is not, the log ends before the damage, and must only be read.
    pub(super) fn open_after(
        (media, dir): (Arc<dyn Media>, &Path),
        (segment_bytes, program): (u64, CommandSet),
        applied: Option<LogId>,
        on_damage: &mut dyn FnMut(LogError) -> Result<(), LogError>,
    ) -> Result<Self, LogError> {
        let io = |step| {
            move |source| LogError::Io {
                step,
                path: dir.to_owned(),
                source,
            }
        };
        media.create_dir_all(dir).map_err(io("create"))?;
        let stored: Option<LogId> = durable::load_with_spare(&*media, &dir.join(PURGED_FILE))?;
        let purged = stored.max(applied);
        let mut ids: Vec<u64> = media
            .list(dir)
            .map_err(io("list"))?
            .iter()
            .filter_map(|name| u64::from_str_radix(name.strip_suffix(".log")?, 16).ok())
            .collect();
        ids.sort_unstable();
        let mut scan = LogScan::new(purged);
        let mut sealed = BTreeMap::new();
        let mut active = None;
        let mut headless = Vec::new();
        for id in &ids {
            let last = Some(id) == ids.last();
            let path = segment_path(dir, *id);
            match scan.open_segment(&media, &path, *id, program) {
                Ok(datafile) if last => active = Some(datafile),
                Ok(datafile) => {
                    sealed.insert(*id, datafile.reader());
                }
                // The node crashed while it created this segment, so it never held an entry.
                Err(LogError::Segment(DatafileError::NoHeader {
                    never_born: true, ..
                })) if last => remove_segment(&*media, &path)?,
                Err(error @ LogError::Segment(DatafileError::NoHeader { .. })) => {
                    headless.push(path);
                    scan.note_damage(error);
                }
                Err(error) => return Err(error),
            }
        }
        match scan.finish() {
            Some(damage) => on_damage(damage)?,
            // These segments hold only purged entries.
            None if purged == stored => {
                for path in headless {
                    remove_segment(&*media, &path)?;
                }
            }
            None => {}
        }
        let active = match active {
            Some(mut active) => {
                reserve(&mut active, segment_bytes);
                active
            }
            None => create_segment(
                &media,
                dir,
                ids.last().map_or(1, |last| last + 1),
                segment_bytes,
            )?,
        };
        Ok(Self {
            media,
            dir: dir.to_owned(),
            sealed,
            active,
            locations: scan.locations,
            keeps_parity: false,
            cache: EntryCache::default(),
            purged,
            segment_bytes,
            program,
        })
    }

    /// Gives every segment a parity, now and from now on. The next open then repairs one damaged page of each.
    pub(super) fn keep_parity(&mut self) {
        self.keeps_parity = true;
        let media = &*self.media;
        self.active
            .keep_parity(media, &parity_path(self.active.path()));
        for reader in self.sealed.values() {
            let side = parity_path(reader.path());
            if PageParity::load(media, &side).is_none_or(|parity| parity.bytes() != reader.len()) {
                reader.keep_parity(media, &side);
            }
        }
    }

    /// The size of the log after index `behind`, up to and including `upto`.
    pub fn amount(&self, behind: Option<u64>, upto: u64) -> LogSize {
        let newest = |upto: u64| self.locations.range(..=upto).next_back();
        let Some((last, end)) = newest(upto) else {
            return LogSize::default();
        };
        let begin = match behind.and_then(newest) {
            Some((index, location)) => (*index, location.reached),
            None => {
                let first = self.locations.first_key_value();
                first.map_or((0, 0), |(index, location)| {
                    let before = location.reached - u64::from(location.bytes);
                    (index.saturating_sub(1), before)
                })
            }
        };
        LogSize {
            entries: last.saturating_sub(begin.0),
            bytes: end.reached.saturating_sub(begin.1),
        }
    }

    /// Returns the highest index for which the entries after `behind` fit into `most`, but includes at least one entry.
    /// Returns `None` if there are no further entries.
    pub fn fitting(&self, behind: u64, most: LogSize) -> Option<u64> {
        let (last, _) = self.locations.range(behind + 1..).next_back()?;
        // This is a binary search: the entries up to `upto` fit, and the entries up to `above` may not.
        let mut upto = behind + 1;
        let mut above = last + 1;
        while above - upto > 1 {
            let middle = upto + (above - upto) / 2;
            if self.amount(Some(behind), middle).within(most) {
                upto = middle;
            } else {
                above = middle;
            }
        }
        Some(upto)
    }

    /// Returns the highest index up to which the log can be purged. Of the entries up to `upto`, the newest are kept,
    /// as many as both limits of `kept` allow.
    pub fn purgeable(&self, upto: u64, kept: LogSize) -> Option<u64> {
        let (newest, end) = self.locations.range(..=upto).next_back()?;
        let mut there = self.locations.range(..=upto).rev();
        let gone = there.find(|(index, location)| {
            let before = location.reached - u64::from(location.bytes);
            newest - **index >= kept.entries || end.reached - before > kept.bytes
        });
        gone.map(|(index, _)| *index)
    }

    /// Appends entries. They can be read at once, and are durable after the returned handle was synced.
    pub fn append(&mut self, entries: Vec<LogEntry>) -> Result<SyncHandle, LogError> {
        let mut waiting: Vec<(LogEntry, Vec<u8>)> = Vec::with_capacity(entries.len());
        let mut bytes = 0;
        for entry in entries {
            if self.active.len() + bytes >= self.segment_bytes {
                self.write(std::mem::take(&mut waiting))?;
                bytes = 0;
                self.roll()?;
            }
            let body = encode_entry(&entry, vec![ENTRY_VERSION]);
            bytes += body.len() as u64 + FRAME_HEADER_BYTES;
            waiting.push((entry, body));
        }
        self.write(waiting)?;
        Ok(self.active.sync_handle())
    }

    /// Writes all entries to the active segment with a single write.
    fn write(&mut self, entries: Vec<(LogEntry, Vec<u8>)>) -> Result<(), LogError> {
        if entries.is_empty() {
            return Ok(());
        }
        let bodies: Vec<[&[u8]; 1]> = entries.iter().map(|(_, body)| [body.as_slice()]).collect();
        let frames: Vec<_> = bodies
            .iter()
            .map(|parts| FrameParts {
                kind: KIND_ENTRY,
                prefix: &[],
                parts,
            })
            .collect();
        let offsets = self.active.append_batch(&frames)?;
        let segment = self.active.header().id;
        let mut reached = reached(&self.locations);
        for ((entry, body), offset) in entries.into_iter().zip(offsets) {
            let id = *entry.get_log_id();
            let bytes = u32::try_from(body.len()).expect("frames are at most 64 MiB");
            reached += u64::from(bytes);
            let location = LogEntryLocation {
                segment,
                offset,
                bytes,
                reached,
                id,
            };
            self.locations.insert(id.index, location);
            self.cache.push(entry, bytes);
        }
        Ok(())
    }

    fn roll(&mut self) -> Result<(), LogError> {
        // The mark proves that everything before it was durable. If these bytes do not verify later, that is damage and
        // not a torn tail.
        self.active.mark()?;
        let id = self.active.header().id;
        let next = create_segment(&self.media, &self.dir, id + 1, self.segment_bytes)?;
        if self.keeps_parity {
            next.keep_parity(&*self.media, &parity_path(next.path()));
        }
        let full = std::mem::replace(&mut self.active, next);
        self.sealed.insert(id, full.reader());
        Ok(())
    }

    /// Voids everything from `index` on. This need not be durable at once, because everything appended later follows it
    /// in the file.
    pub fn truncate(&mut self, index: u64) -> Result<(), LogError> {
        self.active.append(KIND_TRUNCATE, &[&index.to_le_bytes()])?;
        self.locations.split_off(&index);
        self.cache.cut(|cached| cached < index);
        Ok(())
    }

    /// Removes everything up to `upto`: first stores the new start of the log, then deletes whole segments.
    pub fn purge(&mut self, upto: LogId) -> Result<(), LogError> {
        if self.purged.is_some_and(|purged| purged.index >= upto.index) {
            return Ok(());
        }
        durable::store_with_spare(&*self.media, &self.dir.join(PURGED_FILE), &upto)?;
        self.purged = Some(upto);
        self.locations = self.locations.split_off(&(upto.index + 1));
        self.cache.cut(|cached| cached > upto.index);
        let needed = self
            .locations
            .values()
            .map(|location| location.segment)
            .min()
            .unwrap_or_else(|| self.active.header().id);
        while let Some(oldest) = self.sealed.first_entry()
            && *oldest.key() < needed
        {
            remove_segment(&*self.media, oldest.remove().path())?;
        }
        Ok(())
    }

    /// The entries of `[from, until)`: at least one if there are any, then as many as fit into `bytes_max`.
    pub fn read(&self, from: u64, until: u64, bytes_max: u64) -> Result<Vec<LogEntry>, LogError> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        if from >= until {
            return Ok(entries);
        }
        for (index, location) in self.locations.range(from..until) {
            bytes += u64::from(location.bytes);
            if !entries.is_empty() && bytes > bytes_max {
                break;
            }
            let entry = match self.cache.get(*index) {
                Some(entry) => entry.clone(),
                None => self.read_at(location)?,
            };
            entries.push(entry);
        }
        Ok(entries)
    }

    fn read_at(&self, location: &LogEntryLocation) -> Result<LogEntry, LogError> {
        let frame = match self.sealed.get(&location.segment) {
            Some(reader) => reader.read_sized(location.offset, location.bytes)?,
            None => self
                .active
                .reader()
                .read_sized(location.offset, location.bytes)?,
        };
        decode(
            &segment_path(&self.dir, location.segment),
            location.offset,
            &frame.payload,
            self.program,
        )
    }

    /// The ids of the last purged entry and of the last entry.
    pub fn bounds(&self) -> (Option<LogId>, Option<LogId>) {
        let last = self
            .locations
            .last_key_value()
            .map(|(_, location)| location.id);
        (self.purged, last.or(self.purged))
    }

    /// The id of an existing entry, or of the last purged one.
    pub fn id_at(&self, index: u64) -> Option<LogId> {
        let location = self.locations.get(&index).map(|location| location.id);
        location.or(self.purged.filter(|purged| purged.index == index))
    }

    /// The file of the vote.
    pub fn vote_path(&self) -> PathBuf {
        self.dir.join("vote")
    }

    /// Reads the stored vote.
    pub fn load_vote(&self) -> Result<Option<Vote>, LogError> {
        Ok(durable::load(&*self.media, &self.vote_path())?)
    }

    /// Returns the disk that holds the log.
    pub fn media(&self) -> Arc<dyn Media> {
        Arc::clone(&self.media)
    }

    /// The number of segments on disk.
    #[cfg(test)]
    pub(super) fn count(&self) -> usize {
        self.sealed.len() + 1
    }
}

fn segment_path(dir: &Path, id: u64) -> PathBuf {
    dir.join(format!("{id:016x}.log"))
}

fn parity_path(segment: &Path) -> PathBuf {
    segment.with_extension("parity")
}

fn remove_segment(media: &dyn Media, path: &Path) -> Result<(), LogError> {
    let side = parity_path(path);
    for path in [side.as_path(), path]
        .into_iter()
        .filter(|path| media.exists(path))
    {
        media.remove(path).map_err(|source| LogError::Io {
            step: "remove",
            path: path.to_owned(),
            source,
        })?;
    }
    Ok(())
}

fn header(id: u64) -> DatafileHeader {
    DatafileHeader {
        purpose: PURPOSE,
        id,
    }
}

fn create_segment(
    media: &Arc<dyn Media>,
    dir: &Path,
    id: u64,
    segment_bytes: u64,
) -> Result<Datafile, LogError> {
    let mut segment = Datafile::create(media, &segment_path(dir, id), header(id))?;
    reserve(&mut segment, segment_bytes);
    Ok(segment)
}

/// Reserves the blocks of a whole segment: a sync that must also store a new file length takes several times as long.
fn reserve(segment: &mut Datafile, segment_bytes: u64) {
    if let Err(error) = segment.preallocate(segment_bytes) {
        tracing::warn!(%error, "cannot reserve disk space for the Raft log; continuing without");
    }
}

pub(super) fn decode(
    path: &Path,
    offset: u64,
    payload: &[u8],
    program: CommandSet,
) -> Result<LogEntry, LogError> {
    let bad = |reason: String| LogError::Frame {
        path: path.to_owned(),
        offset,
        reason,
    };
    match payload.split_first() {
        Some((&ENTRY_VERSION, body)) => {
            // The frame verified, so it is not damaged: a newer version wrote it.
            let decoded = decode_entry(&Bytes::copy_from_slice(body));
            let entry = decoded.map_err(|error| bad(unknown_entry(&error.to_string())))?;
            program
                .check_entry(&entry)
                .map_err(|newer| bad(newer.to_string()))?;
            Ok(entry)
        }
        Some((version, _)) => Err(bad(unknown_entry(&format!("its version is {version}")))),
        None => Err(bad("the entry is empty".into())),
    }
}
