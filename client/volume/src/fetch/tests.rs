//! The fetcher against backends in memory that are slow, hang or hold forged pieces.

#![expect(clippy::unwrap_used, reason = "tests")]

use super::*;
use crate::backends::{Connector, PieceStore};
use crate::push::encode::DATA_CHUNK_BYTES;
use crate::testing::{FakeCluster, Trouble};
use async_trait::async_trait;
use qsfs_fs::namespace::FileExtent;
use qsfs_proto::api::Backend;
use qsfs_wait::until;
use qsfs_zdb::client::ClientError;
use qsfs_zstor::codec::{
    CHUNK_BYTES, ChunkSealer, ObjectHeader, ObjectIds, PIECE_BYTES, ShardHashes, Stripe,
    StripeEncoder, TAG_BYTES,
};
use qsfs_zstor::id::{BackendId, Epoch, Salt, Stream};
use qsfs_zstor::piece::{PieceKey, encode_piece};
use qsfs_zstor::random::os_rng;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use std::convert::Infallible;
use std::ops::Range;
use std::sync::atomic::Ordering;

const ID: DatafileId = DatafileId(1);

/// Stores a datafile of noise at 4+2, with shard `i` on backend `i + 1`.
fn store(cluster: &FakeCluster, bytes: usize) -> (Vec<u8>, Stripe) {
    store_in_chunks(cluster, bytes, DATA_CHUNK_BYTES)
}

fn store_in_chunks(cluster: &FakeCluster, bytes: usize, chunk_bytes: u32) -> (Vec<u8>, Stripe) {
    let mut plain = vec![0; bytes];
    StdRng::seed_from_u64(1).fill_bytes(&mut plain);
    let mut chunks = Vec::new();
    let key = FakeCluster::key();
    let ids = ObjectIds {
        volume: cluster.volume_now().id,
        stream: Stream::Data,
        datafile: ID,
        epoch: Epoch(1),
        salt: Salt::random(&mut os_rng()),
    };
    let sealer = ChunkSealer::new(&key, &ids, chunk_bytes);
    let entries = (0..).zip(plain.chunks(chunk_bytes as usize));
    let entries = entries.map(|(number, chunk)| sealer.seal(number, chunk, &mut chunks).unwrap());
    let header = ObjectHeader::new(ids, chunk_bytes, bytes as u64, entries.collect()).unwrap();
    let object = [header.encode(&key), chunks].concat();
    let stripe = Stripe::of_object(&header, "4+2".parse().unwrap(), PIECE_BYTES).unwrap();
    let encoder = StripeEncoder::new(stripe);
    let mut hashes = ShardHashes::new(&stripe);
    let backends: Vec<_> = (1..=6).map(BackendId).collect();
    let mut world = cluster.0.lock();
    for row in 0..encoder.rows() {
        let Ok(pieces) = encoder.encode_row(row, |offset, part: &mut [u8]| {
            part.copy_from_slice(&object[usize::try_from(offset).unwrap()..][..part.len()]);
            Ok::<_, Infallible>(())
        });
        for (piece, backend) in pieces.into_iter().zip(&backends) {
            hashes.add(&piece.header);
            let key = piece.header.key().to_bytes().to_vec();
            world.pieces.insert((*backend, key), piece.value);
        }
    }
    let record = stripe.record(&hashes.all().unwrap(), &backends).unwrap();
    world.metad.put_record(&record);
    (plain, stripe)
}

async fn fetcher(cluster: &FakeCluster, connector: impl Connector) -> Arc<Fetcher> {
    let backends = Backends::new(Arc::new(cluster.clone()), Arc::new(connector));
    backends.refresh(Duration::ZERO).await.unwrap();
    let volume = cluster.volume_now().id;
    let key = FakeCluster::key();
    Fetcher::new(Arc::new(cluster.clone()), Arc::new(backends), volume, key)
}

fn whole(plain: &[u8]) -> [FileExtent; 1] {
    [FileExtent {
        start: 0,
        datafile: ID,
        offset: 0,
        bytes: plain.len() as u64,
    }]
}

async fn read_all(fetcher: &Arc<Fetcher>, plain: &[u8]) {
    for (index, part) in (0_u64..).zip(plain.chunks(1 << 20)) {
        let read = fetcher.read(ID, index << 20, part.len().try_into().unwrap());
        assert!(read.await.unwrap() == part);
    }
}

#[tokio::test]
async fn what_was_read_ahead_is_not_fetched_again() {
    let cluster = FakeCluster::new("4+2", 0, 2);
    let (plain, stripe) = store(&cluster, 7_000_000);
    let fetcher = fetcher(&cluster, cluster.clone()).await;
    let reader = Arc::new(ReaderPosition::new(0, Instant::now()));
    fetcher.prefetch_for(&reader, &whole(&plain));
    until("the fetch has come this far", async || {
        fetcher.bytes_in_memory() >= plain.len()
    })
    .await;
    cluster.set_trouble(&[1, 2, 3, 4, 5, 6], Some(Trouble::Down));
    read_all(&fetcher, &plain).await;
    let pieces = fetcher.counters().pieces.load(Ordering::Relaxed);
    // One more request has fetched the header.
    assert_eq!(
        pieces,
        4 * u64::from(stripe.layout().pieces_per_shard()) + 1
    );
}

/// Backends that never answer read-ahead.
struct StuckReadAhead<T>(T);

impl Connector for StuckReadAhead<FakeCluster> {
    fn connect(&self, backend: &Backend) -> Arc<dyn PieceStore> {
        Arc::new(StuckReadAhead(self.0.connect(backend)))
    }
}

#[async_trait]
impl PieceStore for StuckReadAhead<Arc<dyn PieceStore>> {
    async fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ClientError> {
        self.0.get(key).await
    }

    async fn get_as(&self, class: Class, key: &[u8]) -> Result<Option<Bytes>, ClientError> {
        if class == Class::ReadAhead {
            std::future::pending::<()>().await;
        }
        self.get(key).await
    }

    async fn set(&self, key: &[u8], value: Bytes) -> Result<(), ClientError> {
        self.0.set(key, value).await
    }

    async fn delete(&self, key: &[u8]) -> Result<bool, ClientError> {
        self.0.delete(key).await
    }
}

#[tokio::test]
async fn a_waiting_read_overtakes_read_ahead() {
    let cluster = FakeCluster::new("4+2", 0, 2);
    let (plain, _) = store(&cluster, 40 << 20);
    let fetcher = fetcher(&cluster, StuckReadAhead(cluster.clone())).await;
    fetcher.object(ID).await.unwrap();
    let reader = Arc::new(ReaderPosition::new(0, Instant::now()));
    fetcher.prefetch_for(&reader, &whole(&plain));
    until("the fetch has come this far", async || {
        fetcher.counters().pieces.load(Ordering::Relaxed) > 1
    })
    .await;
    let read = fetcher.read(ID, 38 << 20, 100).await.unwrap();
    assert!(read == plain[38 << 20..][..100]);
    assert_eq!(fetcher.counters().reconstructed.load(Ordering::Relaxed), 0);
}

/// Backends that note the shard and the row of each piece that is requested.
#[derive(Clone)]
struct Noting<T>(T, Arc<Mutex<Vec<(u32, u32)>>>);

impl Connector for Noting<FakeCluster> {
    fn connect(&self, backend: &Backend) -> Arc<dyn PieceStore> {
        Arc::new(Noting(self.0.connect(backend), Arc::clone(&self.1)))
    }
}

#[async_trait]
impl PieceStore for Noting<Arc<dyn PieceStore>> {
    async fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ClientError> {
        let piece = PieceKey::from_bytes(key).unwrap();
        self.1.lock().push((piece.shard, piece.piece));
        self.0.get(key).await
    }

    async fn set(&self, key: &[u8], value: Bytes) -> Result<(), ClientError> {
        self.0.set(key, value).await
    }

    async fn delete(&self, key: &[u8]) -> Result<bool, ClientError> {
        self.0.delete(key).await
    }
}

/// A worker thread runs the task that was woken last before the others, which the default runtime of tests does not.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn read_ahead_that_has_waited_for_the_header_requests_each_shard_in_order() {
    const STEP: u64 = 1 << 20;
    const STEPS: u64 = 12;
    let cluster = FakeCluster::new("4+2", 0, 2);
    let (plain, _) = store(&cluster, (STEPS * STEP).try_into().unwrap());
    let backends = Noting(cluster.clone(), Arc::default());
    let fetcher = fetcher(&cluster, backends.clone()).await;
    let reader = Arc::new(ReaderPosition::new(0, Instant::now()));
    let announce = {
        let (fetcher, reader) = (Arc::clone(&fetcher), Arc::clone(&reader));
        async move {
            for start in (0..STEPS).map(|step| step * STEP) {
                let extent = FileExtent {
                    start,
                    datafile: ID,
                    offset: start,
                    bytes: STEP,
                };
                fetcher.prefetch_for(&reader, &[extent]);
            }
        }
    };
    tokio::spawn(announce).await.unwrap();
    until("the fetch has come this far", async || {
        fetcher.bytes_in_memory() >= plain.len()
    })
    .await;
    let mut requested = backends.1.lock().clone();
    requested.sort_by_key(|(shard, _)| *shard);
    assert!(requested.is_sorted(), "{requested:?}");
}

#[tokio::test]
async fn a_forged_piece_is_read_around() {
    let cluster = FakeCluster::new("4+2", 0, 2);
    let (plain, stripe) = store(&cluster, 7_000_000);
    for row in [0, 1] {
        let forged = encode_piece(&stripe, 0, row, &vec![7; PIECE_BYTES as usize]);
        let key = (BackendId(1), stripe.piece_key(0, row).to_bytes().to_vec());
        cluster.0.lock().pieces.insert(key, forged.into());
    }
    read_all(&fetcher(&cluster, cluster.clone()).await, &plain).await;
}

#[tokio::test]
async fn backends_that_return_are_read_although_metad_is_still_away() {
    let cluster = FakeCluster::new("4+2", 0, 2);
    let (plain, _) = store(&cluster, 3_000_000);
    let fetcher = fetcher(&cluster, cluster.clone()).await;
    fetcher.object(ID).await.unwrap();
    let all = [1, 2, 3, 4, 5, 6];
    cluster.set_trouble(&all, Some(Trouble::Down));
    cluster.0.lock().unreachable = true;
    let come_back = async {
        until("the fetch has come this far", async || {
            fetcher.counters().pieces.load(Ordering::Relaxed) > 12
        })
        .await;
        cluster.set_trouble(&all, None);
    };
    tokio::join!(read_all(&fetcher, &plain), come_back);
}

/// Backends that add up the bytes which they send.
struct Counting<T>(T, Arc<AtomicU64>);

impl Connector for Counting<FakeCluster> {
    fn connect(&self, backend: &Backend) -> Arc<dyn PieceStore> {
        Arc::new(Counting(self.0.connect(backend), Arc::clone(&self.1)))
    }
}

impl<T> Counting<T> {
    fn count(&self, value: Option<Bytes>) -> Option<Bytes> {
        value.inspect(|value| {
            self.1.fetch_add(value.len() as u64, Ordering::Relaxed);
        })
    }
}

#[async_trait]
impl PieceStore for Counting<Arc<dyn PieceStore>> {
    async fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ClientError> {
        Ok(self.count(self.0.get(key).await?))
    }

    async fn get_part(
        &self,
        class: Class,
        key: &[u8],
        part: Range<usize>,
    ) -> Result<Option<Bytes>, ClientError> {
        Ok(self.count(self.0.get_part(class, key, part).await?))
    }

    async fn set(&self, key: &[u8], value: Bytes) -> Result<(), ClientError> {
        self.0.set(key, value).await
    }

    async fn delete(&self, key: &[u8]) -> Result<bool, ClientError> {
        self.0.delete(key).await
    }
}

/// Reads 4 KiB of every chunk of a datafile, out of order and while these backends are down. Returns the upper
/// quartile of the bytes that a read has fetched, because a few reads are hedged if the machine stalls.
async fn bytes_of_a_small_read(down: &[u64]) -> u64 {
    const CHUNKS: usize = 101;
    let cluster = FakeCluster::new("4+2", 0, 2);
    let (plain, _) = store(&cluster, CHUNKS * DATA_CHUNK_BYTES as usize);
    cluster.set_trouble(down, Some(Trouble::Down));
    let sent = Arc::new(AtomicU64::new(0));
    let fetcher = fetcher(&cluster, Counting(cluster.clone(), Arc::clone(&sent))).await;
    let mut fetched = Vec::new();
    for chunk in (0..CHUNKS).map(|step| step * 37 % CHUNKS) {
        let offset = chunk * DATA_CHUNK_BYTES as usize + 8_192;
        assert!(fetcher.read(ID, offset as u64, 4_096).await.unwrap() == plain[offset..][..4_096]);
        fetched.push(sent.swap(0, Ordering::Relaxed));
    }
    fetched.sort_unstable();
    fetched[CHUNKS * 3 / 4]
}

#[tokio::test]
async fn a_small_read_fetches_one_chunk_or_reconstructs_it_from_parts() {
    let chunk_bytes = u64::from(DATA_CHUNK_BYTES) + TAG_BYTES as u64;
    assert_eq!(bytes_of_a_small_read(&[]).await, chunk_bytes);
    // Half of the chunks are on these backends.
    assert_eq!(bytes_of_a_small_read(&[1, 2]).await, 4 * chunk_bytes);
}

/// Announces and reads these extents of a file of this size, and returns the bytes that the backends have sent.
async fn bytes_for_file(extents: &[FileExtent], file_bytes: u64) -> u64 {
    let cluster = FakeCluster::new("4+2", 0, 2);
    let (plain, _) = store(&cluster, 24 << 20);
    let sent = Arc::new(AtomicU64::new(0));
    let fetcher = fetcher(&cluster, Counting(cluster.clone(), Arc::clone(&sent))).await;
    let reader = Arc::new(ReaderPosition::new(0, Instant::now()));
    fetcher.prefetch_in_file(&reader, extents, file_bytes);
    for extent in extents {
        let start = usize::try_from(extent.offset).unwrap();
        let expected = plain[start..][..extent.bytes.try_into().unwrap()].chunks(384 << 10);
        for (offset, part) in (extent.offset..).step_by(384 << 10).zip(expected) {
            let read = fetcher.read(ID, offset, part.len().try_into().unwrap());
            assert!(read.await.unwrap() == part);
        }
    }
    sent.load(Ordering::Relaxed)
}

#[tokio::test]
async fn a_photo_fetches_little_of_its_neighbours() {
    let bytes = 3_500_000;
    let photo = FileExtent {
        start: 0,
        datafile: ID,
        offset: (7 << 20) + 800_000,
        bytes,
    };
    let sent = bytes_for_file(&[photo], bytes).await;
    assert!(sent < bytes + bytes / 8, "{sent}");
}

#[tokio::test]
async fn scattered_blocks_fetch_their_groups_only_if_all_of_them_fit_into_memory() {
    const BLOCK: u64 = 16 << 10;
    let block = |number: u64| FileExtent {
        start: number * BLOCK,
        datafile: ID,
        offset: (number * 7 % 24) << 20,
        bytes: BLOCK,
    };
    let blocks = Vec::from_iter((0..24).map(block));
    let sent = bytes_for_file(&blocks, 1 << 30).await;
    assert!(sent < 24 * BLOCK * 6, "{sent}");
    let sent = bytes_for_file(&blocks, 24 << 20).await;
    assert!(sent >= 24 << 20, "{sent}");
}

#[tokio::test]
async fn a_reader_that_stops_in_a_scattered_image_wastes_few_seeks() {
    use super::schedule::AHEAD_PARTS_MAX;
    const BLOCK: u64 = 16 << 10;
    const GROUPS: u64 = 36;
    let cluster = FakeCluster::new("4+2", 0, 2);
    store(&cluster, usize::try_from(GROUPS).unwrap() << 20);
    let sent = Arc::new(AtomicU64::new(0));
    let fetcher = fetcher(&cluster, Counting(cluster.clone(), Arc::clone(&sent))).await;
    let block = |number: u64| FileExtent {
        start: number * BLOCK,
        datafile: ID,
        offset: ((number % GROUPS) << 20) + number / GROUPS * 2 * u64::from(DATA_CHUNK_BYTES),
        bytes: BLOCK,
    };
    let blocks = Vec::from_iter((0..7 * GROUPS).map(block));
    let reader = Arc::new(ReaderPosition::new(0, Instant::now()));
    fetcher.prefetch_in_file(&reader, &blocks, 1 << 30);
    let chunks = || sent.load(Ordering::Relaxed) / u64::from(DATA_CHUNK_BYTES);
    // A chunk that lies in two pieces counts twice.
    let fewest = AHEAD_PARTS_MAX as u64 * 3 / 4;
    let has_ended = async || chunks() >= fewest && !fetcher.pieces.schedule.lock().is_busy();
    until("the read-ahead ends", has_ended).await;
    assert!(chunks() < AHEAD_PARTS_MAX as u64 * 3 / 2, "{}", chunks());
}

#[tokio::test]
async fn small_reads_in_order_go_over_to_whole_pieces() {
    let cluster = FakeCluster::new("4+2", 0, 2);
    let (plain, _) = store(&cluster, 8 << 20);
    let fetcher = fetcher(&cluster, cluster.clone()).await;
    for (index, part) in (0_u64..).zip(plain.chunks(16 << 10)) {
        assert!(fetcher.read(ID, index << 14, 16 << 10).await.unwrap() == part);
    }
    // The datafile has 128 chunks, in 20 data pieces and 10 parity pieces.
    let requests = fetcher.counters().pieces.load(Ordering::Relaxed);
    assert!(requests < 64, "{requests}");
}

/// Each read of a file of one MiB looks like a sample, so a walk through such files got nothing ahead.
#[tokio::test]
async fn samples_that_leave_nothing_out_go_over_to_whole_pieces() {
    const STEP: u32 = 384 << 10;
    let cluster = FakeCluster::new("4+2", 0, 2);
    let (plain, _) = store(&cluster, 24 << 20);
    let fetcher = fetcher(&cluster, cluster.clone()).await;
    let offsets = (0..).step_by(STEP as usize);
    for (offset, part) in offsets.zip(plain.chunks(STEP as usize)) {
        let read = Arc::clone(&fetcher).read_for_program(FetchUnit::Chunks, ID, offset, STEP);
        assert!(read.await.unwrap() == part);
    }
    // The datafile has 384 chunks.
    let requests = fetcher.counters().pieces.load(Ordering::Relaxed);
    assert!(requests < 300, "{requests}");
}

#[tokio::test]
async fn any_range_is_read_with_any_chunk_size() {
    let mut random = StdRng::seed_from_u64(35);
    for chunk_bytes in [1_000, DATA_CHUNK_BYTES, CHUNK_BYTES, 3 * CHUNK_BYTES / 2] {
        for bytes in [1, 70_000, 3_300_000] {
            let cluster = FakeCluster::new("4+2", 0, 2);
            let (plain, _) = store_in_chunks(&cluster, bytes, chunk_bytes);
            let fetcher = fetcher(&cluster, cluster.clone()).await;
            for _ in 0..40 {
                let start = random.random_range(0..bytes);
                let longest = (bytes - start).min(1 << random.random_range(0..21));
                let expected = &plain[start..][..random.random_range(0..=longest)];
                let read = fetcher.read(ID, start as u64, expected.len().try_into().unwrap());
                assert!(read.await.unwrap() == expected);
                if random.random_ratio(1, 4) {
                    fetcher.clear();
                }
            }
        }
    }
}

#[tokio::test]
async fn damaged_pieces_that_were_read_ahead_are_found_by_their_hashes() {
    let cluster = FakeCluster::new("4+2", 0, 2);
    let (plain, stripe) = store(&cluster, 7_000_000);
    // Without the hashes, the first parity piece would be used to replace the data piece.
    for shard in [1, 4] {
        let key = stripe.piece_key(shard, 1).to_bytes().to_vec();
        let key = (BackendId(u64::from(shard) + 1), key);
        let mut damaged = cluster.0.lock().pieces[&key].to_vec();
        damaged[100_000] ^= 1;
        cluster.0.lock().pieces.insert(key, damaged.into());
    }
    let fetcher = fetcher(&cluster, cluster.clone()).await;
    let reader = Arc::new(ReaderPosition::new(0, Instant::now()));
    fetcher.prefetch_for(&reader, &whole(&plain));
    read_all(&fetcher, &plain).await;
    assert!(fetcher.counters().reported.load(Ordering::Relaxed) > 0);
}

#[tokio::test]
async fn a_small_read_reports_a_damaged_piece_and_reads_around_it() {
    let cluster = FakeCluster::new("4+2", 0, 2);
    let (plain, stripe) = store(&cluster, 7_000_000);
    let key = (BackendId(1), stripe.piece_key(0, 0).to_bytes().to_vec());
    let mut damaged = cluster.0.lock().pieces[&key].to_vec();
    damaged[100_000] ^= 1;
    cluster.0.lock().pieces.insert(key, damaged.into());
    let fetcher = fetcher(&cluster, cluster.clone()).await;
    assert!(fetcher.read(ID, 70_000, 100).await.unwrap() == plain[70_000..][..100]);
    assert!(fetcher.counters().reported.load(Ordering::Relaxed) > 0);
}

/// The pieces of a file that was written out of order stayed wanted until their last use, and were fetched again
/// whenever memory had run short meanwhile.
#[tokio::test]
async fn a_piece_is_wanted_only_until_the_first_use_of_its_groups() {
    let cluster = FakeCluster::new("4+2", 0, 2);
    store(&cluster, 7_000_000);
    let fetcher = fetcher(&cluster, cluster.clone()).await;
    let object = fetcher.object(ID).await.unwrap();
    let reader = Arc::new(ReaderPosition::new(0, Instant::now()));
    let extent = |start, offset| FileExtent {
        start,
        datafile: ID,
        offset,
        bytes: 100,
    };
    fetcher.prefetch_for(&reader, &[extent(0, 5_000), extent(1 << 30, 0)]);
    let is_wanted = || fetcher.pieces.schedule.lock().has_reader(&object);
    until("the reader is known", async || is_wanted()).await;
    reader.advance(100, Instant::now());
    // A read makes the schedule take a step.
    fetcher.read(ID, 6_000_000, 1).await.unwrap();
    assert!(!is_wanted());
}

#[tokio::test]
async fn chunks_in_memory_stay_right_when_a_datafile_gets_another_chunk_size() {
    let cluster = FakeCluster::new("4+2", 0, 2);
    let (plain, _) = store_in_chunks(&cluster, 3_000_000, CHUNK_BYTES);
    let fetcher = fetcher(&cluster, cluster.clone()).await;
    fetcher.read(ID, CHUNK_BYTES.into(), 100).await.unwrap();
    store(&cluster, plain.len());
    let record = cluster.metad().records[&ID].clone();
    fetcher.load_object_of(record).await.unwrap();
    let read = fetcher
        .read(ID, DATA_CHUNK_BYTES.into(), 100)
        .await
        .unwrap();
    assert!(read == plain[DATA_CHUNK_BYTES as usize..][..100]);
}

/// Flips a byte at these offsets in the first pieces of these shards, and reads all chunks while these backends are
/// down. Returns the chunks that fail.
async fn chunks_lost_by(flips: &[(u32, usize)], down: &[u64]) -> Vec<u64> {
    let cluster = FakeCluster::new("4+2", 0, 2);
    let (plain, stripe) = store(&cluster, 3_000_000);
    for &(shard, offset) in flips {
        let key = stripe.piece_key(shard, 0).to_bytes().to_vec();
        let key = (BackendId(u64::from(shard) + 1), key);
        let mut damaged = cluster.0.lock().pieces[&key].to_vec();
        damaged[offset] ^= 1;
        cluster.0.lock().pieces.insert(key, damaged.into());
    }
    cluster.set_trouble(down, Some(Trouble::Down));
    let fetcher = fetcher(&cluster, cluster.clone()).await;
    let read = async |(chunk, part): (u64, &[u8])| {
        let offset = chunk * u64::from(DATA_CHUNK_BYTES);
        let found = fetcher
            .read(ID, offset, part.len().try_into().unwrap())
            .await;
        found
            .map(|found| assert!(found == part))
            .err()
            .map(|_| chunk)
    };
    let reads = (0..).zip(plain.chunks(DATA_CHUNK_BYTES as usize)).map(read);
    futures::future::join_all(reads)
        .await
        .into_iter()
        .flatten()
        .collect()
}

/// One bad byte in a row without parity cost every group of chunks that touched its piece.
#[tokio::test]
async fn damage_in_the_last_pieces_of_a_row_costs_only_its_chunks() {
    let (in_data, in_parity, in_piece_header, scattered) = tokio::join!(
        chunks_lost_by(&[(0, 100_000)], &[5, 6]),
        chunks_lost_by(&[(4, 100_000)], &[1, 6]),
        chunks_lost_by(&[(0, 20)], &[5, 6]),
        chunks_lost_by(
            &[(0, 100_000), (4, 100_000), (5, 300_000), (1, 500_000)],
            &[]
        ),
    );
    assert_eq!([in_data, in_parity], [[1], [1]]);
    assert_eq!([in_piece_header, scattered], [[0_u64; 0]; 2]);
}
