//! Scans a datafile and tells valid frames, a torn tail and damage apart.
//!
//! This relies on the rule described in [`super`]: a frame proves that everything before its
//! durable offset had reached the disk.

use super::frame::{FILE_HEADER_BYTES, FRAME_HEADER_BYTES, FrameHeader};
use super::reader::SharedFile;
use super::repair::Repairs;
use super::window::{ScanStep, Window};
use super::{DatafileError, KIND_MARK, KIND_VOID};
use crate::media::PAGE_BYTES;
use bytes::Bytes;

/// Maximum number of possibly torn frames that are searched for a single wrong byte.
const BAD_BYTE_SEARCHES_MAX: usize = 64;

/// What to do with valid frames after a torn frame. None of these frames was ever known to be durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tail {
    /// Cut the valid frames off as well, so that a prefix of the appended frames remains. Logs need this.
    Cut,
    /// Keep the valid frames and cover the torn bytes with a void frame. This suits stores whose frames are
    /// independent.
    Keep,
}

/// Bytes that were durable and are now invalid.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// Offset of the first byte.
    pub offset: u64,
    /// Number of bytes.
    pub bytes: u64,
    /// The frame kind, if the header is readable.
    pub kind: Option<u8>,
    /// Length of the payload, if the header is readable.
    pub payload_bytes: Option<u32>,
    /// The prefix of the payload, if it is readable.
    pub prefix: Option<Bytes>,
}

/// The result of scanning a datafile.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ScanReport {
    /// Number of valid frames that remain, without void frames and marks.
    pub frames: u64,
    /// Offset of the next frame.
    pub length: u64,
    /// Bytes that were never durable and were cut off or covered by a void frame.
    pub torn_bytes_cut: u64,
    /// Damage in the durable part. The frames after it are readable.
    pub damaged: Vec<Damage>,
    /// The last frame is a mark, so the file ends where it ended when it was completed or idle.
    pub ends_marked: bool,
}

/// A valid frame, as passed to the callback of a scan.
#[derive(Debug, Clone, Copy)]
pub struct FrameView<'a> {
    /// Offset of the frame.
    pub offset: u64,
    /// The kind that the writer gave the frame.
    pub kind: u8,
    /// Length of the prefix.
    pub prefix_bytes: usize,
    /// The payload, including the prefix.
    pub payload: &'a [u8],
}

struct InvalidRegion {
    /// The frame was written completely, and one of its bytes was damaged later.
    has_bad_byte: bool,
    offset: u64,
    end: u64,
    header: Option<FrameHeader>,
    prefix: Option<Bytes>,
}

/// Scan a file from the frame at `from` on; everything before it must have been verified. The file
/// is known to have been durable up to `proven`. Calls `visit` for every frame that remains, in
/// order.
pub(super) fn scan(
    shared: &SharedFile,
    tail: Tail,
    (from, proven): (u64, u64),
    visit: &mut dyn FnMut(FrameView<'_>),
) -> Result<(ScanReport, Repairs), DatafileError> {
    let end_of_file = shared
        .file
        .length()
        .map_err(|source| shared.io("measure", source))?;
    // What remains of a log must be a prefix, so fail at unreadable bytes instead of continuing
    // after them.
    let mut window = match tail {
        Tail::Keep => Window::passing_unreadable(end_of_file),
        Tail::Cut => Window::new(end_of_file),
    };
    let mut report = ScanReport::default();
    let mut bad: Vec<InvalidRegion> = Vec::new();
    // Valid frames after the first invalid region. Whether they stay is decided at the end.
    let mut undecided: Vec<(u64, FrameHeader)> = Vec::new();
    let mut offset = from.max(FILE_HEADER_BYTES);
    let mut proven = proven.max(offset);
    loop {
        match window.step(shared, offset)? {
            ScanStep::End => break,
            ScanStep::Frame { header, end } => {
                report.ends_marked = header.kind == KIND_MARK;
                proven = proven.max(header.durable);
                if bad.is_empty() {
                    visit_frame(
                        &mut report,
                        visit,
                        &header,
                        offset,
                        window.payload(&header, offset),
                    );
                } else {
                    undecided.push((offset, header));
                }
                offset = end;
            }
            ScanStep::InvalidRegion {
                end,
                header,
                prefix,
            } => {
                report.ends_marked = false;
                bad.push(InvalidRegion {
                    has_bad_byte: false,
                    offset,
                    end,
                    header,
                    prefix,
                });
                offset = end;
            }
        }
    }
    let zeros_from = offset;
    if tail == Tail::Keep {
        let unproven = bad.iter_mut().filter(|region| region.offset >= proven);
        for region in unproven.take(BAD_BYTE_SEARCHES_MAX) {
            // Unreadable bytes are damage, because torn writes are readable.
            region.has_bad_byte = window.is_unreadable(region.offset..region.end)
                || window.has_bad_byte(shared, region.offset, region.end)?;
        }
    }
    let (length, mut repair) = classify(&mut report, bad, &undecided, (tail, proven), zeros_from);
    for (offset, header) in undecided {
        if offset < length {
            window.view(
                shared,
                offset,
                usize::try_from(header.frame_bytes()).unwrap_or(0),
            )?;
            visit_frame(
                &mut report,
                visit,
                &header,
                offset,
                window.payload(&header, offset),
            );
        }
    }
    report.length = length;
    // Start at a page boundary, because the kernel loses whole pages.
    repair.unproven = proven - proven % PAGE_BYTES as u64..length;
    repair.nothing_unproven =
        from > FILE_HEADER_BYTES && length == from && repair.truncate_to.is_none();
    Ok((report, repair))
}

fn visit_frame(
    report: &mut ScanReport,
    visit: &mut dyn FnMut(FrameView<'_>),
    header: &FrameHeader,
    offset: u64,
    payload: &[u8],
) {
    if matches!(header.kind, KIND_VOID | KIND_MARK) {
        return;
    }
    report.frames += 1;
    visit(FrameView {
        offset,
        kind: header.kind,
        prefix_bytes: usize::from(header.prefix_bytes),
        payload,
    });
}

/// Classify invalid regions as damage or torn writes. `proven` is the highest offset up to which
/// the file is known to have been durable. Returns the remaining length and the repairs.
fn classify(
    report: &mut ScanReport,
    bad: Vec<InvalidRegion>,
    later: &[(u64, FrameHeader)],
    (tail, proven): (Tail, u64),
    end: u64,
) -> (u64, Repairs) {
    let mut repair = Repairs::default();
    let mut length = end;
    let last_valid = later.last().map_or(0, |(offset, _)| *offset);
    for region in bad {
        let bytes = region.end - region.offset;
        let torn = region.offset >= proven && !region.has_bad_byte;
        let in_the_middle = region.offset < last_valid;
        if region.offset >= length {
            continue;
        }
        if torn && (!in_the_middle || tail == Tail::Cut) {
            report.torn_bytes_cut += end - region.offset;
            length = region.offset;
            repair.truncate_to = Some(length);
        } else if torn && bytes >= FRAME_HEADER_BYTES {
            report.torn_bytes_cut += bytes;
            repair.voids.push((region.offset, region.end));
        } else {
            report.damaged.push(Damage {
                offset: region.offset,
                bytes,
                kind: region.header.map(|header| header.kind),
                payload_bytes: region.header.map(|header| header.payload_bytes),
                prefix: region.prefix,
            });
        }
    }
    (length, repair)
}
