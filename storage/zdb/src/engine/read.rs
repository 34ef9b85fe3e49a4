//! Reading values: look up the location in the index, read the datafile, and verify that it is the
//! expected entry.

use super::EngineError;
use super::bad_sectors::read_around_bad_sectors;
use super::damage::DamageReport;
use super::entry::{EntryHeader, header_bytes};
use super::index::{EntryLocation, IndexEntry};
use super::series::{
    LARGE_VALUE_BYTES, RecentRuns, SampledValues, WantedBytes, number_of, prefix_of, runs_of,
};
use super::store::{DatafileStore, StoreState, file_name};
use bytes::Bytes;
use parking_lot::Mutex;
use qsfs_disk::datafile::{DatafileError, DatafileReader, FRAME_HEADER_BYTES, Frame, frame_bytes};
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

/// A version of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyVersion {
    /// The version number: starts at 1, higher is newer. Compaction does not change it.
    pub version: u64,
    /// When this version was set, in Unix seconds.
    pub timestamp: u32,
    /// The verified value of this version.
    pub value: Bytes,
    /// The previous version, if it is kept.
    pub previous: Option<u64>,
}

/// An entry as stored in a datafile.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RawEntry {
    /// The key that the entry sets or deletes.
    pub key: Bytes,
    /// The version of the entry.
    pub version: u64,
    /// The previous version, if the entry refers to one.
    pub previous: Option<u64>,
    /// When the key was set or deleted, in Unix seconds.
    pub timestamp: u32,
    /// True if the entry deletes the key.
    pub deleted: bool,
    /// The value, verified.
    pub value: Bytes,
    /// Offset of the entry in the datafile.
    pub offset: u64,
    /// Offset at which to look for the next entry.
    pub next_offset: u64,
}

/// A value that was read and verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct StoredValue {
    pub(super) value: Bytes,
}

/// An entry as described by the index.
struct ExpectedEntry {
    location: EntryLocation,
    version: u64,
    payload_bytes: u32,
    header_bytes: usize,
    reader: Option<DatafileReader>,
}

/// Larger values are not read on a runtime thread, because copying and verifying them takes too
/// long.
const CACHED_BYTES_MAX: u32 = (1 << 20) + 4096;

/// Limit on the keys that are looked up for one read-ahead.
const SERIES_KEYS_MAX: usize = 64;

/// Whether a read may wait for the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadMode {
    Wait,
    /// Read only what is in memory.
    Cached,
}

/// Whether the reader of a value will probably want the values that follow it in its series.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadPattern {
    Single,
    Series,
    /// The reader has said what it wants.
    Wanted(WantedBytes),
}

/// What a namespace reads ahead.
#[derive(Debug, Default)]
pub(super) struct ReadAhead {
    runs: Mutex<RecentRuns>,
    /// Held while a run is requested from the kernel, which takes it in small steps. The steps of two runs would
    /// otherwise alternate in the queue of the disk.
    requesting: Mutex<()>,
    /// The same for the runs of small files, which must not wait for a long run.
    requesting_short: Mutex<()>,
    sampled: Mutex<SampledValues>,
}

impl ReadAhead {
    /// Returns what is requested with the read of this value, which has `bytes`. `None` stands for the value itself.
    /// `continues` says that the read begins where a recent run ends.
    fn bytes_to_request(
        &self,
        key: &[u8],
        bytes: u64,
        (pattern, continues): (ReadPattern, bool),
    ) -> Option<WantedBytes> {
        match pattern {
            ReadPattern::Single => None,
            ReadPattern::Series => {
                (self.runs.lock().first_to_request(key, bytes)).map(WantedBytes::rest_from)
            }
            ReadPattern::Wanted(wanted)
                if wanted.is_short()
                    && !continues
                    && (self.sampled.lock()).is_repeated(prefix_of(key), number_of(key)?) =>
            {
                Some(wanted.whole_values())
            }
            ReadPattern::Wanted(wanted) => Some(wanted.near(number_of(key)?, bytes)),
        }
    }
}

impl DatafileStore {
    /// Read and verify the value of a key. With [`ReadMode::Cached`], returns `None` if that needs
    /// disk access.
    pub(super) fn read(
        &self,
        key: &[u8],
        mode: ReadMode,
        pattern: ReadPattern,
    ) -> Result<Option<Option<StoredValue>>, EngineError> {
        let state = self.state.read();
        let Some(entry) = state.index.get(key)? else {
            return Ok(Some(None));
        };
        let expected = ExpectedEntry::of(&state, key, &entry);
        drop(state);
        if !self.request_run(key, &expected, expected.frame(), (pattern, mode)) {
            return Ok(None);
        }
        Ok(self.fetch(key, &expected, mode)?.map(Some))
    }

    /// Reads a part of a value without verifying it. If that fails, or if the part is all of the value, the value is
    /// read and verified, which also reports its damage.
    pub(super) fn read_part(
        &self,
        key: &[u8],
        part: &Range<usize>,
        wanted: WantedBytes,
    ) -> Result<Option<Bytes>, EngineError> {
        let state = self.state.read();
        let Some(entry) = state.index.get(key)? else {
            return Ok(None);
        };
        let expected = ExpectedEntry::of(&state, key, &entry);
        drop(state);
        let value_bytes = entry.value_bytes as usize;
        let part = part.start.min(value_bytes)..part.end.min(value_bytes);
        let place =
            expected.value_start() + part.start as u64..expected.value_start() + part.end as u64;
        let pattern = ReadPattern::Wanted(wanted);
        self.request_run(key, &expected, place, (pattern, ReadMode::Wait));
        if let Some(reader) = expected
            .reader
            .as_ref()
            .filter(|_| part.len() < value_bytes)
        {
            let mut bytes = vec![0; part.len()];
            let (frame, skipped) = (expected.location.offset, expected.header_bytes + part.start);
            if reader.read_unverified(frame, skipped, &mut bytes).is_ok() {
                return Ok(Some(bytes.into()));
            }
        }
        let whole = self.fetch(key, &expected, ReadMode::Wait)?;
        Ok(whole.map(|stored| stored.value.slice(part)))
    }

    /// Has the kernel read these bytes of a large value, and perhaps more of its series. Returns false if `mode`
    /// forbids the wait for that. The value must then not even be tried, because the attempt would make the kernel read
    /// it out of turn.
    fn request_run(
        &self,
        key: &[u8],
        expected: &ExpectedEntry,
        needed: Range<u64>,
        (pattern, mode): (ReadPattern, ReadMode),
    ) -> bool {
        let (file, frame) = (expected.location.file, expected.frame());
        let ahead = &self.read_ahead;
        let is_requested = || ahead.runs.lock().covers(file, &needed, Instant::now());
        if pattern == ReadPattern::Single
            || frame.end - frame.start < LARGE_VALUE_BYTES
            || is_requested()
        {
            return true;
        }
        if mode == ReadMode::Cached {
            return false;
        }
        let before = needed.start.saturating_sub(1)..needed.start;
        let continues = ahead.runs.lock().covers(file, &before, Instant::now());
        let _alone = match pattern {
            ReadPattern::Wanted(wanted) if wanted.is_short() && !continues => {
                self.pace.note_small_read();
                ahead.requesting_short.lock()
            }
            _ => ahead.requesting.lock(),
        };
        if let Some(reader) = expected.reader.as_ref().filter(|_| !is_requested()) {
            // What follows the series may be parity, which nobody reads.
            let runs = (ahead.bytes_to_request(key, frame.end - frame.start, (pattern, continues)))
                .map(|wanted| self.runs_of_series(key, wanted, file))
                .filter(|runs| runs.iter().any(|run| run.contains(&needed.start)))
                .unwrap_or_else(|| vec![frame]);
            for run in &runs {
                reader.read_ahead(run.clone());
            }
            ahead.runs.lock().add(key, file, runs, Instant::now());
        }
        true
    }

    /// Read and verify the value of a key.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<StoredValue>, EngineError> {
        Ok(self
            .read(key, ReadMode::Wait, ReadPattern::Single)?
            .flatten())
    }

    /// Read the first bytes of a value without verifying them. They are empty if the disk has lost them.
    pub(super) fn peek(&self, key: &[u8], bytes: usize) -> Result<Option<Bytes>, EngineError> {
        let state = self.state.read();
        let Some(entry) = state.index.get(key)? else {
            return Ok(None);
        };
        let expected = ExpectedEntry::of(&state, key, &entry);
        drop(state);
        let mut start = vec![0; bytes.min(entry.value_bytes as usize)];
        match expected.reader.map(|reader| {
            reader.read_unverified(expected.location.offset, expected.header_bytes, &mut start)
        }) {
            Some(Ok(())) => Ok(Some(start.into())),
            None | Some(Err(DatafileError::Damaged { .. } | DatafileError::NoFrame { .. })) => {
                Ok(Some(Bytes::new()))
            }
            Some(Err(error)) => Err(error.into()),
        }
    }

    /// Read a value without verifying it. It has zeros where the disk cannot be read, and is empty if its datafile is
    /// missing.
    pub(super) fn get_unverified(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let state = self.state.read();
        let Some(entry) = state.index.get(key)? else {
            return Ok(None);
        };
        let expected = ExpectedEntry::of(&state, key, &entry);
        drop(state);
        let Some(reader) = &expected.reader else {
            return Ok(Some(Bytes::new()));
        };
        let frame = expected.location.offset;
        let offset = expected.value_start();
        let value = read_around_bad_sectors(offset, entry.value_bytes as usize, |at, block| {
            reader
                .read_unverified(frame, expected.header_bytes + at, block)
                .is_ok()
        });
        Ok(Some(value.into()))
    }

    /// The length of a value, or 0 if its datafile is missing or ends before the value does.
    pub(super) fn readable_bytes(&self, key: &[u8]) -> Result<Option<u32>, EngineError> {
        let state = self.state.read();
        Ok(state.index.get(key)?.map(|entry| {
            let expected = ExpectedEntry::of(&state, key, &entry);
            let end = expected.frame().end;
            match expected.reader {
                Some(reader) if end <= reader.len() => entry.value_bytes,
                _ => 0,
            }
        }))
    }

    /// Read and verify an entry. If its datafile is compacted away meanwhile, it stays readable
    /// through the open file.
    fn fetch(
        &self,
        key: &[u8],
        expected: &ExpectedEntry,
        mode: ReadMode,
    ) -> Result<Option<StoredValue>, EngineError> {
        let EntryLocation { file, offset } = expected.location;
        let Some(reader) = &expected.reader else {
            let path = self.dir.join(file_name(file));
            return Err(self.corrupt(key, DatafileError::NoFrame { path, offset }));
        };
        let read = match mode {
            ReadMode::Wait => reader.read_sized(offset, expected.payload_bytes).map(Some),
            ReadMode::Cached if expected.payload_bytes > CACHED_BYTES_MAX => return Ok(None),
            ReadMode::Cached => reader.read_cached(offset, expected.payload_bytes),
        };
        let frame = match read {
            Ok(Some(frame)) => frame,
            Ok(None) => return Ok(None),
            Err(error @ (DatafileError::Damaged { .. } | DatafileError::NoFrame { .. })) => {
                return Err(self.corrupt(key, error));
            }
            Err(error) => return Err(error.into()),
        };
        if !expected.matches(key, &frame) {
            let error = DatafileError::Damaged {
                path: reader.path().to_owned(),
                offset,
                bytes: frame.payload.len() as u64,
            };
            return Err(self.corrupt(key, error));
        }
        Ok(Some(StoredValue {
            value: frame.payload.slice(expected.header_bytes..),
        }))
    }

    /// Returns the runs of a datafile that hold these bytes of the series of this key.
    fn runs_of_series(&self, key: &[u8], wanted: WantedBytes, file: u32) -> Vec<Range<u64>> {
        let state = self.state.read();
        let values = (wanted.start.number..=wanted.end.number).map_while(|number| {
            let key = [prefix_of(key), &number.to_be_bytes()].concat();
            let value = ExpectedEntry::of(&state, &key, &state.index.get(&key).ok()??);
            let bytes = wanted.within(number, value.frame(), value.value_start());
            Some((value.location.file == file).then_some(bytes))
        });
        let bytes_max = self.pace.ahead_bytes_max();
        runs_of(values.take(SERIES_KEYS_MAX).flatten(), bytes_max)
    }

    /// Read and verify a version of a key (`None`: the current one). Returns `Ok(None)` if the key
    /// does not exist.
    pub(super) fn version(
        &self,
        key: &[u8],
        version: Option<u64>,
    ) -> Result<Option<KeyVersion>, EngineError> {
        let state = self.state.read();
        let Some(current) = state.index.get(key)? else {
            return Ok(None);
        };
        let (entry, previous) = match version {
            Some(version) if version != current.version => state
                .index
                .older(key, version)
                .ok_or(EngineError::UnknownVersion { version })?,
            _ => (current, state.index.newest_older(key)),
        };
        let expected = ExpectedEntry::of(&state, key, &entry);
        drop(state);
        let stored = self.fetch(key, &expected, ReadMode::Wait)?;
        Ok(stored.map(|stored| KeyVersion {
            version: entry.version,
            timestamp: entry.timestamp,
            value: stored.value,
            previous,
        }))
    }

    /// The first entry at or after an offset of a datafile.
    pub(super) fn raw_entry(
        &self,
        file: u32,
        offset: u64,
    ) -> Result<Option<RawEntry>, EngineError> {
        let reader = self.state.read().readers.get(&file).cloned();
        let Some(reader) = reader else {
            return Ok(None);
        };
        // Skip frames that are not entries.
        for frame in reader.frames(offset) {
            let frame = frame?;
            if let Some(header) = EntryHeader::decode(frame.kind, &frame.payload) {
                return Ok(Some(RawEntry {
                    key: Bytes::copy_from_slice(header.key),
                    version: header.version,
                    previous: header.previous,
                    timestamp: header.timestamp,
                    deleted: header.deleted,
                    value: frame.payload.slice(header.bytes()..),
                    offset: frame.offset,
                    next_offset: frame.next_offset(),
                }));
            }
        }
        Ok(None)
    }

    fn corrupt(&self, key: &[u8], error: DatafileError) -> EngineError {
        let (path, offset, bytes) = match &error {
            DatafileError::Damaged {
                path,
                offset,
                bytes,
            } => (path.clone(), *offset, *bytes),
            DatafileError::NoFrame { path, offset } => (path.clone(), *offset, 0),
            _ => (self.dir.clone(), 0, 0),
        };
        self.report(DamageReport {
            path,
            offset,
            bytes,
            key: Some(Bytes::copy_from_slice(key)),
        });
        EngineError::Corrupt(Arc::new(error))
    }
}

impl ExpectedEntry {
    fn of(state: &StoreState, key: &[u8], entry: &IndexEntry) -> Self {
        let header_bytes = header_bytes(key.len(), entry.linked);
        let payload_bytes = u32::try_from(header_bytes)
            .unwrap_or(u32::MAX)
            .saturating_add(entry.value_bytes);
        Self {
            location: entry.location,
            version: entry.version,
            payload_bytes,
            header_bytes,
            reader: state.readers.get(&entry.location.file).cloned(),
        }
    }

    /// The bytes of its datafile that the entry takes.
    fn frame(&self) -> Range<u64> {
        self.location.offset..self.location.offset + frame_bytes(self.payload_bytes.into())
    }

    /// The offset of the value in its datafile.
    const fn value_start(&self) -> u64 {
        self.location.offset + FRAME_HEADER_BYTES + self.header_bytes as u64
    }

    /// True if the frame is the expected entry.
    fn matches(&self, key: &[u8], frame: &Frame) -> bool {
        EntryHeader::decode(frame.kind, &frame.payload).is_some_and(|header| {
            !header.deleted
                && header.key == key
                && header.version == self.version
                && header.bytes() == self.header_bytes
        })
    }
}
