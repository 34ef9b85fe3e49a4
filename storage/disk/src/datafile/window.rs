//! A sliding window over a datafile, and the parsing of what is at an offset.

use super::frame::{
    ALIGNMENT, ALIGNMENT_STEP, FRAME_HEADER, FRAME_HEADER_BYTES, FrameHeader, has_magic,
};
use super::reader::SharedFile;
use super::{DatafileError, KIND_VOID};
use crate::media::{PAGE_BYTES, is_unreadable};
use bytes::Bytes;
use std::io;
use std::ops::Range;

/// Bytes per read while scanning.
pub(super) const WINDOW_BYTES: usize = 1 << 20;
/// Bytes per read while skipping large frames.
const HEAD_BYTES: usize = 1024;
/// Smallest frame that is skipped instead of read.
const LARGE_FRAME_BYTES: u64 = 32 << 10;
/// Fills in for unreadable bytes. Not zero, because that could look like unused space.
const UNREADABLE: u8 = 0xff;
/// With more unreadable pages than this, the scan fails: the disk is faulty, not just the datafile.
const UNREADABLE_MAX: usize = 4096;
/// [`PAGE_BYTES`] as an offset.
const PAGE: u64 = PAGE_BYTES as u64;

/// What was found at an offset.
#[derive(Debug)]
pub(super) enum ScanStep {
    /// The end of the file, or only zeros up to it.
    End,
    /// A valid frame.
    Frame { header: FrameHeader, end: u64 },
    /// Invalid bytes up to the next frame header or the end of the file.
    InvalidRegion {
        end: u64,
        header: Option<FrameHeader>,
        prefix: Option<Bytes>,
    },
}

/// A sliding window over a file.
#[derive(Debug)]
pub(super) struct Window {
    buffer: Vec<u8>,
    start: u64,
    end_of_file: u64,
    /// Bytes per read.
    read_bytes: usize,
    /// Treat unreadable bytes as damage instead of failing.
    passes_unreadable: bool,
    /// Offsets at which unreadable ranges start.
    unreadable: Vec<u64>,
}

impl Window {
    pub(super) fn new(end_of_file: u64) -> Self {
        Self {
            buffer: Vec::new(),
            start: 0,
            end_of_file,
            read_bytes: WINDOW_BYTES,
            passes_unreadable: false,
            unreadable: Vec::new(),
        }
    }

    /// Like [`Window::new`], but treats unreadable parts of the disk as invalid bytes and continues
    /// after them.
    pub(super) fn passing_unreadable(end_of_file: u64) -> Self {
        Self {
            passes_unreadable: true,
            ..Self::new(end_of_file)
        }
    }

    /// True if part of this range was unreadable.
    pub(super) fn is_unreadable(&self, range: Range<u64>) -> bool {
        let page = |at: u64| at..(at + 1).next_multiple_of(PAGE);
        let mut pages = self.unreadable.iter().map(|at| page(*at));
        pages.any(|page| page.start < range.end && range.start < page.end)
    }

    fn read(&mut self, shared: &SharedFile, offset: u64) -> io::Result<()> {
        match shared.file.read_exact_at(&mut self.buffer, offset) {
            Err(error) if self.passes_unreadable && is_unreadable(&error) => {}
            read => return read,
        }
        // Read page by page; the first part ends at a page boundary.
        let mut at = offset;
        let mut rest = &mut self.buffer[..];
        while !rest.is_empty() {
            let bytes = usize::try_from(PAGE - at % PAGE)
                .unwrap_or(0)
                .min(rest.len());
            let (part, behind) = rest.split_at_mut(bytes);
            match shared.file.read_exact_at(part, at) {
                Err(error) if is_unreadable(&error) && self.unreadable.len() < UNREADABLE_MAX => {
                    part.fill(UNREADABLE);
                    self.unreadable.push(at);
                }
                read => read?,
            }
            (at, rest) = (at + bytes as u64, behind);
        }
        Ok(())
    }

    /// Get the bytes `[offset, offset + bytes)`, or fewer at the end of the file.
    pub(super) fn view(
        &mut self,
        shared: &SharedFile,
        offset: u64,
        bytes: usize,
    ) -> Result<&[u8], DatafileError> {
        let wanted_end = (offset + bytes as u64).min(self.end_of_file);
        let have = self.start..self.start + self.buffer.len() as u64;
        if offset < have.start || wanted_end > have.end {
            let want = bytes.max(self.read_bytes) as u64;
            let take = want.min(self.end_of_file.saturating_sub(offset));
            let take = usize::try_from(take).unwrap_or(0);
            self.buffer.resize(take, 0);
            self.start = offset;
            if let Err(source) = self.read(shared, offset) {
                self.buffer.clear();
                return Err(shared.io("scan", source));
            }
        }
        Ok(self.buffered(
            offset,
            usize::try_from(wanted_end.saturating_sub(offset)).unwrap_or(0),
        ))
    }

    fn buffered(&self, offset: u64, bytes: usize) -> &[u8] {
        let at = usize::try_from(offset.saturating_sub(self.start)).unwrap_or(usize::MAX);
        self.buffer.get(at..at + bytes).unwrap_or_default()
    }

    /// The payload of the frame that [`Window::step`] just returned.
    pub(super) fn payload(&self, header: &FrameHeader, offset: u64) -> &[u8] {
        self.buffered(offset + FRAME_HEADER_BYTES, header.payload_bytes as usize)
    }

    pub(super) fn step(
        &mut self,
        shared: &SharedFile,
        offset: u64,
    ) -> Result<ScanStep, DatafileError> {
        if offset >= self.end_of_file {
            return Ok(ScanStep::End);
        }
        let salt = shared.header.salt;
        let raw = self.view(shared, offset, FRAME_HEADER)?;
        if let Some(header) = FrameHeader::decode(raw, salt, offset) {
            let end = offset + header.frame_bytes();
            if end <= self.end_of_file {
                let whole = usize::try_from(end - offset).unwrap_or(0);
                let frame = self.view(shared, offset, whole)?;
                let from = FRAME_HEADER;
                let payload = &frame[from..from + header.payload_bytes as usize];
                // The payload of a void frame is never used, so it need not be valid.
                if header.kind == KIND_VOID || header.verify_payload(payload) {
                    return Ok(ScanStep::Frame { header, end });
                }
                let prefix = header.verified_prefix(payload).map(Bytes::from);
                return Ok(ScanStep::InvalidRegion {
                    end,
                    header: Some(header),
                    prefix,
                });
            }
        }
        if self.only_zeros_from(shared, offset)? {
            return Ok(ScanStep::End);
        }
        if let Some(bad) = self.region_with_bad_byte(shared, offset)? {
            return Ok(bad);
        }
        let end = self.next_header(shared, offset + ALIGNMENT)?;
        Ok(ScanStep::InvalidRegion {
            end,
            header: None,
            prefix: None,
        })
    }

    /// Recover a frame header with a single wrong byte, so that the damage report can tell which
    /// frame it was.
    fn region_with_bad_byte(
        &mut self,
        shared: &SharedFile,
        offset: u64,
    ) -> Result<Option<ScanStep>, DatafileError> {
        let raw = self.view(shared, offset, FRAME_HEADER)?;
        let recovered = FrameHeader::decode_with_bad_byte(raw, shared.header.salt, offset);
        let Some(header) =
            recovered.filter(|header| offset + header.frame_bytes() <= self.end_of_file)
        else {
            return Ok(None);
        };
        let end = offset + header.frame_bytes();
        if header.kind == KIND_VOID {
            return Ok(Some(ScanStep::Frame { header, end }));
        }
        let prefix_bytes = usize::from(header.prefix_bytes);
        let prefix = self.view(shared, offset + FRAME_HEADER_BYTES, prefix_bytes)?;
        let prefix = header.verified_prefix(prefix).map(Bytes::from);
        Ok(Some(ScanStep::InvalidRegion {
            end,
            header: Some(header),
            prefix,
        }))
    }

    /// True if a single wrong byte makes this frame invalid. A torn write would lack more than
    /// that.
    pub(super) fn has_bad_byte(
        &mut self,
        shared: &SharedFile,
        offset: u64,
        end: u64,
    ) -> Result<bool, DatafileError> {
        let salt = shared.header.salt;
        let frame = self.view(shared, offset, usize::try_from(end - offset).unwrap_or(0))?;
        let Some(header) = FrameHeader::decode(frame, salt, offset) else {
            let recovered = FrameHeader::decode_with_bad_byte(frame, salt, offset);
            return Ok(recovered.is_some_and(|header| {
                header
                    .payload_in(frame)
                    .is_some_and(|payload| header.verify_payload(payload))
            }));
        };
        let payload = header.payload_in(frame);
        Ok(payload.is_some_and(|payload| header.has_one_bad_byte(payload)))
    }

    /// Like [`Window::step`], but reads and verifies only the header and the prefix.
    pub(super) fn step_info(
        &mut self,
        shared: &SharedFile,
        offset: u64,
    ) -> Result<ScanStep, DatafileError> {
        if offset + FRAME_HEADER_BYTES > self.end_of_file {
            return self.step(shared, offset);
        }
        let raw = self.view(shared, offset, FRAME_HEADER)?;
        let Some(header) = FrameHeader::decode(raw, shared.header.salt, offset) else {
            self.read_bytes = WINDOW_BYTES;
            return self.step(shared, offset);
        };
        let end = offset + header.frame_bytes();
        let prefix_bytes = usize::from(header.prefix_bytes);
        let end_of_file = self.end_of_file;
        let head = self.view(shared, offset, FRAME_HEADER + prefix_bytes)?;
        let whole = end <= end_of_file && head.len() == FRAME_HEADER + prefix_bytes;
        if !whole || !header.verify_prefix(&head[FRAME_HEADER..]) {
            return Ok(ScanStep::InvalidRegion {
                end: end.min(self.end_of_file),
                header: Some(header),
                prefix: None,
            });
        }
        // Skip large frames, but read many small ones at once. A few small ones occur between large
        // ones, so the reads grow step by step.
        self.read_bytes = match header.frame_bytes() {
            LARGE_FRAME_BYTES.. => HEAD_BYTES,
            _ => (2 * self.read_bytes).min(WINDOW_BYTES),
        };
        Ok(ScanStep::Frame { header, end })
    }

    /// The prefix of the frame that [`Window::step_info`] just returned.
    pub(super) fn prefix(&self, header: &FrameHeader, offset: u64) -> &[u8] {
        self.buffered(
            offset + FRAME_HEADER_BYTES,
            usize::from(header.prefix_bytes),
        )
    }

    fn only_zeros_from(
        &mut self,
        shared: &SharedFile,
        mut offset: u64,
    ) -> Result<bool, DatafileError> {
        while offset < self.end_of_file {
            let bytes = self.view(shared, offset, WINDOW_BYTES)?;
            if bytes.iter().any(|&byte| byte != 0) {
                return Ok(false);
            }
            offset += bytes.len() as u64;
        }
        Ok(true)
    }

    /// Find the next valid frame header; returns the end of the file if there is none.
    fn next_header(&mut self, shared: &SharedFile, from: u64) -> Result<u64, DatafileError> {
        let salt = shared.header.salt;
        let mut offset = from;
        while offset + FRAME_HEADER_BYTES <= self.end_of_file {
            let bytes = self.view(shared, offset, WINDOW_BYTES)?;
            let mut at = 0;
            while at + FRAME_HEADER <= bytes.len() {
                let here = offset + at as u64;
                if has_magic(&bytes[at..])
                    && FrameHeader::decode(&bytes[at..], salt, here).is_some()
                {
                    return Ok(here);
                }
                at += ALIGNMENT_STEP;
            }
            offset += at as u64;
        }
        Ok(self.end_of_file)
    }
}
