#![expect(clippy::unwrap_used, reason = "tests")]

use super::*;
use crate::codec::{ChunkSealer, ObjectIds};
use crate::id::{DatafileId, Epoch, Salt, Stream, VolumeId};
use proptest::prelude::*;
use proptest::sample::Index;

const CHUNK_BYTES: u32 = 300;

fn key() -> VolumeKey {
    VolumeKey::from_bytes([3; 32])
}

/// Returns an object with several rows at 3+2.
fn object() -> (ObjectHeader, Stripe, Vec<u8>) {
    let ids = ObjectIds {
        volume: VolumeId::from_bytes([1; 16]),
        stream: Stream::Data,
        datafile: DatafileId(1),
        epoch: Epoch(1),
        salt: Salt::from_bytes([2; Salt::LEN]),
    };
    let mut plain = vec![0; 2_000];
    blake3::Hasher::new().finalize_xof().fill(&mut plain[500..]);
    let mut chunks = Vec::new();
    let sealer = ChunkSealer::new(&key(), &ids, CHUNK_BYTES);
    let entries = sealer.seal_run(0, &plain, &mut chunks).unwrap();
    let header = ObjectHeader::new(ids, CHUNK_BYTES, 2_000, entries).unwrap();
    let stripe = Stripe::of_object(&header, "3+2".parse().unwrap(), 128).unwrap();
    let object = [header.encode(&key()), chunks].concat();
    (header, stripe, object)
}

fn reader(object: &[u8]) -> impl Fn(u64, &mut [u8]) -> Result<(), MemoryError> + Copy {
    move |offset, part| {
        part.copy_from_slice(&object[usize::try_from(offset).unwrap()..][..part.len()]);
        Ok(())
    }
}

fn encode(encoder: &ProvenEncoder, object: &[u8]) -> Result<Vec<ShardHash>, MemoryError> {
    for row in 0..encoder.rows() {
        encoder.encode_pieces(row, |_| true, reader(object))?;
    }
    encoder.finish(encoder.encoder.stripe())
}

proptest! {
    /// A bit that flipped while the object waited for the link got into all shards, with right hashes.
    #[test]
    fn a_bit_that_flips_in_the_object_gives_no_hashes(at: Index, bit in 0..8_u8) {
        let (header, stripe, mut object) = object();
        let authenticate = |object: &[u8]| ObjectSum::of_authentic(&header, &key(), reader(object), |_, _| true);
        let sum = authenticate(&object).unwrap();
        prop_assert_eq!(sum, ObjectSum::of(&object));
        let continued = ProvenEncoder::new(stripe, sum);
        prop_assert!(encode(&continued, &object).is_ok());
        let at = at.index(object.len());
        object[at] ^= 1_u8 << bit;
        prop_assert_eq!(authenticate(&object), Err(MemoryError::Cipher));
        prop_assert_eq!(encode(&continued, &object), Err(MemoryError::Object));
        prop_assert_eq!(encode(&ProvenEncoder::new(stripe, sum), &object), Err(MemoryError::Object));
    }

    /// After a flip in the table of the erasure code, every check passed until a disk died.
    #[test]
    fn wrong_parity_is_computed_again(shard in 3..5_usize, at in 0..128_usize, bit in 0..8_u8) {
        let (_, stripe, object) = object();
        let encoder = ProvenEncoder::new(stripe, ObjectSum::of(&object));
        let right = encoder.encode_pieces(1, |_| true, reader(&object)).unwrap();
        prop_assert!(!encoder.has_recomputed_parity());
        let mut values = encoder.encoder.fill_row(1, &|_| true, reader(&object)).unwrap();
        values[shard][PIECE_HEADER_BYTES + at] ^= 1_u8 << bit;
        prop_assert_eq!(encoder.prove_row(1, &|_| true, values), Ok(right));
        prop_assert!(encoder.has_recomputed_parity());
    }
}

#[test]
fn copies_share_their_hash_and_a_wrong_copy_is_made_again() {
    let (header, _, object) = object();
    let stripe = Stripe::of_object(&header, "1+2".parse().unwrap(), 128).unwrap();
    let encoder = ProvenEncoder::new(stripe, ObjectSum::of(&object));
    for skipped in [0, 3] {
        let is_wanted = |shard| shard != skipped;
        let row = encoder.encoder.fill_row(1, &is_wanted, reader(&object));
        let mut values = row.unwrap();
        values[1][PIECE_HEADER_BYTES] ^= 1;
        let pieces = encoder.prove_row(1, &is_wanted, values).unwrap();
        let verified = pieces.iter().map(|piece| {
            let (header, payload) = crate::piece::verify_piece(&piece.value).unwrap();
            assert_eq!((header, payload), (piece.header, &object[128..256]));
            header.shard() as usize
        });
        assert!(verified.eq((0..3).filter(|shard| is_wanted(*shard))));
    }
}

#[test]
fn a_chunk_that_opens_to_other_bytes_is_refused() {
    let (header, _, object) = object();
    let sum = ObjectSum::of_authentic(&header, &key(), reader(&object), |chunk, _| chunk != 2);
    assert_eq!(sum, Err(MemoryError::Cipher));
}

#[test]
fn a_record_gets_no_hashes_for_another_stripe() {
    let (_, stripe, object) = object();
    let encoder = ProvenEncoder::new(stripe, ObjectSum::of(&object));
    encode(&encoder, &object).unwrap();
    let other = stripe.reencoded(stripe.layout().geometry(), Salt::from_bytes([3; 16]));
    assert_eq!(encoder.finish(&other.unwrap()), Err(MemoryError::Hashes));
}
