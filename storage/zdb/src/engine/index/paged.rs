//! The entries of a namespace in sequential mode: 32-byte records in a file, ordered by id, with a
//! bounded page cache.
//!
//! ```text
//! page = | crc u32 | page number u32 | zeros 24 | 127 records of 32 bytes |      4096 bytes
//! ```
//!
//! The file is working memory, not storage. It is created at every open, never synced, and unlinked
//! as soon as it is open. A page that fails its checksum when read back is an error; reopening or
//! reloading the namespace creates the file again. Besides the cache, each page of 127 ids takes
//! two bytes of memory.

use super::record::{IndexEntry, RECORD_BYTES};
use crate::engine::EngineError;
use parking_lot::Mutex;
use qsfs_disk::media::{Media, MediaFile, OpenMode};
use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub(in crate::engine) const PAGED_FILE: &str = "index.pages";
const PAGE: usize = 4096;
const HEADER: usize = 32;
const PER_PAGE: u64 = 127;
/// Maximum number of cached pages: 16 MiB.
const CACHE_PAGES_MAX: usize = 4096;

struct IndexPage {
    number: u32,
    dirty: bool,
    /// Reference bit of the clock algorithm.
    used: bool,
    bytes: Box<[u8; PAGE]>,
}

impl IndexPage {
    fn checksum(&self) -> u32 {
        crc32fast::hash(&self.bytes[4..])
    }

    fn record(&self, at: usize) -> &[u8] {
        &self.bytes[at..at + RECORD_BYTES]
    }
}

#[derive(Default, Clone, Copy)]
struct PageCounts {
    /// Number of records that are not empty. A page without any is not read from the file.
    present: u8,
    live: u8,
}

struct PageCache {
    pages: Vec<IndexPage>,
    by_number: HashMap<u32, usize>,
    hand: usize,
    counts: Vec<PageCounts>,
}

pub(super) struct SequentialKeyTable {
    path: PathBuf,
    file: Box<dyn MediaFile>,
    cache: Mutex<PageCache>,
    pages_max: usize,
}

impl std::fmt::Debug for SequentialKeyTable {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("SequentialKeyTable")
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

/// Decode a key as an id; `None` if it is not a valid one.
pub(in crate::engine) fn id_of(key: &[u8]) -> Option<u64> {
    let id = u64::from_le_bytes(key.try_into().ok()?);
    u32::try_from(id / PER_PAGE).ok().map(|_| id)
}

fn place_of(id: u64) -> (u32, usize) {
    let page = u32::try_from(id / PER_PAGE).expect("only ids for which there are pages come here");
    let slot = usize::try_from(id % PER_PAGE).unwrap_or(0);
    (page, HEADER + slot * RECORD_BYTES)
}

impl SequentialKeyTable {
    /// Create an empty table with its file in this directory.
    pub(super) fn create(media: &Arc<dyn Media>, dir: &Path) -> Result<Self, EngineError> {
        Self::with_cache(media, dir, CACHE_PAGES_MAX)
    }

    pub(super) fn with_cache(
        media: &Arc<dyn Media>,
        dir: &Path,
        pages_max: usize,
    ) -> Result<Self, EngineError> {
        let path = dir.join(PAGED_FILE);
        if media.exists(&path) {
            media
                .remove(&path)
                .map_err(EngineError::io("remove", &path))?;
        }
        let file = media
            .open(&path, OpenMode::CreateNew)
            .map_err(EngineError::io("create", &path))?;
        media
            .remove(&path)
            .map_err(EngineError::io("remove the name of", &path))?;
        Ok(Self {
            path,
            file,
            cache: Mutex::new(PageCache {
                pages: Vec::new(),
                by_number: HashMap::new(),
                hand: 0,
                counts: Vec::new(),
            }),
            pages_max,
        })
    }

    pub(super) fn get(&self, key: &[u8]) -> Result<Option<IndexEntry>, EngineError> {
        let Some(id) = id_of(key) else {
            return Ok(None);
        };
        let (number, at) = place_of(id);
        let mut cache = self.cache.lock();
        if cache.counts(number).present == 0 {
            return Ok(None);
        }
        let cache_slot = self.cache_slot(&mut cache, number)?;
        Ok(IndexEntry::decode(cache.pages[cache_slot].record(at)))
    }

    pub(super) fn put(&mut self, key: &[u8], entry: &IndexEntry) -> Result<(), EngineError> {
        self.write(key, Some(entry))
    }

    pub(super) fn remove(&mut self, key: &[u8]) -> Result<(), EngineError> {
        self.write(key, None)
    }

    fn write(&mut self, key: &[u8], entry: Option<&IndexEntry>) -> Result<(), EngineError> {
        let id = id_of(key).expect("callers put only ids");
        let (number, at) = place_of(id);
        let mut cache = self.cache.lock();
        if entry.is_none() && cache.counts(number).present == 0 {
            return Ok(());
        }
        let cache_slot = self.cache_slot(&mut cache, number)?;
        let page = &mut cache.pages[cache_slot];
        let old = IndexEntry::decode(page.record(at));
        let bytes = entry.map_or([0; RECORD_BYTES], IndexEntry::encode);
        page.bytes[at..at + RECORD_BYTES].copy_from_slice(&bytes);
        page.dirty = true;
        let wanted = number as usize + 1;
        if cache.counts.len() < wanted {
            cache.counts.resize(wanted, PageCounts::default());
        }
        let counts = &mut cache.counts[number as usize];
        let lives =
            |entry: Option<&IndexEntry>| u8::from(entry.is_some_and(|entry| !entry.deleted));
        counts.present = counts.present + u8::from(entry.is_some()) - u8::from(old.is_some());
        counts.live = counts.live + lives(entry) - lives(old.as_ref());
        Ok(())
    }

    /// The cache slot of a page. Loads the page if necessary.
    fn cache_slot(&self, cache: &mut PageCache, number: u32) -> Result<usize, EngineError> {
        if let Some(&cache_slot) = cache.by_number.get(&number) {
            cache.pages[cache_slot].used = true;
            return Ok(cache_slot);
        }
        let mut page = IndexPage {
            number,
            dirty: false,
            used: true,
            bytes: Box::new([0; PAGE]),
        };
        if cache.counts(number).present > 0 {
            self.read(&mut page)?;
        }
        let cache_slot = self.free_slot(cache)?;
        if cache_slot == cache.pages.len() {
            cache.pages.push(page);
        } else {
            cache.pages[cache_slot] = page;
        }
        cache.by_number.insert(number, cache_slot);
        Ok(cache_slot)
    }

    fn read(&self, page: &mut IndexPage) -> Result<(), EngineError> {
        let offset = u64::from(page.number) * PAGE as u64;
        let failed = EngineError::io("read the index pages of", &self.path);
        self.file
            .read_exact_at(&mut page.bytes[..], offset)
            .map_err(&failed)?;
        let told = u32::from_le_bytes([page.bytes[0], page.bytes[1], page.bytes[2], page.bytes[3]]);
        let place =
            u32::from_le_bytes([page.bytes[4], page.bytes[5], page.bytes[6], page.bytes[7]]);
        if told != page.checksum() || place != page.number {
            let reason = "a page fails its checksum; reload the namespace to rebuild the index";
            return Err(failed(io::Error::new(io::ErrorKind::InvalidData, reason)));
        }
        Ok(())
    }

    /// Find a cache slot for a new page, evicting another page if the cache is full.
    fn free_slot(&self, cache: &mut PageCache) -> Result<usize, EngineError> {
        if cache.pages.len() < self.pages_max {
            return Ok(cache.pages.len());
        }
        loop {
            let hand = cache.hand;
            cache.hand = (hand + 1) % cache.pages.len();
            let page = &mut cache.pages[hand];
            if page.used {
                page.used = false;
                continue;
            }
            let number = page.number;
            if page.dirty {
                page.bytes[4..8].copy_from_slice(&number.to_le_bytes());
                let checksum = page.checksum();
                page.bytes[..4].copy_from_slice(&checksum.to_le_bytes());
                let offset = u64::from(number) * PAGE as u64;
                if let Err(error) = self.file.write_all_at(&page.bytes[..], offset) {
                    // This page exists only in memory, so exceed the cache limit instead of losing
                    // it.
                    page.used = true;
                    tracing::warn!(
                        path = %self.path.display(),
                        %error,
                        "cannot write an index page to its file; keeping it in memory"
                    );
                    return Ok(cache.pages.len());
                }
                page.dirty = false;
            }
            cache.by_number.remove(&number);
            return Ok(hand);
        }
    }

    /// The next page with a live record, starting at `from` and going up or down.
    fn next_live(&self, from: u32, up: bool) -> Option<u32> {
        let cache = self.cache.lock();
        let live = |number: &u32| cache.counts(*number).live > 0;
        let end = u32::try_from(cache.counts.len()).unwrap_or(u32::MAX);
        if up {
            (from..end).find(live)
        } else {
            (0..=from.min(end)).rev().find(live)
        }
    }

    /// Live records from an id on, in ascending or descending order.
    pub(super) fn walk(
        &self,
        from: Option<u64>,
        up: bool,
        keys_max: usize,
    ) -> Result<Vec<(u64, IndexEntry)>, EngineError> {
        let mut found = Vec::new();
        let Some(from) = from else {
            return Ok(found);
        };
        let last = u64::from(u32::MAX);
        let mut page = u32::try_from((from / PER_PAGE).min(last)).unwrap_or(u32::MAX);
        while let Some(number) = self.next_live(page, up) {
            let first = u64::from(number) * PER_PAGE;
            let mut records = Vec::new();
            {
                let mut cache = self.cache.lock();
                let cache_slot = self.cache_slot(&mut cache, number)?;
                for id in first..first + PER_PAGE {
                    let record = cache.pages[cache_slot].record(place_of(id).1);
                    let wanted = if up { id >= from } else { id <= from };
                    records.extend(
                        IndexEntry::decode(record)
                            .filter(|entry| wanted && !entry.deleted)
                            .map(|entry| (id, entry)),
                    );
                }
            }
            if !up {
                records.reverse();
            }
            found.extend(records);
            let next = if up {
                number.checked_add(1)
            } else {
                number.checked_sub(1)
            };
            match next {
                Some(next) if found.len() < keys_max => page = next,
                _ => break,
            }
        }
        found.truncate(keys_max);
        Ok(found)
    }
}

impl PageCache {
    fn counts(&self, number: u32) -> PageCounts {
        self.counts
            .get(number as usize)
            .copied()
            .unwrap_or_default()
    }
}
