//! One secret of a volume, kept so that a flipped bit does not change it.
//!
//! A mount holds its key for months. With one wrong bit, it would encrypt everything with a key that nobody has.

use super::VOLUME_KEY_BYTES;
use zeroize::Zeroize;

/// A copy of a secret, with its checksum.
type CheckedCopy = ([u8; VOLUME_KEY_BYTES], u32);

fn is_intact((bytes, crc): &CheckedCopy) -> bool {
    crc32fast::hash(bytes) == *crc
}

/// Three copies of a secret. A majority would not do, because a faulty module tends to flip the same bit of many words.
#[derive(Clone)]
pub(super) struct CheckedSecret([CheckedCopy; 3]);

impl CheckedSecret {
    pub(super) fn new(bytes: &[u8; VOLUME_KEY_BYTES]) -> Self {
        Self([(*bytes, crc32fast::hash(bytes)); 3])
    }

    /// Panics if all copies are damaged, because nothing may be encrypted then.
    pub(super) fn get(&self) -> &[u8; VOLUME_KEY_BYTES] {
        &self.intact().0
    }

    fn intact(&self) -> &CheckedCopy {
        let intact = self.0.iter().find(|copy| is_intact(copy));
        intact.expect("the key of the volume is damaged in memory: test the memory of this machine, and mount again")
    }

    /// Replaces the damaged copies, and returns whether there were any.
    pub(super) fn repair(&mut self) -> bool {
        let is_damaged = !self.0.iter().all(is_intact);
        if is_damaged {
            self.0 = [*self.intact(); 3];
        }
        is_damaged
    }
}

impl Drop for CheckedSecret {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flipped_bit_in_any_two_copies_changes_nothing() {
        let right = [7; VOLUME_KEY_BYTES];
        let mut secret = CheckedSecret::new(&right);
        for copies in [[0, 1], [0, 2], [1, 2]] {
            for bit in 0..8 * VOLUME_KEY_BYTES {
                for copy in copies {
                    secret.0[copy].0[bit / 8] ^= 1 << (bit % 8);
                    assert_eq!(*secret.get(), right);
                }
                assert!(secret.repair() && !secret.repair());
            }
        }
    }

    #[test]
    #[should_panic(expected = "damaged in memory")]
    fn without_an_intact_copy_there_is_no_secret() {
        let mut secret = CheckedSecret::new(&[7; VOLUME_KEY_BYTES]);
        secret.0.iter_mut().for_each(|(bytes, _)| bytes[0] ^= 1);
        secret.get();
    }
}
