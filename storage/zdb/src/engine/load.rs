//! Builds the index of a namespace from its files: from the packs and snapshots of the datafiles where
//! they are valid, and from the datafiles themselves for everything that the snapshots do not cover.

mod index_loader;
mod open_datafile;

use super::damage::DamageReport;
use super::entry::NamespaceCounters;
use super::header_copies::HeaderCopies;
use super::index::KeyIndex;
use super::manifest::{Manifest, ManifestEntry};
use super::packs::Packs;
use super::settings::StoredSettings;
use super::snapshot::{self, PackedSnapshot};
use super::store::{OPEN_DATAFILES_MAX, file_header, file_name, file_number};
use super::{EngineError, Mode};
use index_loader::IndexLoader;
use open_datafile::{handle_missing_header, open_file};
use qsfs_disk::datafile::{Datafile, DatafileError, DatafileReader};
use qsfs_disk::internal::OpenFiles;
use qsfs_disk::media::{Media, OpenMode};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

/// The state of a namespace after loading.
pub(super) struct LoadedNamespace {
    pub(super) index: KeyIndex,
    pub(super) counters: NamespaceCounters,
    pub(super) damaged: Vec<DamageReport>,
    pub(super) readers: BTreeMap<u32, DatafileReader>,
    /// The length of each datafile that its snapshot covers.
    pub(super) snapshots: BTreeMap<u32, u64>,
    pub(super) packs: Packs,
    pub(super) open_files: Arc<OpenFiles>,
    /// The datafile with the highest number, if it can be appended to.
    pub(super) last: Option<(u32, Datafile)>,
    /// Number of the next datafile. Numbers are never reused.
    pub(super) next_file: u32,
    /// Headers of the last datafile that have no copy yet.
    pub(super) header_copies: HeaderCopies,
    /// The datafiles that the manifest lists.
    pub(super) manifest_files: BTreeMap<u32, ManifestEntry>,
}

/// Create an empty index for these settings.
pub(super) fn empty_index(
    media: &Arc<dyn Media>,
    dir: &Path,
    stored: &StoredSettings,
) -> Result<KeyIndex, EngineError> {
    let history = stored.settings.history_versions;
    match stored.settings.mode {
        Mode::User => Ok(KeyIndex::new_user(history)),
        Mode::Sequential => KeyIndex::new_sequential(media, dir, history),
    }
}

/// Open all datafiles of a directory.
pub(super) fn load(
    media: &Arc<dyn Media>,
    dir: &Path,
    stored: &StoredSettings,
) -> Result<LoadedNamespace, EngineError> {
    let names = media.list(dir).map_err(EngineError::io("list", dir))?;
    let numbers: BTreeSet<u32> = names.iter().filter_map(|name| file_number(name)).collect();
    let manifest = Manifest::load(media, dir);
    remove_orphans(media, dir, &names, |file| {
        numbers.contains(&file) || manifest.files.contains_key(&file)
    })?;
    let mut loader = IndexLoader::new(media, dir, stored)?;
    loader.counters.next_version = stored.flushed_before.max(1);
    loader.raise_counters(manifest.counters);
    let lost = manifest.files.iter();
    for (&number, listed) in lost.filter(|(number, _)| !numbers.contains(number)) {
        loader.add_missing_datafile(media, number, listed.durable_bytes)?;
    }
    let open_files = OpenFiles::new(Arc::clone(media), OPEN_DATAFILES_MAX);
    let mut readers = BTreeMap::new();
    let mut snapshots = BTreeMap::new();
    let mut packs = Packs::load(media, dir, &names, &mut |packed| {
        let number = packed.file;
        // The last datafile is opened for writing.
        let is_complete = numbers.last().is_some_and(|last| number < *last);
        if !is_complete
            || readers.contains_key(&number)
            || !is_current(media, dir, packed, &manifest)
        {
            return false;
        }
        loader.add_packed(packed);
        let path = dir.join(file_name(number));
        let id = packed.datafile();
        readers.insert(
            number,
            DatafileReader::on_demand(&open_files, &path, file_header(number), id),
        );
        if names.binary_search(&snapshot::file_name(number)).is_ok() {
            snapshots.insert(number, id.bytes);
        }
        true
    });
    let mut last = None;
    for &number in &numbers {
        if readers.contains_key(&number) {
            last = None;
            continue;
        }
        let path = dir.join(file_name(number));
        // Register the datafile even if it has no entries, so that compaction finds and removes it.
        loader.index.add_bytes(number, 0);
        let listed = manifest.files.get(&number).copied().unwrap_or_default();
        match open_file(media, &path, (number, listed), &mut loader) {
            Ok(opened) => {
                readers.insert(number, opened.datafile.reader().to_on_demand(&open_files));
                if let Some(snapshot) = opened.snapshot {
                    snapshots.insert(number, snapshot.covered());
                    if snapshot.covered() == opened.datafile.len() {
                        packs.add_waiting(number, snapshot.entries());
                    }
                }
                last = opened.writable.then_some((number, opened.datafile));
            }
            Err(DatafileError::NoHeader {
                never_born, bytes, ..
            }) => {
                loader.index.forget_file(number);
                let durable_bytes = listed.durable_bytes;
                let never_born = never_born && durable_bytes == 0;
                let bytes = (!never_born).then_some(bytes.max(durable_bytes));
                handle_missing_header(media, &path, (number, bytes), &mut loader)?;
            }
            Err(error) => return Err(error.into()),
        }
        std::mem::replace(&mut loader.index_error, Ok(()))?;
    }
    let next_file = numbers.last().max(manifest.files.keys().last()).copied();
    if stored.settings.history_versions > 0 {
        loader.load_history(media, &snapshots, &readers)?;
    }
    for report in &loader.damaged {
        tracing::warn!(
            path = %report.path.display(),
            offset = report.offset,
            bytes = report.bytes,
            "a datafile is damaged"
        );
    }
    Ok(LoadedNamespace {
        index: loader.index,
        counters: loader.counters,
        damaged: loader.damaged,
        readers,
        snapshots,
        packs,
        open_files,
        last,
        next_file: next_file.map_or(0, |last| last + 1),
        header_copies: loader.header_copies,
        manifest_files: manifest.files,
    })
}

/// True if a datafile is as a packed snapshot describes it. Reads no block of the datafile.
fn is_current(
    media: &Arc<dyn Media>,
    dir: &Path,
    packed: &PackedSnapshot<'_>,
    manifest: &Manifest,
) -> bool {
    let id = packed.datafile();
    let listed = manifest
        .files
        .get(&packed.file)
        .copied()
        .unwrap_or_default();
    let datafile = media.open(&dir.join(file_name(packed.file)), OpenMode::Read);
    [0, id.salt].contains(&listed.salt)
        && listed.durable_bytes <= id.bytes
        && datafile
            .and_then(|file| file.length())
            .is_ok_and(|bytes| bytes == id.bytes)
}

/// Rebuild the index from open datafiles. Nothing may be written to them meanwhile.
pub(super) fn reload(
    media: &Arc<dyn Media>,
    dir: &Path,
    stored: &StoredSettings,
    readers: &BTreeMap<u32, DatafileReader>,
    listed: &BTreeMap<u32, ManifestEntry>,
) -> Result<(KeyIndex, Vec<DamageReport>), EngineError> {
    let mut loader = IndexLoader::new(media, dir, stored)?;
    for (&file, listed) in listed
        .iter()
        .filter(|(file, _)| !readers.contains_key(file))
    {
        loader.add_missing_datafile(media, file, listed.durable_bytes)?;
    }
    // Ignore the snapshots and verify every byte: a reload is requested when the index is in doubt.
    for (&file, reader) in readers {
        loader.index.add_bytes(file, 0);
        let report = reader.inspect(&mut |frame| loader.scan_frame(file, frame))?;
        loader.add_damage(file, reader, 0, &report.damaged)?;
        loader.add_lost_end(media, file, reader, report.length)?;
        std::mem::replace(&mut loader.index_error, Ok(()))?;
    }
    if stored.settings.history_versions > 0 {
        loader.load_history(media, &BTreeMap::new(), readers)?;
    }
    Ok((loader.index, loader.damaged))
}

/// Remove the snapshots of datafiles that no longer exist.
fn remove_orphans(
    media: &Arc<dyn Media>,
    dir: &Path,
    names: &[String],
    is_known: impl Fn(u32) -> bool,
) -> Result<(), EngineError> {
    for file in names.iter().filter_map(|name| snapshot::file_number(name)) {
        if !is_known(file) {
            snapshot::remove(media, dir, file)?;
        }
    }
    Ok(())
}
