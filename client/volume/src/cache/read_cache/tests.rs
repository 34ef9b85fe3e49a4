use super::segment::SEGMENT_BYTES;
use super::*;
use crate::store::usage::BLOCK_BYTES;
use crate::store::usage::Reuse;
use proptest::prelude::*;
use qsfs_disk::media::{DiskMedia, OpenMode, SimMedia};
use std::path::Path;

const DIR: &str = "/state/read-cache";
const VOLUME: VolumeId = VolumeId::from_bytes([1; 16]);
const DATAFILE: DatafileId = DatafileId(1 << 30);
/// The tests use the bytes around the border of two segments.
const WINDOW: Range<u64> = SEGMENT_BYTES - 3 * BLOCK_BYTES..SEGMENT_BYTES + 3 * BLOCK_BYTES;

fn open(media: &SimMedia, volume: VolumeId) -> ReadCache {
    let identity = (volume, IdGeneration::default());
    ReadCache::open(Arc::new(media.clone()), DIR.into(), identity, 1 << 30)
}

/// The true bytes of a range of a datafile.
fn contents(datafile: DatafileId, range: Range<u64>) -> Vec<u8> {
    let byte = |offset: u64| {
        (offset ^ datafile.0)
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
            .to_be_bytes()[0]
    };
    range.map(byte).collect()
}

fn put(cache: &ReadCache, datafile: DatafileId, range: Range<u64>) {
    cache.put(datafile, range.start, &contents(datafile, range));
}

/// Returns whether the cache has the range, and fails if it returns wrong bytes.
fn has(cache: &ReadCache, datafile: DatafileId, range: Range<u64>) -> bool {
    let expected = contents(datafile, range.clone());
    let mut buffer = vec![0; expected.len()];
    let is_cached = cache.read(datafile, range.start, &mut buffer);
    assert!(!is_cached || buffer == expected, "wrong bytes in {range:?}");
    is_cached
}

fn files(media: &SimMedia) -> Vec<PathBuf> {
    let names = media.list(Path::new(DIR)).unwrap_or_default();
    names.iter().map(|name| Path::new(DIR).join(name)).collect()
}

#[derive(Debug, Clone)]
enum Step {
    Put(DatafileId, Range<u64>),
    Read(DatafileId, Range<u64>),
    Evict(DatafileId, Range<u64>),
    Remount,
    PowerCut(u64),
    /// Flips a bit of a file, at an offset that is relative to the start or the end of the file.
    Flip(prop::sample::Index, i64),
    Truncate(prop::sample::Index, u64),
    Rename(prop::sample::Index, prop::sample::Index),
}

fn step() -> impl Strategy<Value = Step> {
    let place = || {
        (0..2_u64, WINDOW, 1..3 * BLOCK_BYTES)
            .prop_map(|(id, start, bytes)| (DatafileId(DATAFILE.0 + id), start..start + bytes))
    };
    let file = any::<prop::sample::Index>;
    let offset = prop_oneof![0..24_i64, 2048..2080_i64, 4064..4096_i64, -60_000..0_i64];
    prop_oneof![
        6 => place().prop_map(|(id, range)| Step::Put(id, range)),
        6 => place().prop_map(|(id, range)| Step::Read(id, range)),
        1 => place().prop_map(|(id, range)| Step::Evict(id, range)),
        1 => Just(Step::Remount),
        1 => any::<u64>().prop_map(Step::PowerCut),
        2 => (file(), offset).prop_map(|(file, offset)| Step::Flip(file, offset)),
        1 => (file(), 0..40_000_u64).prop_map(|(file, bytes)| Step::Truncate(file, bytes)),
        1 => (file(), file()).prop_map(|(from, to)| Step::Rename(from, to)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn no_damage_makes_the_cache_return_wrong_bytes(steps in prop::collection::vec(step(), 1..40)) {
        let mut media = SimMedia::new();
        let mut cache = open(&media, VOLUME);
        for step in steps {
            let files = files(&media);
            let path = |index: prop::sample::Index| &files[index.index(files.len())];
            let file = |index| media.open(path(index), OpenMode::ReadWrite).expect("the file was listed");
            match step {
                Step::Put(id, range) => {
                    put(&cache, id, range.clone());
                    prop_assert!(cache.missing(id, range.clone()).is_empty());
                    prop_assert!(has(&cache, id, range));
                }
                Step::Read(id, range) => {
                    let is_missing = !cache.missing(id, range.clone()).is_empty();
                    prop_assert!(!(has(&cache, id, range) && is_missing));
                }
                Step::Evict(id, pinned) => {
                    let had = has(&cache, id, pinned.clone());
                    let pins = PinnedRanges::new([(id, vec![pinned.clone()])].into());
                    for segment in cache.candidates(&pins) {
                        cache.evict(segment.key, &pins);
                    }
                    prop_assert!(!had || has(&cache, id, pinned));
                    let left = cache.candidates(&pins);
                    prop_assert_eq!(cache.bytes(), left.iter().map(|segment| segment.pinned_bytes).sum::<u64>());
                }
                Step::Remount => cache = open(&media, VOLUME),
                Step::PowerCut(seed) => {
                    // Without this, most files would just vanish.
                    let _ = media.sync_dir(Path::new(DIR));
                    media = media.restart(seed);
                    cache = open(&media, VOLUME);
                }
                _ if files.is_empty() => {}
                Step::Flip(index, offset) => {
                    let length = file(index).length().expect("the simulated disk works").cast_signed();
                    if length > 0 {
                        media.flip(path(index), offset.rem_euclid(length).cast_unsigned(), 4);
                    }
                }
                Step::Truncate(index, bytes) => file(index).truncate(bytes).expect("the simulated disk works"),
                Step::Rename(from, to) if path(from) == path(to) => {}
                Step::Rename(from, to) => media.rename(path(from), path(to)).expect("the simulated disk works"),
            }
        }
    }
}

#[test]
fn neighbouring_ranges_join_and_survive_a_remount() {
    let media = SimMedia::new();
    let cache = open(&media, VOLUME);
    for range in [100..200, 200..20_000, 50..100] {
        put(&cache, DATAFILE, range);
    }
    let cache = open(&media, VOLUME);
    assert!(has(&cache, DATAFILE, 50..20_000));
    assert_eq!(cache.missing(DATAFILE, 0..30_000), [0..50, 20_000..30_000]);
}

#[test]
fn a_damaged_block_is_dropped_alone() {
    let media = SimMedia::new();
    let cache = open(&media, VOLUME);
    put(&cache, DATAFILE, 0..3 * BLOCK_BYTES);
    media.flip(&files(&media)[0], 4096 + BLOCK_BYTES, 1);
    assert!(!has(&cache, DATAFILE, 0..3 * BLOCK_BYTES));
    assert_eq!(cache.damaged(), 1);
    assert!(has(&cache, DATAFILE, 0..BLOCK_BYTES));
    assert!(has(&cache, DATAFILE, 2 * BLOCK_BYTES..3 * BLOCK_BYTES));
}

#[test]
fn deleted_files_are_forgotten() {
    let media = SimMedia::new();
    let cache = open(&media, VOLUME);
    put(&cache, DATAFILE, WINDOW);
    let before = cache.bytes();
    for path in files(&media) {
        media.remove(&path).expect("the file was listed");
    }
    assert!(cache.held(DATAFILE, 0..SEGMENT_BYTES).is_empty());
    assert_eq!(cache.bytes(), before / 2);
    media.remove_dir(Path::new(DIR)).expect("it is empty");
    cache.forget_if_deleted();
    assert_eq!(cache.bytes(), 0);
}

#[test]
fn the_files_of_another_volume_are_removed() {
    let media = SimMedia::new();
    put(&open(&media, VOLUME), DATAFILE, 0..100);
    assert!(!has(
        &open(&media, VolumeId::from_bytes([2; 16])),
        DATAFILE,
        0..100
    ));
    assert!(files(&media).is_empty());
}

#[test]
fn reuse_is_remembered_across_mounts() {
    let media = SimMedia::new();
    let reuse = |cache: &ReadCache| {
        while cache.load_next() {}
        cache.candidates(&PinnedRanges::default())[0].reuse
    };
    let cache = open(&media, VOLUME);
    put(&cache, DATAFILE, 0..BLOCK_BYTES);
    cache.note_read(DATAFILE, 0..BLOCK_BYTES);
    assert_eq!(reuse(&open(&media, VOLUME)), Reuse::None);
    for _ in 0..2 {
        cache.note_read(DATAFILE, 0..BLOCK_BYTES);
    }
    let cache = open(&media, VOLUME);
    assert_eq!(reuse(&cache), Reuse::InARow);
    cache.note_read(DATAFILE, 0..BLOCK_BYTES);
    assert_eq!(reuse(&open(&media, VOLUME)), Reuse::Regular);
}

/// Prints what the index costs for caches of 0.1 and 1 TB. The cost depends only on the number of segments, so each
/// segment holds a single byte.
#[test]
#[ignore = "a measurement, which needs 2 GiB of disk"]
fn cost_of_the_index() {
    let resident_mib = || {
        let statm = std::fs::read_to_string("/proc/self/statm").expect("Linux has this file");
        let pages = statm
            .split(' ')
            .nth(1)
            .and_then(|pages| pages.parse::<u64>().ok());
        pages.expect("the second field counts pages") >> 8
    };
    // Nothing is dropped, so that no measurement reuses memory that was freed.
    let mut kept = Vec::new();
    for limit_bytes in [100_000_000_000, 1_000_000_000_000] {
        let dir = tempfile::tempdir().expect("a temporary directory can be made");
        let identity = (VOLUME, IdGeneration::default());
        let open = || {
            ReadCache::open(
                Arc::new(DiskMedia),
                dir.path().into(),
                identity,
                limit_bytes,
            )
        };
        let filled = open();
        let segments = limit_bytes / SEGMENT_BYTES;
        for number in 0..segments {
            filled.put(
                DatafileId(DATAFILE.0 + number / 16),
                number % 16 * SEGMENT_BYTES,
                b"x",
            );
        }
        let before_mib = resident_mib();
        let begun = std::time::Instant::now();
        let cache = open();
        let listed = begun.elapsed();
        while cache.load_next() {}
        let loaded = begun.elapsed();
        let candidates = cache.candidates(&PinnedRanges::default());
        let mib = resident_mib() - before_mib;
        assert_eq!(candidates.len() as u64, segments);
        println!("{segments} segments: {mib} MiB, listed in {listed:?}, loaded in {loaded:?}");
        kept.push((filled, cache, candidates));
    }
}
