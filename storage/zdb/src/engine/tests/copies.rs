//! Where compaction places its copies, and that all of them are counted.

use super::{
    DIR, DiskFault, EngineOptions, NamespaceOptions, SimMedia, datafiles, delete, options, set,
    value,
};
use crate::engine::{Engine, EngineError, Namespace};
use qsfs_disk::media::Media;
use qsfs_wait::block_until;
use std::path::Path;
use std::sync::Arc;

fn with_datafiles_of(media: &SimMedia, datafile_bytes: u64) -> (Engine, Arc<Namespace>) {
    let options = EngineOptions {
        datafile_bytes,
        ..options(Arc::new(media.clone()))
    };
    let engine = Engine::open(options).unwrap();
    let namespace = engine.add_namespace(NamespaceOptions::new("ns", DIR));
    (engine, namespace.unwrap())
}

/// Regression test: every compaction left a datafile with a few long-lived keys. After a day of
/// overwriting there were thousands, all open.
#[test]
fn long_lived_keys_share_datafiles() {
    let media = SimMedia::new();
    let (engine, namespace) = with_datafiles_of(&media, 64 << 10);
    let lasting = |number: u16| format!("lasting {number}").into_bytes();
    for number in 0..300 {
        set(&namespace, &lasting(number), b"value").unwrap();
        for round in 0..12 {
            set(&namespace, b"often", &value(6000, round)).unwrap();
        }
        namespace.compact_now().unwrap();
    }
    let files = datafiles(&media).len();
    assert!(files < 20, "{files} datafiles for 300 small keys");
    engine.close();
    drop(namespace);
    let (_engine, namespace) = with_datafiles_of(&media, 64 << 10);
    for number in 0..300 {
        assert!(namespace.exists(&lasting(number)).unwrap());
    }
}

/// NSJUMP, restarts and flushes leave small datafiles without garbage.
#[test]
fn small_datafiles_are_merged() {
    let media = SimMedia::new();
    let (_engine, namespace) = with_datafiles_of(&media, 64 << 10);
    for number in 0..100 {
        set(&namespace, &[number], b"value").unwrap();
        namespace.jump().unwrap();
    }
    namespace.compact_now().unwrap();
    let files = datafiles(&media).len();
    assert!(files < 20, "{files} datafiles for 100 small keys");
    assert_eq!(namespace.key_count(), 100);
}

/// Regression test: the disk ran full between two syncs of a compaction. The copies since the first
/// sync existed but were not counted, so their keys reappeared after they had been deleted.
#[test]
fn keys_deleted_after_an_interrupted_compaction_stay_deleted() {
    let media = SimMedia::new();
    let (engine, namespace) = with_datafiles_of(&media, 16 << 20);
    for number in 0..200 {
        set(&namespace, &[number], &vec![number; 70_000]).unwrap();
    }
    let first = datafiles(&media)[0].clone();
    namespace.jump().unwrap();
    // The manifest.
    namespace.compact_now().unwrap();
    for number in (0..200).filter(|number| number % 2 == 1) {
        delete(&namespace, &[number]).unwrap();
    }
    // The new datafile, then the first copies.
    media.allow_syncs(Some(1));
    let compacting = Arc::clone(&namespace);
    let compaction = std::thread::spawn(move || compacting.compact_now());
    block_until("copies are synced", || media.syncs_held() > 0);
    let space = media.space(Path::new(DIR)).unwrap();
    let used = space.total_bytes - space.free_bytes;
    media.inject(DiskFault::Capacity(used + (1 << 20)));
    media.allow_syncs(None);
    let refused = compaction.join().unwrap();
    assert!(matches!(refused, Err(EngineError::NoSpace)), "{refused:?}");
    media.inject(DiskFault::Healthy);
    for number in (128..200).step_by(2) {
        assert!(delete(&namespace, &[number]).unwrap());
    }
    namespace.compact_now().unwrap();
    assert!(!media.exists(&first));
    namespace.jump().unwrap();
    namespace.compact_now().unwrap();
    engine.close();
    drop(namespace);
    let (_engine, namespace) = with_datafiles_of(&media, 16 << 20);
    let keys = namespace.keys_after(None, 1000).unwrap().keys;
    let found: Vec<u8> = keys.iter().map(|stat| stat.key[0]).collect();
    let wanted: Vec<u8> = (0..128).step_by(2).collect();
    assert_eq!(found, wanted);
}
