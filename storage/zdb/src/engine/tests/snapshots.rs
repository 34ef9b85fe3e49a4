//! Opening with snapshots gives the same answers, whatever state the snapshots are in.

use super::{
    DIR, DiskFault, Engine, EngineError, Media, Mode, Model, NamespaceOptions, NamespaceSettings,
    SimMedia, assert_same, datafiles, delete, key, opened, options, set, value,
};
use crate::engine::entry::NamespaceCounters;
use crate::engine::manifest::Manifest;
use crate::engine::snapshot::{self, DatafileSnapshot};
use std::path::{Path, PathBuf};
use std::sync::Arc;

fn snapshots(media: &SimMedia) -> Vec<PathBuf> {
    let names = media.list(Path::new(DIR)).unwrap();
    names
        .iter()
        .filter(|name| name.ends_with(".idx"))
        .map(|name| Path::new(DIR).join(name))
        .collect()
}

/// A closed namespace with several datafiles and their snapshots.
fn closed() -> (SimMedia, Model) {
    let media = SimMedia::new();
    let (engine, namespace) = opened(&media);
    let mut model = Model::new();
    for k in 0..20 {
        set(&namespace, &key(k), &value(300, 200 + k)).unwrap();
        set(&namespace, &key(k), &value(400, k)).unwrap();
        model.insert(key(k), value(400, k));
    }
    delete(&namespace, &key(3)).unwrap();
    model.remove(&key(3));
    namespace.compact_now().unwrap();
    for k in 0..3 {
        set(&namespace, &key(k), &value(200, 100 + k)).unwrap();
        model.insert(key(k), value(200, 100 + k));
    }
    engine.close();
    drop(namespace);
    assert!(snapshots(&media).len() >= 2, "{:?}", snapshots(&media));
    (media, model)
}

#[test]
fn a_namespace_opened_by_snapshots_is_the_same() {
    let (media, model) = closed();
    let before = snapshots(&media);
    let (engine, namespace) = opened(&media);
    assert_same(&namespace, &model);
    // Entries covered by a snapshot were not read. Damage to them is found and reported by reads.
    engine.close();
    drop(namespace);
    let file = &datafiles(&media)[0];
    let stored = media.contents(file).unwrap();
    let at = stored
        .windows(100)
        .position(|bytes| bytes.iter().all(|byte| *byte == bytes[0]))
        .unwrap();
    media.flip(file, at as u64 + 50, 1);
    let (_engine, namespace) = opened(&media);
    assert!(namespace.damaged().is_empty(), "the datafile was read");
    let corrupt = (0..20).filter(|k| {
        matches!(
            namespace.get_blocking(&key(*k)),
            Err(EngineError::Corrupt(_))
        )
    });
    assert!(corrupt.count() <= 1);
    assert!(snapshots(&media).len() >= before.len());
}

#[test]
fn without_snapshots_the_datafiles_are_read() {
    let (media, model) = closed();
    for snapshot in snapshots(&media) {
        media.remove(&snapshot).unwrap();
    }
    let (_engine, namespace) = opened(&media);
    assert_same(&namespace, &model);
    // The snapshots are written again.
    namespace.compact_now().unwrap();
    assert!(!snapshots(&media).is_empty());
}

#[test]
fn a_snapshot_of_another_datafile_is_ignored() {
    let (media, model) = closed();
    let found = snapshots(&media);
    media.rename(&found[0], &found[1]).unwrap();
    let (_engine, namespace) = opened(&media);
    assert_same(&namespace, &model);
}

/// Everything that opening a namespace takes from a snapshot; `None` if the snapshot is rejected.
fn loaded(media: &SimMedia, path: &Path) -> Option<(u32, u64, u64, NamespaceCounters, Vec<u8>)> {
    let file = snapshot::file_number(path.file_name().unwrap().to_str().unwrap()).unwrap();
    let media: Arc<dyn Media> = Arc::new(media.clone());
    let found = DatafileSnapshot::open(&media, Path::new(DIR), file)?;
    let mut entries = Vec::new();
    found
        .visit(&mut |entry| entry.encode(&mut entries))
        .unwrap();
    Some((
        found.salt(),
        found.covered(),
        found.entries(),
        found.counters(),
        entries,
    ))
}

/// The entries from before the namespace was opened are read from the datafile, and all later ones are not.
#[test]
fn the_snapshot_of_a_filled_datafile_comes_from_memory_and_is_the_same() {
    let media = SimMedia::new();
    let (engine, namespace) = opened(&media);
    set(&namespace, b"before", b"1").unwrap();
    engine.close();
    drop(namespace);
    let (_engine, namespace) = opened(&media);
    for k in 1..=3 {
        set(&namespace, &key(k), &value(100, k)).unwrap();
        set(&namespace, b"marked", &value(100, k)).unwrap();
    }
    delete(&namespace, &key(2)).unwrap();
    namespace.jump().unwrap();

    let intact = media.clone_durable();
    let datafile = &datafiles(&media)[0];
    let stored = media.contents(datafile).unwrap();
    let header = stored.windows(6).position(|bytes| bytes == b"marked");
    media.flip(datafile, header.unwrap() as u64, 1);
    namespace.shared.store.write_snapshots(&|_| true);

    let path = datafile.with_extension("idx");
    let _ = intact.remove(&path);
    let (_engine, reopened) = opened(&intact);
    reopened.shared.store.write_snapshots(&|_| true);
    let expected = loaded(&intact, &path).unwrap();
    assert_eq!(expected.2, 8);
    assert_eq!(loaded(&media, &path), Some(expected));
}

/// A spinning disk loses 30 ms with each sync.
#[test]
fn the_manifest_and_the_snapshot_take_one_sync_each() {
    let media = SimMedia::new();
    let (_engine, namespace) = opened(&media);
    set(&namespace, &key(1), &value(400, 1)).unwrap();
    namespace.jump().unwrap();
    media.inject(DiskFault::FailSync(2));
    namespace.shared.store.write_manifest(|_| true).unwrap();
    namespace.shared.store.write_snapshots(&|_| true);
    let durable = media.clone_durable();
    assert!(loaded(&durable, &datafiles(&media)[0].with_extension("idx")).is_some());
    let durable: Arc<dyn Media> = Arc::new(durable);
    assert_eq!(Manifest::load(&durable, Path::new(DIR)).files.len(), 2);
}

/// Opening a namespace for every bit would be slow. So every bit is checked against the reader of snapshots, and one
/// bit of every third byte against the whole namespace.
#[test]
fn every_bit_of_a_snapshot_may_flip() {
    let (media, model) = closed();
    for path in snapshots(&media) {
        let intact = loaded(&media, &path).unwrap();
        let bytes = media.contents(&path).unwrap().len() as u64;
        for offset in 0..bytes {
            for bit in 0..8 {
                media.flip(&path, offset, 1 << bit);
                if let Some(accepted) = loaded(&media, &path) {
                    assert_eq!(accepted, intact, "bit {bit} of byte {offset} of {path:?}");
                }
                media.flip(&path, offset, 1 << bit);
            }
        }
        for offset in (0..bytes).step_by(3) {
            // The namespace replaces a damaged snapshot, so each flip needs its own copy of the disk.
            let copy = media.clone_durable();
            assert!(copy.exists(&path));
            copy.flip(&path, offset, 1 << (offset % 8));
            let (engine, namespace) = opened(&copy);
            assert_same(&namespace, &model);
            assert!(namespace.damaged().is_empty());
            engine.close();
        }
    }
}

#[test]
fn a_shortened_datafile_is_reported() {
    let (media, model) = closed();
    let file = &datafiles(&media)[0];
    let cut = media.contents(file).unwrap().len() as u64 / 2;
    media
        .open(file, qsfs_disk::media::OpenMode::ReadWrite)
        .unwrap()
        .truncate(cut)
        .unwrap();
    let (_engine, namespace) = opened(&media);
    assert!(!namespace.damaged().is_empty());
    for (key, wanted) in &model {
        match namespace.get_blocking(key) {
            Ok(found) => assert_eq!(found.as_deref(), Some(&wanted[..])),
            Err(error) => assert!(matches!(error, EngineError::Corrupt(_)), "{error}"),
        }
    }
}

#[test]
fn a_full_disk_costs_only_the_snapshot() {
    let (media, model) = closed();
    for snapshot in snapshots(&media) {
        media.remove(&snapshot).unwrap();
    }
    let (engine, namespace) = opened(&media);
    media.inject(DiskFault::Capacity(1));
    namespace.compact_now().ok();
    assert_same(&namespace, &model);
    engine.close();
    drop(namespace);
    media.inject(DiskFault::Healthy);
    let (_engine, namespace) = opened(&media);
    assert_same(&namespace, &model);
}

/// Ids are never reused and none is skipped. Updates use up an id as well, before and after a
/// restart or crash.
#[test]
fn ids_continue_after_a_restart() {
    let media = SimMedia::new();
    let open = |media: &SimMedia| {
        let engine = Engine::open(options(Arc::new(media.clone()))).unwrap();
        let namespace = engine.add_namespace(NamespaceOptions {
            settings: NamespaceSettings {
                mode: Mode::Sequential,
                ..NamespaceSettings::default()
            },
            ..NamespaceOptions::new("ns", DIR)
        });
        (engine, namespace.unwrap())
    };
    let id = |number: u64| number.to_le_bytes().to_vec();
    let (engine, namespace) = open(&media);
    for number in 0..40 {
        assert_eq!(
            set(&namespace, b"", &[7; 200]).unwrap().unwrap(),
            id(number)
        );
    }
    // Ids 40 and 41 are used up.
    set(&namespace, &id(3), b"new").unwrap();
    set(&namespace, &id(4), b"new").unwrap();
    delete(&namespace, &id(4)).unwrap();
    namespace.compact_now().unwrap();
    let crashed = media.clone_durable();
    engine.close();
    for media in [crashed, media.clone_durable()] {
        let (engine, namespace) = open(&media);
        assert_eq!(set(&namespace, b"", b"next").unwrap().unwrap(), id(42));
        set(&namespace, &id(3), b"newer").unwrap();
        engine.close();
        let (_engine, namespace) = open(&media);
        assert_eq!(set(&namespace, b"", b"next").unwrap().unwrap(), id(44));
    }
}

/// Regression test: zdbfs keeps its header under id 0 of a namespace that it flushes repeatedly.
/// Ids continued after a flush, so the header got another id and the next mount failed.
#[test]
fn a_flush_restarts_ids() {
    let media = SimMedia::new();
    let engine = Engine::open(options(Arc::new(media.clone()))).unwrap();
    let sequential = NamespaceOptions {
        settings: NamespaceSettings {
            mode: Mode::Sequential,
            ..NamespaceSettings::default()
        },
        ..NamespaceOptions::new("ns", DIR)
    };
    let namespace = engine.add_namespace(sequential).unwrap();
    let mut engine = engine;
    let mut namespace = namespace;
    for reopened in [false, true, true] {
        for number in 0..5_u64 {
            let id = set(&namespace, b"", &value(300, 1)).unwrap().unwrap();
            assert_eq!(id, number.to_le_bytes()[..]);
        }
        // An update uses up an id as well.
        set(&namespace, &0_u64.to_le_bytes(), b"header").unwrap();
        engine.close();
        drop(namespace);
        (engine, namespace) = opened(&media);
        assert_eq!(namespace.usage().unwrap().next_id, 6);
        namespace.flush().unwrap();
        if reopened {
            engine.close();
            drop(namespace);
            (engine, namespace) = opened(&media);
        }
        assert_eq!(namespace.usage().unwrap().next_id, 0);
    }
}
