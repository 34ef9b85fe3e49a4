//! The read cache: bytes of committed datafiles that were fetched from the backends, kept on the local disk.
//!
//! The cache stores *segments*, each a file with the fetched blocks of 4 MiB of a datafile. A datafile never changes,
//! so entries need no invalidation. Every block is verified when it is read. No failure of the disk is passed on,
//! because the bytes can be fetched again. [`super::Cache`] decides what is evicted.
//!
//! All methods are blocking, unless their description says otherwise.

mod index;
mod segment;
#[cfg(test)]
mod tests;

use super::eviction::Candidate;
use super::pins::PinnedRanges;
use crate::store::ids::IdGeneration;
use crate::store::usage::Usage;
pub(crate) use index::SegmentKey;
use index::{Blocks, Index, SEGMENTS_MAX, Segment};
use parking_lot::{Mutex, RwLock};
use qsfs_disk::media::{Media, is_disk_full};
use qsfs_zstor::id::{DatafileId, VolumeId};
use segment::{BLOCKS, SegmentError, SegmentFile, Tag, blocks_of, index};
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Number of locks among which the segment files are spread.
const LOCKS: u64 = 64;
/// The time of a segment's last use is saved at most once in this many microseconds, so that reads rarely write.
const SAVE_USAGE_EVERY_US: u64 = 60_000_000;

/// The segments in one directory.
#[derive(Debug)]
pub(crate) struct ReadCache {
    media: Arc<dyn Media>,
    dir: PathBuf,
    volume: VolumeId,
    generation: Mutex<IdGeneration>,
    /// A segment's file and its entry in the index change only under its lock, which is taken before `index`.
    locks: Vec<RwLock<()>>,
    index: Mutex<Index>,
    damaged: AtomicU64,
}

impl ReadCache {
    /// Lists the segments of earlier mounts. Each is read when it is first used, or by [`Self::load_next`].
    pub(crate) fn open(
        media: Arc<dyn Media>,
        dir: PathBuf,
        (volume, generation): (VolumeId, IdGeneration),
        limit_bytes: u64,
    ) -> Self {
        let names = media.list(&dir).unwrap_or_default();
        let index = Index {
            unread: names
                .iter()
                .filter_map(|name| SegmentKey::parse(name))
                .collect(),
            segment_bytes_min: limit_bytes / SEGMENTS_MAX,
            ..Index::default()
        };
        Self {
            media,
            dir,
            volume,
            generation: Mutex::new(generation),
            locks: (0..LOCKS).map(|_| RwLock::default()).collect(),
            index: Mutex::new(index),
            damaged: AtomicU64::new(0),
        }
    }

    /// Adds one more segment of an earlier mount to the index. Returns false if none is left.
    pub(crate) fn load_next(&self) -> bool {
        let next = self.index.lock().unread.first().copied();
        next.inspect(|key| self.load(*key)).is_some()
    }

    fn load(&self, key: SegmentKey) {
        if !self.index.lock().unread.contains(&key) {
            return;
        }
        let _locked = self.lock(key).write();
        if !self.index.lock().unread.contains(&key) {
            return;
        }
        match self.open_file(key) {
            Ok(file) => self.update_index(key, &file, file.usage()),
            Err(_) => drop(self.remove_locked(key)),
        }
    }

    fn lock(&self, key: SegmentKey) -> &RwLock<()> {
        let number = key.datafile.0.wrapping_mul(17).wrapping_add(key.number);
        &self.locks[index(number % LOCKS)]
    }

    fn path(&self, key: SegmentKey) -> PathBuf {
        self.dir.join(key.file_name())
    }

    fn tag(&self, key: SegmentKey) -> Tag {
        let generation = self.generation.lock().of(key.datafile);
        let identity = format!(
            "qsfs read cache 1 {} {} {generation}",
            self.volume,
            key.file_name()
        );
        let hash = blake3::hash(identity.as_bytes());
        std::array::from_fn(|at| hash.as_bytes()[at])
    }

    fn open_file(&self, key: SegmentKey) -> Result<SegmentFile, SegmentError> {
        SegmentFile::open(self.media.as_ref(), &self.path(key), self.tag(key))
    }

    /// Returns the blocks of a segment according to the index. Does not block.
    fn blocks(&self, key: SegmentKey) -> Blocks {
        let index = self.index.lock();
        index
            .segments
            .get(&key)
            .map(|segment| segment.blocks)
            .unwrap_or_default()
    }

    fn usage(&self, key: SegmentKey) -> Option<Usage> {
        Some(self.index.lock().segments.get(&key)?.usage.clone())
    }

    /// Returns the usage of the segment that contains this offset. Does not block.
    pub(crate) fn usage_at(&self, datafile: DatafileId, offset: u64) -> Option<Usage> {
        SegmentKey::split(datafile, offset..offset + 1).find_map(|(key, _)| self.usage(key))
    }

    /// Notes which blocks a file holds now, and removes the file if it holds none.
    fn update_index(&self, key: SegmentKey, file: &SegmentFile, usage: Usage) {
        let blocks = Blocks::held_by(file);
        if blocks == Blocks::default() {
            self.remove_locked(key);
        } else {
            self.index.lock().insert(key, Segment { blocks, usage });
        }
    }

    /// Sets the generation of datafile ids after the writer has changed, and drops what it makes invalid.
    pub(crate) fn set_generation(&self, generation: IdGeneration) {
        let before = std::mem::replace(&mut *self.generation.lock(), generation);
        self.remove_datafiles(|datafile| before.of(datafile) != generation.of(datafile));
    }

    /// Fills the buffer with bytes of a datafile. Returns false if any of them is not cached or is damaged.
    pub(crate) fn read(&self, datafile: DatafileId, offset: u64, buffer: &mut [u8]) -> bool {
        let mut parts = SegmentKey::split(datafile, offset..offset + buffer.len() as u64);
        parts.all(|(key, part)| {
            let at = index(key.range().start + part.start - offset);
            self.load(key);
            self.blocks(key).covers(&part)
                && self.read_segment(
                    key,
                    part.start,
                    &mut buffer[at..][..index(part.end - part.start)],
                )
        })
    }

    fn read_segment(&self, key: SegmentKey, offset: u64, buffer: &mut [u8]) -> bool {
        let mut read = || self.open_file(key)?.read(offset, buffer);
        let locked = self.lock(key).read();
        if let Ok(is_held) = read() {
            return is_held;
        }
        drop(locked);
        // Read again under the exclusive lock, because the segment may have been evicted or replaced meanwhile.
        let _locked = self.lock(key).write();
        let Some(usage) = self.usage(key) else {
            return false;
        };
        read().unwrap_or_else(|error| {
            tracing::warn!(
                path = %self.path(key).display(), %error,
                "an entry of the read cache is damaged; it is fetched again"
            );
            self.damaged.fetch_add(1, Ordering::Relaxed);
            if let SegmentError::Damaged(block) = error
                && let Ok(mut file) = self.open_file(key)
                && file.clear(block).is_ok()
            {
                self.update_index(key, &file, usage);
            } else {
                self.remove_locked(key);
            }
            false
        })
    }

    /// Records that a program has read these bytes.
    pub(crate) fn note_read(&self, datafile: DatafileId, range: Range<u64>) {
        let saved_state = |usage: &Usage| (usage.reuse, usage.last_used_us / SAVE_USAGE_EVERY_US);
        for (key, part) in SegmentKey::split(datafile, range) {
            let changed = self
                .index
                .lock()
                .segments
                .get_mut(&key)
                .and_then(|segment| {
                    let before = saved_state(&segment.usage);
                    segment.usage.note_read(part);
                    (saved_state(&segment.usage) != before).then(|| segment.usage.clone())
                });
            if let Some(usage) = changed {
                let _locked = self.lock(key).read();
                // After a failure, the next mount only evicts the segment earlier than it should.
                let _ = self.open_file(key).map(|file| file.save_usage(&usage));
            }
        }
    }

    /// Whether a program has read the block at this offset since it was cached. Does not block.
    pub(crate) fn was_read(&self, datafile: DatafileId, offset: u64) -> bool {
        SegmentKey::split(datafile, offset..offset + 1).all(|(key, part)| {
            let index = self.index.lock();
            index
                .segments
                .get(&key)
                .is_some_and(|segment| segment.usage.was_read(part.start))
        })
    }

    /// Whether the index has every block that the range touches. [`Self::missing`] is exact. Does not block.
    pub(crate) fn seems_to_hold(&self, datafile: DatafileId, range: Range<u64>) -> bool {
        SegmentKey::split(datafile, range).all(|(key, part)| self.blocks(key).covers(&part))
    }

    /// Returns the parts of a range that are cached, in order and with neighbours joined.
    pub(crate) fn held(&self, datafile: DatafileId, range: Range<u64>) -> Vec<Range<u64>> {
        let mut held: Vec<Range<u64>> = Vec::new();
        for (key, part) in SegmentKey::split(datafile, range) {
            self.load(key);
            let blocks = self.blocks(key);
            if !blocks_of(&part).any(|block| blocks.contains(block)) {
                continue;
            }
            let locked = self.lock(key).read();
            let opened = self.open_file(key);
            drop(locked);
            let Ok(file) = opened else {
                self.forget_segment_if_deleted(key);
                continue;
            };
            let start = key.range().start;
            for found in file.held(&part) {
                match held.last_mut() {
                    Some(last) if last.end == start + found.start => last.end = start + found.end,
                    _ => held.push(start + found.start..start + found.end),
                }
            }
        }
        held
    }

    fn forget_segment_if_deleted(&self, key: SegmentKey) {
        let _locked = self.lock(key).write();
        if !self.media.exists(&self.path(key)) {
            self.index.lock().remove(key);
        }
    }

    /// Empties the index if a user has deleted the directory, so that the pins notice their loss.
    pub(crate) fn forget_if_deleted(&self) {
        if !self.media.exists(&self.dir) {
            self.remove_datafiles(|_| true);
        }
    }

    /// Returns the parts of a range that are not cached.
    pub(crate) fn missing(&self, datafile: DatafileId, range: Range<u64>) -> Vec<Range<u64>> {
        let held = self.held(datafile, range.clone());
        let starts = std::iter::once(range.start).chain(held.iter().map(|part| part.end));
        let ends = held.iter().map(|part| part.start).chain([range.end]);
        let gaps = starts.zip(ends).map(|(start, end)| start..end);
        gaps.filter(|gap| !gap.is_empty()).collect()
    }

    /// Stores bytes of a datafile, as far as the disk takes them.
    pub(crate) fn put(&self, datafile: DatafileId, offset: u64, bytes: &[u8]) {
        self.put_with(datafile, offset, bytes, &Usage::new());
    }

    /// As [`Self::put`], for bytes that have this usage.
    pub(crate) fn put_with(&self, datafile: DatafileId, offset: u64, bytes: &[u8], used: &Usage) {
        for (key, part) in SegmentKey::split(datafile, offset..offset + bytes.len() as u64) {
            let at = index(key.range().start + part.start - offset);
            self.load(key);
            let _locked = self.lock(key).write();
            let mut usage = self.usage(key).unwrap_or_default();
            usage.last_used_us = usage.last_used_us.max(used.last_used_us);
            usage.reuse = usage.reuse.max(used.reuse);
            self.write_locked(
                key,
                [(part.start, &bytes[at..][..index(part.end - part.start)])],
                usage,
            );
        }
    }

    fn write_locked<'a>(
        &self,
        key: SegmentKey,
        parts: impl IntoIterator<Item = (u64, &'a [u8])>,
        usage: Usage,
    ) {
        let write = || -> std::io::Result<SegmentFile> {
            let mut file = self.open_file(key).or_else(|_| {
                if !self.media.exists(&self.dir) {
                    self.media.create_dir_all(&self.dir)?;
                }
                SegmentFile::create(self.media.as_ref(), &self.path(key), self.tag(key))
            })?;
            for (offset, bytes) in parts {
                file.write(offset, bytes)?;
            }
            file.save_usage(&usage)?;
            Ok(file)
        };
        match write() {
            Ok(file) => self.update_index(key, &file, usage),
            Err(error) => {
                if !is_disk_full(&error) {
                    tracing::warn!(path = %self.path(key).display(), %error, "cannot write to the read cache");
                }
                self.remove_locked(key);
            }
        }
    }

    /// Returns the segments as candidates for eviction. Does not block.
    pub(crate) fn candidates(&self, pins: &PinnedRanges) -> Vec<Candidate<SegmentKey>> {
        let index = self.index.lock();
        let candidate = |(key, segment): (&SegmentKey, &Segment)| Candidate {
            key: *key,
            bytes: index.size_of(segment.blocks),
            pinned_bytes: index.size_of(pinned_blocks(*key, segment.blocks, pins)),
            last_used: segment.usage.last_used_us,
            reuse: segment.usage.reuse,
        };
        index.segments.iter().map(candidate).collect()
    }

    /// Evicts the blocks of a segment that are not pinned, and returns the bytes that this has freed.
    pub(crate) fn evict(&self, key: SegmentKey, pins: &PinnedRanges) -> u64 {
        let _locked = self.lock(key).write();
        let pinned = pinned_blocks(key, self.blocks(key), pins);
        let usage = self.usage(key).unwrap_or_default();
        let mut kept = Vec::new();
        if pinned != Blocks::default()
            && let Ok(file) = self.open_file(key)
        {
            let valid = (0..BLOCKS)
                .filter(|block| pinned.contains(*block))
                .map(|block| file.valid(block));
            kept.extend(valid.map(|valid| (valid.start, file.read_if_held(valid))));
            kept.retain(|(_, bytes)| !bytes.is_empty());
        }
        let removed_bytes = self.remove_locked(key);
        if !kept.is_empty() {
            self.write_locked(
                key,
                kept.iter().map(|(offset, bytes)| (*offset, &bytes[..])),
                usage,
            );
        }
        let left = self.blocks(key);
        removed_bytes.saturating_sub(self.index.lock().size_of(left))
    }

    /// Removes all segments of the datafiles that match.
    pub(crate) fn remove_datafiles(&self, mut matches: impl FnMut(DatafileId) -> bool) {
        let keys: Vec<SegmentKey> = self.index.lock().segments.keys().copied().collect();
        for segments in keys.chunk_by(|one, next| one.datafile == next.datafile) {
            if matches(segments[0].datafile) {
                for key in segments {
                    let _locked = self.lock(*key).write();
                    self.remove_locked(*key);
                }
            }
        }
    }

    fn remove_locked(&self, key: SegmentKey) -> u64 {
        // A file that cannot be removed is still valid, and the next mount finds it.
        let _ = self.media.remove(&self.path(key));
        self.index.lock().remove(key)
    }

    /// The size of the segments in the index. Does not block.
    pub(crate) fn bytes(&self) -> u64 {
        self.index.lock().bytes
    }

    /// The datafiles of which the cache may have bytes. Does not block.
    pub(crate) fn datafiles(&self) -> BTreeSet<DatafileId> {
        let index = self.index.lock();
        let keys = index.segments.keys().chain(&index.unread);
        keys.map(|key| key.datafile).collect()
    }

    /// The size of the segments of one datafile. Does not block.
    pub(crate) fn bytes_of(&self, datafile: DatafileId) -> u64 {
        let key = |number| SegmentKey { datafile, number };
        let index = self.index.lock();
        let segments = index.segments.range(key(0)..=key(u64::MAX));
        segments
            .map(|(_, segment)| index.size_of(segment.blocks))
            .sum()
    }

    /// The number of damaged entries that were found. Does not block.
    pub(crate) fn damaged(&self) -> u64 {
        self.damaged.load(Ordering::Relaxed)
    }
}

/// Returns those of a segment's blocks that contain pinned bytes.
fn pinned_blocks(key: SegmentKey, held: Blocks, pins: &PinnedRanges) -> Blocks {
    let ranges = pins.within(key.datafile, key.range());
    let blocks = ranges
        .iter()
        .flat_map(|range| blocks_of(&key.part_of(range)));
    blocks.filter(|block| held.contains(*block)).collect()
}
