//! One secret of a volume, kept so that a flipped bit does not change it.
//!
//! A mount holds its key for months. With one wrong bit, it would encrypt everything with a key that nobody has.

use super::VOLUME_KEY_BYTES;
use zeroize::Zeroize;

/// Three copies of a secret, of which the majority counts.
#[derive(Clone)]
pub(super) struct VotedSecret([[u8; VOLUME_KEY_BYTES]; 3]);

impl VotedSecret {
    pub(super) const fn new(bytes: &[u8; VOLUME_KEY_BYTES]) -> Self {
        Self([*bytes; 3])
    }

    /// Panics if all copies differ, because nothing may be encrypted then.
    pub(super) fn get(&self) -> &[u8; VOLUME_KEY_BYTES] {
        let [first, second, third] = &self.0;
        if first == second {
            return first;
        }
        assert!(
            third == first || third == second,
            "the key of the volume is damaged in memory: test the memory of this machine, and mount again"
        );
        third
    }

    /// Makes the copies equal, and returns whether they had differed.
    pub(super) fn repair(&mut self) -> bool {
        let is_damaged = self.0[0] != self.0[1] || self.0[1] != self.0[2];
        if is_damaged {
            *self = Self::new(self.get());
        }
        is_damaged
    }
}

impl Drop for VotedSecret {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flipped_bit_in_any_copy_changes_nothing() {
        let right = [7; VOLUME_KEY_BYTES];
        let mut secret = VotedSecret::new(&right);
        for copy in 0..3 {
            for bit in 0..8 * VOLUME_KEY_BYTES {
                secret.0[copy][bit / 8] ^= 1 << (bit % 8);
                assert_eq!(*secret.get(), right);
                assert!(secret.repair() && !secret.repair());
            }
        }
    }

    #[test]
    #[should_panic(expected = "damaged in memory")]
    fn without_a_majority_there_is_no_secret() {
        let secret = VotedSecret([1, 2, 3].map(|byte| [byte; VOLUME_KEY_BYTES]));
        secret.get();
    }
}
