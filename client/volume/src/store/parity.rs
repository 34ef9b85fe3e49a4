//! Repairs datafiles that are not pushed yet, and so have no shards, from their [`PageParity`].
//!
//! Every sync of a datafile updates its side file in `parity/`, and the commit removes it. Open datafiles and journals
//! are checked when the store opens. Any datafile is checked when a read of it fails.

use super::LocalStore;
use super::layout::{DatafileName, Stage, StateDir};
use super::open::{local_names, write_page_sums};
use qsfs_disk::media::{Media, MediaFile};
use qsfs_disk::page_parity::{PageParity, open_side_file};
use qsfs_disk::repair_notes;
use qsfs_fs::store_api::StoreError;
use qsfs_zstor::id::{DatafileId, Stream};
use std::sync::Arc;

/// Repairs the unpushed datafiles that a start reads. Sealed contents may be large, and wait until they are read.
pub(crate) fn repair_for_start(media: &Arc<dyn Media>, dir: &StateDir) -> Result<(), StoreError> {
    for name in local_names(media, dir)? {
        if name.stage == Stage::Open || (name.stream, name.stage) == (Stream::Meta, Stage::Sealed) {
            repair(&**media, dir, name);
        }
    }
    Ok(())
}

/// Returns the length and the page checksums of the part of the datafile that is known to be intact now.
fn repair(media: &dyn Media, dir: &StateDir, name: DatafileName) -> Option<(u64, Vec<u32>)> {
    let parity = PageParity::load(media, &dir.parity(name.id))?;
    Some((parity.bytes(), parity.repair(media, &dir.datafile(name))?))
}

/// Creates the directory, and removes the side files of datafiles that were pushed, cut off or set aside.
pub(super) fn prepare_dir(media: &dyn Media, dir: &StateDir, names: &[DatafileName]) {
    repair_notes::look_in(&dir.datafiles());
    qsfs_disk::memory_errors::keep_in(dir.root());
    let parent = dir.parities();
    if let Err(error) = media.create_dir_all(&parent) {
        tracing::warn!(path = %parent.display(), %error, "cannot create the directory for parity");
    }
    let unpushed = names.iter().filter(|name| name.stage != Stage::Pushed);
    let needed: std::collections::BTreeSet<_> = unpushed.map(|name| dir.parity(name.id)).collect();
    for name in media.list(&parent).unwrap_or_default() {
        let path = parent.join(name);
        if !needed.contains(&path) {
            // The next start tries again.
            drop(media.remove(&path));
        }
    }
}

/// Opens the side file of a data datafile. It is a precaution, so a failure is only logged.
pub(super) fn open(
    media: &dyn Media,
    dir: &StateDir,
    id: DatafileId,
) -> Option<Box<dyn MediaFile>> {
    let opened = open_side_file(media, &dir.parity(id));
    opened
        .inspect_err(
            |error| tracing::warn!(datafile = %id, %error, "cannot keep the parity of a datafile"),
        )
        .ok()
}

/// Removes the side file of a datafile that is pushed, or is about to be cut.
pub(super) fn remove(media: &dyn Media, dir: &StateDir, id: DatafileId) {
    // There may be none.
    drop(media.remove(&dir.parity(id)));
}

impl LocalStore {
    /// Tries to repair an unpushed datafile after a failed read. That reads the whole datafile.
    pub(crate) fn repair_unpushed(&self, id: DatafileId) {
        let open = self.open_data.read().get(&id).cloned();
        if let Some(open) = open {
            open.parity().repair(&*self.media, &open.path);
            return;
        }
        let Some(file) = self.catalog.get(id) else {
            return;
        };
        let Some((bytes, sums)) = repair(&*self.media, &self.dir, file.name) else {
            return;
        };
        let path = self.path_of(&file);
        let lacks_sums = || self.handles.get(&self.dir, id, &path).is_err();
        if file.name.stream == Stream::Data && bytes == file.bytes && lacks_sums() {
            match write_page_sums(&self.media, &self.dir, id, bytes, &sums) {
                Ok(()) => {
                    repair_notes::note(&*self.media, &self.dir.page_sums(id), "was written again")
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot replace the page checksums of a datafile")
                }
            }
        }
    }
}
