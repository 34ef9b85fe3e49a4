//! The sum of the checksums of rows, which shows whether a row has changed in memory.
//!
//! ```text
//! commit: sum of the layer --> write: it must still have it; sum of the table --> a checkpoint must have it
//! ```
//!
//! A replaced row is subtracted as it is found then. If it has changed, the sum stays wrong, and so still shows that
//! later rows may have been derived from a wrong one.

use std::num::Wrapping;

/// The key of the row with the sum of all other rows. It lies behind every scan, and is in no checkpoint.
pub(in crate::namespace) const SUM_KEY: &[u8] = &[0xff];

/// A sum of checksums of rows, in any order. Its upper half is that of the extents, which compaction reads alone.
pub(in crate::namespace) type RowSum = Wrapping<u128>;

/// Leaves out the rows that are no extents of files or snapshots.
pub(in crate::namespace) fn of_extents(sum: RowSum) -> RowSum {
    sum >> 64 << 64
}

/// Returns a function that gives the checksum of a row with this key. `None` stands for a deletion in a layer.
pub(in crate::namespace) fn sum_of(key: &[u8]) -> impl Fn(Option<&[u8]>) -> RowSum + use<> {
    let mut after_key = crc32fast::Hasher::new();
    after_key.update(key);
    let is_extent = key.starts_with(b"e") || key.starts_with(b"he");
    let shift = if is_extent { 64 } else { 0 };
    move |value| {
        let mut hasher = after_key.clone();
        hasher.update(value.unwrap_or_default());
        Wrapping(u128::from(hasher.finalize()) | u128::from(value.is_some()) << 32) << shift
    }
}
