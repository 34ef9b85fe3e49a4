#![expect(clippy::unwrap_used, reason = "tests")]

use super::paged::SequentialKeyTable;
use super::record::{EntryLocation, IndexEntry};
use super::user::UserKeyTable;
use proptest::prelude::{ProptestConfig, any, prop, proptest};
use proptest::test_runner::RngSeed;
use qsfs_disk::media::{Media, SimMedia};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

fn entry(version: u64, deleted: bool) -> IndexEntry {
    IndexEntry {
        version,
        location: EntryLocation {
            file: 3,
            offset: version * 8,
        },
        value_bytes: u32::try_from(version % (8 << 20)).unwrap(),
        crc_byte: 7,
        timestamp: 9,
        deleted,
        linked: version.is_multiple_of(3),
        stale: 11,
    }
}

#[test]
fn records_survive_encoding() {
    for version in [1, 2, 3, 1 << 29] {
        for deleted in [false, true] {
            let entry = entry(version, deleted);
            assert_eq!(IndexEntry::decode(&entry.encode()), Some(entry));
        }
    }
    assert_eq!(IndexEntry::decode(&[0; 32]), None);
}

fn key(number: u16) -> Vec<u8> {
    // Keys have different lengths, and many differ only in their last byte.
    let [low, high] = number.to_le_bytes();
    let mut key = vec![high; usize::from(number % 3) * 100];
    key.push(low);
    key
}

type Model = BTreeMap<Vec<u8>, IndexEntry>;

fn assert_ordered(table: &UserKeyTable, model: &Model) {
    let mut wanted: Vec<(u64, Vec<u8>)> = model
        .iter()
        .filter(|(_, entry)| !entry.deleted)
        .map(|(key, entry)| (entry.version, key.clone()))
        .collect();
    wanted.sort();
    let walk = |position, up, keys_max| -> Vec<(u64, Vec<u8>)> {
        let found = table.walk(position, up, keys_max).into_iter();
        found.map(|one| (one.position, one.key.to_vec())).collect()
    };
    assert_eq!(walk(None, true, usize::MAX), wanted);
    assert!(walk(None, false, usize::MAX).iter().eq(wanted.iter().rev()));
    for from in [0, 1, 5, 255, 256, 500, 1400, 19_000, u64::MAX] {
        for keys_max in [1, 40, usize::MAX] {
            let after = wanted.iter().filter(|(version, _)| *version > from);
            assert!(
                walk(Some(from), true, keys_max)
                    .iter()
                    .eq(after.take(keys_max))
            );
            let before = wanted.iter().rev().filter(|(version, _)| *version < from);
            assert!(
                walk(Some(from), false, keys_max)
                    .iter()
                    .eq(before.take(keys_max))
            );
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, rng_seed: RngSeed::Fixed(31), ..ProptestConfig::default() })]

    #[test]
    fn the_user_table_behaves_like_a_map(
        steps in prop::collection::vec((any::<u16>(), 0..4_u8, any::<bool>()), 1..3000),
    ) {
        let mut table = UserKeyTable::new();
        let mut model = Model::new();
        for (at, (number, what, shuffled)) in steps.iter().enumerate() {
            let key = key(number % 900);
            // Versions mostly rise, as in commits; some fall, as while loading.
            let version = at as u64 * 2 + 1;
            let version = if *shuffled { version } else { 20_000 - version };
            match what {
                0 => {
                    assert_eq!(table.set(&key, None), model.remove(&key));
                }
                what => {
                    let mut entry = entry(version, *what == 1);
                    if *what == 2 {
                        entry.location.file = u32::MAX - u32::from(*number);
                        entry.timestamp = u32::from(*number) << 16;
                        entry.stale = u32::from(*number % 2);
                    }
                    assert_eq!(table.set(&key, Some(entry)), model.insert(key.clone(), entry));
                }
            }
            assert_eq!(table.get(&key), model.get(&key).copied());
        }
        for number in 0..900 {
            assert_eq!(table.get(&key(number)), model.get(&key(number)).copied());
        }
        assert_ordered(&table, &model);
    }

    /// The keys of a few groups mostly arrive in order, as the pieces of shards do.
    #[test]
    fn pieces_that_arrive_nearly_in_order_are_all_found(
        steps in prop::collection::vec((0..4_usize, 0..12_u8, 1..40_u64), 1..400),
    ) {
        let mut table = UserKeyTable::new();
        let mut model = Model::new();
        let mut next = [0_u8; 4];
        let mut version = 0;
        for (shard, what, skipped) in steps {
            version += skipped;
            next[shard] = next[shard].wrapping_add(1);
            let key = vec![shard.to_le_bytes()[0], next[shard].wrapping_sub(if what < 3 { what + 1 } else { 0 })];
            if what == 0 {
                assert_eq!(table.set(&key, None), model.remove(&key));
            } else {
                let entry = entry(version, what == 1 || what == 3);
                assert_eq!(table.set(&key, Some(entry)), model.insert(key, entry));
            }
        }
        for (key, entry) in &model {
            assert_eq!(table.get(key), Some(*entry));
        }
        assert_ordered(&table, &model);
    }

    #[test]
    fn the_paged_table_behaves_like_a_map(
        steps in prop::collection::vec((0..2000_u64, 0..4_u8), 1..1500),
    ) {
        let media: Arc<dyn Media> = Arc::new(SimMedia::new());
        media.create_dir_all(Path::new("/ns")).unwrap();
        // A cache of two pages for sixteen pages of ids.
        let mut table = SequentialKeyTable::with_cache(&media, Path::new("/ns"), 2).unwrap();
        let mut model: BTreeMap<u64, IndexEntry> = BTreeMap::new();
        for (at, (id, what)) in steps.iter().enumerate() {
            let key = id.to_le_bytes();
            if *what == 0 {
                table.remove(&key).unwrap();
                model.remove(id);
            } else {
                let entry = entry(at as u64 + 1, *what == 1);
                table.put(&key, &entry).unwrap();
                model.insert(*id, entry);
            }
            assert_eq!(table.get(&key).unwrap(), model.get(id).copied());
        }
        for id in 0..2000_u64 {
            assert_eq!(table.get(&id.to_le_bytes()).unwrap(), model.get(&id).copied());
        }
        let live: Vec<(u64, IndexEntry)> = model
            .into_iter()
            .filter(|(_, entry)| !entry.deleted)
            .collect();
        for from in [0, 1, 126, 127, 1000, 1999] {
            let up: Vec<_> = live.iter().filter(|(id, _)| *id >= from).take(50).copied().collect();
            assert_eq!(table.walk(Some(from), true, 50).unwrap(), up);
            let down: Vec<_> = live.iter().rev().filter(|(id, _)| *id <= from).take(50).copied().collect();
            assert_eq!(table.walk(Some(from), false, 50).unwrap(), down);
        }
        assert_eq!(table.walk(Some(u64::MAX), false, 5000).unwrap().len(), live.len());
        assert_eq!(table.walk(None, true, 5).unwrap(), vec![]);
    }
}

/// Guards the documented memory limit. Hash tables grow by doubling, so the worst case is measured
/// while growing, and again after overwriting three quarters of the keys and deleting every other
/// one.
#[test]
fn a_user_key_costs_at_most_72_bytes_beside_itself() {
    const KEYS: u64 = 600_000;
    let key = |number: u64| [number.to_be_bytes(), number.to_le_bytes()].concat();
    let mut table = UserKeyTable::new();
    let mut worst = 0;
    for number in 0..KEYS {
        table.set(&key(number), Some(entry(number + 1, false)));
        if number >= 100_000 && number.is_multiple_of(1000) {
            worst = worst.max(table.memory_bytes() / usize::try_from(number + 1).unwrap());
        }
    }
    let mut version = KEYS;
    for number in (0..KEYS).filter(|number| !number.is_multiple_of(4)) {
        version += 1;
        table.set(&key(number), Some(entry(version, false)));
    }
    worst = worst.max(table.memory_bytes() / usize::try_from(KEYS).unwrap());
    assert!(worst <= 72 + 16, "{worst} bytes a key of 16 bytes");
    // Freed memory is reused.
    let full = table.memory_bytes();
    for number in (0..KEYS).step_by(2) {
        table.set(&key(number), None);
    }
    for number in (0..KEYS).step_by(2) {
        version += 1;
        table.set(&key(number), Some(entry(version, false)));
    }
    assert!(table.memory_bytes() <= full + full / 8);
}

/// A terabyte has 1.9 million pieces, and an agent may use 25 MB for it. The shards here are those of a 6+2 policy, of
/// which eight are written at a time.
#[test]
fn the_piece_of_a_shard_costs_at_most_12_bytes() {
    const PIECES: u32 = 22;
    const FRAME_BYTES: u64 = (512 << 10) + 256;
    let mut table = UserKeyTable::new();
    let mut keys = 0;
    for shards in 0..1000_u32 {
        for (piece, shard) in (0..PIECES).flat_map(|piece| (0..8).map(move |shard| (piece, shard)))
        {
            let name = (shards * 8 + shard).to_be_bytes().repeat(11);
            keys += 1;
            let entry = IndexEntry {
                location: EntryLocation {
                    file: keys / 511,
                    offset: u64::from(keys % 511) * FRAME_BYTES,
                },
                value_bytes: if piece + 1 == PIECES {
                    170_000
                } else {
                    524_448
                },
                timestamp: 1_800_000_000 + keys / 20,
                linked: false,
                stale: 0,
                ..entry(u64::from(keys), false)
            };
            table.set(&[&name[..], &piece.to_be_bytes()].concat(), Some(entry));
        }
    }
    let bytes = table.memory_bytes();
    assert!(
        bytes <= 12 * keys as usize,
        "{bytes} bytes for {keys} pieces"
    );
}

/// A page that was changed in the file is an error.
#[test]
fn rot_in_a_page_of_the_index_is_an_error() {
    let sim = SimMedia::new();
    let media: Arc<dyn Media> = Arc::new(sim.clone());
    media.create_dir_all(Path::new("/ns")).unwrap();
    let mut table = SequentialKeyTable::with_cache(&media, Path::new("/ns"), 2).unwrap();
    for id in 0..1000_u64 {
        table.put(&id.to_le_bytes(), &entry(id + 1, false)).unwrap();
    }
    sim.flip_unnamed(100, 0x40);
    assert!(table.get(&0_u64.to_le_bytes()).is_err());
    assert!(table.get(&999_u64.to_le_bytes()).unwrap().is_some());
    assert!(table.walk(Some(0), true, 10).is_err());
}
