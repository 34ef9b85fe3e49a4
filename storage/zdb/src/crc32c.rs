//! The checksum of values in the 0-db protocol: CRC-32C with the initial value 0 and without the
//! final inversion.

const POLYNOMIAL: u32 = 0x82F6_3B78;
/// Number of bytes processed per step. Imports compute the checksum of every value.
const STEP: usize = 8;

/// `TABLES[n][byte]`: the effect of a byte on the checksum when `n` other bytes follow it.
static TABLES: [[u32; 256]; STEP] = {
    let mut tables = [[0; 256]; STEP];
    let mut byte = 0_u32;
    while byte < 256 {
        let mut crc = byte;
        let mut bit = 0;
        while bit < 8 {
            crc = if crc & 1 == 1 {
                (crc >> 1) ^ POLYNOMIAL
            } else {
                crc >> 1
            };
            bit += 1;
        }
        tables[0][byte as usize] = crc;
        byte += 1;
    }
    let mut more = 1;
    while more < STEP {
        let mut byte = 0;
        while byte < 256 {
            let before = tables[more - 1][byte];
            tables[more][byte] = (before >> 8) ^ tables[0][(before & 0xff) as usize];
            byte += 1;
        }
        more += 1;
    }
    tables
};

pub(crate) fn crc32c(bytes: &[u8]) -> u32 {
    let (steps, rest) = bytes.as_chunks::<STEP>();
    let mut crc = 0;
    for step in steps {
        let mixed = u64::from_le_bytes(*step) ^ u64::from(crc);
        let mixed = mixed.to_le_bytes().into_iter().zip(TABLES.iter().rev());
        crc = mixed.fold(0, |crc, (byte, table)| crc ^ table[usize::from(byte)]);
    }
    rest.iter().fold(crc, |crc, byte| {
        (crc >> 8) ^ TABLES[0][((crc ^ u32::from(*byte)) & 0xff) as usize]
    })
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
        // As answered by DATA RAW of the original 0-db.
        assert_eq!(crc32c(b"three"), 0x5936_2789);
    }
}
