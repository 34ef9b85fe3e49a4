//! Encodes and decodes the handle of an open file. The kernel sends the handle with every request for the file.

use fuser::FileHandle;

/// This bit of a handle is set if the kernel ends each write with a sync. The other bits hold the write period in which
/// the file was opened; a new period begins each time the mount becomes the writer.
const SYNCS_WRITES: u64 = 1 << 63;

pub(super) fn new(write_period: u64, syncs_writes: bool) -> FileHandle {
    FileHandle(write_period | if syncs_writes { SYNCS_WRITES } else { 0 })
}

pub(super) const fn write_period(handle: FileHandle) -> u64 {
    handle.0 & !SYNCS_WRITES
}

pub(super) const fn syncs_writes(handle: FileHandle) -> bool {
    handle.0 & SYNCS_WRITES != 0
}
