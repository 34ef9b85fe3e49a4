//! The names of mirrored datafiles. The file is the encrypted object, followed by the BLAKE3 hash of that object.
//!
//! A datafile may have a *spare* beside its original. The spare of a journal or a checkpoint is a second copy. The
//! spare of a datafile with file contents is what the cluster had left of it, and exists only for lack of the original.

use super::OBJECTS_DIR;
use bytes::Bytes;
use qsfs_zstor::codec::ObjectIds;
use qsfs_zstor::id::{DatafileId, Epoch, Salt, Stream, VolumeId};
use qsfs_zstor::record::EncodingRecord;
use std::fmt;

/// The size of the hash with which a file ends. It lets a copier find damage without the key.
pub(crate) const HASH_BYTES: u64 = 32;

const SPARE_FLAG: u64 = 1;
const META_FLAG: u64 = 2;

/// Inverts every bit. A second copy is stored that way, because a target that deduplicates would keep only one.
pub(crate) fn inverted(bytes: &[u8]) -> Bytes {
    let mut result = bytes.to_vec();
    for byte in &mut result {
        *byte = !*byte;
    }
    result.into()
}

/// Identifies a datafile in a mirror. The salt and the geometry are absent, so a new policy changes no name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct MirroredDatafile {
    /// The id of the datafile.
    pub id: DatafileId,
    /// The epoch of the writer that has encrypted it.
    pub epoch: Epoch,
    /// Four times the size of the file, plus the flags. A copier holds millions of these values.
    size_and_flags: u64,
}

impl MirroredDatafile {
    pub(crate) fn new(stream: Stream, id: DatafileId, epoch: Epoch, bytes: u64) -> Self {
        let size_and_flags = bytes << 2 | (META_FLAG * u64::from(stream == Stream::Meta));
        Self {
            id,
            epoch,
            size_and_flags,
        }
    }

    pub(crate) fn of(record: &EncodingRecord) -> Self {
        let bytes = record.object_bytes.saturating_add(HASH_BYTES);
        Self::new(record.stream, record.datafile, record.epoch, bytes)
    }

    /// Returns whether the datafile has file contents, or is a journal or a checkpoint.
    pub const fn stream(self) -> Stream {
        match self.size_and_flags & META_FLAG {
            0 => Stream::Data,
            _ => Stream::Meta,
        }
    }

    /// Whether this file stands in for the one that states name.
    pub const fn is_spare(self) -> bool {
        self.size_and_flags & SPARE_FLAG != 0
    }

    /// Returns the spare of an original, and the original of a spare.
    #[must_use]
    pub const fn twin(self) -> Self {
        Self {
            size_and_flags: self.size_and_flags ^ SPARE_FLAG,
            ..self
        }
    }

    pub(crate) const fn original(self) -> Self {
        Self {
            size_and_flags: self.size_and_flags & !SPARE_FLAG,
            ..self
        }
    }

    /// Returns this file, and the other whole copy if it is a journal or a checkpoint.
    pub fn copies(self) -> impl DoubleEndedIterator<Item = Self> + Clone {
        std::iter::once(self).chain((self.stream() == Stream::Meta).then_some(self.twin()))
    }

    /// Whether the file has only a part of its datafile.
    pub fn is_partial(self) -> bool {
        self.is_spare() && self.stream() == Stream::Data
    }

    /// Turns bytes of the object into those of this file, or back.
    pub(crate) fn convert(self, bytes: Bytes) -> Bytes {
        match self.is_spare() && self.stream() == Stream::Meta {
            true => inverted(&bytes),
            false => bytes,
        }
    }

    /// Returns the ids in the header of the object, except for the salt.
    pub(crate) const fn ids(self, volume: VolumeId) -> ObjectIds {
        ObjectIds {
            volume,
            stream: self.stream(),
            datafile: self.id,
            epoch: self.epoch,
            salt: Salt::from_bytes([0; Salt::LEN]),
        }
    }

    /// Returns the size of the file.
    pub const fn bytes(self) -> u64 {
        self.size_and_flags >> 2
    }

    /// Returns the path of the file. 256 directories keep each one small enough for FAT. A spare is in another
    /// directory than its original.
    pub fn path(self) -> String {
        let dir = (self.id.0 & 0xff) ^ (u64::from(self.is_spare()) << 7);
        format!("{OBJECTS_DIR}/{dir:02x}/{self}")
    }

    /// Parses a name. Only the text that [`fmt::Display`] writes is accepted.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let mut parts = name.split('-');
        let (stream, is_spare) = match parts.next()? {
            "data" => (Stream::Data, false),
            "partial" => (Stream::Data, true),
            "meta" => (Stream::Meta, false),
            "spare" => (Stream::Meta, true),
            _ => return None,
        };
        let id = DatafileId(u64::from_str_radix(parts.next()?, 16).ok()?);
        let epoch = Epoch(parts.next()?.parse().ok()?);
        let parsed = Self::new(stream, id, epoch, parts.next()?.parse().ok()?);
        let parsed = if is_spare { parsed.twin() } else { parsed };
        (parsed.bytes() > HASH_BYTES && parsed.to_string() == name).then_some(parsed)
    }

    pub(crate) fn parse_path(path: &str) -> Option<Self> {
        let parsed = Self::parse(path.rsplit('/').next()?)?;
        (parsed.path() == path).then_some(parsed)
    }
}

impl fmt::Display for MirroredDatafile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match (self.stream(), self.is_spare()) {
            (Stream::Data, false) => "data",
            (Stream::Data, true) => "partial",
            (Stream::Meta, false) => "meta",
            (Stream::Meta, true) => "spare",
        };
        write!(
            f,
            "{kind}-{:016x}-{}-{}",
            self.id.0,
            self.epoch,
            self.bytes()
        )
    }
}
