//! SCAN cursors. They are opaque to clients and have 17 bytes, as in 0-db.

use bytes::{Bytes, BytesMut};

const CURSOR_BYTES: usize = 17;
/// First byte of a cursor. In 0-db this is the length of an id.
const MARK: u8 = 8;

/// Encode a position in the scan order of a namespace, with a checksum.
pub(super) fn encode(namespace: &str, position: u64) -> Bytes {
    let mut bytes = BytesMut::with_capacity(CURSOR_BYTES);
    bytes.extend_from_slice(&[MARK]);
    bytes.extend_from_slice(&position.to_le_bytes());
    let mut hasher = blake3::Hasher::new();
    hasher.update(&position.to_le_bytes());
    hasher.update(namespace.as_bytes());
    bytes.extend_from_slice(&hasher.finalize().as_bytes()[..8]);
    bytes.freeze()
}

/// Decode a cursor; `None` if it is invalid or belongs to another namespace.
pub(super) fn decode(namespace: &str, cursor: &[u8]) -> Option<u64> {
    let position = u64::from_le_bytes(cursor.get(1..9)?.try_into().ok()?);
    (encode(namespace, position)[..] == *cursor).then_some(position)
}

#[cfg(test)]
mod tests {
    use super::{decode, encode};
    use proptest::prelude::{ProptestConfig, any, prop, proptest};
    use proptest::test_runner::RngSeed;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(31), ..ProptestConfig::default() })]

        #[test]
        fn a_cursor_decodes_to_its_position(position in any::<u64>()) {
            let cursor = encode("ns", position);
            assert_eq!(cursor.len(), 17);
            assert_eq!(decode("ns", &cursor), Some(position));
            assert_eq!(decode("another", &cursor), None);
        }

        #[test]
        fn invalid_cursors_are_rejected(
            bytes in prop::collection::vec(any::<u8>(), 0..40),
            at in 0..17_usize,
            flip in 1..=255_u8,
        ) {
            assert_eq!(decode("ns", &bytes), None);
            let mut changed = encode("ns", 7).to_vec();
            changed[at] ^= flip;
            assert_eq!(decode("ns", &changed), None);
        }
    }
}
