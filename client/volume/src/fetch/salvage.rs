//! Collects all that is left of a damaged datafile: from the local disk, from a copy of its object, and from the
//! remains of its shards.
//!
//! Unlike a read, this waits for no backend, and tells bytes that are lost from bytes whose backend has not answered.

use super::{FetchError, Fetcher, Object};
use crate::data_ranges::DataRanges;
use crate::store::LocalStore;
use crate::store::ids::is_unique;
use bytes::Bytes;
use futures::future::join_all;
use qsfs_link::Class;
use qsfs_proto::api::{Intent, Verdict};
use qsfs_zdb::client::ClientError;
use qsfs_zstor::codec::{ChunkOpener, ObjectHeader, PieceRef};
use qsfs_zstor::id::{BackendId, DatafileId, Stream, VolumeId};
use qsfs_zstor::internal::StripeRemains;
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::record::EncodingRecord;
use std::collections::BTreeSet;
use std::ops::Range;

/// Without a record, the size of the chunks is unknown, and local copies are tried in parts of this size.
const UNRECORDED_PART_BYTES: u64 = 64 << 10;

/// The used bytes of one datafile, as far as they can be read.
#[cfg_attr(test, derive(Default))]
pub(crate) struct SalvagedDatafile {
    /// Reaches to the last used byte. Only the ranges in `found` are valid.
    plain: Bytes,
    found: Vec<Range<u64>>,
    /// The used ranges that cannot be read, in order.
    pub(crate) lost: Vec<Range<u64>>,
    /// The backends that have not answered, and may have the lost bytes.
    pub(crate) silent: BTreeSet<BackendId>,
    /// Whether shards have moved meanwhile, so that they may have been missed.
    pub(crate) has_moved: bool,
}

fn indices(range: &Range<u64>) -> Range<usize> {
    let index = |offset| usize::try_from(offset).expect("a datafile fits into the address space");
    index(range.start)..index(range.end)
}

impl SalvagedDatafile {
    /// Returns the bytes of a range if all of them were found.
    pub(crate) fn read(&self, range: &Range<u64>) -> Option<Bytes> {
        let around = self
            .found
            .get(self.found.partition_point(|found| found.end < range.end))?;
        (around.start <= range.start).then(|| self.plain.slice(indices(range)))
    }
}

/// Reads single chunks from the remains of a stripe.
struct RemainsReader<'a> {
    fetcher: &'a Fetcher,
    object: Object,
    remains: StripeRemains,
    silent: BTreeSet<BackendId>,
    last_chunk: Option<(u32, Option<Vec<u8>>)>,
}

impl<'a> RemainsReader<'a> {
    async fn open(fetcher: &'a Fetcher, record: EncodingRecord) -> Result<Self, FetchError> {
        let object = Object::without_header(record)?;
        let mut reader = Self {
            fetcher,
            remains: StripeRemains::new(*object.stripe()),
            object,
            silent: BTreeSet::new(),
            last_chunk: None,
        };
        reader.open_header().await?;
        Ok(reader)
    }

    /// Returns what a backend has of a piece, or the backend if it does not say.
    async fn piece(&self, piece: PieceRef) -> Result<Option<Bytes>, BackendId> {
        let id = self.object.record().shards[piece.shard].backend;
        let backends = &self.fetcher.backends;
        let backend = backends.describe(id).ok_or(id)?;
        if backend.verdict >= Verdict::Down
            || backend.intent == Intent::Retire
            || self.silent.contains(&id)
        {
            return Err(id);
        }
        let client = backends.client(id).await.ok_or(id)?;
        let shard = u32::try_from(piece.shard).expect("at most 64 shards");
        let key = self
            .object
            .stripe()
            .piece_key(shard, piece.piece)
            .to_bytes();
        match client.get_unverified(Class::Background, &key).await {
            Err(ClientError::Corrupt { .. }) => Ok(None),
            answer => answer.map_err(|_| id),
        }
    }

    async fn fetch(&mut self, range: Range<u64>) {
        loop {
            let needed = self.remains.needed(range.clone());
            if needed.is_empty() {
                return;
            }
            let answers = join_all(needed.iter().map(|piece| self.piece(*piece))).await;
            for (piece, answer) in needed.into_iter().zip(answers) {
                self.silent.extend(answer.as_ref().err());
                self.remains.supply(piece, answer.unwrap_or_default());
            }
        }
    }

    async fn open_header(&mut self) -> Result<(), FetchError> {
        self.fetch(0..self.object.stripe().object_header_bytes() as u64)
            .await;
        let key = self.fetcher.key();
        if let Some(header) = self.remains.authentic_header(&key) {
            self.object = self.object.open_header(&key, &header)?;
        }
        Ok(())
    }

    /// Reads a range that lies within one chunk.
    async fn read(&mut self, range: &Range<u64>) -> Option<&[u8]> {
        if !self.object.has_header() || range.end > self.object.record().plain_bytes {
            return None;
        }
        let chunks = self.object.header().chunks_covering(range.clone());
        if self
            .last_chunk
            .as_ref()
            .is_none_or(|(index, _)| *index != chunks.start)
        {
            self.fetch(self.object.cipher_range(&chunks)).await;
            self.last_chunk = Some((
                chunks.start,
                self.object.open_remains(chunks.clone(), &self.remains),
            ));
        }
        let first = self.object.plain_range(&chunks).start;
        let (_, plain) = self.last_chunk.as_ref()?;
        plain
            .as_ref()?
            .get(indices(&(range.start - first..range.end - first)))
    }
}

/// Whether an object has the file contents of a datafile, whichever epoch has encrypted it.
pub fn has_contents_of(header: &ObjectHeader, volume: VolumeId, datafile: DatafileId) -> bool {
    let ids = header.ids();
    is_unique(datafile)
        && (ids.volume, ids.stream, ids.datafile) == (volume, Stream::Data, datafile)
}

/// Decrypts the intact chunks of a copy of an object into `plain`, as far as they fit, and returns their ranges.
fn open_copy(
    object: &[u8],
    header: &ObjectHeader,
    key: &VolumeKey,
    plain: &mut [u8],
) -> DataRanges {
    let opener = ChunkOpener::new(key, header.ids());
    let open = |(chunk, buffer): (u32, &mut [u8])| {
        let cipher = object.get(indices(&header.object_range(chunk..chunk + 1)))?;
        let bytes = header.plain_bytes_of(chunk);
        let opened = opener.open(chunk, header.entry(chunk), bytes, cipher.to_vec());
        let bytes = bytes.min(buffer.len());
        buffer[..bytes].copy_from_slice(&opened.ok()?[..bytes]);
        let start = u64::from(chunk) * u64::from(header.chunk_bytes());
        Some((header.ids().datafile, start..start + bytes as u64))
    };
    let mut found = DataRanges::default();
    let chunks = (0..header.chunks()).zip(plain.chunks_mut(header.chunk_bytes() as usize));
    for (datafile, range) in chunks.filter_map(open) {
        found.insert_exactly(datafile, range);
    }
    found
}

impl Fetcher {
    async fn record_if_any(&self, id: DatafileId) -> Result<Option<EncodingRecord>, FetchError> {
        match self.record(id).await {
            Err(FetchError::NoRecord(_)) => Ok(None),
            found => found.map(Some),
        }
    }

    /// Reads the `used` ranges of a datafile into memory. The future blocks, so it needs a thread of its own.
    /// `copy` is the object as another source has it, and may be damaged or empty.
    pub(crate) async fn salvage(
        &self,
        local: &LocalStore,
        id: DatafileId,
        used: &DataRanges,
        copy: Vec<u8>,
    ) -> Result<SalvagedDatafile, FetchError> {
        let record = self.record_if_any(id).await?;
        let mut reader = match record.clone() {
            Some(record) => Some(RemainsReader::open(self, record).await?),
            None => None,
        };
        let end = used.iter().last().map_or(0, |(_, range)| range.end);
        let mut plain = vec![0; indices(&(0..end)).len()];
        let key = self.key();
        let is_same = |header: &ObjectHeader| {
            has_contents_of(header, self.volume, id)
                || (reader.as_ref())
                    .is_some_and(|reader| reader.object.stripe().open_header(&key, &copy).is_ok())
        };
        let copied = match ObjectHeader::open(&key, &copy) {
            Ok((header, key)) if is_same(&header) => open_copy(&copy, &header, &key, &mut plain),
            _ => DataRanges::default(),
        };
        drop(copy);
        let part_bytes = record
            .as_ref()
            .map_or(UNRECORDED_PART_BYTES, |record| record.chunk_bytes.into());
        let mut found = copied.clone();
        for (_, Range { mut start, end }) in used.without(&copied) {
            while start < end {
                let part = start..end.min((start + 1).next_multiple_of(part_bytes));
                start = part.end;
                let buffer = &mut plain[indices(&part)];
                let is_local = matches!(local.read_data(id, part.start, buffer), Ok(true))
                    || self
                        .read_cache()
                        .is_some_and(|cache| cache.read(id, part.start, buffer));
                if !is_local {
                    let Some(reader) = &mut reader else { continue };
                    let Some(bytes) = reader.read(&part).await else {
                        continue;
                    };
                    buffer.copy_from_slice(bytes);
                }
                found.insert_exactly(id, part);
            }
        }
        let places = |of: &EncodingRecord| {
            (
                of.salt,
                Vec::from_iter(of.shards.iter().map(|shard| shard.backend)),
            )
        };
        let present = self.record_if_any(id).await?;
        let has_moved = present.as_ref().map(places) != record.as_ref().map(places);
        Ok(SalvagedDatafile {
            plain: plain.into(),
            lost: used.without(&found).map(|(_, range)| range).collect(),
            found: found.iter().map(|(_, range)| range).collect(),
            silent: reader.map(|reader| reader.silent).unwrap_or_default(),
            has_moved,
        })
    }
}
