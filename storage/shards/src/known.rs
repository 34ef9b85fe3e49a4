//! Recognizes pieces by their keys and lengths, if a backup has their records. Their headers need not be read then,
//! which would cost a seek each.

use crate::scan::FoundShard;
use qsfs_zdb::client::ScanEntry;
use qsfs_zstor::codec::Layout;
use qsfs_zstor::id::{BackendId, Salt};
use qsfs_zstor::piece::{PIECE_HEADER_BYTES, PieceKey};
use qsfs_zstor::record::EncodingRecord;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// Records by their salts.
#[derive(Debug, Default)]
pub struct KnownRecords<'a>(Vec<&'a EncodingRecord>);

/// The pieces of one shard in one page of a scan.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct KnownPieces {
    salt: Salt,
    shard: u32,
    pub(crate) pieces: Vec<u32>,
}

/// Pieces of a shard on one backend, of a stripe whose record is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KnownShard {
    /// The salt of the stripe.
    pub salt: Salt,
    backend: BackendId,
    shard: u32,
    is_complete: bool,
}

impl KnownShard {
    /// Describes the shard as if its headers had been read, and had agreed with its record.
    pub fn found(&self, record: &EncodingRecord) -> FoundShard {
        let listed = record.shards.get(self.shard as usize);
        FoundShard {
            backend: self.backend,
            shard: self.shard,
            hash: listed.filter(|_| self.is_complete).map(|shard| shard.hash),
        }
    }
}

/// Whether a value of this length can be this piece.
pub(crate) fn has_length(layout: &Layout, piece: u32, bytes: u64) -> bool {
    piece < layout.pieces_per_shard()
        && bytes == (PIECE_HEADER_BYTES + layout.piece_len(piece)) as u64
}

impl<'a> KnownRecords<'a> {
    /// Sorts references to the records.
    pub fn new(records: &'a [EncodingRecord]) -> Self {
        let mut sorted: Vec<_> = records.iter().collect();
        sorted.sort_unstable_by_key(|record| record.salt);
        Self(sorted)
    }

    /// Returns the record with this salt.
    pub fn get(&self, salt: Salt) -> Option<&'a EncodingRecord> {
        let at = self
            .0
            .binary_search_by_key(&salt, |record| record.salt)
            .ok()?;
        Some(self.0[at])
    }

    /// Returns a number that tells these records from those of another backup.
    pub(crate) fn fingerprint(&self) -> u128 {
        let salts = self
            .0
            .iter()
            .map(|record| u128::from_le_bytes(*record.salt.as_bytes()));
        salts.fold(0, u128::wrapping_add)
    }

    /// Splits a page of a scan into the pieces that fit a record, and the keys of all other pieces.
    pub(crate) fn split(&self, page: &[ScanEntry]) -> (Vec<KnownPieces>, Vec<PieceKey>) {
        let mut shards = BTreeMap::<_, Vec<_>>::new();
        for entry in page {
            if let Some(key) = PieceKey::from_bytes(&entry.key) {
                shards
                    .entry((key.salt, key.shard))
                    .or_default()
                    .push((key, entry.bytes));
            }
        }
        let mut known = Vec::new();
        let mut others = Vec::new();
        for ((salt, shard), keys) in shards {
            let record = self
                .get(salt)
                .filter(|record| (shard as usize) < record.shards.len());
            let record = record.and_then(|record| Some((record, Layout::of(record).ok()?)));
            let mut pieces = Vec::new();
            for (key, bytes) in keys {
                let fits = record.is_some_and(|(record, layout)| {
                    (key.volume, key.datafile) == (record.volume, record.datafile)
                        && has_length(&layout, key.piece, bytes)
                });
                if fits {
                    pieces.push(key.piece)
                } else {
                    others.push(key)
                }
            }
            known.extend((!pieces.is_empty()).then_some(KnownPieces {
                salt,
                shard,
                pieces,
            }));
        }
        (known, others)
    }
}

/// Collects the known shards of one backend.
#[derive(Debug, Default)]
pub(crate) struct KnownShards {
    complete: Vec<KnownShard>,
    incomplete: HashMap<(Salt, u32), BTreeSet<u32>>,
}

impl KnownShards {
    pub(crate) fn add(
        &mut self,
        backend: BackendId,
        records: &KnownRecords<'_>,
        found: KnownPieces,
    ) {
        let KnownPieces {
            salt,
            shard,
            pieces,
        } = found;
        let layout = records.get(salt).and_then(|record| Layout::of(record).ok());
        let seen = self.incomplete.entry((salt, shard)).or_default();
        seen.extend(pieces);
        if layout.is_some_and(|layout| seen.len() == layout.pieces_per_shard() as usize) {
            self.incomplete.remove(&(salt, shard));
            self.complete.push(KnownShard {
                salt,
                backend,
                shard,
                is_complete: true,
            });
        }
    }

    pub(crate) fn finish(mut self, backend: BackendId) -> Vec<KnownShard> {
        let incomplete = |(salt, shard)| KnownShard {
            salt,
            backend,
            shard,
            is_complete: false,
        };
        self.complete
            .extend(self.incomplete.into_keys().map(incomplete));
        self.complete
    }
}
