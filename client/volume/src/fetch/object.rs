//! A stored object: its encoding record and, once it was read, its header.

use super::GROUP_BYTES;
use super::ahead::Streak;
use super::small_reads::ChunkRun;
use bytes::Bytes;
use parking_lot::Mutex;
use qsfs_zstor::codec::{ChunkError, ChunkOpener, ObjectError, ObjectHeader, Stripe, StripeError};
use qsfs_zstor::id::DatafileId;
use qsfs_zstor::internal::{SpareBuffers, StripeRemains};
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::record::EncodingRecord;
use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

/// Consecutive chunks that are fetched, decrypted and cached together: one chunk, or a whole group.
pub(super) type Chunks = Range<u32>;
/// A datafile and a range of its bytes. Chunk numbers would not do: a datafile that is pushed again after a restore of
/// metad may get another chunk size.
pub(super) type ChunksKey = (DatafileId, Range<u64>);

struct OpenedHeader {
    header: ObjectHeader,
    opener: ChunkOpener,
    /// The generation of the volume's key that decrypts this object.
    key: VolumeKey,
    streak: Mutex<Streak>,
    chunk_run: Mutex<ChunkRun>,
}

/// The record and the header of a stored datafile. It is cheap to clone, because all parts are shared.
#[derive(Clone)]
pub struct Object {
    record: Arc<EncodingRecord>,
    stripe: Stripe,
    opened: Option<Arc<OpenedHeader>>,
}

impl std::fmt::Debug for Object {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Object")
            .field("datafile", &self.record.datafile)
            .finish_non_exhaustive()
    }
}

impl Object {
    /// Checks the record. The header is not read yet.
    pub(super) fn without_header(record: EncodingRecord) -> Result<Self, StripeError> {
        Ok(Self {
            stripe: Stripe::of(&record)?,
            record: Arc::new(record),
            opened: None,
        })
    }

    /// Returns the object with the header decoded from these bytes.
    pub(super) fn open_header(&self, key: &VolumeKey, bytes: &[u8]) -> Result<Self, ObjectError> {
        let (header, key) = self.stripe.open_header(key, bytes)?;
        let ids = *header.ids();
        let opened = OpenedHeader {
            header,
            opener: ChunkOpener::new(&key, &ids),
            key,
            streak: Mutex::default(),
            chunk_run: Mutex::default(),
        };
        Ok(Self {
            opened: Some(Arc::new(opened)),
            ..self.clone()
        })
    }

    /// Returns the same object with a newer record. The header is dropped if a writer has encrypted the datafile again,
    /// and kept if agents have re-encoded the object.
    pub(super) fn with_record(&self, record: EncodingRecord) -> Result<Self, StripeError> {
        let stripe = Stripe::of(&record)?;
        let reencoded = record.version.max(self.record.version) > 0
            && self.stripe.reencoded(record.geometry, record.salt) == Ok(stripe);
        let opened = self
            .opened
            .clone()
            .filter(|_| stripe == self.stripe || reencoded);
        Ok(Self {
            record: Arc::new(record),
            stripe,
            opened,
        })
    }

    /// Returns the encoding record from which the object was opened.
    pub fn record(&self) -> &EncodingRecord {
        &self.record
    }

    /// Returns the layout of the object's shards and pieces.
    pub const fn stripe(&self) -> &Stripe {
        &self.stripe
    }

    /// Whether the header was read.
    pub const fn has_header(&self) -> bool {
        self.opened.is_some()
    }

    fn opened(&self) -> &OpenedHeader {
        self.opened
            .as_ref()
            .expect("objects are handed out with their header")
    }

    /// Returns the decoded header. Panics if the header was not read.
    pub fn header(&self) -> &ObjectHeader {
        &self.opened().header
    }

    /// Returns whether the object is encrypted with the current secret of this key.
    pub(crate) fn has_key(&self, key: &VolumeKey) -> bool {
        self.opened().key.expose() == key.expose()
    }

    /// Number of chunks in every group except the last.
    pub(super) fn group_chunks(&self) -> u32 {
        (GROUP_BYTES / self.header().chunk_bytes()).max(1)
    }

    /// Returns the indices of the groups that contain a range of the datafile.
    pub(super) fn groups_covering(&self, plain: Range<u64>) -> Range<u32> {
        let chunks = self.header().chunks_covering(plain);
        chunks.start / self.group_chunks()..chunks.end.div_ceil(self.group_chunks())
    }

    /// Returns the chunks of a group.
    pub(super) fn group(&self, index: u32) -> Chunks {
        let start = index * self.group_chunks();
        start..self.header().chunks().min(start + self.group_chunks())
    }

    /// Returns the index of the group if these chunks are a whole group.
    pub(super) fn as_group(&self, chunks: &Chunks) -> Option<u32> {
        Some(chunks.start / self.group_chunks()).filter(|index| self.group(*index) == *chunks)
    }

    /// Returns the bytes of the datafile that these chunks hold.
    pub(super) fn plain_range(&self, chunks: &Chunks) -> Range<u64> {
        let header = self.header();
        let offset = |chunk| {
            header
                .plain_bytes()
                .min(u64::from(chunk) * u64::from(header.chunk_bytes()))
        };
        offset(chunks.start)..offset(chunks.end)
    }

    /// Returns the bytes of the object that these chunks take.
    pub(super) fn cipher_range(&self, chunks: &Chunks) -> Range<u64> {
        self.header().object_range(chunks.clone())
    }

    /// Returns the key of these chunks in the memory of the fetcher.
    pub(super) fn key_of(&self, chunks: &Chunks) -> ChunksKey {
        (self.record.datafile, self.plain_range(chunks))
    }

    /// Decrypts and decompresses chunks. The parts together have the bytes of [`Self::cipher_range`].
    pub(super) fn open_chunks(
        &self,
        chunks: Chunks,
        parts: &[Bytes],
        spare: &SpareBuffers,
    ) -> Result<Bytes, ChunkError> {
        let OpenedHeader { header, opener, .. } = self.opened();
        let plain_bytes = chunks.clone().map(|chunk| header.plain_bytes_of(chunk));
        let plain_bytes = plain_bytes.sum::<usize>();
        // The cache of chunks counts lengths, so nothing shorter may occupy the buffer of a group.
        let is_whole_group = plain_bytes == GROUP_BYTES as usize;
        let mut plain = match is_whole_group {
            true => spare.take(plain_bytes),
            false => vec![0; plain_bytes],
        };
        let mut parts: Vec<&[u8]> = parts.iter().map(|part| &part[..]).collect();
        let places = plain.chunks_mut(header.chunk_bytes() as usize);
        for (chunk, place) in chunks.zip(places) {
            let entry = header.entry(chunk);
            let cipher = take_from(&mut parts, entry.cipher_bytes as usize);
            opener.open_into(chunk, entry, &cipher, place)?;
        }
        Ok(match is_whole_group {
            true => spare.lend(plain),
            false => plain.into(),
        })
    }

    /// Decrypts chunks from what is left of their rows. Returns `None` unless all of them authenticate.
    pub(super) fn open_remains(&self, chunks: Chunks, remains: &StripeRemains) -> Option<Vec<u8>> {
        let OpenedHeader { header, opener, .. } = self.opened();
        let opened = chunks.map(|chunk| remains.open_chunk(header, opener, chunk));
        Some(opened.collect::<Option<Vec<_>>>()?.concat())
    }

    /// Returns the state that recognises sequential reads of the object.
    pub(super) fn streak(&self) -> &Mutex<Streak> {
        &self.opened().streak
    }

    /// Returns the state that recognises small reads which go through the object in order.
    pub(super) fn chunk_run(&self) -> &Mutex<ChunkRun> {
        &self.opened().chunk_run
    }
}

/// Removes this many bytes from the front of the parts, or all that are left. They are copied only if they lie in
/// several parts.
fn take_from<'a>(parts: &mut [&'a [u8]], bytes: usize) -> Cow<'a, [u8]> {
    let mut taken = Cow::Borrowed(&[][..]);
    for part in parts {
        let (front, rest) = part.split_at(part.len().min(bytes - taken.len()));
        *part = rest;
        if taken.is_empty() {
            taken = Cow::Borrowed(front);
        } else if !front.is_empty() {
            taken.to_mut().extend_from_slice(front);
        }
    }
    taken
}

#[cfg(test)]
mod tests {
    use super::{Cow, take_from};

    #[test]
    fn only_bytes_in_several_parts_are_copied() {
        let mut parts = [&b"abc"[..], b"de", b"f", b"ghi", b"j"];
        assert!(matches!(take_from(&mut parts, 3), Cow::Borrowed(b"abc")));
        assert!(matches!(take_from(&mut parts, 1), Cow::Borrowed(b"d")));
        assert_eq!(*take_from(&mut parts, 3), *b"efg");
        assert_eq!(*take_from(&mut parts, 9), *b"hij");
        assert!(take_from(&mut parts, 1).is_empty());
    }
}
