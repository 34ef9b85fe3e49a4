//! The expected contents of a file, as a list of seeds and lengths instead of bytes.
//!
//! ```text
//! | bytes 0..100 of seed 7 | hole of 50 | bytes 30..60 of seed 9 |
//! ```
//!
//! Every write has a seed of its own, so two ranges are equal only if one was copied from the other. Each word of eight
//! bytes holds the seed and its own position, so bytes that turn up in a wrong place tell where they belong.

use std::collections::BTreeMap;
use std::ops::Range;

/// The size of a word.
const WORD_BYTES: usize = 8;

/// Where the bytes of a segment come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SegmentSource {
    /// They were never written, or deleted: zeroes that take no space.
    Hole,
    /// They are those of the seed from this offset on.
    Seed { seed: u64, offset: u64 },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct SeedSegment {
    bytes: u64,
    source: SegmentSource,
}

impl SeedSegment {
    /// Splits off what is behind the first `bytes`.
    fn split(self, bytes: u64) -> (Self, Self) {
        let behind = match self.source {
            SegmentSource::Hole => SegmentSource::Hole,
            SegmentSource::Seed { seed, offset } => SegmentSource::Seed {
                seed,
                offset: offset + bytes,
            },
        };
        let first = Self { bytes, ..self };
        let second = Self {
            bytes: self.bytes - bytes,
            source: behind,
        };
        (first, second)
    }

    fn read(&self, at: u64, buffer: &mut [u8]) {
        match self.source {
            SegmentSource::Hole => buffer.fill(0),
            SegmentSource::Seed { seed, offset } => fill(seed, offset + at, buffer),
        }
    }
}

/// Ranges of bytes by the seed that they come from.
pub type SeedRanges = BTreeMap<u64, Vec<Range<u64>>>;

/// The number of different bytes in these ranges.
pub fn distinct_bytes(ranges: SeedRanges) -> u64 {
    let mut sum = 0;
    for mut ranges in ranges.into_values() {
        ranges.sort_unstable_by_key(|range| range.start);
        let mut end = 0;
        for range in ranges {
            sum += range.end.saturating_sub(end.max(range.start));
            end = end.max(range.end);
        }
    }
    sum
}

/// Writes the bytes of a seed from `offset` on to the buffer. They do not compress.
pub fn fill(seed: u64, offset: u64, buffer: &mut [u8]) {
    let skipped = usize::try_from(offset % WORD_BYTES as u64).expect("below 8");
    let mut words = vec![[0; WORD_BYTES]; (skipped + buffer.len()).div_ceil(WORD_BYTES)];
    for (number, word) in (offset / WORD_BYTES as u64..).zip(&mut words) {
        *word = scramble(seed.rotate_left(32) ^ number).to_le_bytes();
    }
    buffer.copy_from_slice(&words.as_flattened()[skipped..skipped + buffer.len()]);
}

/// Reads from bytes that [`fill`] made which seed they have, and at which offset of it they begin. It needs 23 bytes.
pub(super) fn origin(bytes: &[u8]) -> Option<(u64, u64)> {
    (0..WORD_BYTES).find_map(|skipped| {
        let (words, _) = bytes.get(skipped..)?.as_chunks::<WORD_BYTES>();
        let [first, second] = words
            .first_chunk()?
            .map(|word| scramble(u64::from_le_bytes(word)));
        let offset = (first & u64::from(u32::MAX)) * WORD_BYTES as u64;
        (second == first.wrapping_add(1))
            .then_some((first >> 32, offset.checked_sub(skipped as u64)?))
    })
}

/// Makes a number look random. Scrambling the result gives the number again, because this is a Feistel network whose
/// three rounds are the same.
fn scramble(number: u64) -> u64 {
    const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;
    const LOW: u64 = 0xffff_ffff;
    let mut high = number >> 32;
    let mut low = number & LOW;
    high ^= (low + 1).wrapping_mul(FACTOR) >> 32;
    low ^= (high + 1).wrapping_mul(FACTOR) >> 32;
    high ^= (low + 1).wrapping_mul(FACTOR) >> 32;
    high << 32 | low
}

/// The bytes that a file should have, stored as seeds from which they can be made again.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExpectedContents {
    segments: Vec<SeedSegment>,
}

impl ExpectedContents {
    /// The size of the file.
    pub fn bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    /// Writes the first bytes of a seed at an offset, which may be behind the end.
    pub fn write(&mut self, offset: u64, bytes: u64, seed: u64) {
        let source = SegmentSource::Seed { seed, offset: 0 };
        self.replace(offset, vec![SeedSegment { bytes, source }]);
    }

    /// Replaces the part of a range that is in the file by zeroes.
    pub fn punch_hole(&mut self, offset: u64, bytes: u64) {
        let bytes = bytes.min(self.bytes().saturating_sub(offset));
        let source = SegmentSource::Hole;
        self.replace(offset, vec![SeedSegment { bytes, source }]);
    }

    /// Cuts the file, or extends it with a hole.
    pub fn truncate(&mut self, bytes: u64) {
        let before = self.bytes();
        self.segments = match bytes < before {
            true => self.range(0, bytes),
            false => {
                let bytes = bytes - before;
                let source = SegmentSource::Hole;
                let mut all = std::mem::take(&mut self.segments);
                all.push(SeedSegment { bytes, source });
                all
            }
        };
        self.tidy();
    }

    /// Copies a range of another file, as far as that is there.
    pub fn copy(&mut self, from: &Self, from_offset: u64, offset: u64, bytes: u64) {
        self.replace(offset, from.range(from_offset, bytes));
    }

    fn range(&self, offset: u64, bytes: u64) -> Vec<SeedSegment> {
        let mut skip = offset;
        let mut left = bytes;
        let mut found = Vec::new();
        for segment in &self.segments {
            if skip >= segment.bytes {
                skip -= segment.bytes;
                continue;
            }
            let (_, behind) = segment.split(std::mem::take(&mut skip));
            let (wanted, _) = behind.split(behind.bytes.min(left));
            left -= wanted.bytes;
            found.push(wanted);
            if left == 0 {
                break;
            }
        }
        found
    }

    fn replace(&mut self, offset: u64, new: Vec<SeedSegment>) {
        let bytes: u64 = new.iter().map(|segment| segment.bytes).sum();
        if bytes == 0 {
            return;
        }
        let before = self.bytes();
        let mut all = self.range(0, offset);
        all.push(SeedSegment {
            bytes: offset.saturating_sub(before),
            source: SegmentSource::Hole,
        });
        all.extend(new);
        let end = offset + bytes;
        all.extend(self.range(end, before.saturating_sub(end)));
        self.segments = all;
        self.tidy();
    }

    fn tidy(&mut self) {
        self.segments.retain(|segment| segment.bytes > 0);
    }

    /// Writes the expected bytes from `offset` on to the buffer, which must not reach behind the end.
    pub fn read(&self, offset: u64, buffer: &mut [u8]) {
        let mut rest = buffer;
        for segment in self.range(offset, rest.len() as u64) {
            let bytes = usize::try_from(segment.bytes).expect("not more than the buffer");
            let (now, later) = rest.split_at_mut(bytes);
            segment.read(0, now);
            rest = later;
        }
        assert!(rest.is_empty(), "read behind the end");
    }

    /// Adds the ranges that need space.
    pub fn add_to(&self, ranges: &mut SeedRanges) {
        for segment in &self.segments {
            if let SegmentSource::Seed { seed, offset } = segment.source {
                let range = offset..offset + segment.bytes;
                ranges.entry(seed).or_default().push(range);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[derive(Debug, Clone)]
    enum Change {
        Write(usize, usize, u64),
        Punch(usize, usize),
        Truncate(usize),
        Copy(usize, usize, usize),
    }

    fn changes() -> impl Strategy<Value = Change> {
        let at = || 0..200usize;
        prop_oneof![
            (at(), at(), any::<u64>()).prop_map(|(at, bytes, seed)| Change::Write(at, bytes, seed)),
            (at(), at()).prop_map(|(at, bytes)| Change::Punch(at, bytes)),
            at().prop_map(Change::Truncate),
            (at(), at(), at()).prop_map(|(from, to, bytes)| Change::Copy(from, to, bytes)),
        ]
    }

    fn put(bytes: &mut Vec<u8>, offset: usize, new: &[u8]) {
        let end = offset + new.len();
        if !new.is_empty() {
            bytes.resize(bytes.len().max(end), 0);
            bytes[offset..end].copy_from_slice(new);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn it_is_what_a_list_of_bytes_would_be(changes in prop::collection::vec(changes(), 1..30)) {
            let mut contents = ExpectedContents::default();
            let mut bytes = Vec::new();
            for change in changes {
                match change {
                    Change::Write(at, count, seed) => {
                        contents.write(at as u64, count as u64, seed);
                        let mut new = vec![0; count];
                        fill(seed, 0, &mut new);
                        put(&mut bytes, at, &new);
                    }
                    Change::Punch(at, count) => {
                        contents.punch_hole(at as u64, count as u64);
                        let end = bytes.len().min(at + count);
                        if at < end {
                            bytes[at..end].fill(0);
                        }
                    }
                    Change::Truncate(count) => {
                        contents.truncate(count as u64);
                        bytes.resize(count, 0);
                    }
                    Change::Copy(from, to, count) => {
                        let old = contents.clone();
                        contents.copy(&old, from as u64, to as u64, count as u64);
                        let end = bytes.len().min(from + count);
                        let copied = bytes.get(from..end).unwrap_or_default().to_vec();
                        put(&mut bytes, to, &copied);
                    }
                }
                prop_assert_eq!(contents.bytes(), bytes.len() as u64);
                let mut read = vec![1; bytes.len()];
                contents.read(0, &mut read);
                prop_assert_eq!(&read, &bytes);
            }
        }
    }

    #[test]
    fn bytes_name_their_seed_and_offset() {
        for offset in 1_000..1_010 {
            let mut bytes = [0; 23];
            fill(77, offset, &mut bytes);
            assert_eq!(origin(&bytes), Some((77, offset)));
        }
        assert_eq!(origin(&[0; 23]), None);
    }

    #[test]
    fn shared_bytes_count_once() {
        let mut first = ExpectedContents::default();
        first.write(0, 100, 1);
        first.write(50, 10, 2);
        let mut second = ExpectedContents::default();
        second.copy(&first, 40, 0, 1_000);
        second.truncate(90);
        let mut ranges = SeedRanges::new();
        second.add_to(&mut ranges);
        assert_eq!(distinct_bytes(ranges.clone()), 60);
        first.add_to(&mut ranges);
        assert_eq!(distinct_bytes(ranges), 100);
    }
}
