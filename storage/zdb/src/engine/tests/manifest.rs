//! Missing and truncated datafiles are reported at every start until the namespace is flushed.

use super::{
    DIR, Engine, EngineError, Media, Mode, NamespaceOptions, NamespaceSettings, SimMedia,
    datafiles, delete, opened, options, set,
};
use crate::engine::Namespace;
use crate::engine::settings::save_file;
use bytes::Bytes;
use qsfs_disk::datafile::DatafileHeader;
use qsfs_disk::media::OpenMode;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Three datafiles: an older value of `a`; entries that replace and delete keys; `last`.
fn closed(with_snapshots: bool) -> SimMedia {
    let media = SimMedia::new();
    let (engine, namespace) = opened(&media);
    set(&namespace, b"a", b"old").unwrap();
    set(&namespace, b"gone", b"x").unwrap();
    namespace.jump().unwrap();
    set(&namespace, b"a", &[b'n'; 300]).unwrap();
    delete(&namespace, b"gone").unwrap();
    namespace.jump().unwrap();
    set(&namespace, b"last", b"one").unwrap();
    if with_snapshots {
        namespace.compact_now().unwrap();
    }
    engine.close();
    media
}

/// The datafile with the current value of `a`.
fn newer(media: &SimMedia) -> PathBuf {
    let files = datafiles(media).into_iter();
    let mut holding = files.filter(|file| {
        let contents = media.contents(file).unwrap();
        contents.windows(9).any(|bytes| bytes == b"nnnnnnnnn")
    });
    holding.next_back().unwrap()
}

fn truncate(media: &SimMedia, file: &Path, bytes: u64) {
    let opened = media.open(file, OpenMode::ReadWrite).unwrap();
    opened.truncate(bytes).unwrap();
    opened.sync_data().unwrap();
}

fn assert_reported(media: &SimMedia) {
    for start in 0..3 {
        let (engine, namespace) = opened(media);
        assert!(!namespace.damaged().is_empty(), "start {start}");
        assert_eq!(
            namespace.get_blocking(b"last").unwrap().unwrap(),
            "one",
            "the others go on"
        );
        set(&namespace, b"more", &[start; 5]).unwrap();
        namespace.compact_now().unwrap();
        engine.close();
    }
    let (engine, namespace) = opened(media);
    namespace.flush().unwrap();
    assert!(namespace.damaged().is_empty());
    engine.close();
    let (_engine, namespace) = opened(media);
    assert!(namespace.damaged().is_empty());
    assert_eq!(namespace.key_count(), 0);
}

#[test]
fn a_truncated_datafile_is_reported() {
    for bytes in [0, 10, 64, 70, 150, 300] {
        let media = closed(false);
        let file = newer(&media);
        assert!(media.contents(&file).unwrap().len() as u64 > bytes);
        truncate(&media, &file, bytes);
        assert_reported(&media);
    }
}

#[test]
fn a_missing_datafile_is_reported() {
    let media = closed(false);
    let file = newer(&media);
    media.remove(&file).unwrap();
    assert_reported(&media);
}

/// Manifests of kind 1 have no salts.
#[test]
fn a_manifest_of_version_1_is_read() {
    let media = closed(false);
    let file = newer(&media);
    let mut list = [100_u64.to_le_bytes(), 0_u64.to_le_bytes()].concat();
    for number in (0_u32..).take(datafiles(&media).len()) {
        list.extend_from_slice(&number.to_le_bytes());
        list.extend_from_slice(&70_u64.to_le_bytes());
    }
    let header = DatafileHeader {
        purpose: *b"ZDBL",
        id: 0,
    };
    let disk: Arc<dyn Media> = Arc::new(media.clone());
    save_file(&disk, Path::new(DIR), "datafiles", header, (1, &list)).unwrap();
    let (engine, namespace) = opened(&media);
    assert!(namespace.damaged().is_empty());
    engine.close();
    save_file(&disk, Path::new(DIR), "datafiles", header, (1, &list)).unwrap();
    media.remove(&file).unwrap();
    assert_reported(&media);
}

/// The snapshot still tells which entries the datafile had.
#[test]
fn entries_of_a_missing_datafile_are_errors() {
    let media = closed(true);
    let file = newer(&media);
    assert!(media.exists(&file.with_extension("idx")));
    media.remove(&file).unwrap();
    for _ in 0..2 {
        let (engine, namespace) = opened(&media);
        let found = namespace.get_blocking(b"a");
        assert!(matches!(found, Err(EngineError::Corrupt(_))), "{found:?}");
        assert_eq!(namespace.get_blocking(b"gone").unwrap(), None);
        engine.close();
    }
    let (_engine, namespace) = opened(&media);
    set(&namespace, b"a", b"anew").unwrap();
    namespace.compact_now().unwrap();
    assert_eq!(namespace.get_blocking(b"a").unwrap().unwrap(), "anew");
}

#[test]
fn ids_are_not_reused_after_losing_all_datafiles() {
    let open = |media: &SimMedia| -> (Engine, Arc<Namespace>) {
        let engine = Engine::open(options(Arc::new(media.clone()))).unwrap();
        let settings = NamespaceSettings {
            mode: Mode::Sequential,
            ..NamespaceSettings::default()
        };
        let namespace = engine.add_namespace(NamespaceOptions {
            settings,
            ..NamespaceOptions::new("ns", DIR)
        });
        (engine, namespace.unwrap())
    };
    let media = SimMedia::new();
    let (engine, namespace) = open(&media);
    for _ in 0..5 {
        set(&namespace, b"", b"value").unwrap();
    }
    engine.close();
    for file in datafiles(&media) {
        media.remove(&file).unwrap();
    }
    let (_engine, namespace) = open(&media);
    assert!(!namespace.damaged().is_empty());
    let next = set(&namespace, b"", b"value").unwrap();
    assert_eq!(next, Some(Bytes::copy_from_slice(&5_u64.to_le_bytes())));
}
