//! The part of a disk or a volume that file contents may not fill.

/// File contents may not fill `1 / RESERVE_PART` of the volume or of the local disk. That part is kept free for the
/// journal, because removing files must remain possible on a full volume, and for what other clients have stored since
/// the last calculation.
pub const RESERVE_PART: u64 = 16;
/// Limits of this reserve.
const RESERVE_BYTES: std::ops::RangeInclusive<u64> = 1 << 20..=256 << 20;

/// Bytes of a disk or volume of this size that data may not fill.
pub fn reserve_bytes(total_bytes: u64) -> u64 {
    (total_bytes / RESERVE_PART).clamp(*RESERVE_BYTES.start(), *RESERVE_BYTES.end())
}
