//! Proves that the file of an object has not changed in memory while it waited for the target.
//!
//! A part is hashed only when the target has let go of it. The result must be the hash with which the file ends.

use crate::format::object::{HASH_BYTES, MirroredDatafile};
use crate::target::PART_BYTES;
use bytes::Bytes;
use std::collections::VecDeque;

/// The parts of one file that were given to the target.
pub(crate) struct SentParts {
    object: MirroredDatafile,
    waiting: VecDeque<Bytes>,
    waiting_bytes: u64,
    /// The bytes of the object that are not hashed yet.
    left_bytes: u64,
    hasher: blake3::Hasher,
    stored_hash: Vec<u8>,
}

impl SentParts {
    pub(crate) fn new(object: MirroredDatafile) -> Self {
        Self {
            object,
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            left_bytes: object.bytes() - HASH_BYTES,
            hasher: blake3::Hasher::new(),
            stored_hash: Vec::new(),
        }
    }

    pub(crate) fn add(&mut self, part: Bytes) {
        // No target holds more than one request.
        while self.waiting_bytes > PART_BYTES || self.waiting.front().is_some_and(Bytes::is_unique)
        {
            self.hash_next();
        }
        self.waiting_bytes += part.len() as u64;
        self.waiting.push_back(part);
    }

    fn hash_next(&mut self) {
        let part = self.waiting.pop_front().unwrap_or_default();
        self.waiting_bytes -= part.len() as u64;
        let part = self.object.convert(part);
        let left = usize::try_from(self.left_bytes).unwrap_or(usize::MAX);
        let (contents, hash) = part.split_at(left.min(part.len()));
        self.left_bytes -= contents.len() as u64;
        self.hasher.update(contents);
        self.stored_hash.extend_from_slice(hash);
    }

    /// Gives the verdict, after the target has stored the file.
    pub(crate) fn have_their_hash(mut self) -> bool {
        while !self.waiting.is_empty() {
            self.hash_next();
        }
        self.hasher.finalize().as_bytes()[..] == self.stored_hash[..]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use qsfs_zstor::id::{DatafileId, Epoch, Stream};

    #[test]
    fn any_changed_byte_is_found_in_an_original_and_in_a_spare() {
        let original = MirroredDatafile::new(Stream::Meta, DatafileId(1), Epoch(1), 4 + HASH_BYTES);
        let file = [&b"text"[..], blake3::hash(b"text").as_bytes()].concat();
        for object in original.copies() {
            for changed in 0..=file.len() {
                let mut sent = SentParts::new(object);
                let bytes = file.iter().enumerate();
                let bytes = Vec::from_iter(bytes.map(|(at, byte)| byte ^ u8::from(at == changed)));
                for part in bytes.chunks(3) {
                    sent.add(object.convert(Bytes::copy_from_slice(part)));
                }
                assert_eq!(sent.have_their_hash(), changed == file.len());
            }
        }
    }
}
