//! Puts a damaged datafile together from all sources that have a part of it.
//!
//! ```text
//! plaintext: local datafile, read cache, data kept aside, earlier states of a mirror --+--> bytes for a copy
//! objects:   remains in the cluster, mirrors, old disks -------------------------------+--> the stored object again
//! ```
//!
//! Every chunk of an object authenticates itself, and a source of plaintext has checksums of its own. So each part is
//! taken from the first source that has it, and any source may be damaged. The callers only choose the sources.

pub(crate) mod cluster;
pub(crate) mod local;
pub(crate) mod saved_ranges;
pub(crate) mod stripe;

use crate::push::spool::Spool;
use crate::store::ids::is_unique;
use async_trait::async_trait;
use qsfs_disk::memory_errors;
use qsfs_zstor::codec::{ChunkOpener, ObjectHeader};
use qsfs_zstor::id::{DatafileId, Stream, VolumeId};
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::record::EncodingRecord;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use tokio::task::block_in_place;

/// Limit on the reads of bytes that keep differing from their source.
const READS_MAX: usize = 3;

/// One encryption of a datafile. A datafile that was pushed twice has two.
pub struct ObjectVersion {
    /// Its authentic header.
    pub header: ObjectHeader,
    /// The generation of the volume's key that opens it.
    pub key: VolumeKey,
    opener: ChunkOpener,
}

impl ObjectVersion {
    /// Decrypts a chunk, if it authenticates.
    pub fn open(&self, chunk: u32, cipher: &[u8]) -> Option<Vec<u8>> {
        let (entry, bytes) = (self.header.entry(chunk), self.header.plain_bytes_of(chunk));
        self.opener.open(chunk, entry, bytes, cipher.to_vec()).ok()
    }
}

/// Whether an object has the file contents of a datafile, whichever epoch has encrypted it.
pub fn has_contents_of(header: &ObjectHeader, volume: VolumeId, datafile: DatafileId) -> bool {
    let ids = header.ids();
    is_unique(datafile)
        && (ids.volume, ids.stream, ids.datafile) == (volume, Stream::Data, datafile)
}

/// Whether the writer of a record has encrypted this object from the same datafile.
pub fn is_object_of(header: &ObjectHeader, record: &EncodingRecord) -> bool {
    let ids = header.ids();
    (ids.volume, ids.stream, ids.datafile, ids.epoch)
        == (record.volume, record.stream, record.datafile, record.epoch)
        && header.plain_bytes() == record.plain_bytes
}

/// A copy of the encrypted object of a datafile.
#[async_trait]
pub trait ObjectSource: Send {
    /// Returns bytes that may be the header.
    async fn header(&mut self, key: &VolumeKey) -> Option<Vec<u8>>;

    /// Returns the ciphertext of a chunk, if it authenticates.
    async fn chunk(&mut self, version: &ObjectVersion, chunk: u32) -> Option<Vec<u8>>;
}

/// Fills a buffer from an offset of the datafile, and returns whether it had all these bytes intact. Blocking.
pub(crate) type PlainSource<'a> = Box<dyn Fn(u64, &mut [u8]) -> bool + Send + Sync + 'a>;

/// The chunk that was read last. It is decrypted twice, so that the one result can confirm a copy of the other.
struct OpenChunk {
    range: Range<u64>,
    plain: Option<[Vec<u8>; 2]>,
}

/// All sources of one datafile.
pub struct Gatherer<'a> {
    plain: Vec<PlainSource<'a>>,
    objects: Vec<&'a mut dyn ObjectSource>,
    versions: Vec<Arc<ObjectVersion>>,
    last_chunk: Option<OpenChunk>,
}

pub(crate) fn indices(range: &Range<u64>) -> Range<usize> {
    let index = |offset| usize::try_from(offset).expect("a datafile fits into the address space");
    index(range.start)..index(range.end)
}

impl<'a> Gatherer<'a> {
    /// The sources are asked in this order.
    pub fn new(objects: Vec<&'a mut dyn ObjectSource>) -> Self {
        Self {
            plain: Vec::new(),
            objects,
            versions: Vec::new(),
            last_chunk: None,
        }
    }

    /// Adds sources that are asked before the objects.
    pub(crate) fn with_plaintext(self, plain: Vec<PlainSource<'a>>) -> Self {
        Self { plain, ..self }
    }

    /// Returns the versions whose headers authenticate and are wanted. Later reads use these.
    pub async fn find_versions(
        &mut self,
        key: &VolumeKey,
        is_wanted: impl Fn(&ObjectHeader) -> bool,
    ) -> Vec<Arc<ObjectVersion>> {
        for source in &mut self.objects {
            if let Some(bytes) = source.header(key).await
                && let Ok((header, key)) = ObjectHeader::open(key, &bytes)
                && is_wanted(&header)
                && self.versions.iter().all(|known| known.header != header)
            {
                self.versions.push(Arc::new(ObjectVersion {
                    opener: ChunkOpener::new(&key, header.ids()),
                    header,
                    key,
                }));
            }
        }
        self.versions.clone()
    }

    /// Returns the authentic ciphertext of a chunk.
    pub(crate) async fn chunk(&mut self, version: &ObjectVersion, chunk: u32) -> Option<Vec<u8>> {
        for source in &mut self.objects {
            if let Some(cipher) = source.chunk(version, chunk).await {
                return Some(cipher);
            }
        }
        None
    }

    /// Writes an object to `spool` as it was stored, and returns the chunks that all its copies have lost.
    pub async fn write_object(
        &mut self,
        version: &ObjectVersion,
        spool: &Spool,
    ) -> std::io::Result<BTreeSet<u32>> {
        let header = &version.header;
        spool.write_at(&header.encode(&version.key), 0)?;
        let mut lost = BTreeSet::new();
        for chunk in 0..header.chunks() {
            let offset = header.object_range(chunk..chunk + 1).start;
            match self.chunk(version, chunk).await {
                Some(cipher) => spool.write_at(&cipher, offset)?,
                None => lost.extend([chunk]),
            }
        }
        Ok(lost)
    }

    /// Fills a buffer from the sources of plaintext alone. Blocking.
    pub(crate) fn read_plaintext(&self, offset: u64, buffer: &mut [u8]) -> bool {
        self.plain.iter().any(|read| read(offset, buffer))
    }

    /// Fills a buffer with bytes that lie within one chunk. Returns the checksum that they had before a second read
    /// confirmed them, or `None` if no source has them.
    pub(crate) async fn read(&mut self, offset: u64, buffer: &mut [u8]) -> Option<u32> {
        let mut again = vec![0; buffer.len()];
        for _ in 0..READS_MAX {
            self.read_copy(0, offset, buffer).await?;
            let crc = crc32fast::hash(buffer);
            self.read_copy(1, offset, &mut again).await?;
            if again == buffer {
                return Some(crc);
            }
            memory_errors::note(&"data changed while it was saved from a damaged datafile");
            self.last_chunk = None;
        }
        None
    }

    async fn read_copy(&mut self, copy: usize, offset: u64, buffer: &mut [u8]) -> Option<()> {
        if block_in_place(|| self.read_plaintext(offset, buffer)) {
            return Some(());
        }
        let known = self.last_chunk.take();
        let chunk = match known.filter(|chunk| chunk.range.contains(&offset)) {
            Some(chunk) => chunk,
            None => self.open_chunk(offset).await?,
        };
        let chunk = self.last_chunk.insert(chunk);
        let start = offset - chunk.range.start;
        let part = indices(&(start..start + buffer.len() as u64));
        buffer.copy_from_slice(chunk.plain.as_ref()?[copy].get(part)?);
        Some(())
    }

    async fn open_chunk(&mut self, offset: u64) -> Option<OpenChunk> {
        let mut last = None;
        for version in self.versions.clone() {
            let header = &version.header;
            let Some(chunk) = header.chunks_covering(offset..offset + 1).next() else {
                continue;
            };
            let start = u64::from(chunk) * u64::from(header.chunk_bytes());
            let range = start..start + header.plain_bytes_of(chunk) as u64;
            let plain = self.chunk(&version, chunk).await.and_then(|cipher| {
                Some([version.open(chunk, &cipher)?, version.open(chunk, &cipher)?])
            });
            if last.insert(OpenChunk { range, plain }).plain.is_some() {
                break;
            }
        }
        last
    }
}
