//! The encoding of file and frame headers. Byte layout: `docs/internals/format.md`, section "zdb datafile".

use super::{DatafileError, DatafileHeader, FrameParts};

/// Length of the file header, which is stored twice. The first frame follows it.
pub const FILE_HEADER_BYTES: u64 = 64;
const FILE_HEADER_COPY: usize = 32;
const FILE_MAGIC: [u8; 8] = *b"QSFSDATA";
/// The current format version.
pub(super) const VERSION: u32 = 1;

/// Length of a frame header.
pub const FRAME_HEADER_BYTES: u64 = 32;
/// [`FRAME_HEADER_BYTES`] as an index.
pub(super) const FRAME_HEADER: usize = 32;
/// Maximum payload of a frame: 64 MiB.
pub const FRAME_PAYLOAD_MAX: u64 = 64 << 20;
const FRAME_MAGIC: [u8; 4] = *b"QFRM";
/// Frames start at multiples of this.
pub(super) const ALIGNMENT: u64 = 8;
/// [`ALIGNMENT`] as an index.
pub(super) const ALIGNMENT_STEP: usize = 8;

/// A void frame. It covers torn bytes or aligns a large value; readers skip it.
pub const KIND_VOID: u8 = 0;
/// A mark, which records that everything before it is durable; readers skip it.
pub const KIND_MARK: u8 = 255;
/// Highest frame kind available to users of the file.
pub(super) const KIND_USER_MAX: u8 = 239;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FileHeader {
    pub(super) header: DatafileHeader,
    pub(super) salt: u32,
}

/// The result of decoding a file header.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum FileHeaderRead {
    Valid(FileHeader),
    OtherVersion(u32),
    Invalid(&'static str),
}

impl FileHeader {
    pub(super) fn encode(&self) -> [u8; 64] {
        let mut bytes = [0; 64];
        let (first, second) = bytes.split_at_mut(FILE_HEADER_COPY);
        first[0..8].copy_from_slice(&FILE_MAGIC);
        first[8..12].copy_from_slice(&VERSION.to_le_bytes());
        first[12..16].copy_from_slice(&self.header.purpose);
        first[16..24].copy_from_slice(&self.header.id.to_le_bytes());
        first[24..28].copy_from_slice(&self.salt.to_le_bytes());
        let crc = crc32fast::hash(&first[..28]);
        first[28..32].copy_from_slice(&crc.to_le_bytes());
        second.copy_from_slice(first);
        bytes
    }

    /// Decode the header from either of its two copies.
    pub(super) fn decode(bytes: &[u8; 64]) -> FileHeaderRead {
        let (first, second) = bytes.split_at(FILE_HEADER_COPY);
        match Self::decode_copy(first) {
            FileHeaderRead::Invalid(reason) => match Self::decode_copy(second) {
                FileHeaderRead::Invalid(_) => FileHeaderRead::Invalid(reason),
                found => found,
            },
            found => found,
        }
    }

    fn decode_copy(copy: &[u8]) -> FileHeaderRead {
        if copy[0..8] != FILE_MAGIC {
            return FileHeaderRead::Invalid("wrong magic");
        }
        if u32_at(copy, 28) != crc32fast::hash(&copy[..28]) {
            return FileHeaderRead::Invalid("checksum does not match");
        }
        let version = u32_at(copy, 8);
        if version != VERSION {
            return FileHeaderRead::OtherVersion(version);
        }
        let mut purpose = [0; 4];
        purpose.copy_from_slice(&copy[12..16]);
        FileHeaderRead::Valid(Self {
            header: DatafileHeader {
                purpose,
                id: u64_at(copy, 16),
            },
            salt: u32_at(copy, 24),
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FrameHeader {
    pub(super) kind: u8,
    pub(super) prefix_bytes: u16,
    pub(super) payload_bytes: u32,
    pub(super) payload_crc: u32,
    pub(super) prefix_crc: u32,
    /// The file was durable up to this offset when the frame was written.
    pub(super) durable: u64,
}

impl FrameHeader {
    /// Create the header of a frame. `rest_crc` is the CRC-32 of all parts, if known.
    pub(super) fn of(
        frame: &FrameParts<'_>,
        rest_crc: Option<u32>,
        durable: u64,
    ) -> Result<Self, DatafileError> {
        let rest_bytes = frame.parts.iter().map(|p| p.len()).sum::<usize>();
        let bytes = frame.prefix.len() + rest_bytes;
        let too_large = || DatafileError::TooLarge {
            bytes: bytes as u64,
        };
        if bytes as u64 > FRAME_PAYLOAD_MAX {
            return Err(too_large());
        }
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(frame.prefix);
        let prefix_crc = hasher.clone().finalize();
        match rest_crc {
            Some(crc) => hasher.combine(&crc32fast::Hasher::new_with_initial_len(
                crc,
                rest_bytes as u64,
            )),
            None => frame.parts.iter().for_each(|part| hasher.update(part)),
        }
        Ok(Self {
            kind: frame.kind,
            prefix_bytes: u16::try_from(frame.prefix.len()).map_err(|_| too_large())?,
            payload_bytes: u32::try_from(bytes).map_err(|_| too_large())?,
            payload_crc: hasher.finalize(),
            prefix_crc,
            durable,
        })
    }

    /// Length of the whole frame with header and padding.
    pub(super) fn frame_bytes(&self) -> u64 {
        frame_bytes(u64::from(self.payload_bytes))
    }

    pub(super) fn encode(&self, salt: u32, offset: u64) -> [u8; FRAME_HEADER] {
        let mut bytes = [0; FRAME_HEADER];
        bytes[0..4].copy_from_slice(&FRAME_MAGIC);
        bytes[4] = self.kind;
        bytes[6..8].copy_from_slice(&self.prefix_bytes.to_le_bytes());
        bytes[8..12].copy_from_slice(&self.payload_bytes.to_le_bytes());
        bytes[12..16].copy_from_slice(&self.payload_crc.to_le_bytes());
        bytes[16..20].copy_from_slice(&self.prefix_crc.to_le_bytes());
        bytes[20..28].copy_from_slice(&self.durable.to_le_bytes());
        let crc = header_crc(&bytes, salt, offset);
        bytes[28..32].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Decode a frame header; `None` if the bytes are not a valid header for this file and offset.
    pub(super) fn decode(bytes: &[u8], salt: u32, offset: u64) -> Option<Self> {
        let bytes: &[u8; FRAME_HEADER] = bytes.get(..FRAME_HEADER)?.try_into().ok()?;
        if bytes[0..4] != FRAME_MAGIC || u32_at(bytes, 28) != header_crc(bytes, salt, offset) {
            return None;
        }
        let header = Self {
            kind: bytes[4],
            prefix_bytes: u16::from_le_bytes([bytes[6], bytes[7]]),
            payload_bytes: u32_at(bytes, 8),
            payload_crc: u32_at(bytes, 12),
            prefix_crc: u32_at(bytes, 16),
            durable: u64_at(bytes, 20),
        };
        let sane = u64::from(header.payload_bytes) <= FRAME_PAYLOAD_MAX
            && u32::from(header.prefix_bytes) <= header.payload_bytes;
        sane.then_some(header)
    }

    /// Like [`FrameHeader::decode`], for a header with exactly one wrong byte. The result only
    /// tells which frame it was.
    pub(super) fn decode_with_bad_byte(bytes: &[u8], salt: u32, offset: u64) -> Option<Self> {
        let mut bytes: [u8; FRAME_HEADER] = bytes.get(..FRAME_HEADER)?.try_into().ok()?;
        with_one_byte_changed(&mut bytes, |changed| Self::decode(changed, salt, offset))
    }

    /// The payload in the bytes of a frame that starts with this header; `None` if it is
    /// incomplete.
    pub(super) fn payload_in<'a>(&self, frame: &'a [u8]) -> Option<&'a [u8]> {
        frame.get(FRAME_HEADER..FRAME_HEADER + self.payload_bytes as usize)
    }

    pub(super) fn verify_payload(&self, payload: &[u8]) -> bool {
        payload.len() == self.payload_bytes as usize && crc32fast::hash(payload) == self.payload_crc
    }

    /// True if changing one byte makes the payload valid. Such a payload was written completely, because a torn write
    /// lacks more than one byte. Only short payloads are tried: with a long one, some change matches any content by
    /// chance.
    pub(super) fn has_one_bad_byte(&self, payload: &[u8]) -> bool {
        // A payload that was cut within its last bytes has zeros from there on.
        let is_cut = |changed: &[u8]| {
            let at = changed
                .iter()
                .zip(payload)
                .position(|(one, other)| one != other);
            at.is_some_and(|at| payload[at..].iter().all(|&byte| byte == 0))
        };
        let verifies =
            |changed: &[u8]| (self.verify_payload(changed) && !is_cut(changed)).then_some(());
        payload.len() <= SEARCHED_BYTES_MAX
            && with_one_byte_changed(&mut payload.to_vec(), verifies).is_some()
    }

    pub(super) fn verify_prefix(&self, prefix: &[u8]) -> bool {
        prefix.len() == usize::from(self.prefix_bytes) && crc32fast::hash(prefix) == self.prefix_crc
    }

    /// CRC-32 of the payload after the prefix, derived from the two stored checksums: `crc(a ++ b)
    /// = shift(crc(a), len(b)) ^ crc(b)`.
    pub(super) fn rest_crc(&self) -> u32 {
        let rest = u64::from(self.payload_bytes) - u64::from(self.prefix_bytes);
        let mut shifted = crc32fast::Hasher::new_with_initial(self.prefix_crc);
        shifted.combine(&crc32fast::Hasher::new_with_initial_len(0, rest));
        shifted.finalize() ^ self.payload_crc
    }

    /// The prefix of a damaged payload, if it is valid or has only one wrong byte.
    pub(super) fn verified_prefix(&self, payload: &[u8]) -> Option<Vec<u8>> {
        let prefix = payload.get(..usize::from(self.prefix_bytes))?;
        let verifies = |changed: &[u8]| crc32fast::hash(changed) == self.prefix_crc;
        let mut changed = prefix.to_vec();
        if verifies(&changed) {
            return Some(changed);
        }
        if prefix.len() > SEARCHED_BYTES_MAX {
            return None;
        }
        with_one_byte_changed(&mut changed, |changed| {
            verifies(changed).then(|| changed.to_vec())
        })
    }
}

/// Longer data is not searched for a wrong byte, because the search takes quadratic time (some
/// milliseconds at this length).
const SEARCHED_BYTES_MAX: usize = 512;

/// Call `find` with every variant of the bytes that differs in one byte, until it returns a result.
fn with_one_byte_changed<T>(
    bytes: &mut [u8],
    mut find: impl FnMut(&[u8]) -> Option<T>,
) -> Option<T> {
    for at in 0..bytes.len() {
        let was = bytes[at];
        for mask in 1..=u8::MAX {
            bytes[at] = was ^ mask;
            if let Some(found) = find(bytes) {
                return Some(found);
            }
        }
        bytes[at] = was;
    }
    None
}

/// True if the bytes start with the frame magic. A cheap filter for the search after damage.
pub(super) fn has_magic(bytes: &[u8]) -> bool {
    bytes.starts_with(&FRAME_MAGIC)
}

/// Length of a frame with this payload, including header and padding.
pub fn frame_bytes(payload_bytes: u64) -> u64 {
    (FRAME_HEADER_BYTES + payload_bytes).next_multiple_of(ALIGNMENT)
}

/// The padding after a payload.
pub(super) fn padding(payload_bytes: u64) -> &'static [u8] {
    let zeros: &'static [u8; 8] = &[0; 8];
    match payload_bytes % ALIGNMENT {
        0 => &zeros[..0],
        1 => &zeros[..7],
        2 => &zeros[..6],
        3 => &zeros[..5],
        4 => &zeros[..4],
        5 => &zeros[..3],
        6 => &zeros[..2],
        _ => &zeros[..1],
    }
}

/// The checksum covers the file's salt and the offset, so that a copy elsewhere is invalid.
fn header_crc(bytes: &[u8; FRAME_HEADER], salt: u32, offset: u64) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&salt.to_le_bytes());
    hasher.update(&offset.to_le_bytes());
    hasher.update(&bytes[..28]);
    hasher.finalize()
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let mut word = [0; 4];
    word.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(word)
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    let mut word = [0; 8];
    word.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(word)
}
