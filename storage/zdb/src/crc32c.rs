//! The checksum of values in the 0-db protocol: CRC-32C with the initial value 0 and without the
//! final inversion.

use crc_fast::{CrcAlgorithm, Digest};

pub(crate) fn crc32c(bytes: &[u8]) -> u32 {
    let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc32Iscsi, 0);
    digest.update(bytes);
    !u32::try_from(digest.finalize()).expect("the checksum has 32 bits")
}

#[cfg(test)]
mod tests {
    use super::crc32c;

    #[test]
    fn matches_the_original() {
        // The published check value of CRC-32C assumes all ones as the initial value and a final
        // inversion.
        let mut bytes = *b"123456789";
        for byte in bytes.iter_mut().take(4) {
            *byte ^= 0xff;
        }
        assert_eq!(crc32c(&bytes) ^ 0xffff_ffff, 0xe306_9283);
        assert_eq!(crc32c(b""), 0);
        // The library takes other paths for longer values.
        let long: Vec<u8> = (0..=u8::MAX).cycle().take(5_000).collect();
        for length in [15, 16, 255, 256, 1_024, 5_000] {
            let by_bits = long[..length].iter().fold(0_u32, |crc, byte| {
                (0..8).fold(crc ^ u32::from(*byte), |crc, _| {
                    (crc >> 1) ^ (0x82F6_3B78 * (crc & 1))
                })
            });
            assert_eq!(crc32c(&long[..length]), by_bits, "{length}");
        }
        // As answered by DATA RAW of the original 0-db.
        assert_eq!(crc32c(b"three"), 0x5936_2789);
    }
}
