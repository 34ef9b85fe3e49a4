//! Reads bytes of committed datafiles from their shards on the backends.
//!
//! ```text
//! bytes -> chunks -> [chunk cache] -> object range -> read plan -> pieces -> [piece cache] -> backends
//!                        ^ decrypt, decompress            ^ a slow, missing or corrupt piece is reconstructed
//!                                                           from k others of its row, and the shard is reported
//! ```
//!
//! Invariants: only authenticated bytes are returned; every read has a deadline; concurrent requests for the same piece
//! or chunk share one fetch; memory is bounded by the two caches and the reads in progress.
//!
//! Every read from the backends runs in a tracing span `fetch`, within the span of the request that started it.

pub mod byte_cache;
pub mod flights;
mod object;
mod range;
mod report;
pub(crate) mod search;

use crate::backends::Backends;
use crate::cluster::{Cluster, may_lack_records};
use crate::store_api::StoreError;
use byte_cache::ByteCache;
use bytes::Bytes;
use flights::Flights;
pub use object::Object;
use parking_lot::Mutex;
use qsfs_proto::api::MetadError;
use qsfs_zstor::codec::{ChunkError, ObjectError, PieceRef, StripeError, TooFewShards};
use qsfs_zstor::id::{DatafileId, VolumeId};
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::record::EncodingRecord;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use tracing::Instrument;

/// Size of the cache of plaintext chunks.
pub const CHUNK_CACHE_BYTES: usize = 96 << 20;
/// Size of the cache of pieces, which neighbouring chunks share.
pub const PIECE_CACHE_BYTES: usize = 24 << 20;
/// Most object headers kept in memory.
pub const OBJECTS_MAX: usize = 512;
/// Longest duration of a read.
pub const FETCH_DEADLINE: Duration = Duration::from_secs(30);
/// Time during which a read is repeated while too few shards can be read.
pub const TRY_AGAIN_FOR: Duration = Duration::from_secs(8);
/// Time after which a slow piece is reconstructed from others.
pub const HEDGE_AFTER: Duration = Duration::from_millis(1_500);
/// Time after which a piece counts as failed even if no others are left.
pub const PIECE_DEADLINE: Duration = Duration::from_secs(10);
/// Chunks fetched ahead of a sequential reader.
pub const READ_AHEAD_CHUNKS: u32 = 6;
/// Most chunks being fetched ahead at the same time, for all readers together.
pub const READ_AHEAD_MAX: usize = 12;

/// Why bytes cannot be read now.
#[derive(Debug, Clone, thiserror::Error)]
pub enum FetchError {
    /// metad has no record of the datafile.
    #[error("metad has no record of datafile {0}")]
    NoRecord(DatafileId),
    /// metad did not answer the request for the record.
    #[error("request the encoding record from metad: {0}")]
    Metad(#[from] MetadError),
    /// Too few shards could be read.
    #[error("{0}; {1}")]
    TooFewShards(TooFewShards, String),
    /// The encoding record is invalid.
    #[error("record: {0}")]
    Stripe(#[from] StripeError),
    /// The header does not authenticate.
    #[error("object header: {0}")]
    Header(#[from] ObjectError),
    /// A chunk does not authenticate.
    #[error("chunk: {0}")]
    Chunk(#[from] ChunkError),
    /// The deadline passed.
    #[error("no answer within {} s", FETCH_DEADLINE.as_secs())]
    Deadline,
    /// The range exceeds the datafile.
    #[error("the range exceeds the datafile, which has {0} bytes")]
    PastEnd(u64),
    /// The task that fetched the bytes panicked or was cancelled.
    #[error("the fetch was interrupted")]
    Lost,
}

/// Counters since the start of the process.
#[derive(Debug, Default)]
pub struct FetchCounters {
    /// Pieces read from backends.
    pub pieces: AtomicU64,
    /// Reads that needed reconstruction.
    pub reconstructed: AtomicU64,
    /// Shards reported as corrupt or missing.
    pub reported: AtomicU64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct PieceId {
    datafile: DatafileId,
    salt: qsfs_zstor::id::Salt,
    piece: PieceRef,
}

#[derive(Debug, Clone)]
enum PieceFailure {
    Missing,
    Corrupt(String),
    Unreachable(String),
}

type PieceResult = Result<Bytes, PieceFailure>;
type ChunkResult = Result<Bytes, FetchError>;
type ObjectResult = Result<Arc<Object>, FetchError>;

#[derive(Debug, Default)]
struct Objects {
    tick: u64,
    known: HashMap<DatafileId, (u64, Arc<Object>)>,
}

/// Reads the datafiles of one volume from the backends.
pub struct Fetcher {
    cluster: Arc<dyn Cluster>,
    backends: Arc<Backends>,
    volume: VolumeId,
    key: Mutex<VolumeKey>,
    objects: Mutex<Objects>,
    object_flights: Flights<DatafileId, ObjectResult>,
    record_flights: Flights<DatafileId, Result<EncodingRecord, FetchError>>,
    chunks: Mutex<ByteCache<(DatafileId, u32)>>,
    chunk_flights: Flights<(DatafileId, u32), ChunkResult>,
    pieces: Mutex<ByteCache<PieceId>>,
    piece_flights: Flights<PieceId, PieceResult>,
    ahead: Arc<tokio::sync::Semaphore>,
    reporter: report::Reporter,
    counters: FetchCounters,
}

impl std::fmt::Debug for Fetcher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Fetcher")
            .field("volume", &self.volume)
            .finish_non_exhaustive()
    }
}

impl Fetcher {
    /// Must be called within a Tokio runtime, because it starts a task that reports bad shards.
    pub fn new(
        cluster: Arc<dyn Cluster>,
        backends: Arc<Backends>,
        volume: VolumeId,
        key: VolumeKey,
    ) -> Arc<Self> {
        Arc::new(Self {
            reporter: report::Reporter::start(Arc::clone(&cluster)),
            cluster,
            backends,
            volume,
            key: Mutex::new(key),
            objects: Mutex::default(),
            object_flights: Flights::default(),
            record_flights: Flights::default(),
            chunks: Mutex::new(ByteCache::new(CHUNK_CACHE_BYTES)),
            chunk_flights: Flights::default(),
            pieces: Mutex::new(ByteCache::new(PIECE_CACHE_BYTES)),
            piece_flights: Flights::default(),
            ahead: Arc::new(tokio::sync::Semaphore::new(READ_AHEAD_MAX)),
            counters: FetchCounters::default(),
        })
    }

    /// Replaces the key by a rotation of it.
    pub(crate) fn set_key(&self, key: VolumeKey) {
        *self.key.lock() = key;
    }

    /// Returns the counters.
    pub const fn counters(&self) -> &FetchCounters {
        &self.counters
    }

    /// Empties the caches of chunks and pieces.
    pub fn clear(&self) {
        self.chunks.lock().clear();
        self.pieces.lock().clear();
        self.objects.lock().known.clear();
    }

    /// Size of the cached chunks and pieces.
    pub fn cached_bytes(&self) -> usize {
        self.chunks.lock().bytes() + self.pieces.lock().bytes()
    }

    /// Reads bytes of a committed datafile.
    pub async fn read(
        self: &Arc<Self>,
        id: DatafileId,
        offset: u64,
        bytes: u32,
    ) -> Result<Bytes, StoreError> {
        let read = tokio::time::timeout(FETCH_DEADLINE, self.read_chunks(id, offset, bytes));
        let outcome = read.await.unwrap_or(Err(FetchError::Deadline));
        outcome.map_err(|error| match error {
            FetchError::NoRecord(id) => StoreError::Released(id),
            error => StoreError::Unavailable {
                datafile: id,
                reason: error.to_string(),
            },
        })
    }

    async fn read_chunks(
        self: &Arc<Self>,
        id: DatafileId,
        offset: u64,
        bytes: u32,
    ) -> Result<Bytes, FetchError> {
        let object = self.object(id).await?;
        let plain_bytes = object.header().plain_bytes();
        let end = offset.saturating_add(u64::from(bytes));
        if end > plain_bytes {
            return Err(FetchError::PastEnd(plain_bytes));
        }
        let covering = object.header().chunks_covering(offset..end);
        self.read_ahead(id, &object, covering.clone());
        let chunks =
            futures::future::join_all(covering.clone().map(|chunk| self.chunk(id, chunk))).await;
        let chunk_bytes = u64::from(object.header().chunk_bytes());
        let first = u64::from(covering.start) * chunk_bytes;
        let index = |at: u64| usize::try_from(at).unwrap_or(usize::MAX);
        if let [only] = &chunks[..] {
            return Ok(only
                .clone()?
                .slice(index(offset - first)..index(end - first)));
        }
        let mut out = Vec::with_capacity(bytes as usize);
        for (chunk, start) in chunks
            .into_iter()
            .zip((first..).step_by(index(chunk_bytes)))
        {
            let chunk = chunk?;
            let from = index(offset.saturating_sub(start)).min(chunk.len());
            let to = index(end - start).min(chunk.len());
            out.extend_from_slice(&chunk[from..to]);
        }
        Ok(Bytes::from(out))
    }

    /// Fetches the next chunks if the datafile is read sequentially.
    fn read_ahead(self: &Arc<Self>, id: DatafileId, object: &Object, reading: Range<u32>) {
        if !object.continues_last_read(&reading) {
            return;
        }
        let last = object.header().chunks();
        for chunk in (reading.end..last).take(READ_AHEAD_CHUNKS as usize) {
            self.fetch_ahead(id, chunk);
        }
    }

    fn fetch_ahead(self: &Arc<Self>, id: DatafileId, chunk: u32) {
        if self.chunks.lock().contains(&(id, chunk)) {
            return;
        }
        let Ok(permit) = Arc::clone(&self.ahead).try_acquire_owned() else {
            return;
        };
        let fetch = self.chunk(id, chunk);
        let fetching = async move {
            // A read that needs the chunk fetches it again and reports the failure.
            let _ = fetch.await;
            drop(permit);
        };
        tokio::spawn(fetching.in_current_span());
    }

    /// Hints that these bytes will be read soon. Must be called within a Tokio runtime.
    pub fn prefetch(self: &Arc<Self>, id: DatafileId, offset: u64, bytes: u32) {
        let fetcher = Arc::clone(self);
        if self.ahead.available_permits() == 0 {
            return;
        }
        let fetching = async move {
            let Ok(object) = fetcher.object(id).await else {
                return;
            };
            for chunk in object
                .header()
                .chunks_covering(offset..offset.saturating_add(u64::from(bytes)))
            {
                fetcher.fetch_ahead(id, chunk);
            }
        };
        tokio::spawn(fetching.in_current_span());
    }

    /// Reads one plaintext chunk from the cache or the backends.
    fn chunk(
        self: &Arc<Self>,
        id: DatafileId,
        chunk: u32,
    ) -> impl Future<Output = ChunkResult> + Send + use<> {
        let this = Arc::clone(self);
        async move {
            if let Some(cached) = this.chunks.lock().get(&(id, chunk)) {
                return Ok(cached);
            }
            let fetcher = Arc::clone(&this);
            let start = move || async move {
                let plain = fetcher.fetch_chunk(id, chunk).await?;
                fetcher.chunks.lock().put((id, chunk), plain.clone());
                Ok(plain)
            };
            let flight = this
                .chunk_flights
                .join(&(id, chunk), Err(FetchError::Lost), start);
            flight.await
        }
    }

    async fn fetch_chunk(self: &Arc<Self>, id: DatafileId, chunk: u32) -> ChunkResult {
        let object = self.object(id).await?;
        let range = object.header().object_range(chunk..chunk + 1);
        let (object, cipher) = self.read_object(object, range.clone()).await?;
        match open_chunk(&object, chunk, cipher).await {
            Err(FetchError::Chunk(error)) => {
                // Every piece matched its own hash, so one was written by someone without the key. The other shards may
                // be valid.
                tracing::error!(datafile = %id, chunk, %error, "a chunk does not authenticate; reading it from other shards");
                let cipher = self.read_from_other_shards(&object, range).await?;
                open_chunk(&object, chunk, cipher).await
            }
            opened => opened,
        }
    }

    /// Returns a datafile's record and object header, from memory if they are known.
    pub async fn object(self: &Arc<Self>, id: DatafileId) -> ObjectResult {
        {
            let mut objects = self.objects.lock();
            objects.tick += 1;
            let tick = objects.tick;
            if let Some((used, object)) = objects.known.get_mut(&id) {
                *used = tick;
                return Ok(Arc::clone(object));
            }
        }
        let fetcher = Arc::clone(self);
        let start = move || async move { fetcher.load_object(id).await };
        let flight = self.object_flights.join(&id, Err(FetchError::Lost), start);
        flight.await
    }

    async fn load_object(self: &Arc<Self>, id: DatafileId) -> ObjectResult {
        let record = self.record(id).await?;
        self.load_object_of(record).await
    }

    /// Reads the header of the object that a record describes, and keeps it in memory.
    pub async fn load_object_of(self: &Arc<Self>, record: EncodingRecord) -> ObjectResult {
        let id = record.datafile;
        let object = Object::without_header(record)?;
        let header_bytes = object.stripe().object_header_bytes() as u64;
        let (object, bytes) = self.read_object(Arc::new(object), 0..header_bytes).await?;
        let key = self.key.lock().clone();
        let opened = match object.open_header(&key, &bytes) {
            Ok(opened) => opened,
            Err(first) => {
                // The key is wrong, or a piece was written by someone without the key. In that case the other shards
                // may be valid.
                let around = self.read_from_other_shards(&object, 0..header_bytes).await;
                let second = around.map(|bytes| object.open_header(&key, &bytes));
                second.ok().and_then(Result::ok).ok_or(first)?
            }
        };
        let object = Arc::new(opened);
        self.keep(id, &object);
        Ok(object)
    }

    fn keep(&self, id: DatafileId, object: &Arc<Object>) {
        let mut objects = self.objects.lock();
        objects.tick += 1;
        let tick = objects.tick;
        objects.known.insert(id, (tick, Arc::clone(object)));
        if objects.known.len() > OBJECTS_MAX {
            let oldest = objects
                .known
                .iter()
                .min_by_key(|(_, (used, _))| *used)
                .map(|(id, _)| *id);
            oldest.and_then(|id| objects.known.remove(&id));
        }
    }

    async fn record(&self, id: DatafileId) -> Result<EncodingRecord, FetchError> {
        let records = self.cluster.records(self.volume, &[id]).await?;
        let mut found = records.into_iter().find(|record| record.datafile == id);
        if found.is_none() && !may_lack_records(self.cluster.as_ref()) {
            // A follower that is behind still needs what the writer has released. An older metad refuses this request.
            let released = self.cluster.released_record(self.volume, id).await;
            found = released.unwrap_or_default();
        }
        found.ok_or(FetchError::NoRecord(id))
    }
}

async fn open_chunk(object: &Arc<Object>, chunk: u32, cipher: Vec<u8>) -> ChunkResult {
    let object = Arc::clone(object);
    let open = move || object.open_chunk(chunk, cipher);
    let opened = tokio::task::spawn_blocking(open)
        .await
        .map_err(|_| FetchError::Lost)?;
    Ok(Bytes::from(opened?))
}
