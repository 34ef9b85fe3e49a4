//! A full disk is recoverable with default options: deleting or replacing keys frees their space.

use super::{
    DIR, DiskFault, Engine, EngineError, EngineOptions, Media, Namespace, NamespaceOptions,
    SimMedia, datafiles, delete, opened, options, set, value,
};
use crate::engine::NamespaceSettings;
use qsfs_wait::block_until;
use std::path::Path;
use std::sync::Arc;

const DISK_BYTES: u64 = 4 << 20;
const VALUE_BYTES: u16 = 4000;

/// Background compaction and the default reserve, on a disk of 4 MiB.
fn on_a_small_disk(media: &SimMedia, history_versions: u32) -> (Engine, Arc<Namespace>) {
    media.inject(DiskFault::Capacity(DISK_BYTES));
    let engine = Engine::open(EngineOptions {
        datafile_bytes: 64 << 10,
        reserve_bytes: 64 << 20,
        compaction: true,
        ..options(Arc::new(media.clone()))
    });
    let engine = engine.unwrap();
    let namespace = engine.add_namespace(NamespaceOptions {
        settings: NamespaceSettings {
            history_versions,
            ..NamespaceSettings::default()
        },
        ..NamespaceOptions::new("ns", DIR)
    });
    (engine, namespace.unwrap())
}

fn name(number: usize) -> Vec<u8> {
    format!("key {number}").into_bytes()
}

/// Set keys from this number on until the disk is full. Returns the first rejected number.
fn fill(namespace: &Namespace, first: usize) -> usize {
    for number in first.. {
        match set(namespace, &name(number), &value(VALUE_BYTES, 1)) {
            Ok(_) => {}
            Err(EngineError::NoSpace) => return number,
            Err(error) => panic!("{error}"),
        }
    }
    unreachable!("the disk has an end")
}

/// Regression test: datafiles were so full that compaction had no space for its copies. After the
/// disk had been full once, no key could be set again regardless of deletions, and every attempt
/// left an empty datafile.
#[test]
fn a_full_disk_accepts_new_values_after_deletions() {
    let media = SimMedia::new();
    let (engine, namespace) = on_a_small_disk(&media, 0);
    let mut first = 0;
    for _ in 0..4 {
        let end = fill(&namespace, first);
        let kept = |number: usize| number % 5 < 2;
        for number in (first..end).filter(|number| !kept(*number)) {
            assert!(delete(&namespace, &name(number)).unwrap());
        }
        // Not all of it, because datafiles with little garbage are not compacted.
        let freed = (end - first) * 2 / 5;
        for number in end..end + freed {
            set(&namespace, &name(number), &value(VALUE_BYTES, 2)).unwrap();
        }
        for number in (first..end).filter(|number| kept(*number)) {
            assert!(namespace.exists(&name(number)).unwrap());
            delete(&namespace, &name(number)).unwrap();
        }
        first = end;
    }
    engine.close();
    drop(namespace);
    let empty = datafiles(&media)
        .iter()
        .filter(|file| media.contents(file).unwrap().len() < 200)
        .count();
    assert!(empty < 2, "{empty} datafiles without an entry");
    let (_engine, namespace) = opened(&media);
    assert!(namespace.exists(&name(first)).unwrap());
}

/// Regression test: with only two fifths of the disk in use, overwriting keys was rejected after
/// some seconds.
#[test]
fn overwriting_is_never_rejected_on_a_half_full_disk() {
    for history_versions in [0, 8] {
        let media = SimMedia::new();
        let (_engine, namespace) = on_a_small_disk(&media, history_versions);
        for round in 0..20_u8 {
            for number in 0..400 {
                // In a different order each time.
                let number = number * usize::from(round * 2 + 1) % 400;
                let stored = set(&namespace, &name(number), &value(VALUE_BYTES, round));
                stored.unwrap_or_else(|error| panic!("{history_versions}, {round}: {error}"));
            }
        }
        let found = namespace.get_blocking(&name(7)).unwrap();
        assert_eq!(found.unwrap(), value(VALUE_BYTES, 19));
    }
}

/// Regression test: a start failed because there was no space for a new datafile.
#[test]
fn a_start_frees_the_space_it_needs() {
    let media = SimMedia::new();
    let (engine, namespace) = opened(&media);
    for number in 0..21 {
        set(&namespace, &name(number), &value(900, 1)).unwrap();
    }
    namespace.compact_now().unwrap();
    engine.close();
    drop(namespace);
    let names = media.list(Path::new(DIR)).unwrap();
    let lengths = names
        .iter()
        .filter_map(|name| media.contents(&Path::new(DIR).join(name)));
    media.inject(DiskFault::Capacity(
        lengths.map(|bytes| bytes.len() as u64).sum(),
    ));
    assert_eq!(media.space(Path::new(DIR)).unwrap().free_bytes, 0);
    let (_engine, namespace) = opened(&media);
    assert_eq!(namespace.usage().unwrap().keys, 21);
    assert!(delete(&namespace, &name(0)).unwrap());
}

/// Regression test: dropped versions used disk space until the next write.
#[test]
fn disabling_history_frees_its_space_at_once() {
    let media = SimMedia::new();
    let (_engine, namespace) = on_a_small_disk(&media, 8);
    for round in 0..8 {
        for number in 0..40 {
            set(&namespace, &name(number), &value(VALUE_BYTES, round)).unwrap();
        }
    }
    let before = namespace.usage().unwrap().datafile_bytes;
    namespace
        .change_settings(|settings| settings.history_versions = 0)
        .unwrap();
    block_until("space is given back", || {
        namespace.usage().unwrap().datafile_bytes <= before / 3
    });
}

/// Regression test: a value that is large compared to a datafile was always rejected, while its own
/// older versions filled the disk.
#[test]
fn a_large_value_can_use_the_space_it_replaces() {
    let media = SimMedia::new();
    let (_engine, namespace) = on_a_small_disk(&media, 8);
    for round in 0..20 {
        let value = vec![round; 700 << 10];
        set(&namespace, b"k", &value).unwrap();
        assert_eq!(namespace.get_blocking(b"k").unwrap().unwrap(), value);
    }
}

/// Regression test: an idle namespace kept its garbage, however full the disk was for others.
#[test]
fn idle_namespaces_free_space_for_others() {
    let media = SimMedia::new();
    let (engine, first) = on_a_small_disk(&media, 2);
    // Three keys, one of which is deleted. That is less garbage than compaction requires while
    // there is enough space.
    for number in 0..450 {
        set(&first, &name(number), &value(VALUE_BYTES, 1)).unwrap();
    }
    set(&first, &name(0), b"newer").unwrap();
    for number in (1..450).step_by(3) {
        delete(&first, &name(number)).unwrap();
    }
    let second = engine.add_namespace(NamespaceOptions::new("second", "/second"));
    let taken = fill(&second.unwrap(), 0);
    let needed = 300 * u64::from(VALUE_BYTES);
    let most = (DISK_BYTES - needed) / u64::from(VALUE_BYTES);
    assert!(taken as u64 > most * 4 / 5, "{taken} of {most}");
    let kept = first.history(&name(0), None).unwrap().unwrap();
    assert!(kept.previous.is_some(), "its history is its own");
}

/// Regression test: a namespace lost its history if it happened to be compacting while others
/// filled the disk.
#[test]
fn only_its_own_writes_cost_a_namespace_its_history() {
    let media = SimMedia::new();
    let (_engine, namespace) = on_a_small_disk(&media, 2);
    set(&namespace, b"k", b"older").unwrap();
    set(&namespace, b"k", b"newer").unwrap();
    let space = media.space(Path::new(DIR)).unwrap();
    let used_bytes = space.total_bytes - space.free_bytes;
    media.inject(DiskFault::Capacity(used_bytes + (200 << 10)));
    let keeps_history = || {
        namespace.compact_now().unwrap();
        let newest = namespace.history(b"k", None).unwrap().unwrap();
        newest.previous.is_some()
    };
    assert!(keeps_history());
    set(&namespace, b"other", b"value").unwrap();
    assert!(!keeps_history());
}

/// Regression test: FLUSH, which is the way to empty a full disk, needed space for a new datafile.
#[test]
fn a_disk_without_a_free_byte_can_be_flushed() {
    let media = SimMedia::new();
    let options = EngineOptions {
        datafile_bytes: 1 << 20,
        ..options(Arc::new(media.clone()))
    };
    let engine = Engine::open(options).unwrap();
    let namespace = engine.add_namespace(NamespaceOptions::new("ns", DIR));
    let namespace = namespace.unwrap();
    for number in 0..50 {
        set(&namespace, &name(number), &value(900, 1)).unwrap();
    }
    let space = media.space(Path::new(DIR)).unwrap();
    media.inject(DiskFault::Capacity(space.total_bytes - space.free_bytes));
    namespace.flush().unwrap();
    assert_eq!(namespace.key_count(), 0);
    let left = media.space(Path::new(DIR)).unwrap();
    assert!(left.free_bytes > 40_000, "{left:?}");
}

/// Regression test: a filesystem that reports no size was treated as full, so that every SET was
/// rejected.
#[test]
fn a_disk_of_unknown_size_can_be_filled_and_emptied() {
    let media = SimMedia::new();
    media.hide_size();
    let (_engine, namespace) = on_a_small_disk(&media, 0);
    let end = fill(&namespace, 0);
    let most = usize::try_from(DISK_BYTES).unwrap() / usize::from(VALUE_BYTES);
    assert!(end > most * 4 / 5, "{end} of {most}");
    for number in 0..end {
        assert!(delete(&namespace, &name(number)).unwrap());
    }
    // Free space is detected only by trying again.
    for number in 0..most / 2 {
        block_until("the disk has room", || {
            let stored = set(&namespace, &name(number), &value(VALUE_BYTES, 2));
            stored.inspect_err(|error| assert!(matches!(error, EngineError::NoSpace), "{error}"))
        });
    }
}

/// Regression test: if the free space could not be measured, every SET was rejected.
#[test]
fn a_disk_that_cannot_be_measured_is_not_full() {
    let media = SimMedia::new();
    let (_engine, namespace) = opened(&media);
    media.fail_space();
    set(&namespace, b"k", b"v").unwrap();
    media.inject(DiskFault::Capacity(0));
    let full = set(&namespace, b"k", &value(VALUE_BYTES, 1));
    assert!(matches!(full, Err(EngineError::NoSpace)), "{full:?}");
    assert_eq!(namespace.get_blocking(b"k").unwrap().unwrap(), b"v"[..]);
}
