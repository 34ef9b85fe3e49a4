//! Connects the fetcher to the read cache on the local disk.

use super::{ChunkResult, FetchError, Fetcher, Object};
use crate::cache::Cache;
use crate::cache::read_cache::ReadCache;
use bytes::Bytes;
use futures::future::try_join_all;
use qsfs_fs::store_api::StoreError;
use qsfs_link::Class;
use qsfs_zstor::id::{DatafileId, Stream};
use std::ops::Range;
use std::sync::Arc;
use tokio::task::spawn_blocking;

/// Returns the bytes of the datafile that a chunk holds.
fn plain_range(object: &Object, chunk: u32) -> Range<u64> {
    let header = object.header();
    let start = u64::from(chunk) * u64::from(header.chunk_bytes());
    start
        ..header
            .plain_bytes()
            .min(start + u64::from(header.chunk_bytes()))
}

impl Fetcher {
    /// Makes the fetcher keep file contents in this cache. Only the first call has an effect.
    pub(crate) fn keep_in(&self, cache: &Arc<Cache>) {
        let _ = self.cache.set(Arc::clone(cache));
    }

    pub(crate) fn read_cache(&self) -> Option<&ReadCache> {
        self.cache.get()?.read_cache()
    }

    /// Whether a read at this offset can be answered from memory.
    pub(crate) fn is_in_memory(&self, id: DatafileId, offset: u64) -> bool {
        let object = self
            .objects
            .lock()
            .known
            .get(&id)
            .map(|(_, object)| Arc::clone(object));
        object.is_some_and(|object| {
            let chunk = offset / u64::from(object.header().chunk_bytes());
            u32::try_from(chunk).is_ok_and(|chunk| self.chunks.lock().contains(&(id, chunk)))
        })
    }

    /// Whether the read cache probably has a chunk.
    pub(super) fn is_on_disk(&self, object: &Object, chunk: u32) -> bool {
        let id = object.record().datafile;
        self.read_cache()
            .is_some_and(|cache| cache.seems_to_hold(id, plain_range(object, chunk)))
    }

    /// Reads a chunk from the read cache, or else from the backends. What is fetched for a program is added to the read
    /// cache.
    pub(super) async fn load_chunk(
        self: &Arc<Self>,
        class: Class,
        object: Arc<Object>,
        chunk: u32,
    ) -> ChunkResult {
        if let Some(plain) = self.read_from_disk(&object, chunk).await {
            return Ok(plain);
        }
        let plain = self.fetch_chunk(class, Arc::clone(&object), chunk).await?;
        if matches!(class, Class::Read | Class::ReadAhead) {
            self.keep_on_disk(&object, chunk, plain.clone()).await;
        }
        Ok(plain)
    }

    async fn read_from_disk(&self, object: &Object, chunk: u32) -> Option<Bytes> {
        let cache = Arc::clone(
            self.cache
                .get()
                .filter(|_| self.is_on_disk(object, chunk))?,
        );
        let id = object.record().datafile;
        let range = plain_range(object, chunk);
        let read = move || {
            let mut plain = vec![0; usize::try_from(range.end - range.start).ok()?];
            cache
                .read_cache()?
                .read(id, range.start, &mut plain)
                .then(|| plain.into())
        };
        spawn_blocking(read).await.ok()?
    }

    async fn keep_on_disk(&self, object: &Object, chunk: u32, plain: Bytes) {
        // Journals are kept as whole files by the local store.
        let Some(cache) = self
            .cache
            .get()
            .filter(|_| object.record().stream == Stream::Data)
        else {
            return;
        };
        let cache = Arc::clone(cache);
        let id = object.record().datafile;
        let offset = plain_range(object, chunk).start;
        let _ = spawn_blocking(move || cache.keep(id, offset, &plain)).await;
    }

    /// Fetches the chunks of a range, all at once, and adds them to the read cache.
    pub(crate) async fn warm(
        self: &Arc<Self>,
        id: DatafileId,
        range: Range<u64>,
    ) -> Result<(), StoreError> {
        self.check_reach(id, range.clone()).await?;
        let warm = async {
            let object = self.object_as(Class::ReadAhead, id).await?;
            if range.end > object.header().plain_bytes() {
                return Err(FetchError::PastEnd(object.header().plain_bytes()));
            }
            let chunks = object.header().chunks_covering(range);
            try_join_all(chunks.map(|chunk| self.warm_chunk(&object, chunk))).await?;
            Ok(())
        };
        self.while_bytes_arrive(warm)
            .await
            .map_err(|error| error.of_datafile(id))
    }

    async fn warm_chunk(
        self: &Arc<Self>,
        object: &Arc<Object>,
        chunk: u32,
    ) -> Result<(), FetchError> {
        let key = (object.record().datafile, chunk);
        let is_known = self.chunks.lock().contains(&key) || self.chunk_flights.contains(&key);
        let plain = self.chunk(Class::ReadAhead, object, chunk).await?;
        // The chunk may have been evicted from the disk since it was fetched, or compaction may have fetched it.
        if is_known {
            self.keep_on_disk(object, chunk, plain).await;
        }
        Ok(())
    }
}
