//! Records how a local copy is used, so that eviction can tell data in regular use from data that was read once.

use std::ops::Range;

/// Usage is recorded per block of this size.
pub(crate) const BLOCK_BYTES: u64 = 16 << 10;

/// When a local copy was last used, and whether any of its bytes were read twice.
///
/// A block counts as read when its last byte is read. So a program that reads many small files in one block, each of
/// them once, does not make the block look reused.
#[derive(Debug, Clone, Default)]
pub(crate) struct Usage {
    /// Time of the last use, in microseconds since the Unix epoch.
    pub(crate) last_used_us: u64,
    pub(crate) is_reused: bool,
    /// One bit for each block that was read.
    read_blocks: Vec<u64>,
}

impl Usage {
    /// Returns the usage of a copy that was just made.
    pub(crate) fn new() -> Self {
        Self {
            last_used_us: now_us(),
            ..Self::default()
        }
    }

    /// Returns the usage of a copy from an earlier mount. Its `blocks` count as read once.
    pub(crate) fn restored(last_used_us: u64, is_reused: bool, blocks: usize) -> Self {
        Self {
            last_used_us: last_used_us.min(now_us()),
            is_reused,
            read_blocks: vec![u64::MAX; blocks.div_ceil(64)],
        }
    }

    /// Records that these bytes of the copy were just read.
    pub(crate) fn note_read(&mut self, range: Range<u64>) {
        self.last_used_us = now_us();
        for block in range.start / BLOCK_BYTES..range.end / BLOCK_BYTES {
            let (word, bit) = position(block);
            if self.read_blocks.len() <= word {
                self.read_blocks.resize(word + 1, 0);
            }
            self.is_reused |= self.read_blocks[word] & bit != 0;
            self.read_blocks[word] |= bit;
        }
    }

    /// Whether the block that contains this offset was read.
    pub(crate) fn was_read(&self, offset: u64) -> bool {
        let (word, bit) = position(offset / BLOCK_BYTES);
        self.read_blocks
            .get(word)
            .is_some_and(|word| word & bit != 0)
    }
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
    fn small_files_that_are_read_once_in_any_order_are_not_reused() {
        let mut usage = Usage::new();
        for file in (0..1_000).map(|index| index * 7 % 1_000) {
            usage.note_read(file * 3_000..(file + 1) * 3_000);
        }
        assert!(!usage.is_reused);
        usage.note_read(0..BLOCK_BYTES);
        assert!(usage.is_reused);
    }
}
