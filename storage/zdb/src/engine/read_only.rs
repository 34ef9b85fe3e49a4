//! Reads the files of a namespace without opening it: no lock is taken, and nothing is repaired or written. The
//! directory may be on a read-only filesystem, or in use by a running engine.
//!
//! There is no index here. The caller lists the entries of each datafile, and decides which version of a key counts.

use super::header_copies::find_lost;
use super::manifest::Manifest;
use super::snapshot::{DatafileSnapshot, EntryInfo, FrameKind};
use super::store::{file_header, file_name, file_number};
use qsfs_disk::datafile::{
    Datafile, DatafileError, DatafileId, DatafileReader, FRAME_HEADER_BYTES,
};
use qsfs_disk::internal::OpenFiles;
use qsfs_disk::media::{DiskMedia, Media};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// An entry of a datafile, and the place of its value in that file.
#[derive(Debug, Clone, Copy)]
pub struct ListedEntry<'a> {
    /// The key, as raw bytes.
    pub key: &'a [u8],
    /// The entry with the highest version of a key is current.
    pub version: u64,
    /// Whether the entry deletes its key.
    pub is_deleted: bool,
    /// The offset of the value. Only read a value there if it has a checksum of its own.
    pub value_offset: u64,
    /// The length of the value.
    pub value_bytes: u32,
}

/// The directory of a namespace.
#[derive(Debug, Clone)]
pub struct ReadOnlyNamespace {
    dir: PathBuf,
}

impl ReadOnlyNamespace {
    /// Does not access the directory yet.
    pub fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
        }
    }

    /// Whether a file of this name is a datafile of a namespace.
    pub fn is_datafile(name: &str) -> bool {
        file_number(name).is_some()
    }

    /// Returns the numbers of the datafiles, in ascending order.
    pub fn datafiles(&self) -> io::Result<Vec<u32>> {
        let names = DiskMedia.list(&self.dir)?;
        Ok(names.iter().filter_map(|name| file_number(name)).collect())
    }

    /// Returns the path of a datafile.
    pub fn path_of(&self, file: u32) -> PathBuf {
        self.dir.join(file_name(file))
    }

    /// Passes the entries of a datafile to `visit`. Entries in damaged parts come last, if their headers have copies.
    /// The first damaged part is the error in the end.
    pub fn list(
        &self,
        file: u32,
        visit: &mut dyn FnMut(ListedEntry<'_>),
    ) -> Result<(), DatafileError> {
        let media: Arc<dyn Media> = Arc::new(DiskMedia);
        let path = self.path_of(file);
        let snapshot = DatafileSnapshot::open(&media, &self.dir, file);
        let id = match Datafile::identify(&media, &path, file_header(file)) {
            Err(DatafileError::NoHeader {
                never_born: true, ..
            }) => return Ok(()),
            Err(lost @ DatafileError::NoHeader { bytes, .. }) => {
                let listed = || {
                    let manifest = Manifest::load(&media, &self.dir);
                    Some(manifest.files.get(&file)?.salt).filter(|salt| *salt != 0)
                };
                let salt = snapshot.as_ref().map(DatafileSnapshot::salt);
                let salt = salt.or_else(listed).ok_or(lost)?;
                DatafileId { salt, bytes }
            }
            identified => identified?,
        };
        let mut visit = |entry: &EntryInfo<'_>| {
            visit(ListedEntry {
                key: entry.header.key,
                version: entry.header.version,
                is_deleted: entry.header.deleted,
                value_offset: entry.location.offset
                    + FRAME_HEADER_BYTES
                    + entry.header.bytes() as u64,
                value_bytes: entry.value_bytes,
            });
        };
        // A running engine may remove the snapshot at any time. The datafile has the same entries.
        let covered = snapshot
            .filter(|snapshot| snapshot.salt() == id.salt && snapshot.visit(&mut visit).is_ok())
            .map_or(0, |snapshot| snapshot.covered());
        if covered >= id.bytes {
            return Ok(());
        }
        let files = OpenFiles::new(media, 1);
        let reader = DatafileReader::on_demand(&files, &path, file_header(file), id);
        let mut frames = reader.frame_infos(covered);
        let mut outcome = Ok(());
        let mut lost = Vec::new();
        while let Some(frame) = frames.next_info() {
            match frame.map(|frame| EntryInfo::decode_frame(file, &frame)) {
                Ok(FrameKind::Entry(entry)) => visit(&entry),
                Ok(_) => {}
                Err(error @ DatafileError::Damaged { offset, bytes, .. }) => {
                    lost.push(offset..offset + bytes);
                    outcome = outcome.and(Err(error));
                }
                Err(error) => return Err(error),
            }
        }
        if !lost.is_empty() {
            find_lost(file, &reader, covered, &lost, &mut visit)?;
        }
        outcome
    }
}
