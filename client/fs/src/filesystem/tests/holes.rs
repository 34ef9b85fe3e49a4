//! `SEEK_DATA` and `SEEK_HOLE` in blocks of any size.

use super::scenarios::fresh;
use super::*;
use crate::filesystem::Seek;

/// Writes these ranges to a file, and compares both searches from every offset with a search in a map of the blocks.
fn check_seeks(writes: &[(usize, usize)], last_hole_bytes: usize, block_bytes: usize) {
    let (fs, _store, _dir) = fresh(1 << 20);
    let ino = fs.create_unnamed(Ino::ROOT, 0o600, at(1)).unwrap().ino;
    let end = writes.iter().map(|(start, bytes)| start + bytes).max();
    let size = end.unwrap_or(0) + last_hole_bytes;
    let mut has_data = vec![false; size.div_ceil(block_bytes)];
    for &(start, bytes) in writes {
        fs.write(ino, start as u64, &vec![1; bytes], false, at(2))
            .unwrap();
        has_data[start / block_bytes..(start + bytes).div_ceil(block_bytes)].fill(true);
    }
    let resize = AttributeChange {
        size: Some(size as u64),
        ..AttributeChange::default()
    };
    fs.setattr(ino, resize, at(3)).unwrap();
    // A long file is searched only from some offsets.
    for offset in (0..=size).step_by(1 + size / 300) {
        let next = |is_data| (offset..size).find(|at| has_data[at / block_bytes] == is_data);
        let hole = next(false).or((offset < size).then_some(size));
        for (what, expected) in [(Seek::Data, next(true)), (Seek::Hole, hole)] {
            let found = match fs.seek_in_blocks(ino, offset as u64, what, block_bytes as u64) {
                Err(FsError::NoDataThere) => None,
                found => Some(usize::try_from(found.unwrap()).unwrap()),
            };
            assert_eq!(found, expected, "{what:?} from {offset}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn a_block_with_any_data_is_data_as_a_whole(
        writes in prop::collection::vec((0..150_usize, 1..20_usize), 0..8),
        last_hole_bytes in prop::sample::select(vec![0, 1, 40]),
        block_bytes in prop::sample::select(vec![1, 4, 16]),
    ) {
        check_seeks(&writes, last_hole_bytes, block_bytes);
    }
}

#[test]
fn a_hole_is_found_behind_more_extents_than_are_read_at_once() {
    let writes: Vec<_> = (0..1_100).map(|number| (number * 3, 1)).collect();
    check_seeks(&writes, 100, 16);
}
