//! Reads what is left of a value on a disk that answers with read errors.

use std::ops::Range;

/// The kernel reads files in pages, so a bad sector costs at least this much.
const BLOCK_BYTES: usize = 4096;
/// A value is given up after so many unreadable blocks, because a disk may try each of them for seconds.
const BAD_BLOCKS_MAX: usize = 32;

/// Reads `bytes` bytes at `offset` of a file block by block, and leaves zeros where that fails. `read` gets a position
/// within the result, and returns whether it has filled the buffer.
pub fn read_around_bad_sectors(
    offset: u64,
    bytes: usize,
    mut read: impl FnMut(usize, &mut [u8]) -> bool,
) -> Vec<u8> {
    let mut value = vec![0; bytes];
    let mut bad_blocks = 0;
    for block in blocks(offset, bytes) {
        if bad_blocks < BAD_BLOCKS_MAX && !read(block.start, &mut value[block.clone()]) {
            value[block].fill(0);
            bad_blocks += 1;
        }
    }
    value
}

/// Cuts a value at the borders of the blocks of its file.
fn blocks(offset: u64, bytes: usize) -> impl Iterator<Item = Range<usize>> {
    let lead = usize::try_from(offset % BLOCK_BYTES as u64).expect("less than a block");
    let starts = (0..lead + bytes).step_by(BLOCK_BYTES);
    starts.map(move |start| start.saturating_sub(lead)..bytes.min(start + BLOCK_BYTES - lead))
}
