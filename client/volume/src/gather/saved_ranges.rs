//! A temporary file with some plaintext of a datafile, through which `qsfs fsck` gives it to the writer.
//!
//! ```text
//! range: offset (8) | length (4) | CRC-32 of both and of the bytes (4) | bytes
//! ```

use super::{PlainSource, indices};
use bytes::{Buf as _, Bytes};
use qsfs_zstor::id::DatafileId;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};

fn path_in(dir: &Path, datafile: DatafileId) -> PathBuf {
    dir.join(format!("{}.ranges", datafile.0))
}

fn checksum(offset: u64, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&offset.to_le_bytes());
    hasher.update(&bytes.len().to_le_bytes());
    hasher.update(bytes);
    hasher.finalize()
}

/// Adds bytes of a datafile to its file in `dir`.
pub fn save_range(dir: &Path, datafile: DatafileId, offset: u64, bytes: &[u8]) -> io::Result<()> {
    let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    let mut file = File::options()
        .append(true)
        .create(true)
        .open(path_in(dir, datafile))?;
    let crc = checksum(offset, bytes).to_le_bytes();
    file.write_all(
        &[
            &offset.to_le_bytes()[..],
            &length.to_le_bytes(),
            &crc,
            bytes,
        ]
        .concat(),
    )
}

/// One range of the file.
struct SavedRange {
    offset: u64,
    crc: u32,
    bytes: Bytes,
}

/// Returns what `dir` has of a datafile, and adds the starts and ends of its ranges to `borders`. Blocking.
pub(crate) fn load(
    dir: &Path,
    datafile: DatafileId,
    borders: &mut BTreeSet<u64>,
) -> io::Result<PlainSource<'static>> {
    let mut rest = Bytes::from(match std::fs::read(path_in(dir, datafile)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        read => read?,
    });
    let mut ranges = Vec::new();
    while !rest.is_empty() {
        let (offset, length) = (rest.try_get_u64_le()?, rest.try_get_u32_le()?);
        let crc = rest.try_get_u32_le()?;
        let bytes = rest.split_to(rest.len().min(length as usize));
        // Its bytes must not be given up because of a temporary file.
        if bytes.len() != length as usize || checksum(offset, &bytes) != crc {
            return Err(io::Error::new(ErrorKind::InvalidData, "a range is damaged"));
        }
        borders.extend([offset, offset + u64::from(length)]);
        ranges.push(SavedRange { offset, crc, bytes });
    }
    // Of the ranges that begin up to an offset, the last one then reaches furthest.
    ranges.sort_by_key(|range| range.offset);
    let mut reached = 0;
    ranges.retain(|range| {
        let before = reached;
        reached = reached.max(range.offset + range.bytes.len() as u64);
        reached > before
    });
    Ok(Box::new(move |mut offset, mut buffer| {
        while !buffer.is_empty() {
            let Some(range) = ranges[..ranges.partition_point(|one| one.offset <= offset)].last()
            else {
                return false;
            };
            let held = range.bytes.get(indices(&(0..offset - range.offset)).end..);
            let held = held.unwrap_or_default();
            let part = buffer.split_off_mut(..held.len().min(buffer.len()));
            let part = part.unwrap_or_default();
            part.copy_from_slice(&held[..part.len()]);
            if part.is_empty() || checksum(range.offset, &range.bytes) != range.crc {
                return false;
            }
            offset += part.len() as u64;
        }
        true
    }))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn reads_cross_ranges_but_no_gap_and_damage_is_an_error() {
        let (dir, id) = (tempfile::tempdir().unwrap(), DatafileId(7));
        for (offset, bytes) in [(4, &b"efg"[..]), (1, b"bcde"), (2, b"c"), (9, b"j")] {
            save_range(dir.path(), id, offset, bytes).unwrap();
        }
        let source = load(dir.path(), id, &mut BTreeSet::new()).unwrap();
        let read = |offset, bytes| {
            let mut buffer = vec![0; bytes];
            source(offset, &mut buffer).then_some(buffer)
        };
        assert_eq!(read(3, 4).unwrap(), b"defg");
        assert_eq!([read(0, 2), read(6, 4), read(9, 2)], [None, None, None]);
        let path = path_in(dir.path(), id);
        let intact = std::fs::read(&path).unwrap();
        for at in 0..intact.len() {
            let mut damaged = intact.clone();
            damaged[at] ^= 1;
            std::fs::write(&path, damaged).unwrap();
            assert!(
                load(dir.path(), id, &mut BTreeSet::new()).is_err(),
                "byte {at}"
            );
        }
    }
}
