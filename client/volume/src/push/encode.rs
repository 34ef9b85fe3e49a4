//! Encoding: verifies a sealed local datafile, compresses and encrypts it, and writes the object to a spool. Two
//! threads share the chunks, one group at a time.
//!
//! Journals, checkpoints and copies replace what is stored already. So each of their chunks is opened again after it
//! has got its checksum, and is compared with the datafile. New contents pass through the cipher only once.

use super::spool::{GROUP_BUFFERS, Spool};
use crate::fetch::GROUP_BYTES;
use crate::store::LocalStore;
use crate::store::append::meta_header;
use crate::store::catalog::LocalFile;
use crate::store::copies::pause_after;
use parking_lot::Mutex;
use qsfs_disk::datafile::Datafile;
use qsfs_fs::store_api::StoreError;
use qsfs_zstor::codec::{
    CHUNK_BYTES, ChunkEntry, ChunkError, ChunkOpener, ChunkSealer, MemoryError, ObjectError,
    ObjectHeader, ObjectIds, TAG_BYTES,
};
use qsfs_zstor::id::Stream;
use qsfs_zstor::internal::ObjectSum;
use qsfs_zstor::key::VolumeKey;
use std::sync::mpsc;
use std::time::Instant;

#[doc(hidden)]
pub use crate::compat::encode::*;

/// Why a datafile cannot be encoded.
#[derive(Debug, thiserror::Error)]
pub enum EncodeError {
    /// The datafile cannot be read or does not verify: damaged data is never pushed.
    #[error(transparent)]
    Local(#[from] StoreError),
    /// The datafile is not local any more.
    #[error("local datafile is gone")]
    Gone,
    /// A chunk cannot be encoded.
    #[error(transparent)]
    Chunk(#[from] ChunkError),
    /// The header cannot be encoded.
    #[error(transparent)]
    Object(#[from] ObjectError),
    /// The spool cannot be written.
    #[error("write the spool: {0}")]
    Spool(#[source] std::io::Error),
    /// The second thread ended early.
    #[error("the second encoding thread ended early")]
    Thread,
    /// Bytes have changed in memory. Another attempt may succeed.
    #[error("{0}; test the memory of this machine")]
    Memory(#[from] MemoryError),
}

/// The chunks of a group.
struct SealedGroup {
    entries: Vec<ChunkEntry>,
    cipher: Vec<u8>,
    sum: ObjectSum,
}

/// An encrypted datafile.
pub(crate) struct EncodedObject {
    pub(crate) header: ObjectHeader,
    pub(crate) spool: Spool,
    /// What the spool had when it was filled.
    pub(crate) sum: ObjectSum,
}

/// Size of the chunks of file contents. A chunk is the least that a read can fetch and authenticate.
pub(crate) const DATA_CHUNK_BYTES: u32 = 64 << 10;
/// A datafile that would have more chunks gets larger ones, because its first read must fetch the table of all chunks.
const DATA_CHUNKS_MAX: u64 = 4096;

/// Returns the chunk size for a datafile. Journals are always read whole, so they get large chunks, which compress
/// better.
fn chunk_bytes_of(stream: Stream, plain_bytes: u64) -> u32 {
    let least = plain_bytes.div_ceil(DATA_CHUNKS_MAX).next_power_of_two();
    match (stream, u32::try_from(least)) {
        (Stream::Data, Ok(least)) => least.clamp(DATA_CHUNK_BYTES, CHUNK_BYTES),
        _ => CHUNK_BYTES,
    }
}

/// A source of verified plaintext.
struct PlainReader<'a> {
    store: &'a LocalStore,
    file: &'a LocalFile,
}

impl PlainReader<'_> {
    fn read(&self, offset: u64, buf: &mut [u8]) -> Result<(), EncodeError> {
        match self.file.name.stream {
            Stream::Data => {
                if self.store.read_data(self.file.name.id, offset, buf)? {
                    Ok(())
                } else {
                    Err(EncodeError::Gone)
                }
            }
            Stream::Meta => Ok(self.store.read_meta(self.file, offset, buf)?),
        }
    }

    /// Checks that a group opens to what the datafile has at this offset. `buf` has the length of its plaintext.
    fn compare(
        &self,
        (opener, chunk_bytes): (&ChunkOpener, u32),
        (offset, first): (u64, u32),
        group: &SealedGroup,
        buf: &mut [u8],
    ) -> Result<(), EncodeError> {
        // The bytes may have changed in the buffer before they were sealed.
        self.read(offset, buf)?;
        let mut rest = &group.cipher[..];
        let mut opened = Vec::new();
        let originals = buf.chunks(chunk_bytes as usize);
        for ((chunk, entry), original) in (first..).zip(&group.entries).zip(originals) {
            let cipher = rest.split_off(..entry.cipher_bytes as usize);
            opened.resize(original.len(), 0);
            let result = opener.open_into(chunk, *entry, cipher.unwrap_or_default(), &mut opened);
            if result.is_err() || opened != original {
                return Err(MemoryError::Cipher.into());
            }
        }
        Ok(())
    }
}

/// Encodes the whole datafile into a spool. While `may_pause` returns true, groups are encoded one at a time, with a
/// pause after each. Blocking.
pub(crate) fn encode_paced(
    store: &LocalStore,
    file: &LocalFile,
    key: &VolumeKey,
    ids: &ObjectIds,
    may_pause: &(dyn Fn() -> bool + Sync),
) -> Result<EncodedObject, EncodeError> {
    match file.name.stream {
        Stream::Meta => verify_meta(store, file).or_else(|_| {
            store.repair_unpushed(file.name.id);
            verify_meta(store, file)
        })?,
        // Open the datafile even if it seems empty: if its checksums are missing, its size is unknown.
        Stream::Data => PlainReader { store, file }.read(0, &mut [])?,
    }
    let chunk_bytes = chunk_bytes_of(file.name.stream, file.bytes);
    let chunks = ObjectHeader::chunks_of(file.bytes, chunk_bytes)?;
    let group_chunks = GROUP_BYTES / chunk_bytes;
    let groups = chunks.div_ceil(group_chunks);
    let header_bytes = ObjectHeader::encoded_len(chunks) as u64;
    let tags = u64::from(chunks) * TAG_BYTES as u64;
    let spool = match file.staged_in {
        // The memory is for the other pushes, which go on meanwhile.
        Some(_) => Spool::in_file(store.media(), &store.dir().spool()),
        None => Spool::new(
            store.media(),
            &store.dir().spool(),
            header_bytes + file.bytes + tags,
        ),
    };
    let spool = spool.map_err(EncodeError::Spool)?;
    let plain = PlainReader { store, file };
    let sealer = ChunkSealer::new(key, ids, chunk_bytes);
    let opener = (!file.is_new).then(|| ChunkOpener::new(key, ids));
    let spare = GROUP_BUFFERS.join();
    let turn = Mutex::new(());
    let seal = |group: u32, buf: &mut Vec<u8>| -> Result<SealedGroup, EncodeError> {
        let paced = may_pause().then(|| (turn.lock(), Instant::now()));
        let offset = u64::from(group) * u64::from(GROUP_BYTES);
        let bytes = (file.bytes - offset).min(u64::from(GROUP_BYTES));
        buf.resize(usize::try_from(bytes).unwrap_or(usize::MAX), 0);
        plain.read(offset, buf)?;
        let mut cipher = spare.take(sealer.sealed_bytes_max(buf.len()));
        let first = group * group_chunks;
        let sealed = SealedGroup {
            entries: sealer.seal_run(first, buf, &mut cipher)?,
            sum: ObjectSum::of(&cipher),
            cipher,
        };
        if let Some(opener) = &opener {
            plain.compare((opener, chunk_bytes), (offset, first), &sealed, buf)?;
        }
        if let Some((_turn, begun)) = paced {
            std::thread::sleep(pause_after(begun));
        }
        Ok(sealed)
    };
    let mut sum = ObjectSum::default();
    let entries = std::thread::scope(|scope| {
        let (sender, odd) = mpsc::sync_channel(1);
        let seal = &seal;
        let span = tracing::Span::current();
        scope.spawn(move || {
            let _entered = span.enter();
            let mut buf = Vec::new();
            for group in (1..groups).step_by(2) {
                // The receiver is dropped if the first thread failed.
                if sender.send(seal(group, &mut buf)).is_err() {
                    return;
                }
            }
        });
        let mut entries = Vec::with_capacity(chunks as usize);
        let mut at = header_bytes;
        let mut buf = Vec::new();
        for group in 0..groups {
            let sealed = if group % 2 == 0 {
                seal(group, &mut buf)?
            } else {
                odd.recv().map_err(|_| EncodeError::Thread)??
            };
            let end = at + sealed.cipher.len() as u64;
            spool
                .put(sealed.cipher, at, &spare)
                .map_err(EncodeError::Spool)?;
            at = end;
            entries.extend(sealed.entries);
            sum = sum.then(sealed.sum);
        }
        drop(odd);
        Ok::<_, EncodeError>(entries)
    })?;
    if file.name.stream == Stream::Meta {
        // Its bytes were read without their checksums, and may have changed in the page cache since the first check.
        verify_meta(store, file)?;
    }
    store.drop_second_copy(file);
    let header = ObjectHeader::new(*ids, chunk_bytes, file.bytes, entries)?;
    if !sealer.has_key(key, header.ids()) {
        return Err(MemoryError::Cipher.into());
    }
    let encoded = header.encode(key);
    let sum = ObjectSum::of_header(&header, key, &encoded)?.then(sum);
    spool.write_at(&encoded, 0).map_err(EncodeError::Spool)?;
    Ok(EncodedObject { header, spool, sum })
}

/// Checks the frames of a meta datafile, each of which has a checksum.
fn verify_meta(store: &LocalStore, file: &LocalFile) -> Result<(), EncodeError> {
    let path = store.path_of(file);
    let damaged = |offset: u64, what: String| {
        EncodeError::Local(StoreError::Damaged {
            path: path.display().to_string(),
            offset,
            advice: format!(
                "{what}; operations from there on are not pushed until the file is restored"
            ),
        })
    };
    let inspected = Datafile::inspect(store.media(), &path, meta_header(file.name.id), &mut |_| {});
    let (_, report) = inspected.map_err(|error| damaged(0, error.to_string()))?;
    match report.damaged.first() {
        Some(damage) => Err(damaged(damage.offset, "a frame does not verify".to_owned())),
        None if report.torn_bytes_cut > 0 || !report.ends_marked => {
            Err(damaged(report.length, "its end is missing".to_owned()))
        }
        None if report.length != file.bytes => {
            let what = format!("it has {} bytes instead of {}", report.length, file.bytes);
            Err(damaged(report.length.min(file.bytes), what))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_journals_and_very_large_datafiles_get_large_chunks() {
        let sizes = [0, 64 << 20, 256 << 20, (256 << 20) + 1, 1 << 40];
        let kib = sizes.map(|bytes| chunk_bytes_of(Stream::Data, bytes) >> 10);
        assert_eq!(kib, [64, 64, 64, 128, 1024]);
        assert_eq!(chunk_bytes_of(Stream::Meta, 100), CHUNK_BYTES);
    }
}
