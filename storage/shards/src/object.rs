//! Whole objects: encrypts and stores them, reads and decrypts them, and deletes them.

use crate::{PieceFault, ShardClients, ShardsError};
use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use parking_lot::Mutex;
use qsfs_disk::memory_errors;
use qsfs_zstor::codec::{
    CHUNK_BYTES, ChunkOpener, ChunkSealer, EncodedPiece, MemoryError, ObjectHeader, ObjectIds,
    PIECE_BYTES, PieceRef, ReadPlan, Stripe, TooFewShards,
};
use qsfs_zstor::id::BackendId;
use qsfs_zstor::internal::{ObjectSum, ProvenEncoder, StripeRemains};
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::policy::Geometry;
use qsfs_zstor::record::{EncodingRecord, Shard};
use std::collections::BTreeMap;
use std::ops::Range;

/// The verified payloads of pieces, by shard and row.
pub(crate) type Pieces = BTreeMap<PieceRef, Bytes>;

/// Why a range cannot be read from intact pieces.
struct RangeFailure {
    too_few: TooFewShards,
    /// Whether a piece was corrupt, so that parts of it may still be of use.
    has_met_damage: bool,
}

fn index(offset: u64) -> usize {
    usize::try_from(offset).unwrap_or(usize::MAX)
}

fn noted(error: MemoryError) -> MemoryError {
    memory_errors::note(&error);
    error
}

/// An object that is encoded in memory.
pub struct NewObject {
    /// The ids and sizes of the object.
    pub stripe: Stripe,
    rows: Vec<Vec<EncodedPiece>>,
    encoder: ProvenEncoder,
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
        let read = |offset, part: &mut [u8]| -> Result<(), MemoryError> {
            part.copy_from_slice(&object[index(offset)..][..part.len()]);
            Ok(())
        };
        let is_original = |chunk: u32, opened: &[u8]| {
            plain.chunks(CHUNK_BYTES as usize).nth(chunk as usize) == Some(opened)
        };
        let sum = ObjectSum::of_authentic(&header, key, read, is_original).map_err(noted)?;
        let stripe = Stripe::of_object(&header, geometry, PIECE_BYTES)?;
        let encoder = ProvenEncoder::new(stripe, sum);
        let rows = (0..encoder.rows()).map(|row| encoder.encode_pieces(row, |_| true, read));
        let rows = rows.collect::<Result<_, _>>().map_err(noted)?;
        if encoder.has_recomputed_parity() {
            memory_errors::note(&MemoryError::Parity);
        }
        Ok(Self {
            stripe,
            rows,
            encoder,
        })
    }

    /// Returns the encoding record of the object. `backends` has one backend for each shard.
    pub fn record(&self, backends: &[BackendId]) -> Result<EncodingRecord, ShardsError> {
        let hashes = self.encoder.finish(&self.stripe).map_err(noted)?;
        Ok(self.stripe.record(&hashes, backends)?)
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
    reader: ObjectReader,
}

impl<'a> StoredObject<'a> {
    /// Reads and authenticates the header.
    pub async fn open(
        clients: &'a ShardClients,
        record: &'a EncodingRecord,
        key: &VolumeKey,
    ) -> Result<Self, ShardsError> {
        let reader = ObjectReader::open(clients, record, key).await?;
        Ok(Self {
            clients,
            record,
            header: reader.header.clone(),
            reader,
        })
    }

    /// Reads and decrypts one chunk.
    pub async fn chunk(&self, chunk: u32) -> Result<Vec<u8>, ShardsError> {
        let chunks = chunk..chunk + 1;
        self.reader.chunks(self.clients, self.record, chunks).await
    }
}

/// The part of a [`StoredObject`] that borrows nothing, and so can be kept in a cache. Every call must get the record
/// with which the reader was opened.
pub struct ObjectReader {
    header: ObjectHeader,
    opener: ChunkOpener,
    /// The pieces of the row in which the last read ended. The next chunk begins in one of them.
    last_pieces: Mutex<Pieces>,
    /// The damaged rows that were read last.
    remains: Mutex<StripeRemains>,
}

impl ObjectReader {
    /// Reads and authenticates the header.
    pub async fn open(
        clients: &ShardClients,
        record: &EncodingRecord,
        key: &VolumeKey,
    ) -> Result<Self, ShardsError> {
        let stripe = Stripe::of(record)?;
        let range = 0..stripe.object_header_bytes() as u64;
        let mut pieces = Pieces::new();
        let mut remains = StripeRemains::new(stripe);
        let read = clients.read(record, &stripe, range.clone(), &mut pieces);
        let (opened, may_have_remains) = match read.await {
            Ok(bytes) => (
                stripe.open_header(key, &bytes).map_err(ShardsError::from),
                true,
            ),
            Err(failure) => (Err(failure.too_few.into()), failure.has_met_damage),
        };
        let (header, key) = match opened {
            Err(error) if may_have_remains => {
                let authentic = |remains: &StripeRemains| remains.authentic_header(key);
                let found = clients.find_in_remains(record, range, &mut remains, authentic);
                stripe.open_header(key, &found.await.ok_or(error)?)?
            }
            opened => opened?,
        };
        Ok(Self {
            opener: ChunkOpener::new(&key, header.ids()),
            header,
            last_pieces: Mutex::new(pieces),
            remains: Mutex::new(remains),
        })
    }

    /// Reads and decrypts a range of the plaintext. The result is shorter if the plaintext ends before the range.
    pub async fn read(
        &self,
        clients: &ShardClients,
        record: &EncodingRecord,
        range: Range<u64>,
    ) -> Result<Bytes, ShardsError> {
        let chunks = self.header.chunks_covering(range.clone());
        let first = u64::from(chunks.start) * u64::from(self.header.chunk_bytes());
        let plain = Bytes::from(self.chunks(clients, record, chunks).await?);
        let at = |offset: u64| index(offset - first).min(plain.len());
        Ok(plain.slice(at(range.start)..at(range.end)))
    }

    async fn chunks(
        &self,
        clients: &ShardClients,
        record: &EncodingRecord,
        chunks: Range<u32>,
    ) -> Result<Vec<u8>, ShardsError> {
        let range = self.header.object_range(chunks.clone());
        let is_damaged = self.remains.lock().has_damage_in(range.clone());
        if is_damaged
            && let Some(plain) = self
                .chunks_from_remains(clients, record, chunks.clone())
                .await
        {
            return Ok(plain);
        }
        let stripe = Stripe::of(record)?;
        let mut pieces = self.last_pieces.lock().clone();
        let mut cipher = match clients.read(record, &stripe, range, &mut pieces).await {
            Err(failure) if failure.has_met_damage && !is_damaged => {
                let plain = self.chunks_from_remains(clients, record, chunks).await;
                return Ok(plain.ok_or(failure.too_few)?);
            }
            read => read.map_err(|failure| failure.too_few)?,
        };
        *self.last_pieces.lock() = pieces;
        match self.open_chunks(chunks.clone(), &mut cipher) {
            Err(error) if !is_damaged => {
                let plain = self.chunks_from_remains(clients, record, chunks).await;
                plain.ok_or(error)
            }
            opened => opened,
        }
    }

    fn open_chunks(&self, chunks: Range<u32>, cipher: &mut [u8]) -> Result<Vec<u8>, ShardsError> {
        let plain_bytes = chunks.clone().map(|at| self.header.plain_bytes_of(at));
        let mut plain = Vec::with_capacity(plain_bytes.sum());
        let mut rest = cipher;
        for chunk in chunks {
            let entry = self.header.entry(chunk);
            let bytes = self.header.plain_bytes_of(chunk);
            let stored;
            (stored, rest) = rest.split_at_mut(rest.len().min(entry.cipher_bytes as usize));
            if entry.compressed {
                plain.extend_from_slice(&self.opener.open(chunk, entry, bytes, stored.to_vec())?);
            } else {
                let length = self.opener.decrypt(chunk, entry, bytes, stored)?;
                plain.extend_from_slice(&stored[..length]);
            }
        }
        Ok(plain)
    }

    /// Reads chunks with the help of damaged pieces. Returns `None` unless all of them authenticate.
    async fn chunks_from_remains(
        &self,
        clients: &ShardClients,
        record: &EncodingRecord,
        chunks: Range<u32>,
    ) -> Option<Vec<u8>> {
        let mut remains = self.remains.lock().clone();
        let mut plain = Vec::new();
        for chunk in chunks {
            let range = self.header.object_range(chunk..chunk + 1);
            let open =
                |remains: &StripeRemains| remains.open_chunk(&self.header, &self.opener, chunk);
            let found = clients.find_in_remains(record, range, &mut remains, open);
            let found = found.await;
            self.remains.lock().clone_from(&remains);
            plain.extend(found?);
        }
        Some(plain)
    }
}

impl ShardClients {
    /// Reads a range of an object. Pieces that are in `pieces` are not fetched again. Afterwards, `pieces` holds the
    /// pieces of the row in which this range ends.
    async fn read(
        &self,
        record: &EncodingRecord,
        stripe: &Stripe,
        range: Range<u64>,
        pieces: &mut Pieces,
    ) -> Result<Vec<u8>, RangeFailure> {
        let mut has_met_damage = false;
        let slices = stripe.layout().locate(range.clone());
        pieces.retain(|piece, _| slices.iter().any(|slice| slice.piece == piece.piece));
        let mut plan = ReadPlan::new(stripe.layout(), range);
        for (piece, payload) in &*pieces {
            plan.supply(*piece, payload.clone());
        }
        loop {
            let needed = plan.needed().map_err(|too_few| RangeFailure {
                too_few,
                has_met_damage,
            })?;
            if needed.is_empty() {
                let last_row = slices.last().map(|slice| slice.piece);
                pieces.retain(|piece, _| Some(piece.piece) == last_row);
                return Ok(plan.assemble());
            }
            let read = |PieceRef { shard, piece }| {
                self.piece(
                    record.shards[shard].backend,
                    stripe,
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
                    Err(fault) => {
                        has_met_damage |= fault == PieceFault::Corrupt;
                        plan.fail(piece);
                    }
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
