//! Compresses and encrypts chunks, and reverses both.
//!
//! The cipher is AES-256-GCM. Its key is derived from the volume key and all ids of the encoding attempt, including a
//! random salt. The nonce is the chunk number, and each number is sealed once, so that no (key, nonce) pair is used
//! twice. The additional data authenticates chunk number, plaintext length and whether the chunk is compressed.
//!
//! The lengths of compressed chunks are visible to whoever sees the chunk boundaries; their contents are not.

use crate::key::{CHUNK_KEY_CONTEXT, ObjectIds, VolumeKey};
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use std::sync::{Mutex, PoisonError};
use zstd::bulk::{Compressor, Decompressor};

/// Default plaintext bytes per chunk.
pub const CHUNK_BYTES: u32 = 1 << 20;
/// Maximum plaintext bytes per chunk, and so the most that a reader allocates for one.
pub const CHUNK_BYTES_MAX: u32 = 16 << 20;
/// Bytes that the cipher adds to a chunk.
pub const TAG_BYTES: usize = 16;

/// zstd level of new chunks; `docs/internals/format.md` has the measurements. Chunks of every level can be read.
const ZSTD_LEVEL: i32 = 1;
/// zstd level of chunks below [`CHUNK_BYTES`]. The higher level makes up for most of what a short chunk loses.
const ZSTD_LEVEL_OF_SMALL_CHUNKS: i32 = 3;
/// A chunk is stored compressed only if that saves at least 1/64 of it: less is not worth the time to decompress it.
const MIN_SAVING: usize = 64;
/// Maximum number of idle zstd contexts that are kept for reuse; each takes about 1 MiB.
const CONTEXTS_MAX: usize = 8;

/// A chunk that could not be sealed or opened.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChunkError {
    /// The plaintext is empty, or longer than the chunk size.
    #[error("chunk {chunk} has {got} bytes of plaintext instead of 1 to {max}")]
    PlainBytes {
        /// Chunk number.
        chunk: u32,
        /// Actual length.
        got: usize,
        /// Chunk size.
        max: usize,
    },
    /// The length differs from the one in the chunk table.
    #[error("chunk {chunk} has {got} bytes of ciphertext instead of {want}")]
    CipherBytes {
        /// Chunk number.
        chunk: u32,
        /// Actual length.
        got: usize,
        /// Length in the chunk table.
        want: usize,
    },
    /// The chunk is damaged or belongs to another encoding attempt, or the key belongs to another volume.
    #[error("chunk {chunk} does not authenticate: it is damaged, or the key is not this volume's")]
    Unauthentic {
        /// Chunk number.
        chunk: u32,
    },
    /// zstd failed. When an authentic chunk does not decompress, its writer was faulty.
    #[error("zstd failed on chunk {chunk}: {reason}")]
    Zstd {
        /// Chunk number.
        chunk: u32,
        /// Error of zstd.
        reason: String,
    },
}

/// Entry of the chunk table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChunkEntry {
    /// Ciphertext bytes including the tag.
    pub cipher_bytes: u32,
    /// Whether the chunk was compressed with zstd before encryption.
    pub compressed: bool,
}

/// zstd contexts shared by threads: creating one takes longer than compressing a small chunk.
struct ContextPool<T>(Mutex<Vec<T>>);

impl<T> ContextPool<T> {
    const fn new() -> Self {
        Self(Mutex::new(Vec::new()))
    }

    fn take(&self) -> Option<T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).pop()
    }

    fn put_back(&self, context: T) {
        let mut contexts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if contexts.len() < CONTEXTS_MAX {
            contexts.push(context);
        }
    }
}

fn aead_key(key: &VolumeKey, ids: &ObjectIds) -> LessSafeKey {
    let derived = key.derive(CHUNK_KEY_CONTEXT, ids);
    LessSafeKey::new(UnboundKey::new(&AES_256_GCM, derived.as_ref()).expect("32-byte key"))
}

fn nonce(chunk: u32) -> Nonce {
    let mut bytes = [0; 12];
    bytes[..4].copy_from_slice(&chunk.to_le_bytes());
    Nonce::assume_unique_for_key(bytes)
}

/// `chunk number 4 | plaintext bytes 4 | compressed 1`, little-endian.
fn additional_data(chunk: u32, plain_bytes: usize, compressed: bool) -> Aad<[u8; 9]> {
    let plain_bytes = u32::try_from(plain_bytes).expect("at most CHUNK_BYTES_MAX");
    let mut bytes = [0; 9];
    bytes[..4].copy_from_slice(&chunk.to_le_bytes());
    bytes[4..8].copy_from_slice(&plain_bytes.to_le_bytes());
    bytes[8] = u8::from(compressed);
    Aad::from(bytes)
}

/// Compresses and encrypts the chunks of one encoding attempt, in any order and from several threads.
pub struct ChunkSealer {
    aead: LessSafeKey,
    chunk_bytes: usize,
    contexts: ContextPool<Compressor<'static>>,
}

impl ChunkSealer {
    /// Derives the key of an encoding attempt. The salt in `ids` must have been drawn for this attempt. Panics if
    /// `chunk_bytes` is 0 or above [`CHUNK_BYTES_MAX`].
    pub fn new(key: &VolumeKey, ids: &ObjectIds, chunk_bytes: u32) -> Self {
        assert!(
            (1..=CHUNK_BYTES_MAX).contains(&chunk_bytes),
            "chunk size {chunk_bytes}"
        );
        Self {
            aead: aead_key(key, ids),
            chunk_bytes: chunk_bytes as usize,
            contexts: ContextPool::new(),
        }
    }

    /// Appends the sealed chunk to `out`. The result is deterministic. Never seal two plaintexts under the same number
    /// and salt: that would break the cipher.
    pub fn seal(
        &self,
        chunk: u32,
        plain: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<ChunkEntry, ChunkError> {
        let start = out.len();
        out.resize(start + plain.len() + TAG_BYTES, 0);
        let sealed = self.seal_chunk(chunk, plain, &mut out[start..], true);
        out.truncate(
            start
                + sealed
                    .as_ref()
                    .map_or(0, |entry| entry.cipher_bytes as usize),
        );
        sealed
    }

    /// The most bytes that [`Self::seal_run`] makes of this many.
    #[doc(hidden)]
    pub const fn sealed_bytes_max(&self, plain_bytes: usize) -> usize {
        plain_bytes + plain_bytes.div_ceil(self.chunk_bytes) * TAG_BYTES
    }

    /// Like [`Self::seal`], for consecutive chunks from number `first` on. They replace the contents of `out`, which
    /// should already have the length [`Self::sealed_bytes_max`].
    ///
    /// After a chunk that did not compress, the following ones are not tried while they look random, because films and
    /// photos would spend more time in zstd than in the cipher.
    #[doc(hidden)]
    pub fn seal_run(
        &self,
        first: u32,
        plain: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<Vec<ChunkEntry>, ChunkError> {
        out.resize(self.sealed_bytes_max(plain.len()), 0);
        let mut entries: Vec<ChunkEntry> = Vec::new();
        let mut end = 0;
        for (chunk, plain) in (first..).zip(plain.chunks(self.chunk_bytes)) {
            let may_compress =
                entries.last().is_none_or(|last| last.compressed) || !looks_random(plain);
            let entry = self.seal_chunk(chunk, plain, &mut out[end..], may_compress)?;
            end += entry.cipher_bytes as usize;
            entries.push(entry);
        }
        out.truncate(end);
        Ok(entries)
    }

    /// Seals a chunk as its entry describes it, or returns `None`. Another compressor may give other bytes of the same
    /// length, so the result must stay in this process until it is known to be the former ciphertext.
    #[doc(hidden)]
    pub fn seal_again(&self, chunk: u32, entry: ChunkEntry, plain: &[u8]) -> Option<Vec<u8>> {
        let mut out = vec![0; plain.len() + TAG_BYTES];
        let made = self.seal_chunk(chunk, plain, &mut out, entry.compressed);
        out.truncate(entry.cipher_bytes as usize);
        (made.ok()? == entry).then_some(out)
    }

    /// Whether the expanded key that has sealed all chunks so far is still the one for `key` and `ids`.
    #[doc(hidden)]
    pub fn has_key(&self, key: &VolumeKey, ids: &ObjectIds) -> bool {
        // The probe is long enough to use all tables of the cipher. No chunk has its nonce, and it is not stored.
        let tag = |aead: &LessSafeKey| {
            aead.seal_in_place_separate_tag(nonce(u32::MAX), Aad::empty(), &mut [0; 4 << 10])
        };
        let tags = tag(&self.aead).ok().zip(tag(&aead_key(key, ids)).ok());
        tags.is_some_and(|(used, fresh)| used.as_ref() == fresh.as_ref())
    }

    /// Writes the sealed chunk to the start of `out`, which has room for the plaintext and a tag.
    fn seal_chunk(
        &self,
        chunk: u32,
        plain: &[u8],
        out: &mut [u8],
        may_compress: bool,
    ) -> Result<ChunkEntry, ChunkError> {
        if plain.is_empty() || plain.len() > self.chunk_bytes {
            return Err(ChunkError::PlainBytes {
                chunk,
                got: plain.len(),
                max: self.chunk_bytes,
            });
        }
        let compressed_bytes = match may_compress {
            true => self.compress(chunk, plain, out)?,
            false => None,
        };
        let compressed = compressed_bytes.is_some();
        let bytes = compressed_bytes.unwrap_or(plain.len());
        let (cipher, tag) = out[..bytes + TAG_BYTES].split_at_mut(bytes);
        let aad = additional_data(chunk, plain.len(), compressed);
        let (aead, nonce) = (&self.aead, nonce(chunk));
        let sealed = match compressed {
            true => aead.seal_in_place_scatter(nonce, aad, cipher, &[], tag),
            false => aead.seal_out_of_place_scatter(nonce, aad, plain, cipher, &[], tag),
        };
        sealed.expect("a chunk is far below the cipher's limit");
        Ok(ChunkEntry {
            cipher_bytes: u32::try_from(bytes + TAG_BYTES).expect("at most CHUNK_BYTES_MAX + tag"),
            compressed,
        })
    }

    /// Writes the compressed chunk to the start of `out`, and returns its length if that is small enough.
    fn compress(
        &self,
        chunk: u32,
        plain: &[u8],
        out: &mut [u8],
    ) -> Result<Option<usize>, ChunkError> {
        let room = plain.len() - plain.len().div_ceil(MIN_SAVING);
        if room == 0 {
            return Ok(None);
        }
        let level = match self.chunk_bytes < CHUNK_BYTES as usize {
            true => ZSTD_LEVEL_OF_SMALL_CHUNKS,
            false => ZSTD_LEVEL,
        };
        let mut context = match self.contexts.take() {
            Some(context) => context,
            None => Compressor::new(level).map_err(|error| ChunkError::Zstd {
                chunk,
                reason: error.to_string(),
            })?,
        };
        // The only error is that the result does not fit; the chunk is then stored uncompressed.
        let written = context.compress_to_buffer(plain, &mut out[..room]).ok();
        self.contexts.put_back(context);
        Ok(written)
    }
}

/// Whether all byte values are about equally frequent in samples from all parts of a chunk. This is Pearson's
/// chi-squared test, whose statistic is 255 with a deviation of 23 for random bytes. It cannot see repetitions.
fn looks_random(plain: &[u8]) -> bool {
    const SAMPLES: usize = 64;
    const SAMPLE_BYTES: usize = 32;
    const CHI_SQUARED_MAX: usize = 400;
    const COUNTED_BYTES: usize = SAMPLES * SAMPLE_BYTES;
    if plain.len() < COUNTED_BYTES {
        return false;
    }
    let mut counts = [0_usize; 256];
    for part in plain.chunks_exact(plain.len() / SAMPLES).take(SAMPLES) {
        for byte in &part[..SAMPLE_BYTES] {
            counts[usize::from(*byte)] += 1;
        }
    }
    let squares: usize = counts.iter().map(|count| count * count).sum();
    squares * counts.len() / COUNTED_BYTES - COUNTED_BYTES <= CHI_SQUARED_MAX
}

/// All openers share these contexts, because a reader keeps the openers of hundreds of datafiles.
static DECOMPRESSORS: ContextPool<Decompressor<'static>> = ContextPool::new();

/// Decrypts and decompresses the chunks of one encoding attempt. Threads can share it.
pub struct ChunkOpener {
    aead: LessSafeKey,
}

impl ChunkOpener {
    /// Derives the key of the encoding attempt that `ids` identifies.
    pub fn new(key: &VolumeKey, ids: &ObjectIds) -> Self {
        Self {
            aead: aead_key(key, ids),
        }
    }

    /// Opens a chunk whose plaintext has exactly `plain_bytes`. `cipher` is the stored chunk including its tag. Only
    /// authentic data is decompressed or returned.
    pub fn open(
        &self,
        chunk: u32,
        entry: ChunkEntry,
        plain_bytes: usize,
        mut cipher: Vec<u8>,
    ) -> Result<Vec<u8>, ChunkError> {
        let opened = self.decrypt(chunk, entry, plain_bytes, &mut cipher)?;
        cipher.truncate(opened);
        if !entry.compressed {
            return Ok(cipher);
        }
        let mut plain = vec![0; plain_bytes];
        decompress(chunk, &cipher, &mut plain)?;
        Ok(plain)
    }

    /// Like [`Self::open`], but fills `plain` with the result, which saves a copy. After an error, `plain` has
    /// arbitrary content.
    #[doc(hidden)]
    pub fn open_into(
        &self,
        chunk: u32,
        entry: ChunkEntry,
        cipher: &[u8],
        plain: &mut [u8],
    ) -> Result<(), ChunkError> {
        if entry.compressed {
            let mut packed = cipher.to_vec();
            let opened = self.decrypt(chunk, entry, plain.len(), &mut packed)?;
            return decompress(chunk, &packed[..opened], plain);
        }
        check_lengths(chunk, entry, plain.len(), cipher)?;
        let (cipher, tag) = cipher.split_at(plain.len());
        let aad = additional_data(chunk, plain.len(), false);
        self.aead
            .open_separate_gather(nonce(chunk), aad, cipher, tag, plain)
            .map_err(|_| ChunkError::Unauthentic { chunk })
    }

    /// Authenticates and decrypts a chunk in place, without decompressing it. Returns the length of the result, which
    /// is at the start of `cipher`.
    pub fn decrypt(
        &self,
        chunk: u32,
        entry: ChunkEntry,
        plain_bytes: usize,
        cipher: &mut [u8],
    ) -> Result<usize, ChunkError> {
        check_lengths(chunk, entry, plain_bytes, cipher)?;
        let aad = additional_data(chunk, plain_bytes, entry.compressed);
        let opened = self
            .aead
            .open_in_place(nonce(chunk), aad, cipher)
            .map_err(|_| ChunkError::Unauthentic { chunk })?;
        Ok(opened.len())
    }
}

fn check_lengths(
    chunk: u32,
    entry: ChunkEntry,
    plain_bytes: usize,
    cipher: &[u8],
) -> Result<(), ChunkError> {
    if plain_bytes == 0 || plain_bytes > CHUNK_BYTES_MAX as usize {
        let max = CHUNK_BYTES_MAX as usize;
        return Err(ChunkError::PlainBytes {
            chunk,
            got: plain_bytes,
            max,
        });
    }
    let want = if entry.compressed {
        entry.cipher_bytes as usize
    } else {
        plain_bytes + TAG_BYTES
    };
    if cipher.len() != want || entry.cipher_bytes as usize != want {
        return Err(ChunkError::CipherBytes {
            chunk,
            got: cipher.len(),
            want,
        });
    }
    Ok(())
}

/// Fills the whole of `plain`, or fails.
fn decompress(chunk: u32, packed: &[u8], plain: &mut [u8]) -> Result<(), ChunkError> {
    let failed = |error: std::io::Error| ChunkError::Zstd {
        chunk,
        reason: error.to_string(),
    };
    let mut context = match DECOMPRESSORS.take() {
        Some(context) => context,
        None => Decompressor::new().map_err(failed)?,
    };
    let result = context.decompress_to_buffer(packed, plain);
    DECOMPRESSORS.put_back(context);
    let got = result.map_err(failed)?;
    if got != plain.len() {
        return Err(ChunkError::PlainBytes {
            chunk,
            got,
            max: plain.len(),
        });
    }
    Ok(())
}
