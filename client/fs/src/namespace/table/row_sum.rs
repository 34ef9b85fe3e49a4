//! The sum of the checksums of rows, which shows whether a row has changed in memory.
//!
//! ```text
//! commit: sum of the active layer --> write: the layer must still have it; sum of the table --> a checkpoint must have it
//! ```
//!
//! A replaced row is subtracted as it is found then. If it has changed, the sum stays wrong, and so still shows that
//! later rows may have been derived from a wrong one.

use std::num::Wrapping;

/// The key of the row with the sum of all other rows. It lies behind every scan, and is in no checkpoint.
pub(in crate::namespace) const SUM_KEY: &[u8] = &[0xff];

/// A sum of checksums of rows, in any order.
pub(in crate::namespace) type RowSum = Wrapping<u64>;

/// Returns a function that gives the checksum of a row with this key. `None` stands for a deletion in a layer.
pub(in crate::namespace) fn sum_of(key: &[u8]) -> impl Fn(Option<&[u8]>) -> RowSum + use<> {
    let mut after_key = crc32fast::Hasher::new();
    after_key.update(key);
    move |value| {
        let mut hasher = after_key.clone();
        hasher.update(value.unwrap_or_default());
        Wrapping(u64::from(hasher.finalize()) | u64::from(value.is_some()) << 32)
    }
}
