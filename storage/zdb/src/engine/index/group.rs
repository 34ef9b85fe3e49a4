//! The entries of up to 64 keys that differ only in the low bits of their last byte, such as the pieces of a shard.
//!
//! The common part of the keys is stored once, and each entry as its difference from the entry before it:
//!
//! ```text
//! group  = | key length | key without its low 6 bits | member | member | ...
//! member = | flags | CRC byte | version | offset / 8 | low bits | file | value length | timestamp | stale |
//! ```
//!
//! Numbers are differences, in zigzag LEB128. The last five are left out if they are as expected. So a piece takes
//! about 6 bytes.

use super::record::{ALIGNMENT, EntryLocation, IndexEntry};
use crate::engine::KEY_BYTES_MAX;

/// The bits of a key's last byte that tell the members of a group apart.
const MEMBER_BITS: u8 = 0x3f;
const DELETED: u8 = 1 << 6;
const LINKED: u8 = 1 << 7;
/// The first two numbers of a member are always stored. Each other number has a flag.
const ALWAYS_STORED: usize = 2;

/// The version, offset, member bits, file, value length, timestamp and count of stale entries of a member.
type Numbers = [u64; 7];

/// The part of a key that all members of its group share, with the length of the key before it.
pub(super) struct GroupName([u8; KEY_BYTES_MAX + 1]);

impl GroupName {
    /// Splits a key into the name of its group and its member bits. Returns `None` if the key is too long to exist.
    pub(super) fn split(key: &[u8]) -> Option<(Self, u8)> {
        let mut name = [0; KEY_BYTES_MAX + 1];
        name[0] = u8::try_from(key.len()).ok()?;
        name[1..=key.len()].copy_from_slice(key);
        let bits = key.last().map_or(0, |last| last & MEMBER_BITS);
        name[key.len()] -= bits;
        Some((Self(name), bits))
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.0[..=usize::from(self.0[0])]
    }
}

/// A key of a group, with its entry.
#[derive(Debug, Clone, Copy)]
pub(super) struct Member {
    pub(super) bits: u8,
    pub(super) entry: IndexEntry,
}

impl Member {
    fn numbers(&self) -> Numbers {
        let entry = &self.entry;
        [
            entry.version,
            entry.location.offset / ALIGNMENT,
            self.bits.into(),
            entry.location.file.into(),
            entry.value_bytes.into(),
            entry.timestamp.into(),
            entry.stale.into(),
        ]
    }

    /// Appends the member. `expected` is what the members before it predict, and is advanced.
    fn encode(&self, expected: &mut Numbers, to: &mut Vec<u8>) {
        let flags_at = to.len();
        let flag = |on: bool, bit: u8| if on { bit } else { 0 };
        to.push(flag(self.entry.deleted, DELETED) | flag(self.entry.linked, LINKED));
        to.push(self.entry.crc_byte);
        let numbers = self.numbers();
        for (at, number) in numbers.into_iter().enumerate() {
            let difference = number.wrapping_sub(expected[at]);
            match at.checked_sub(ALWAYS_STORED) {
                Some(_) if difference == 0 => continue,
                Some(bit) => to[flags_at] |= 1 << bit,
                None => {}
            }
            write_difference(difference, to);
        }
        *expected = expected_after(numbers);
    }
}

/// The next member usually has the next key, and is otherwise like the one before it.
fn expected_after(mut numbers: Numbers) -> Numbers {
    numbers[2] += 1;
    numbers
}

fn write_difference(difference: u64, to: &mut Vec<u8>) {
    let mut rest = (difference << 1) ^ (difference >> 63).wrapping_neg();
    while rest >= 0x80 {
        to.push(rest.to_le_bytes()[0] | 0x80);
        rest >>= 7;
    }
    to.push(rest.to_le_bytes()[0]);
}

fn read_difference(from: &mut &[u8]) -> Option<u64> {
    let mut zigzag = 0;
    for shift in (0..64).step_by(7) {
        let byte = *from.split_off_first()?;
        zigzag |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            break;
        }
    }
    Some((zigzag >> 1) ^ (zigzag & 1).wrapping_neg())
}

/// The members of a group, in the order of their keys.
pub(super) struct Members<'a> {
    rest: &'a [u8],
    expected: Numbers,
}

impl Iterator for Members<'_> {
    type Item = Member;

    fn next(&mut self) -> Option<Member> {
        let flags = *self.rest.split_off_first()?;
        let crc_byte = *self.rest.split_off_first()?;
        let mut numbers = self.expected;
        for (at, number) in numbers.iter_mut().enumerate() {
            if at < ALWAYS_STORED || flags & (1 << (at - ALWAYS_STORED)) != 0 {
                *number = number.wrapping_add(read_difference(&mut self.rest)?);
            }
        }
        self.expected = expected_after(numbers);
        let [version, units, bits, file, value_bytes, timestamp, stale] = numbers;
        let entry = IndexEntry {
            version,
            location: EntryLocation {
                file: file.try_into().ok()?,
                offset: units * ALIGNMENT,
            },
            value_bytes: value_bytes.try_into().ok()?,
            crc_byte,
            timestamp: timestamp.try_into().ok()?,
            deleted: flags & DELETED != 0,
            linked: flags & LINKED != 0,
            stale: stale.try_into().ok()?,
        };
        let bits = bits.try_into().ok()?;
        Some(Member { bits, entry })
    }
}

/// An encoded group. The default has no name and no members, and allocates nothing.
#[derive(Debug, Default)]
pub(super) struct KeyGroup(Box<[u8]>);

impl KeyGroup {
    /// Creates a group without members.
    pub(super) fn new(name: &GroupName) -> Self {
        Self(name.bytes().into())
    }

    pub(super) fn name(&self) -> &[u8] {
        let length = self.0.first().map_or(0, |key| usize::from(*key) + 1);
        &self.0[..length]
    }

    pub(super) fn key_of(&self, member: &Member) -> Vec<u8> {
        let mut key = self.name()[1..].to_vec();
        if let Some(last) = key.last_mut() {
            *last |= member.bits;
        }
        key
    }

    pub(super) fn members(&self) -> Members<'_> {
        Members {
            rest: &self.0[self.name().len()..],
            expected: Numbers::default(),
        }
    }

    pub(super) fn get(&self, bits: u8) -> Option<IndexEntry> {
        let member = self.members().find(|member| member.bits >= bits)?;
        (member.bits == bits).then_some(member.entry)
    }

    /// Adds a member after `last`, which must be the last one so far. This decodes nothing.
    pub(super) fn push(&mut self, last: &Member, new: &Member, scratch: &mut Vec<u8>) {
        scratch.clear();
        scratch.extend_from_slice(&self.0);
        new.encode(&mut expected_after(last.numbers()), scratch);
        self.0 = scratch.as_slice().into();
    }

    /// Replaces, adds or removes the entry of a member, and returns its former entry. `other` is called with every
    /// other member in order, and `scratch` is working memory.
    pub(super) fn set(
        &mut self,
        bits: u8,
        entry: Option<IndexEntry>,
        scratch: &mut Vec<u8>,
        mut other: impl FnMut(&Member),
    ) -> Option<IndexEntry> {
        let mut members = self.members();
        // Only the member and its successor are encoded again, because the others do not depend on it.
        let (unchanged, mut expected, mut next) = loop {
            let unchanged = self.0.len() - members.rest.len();
            let expected = members.expected;
            match members.next() {
                Some(member) if member.bits < bits => other(&member),
                next => break (unchanged, expected, next),
            }
        };
        let old = next.take_if(|member| member.bits == bits);
        let successor = next.or_else(|| members.next());
        scratch.clear();
        scratch.extend_from_slice(&self.0[..unchanged]);
        let new = entry.map(|entry| Member { bits, entry });
        for member in new.iter().chain(&successor) {
            member.encode(&mut expected, scratch);
        }
        scratch.extend_from_slice(members.rest);
        for member in successor.into_iter().chain(members) {
            other(&member);
        }
        self.0 = scratch.as_slice().into();
        old.map(|member| member.entry)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.len() == self.name().len()
    }

    /// Allocated memory in bytes, as the allocator of glibc rounds it.
    #[cfg(test)]
    pub(super) fn memory_bytes(&self) -> usize {
        match self.0.len() {
            0 => 0,
            bytes => (bytes + 8).next_multiple_of(16),
        }
    }
}
