//! Records how a local copy is used, so that eviction can tell data in regular use from data that was read once.

use std::ops::Range;

/// Usage is recorded per block of this size.
pub(crate) const BLOCK_BYTES: u64 = 16 << 10;
/// After a pause of this many microseconds, a read in a block that was read in part counts as a second use.
const PAUSE_US: u64 = 300_000_000;

/// How well the reads of a copy show that it will be needed again. Eviction protects the greatest value best.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reuse {
    /// No byte was read more than twice in a row. A scan often reads the head of a file before the whole.
    #[default]
    None,
    /// Some bytes were read three times in a row. That may be a scan too, which runs several programs for each file.
    InARow,
    /// Some bytes were read again after a pause.
    Regular,
}

/// When a local copy was last used, and how it was reused.
///
/// A block counts as read when its last byte is read. So a program that reads many small files in one block, each of
/// them once, does not make the block look reused. A small file that contains no such byte is recognised when it is
/// read again after a pause.
#[derive(Debug, Clone, Default)]
pub(crate) struct Usage {
    /// Time of the last use, in microseconds since the Unix epoch.
    pub(crate) last_used_us: u64,
    pub(crate) reuse: Reuse,
    /// Whether the copy is from an earlier mount, and was not read since.
    is_restored: bool,
    blocks: Vec<BlockBits>,
}

/// What is known about 64 blocks, with one bit for each.
#[derive(Debug, Clone, Copy, Default)]
struct BlockBits {
    /// The last byte was read.
    read: u64,
    /// The last byte was read twice.
    read_again: u64,
    /// Any byte was read.
    touched: u64,
}

impl Usage {
    /// Returns the usage of a copy that was just made.
    pub(crate) fn new() -> Self {
        Self {
            last_used_us: now_us(),
            ..Self::default()
        }
    }

    /// Returns the usage of a copy from an earlier mount. Its `blocks` count as read, and its next read as regular use.
    pub(crate) fn restored(last_used_us: u64, reuse: Reuse, blocks: usize) -> Self {
        let all = BlockBits {
            read: u64::MAX,
            read_again: u64::MAX,
            touched: u64::MAX,
        };
        Self {
            last_used_us: last_used_us.min(now_us()),
            reuse,
            is_restored: true,
            blocks: vec![all; blocks.div_ceil(64)],
        }
    }

    /// Returns the usage of a datafile that an earlier mount has written. Its next read counts as regular use.
    pub(crate) fn written_earlier() -> Self {
        Self::restored(0, Reuse::None, 0)
    }

    /// Records that these bytes of the copy were just read.
    pub(crate) fn note_read(&mut self, range: Range<u64>) {
        let previous_us = std::mem::replace(&mut self.last_used_us, now_us());
        let is_after_pause = self.last_used_us.saturating_sub(previous_us) >= PAUSE_US;
        if std::mem::take(&mut self.is_restored) {
            self.reuse = Reuse::Regular;
        }
        for block in range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES) {
            let (word, bit) = position(block);
            if self.blocks.len() <= word {
                self.blocks.resize(word + 1, BlockBits::default());
            }
            let bits = &mut self.blocks[word];
            if is_after_pause && bits.touched & bit != 0 {
                self.reuse = Reuse::Regular;
            }
            bits.touched |= bit;
            if block < range.end / BLOCK_BYTES {
                if bits.read_again & bit != 0 {
                    self.reuse = self.reuse.max(Reuse::InARow);
                }
                bits.read_again |= bits.read & bit;
                bits.read |= bit;
            }
        }
    }

    /// Whether the block that contains this offset was read.
    pub(crate) fn was_read(&self, offset: u64) -> bool {
        let (word, bit) = position(offset / BLOCK_BYTES);
        self.blocks
            .get(word)
            .is_some_and(|bits| bits.read & bit != 0)
    }
}

/// Extends a range to the borders of the blocks that it touches.
pub(crate) const fn whole_blocks(range: &Range<u64>, block_bytes: u64) -> Range<u64> {
    range.start / block_bytes * block_bytes
        ..range.end.div_ceil(block_bytes).saturating_mul(block_bytes)
}

/// Returns the index of a block's word in the bitmap, and the mask of its bit.
fn position(block: u64) -> (usize, u64) {
    let word = usize::try_from(block / 64).expect("a datafile has few blocks");
    (word, 1 << (block % 64))
}

/// The time in microseconds since the Unix epoch. Milliseconds are too coarse to order the reads of a fast program.
pub(crate) fn now_us() -> u64 {
    let since_epoch = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(since_epoch.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_files_that_are_read_once_or_twice_in_any_order_are_not_reused() {
        let mut usage = Usage::new();
        for file in (0..1_000).map(|index| index * 7 % 1_000) {
            usage.note_read(file * 3_000..(file + 1) * 3_000);
        }
        usage.note_read(0..BLOCK_BYTES);
        assert_eq!(usage.reuse, Reuse::None);
        usage.note_read(0..BLOCK_BYTES);
        assert_eq!(usage.reuse, Reuse::InARow);
    }

    #[test]
    fn a_small_file_is_reused_when_it_is_read_again_after_a_pause() {
        let mut usage = Usage::new();
        let reuses = [Reuse::None, Reuse::None, Reuse::Regular];
        for (offset, reuse) in [100, BLOCK_BYTES, 100].into_iter().zip(reuses) {
            usage.last_used_us -= 2 * PAUSE_US;
            usage.note_read(offset..offset + 50);
            assert_eq!(usage.reuse, reuse);
        }
    }
}
