//! Repairs a datafile after a scan, and recovers one after a failed sync.

use super::frame::{FRAME_HEADER_BYTES, FileHeader, FrameHeader};
use super::reader::SharedFile;
use super::scan::{Tail, scan};
use super::{DatafileError, DatafileHeader, FrameParts, KIND_VOID};
use crate::media::{Media, OpenMode, PAGE_BYTES, is_unreadable};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The repairs that a scan found necessary.
#[derive(Debug, Default)]
pub(super) struct Repairs {
    pub(super) truncate_to: Option<u64>,
    pub(super) voids: Vec<(u64, u64)>,
    /// Bytes that may exist only in the page cache.
    pub(super) unproven: Range<u64>,
    /// Everything in the file was known to be durable before the scan.
    pub(super) nothing_unproven: bool,
}

impl Repairs {
    /// Apply the repairs. This is idempotent, so the next open can finish it after a crash.
    pub(super) fn apply(&self, shared: &SharedFile) -> Result<(), DatafileError> {
        for &(offset, end) in &self.voids {
            let payload = vec![0; usize::try_from(end - offset - FRAME_HEADER_BYTES).unwrap_or(0)];
            let header = FrameHeader::of(
                &FrameParts {
                    kind: KIND_VOID,
                    prefix: &[],
                    parts: &[&payload],
                },
                None,
                0,
            )?;
            let raw = header.encode(shared.header.salt, offset);
            shared
                .file
                .write_vectored_at(&[&raw, &payload], offset)
                .map_err(|source| shared.io("void the torn bytes of", source))?;
        }
        if let Some(length) = self.truncate_to {
            shared
                .file
                .truncate(length)
                .map_err(|source| shared.io("cut the torn tail of", source))?;
        }
        if self.nothing_unproven {
            return Ok(());
        }
        rewrite(shared, self.unproven.clone())?;
        // Sync even without repairs: what the scan found may exist only in the page cache.
        shared
            .file
            .sync_data()
            .map_err(|source| shared.io("sync", source))
    }
}

/// Write a range again, starting at a page boundary. After a failed sync, the kernel can mark pages
/// as clean although the disk does not have them: reads return them, but no later sync writes them.
fn rewrite(shared: &SharedFile, range: Range<u64>) -> Result<(), DatafileError> {
    let mut page = [0; PAGE_BYTES];
    for at in range.clone().step_by(PAGE_BYTES) {
        let bytes = usize::try_from(range.end - at).unwrap_or(PAGE_BYTES);
        let part = &mut page[..bytes.min(PAGE_BYTES)];
        match shared.file.read_exact_at(part, at) {
            // The scan has already reported this as damage.
            Err(error) if is_unreadable(&error) => continue,
            read => read.map_err(|source| shared.io("read the end of", source))?,
        }
        let written = shared.file.write_all_at(part, at);
        written.map_err(|source| shared.io("write the end of", source))?;
    }
    Ok(())
}

/// Write everything up to `length` to the disk after a failed sync. Fails without writing if any of
/// it is damaged.
pub(super) fn rewrite_unsynced(shared: &SharedFile, length: u64) -> Result<(), DatafileError> {
    // Remove what a failed append left, so that a later scan does not find it.
    let cut = shared.file.truncate(length);
    cut.map_err(|source| shared.io("cut the end of", source))?;
    let durable = shared.durable.load(Ordering::Acquire);
    let (report, repair) = scan(shared, Tail::Cut, (durable, durable), &mut |_| {})?;
    if let Some(damage) = report.damaged.first() {
        return Err(shared.damaged(damage.offset, damage.bytes));
    }
    if report.length != length {
        return Err(shared.damaged(report.length, length.saturating_sub(report.length)));
    }
    rewrite(shared, repair.unproven)?;
    let synced = shared.file.sync_data();
    synced.map_err(|source| shared.io("sync", source))
}

/// Write the header of a datafile whose two copies are lost, so that its frames become readable
/// again.
pub(super) fn renew_header(
    media: &Arc<dyn Media>,
    path: &Path,
    header: DatafileHeader,
    salt: u32,
) -> Result<(), DatafileError> {
    let fail = |step| DatafileError::io(step, path);
    let file = media
        .open(path, OpenMode::ReadWrite)
        .map_err(fail("open"))?;
    let length = file.length().map_err(fail("measure"))?;
    // Write the whole page: a page with a bad sector cannot be written partially.
    let bytes = usize::try_from(length).map_or(PAGE_BYTES, |length| length.min(PAGE_BYTES));
    let mut page = vec![0; bytes];
    match file.read_exact_at(&mut page, 0) {
        Err(error) if is_unreadable(&error) => page.fill(u8::MAX),
        read => read.map_err(fail("read the header of"))?,
    }
    let encoded = FileHeader { header, salt }.encode();
    page[..encoded.len()].copy_from_slice(&encoded);
    file.write_all_at(&page, 0)
        .map_err(fail("write the header of"))?;
    file.sync_data().map_err(fail("sync"))
}
