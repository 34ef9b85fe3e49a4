//! Disk faults other than flipped bits: a lost block with a header, and unreadable sectors.

use super::{
    DIR, DiskFault, Engine, EngineError, Media, Model, Namespace, SimMedia, datafiles, delete, key,
    open, opened, set, value,
};
use std::path::{Path, PathBuf};
use std::sync::Arc;

const BLOCK: usize = 4096;

/// A namespace with a few datafiles, in which most keys have an older value or were deleted.
/// Returns its largest datafile as well.
fn filled(with_snapshots: bool) -> (SimMedia, Model, PathBuf) {
    let media = SimMedia::new();
    let (engine, namespace) = large(&media);
    let mut model = Model::new();
    for round in 0..3 {
        for k in 0..120 {
            let value = value(100 + u16::from(k) + round * 10, k + 1);
            set(&namespace, &key(k), &value).unwrap();
            model.insert(key(k), value);
        }
    }
    for k in 0..20 {
        delete(&namespace, &key(k * 6)).unwrap();
        model.remove(&key(k * 6));
    }
    if with_snapshots {
        namespace.jump().unwrap();
        namespace.compact_now().unwrap();
    }
    engine.close();
    let length = |file: &PathBuf| media.contents(file).unwrap().len();
    let file = datafiles(&media).into_iter().max_by_key(length).unwrap();
    (media, model, file)
}

fn large(media: &SimMedia) -> (Engine, Arc<Namespace>) {
    let options = super::EngineOptions {
        datafile_bytes: 1 << 20,
        ..super::options(Arc::new(media.clone()))
    };
    let engine = Engine::open(options).unwrap();
    let namespace = engine.add_namespace(super::NamespaceOptions::new("ns", DIR));
    (engine, namespace.unwrap())
}

/// Number of damaged keys. All other answers must be right.
fn harmed(namespace: &Namespace, model: &Model) -> usize {
    let wrong = |k: &u8| match namespace.get_blocking(&key(*k)) {
        Ok(found) => {
            assert_eq!(
                found.as_deref(),
                model.get(&key(*k)).map(|value| &value[..])
            );
            false
        }
        Err(error) => {
            assert!(matches!(error, EngineError::Corrupt(_)), "{error}");
            true
        }
    };
    (0..120).filter(wrong).count()
}

/// Regression test: losing the first block of a datafile lost all its entries, and none of their
/// keys was reported as damaged.
#[test]
fn losing_the_first_block_of_a_datafile_loses_only_that_block() {
    for with_snapshots in [true, false] {
        for lost in [1, 64, BLOCK] {
            let (media, model, file) = filled(with_snapshots);
            for at in 0..lost {
                media.flip(&file, at as u64, 0x5a);
            }
            let (engine, namespace) = large(&media);
            let found = harmed(&namespace, &model);
            let most = if lost == BLOCK { 40 } else { 0 };
            assert!(found <= most, "{found} keys for {lost} bytes");
            assert!(lost == 1 || !namespace.damaged().is_empty());
            namespace.reload().unwrap();
            assert_eq!(harmed(&namespace, &model), found);
            engine.close();
            let (_engine, namespace) = large(&media);
            assert_eq!(harmed(&namespace, &model), found);
        }
    }
}

/// Regression test: a single unreadable sector prevented the namespace from opening and compaction
/// from continuing.
#[test]
fn unreadable_sectors_damage_only_their_own_entries() {
    for with_snapshots in [true, false] {
        let (whole, model, file) = filled(with_snapshots);
        let blocks = whole.contents(&file).unwrap().len() / BLOCK;
        assert!(blocks > 3, "{blocks}");
        for block in 0..=blocks {
            let media = whole.clone_durable();
            media.harm(&file, block * BLOCK..(block + 1) * BLOCK);
            let (engine, namespace) = large(&media);
            let found = harmed(&namespace, &model);
            assert!(found < 45, "{found} keys in block {block} of {blocks}");
            for k in 0..120 {
                set(&namespace, &key(k), b"anew").unwrap();
            }
            namespace.jump().unwrap();
            namespace.compact_now().unwrap();
            assert!(!media.exists(&file), "nothing in it is needed any more");
            engine.close();
        }
    }
}

/// Regression test: a reload treated the latest entries as torn and returned the previous values.
#[test]
fn a_reload_treats_invalid_bytes_as_damage() {
    let media = SimMedia::new();
    let (_engine, namespace) = opened(&media);
    set(&namespace, b"a", b"old").unwrap();
    set(&namespace, b"a", &[7; 900]).unwrap();
    let file = &datafiles(&media)[0];
    let stored = media.contents(file).unwrap();
    let at = stored.windows(4).position(|bytes| bytes == [7; 4]).unwrap();
    for byte in 0..100 {
        media.flip(file, (at + byte) as u64, 0x5a);
    }
    for _ in 0..2 {
        let found = namespace.get_blocking(b"a");
        assert!(matches!(found, Err(EngineError::Corrupt(_))), "{found:?}");
        namespace.reload().unwrap();
    }
}

/// Regression test: a reload lost what the start had learned from the snapshot.
#[test]
fn a_reload_reports_missing_datafiles() {
    let (media, model, file) = filled(true);
    media.remove(&file).unwrap();
    let (_engine, namespace) = large(&media);
    let found = harmed(&namespace, &model);
    assert!(found > 50, "{found}");
    namespace.reload().unwrap();
    assert_eq!(harmed(&namespace, &model), found);
}

/// Regression test: after a failed sync, the kernel shows data that the disk does not have, and
/// later syncs do not write it. The namespace was reopened, as its error message advises, treated
/// that data as durable, and lost it in the next power failure.
#[test]
fn data_found_after_a_failed_sync_survives_a_power_failure() {
    for failing in 0..2 {
        let media = SimMedia::new();
        let (engine, namespace) = opened(&media);
        set(&namespace, b"a", b"1").unwrap();
        media.inject(DiskFault::FailSync(failing));
        let refused = (0..3).find_map(|k| set(&namespace, &key(k), b"2").err());
        assert!(matches!(refused, Some(EngineError::Stopped { .. })));
        engine.close();
        drop((engine, namespace));
        // The process ends; the machine keeps running.
        let (_engine, namespace) = open(&media).unwrap();
        let there = |namespace: &Namespace| -> Vec<bool> {
            let keys = (0..3).map(key);
            keys.map(|key| namespace.exists(&key).unwrap()).collect()
        };
        let before = there(&namespace);
        // An unchanged value is acknowledged without a write.
        set(&namespace, &key(0), b"2").unwrap();
        set(&namespace, b"b", b"3").unwrap();
        for seed in 0..5 {
            let after = media.clone_durable().restart(seed);
            let (_engine, namespace) = opened(&after);
            assert!(namespace.damaged().is_empty(), "{:?}", namespace.damaged());
            assert_eq!(there(&namespace)[1..], before[1..]);
            for name in [&b"a"[..], &key(0), b"b"] {
                assert!(namespace.get_blocking(name).unwrap().is_some(), "{name:?}");
            }
        }
    }
}

/// Regression test: both copies of the settings were in one sector, and without them the namespace
/// cannot be read.
#[test]
fn settings_are_restored_from_their_copy() {
    let marker = Path::new(DIR).join("namespace");
    for unreadable in [false, true] {
        let (media, model, _) = filled(true);
        let (engine, namespace) = large(&media);
        namespace
            .change_settings(|settings| settings.maxsize_bytes = 1 << 30)
            .unwrap();
        engine.close();
        let bytes = media.contents(&marker).unwrap().len();
        match unreadable {
            true => media.harm(&marker, 0..bytes),
            false => (0..bytes).for_each(|at| media.flip(&marker, at as u64, 0x5a)),
        }
        for _ in 0..2 {
            let (engine, namespace) = large(&media);
            assert_eq!(namespace.settings().maxsize_bytes, 1 << 30);
            assert_eq!(harmed(&namespace, &model), 0);
            engine.close();
        }
    }
}

#[test]
fn an_unverified_read_lacks_only_the_unreadable_block() {
    let media = SimMedia::new();
    let (_engine, namespace) = large(&media);
    let value: Vec<u8> = (1..=251).cycle().take(10 * BLOCK).collect();
    set(&namespace, &key(1), &value).unwrap();
    assert_eq!(namespace.get_unverified(&key(1)).unwrap().unwrap(), value);
    assert_eq!(namespace.get_unverified(&key(2)).unwrap(), None);

    let file = datafiles(&media).pop().unwrap();
    media.harm(&file, 4 * BLOCK..4 * BLOCK + 512);
    assert!(matches!(
        namespace.get_blocking(&key(1)),
        Err(EngineError::Corrupt(_))
    ));
    let left = namespace.get_unverified(&key(1)).unwrap().unwrap();
    let hole = left.iter().position(|byte| *byte == 0).unwrap();
    let mut expected = value;
    expected[hole..hole + BLOCK].fill(0);
    assert!(left == expected);
}

/// Without a snapshot, an extraction did not find a value whose header was in a bad sector.
#[test]
fn a_read_only_listing_has_the_entries_whose_headers_are_lost() {
    let (media, _, file) = filled(false);
    let dir = tempfile::tempdir().unwrap();
    let list = |contents: &[u8]| {
        std::fs::write(dir.path().join(file.file_name().unwrap()), contents).unwrap();
        let namespace = crate::internal::ReadOnlyNamespace::new(dir.path());
        let mut entries = Vec::new();
        let listed = namespace.list(namespace.datafiles().unwrap()[0], &mut |entry| {
            entries.push((entry.value_offset, entry.key.to_vec()));
        });
        entries.sort_unstable();
        (entries, listed.is_ok())
    };
    let mut contents = media.contents(&file).unwrap();
    let (all, _) = list(&contents);
    assert!(all.len() > 100);
    contents[BLOCK..BLOCK + 512].fill(0);
    assert_eq!(list(&contents), (all, false));
}
