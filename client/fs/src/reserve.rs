//! The part of a disk or a volume that file contents may not fill.

/// File contents may not fill the last `1 / RESERVE_PART` of the volume or of the local disk. That part is kept free
/// for the journal, because removing files must remain possible on a full volume. It also covers data that other
/// clients have stored since the free space was last calculated.
pub const RESERVE_PART: u64 = 16;
/// Minimum and maximum size of the reserve.
const RESERVE_BYTES: std::ops::RangeInclusive<u64> = 1 << 20..=256 << 20;

/// Returns how many bytes of a disk or volume of this size must stay free of file contents.
pub fn reserve_bytes(total_bytes: u64) -> u64 {
    (total_bytes / RESERVE_PART).clamp(*RESERVE_BYTES.start(), *RESERVE_BYTES.end())
}
