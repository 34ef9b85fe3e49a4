//! The parity of an append-only file: 4 KiB in a side file, from which any one damaged page of the file is rebuilt.
//!
//! The side file has the XOR of all pages, and a *check* that depends on the number and the checksum of each page. If
//! one page is damaged, the XOR says how it has changed. Only for the right page does undoing that change give the
//! check again. So a repair brings back the very bytes that were written, or changes nothing.
//!
//! Invariants:
//! - The parity covers a prefix of the file, and only durable bytes. These never change, so an outdated side file is
//!   still right, and a mismatch is always damage.
//! - The side file is not synced, so it delays no sync. After a power cut it may cover less, or be invalid.
//!
//! Byte layout: `docs/internals/format.md`, section "Page parity".

#[cfg(test)]
mod tests;

use crate::media::{Media, MediaFile, OpenMode, PAGE_BYTES, is_unreadable};
use crate::repair_notes;
use std::io;
use std::path::Path;

/// First bytes of a side file; the digit is the version.
const MAGIC: &[u8; 8] = b"QSFSPAR1";
const FILE_BYTES: usize = 24 + PAGE_BYTES + 4;
/// [`PAGE_BYTES`] as an offset.
const PAGE: u64 = PAGE_BYTES as u64;
/// Bytes per read.
const READ_BYTES: usize = 256 * PAGE_BYTES;

/// The parity of the bytes that were appended to a file.
#[derive(Debug, Clone)]
pub struct PageParity {
    bytes: u64,
    check: u64,
    xor: Box<[u8; PAGE_BYTES]>,
    /// The checksum of the last page. Only appends need it, so it is not stored.
    last_sum: u32,
}

impl Default for PageParity {
    fn default() -> Self {
        Self {
            bytes: 0,
            check: 0,
            xor: Box::new([0; PAGE_BYTES]),
            last_sum: 0,
        }
    }
}

/// The share of a page in the check. It is not linear, unlike a CRC, so the same change of two pages differs in it.
const fn share(page: u64, sum: u32) -> u64 {
    let mut mixed = (page << 32 | sum as u64).wrapping_add(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ mixed >> 31
}

fn xor_into(target: &mut [u8], source: &[u8]) {
    let (words, rest) = target[..source.len()].as_chunks_mut();
    let (other_words, other_rest) = source.as_chunks();
    for (word, other) in words.iter_mut().zip(other_words) {
        *word = (u128::from_ne_bytes(*word) ^ u128::from_ne_bytes(*other)).to_ne_bytes();
    }
    for (byte, other) in rest.iter_mut().zip(other_rest) {
        *byte ^= other;
    }
}

/// Returns `bytes`, but not more than `limit`.
fn at_most(bytes: u64, limit: usize) -> usize {
    usize::try_from(bytes).map_or(limit, |bytes| bytes.min(limit))
}

impl PageParity {
    /// The number of bytes that are covered.
    pub const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Covers further bytes. `known_sum` may give the CRC-32 that a page has with these bytes.
    pub fn append(&mut self, mut data: &[u8], known_sum: &dyn Fn(u64) -> Option<u32>) {
        while !data.is_empty() {
            let page = self.bytes / PAGE;
            let used = at_most(self.bytes % PAGE, PAGE_BYTES);
            let (part, rest) = data.split_at(data.len().min(PAGE_BYTES - used));
            xor_into(&mut self.xor[used..], part);
            match used {
                0 => self.last_sum = 0,
                _ => self.check ^= share(page, self.last_sum),
            }
            self.last_sum = known_sum(page).unwrap_or_else(|| {
                let mut hasher = crc32fast::Hasher::new_with_initial(self.last_sum);
                hasher.update(part);
                hasher.finalize()
            });
            self.check ^= share(page, self.last_sum);
            self.bytes += part.len() as u64;
            data = rest;
        }
    }

    /// Covers a file up to `end`, by reading what is not covered yet.
    pub(crate) fn read_on(&mut self, file: &dyn MediaFile, end: u64) -> io::Result<()> {
        let mut buffer = vec![0; at_most(end.saturating_sub(self.bytes), READ_BYTES)];
        while self.bytes < end {
            let part = &mut buffer[..at_most(end - self.bytes, READ_BYTES)];
            file.read_exact_at(part, self.bytes)?;
            self.append(part, &|_| None);
        }
        Ok(())
    }

    /// Overwrites a side file. The covered bytes must be durable.
    pub fn store(&self, side: &dyn MediaFile) {
        let numbers = [self.bytes, self.check].map(u64::to_le_bytes);
        let mut raw = [MAGIC, numbers.as_flattened(), &self.xor[..]].concat();
        raw.extend(crc32fast::hash(&raw).to_le_bytes());
        if let Err(error) = side.write_all_at(&raw, 0) {
            tracing::debug!(%error, "cannot store the parity of a file; the next sync tries again");
        }
    }

    /// Reads a side file; `None` if it is missing or invalid. Nothing may be appended to the result.
    pub fn load(media: &dyn Media, side: &Path) -> Option<Self> {
        let mut raw = [0; FILE_BYTES];
        let file = media.open(side, OpenMode::Read).ok()?;
        file.read_exact_at(&mut raw, 0).ok()?;
        let (body, crc) = raw.split_last_chunk()?;
        let (bytes, rest) = body.strip_prefix(MAGIC)?.split_first_chunk()?;
        let (check, xor) = rest.split_first_chunk()?;
        (crc32fast::hash(body) == u32::from_le_bytes(*crc)).then_some(Self {
            bytes: u64::from_le_bytes(*bytes),
            check: u64::from_le_bytes(*check),
            xor: Box::new(xor.try_into().ok()?),
            last_sum: 0,
        })
    }

    /// Verifies the covered part of a file, and repairs it if one page is damaged. Returns the CRC-32 of each page if
    /// that part is intact now. Otherwise it is left to the readers of the file to report the damage.
    pub fn repair(&self, media: &dyn Media, path: &Path) -> Option<Vec<u32>> {
        let repaired = self.try_repair(media, path).inspect_err(|error| {
            tracing::warn!(path = %path.display(), %error, "cannot compare a file with its parity");
        });
        repaired.ok().flatten()
    }

    fn try_repair(&self, media: &dyn Media, path: &Path) -> io::Result<Option<Vec<u32>>> {
        let file = media.open(path, OpenMode::Read)?;
        let mut found = Self::default();
        let mut sums = Vec::new();
        let mut unreadable = Vec::new();
        let mut buffer = vec![0; at_most(self.bytes, READ_BYTES)];
        while found.bytes < self.bytes {
            let part = &mut buffer[..at_most(self.bytes - found.bytes, READ_BYTES)];
            let is_read = file.read_exact_at(part, found.bytes).is_ok();
            for page in part.chunks_mut(PAGE_BYTES) {
                if !is_read && !read_page(&*file, page, found.bytes)? {
                    unreadable.push(found.bytes / PAGE);
                }
                if unreadable.len() > 1 {
                    return Ok(None);
                }
                found.append(page, &|_| None);
                sums.push(found.last_sum);
            }
        }
        if found.check == self.check && unreadable.is_empty() {
            return Ok(Some(sums));
        }
        let mut change = found.xor;
        xor_into(&mut change[..], &self.xor[..]);
        // The checksums of equally long pages are linear, so a change alters each of them in the same way.
        let effect = |bytes: usize| {
            crc32fast::hash(&change[..bytes]) ^ crc32fast::hash(&[0; PAGE_BYTES][..bytes])
        };
        let on_full_page = effect(PAGE_BYTES);
        for (page, sum) in (0..).zip(&mut sums) {
            let bytes = at_most(self.bytes - page * PAGE, PAGE_BYTES);
            let right = *sum
                ^ if bytes == PAGE_BYTES {
                    on_full_page
                } else {
                    effect(bytes)
                };
            if unreadable.iter().all(|other| *other == page)
                && found.check ^ share(page, *sum) ^ share(page, right) == self.check
            {
                *sum = right;
                let is_written = undo(media, path, page * PAGE, &change[..bytes], right)?;
                return Ok(is_written.then_some(sums));
            }
        }
        Ok(None)
    }
}

/// Opens a side file for [`PageParity::store`], and creates it if it is missing.
pub fn open_side_file(media: &dyn Media, side: &Path) -> io::Result<Box<dyn MediaFile>> {
    match media.exists(side) {
        true => media.open(side, OpenMode::ReadWrite),
        false => media.open(side, OpenMode::CreateNew),
    }
}

/// Reads a page, with zeros in the place of missing bytes. Returns false, and only zeros, for a bad sector.
fn read_page(file: &dyn MediaFile, page: &mut [u8], offset: u64) -> io::Result<bool> {
    page.fill(0);
    let there = at_most(file.length()?.saturating_sub(offset), page.len());
    match file.read_exact_at(&mut page[..there], offset) {
        Err(error) if is_unreadable(&error) => {
            page.fill(0);
            Ok(false)
        }
        read => read.map(|()| true),
    }
}

/// Undoes the change of the page at `offset`, provided that it then has the checksum `right`.
fn undo(
    media: &dyn Media,
    path: &Path,
    offset: u64,
    change: &[u8],
    right: u32,
) -> io::Result<bool> {
    let file = media.open(path, OpenMode::ReadWrite)?;
    let mut page = vec![0; change.len()];
    let is_readable = read_page(&*file, &mut page, offset)?;
    xor_into(&mut page, change);
    if crc32fast::hash(&page) != right {
        return Ok(false);
    }
    if !is_readable {
        // A page with a bad sector cannot be written partially.
        let whole = at_most(file.length()?.saturating_sub(offset), PAGE_BYTES);
        page.resize(whole.max(page.len()), 0);
    }
    file.write_all_at(&page, offset)?;
    file.sync_data()?;
    let remedy = format!("the page at byte {offset} was rebuilt from its parity");
    repair_notes::note(media, path, &remedy);
    Ok(true)
}
