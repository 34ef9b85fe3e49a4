//! The fetcher against backends in memory that are slow, hang or hold forged pieces.

#![expect(clippy::unwrap_used, reason = "tests")]

use super::*;
use crate::backends::{Connector, PieceStore};
use crate::testing::{FakeCluster, Trouble};
use async_trait::async_trait;
use qsfs_fs::namespace::FileExtent;
use qsfs_proto::api::Backend;
use qsfs_zdb::client::ClientError;
use qsfs_zstor::codec::{
    CHUNK_BYTES, ChunkSealer, ObjectHeader, ObjectIds, PIECE_BYTES, ShardHashes, Stripe,
    StripeEncoder,
};
use qsfs_zstor::id::{BackendId, Epoch, Salt, Stream};
use qsfs_zstor::piece::encode_piece;
use rand::RngCore;
use std::convert::Infallible;
use std::sync::atomic::Ordering;

const ID: DatafileId = DatafileId(1);

/// Stores a datafile of noise at 4+2, with shard `i` on backend `i + 1`.
fn store(cluster: &FakeCluster, bytes: usize) -> (Vec<u8>, Stripe) {
    let (mut plain, mut chunks, key) = (vec![0; bytes], Vec::new(), FakeCluster::key());
    rand::rng().fill_bytes(&mut plain);
    let ids = ObjectIds {
        volume: cluster.volume_now().id,
        stream: Stream::Data,
        datafile: ID,
        epoch: Epoch(1),
        salt: Salt::from_bytes([2; Salt::LEN]),
    };
    let sealer = ChunkSealer::new(&key, &ids, CHUNK_BYTES);
    let entries = (0..).zip(plain.chunks(CHUNK_BYTES as usize));
    let entries = entries.map(|(number, chunk)| sealer.seal(number, chunk, &mut chunks).unwrap());
    let header = ObjectHeader::new(ids, CHUNK_BYTES, bytes as u64, entries.collect()).unwrap();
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
    world.records.insert(ID, record);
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

async fn until(holds: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !holds() {
        assert!(Instant::now() < deadline);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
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
    until(|| fetcher.bytes_in_memory() >= plain.len()).await;
    cluster.set_trouble(&[1, 2, 3, 4, 5, 6], Some(Trouble::Down));
    read_all(&fetcher, &plain).await;
    let pieces = fetcher.counters().pieces.load(Ordering::Relaxed);
    assert_eq!(pieces, 4 * u64::from(stripe.layout().pieces_per_shard()));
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
    until(|| fetcher.counters().pieces.load(Ordering::Relaxed) > 1).await;
    let read = fetcher.read(ID, 38 << 20, 100).await.unwrap();
    assert!(read == plain[38 << 20..][..100]);
    assert_eq!(fetcher.counters().reconstructed.load(Ordering::Relaxed), 0);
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
        until(|| fetcher.counters().pieces.load(Ordering::Relaxed) > 12).await;
        cluster.set_trouble(&all, None);
    };
    tokio::join!(read_all(&fetcher, &plain), come_back);
}
