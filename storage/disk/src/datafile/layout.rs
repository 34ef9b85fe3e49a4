//! Decides where appended frames are placed and how they are written.
//!
//! ```text
//! | ... frame | void | header, prefix, start of the value | whole pages of it | last bytes, padding | frame ...
//!               through the page cache                      direct I/O          through the page cache
//! ```
//!
//! Large values are written with direct I/O. Writing through the page cache copies them, uses a
//! cache page per 4 KiB, and evicts data that others read. It takes four times as much CPU time:
//! 245 instead of 59 us per MiB, measured with ext4 on a virtual disk.
//!
//! Direct I/O requires that the data has the same offset within a page in memory and in the file. A
//! void frame before the value shifts it accordingly. Frames start at multiples of 8, so memory
//! address and file offset must already agree modulo 8.

use super::frame::{ALIGNMENT, FRAME_HEADER, FRAME_HEADER_BYTES, FrameHeader, KIND_VOID, padding};
use super::{DatafileError, FrameParts};
use crate::media::{MediaFile, PAGE_BYTES};
use std::io;
use std::ops::Range;

/// Smaller values are written through the page cache, many with a single write.
const LARGE_BYTES: usize = 256 << 10;

/// [`PAGE_BYTES`] as an offset.
const PAGE: u64 = PAGE_BYTES as u64;

/// Payload for void frames, long enough for any shift.
static ZEROS: [u8; PAGE_BYTES + FRAME_HEADER] = [0; PAGE_BYTES + FRAME_HEADER];

/// Whether a file supports direct I/O, and the handle for it. This is found out on first use.
#[derive(Debug, Default)]
pub(super) enum DirectIo {
    /// Not tried yet.
    #[default]
    Unknown,
    /// Not available.
    Missing,
    Open(Box<dyn MediaFile>),
}

impl DirectIo {
    /// True if direct I/O is available. Opens the handle on first use.
    pub(super) fn is_available(&mut self, file: &dyn MediaFile) -> bool {
        if matches!(self, Self::Unknown) {
            *self = file.past_cache().map_or(Self::Missing, Self::Open);
            if matches!(self, Self::Missing) {
                tracing::debug!(
                    "writing large values through the page cache: the filesystem does not support direct I/O"
                );
            }
        }
        matches!(self, Self::Open(_))
    }

    fn write(&mut self, file: &dyn MediaFile, pages: &[u8], at: u64) -> io::Result<()> {
        if let Self::Open(direct) = self {
            match direct.write_all_at(pages, at) {
                // The filesystem requires a larger alignment than pages.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                    tracing::debug!(%error, "writing large values through the page cache: the filesystem rejected \
                        direct I/O");
                    *self = Self::Missing;
                }
                written => return written,
            }
        }
        file.write_all_at(pages, at)
    }
}

/// True if the frame has a single part that is large enough for direct I/O.
pub(super) fn is_large(frame: &FrameParts<'_>) -> bool {
    frame.parts.len() == 1 && frame.parts[0].len() >= LARGE_BYTES
}

/// A frame with its offset in the file.
pub(super) struct PlacedFrame<'a> {
    /// Header and payload of the void frame before it, if any.
    void: Option<([u8; FRAME_HEADER], &'static [u8])>,
    /// Offset of the frame itself.
    pub(super) offset: u64,
    header: [u8; FRAME_HEADER],
    frame: &'a FrameParts<'a>,
    /// The range of its part that is written with direct I/O.
    direct: Option<Range<usize>>,
}

/// Frames to write together.
pub(super) struct AppendLayout<'a> {
    salt: u32,
    /// The file is durable up to this offset.
    durable: u64,
    /// Shift large values so that they can be written with direct I/O.
    past_cache: bool,
    begin: u64,
    pub(super) end: u64,
    pub(super) placed: Vec<PlacedFrame<'a>>,
}

impl<'a> AppendLayout<'a> {
    pub(super) fn new(begin: u64, salt: u32, durable: u64, past_cache: bool) -> Self {
        Self {
            salt,
            durable,
            past_cache,
            begin,
            end: begin,
            placed: Vec::new(),
        }
    }

    /// Add a frame. `rest_crc` is the CRC-32 of its parts, if known.
    pub(super) fn push(
        &mut self,
        frame: &'a FrameParts<'a>,
        rest_crc: Option<u32>,
    ) -> Result<(), DatafileError> {
        let gap = if self.past_cache {
            gap_before(frame, self.end)
        } else {
            None
        };
        let void = match gap {
            Some(bytes @ 1..) => Some(self.void(bytes)?),
            _ => None,
        };
        let offset = self.end;
        let header = FrameHeader::of(frame, rest_crc, self.durable)?;
        self.end += header.frame_bytes();
        self.placed.push(PlacedFrame {
            void,
            offset,
            header: header.encode(self.salt, offset),
            frame,
            direct: gap.map(|_| whole_pages(frame.parts[0])),
        });
        Ok(())
    }

    /// Add a void frame of this total length.
    fn void(&mut self, bytes: usize) -> Result<([u8; FRAME_HEADER], &'static [u8]), DatafileError> {
        let payload = &ZEROS[..bytes - FRAME_HEADER];
        let frame = FrameParts {
            kind: KIND_VOID,
            prefix: &[],
            parts: &[payload],
        };
        let header = FrameHeader::of(&frame, None, self.durable)?.encode(self.salt, self.end);
        self.end += bytes as u64;
        Ok((header, payload))
    }

    /// Write all frames. After an error, any part of them may be in the file.
    pub(super) fn write(&self, file: &dyn MediaFile, direct: &mut DirectIo) -> io::Result<()> {
        let mut slices: Vec<&[u8]> = Vec::with_capacity(self.placed.len() * 4);
        let mut at = self.begin;
        for placed in &self.placed {
            if let Some((header, payload)) = &placed.void {
                slices.extend([&header[..], payload]);
            }
            slices.extend([&placed.header[..], placed.frame.prefix]);
            match &placed.direct {
                None => slices.extend_from_slice(placed.frame.parts),
                Some(pages) => {
                    let value = placed.frame.parts[0];
                    slices.push(&value[..pages.start]);
                    at += write_together(file, &mut slices, at)?;
                    direct.write(file, &value[pages.clone()], at)?;
                    at += pages.len() as u64;
                    slices.push(&value[pages.end..]);
                }
            }
            let parts = placed.frame.parts.iter().map(|part| part.len());
            let bytes = placed.frame.prefix.len() + parts.sum::<usize>();
            slices.push(padding(bytes as u64));
        }
        write_together(file, &mut slices, at)?;
        Ok(())
    }
}

/// Write and clear the slices. Returns their total length.
fn write_together(file: &dyn MediaFile, slices: &mut Vec<&[u8]>, at: u64) -> io::Result<u64> {
    let bytes: usize = slices.iter().map(|slice| slice.len()).sum();
    if bytes > 0 {
        file.write_vectored_at(slices, at)?;
    }
    slices.clear();
    Ok(bytes as u64)
}

/// Length of the void frame needed before a frame at this offset so that its value can be written
/// with direct I/O. `None` if the value is too small or its address has the wrong alignment.
fn gap_before(frame: &FrameParts<'_>, offset: u64) -> Option<usize> {
    if !is_large(frame) {
        return None;
    }
    let value = frame.parts[0];
    let begins = offset + FRAME_HEADER_BYTES + frame.prefix.len() as u64;
    let forward = (value.as_ptr().addr() as u64).wrapping_sub(begins) % PAGE;
    let gap = match forward {
        1..FRAME_HEADER_BYTES => forward + PAGE,
        _ => forward,
    };
    (gap % ALIGNMENT == 0).then(|| usize::try_from(gap).unwrap_or(0))
}

/// The range of a value that consists of whole memory pages.
fn whole_pages(value: &[u8]) -> Range<usize> {
    let before = value.as_ptr().addr().wrapping_neg() % PAGE_BYTES;
    let pages = value.len().saturating_sub(before) / PAGE_BYTES * PAGE_BYTES;
    before..before + pages
}

#[cfg(test)]
mod tests;
