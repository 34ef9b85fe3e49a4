//! Reads that prove a copy to have the stored bytes, above all for compaction, whose copies replace them.
//!
//! Decrypted chunks may stay in memory for days, where nothing else protects them. So a group that is fetched in the
//! background gets page checksums, which a second decryption confirms. Bytes for a copy must match these checksums.

use super::byte_cache::ByteCache;
use super::object::{Chunks, ChunksKey};
use super::{FetchError, Fetcher, Object};
use crate::store::pages::PAGE_BYTES;
use bytes::Bytes;
use futures::FutureExt as _;
use parking_lot::Mutex;
use qsfs_disk::memory_errors;
use qsfs_fs::store_api::StoreError;
use qsfs_link::Class;
use qsfs_zstor::id::DatafileId;
use qsfs_zstor::record::EncodingRecord;
use std::ops::Range;
use std::sync::Arc;

/// Enough for the checksums of 256 MiB, which is more than the cache of chunks holds.
const SUMS_BYTES_MAX: usize = 256 << 10;

/// The page checksums of groups. They stay right whatever happens to the group in memory.
pub(super) struct GroupSums(Mutex<ByteCache<ChunksKey>>);

fn sums_of(plain: &[u8]) -> Vec<u8> {
    let pages = plain.chunks(PAGE_BYTES);
    pages
        .flat_map(|page| crc32fast::hash(page).to_le_bytes())
        .collect()
}

impl GroupSums {
    pub(super) fn new() -> Self {
        Self(Mutex::new(ByteCache::new(SUMS_BYTES_MAX)))
    }

    /// Notes the checksums of a group, if `again` decrypts it to the same bytes.
    pub(super) fn note(&self, key: ChunksKey, plain: &[u8], again: impl FnOnce() -> Option<Bytes>) {
        let sums = sums_of(plain);
        match again().is_some_and(|again| sums_of(&again) == sums) {
            true => self.0.lock().put(key, sums.into()),
            false => memory_errors::note(&"decrypted data changed"),
        }
    }

    /// Whether the pages of a group with these bytes match. `None` if the checksums are not known.
    fn check(&self, key: &ChunksKey, plain: &[u8], bytes: &Range<usize>) -> Option<bool> {
        let pages = bytes.start / PAGE_BYTES..bytes.end.div_ceil(PAGE_BYTES);
        let found =
            sums_of(&plain[pages.start * PAGE_BYTES..plain.len().min(pages.end * PAGE_BYTES)]);
        let sums = self.0.lock().get(key)?;
        Some(
            sums.get(pages.start * size_of::<u32>()..)?
                .starts_with(&found),
        )
    }
}

impl Fetcher {
    /// Whether `copy` has the stored bytes at this offset of a datafile. It must have been read a moment ago.
    pub(crate) async fn has_stored_bytes(
        self: &Arc<Self>,
        id: DatafileId,
        offset: u64,
        copy: &[u8],
    ) -> Result<bool, StoreError> {
        let compare = async {
            let object = self.object_as(Class::Background, id).await?;
            let mut rest = copy;
            let mut at = offset;
            for group in object.groups_covering(offset..offset + copy.len() as u64) {
                let chunks = object.group(group);
                let held = object.plain_range(&chunks);
                let index = |at: u64| usize::try_from(at - held.start).unwrap_or(usize::MAX);
                let bytes = index(at)..index(held.end.min(at + rest.len() as u64));
                let part = rest.split_off(..bytes.len()).unwrap_or_default();
                if !self.group_has(&object, chunks, bytes, part).await? {
                    return Ok(false);
                }
                at = held.end;
            }
            Ok(true)
        };
        let compared = self.while_bytes_arrive(compare).await;
        compared.map_err(|error| error.of_datafile(id))
    }

    /// Decrypts all of a datafile from its shards, past the caches, and returns the checksum of its bytes.
    pub(crate) async fn checksum_of_stored(
        self: &Arc<Self>,
        record: EncodingRecord,
    ) -> Result<u32, FetchError> {
        let object = self
            .while_bytes_arrive(self.load_object(Class::Background, record))
            .await?;
        let mut sum = crc32fast::Hasher::new();
        for group in object.groups_covering(0..object.record().plain_bytes) {
            let chunks = object.group(group);
            let fetching = self.fetch_chunks(Class::Background, Arc::clone(&object), &chunks);
            sum.update(&self.while_bytes_arrive(fetching).await?);
        }
        Ok(sum.finalize())
    }

    /// Flips a bit in the first group of a datafile in memory, as a faulty module would.
    #[cfg(test)]
    pub(crate) fn damage_cached_group(&self, id: DatafileId) {
        let object = self.known_object(id).expect("the datafile was read");
        let key = object.key_of(&object.group(0));
        let mut plain = Vec::from(self.chunks.lock().get(&key).expect("the group was read"));
        plain[0] ^= 1;
        self.chunks.lock().put(key, plain.into());
    }

    async fn group_has(
        self: &Arc<Self>,
        object: &Arc<Object>,
        chunks: Chunks,
        bytes: Range<usize>,
        part: &[u8],
    ) -> Result<bool, FetchError> {
        let key = object.key_of(&chunks);
        // The group is checked after the comparison, so that it cannot have changed before.
        let matches = |plain: &Bytes| {
            plain[bytes.clone()] == *part
                && self.group_sums.check(&key, plain, &bytes) == Some(true)
        };
        let cached = self.chunks.lock().get(&key);
        if cached.as_ref().is_some_and(matches) {
            return Ok(true);
        }
        let fetching = async {
            let plain = self
                .fetch_chunks(Class::Background, Arc::clone(object), &chunks)
                .await?;
            self.chunks.lock().put(key.clone(), plain.clone());
            Ok(matches(&plain))
        };
        // The bytes came from what is left of a damaged group, past the cache.
        let if_damaged = || std::future::ready(Some(true)).boxed();
        let range = object.cipher_range(&chunks);
        match self
            .damaged_rows
            .read(object, range, fetching, if_damaged)
            .await
        {
            // The read cache has checksums of its own.
            Err(error @ (FetchError::TooFewShards(..) | FetchError::Chunk(_))) => {
                let offset = object.plain_range(&chunks).start + bytes.start as u64;
                let mut kept = vec![0; part.len()];
                let cache = self.read_cache();
                match cache
                    .is_some_and(|cache| cache.read(object.record().datafile, offset, &mut kept))
                {
                    true => Ok(kept == part),
                    false => Err(error),
                }
            }
            compared => compared,
        }
    }
}
