//! Loses a whole block of a datafile without a snapshot: no wrong answers, and deleted keys stay
//! deleted.

use super::{DIR, Engine, EngineError, Namespace, SimMedia, datafiles, delete, options, set};
use crate::engine::{EngineOptions, NamespaceOptions};
use bytes::Bytes;
use qsfs_disk::media::Media;
use qsfs_wait::block_until;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

const BLOCK: usize = 4096;

fn opened(media: &SimMedia) -> (Engine, Arc<Namespace>) {
    let options = EngineOptions {
        datafile_bytes: 4 << 20,
        ..options(Arc::new(media.clone()))
    };
    let engine = Engine::open(options).unwrap();
    let namespace = engine.add_namespace(NamespaceOptions::new("ns", DIR));
    (engine, namespace.unwrap())
}

type Model = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// Write entries so that most keys have an older value and some are deleted.
fn fill(namespace: &Namespace, entries: usize) -> Model {
    let mut model = Model::new();
    for number in 0..entries {
        let key = format!("key-{:03}", number * 7 % 331).into_bytes();
        if number % 5 == 4 && model.get(&key).is_some_and(Option::is_some) {
            delete(namespace, &key).unwrap();
            model.insert(key, None);
        } else {
            let value = format!("{number:-<width$}", width = 20 + number * 13 % 300).into_bytes();
            set(namespace, &key, &value).unwrap();
            model.insert(key, Some(value));
        }
    }
    model
}

fn lose(media: &SimMedia, file: &Path, at: usize, bytes: usize) {
    let contents = media.contents(file).unwrap();
    for (offset, byte) in contents.iter().enumerate().skip(at).take(bytes) {
        media.flip(file, offset as u64, *byte);
    }
}

/// Number of keys reported as damaged. All other answers must be right.
fn check(namespace: &Namespace, model: &Model, at: usize) -> usize {
    let mut harmed = 0;
    for (key, wanted) in model {
        match namespace.get_blocking(key) {
            Ok(found) => assert_eq!(found.as_deref(), wanted.as_deref(), "{key:?}, lost: {at}"),
            Err(EngineError::Corrupt(_)) => harmed += 1,
            Err(other) => panic!("{other}"),
        }
    }
    harmed
}

#[test]
fn a_lost_block_is_never_a_wrong_answer() {
    let media = SimMedia::new();
    let (_engine, namespace) = opened(&media);
    let model = fill(&namespace, 1500);
    let file = &datafiles(&media)[0];
    let (_, length) = namespace.active_datafile();
    let length = usize::try_from(length).unwrap();
    // About 80 recent entries have no header copies yet.
    let said = length / BLOCK - 8;
    assert!(said > 40, "{length} bytes");
    let mut harmed = 0;
    for block in 1..said {
        let after = media.clone_durable();
        lose(&after, file, block * BLOCK, BLOCK);
        let (engine, namespace) = opened(&after);
        let found = check(&namespace, &model, block);
        // Damage to unneeded entries counts as repaired.
        assert!(found <= namespace.damaged().len());
        harmed += found;
        // A reload finds the same.
        if block % 10 == 0 {
            namespace.reload().unwrap();
            check(&namespace, &model, block);
        }
        engine.close();
    }
    assert!(harmed > 100, "{harmed}");
}

/// Header copies are written while the namespace is idle. Then a crash follows.
#[test]
fn header_copies_are_written_when_idle() {
    let media = SimMedia::new();
    let (_engine, namespace) = opened(&media);
    let model = fill(&namespace, 60);
    let (_, written) = namespace.active_datafile();
    block_until("the headers are written again", || {
        namespace.active_datafile().1 != written
    });
    // The copies become durable with the next sync.
    set(&namespace, b"another", b"one").unwrap();
    let file = &datafiles(&media)[0];
    let after = media.clone_durable();
    lose(&after, file, BLOCK, BLOCK);
    let (_engine, namespace) = opened(&after);
    assert!(check(&namespace, &model, 1) > 5);
    assert_eq!(
        namespace.get_blocking(b"another").unwrap(),
        Some(Bytes::from_static(b"one"))
    );
    assert!(after.exists(file));
}

/// After a crash, the next start writes the header copies that are missing.
#[test]
fn missing_header_copies_are_written_after_a_crash() {
    let media = SimMedia::new();
    let (_engine, namespace) = opened(&media);
    let mut model = fill(&namespace, 60);
    let crashed = media.clone_durable();
    let (_engine, namespace) = opened(&crashed);
    for number in 0..100_u8 {
        let (key, value) = (vec![b'l', number], vec![number; 100]);
        set(&namespace, &key, &value).unwrap();
        model.insert(key, Some(value));
    }
    let file = &datafiles(&crashed)[0];
    let after = crashed.clone_durable();
    lose(&after, file, BLOCK, BLOCK);
    let (_engine, namespace) = opened(&after);
    assert!(check(&namespace, &model, 1) > 5);
}

/// Compacted entries are in a datafile that still receives copies and has no snapshot yet.
#[test]
fn a_lost_block_of_compacted_entries_is_never_a_wrong_answer() {
    let media = SimMedia::new();
    let (_engine, namespace) = opened(&media);
    let mut model = fill(&namespace, 900);
    namespace.jump().unwrap();
    for number in 0..331 {
        let key = format!("key-{number:03}").into_bytes();
        if number % 2 != 0 && model.get(&key).is_some_and(Option::is_some) {
            set(&namespace, &key, b"newer").unwrap();
            model.insert(key, Some(b"newer".to_vec()));
        }
    }
    // These keys would reappear without the header copies.
    let older = datafiles(&media)[0].clone();
    namespace.compact_now().unwrap();
    assert!(!media.exists(&older));
    let file = datafiles(&media).pop().unwrap();
    assert!(!media.exists(&file.with_extension("idx")));
    let length = media.contents(&file).unwrap().len();
    let mut harmed = 0;
    // Headers next to the last frame of copies are lost with it.
    for block in 0..length / BLOCK - 2 {
        let after = media.clone_durable();
        lose(&after, &file, block * BLOCK, BLOCK);
        let (_engine, namespace) = opened(&after);
        harmed += check(&namespace, &model, block);
    }
    assert!(harmed > 20, "{harmed} of {length} bytes");
}

#[test]
fn a_lost_block_leaves_one_of_two_copies_of_a_journal() {
    let key = |journal: u8, shard: u8| [&b"q1"[..], &[journal; 40], &[0, shard], &[0; 4]].concat();
    let value = |journal: u8| vec![journal; 300 + 450 * usize::from(journal)];
    let media = SimMedia::new();
    let (_engine, namespace) = opened(&media);
    // Maintenance writes the manifest, which has the salt of the first block.
    namespace.compact_now().unwrap();
    for journal in 0..12 {
        set(&namespace, &key(journal, 0), &value(journal)).unwrap();
        if journal % 2 == 1 {
            // These two copies become neighbours only through the compaction.
            set(&namespace, b"garbage", &vec![journal; 50_000]).unwrap();
        }
        set(&namespace, &key(journal, 2), &value(journal)).unwrap();
    }
    delete(&namespace, b"garbage").unwrap();
    let lose_each_block = |file: &Path| {
        let contents = media.contents(file).unwrap();
        for block in 0..=contents.iter().rposition(|byte| *byte != 0).unwrap() / BLOCK {
            let after = media.clone_durable();
            lose(&after, file, block * BLOCK, BLOCK);
            let (engine, namespace) = opened(&after);
            for journal in 0..12 {
                let copies =
                    [0, 2].map(|shard| namespace.get_blocking(&key(journal, shard)).ok().flatten());
                assert!(
                    copies.contains(&Some(value(journal).into())),
                    "journal {journal}, block {block} of {file:?}"
                );
            }
            engine.close();
        }
    };
    let first = datafiles(&media).remove(0);
    lose_each_block(&first);
    namespace.jump().unwrap();
    namespace.compact_now().unwrap();
    assert!(!media.exists(&first));
    lose_each_block(&datafiles(&media).pop().unwrap());
}
