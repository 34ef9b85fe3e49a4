//! Namespaces with many datafiles: packs of snapshots, and the limit for open files.

use super::{
    DIR, DiskFault, DiskMedia, Engine, EngineError, Media, Model, Namespace, NamespaceOptions,
    SimMedia, assert_same, datafiles, delete, opened, options, set, value,
};
use crate::engine::packs::PACK_DATAFILES;
use crate::engine::store::OPEN_DATAFILES_MAX;
use std::path::{Path, PathBuf};
use std::sync::Arc;

fn files_ending(media: &SimMedia, ending: &str) -> Vec<PathBuf> {
    let names = media.list(Path::new(DIR)).unwrap().into_iter();
    let names = names.filter(|name| name.ends_with(ending));
    names.map(|name| Path::new(DIR).join(name)).collect()
}

fn key(number: usize) -> Vec<u8> {
    number.to_be_bytes().to_vec()
}

/// Fills one datafile with each value.
fn fill(namespace: &Namespace, keys: usize) -> Model {
    let model: Model = (0..keys)
        .map(|number| (key(number), value(3000, number.to_le_bytes()[0])))
        .collect();
    for (key, value) in &model {
        set(namespace, key, value).unwrap();
    }
    model
}

/// A closed namespace with two packs.
fn packed() -> (SimMedia, Model) {
    let media = SimMedia::new();
    let (engine, namespace) = opened(&media);
    let model = fill(&namespace, 2 * PACK_DATAFILES + 5);
    namespace.compact_now().unwrap();
    engine.close();
    assert_eq!(files_ending(&media, ".pack").len(), 2);
    (media, model)
}

#[test]
fn a_start_reads_neither_the_packed_datafiles_nor_their_snapshots() {
    let (media, model) = packed();
    // Without its pack, a datafile in this state would be read, and its header would be reported as damaged.
    for datafile in &datafiles(&media)[..2 * PACK_DATAFILES] {
        media.flip(datafile, 0, 1);
        media.flip(datafile, 32, 1);
        media.remove(&datafile.with_extension("idx")).unwrap();
    }
    let (_engine, namespace) = opened(&media);
    assert_eq!(namespace.damaged(), []);
    assert_same(&namespace, &model);
    namespace.compact_now().unwrap();
    assert!(files_ending(&media, ".idx").len() > 2 * PACK_DATAFILES);
}

#[test]
fn a_damaged_pack_changes_no_answer() {
    let (media, model) = packed();
    let pack = files_ending(&media, ".pack").remove(0);
    let bytes = media.contents(&pack).unwrap().len() as u64;
    for offset in (0..bytes).step_by(1009) {
        let media = media.clone_durable();
        media.flip(&pack, offset, 0x10);
        let (_engine, namespace) = opened(&media);
        assert_same(&namespace, &model);
    }
}

#[test]
fn a_packed_datafile_that_is_missing_or_cut_is_reported() {
    let (media, _) = packed();
    let files = datafiles(&media);
    media.remove(&files[3]).unwrap();
    let cut = media.open(&files[4], qsfs_disk::media::OpenMode::ReadWrite);
    cut.unwrap().truncate(100).unwrap();
    let (_engine, namespace) = opened(&media);
    for number in [3, 4] {
        assert!(
            namespace
                .damaged()
                .iter()
                .any(|damage| damage.path == files[number])
        );
        assert_eq!(namespace.readable_bytes(&key(number)).unwrap(), Some(0));
        let read = namespace.get_blocking(&key(number));
        assert!(matches!(read, Err(EngineError::Corrupt(_))), "{read:?}");
    }
    assert_eq!(namespace.readable_bytes(&key(5)).unwrap(), Some(3000));
}

/// Deletes five of eight keys, so that both packs are replaced by one.
#[test]
fn deleted_keys_stay_deleted_wherever_the_repacking_crashes() {
    let (media, mut model) = packed();
    let (engine, namespace) = opened(&media);
    for number in (0..2 * PACK_DATAFILES).filter(|number| number % 8 > 2) {
        delete(&namespace, &key(number)).unwrap();
        model.remove(&key(number));
    }
    model.extend((1000..1020).map(|number| (key(number), value(3000, 1))));
    for number in 1000..1020 {
        set(&namespace, &key(number), &value(3000, 1)).unwrap();
    }
    engine.close();
    for crash_after in (0..).step_by(37) {
        let media = media.clone_durable();
        let (engine, namespace) = opened(&media);
        media.inject(DiskFault::CrashAfter(crash_after));
        let _ = namespace.compact_now();
        let has_crashed = media.crashed();
        let media = media.restart(crash_after);
        engine.close();
        let (_engine, namespace) = opened(&media);
        assert_same(&namespace, &model);
        if !has_crashed {
            assert_eq!(files_ending(&media, ".pack").len(), 1);
            break;
        }
    }
}

#[test]
fn the_number_of_open_files_is_limited() {
    let dir = tempfile::tempdir().unwrap();
    let open_files = || {
        let links = std::fs::read_dir("/proc/self/fd").unwrap();
        let targets = links.filter_map(|link| link.ok()?.path().read_link().ok());
        targets
            .filter(|target| target.starts_with(dir.path()))
            .count()
    };
    let open = || {
        let engine = Engine::open(options(Arc::new(DiskMedia))).unwrap();
        let namespace = engine.add_namespace(NamespaceOptions::new("ns", dir.path()));
        (engine, namespace.unwrap())
    };
    let (engine, namespace) = open();
    let model = fill(&namespace, OPEN_DATAFILES_MAX + 40);
    assert!(open_files() < 5);
    engine.close();
    drop(namespace);
    let (_engine, namespace) = open();
    assert_same(&namespace, &model);
    assert!((OPEN_DATAFILES_MAX..OPEN_DATAFILES_MAX + 5).contains(&open_files()));
}
