//! Compares the pieces of a stripe with its record.

use crate::chunk_check::ChunkCheck;
use crate::known::has_length;
use crate::{PieceFault, ShardClients, ShardsError};
use bytes::Bytes;
use futures::future::join_all;
use futures::stream::{self, StreamExt};
use qsfs_zstor::codec::{ShardHashes, Stripe};
use qsfs_zstor::internal::ParityCheck;
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::piece::{PieceHeader, PieceKey};
use qsfs_zstor::record::EncodingRecord;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Rows of one stripe that are read at once, so that the backends do not wait for each round trip.
const ROWS_MAX: usize = 3;

/// The bad pieces of a stripe.
#[derive(Debug)]
pub struct StripeHealth {
    stripe: Stripe,
    /// The faults, indexed by shard and then by piece.
    bad: Vec<BTreeMap<u32, PieceFault>>,
    has_wrong_parity: bool,
}

impl StripeHealth {
    /// Checks a stripe. Compares the lengths of all pieces, which agents know without a seek, and reads the first
    /// header of each shard. If `payloads` is set, reads and verifies all pieces instead.
    pub async fn check(
        clients: &ShardClients,
        record: &EncodingRecord,
        payloads: bool,
    ) -> Result<Self, ShardsError> {
        let mut findings = Findings::new(record)?;
        if payloads {
            findings.read_rows(clients, |_, _| {}).await;
        } else {
            findings.read_headers(clients).await;
        }
        Ok(findings.finish())
    }

    /// Reads every piece once, and also decrypts every chunk. Returns the numbers of the chunks that authenticate.
    pub async fn check_chunks(
        clients: &ShardClients,
        record: &EncodingRecord,
        key: &VolumeKey,
    ) -> Result<(Self, BTreeSet<u32>), ShardsError> {
        let mut findings = Findings::new(record)?;
        let mut chunks = ChunkCheck::new(findings.stripe, key);
        findings
            .read_rows(clients, |row, payloads| chunks.add_row(row, &payloads))
            .await;
        let health = findings.finish();
        let readable = chunks
            .authentic()
            .filter(|(_, range)| health.can_read(range.clone()));
        let readable = readable.map(|(chunk, _)| chunk).collect();
        Ok((health, readable))
    }

    /// The shards with a bad piece, each with its worst fault.
    pub fn bad_shards(&self) -> impl Iterator<Item = (u32, PieceFault)> {
        (0..)
            .zip(&self.bad)
            .filter_map(|(shard, pieces)| Some((shard, *pieces.values().max()?)))
    }

    /// Whether all shards are as they were committed, but their parity does not fit their data. Only a check of the
    /// payloads finds that.
    #[doc(hidden)]
    pub const fn has_wrong_parity(&self) -> bool {
        self.has_wrong_parity
    }

    /// Whether these bytes of the object can be read or reconstructed.
    pub fn can_read(&self, range: Range<u64>) -> bool {
        self.has_pieces_for(range, |fault| fault.is_none())
    }

    /// Whether these bytes of the object may be readable with the help of corrupt pieces.
    #[doc(hidden)]
    pub fn has_remains_of(&self, range: Range<u64>) -> bool {
        self.has_pieces_for(range, |fault| {
            matches!(fault, None | Some(PieceFault::Corrupt))
        })
    }

    fn has_pieces_for(&self, range: Range<u64>, counts: fn(Option<&PieceFault>) -> bool) -> bool {
        let layout = self.stripe.layout();
        layout.locate(range).iter().all(|slice| {
            let is_good = |shard: &&BTreeMap<_, _>| counts(shard.get(&slice.piece));
            is_good(&&self.bad[slice.shard])
                || self.bad.iter().filter(is_good).count() >= layout.geometry().data()
        })
    }
}

/// What is known about the pieces of a stripe so far.
struct Findings<'a> {
    record: &'a EncodingRecord,
    stripe: Stripe,
    bad: Vec<BTreeMap<u32, PieceFault>>,
    hashes: ShardHashes,
    has_wrong_row: bool,
}

impl<'a> Findings<'a> {
    fn new(record: &'a EncodingRecord) -> Result<Self, ShardsError> {
        let stripe = Stripe::of(record)?;
        Ok(Self {
            record,
            bad: vec![BTreeMap::new(); record.shards.len()],
            hashes: ShardHashes::new(&stripe),
            has_wrong_row: false,
            stripe,
        })
    }

    /// Records the result of reading a piece, and returns its bytes if the piece is good.
    fn add(
        &mut self,
        shard: usize,
        row: u32,
        found: Result<(PieceHeader, Bytes), PieceFault>,
    ) -> Option<Bytes> {
        match found {
            Ok((header, bytes)) if *header.stripe() == self.stripe => {
                self.hashes.add(&header);
                Some(bytes)
            }
            other => {
                self.bad[shard].insert(row, other.err().unwrap_or(PieceFault::Corrupt));
                None
            }
        }
    }

    async fn read_headers(&mut self, clients: &ShardClients) {
        let stripe = &self.stripe.clone();
        let shards = (0..)
            .zip(&self.record.shards)
            .map(|(index, shard)| async move {
                let first = stripe.piece_key(index, 0);
                let rows = stripe.layout().pieces_per_shard();
                // Without lengths, all headers are read. That costs nothing more if the shard has one piece.
                let lengths = match rows {
                    1 => None,
                    _ => clients.lengths(shard.backend, first, rows).await,
                };
                let fits = |piece: u32| {
                    let length = lengths.as_ref()?.get(piece as usize).copied()?;
                    length.filter(|length| has_length(stripe.layout(), piece, (*length).into()))
                };
                let is_read = |key: &PieceKey| *key == first || fits(key.piece).is_none();
                let keys: Vec<_> = stripe.shard_keys(index).filter(is_read).collect();
                let headers = clients.headers(shard.backend, &keys).await;
                let has_other_length = |piece| lengths.is_some() && fits(piece).is_none();
                let checked = |(key, header): (PieceKey, Result<_, _>)| match header {
                    Ok(_) if has_other_length(key.piece) => (key.piece, Err(PieceFault::Corrupt)),
                    header => (key.piece, header),
                };
                keys.into_iter()
                    .zip(headers)
                    .map(checked)
                    .collect::<Vec<_>>()
            });
        for (shard, headers) in join_all(shards).await.into_iter().enumerate() {
            for (row, found) in headers {
                self.add(shard, row, found);
            }
        }
    }

    /// Reads all rows in order. `visit` gets the good payloads of each row, by shard.
    async fn read_rows(
        &mut self,
        clients: &ShardClients,
        mut visit: impl FnMut(u32, Vec<Option<Bytes>>),
    ) {
        let (stripe, record) = (&self.stripe.clone(), self.record);
        let read_row = |row| async move {
            let pieces = (0..).zip(&record.shards).map(|(index, shard)| {
                clients.piece(shard.backend, stripe, stripe.piece_key(index, row))
            });
            (row, join_all(pieces).await)
        };
        let rows = stream::iter(0..stripe.layout().pieces_per_shard());
        let mut rows = rows.map(read_row).buffered(ROWS_MAX);
        let parity = ParityCheck::new(record.geometry);
        while let Some((row, pieces)) = rows.next().await {
            visit(row, self.add_row(&parity, row, pieces));
        }
    }

    /// Records the results of reading all pieces of a row, and returns the good payloads by shard.
    fn add_row(
        &mut self,
        parity: &ParityCheck,
        row: u32,
        pieces: Vec<Result<(PieceHeader, Bytes), PieceFault>>,
    ) -> Vec<Option<Bytes>> {
        let pieces = pieces.into_iter().enumerate();
        let payloads = Vec::from_iter(pieces.map(|(shard, found)| self.add(shard, row, found)));
        let whole: Option<Vec<&[u8]>> = payloads.iter().map(Option::as_deref).collect();
        self.has_wrong_row |= whole.is_some_and(|whole| !parity.holds(&whole));
        payloads
    }

    /// Completes the check. A shard whose pieces do not give the hash in the record counts as corrupt as a whole.
    fn finish(mut self) -> StripeHealth {
        for (index, shard) in self.record.shards.iter().enumerate() {
            if self
                .hashes
                .shard(index)
                .is_some_and(|hash| !shard.hash.admits(hash))
            {
                let rows = 0..self.stripe.layout().pieces_per_shard();
                self.bad[index].extend(rows.map(|row| (row, PieceFault::Corrupt)));
            }
        }
        StripeHealth {
            stripe: self.stripe,
            has_wrong_parity: self.has_wrong_row && self.bad.iter().all(BTreeMap::is_empty),
            bad: self.bad,
        }
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::NewObject;
    use qsfs_zstor::codec::ObjectIds;
    use qsfs_zstor::id::{BackendId, DatafileId, Epoch, Salt, Stream, VolumeId};
    use qsfs_zstor::piece::encode_piece;

    /// Wrong parity that had got its hashes passed `fsck --read-data`.
    #[test]
    fn wrong_parity_is_found_although_all_hashes_are_right() {
        let ids = ObjectIds {
            volume: VolumeId::from_bytes([1; 16]),
            stream: Stream::Data,
            datafile: DatafileId(1),
            epoch: Epoch(1),
            salt: Salt::from_bytes([2; Salt::LEN]),
        };
        let geometry = "1+1".parse().unwrap();
        let object = NewObject::encode(&VolumeKey::from_bytes([3; 32]), ids, geometry, b"text");
        let stripe = object.unwrap().stripe;
        for (parity_byte, is_wrong) in [(7, false), (6, true)] {
            let mut hashes = ShardHashes::new(&stripe);
            let pieces = [(0, 7), (1, parity_byte)].map(|(shard, byte)| {
                let payload = vec![byte; stripe.layout().piece_len(0)];
                let header =
                    PieceHeader::decode(&encode_piece(&stripe, shard, 0, &payload)).unwrap();
                hashes.add(&header);
                Ok((header, Bytes::from(payload)))
            });
            let record = stripe
                .record(&hashes.all().unwrap(), &[1, 2].map(BackendId))
                .unwrap();
            let mut findings = Findings::new(&record).unwrap();
            findings.add_row(&ParityCheck::new(geometry), 0, pieces.into());
            assert_eq!(findings.finish().has_wrong_parity(), is_wrong);
        }
    }
}
