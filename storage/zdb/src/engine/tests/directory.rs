//! A removed directory and a disk filled by others are detected although not every commit checks
//! for them.

use super::{
    DIR, DiskFault, Engine, EngineError, EngineOptions, Media, Namespace, NamespaceOptions,
    SimMedia, datafiles, key, opened, options, set, value,
};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Set keys until one is rejected, and return the error.
fn set_until_refused(namespace: &Namespace) -> EngineError {
    let deadline = Instant::now() + Duration::from_secs(20);
    for round in (0..=u8::MAX).cycle() {
        assert!(Instant::now() < deadline, "it is noticed");
        if let Err(error) = set(namespace, &key(round % 8), &value(900, round)) {
            return error;
        }
    }
    unreachable!("the loop has no end of its own")
}

fn with_reserve(media: &SimMedia, reserve_bytes: u64) -> (Engine, Arc<Namespace>) {
    let options = EngineOptions {
        reserve_bytes,
        ..options(Arc::new(media.clone()))
    };
    let engine = Engine::open(options).unwrap();
    let namespace = engine.add_namespace(NamespaceOptions::new("ns", DIR));
    (engine, namespace.unwrap())
}

#[test]
fn writes_notice_a_removed_directory() {
    for replaced in [false, true] {
        let media = SimMedia::new();
        let (_engine, namespace) = opened(&media);
        set(&namespace, b"a", b"1").unwrap();
        media.remove_tree(Path::new(DIR));
        if replaced {
            media.create_dir_all(Path::new(DIR)).unwrap();
        }
        let refused = set_until_refused(&namespace);
        assert!(matches!(refused, EngineError::Gone { .. }), "{refused}");
        let again = set(&namespace, b"b", b"2");
        assert!(matches!(again, Err(EngineError::Gone { .. })), "{again:?}");
        // No datafile was created in the directory that now has the name.
        assert!(!replaced || datafiles(&media).is_empty());
    }
}

#[test]
fn no_datafile_is_created_in_a_replaced_directory() {
    let media = SimMedia::new();
    let (_engine, namespace) = opened(&media);
    let outcomes: Vec<_> = (0..5)
        .map(|round| {
            if round == 1 {
                media.remove_tree(Path::new(DIR));
                media.create_dir_all(Path::new(DIR)).unwrap();
            }
            // Each value fills a datafile.
            set(&namespace, &key(round), &value(4000, round))
        })
        .collect();
    assert!(outcomes[0].is_ok());
    for outcome in &outcomes[1..] {
        assert!(
            matches!(outcome, Err(EngineError::Gone { .. })),
            "{outcome:?}"
        );
    }
    assert!(datafiles(&media).is_empty());
}

#[test]
fn changes_of_free_space_by_others_are_noticed() {
    let reserve = 1 << 30;
    let media = SimMedia::new();
    let (_engine, namespace) = with_reserve(&media, reserve);
    for round in 0..3 {
        set(&namespace, b"a", &[round]).unwrap();
        // The value would fit, but only by using the reserve.
        media.inject(DiskFault::Capacity(reserve / 2));
        let refused = set_until_refused(&namespace);
        assert!(matches!(refused, EngineError::NoSpace), "{refused}");
        media.inject(DiskFault::Healthy);
        set(&namespace, b"b", &[round]).unwrap();
    }
}

#[test]
fn the_reserve_stays_free() {
    let media = SimMedia::new();
    media.inject(DiskFault::Capacity(1 << 20));
    // The reserve is a 64th of the disk plus one datafile.
    let (_engine, namespace) = with_reserve(&media, 1 << 30);
    let mut stored = 0;
    let refused = loop {
        let key = format!("{stored:04}");
        match set(&namespace, key.as_bytes(), &value(3000, 1)) {
            Ok(_) => stored += 1,
            Err(error) => break error,
        }
    };
    assert!(matches!(refused, EngineError::NoSpace), "{refused}");
    let left = media.space(Path::new(DIR)).unwrap().free_bytes;
    // The datafile header and the counters are not part of an entry.
    assert!((19 << 10..24 << 10).contains(&left), "{left}, {stored}");
}
