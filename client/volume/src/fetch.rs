//! Reads bytes of committed datafiles from their shards on the backends.
//!
//! ```text
//! bytes -> chunks -> [chunk cache] -> object range -> wanted pieces -> [schedule] -> backends
//!                        ^ decrypt, decompress                           ^ chooses the piece itself or k others of
//!                                                                          its row, by the speed of their backends
//! ```
//!
//! A small read at a random place, a sample of a large file, both ends of a photo and the blocks of a scattered disk
//! image fetch single chunks, as parts of pieces. All other reads fetch groups of chunks, as whole pieces.
//!
//! The cipher authenticates every chunk, so the hashes of pieces are checked only after a chunk has failed.
//!
//! Invariants: only authenticated bytes are returned; a read times out only if no bytes arrive; concurrent requests for
//! the same piece or chunk share one fetch; memory is bounded by the chunk cache, the pieces of the schedule and the
//! reads in progress.
//!
//! Every read from the backends runs in a tracing span `fetch`, within the span of the request that started it.

mod ahead;
pub mod byte_cache;
mod choice;
mod damaged_rows;
mod first_reads;
pub mod flights;
mod for_copies;
mod local;
mod object;
mod pieces;
mod range;
pub(crate) mod reach;
pub(crate) mod report;
pub(crate) mod salvage;
mod schedule;
pub(crate) mod search;
mod small_reads;
mod speeds;
#[cfg(test)]
mod tests;

use crate::backends::Backends;
use crate::cache::Cache;
use crate::cluster::{Cluster, may_lack_records};
use byte_cache::ByteCache;
use bytes::Bytes;
use flights::Flights;
pub use object::Object;
use object::{Chunks, ChunksKey};
use parking_lot::Mutex;
use qsfs_fs::read_ahead::{READ_AHEAD_BYTES_MAX, ReaderPosition};
use qsfs_fs::store_api::StoreError;
use qsfs_link::Class;
use qsfs_proto::ErrorKind;
use qsfs_proto::api::MetadError;
use qsfs_proto::internal::VolumeBreaks;
use qsfs_zstor::codec::{ChunkError, ObjectError, PIECE_BYTES, StripeError, TooFewShards};
use qsfs_zstor::id::{BackendId, DatafileId, Stream, VolumeId};
use qsfs_zstor::internal::SpareBuffers;
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::record::EncodingRecord;
use range::Transfer;
pub(crate) use small_reads::FetchUnit;
use std::collections::HashMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

#[doc(hidden)]
pub use crate::compat::fetch::*;

/// How long a read waits to hear whether a takeover has brought back data with retired keys.
const BREAKS_WAIT_MAX: std::time::Duration = std::time::Duration::from_secs(3);
/// Plaintext bytes of a group: the consecutive chunks that are handled together, because most reads need them all.
pub(crate) const GROUP_BYTES: u32 = qsfs_zstor::codec::CHUNK_BYTES;
/// Size of the cache of plaintext chunks.
pub const CHUNK_CACHE_BYTES: usize = 96 << 20;
/// Size of the cache of chunks on a shared mount. It is smaller, because such a mount also has write buffers.
const SHARED_CHUNK_CACHE_BYTES: usize = 32 << 20;
/// Limit on the bytes of pieces in memory. This covers pieces that were read ahead, and pieces that are kept to
/// reconstruct the rest of their row.
const PIECE_MEMORY_BYTES: usize = 104 << 20;
/// Limit on the number of object headers in memory.
pub const OBJECTS_MAX: usize = 512;
/// A read fails when no bytes have arrived from any backend for this long.
pub const FETCH_DEADLINE: Duration = Duration::from_secs(30);
/// A read that finds too few shards is retried for this long after its first failure.
pub const TRY_AGAIN_FOR: Duration = Duration::from_secs(8);
/// If a backend sends nothing for this long, on top of the delay expected from the link, its pieces are reconstructed
/// from other shards.
pub const HEDGE_AFTER: Duration = Duration::from_millis(1_500);
/// Limit on the groups of chunks that are decrypted ahead of a sequential reader.
pub const READ_AHEAD_CHUNKS: u32 = 6;
/// The limit on the buffers that are kept for the next decoded groups.
const SPARE_BYTES_MAX: usize = 8 << 20;
/// Limit on the groups of chunks that read-ahead fetches or decrypts at the same time, for all readers together.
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
    /// No bytes arrived for [`FETCH_DEADLINE`].
    #[error("no answer within {} s", FETCH_DEADLINE.as_secs())]
    Deadline,
    /// The range exceeds the datafile.
    #[error("the range exceeds the datafile, which has {0} bytes")]
    PastEnd(u64),
    /// The task that fetched the bytes panicked or was cancelled.
    #[error("the fetch was interrupted")]
    Lost,
}

impl FetchError {
    /// Returns the kind, from which a front end derives its errno or exit code.
    pub const fn kind(&self) -> ErrorKind {
        match self {
            Self::TooFewShards(..) | Self::Deadline => ErrorKind::DataUnavailable,
            // The request only reads a record, so an unknown outcome just means that metad did not answer.
            Self::Metad(MetadError::Unknown(_)) => ErrorKind::NoQuorum,
            Self::Metad(error) => error.kind(),
            Self::Header(_) | Self::Chunk(_) => ErrorKind::WrongKey,
            Self::NoRecord(_) | Self::Stripe(_) | Self::PastEnd(_) | Self::Lost => ErrorKind::Other,
        }
    }

    fn of_datafile(self, datafile: DatafileId) -> StoreError {
        match self {
            Self::NoRecord(id) => StoreError::Released(id),
            error => StoreError::Unavailable {
                datafile,
                reason: error.to_string(),
            },
        }
    }
}

/// Counters since the start of the process.
#[derive(Debug, Default)]
pub struct FetchCounters {
    /// Pieces read from backends.
    pub pieces: AtomicU64,
    /// Reads that needed reconstruction because a piece failed or was late.
    pub reconstructed: AtomicU64,
    /// Shards reported as corrupt or missing.
    pub reported: AtomicU64,
}

#[derive(Debug, Clone)]
enum PieceFailure {
    Missing,
    Corrupt(String),
    Unreachable(String),
}

impl PieceFailure {
    /// Describes the failure for the error message of a read.
    fn describe(&self, shard: usize, backend: BackendId) -> String {
        let place = format!("shard {shard} on backend {backend}");
        match self {
            Self::Missing => format!("{place} is missing"),
            Self::Corrupt(why) => format!("{place} is corrupt: {why}"),
            Self::Unreachable(why) => format!("{place}: {why}"),
        }
    }
}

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
    /// The start of the cluster after which the breaks of the volume were last read, and these breaks.
    breaks: Mutex<(u64, VolumeBreaks)>,
    objects: Mutex<Objects>,
    object_flights: Flights<(DatafileId, Class), ObjectResult>,
    record_flights: Flights<DatafileId, Result<EncodingRecord, FetchError>>,
    chunks: Mutex<ByteCache<ChunksKey>>,
    /// The buffers of groups that have left `chunks`.
    group_buffers: SpareBuffers,
    group_sums: Arc<for_copies::GroupSums>,
    chunk_flights: Flights<ChunksKey, ChunkResult>,
    /// The cache on the local disk, if the fetcher belongs to a mount.
    cache: OnceLock<Arc<Cache>>,
    first_reads: Mutex<first_reads::FirstReads>,
    reachability: reach::Reachability,
    pieces: pieces::Pieces,
    damaged_rows: damaged_rows::DamagedRows,
    ahead: Arc<tokio::sync::Semaphore>,
    /// The read-ahead that waits for the header of each datafile.
    announced: Mutex<HashMap<DatafileId, Vec<ahead::Announcement>>>,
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
    /// Creates a fetcher. Must be called within a Tokio runtime, because it starts tasks that fetch pieces and report
    /// bad shards.
    pub fn new(
        cluster: Arc<dyn Cluster>,
        backends: Arc<Backends>,
        volume: VolumeId,
        key: VolumeKey,
    ) -> Arc<Self> {
        let fetcher = Arc::new(Self {
            reporter: report::Reporter::start(Arc::clone(&cluster)),
            cluster,
            backends,
            volume,
            key: Mutex::new(key),
            breaks: Mutex::default(),
            objects: Mutex::default(),
            object_flights: Flights::default(),
            record_flights: Flights::default(),
            chunks: Mutex::new(ByteCache::new(CHUNK_CACHE_BYTES)),
            group_buffers: SpareBuffers::new(SPARE_BYTES_MAX),
            group_sums: Arc::new(for_copies::GroupSums::new()),
            chunk_flights: Flights::default(),
            cache: OnceLock::new(),
            first_reads: Mutex::default(),
            reachability: reach::Reachability::default(),
            pieces: pieces::Pieces::new(),
            damaged_rows: damaged_rows::DamagedRows::default(),
            ahead: Arc::new(tokio::sync::Semaphore::new(READ_AHEAD_MAX)),
            announced: Mutex::default(),
            counters: FetchCounters::default(),
        });
        fetcher.pieces.start(Arc::downgrade(&fetcher));
        fetcher
    }

    pub(crate) fn cluster(&self) -> &dyn Cluster {
        self.cluster.as_ref()
    }

    /// Replaces the volume's key after a key rotation.
    pub(crate) fn set_key(&self, key: VolumeKey) {
        *self.key.lock() = key;
    }

    /// Notes the breaks that the volume has after this start of the cluster.
    pub(crate) fn note_breaks(&self, start: u64, breaks: VolumeBreaks) {
        *self.breaks.lock() = (start, breaks);
    }

    /// Returns the key for the present state. A takeover may have set the volume back while the session runs.
    async fn key(&self) -> VolumeKey {
        let key = self.key.lock().clone();
        let (retired, start) = (key.retired(), self.cluster.began_anew());
        if retired.count == 0 || start <= retired.epoch.0 {
            return key;
        }
        // Without an answer, the keys stay retired.
        if self.breaks.lock().0 != start
            && let Ok(Ok(breaks)) =
                tokio::time::timeout(BREAKS_WAIT_MAX, self.cluster.breaks(self.volume)).await
        {
            self.note_breaks(start, breaks);
        }
        key.after_setback(self.breaks.lock().1.setback_for(retired.count))
    }

    /// Replaces the cache of chunks with the smaller cache of a shared mount.
    pub(crate) fn set_shared(&self) {
        *self.chunks.lock() = ByteCache::new(SHARED_CHUNK_CACHE_BYTES);
    }

    /// Returns the counters of fetched pieces, reconstructions and reported shards.
    pub const fn counters(&self) -> &FetchCounters {
        &self.counters
    }

    /// Empties the caches of chunks and pieces.
    pub fn clear(&self) {
        self.chunks.lock().clear();
        *self.first_reads.lock() = first_reads::FirstReads::default();
        self.pieces.schedule.lock().clear();
        self.objects.lock().known.clear();
    }

    /// Size of the cached chunks and pieces.
    pub(crate) fn bytes_in_memory(&self) -> usize {
        self.chunks.lock().bytes() + self.pieces.schedule.lock().bytes()
    }

    /// Reads bytes of a committed datafile.
    pub async fn read(
        self: &Arc<Self>,
        id: DatafileId,
        offset: u64,
        bytes: u32,
    ) -> Result<Bytes, StoreError> {
        self.read_as(Class::Read, id, offset, bytes).await
    }

    /// Like [`Fetcher::read`], but sends the requests in the given class of traffic.
    pub(crate) async fn read_as(
        self: &Arc<Self>,
        class: Class,
        id: DatafileId,
        offset: u64,
        bytes: u32,
    ) -> Result<Bytes, StoreError> {
        self.read_with((class, FetchUnit::Groups), id, offset, bytes)
            .await
    }

    /// Like [`Fetcher::read`], and counts the bytes as used in the read cache.
    pub(crate) async fn read_for_program(
        self: Arc<Self>,
        unit: FetchUnit,
        id: DatafileId,
        offset: u64,
        bytes: u32,
    ) -> Result<Bytes, StoreError> {
        let read = self.read_with((Class::Read, unit), id, offset, bytes);
        let fetched = read.await?;
        if let Some(read_cache) = self.read_cache() {
            read_cache.note_read(id, offset..offset + u64::from(bytes));
        }
        Ok(fetched)
    }

    async fn read_with(
        self: &Arc<Self>,
        (class, unit): (Class, FetchUnit),
        id: DatafileId,
        offset: u64,
        bytes: u32,
    ) -> Result<Bytes, StoreError> {
        self.check_reach(id, offset..offset.saturating_add(u64::from(bytes)))
            .await?;
        let read = self.read_chunks((class, unit), id, offset, bytes);
        let outcome = self.while_bytes_arrive(read).await;
        outcome.map_err(|error| match error {
            FetchError::TooFewShards(..) | FetchError::Metad(_)
                if self.reach() == reach::Reach::CutOffNode =>
            {
                StoreError::Offline(id)
            }
            error => error.of_datafile(id),
        })
    }

    /// Gives up a read when no backend has sent anything for [`FETCH_DEADLINE`].
    async fn while_bytes_arrive<T>(
        &self,
        read: impl Future<Output = Result<T, FetchError>>,
    ) -> Result<T, FetchError> {
        let mut read = std::pin::pin!(read);
        let mut since = Instant::now();
        loop {
            let deadline = (since + FETCH_DEADLINE).into();
            if let Ok(outcome) = tokio::time::timeout_at(deadline, &mut read).await {
                return outcome;
            }
            let progress = self.pieces.schedule.lock().progress();
            since = progress
                .filter(|at| *at > since)
                .ok_or(FetchError::Deadline)?;
        }
    }

    async fn read_chunks(
        self: &Arc<Self>,
        (class, unit): (Class, FetchUnit),
        id: DatafileId,
        offset: u64,
        bytes: u32,
    ) -> Result<Bytes, FetchError> {
        let object = self.object_as(class, id).await?;
        let plain_bytes = object.header().plain_bytes();
        let end = offset.saturating_add(u64::from(bytes));
        if end > plain_bytes {
            return Err(FetchError::PastEnd(plain_bytes));
        }
        self.want_announced(&object);
        let wanted = self.units_of_read((class, unit), &object, offset..end);
        let is_group = |chunks: &Chunks| object.as_group(chunks).is_some();
        if wanted.iter().all(is_group) || object.chunk_run().lock().is_walk() {
            self.read_ahead(class, &object, object.groups_covering(offset..end));
        }
        let _together = self.want_together(&object, &wanted);
        let read = |chunks: Chunks| self.read_within(class, &object, chunks, offset..end);
        let parts = futures::future::try_join_all(wanted.into_iter().map(read)).await?;
        Ok(match &parts[..] {
            [only] => only.clone(),
            parts => parts.concat().into(),
        })
    }

    /// Whether the plaintext of these chunks is in memory.
    fn is_loaded(&self, object: &Object, chunks: &Chunks) -> bool {
        self.chunks.lock().contains(&object.key_of(chunks))
    }

    /// Whether the plaintext of these chunks is in memory or on its way there.
    fn is_loaded_or_loading(&self, object: &Object, chunks: &Chunks) -> bool {
        self.chunk_flights.contains(&object.key_of(chunks)) || self.is_loaded(object, chunks)
    }

    /// Returns a datafile's object if it is in memory. This does not count as a use.
    fn known_object(&self, id: DatafileId) -> Option<Arc<Object>> {
        let objects = self.objects.lock();
        objects.known.get(&id).map(|(_, object)| Arc::clone(object))
    }

    /// Reads the plaintext of chunks from memory, the read cache or the backends.
    async fn plaintext(
        self: &Arc<Self>,
        class: Class,
        object: &Arc<Object>,
        chunks: Chunks,
    ) -> ChunkResult {
        let key = object.key_of(&chunks);
        if let Some(cached) = self.chunks.lock().get(&key) {
            return Ok(cached);
        }
        let has_joined = self.chunk_flights.contains(&key);
        let flight = self.chunk_flights.join(&key, Err(FetchError::Lost), || {
            let fetcher = Arc::clone(self);
            let object = Arc::clone(object);
            let chunks = chunks.clone();
            async move {
                let plain = fetcher
                    .load_chunks(class, Arc::clone(&object), &chunks)
                    .await?;
                fetcher
                    .chunks
                    .lock()
                    .put(object.key_of(&chunks), plain.clone());
                if class == Class::Read {
                    fetcher.end_read_ahead(&object, &chunks);
                }
                Ok(plain)
            }
        });
        // The fetch in progress may be of a less urgent class. Requesting its pieces in our class too moves them to the
        // front.
        let _urged = (has_joined && !self.is_on_disk(object, &chunks)).then(|| {
            self.await_range(
                object,
                object.cipher_range(&chunks),
                class,
                Transfer::of(object, &chunks),
                &[],
            )
        });
        flight.await
    }

    async fn fetch_chunks(
        self: &Arc<Self>,
        class: Class,
        object: Arc<Object>,
        chunks: &Chunks,
    ) -> ChunkResult {
        let range = object.cipher_range(chunks);
        let transfer = Transfer::of(&object, chunks);
        let (object, cipher) = self
            .read_object(object, range.clone(), class, transfer)
            .await?;
        let open = |cipher| self.open_chunks(class, &object, chunks.clone(), cipher);
        match open(cipher).await {
            Err(FetchError::Chunk(error)) => {
                let opened = self
                    .read_around_forgery(&object, (range, true), class, open)
                    .await;
                opened.ok_or(FetchError::Chunk(error))
            }
            opened => opened,
        }
    }

    async fn open_chunks(
        &self,
        class: Class,
        object: &Arc<Object>,
        chunks: Chunks,
        cipher: Vec<Bytes>,
    ) -> ChunkResult {
        let (object, spare) = (Arc::clone(object), self.group_buffers.clone());
        let may_be_copied = class == Class::Background && object.record().stream == Stream::Data;
        let sums = may_be_copied.then(|| Arc::clone(&self.group_sums));
        let open = move || {
            let open = || object.open_chunks(chunks.clone(), &cipher, &spare);
            let plain = open()?;
            if let Some(sums) = sums {
                sums.note(object.key_of(&chunks), &plain, || open().ok());
            }
            Ok::<_, ChunkError>(plain)
        };
        let opened = tokio::task::spawn_blocking(open).await;
        Ok(opened.map_err(|_| FetchError::Lost)??)
    }

    /// Returns a datafile's record and object header, from memory if they are known.
    pub async fn object(self: &Arc<Self>, id: DatafileId) -> ObjectResult {
        self.object_as(Class::Read, id).await
    }

    async fn object_as(self: &Arc<Self>, class: Class, id: DatafileId) -> ObjectResult {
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
        let start = move || async move {
            let record = fetcher.record_for_read(id).await?;
            fetcher.load_object(class, record).await
        };
        // Each class runs its own fetch of the header, so that no read waits for a less urgent class. These fetches
        // still share the request for the piece that contains the header.
        let lost = Err(FetchError::Lost);
        self.object_flights.join(&(id, class), lost, start).await
    }

    /// Reads the header of the object that a record describes, and keeps it in memory.
    pub async fn load_object_of(self: &Arc<Self>, record: EncodingRecord) -> ObjectResult {
        self.load_object(Class::Read, record).await
    }

    async fn load_object(self: &Arc<Self>, class: Class, record: EncodingRecord) -> ObjectResult {
        let id = record.datafile;
        // Connect to the backends now, because further reads and read-ahead will need them.
        if class == Class::Read && record.plain_bytes > u64::from(PIECE_BYTES) {
            let holders = self.backends.expected_sources(&record);
            self.backends.connect_ahead(Class::Read, holders.clone());
            self.backends.connect_ahead(Class::ReadAhead, holders);
        }
        let object = Arc::new(Object::without_header(record)?);
        let object = Arc::new(match self.with_saved_header(class, &object).await {
            Some(opened) => opened,
            None => self.with_header(class, object).await?,
        });
        self.keep(id, &object);
        Ok(object)
    }

    /// Reads the header of an object from intact pieces.
    async fn read_header(
        self: &Arc<Self>,
        class: Class,
        object: Arc<Object>,
    ) -> Result<Object, FetchError> {
        // A journal is read whole, so the rest of the header's piece is needed too.
        let transfer = match object.record().stream {
            Stream::Data => Transfer::Parts,
            Stream::Meta => Transfer::Pieces,
        };
        let range = 0..object.stripe().object_header_bytes() as u64;
        let (object, bytes) = self
            .read_object(object, range.clone(), class, transfer)
            .await?;
        let key = self.key().await;
        let open = |parts: Vec<Bytes>| {
            let opened = object.open_header(&key, &parts.concat());
            std::future::ready(opened.map_err(FetchError::Header))
        };
        match open(bytes.clone()).await {
            Ok(opened) => {
                self.save_header(class, &opened, &bytes);
                Ok(opened)
            }
            // The key is wrong, or a piece is damaged or forged.
            Err(first) => {
                // Files are known only from journals that have opened, so the key of their contents is known too,
                // unless it is retired.
                let has_key = object.record().stream == Stream::Data
                    && (object.open_header(&key.for_earlier_states(), &bytes.concat())).is_err();
                let second = self
                    .read_around_forgery(&object, (range, has_key), class, open)
                    .await;
                second.ok_or(first)
            }
        }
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

    /// Returns the record of a datafile, also if it was released a short time ago.
    pub(crate) async fn record(&self, id: DatafileId) -> Result<EncodingRecord, FetchError> {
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
