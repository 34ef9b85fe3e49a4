//! Whole objects: encrypts and stores them, reads and decrypts them, and deletes them.

use crate::{ShardClients, ShardsError};
use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use parking_lot::Mutex;
use qsfs_zstor::codec::{
    CHUNK_BYTES, ChunkOpener, ChunkSealer, EncodedPiece, ObjectHeader, ObjectIds, PIECE_BYTES,
    PieceRef, ReadPlan, ShardHashes, Stripe, StripeEncoder,
};
use qsfs_zstor::id::BackendId;
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::policy::Geometry;
use qsfs_zstor::record::{EncodingRecord, Shard};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::Range;

/// The verified payloads of pieces, by shard and row.
pub(crate) type Pieces = BTreeMap<PieceRef, Bytes>;

fn index(offset: u64) -> usize {
    usize::try_from(offset).unwrap_or(usize::MAX)
}

/// An object that is encoded in memory.
pub struct NewObject {
    /// The ids and sizes of the object.
    pub stripe: Stripe,
    rows: Vec<Vec<EncodedPiece>>,
}

impl NewObject {
    /// Encrypts `plain` and encodes it into the pieces of a stripe. The salt in `ids` must be new.
    pub fn encode(
        key: &VolumeKey,
        ids: ObjectIds,
        geometry: Geometry,
        plain: &[u8],
    ) -> Result<Self, ShardsError> {
        let sealer = ChunkSealer::new(key, &ids, CHUNK_BYTES);
        let mut chunks = Vec::new();
        let entries = (0..)
            .zip(plain.chunks(CHUNK_BYTES as usize))
            .map(|(number, chunk)| sealer.seal(number, chunk, &mut chunks));
        let header = ObjectHeader::new(
            ids,
            CHUNK_BYTES,
            plain.len() as u64,
            entries.collect::<Result<_, _>>()?,
        )?;
        let object = [header.encode(key), chunks].concat();
        let encoder = StripeEncoder::new(Stripe::of_object(&header, geometry, PIECE_BYTES)?);
        let read = |offset, part: &mut [u8]| -> Result<(), Infallible> {
            part.copy_from_slice(&object[index(offset)..][..part.len()]);
            Ok(())
        };
        let Ok(rows) = (0..encoder.rows())
            .map(|row| encoder.encode_row(row, read))
            .collect();
        Ok(Self {
            stripe: *encoder.stripe(),
            rows,
        })
    }

    /// Returns the encoding record of the object. `backends` has one backend for each shard.
    pub fn record(&self, backends: &[BackendId]) -> Result<EncodingRecord, ShardsError> {
        let mut hashes = ShardHashes::new(&self.stripe);
        self.rows
            .iter()
            .flatten()
            .for_each(|piece| hashes.add(&piece.header));
        Ok(self
            .stripe
            .record(&hashes.all().unwrap_or_default(), backends)?)
    }

    /// Stores all pieces on the backends that `record` lists.
    pub async fn store(
        &self,
        clients: &ShardClients,
        record: &EncodingRecord,
    ) -> Result<(), ShardsError> {
        for row in &self.rows {
            let mut sets = Vec::new();
            for (piece, shard) in row.iter().zip(&record.shards) {
                sets.push(async {
                    clients
                        .client(shard.backend)?
                        .set(&piece.header.key().to_bytes(), piece.value.clone())
                        .await
                });
            }
            try_join_all(sets).await?;
        }
        Ok(())
    }
}

/// An object on the backends whose header was read.
pub struct StoredObject<'a> {
    clients: &'a ShardClients,
    record: &'a EncodingRecord,
    /// The authenticated header, which describes the chunks.
    pub header: ObjectHeader,
    opener: ChunkOpener,
    /// The pieces of the last read. The next chunk begins in one of them.
    last_pieces: Mutex<Pieces>,
}

impl<'a> StoredObject<'a> {
    /// Reads and authenticates the header.
    pub async fn open(
        clients: &'a ShardClients,
        record: &'a EncodingRecord,
        key: &VolumeKey,
    ) -> Result<Self, ShardsError> {
        let stripe = Stripe::of(record)?;
        let range = 0..stripe.object_header_bytes() as u64;
        let mut pieces = Pieces::new();
        let bytes = clients.read(record, range, &mut pieces).await?;
        let (header, key) = stripe.open_header(key, &bytes)?;
        Ok(Self {
            clients,
            record,
            opener: ChunkOpener::new(&key, header.ids()),
            header,
            last_pieces: Mutex::new(pieces),
        })
    }

    /// Reads and decrypts one chunk.
    pub async fn chunk(&self, chunk: u32) -> Result<Vec<u8>, ShardsError> {
        let range = self.header.object_range(chunk..chunk + 1);
        let mut pieces = std::mem::take(&mut *self.last_pieces.lock());
        let cipher = self.clients.read(self.record, range, &mut pieces).await?;
        *self.last_pieces.lock() = pieces;
        Ok(self.opener.open(
            chunk,
            self.header.entry(chunk),
            self.header.plain_bytes_of(chunk),
            cipher,
        )?)
    }
}

impl ShardClients {
    /// Reads a range of an object. Pieces that are in `pieces` are not fetched again. Afterwards, `pieces` holds the
    /// pieces of this range.
    async fn read(
        &self,
        record: &EncodingRecord,
        range: Range<u64>,
        pieces: &mut Pieces,
    ) -> Result<Vec<u8>, ShardsError> {
        let stripe = Stripe::of(record)?;
        let slices = stripe.layout().locate(range.clone());
        pieces.retain(|piece, _| slices.iter().any(|slice| slice.piece == piece.piece));
        let mut plan = ReadPlan::new(stripe.layout(), range);
        for (piece, payload) in &*pieces {
            plan.supply(*piece, payload.clone());
        }
        loop {
            let needed = plan.needed()?;
            if needed.is_empty() {
                return Ok(plan.assemble());
            }
            let read = |PieceRef { shard, piece }| {
                self.piece(
                    record.shards[shard].backend,
                    &stripe,
                    stripe.piece_key(u32::try_from(shard).unwrap_or(u32::MAX), piece),
                )
            };
            for (found, piece) in join_all(needed.iter().copied().map(read))
                .await
                .into_iter()
                .zip(needed)
            {
                match found {
                    Ok((_, payload)) => {
                        plan.supply(piece, payload.clone());
                        pieces.insert(piece, payload);
                    }
                    Err(_) => plan.fail(piece),
                }
            }
        }
    }

    /// Lets the backends verify all pieces of a stripe on their disks, and returns whether all are intact. No payload
    /// crosses the network.
    #[doc(hidden)]
    pub async fn is_intact(&self, record: &EncodingRecord) -> Result<bool, ShardsError> {
        let stripe = &Stripe::of(record)?;
        let check = async |(index, shard): (u32, &Shard)| {
            for key in stripe.shard_keys(index) {
                let verdict = async { self.client(shard.backend)?.check(&key.to_bytes()).await };
                if !matches!(verdict.await, Ok(Some(true))) {
                    return false;
                }
            }
            true
        };
        let shards: Vec<_> = (0..).zip(&record.shards).map(check).collect();
        Ok(join_all(shards)
            .await
            .into_iter()
            .all(|is_intact| is_intact))
    }

    /// Deletes as many pieces of a stripe as possible, and returns whether all are gone. Agents allow this only for a
    /// stored backup, and only to a local admin.
    pub async fn delete(&self, record: &EncodingRecord) -> Result<bool, ShardsError> {
        let stripe = Stripe::of(record)?;
        let mut all_gone = true;
        for (index, shard) in (0..).zip(&record.shards) {
            for key in stripe.shard_keys(index) {
                if let Err(error) =
                    async { self.client(shard.backend)?.delete(&key.to_bytes()).await }.await
                {
                    self.note_failed(shard.backend, error);
                    all_gone = false;
                }
            }
        }
        Ok(all_gone)
    }
}
