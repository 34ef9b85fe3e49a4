//! Queues the last copy of a datafile again, if files use it but a recovery of metad has lost its record.
//!
//! The copy is in the cache, or was kept aside because another machine wrote first. A copy that was kept aside also
//! stays there for `qsfs cache export`. A damaged copy is not queued, because it would hold up all later pushes.
//! A rescue saves its intact files instead.

use super::catalog::LocalFile;
use super::handles::{Handle, LocalReadError};
use super::ids::is_unique;
use super::layout::{DatafileName, Stage};
use super::open::names_in;
use super::{LocalStore, io_error};
use crate::error::MountError;
use crate::unpushed_epochs::kept_aside;
use parking_lot::Mutex;
use qsfs_disk::media::Media;
use qsfs_fs::store_api::StoreError;
use qsfs_proto::clock::now_ms;
use qsfs_zstor::id::{DatafileId, Stream};
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

/// Bytes that are verified at once.
const PART_BYTES: usize = 1 << 20;

/// Checks every page of a data datafile, and returns its size. Blocking.
pub(crate) fn verify_whole(media: &Arc<dyn Media>, path: &Path) -> Result<u64, LocalReadError> {
    let handle = Handle::open(media, path, &path.with_extension("crc"))?;
    let mut buffer = vec![0; PART_BYTES];
    for offset in (0..handle.bytes()).step_by(PART_BYTES) {
        let left = usize::try_from(handle.bytes() - offset).unwrap_or(usize::MAX);
        handle.read(offset, &mut buffer[..left.min(PART_BYTES)])?;
    }
    Ok(handle.bytes())
}

impl LocalStore {
    /// Queues the intact copies of the data datafiles for which `is_lost` holds. Returns those whose copy in the
    /// cache is damaged. The push must not be running yet. Blocking.
    pub(crate) fn push_unrecorded(
        &self,
        is_lost: impl Fn(DatafileId) -> bool,
    ) -> Result<Vec<DatafileId>, MountError> {
        let cached = self.catalog.at(Stream::Data, Stage::Pushed);
        let cached = cached.iter().map(|file| (file.name.id, self.path_of(file)));
        let mut copies: Vec<_> = cached.collect();
        for kept in kept_aside(&self.media, &self.dir)? {
            let mut names = names_in(&self.media, &kept.dir)?;
            names.retain(|name| name.stream == Stream::Data && name.stage != Stage::Open);
            copies.extend(
                names
                    .iter()
                    .map(|name| (name.id, kept.dir.join(name.file_name()))),
            );
        }
        copies.retain(|(id, _)| is_unique(*id) && is_lost(*id));
        let mut failed = Vec::new();
        for (id, path) in copies {
            let queued =
                verify_whole(&self.media, &path).map(|bytes| self.queue_copy(id, &path, bytes));
            let error = match queued {
                Ok(Ok(())) => continue,
                Ok(Err(error)) => error.to_string(),
                Err(error) => error.to_string(),
            };
            tracing::warn!(datafile = %id, error, "the last copy of a datafile cannot be pushed again as it is");
            failed.push(id);
        }
        failed.retain(|id| {
            let file = self.catalog.get(*id);
            file.is_some_and(|file| file.name.stage == Stage::Pushed)
        });
        Ok(failed)
    }

    fn queue_copy(&self, id: DatafileId, path: &Path, bytes: u64) -> Result<(), StoreError> {
        let name = DatafileName {
            id,
            stream: Stream::Data,
            stage: Stage::Pushed,
        };
        let cached = self.dir.datafile(name);
        if path != cached {
            if self.catalog.get(id).is_some() {
                return Ok(());
            }
            // Links need no space on a full disk. An interrupted attempt may have left the checksums.
            for (from, to) in [
                (path.with_extension("crc"), self.dir.page_sums(id)),
                (path.to_owned(), cached),
            ] {
                let linked = match std::fs::remove_file(&to) {
                    Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
                    _ => std::fs::hard_link(&from, &to),
                };
                linked
                    .and_then(|()| self.media.sync_dir(&self.dir.datafiles()))
                    .map_err(|source| io_error("link", &from, source))?;
            }
            self.catalog.insert(LocalFile {
                name,
                bytes,
                first_byte_ms: now_ms(),
                barrier: DatafileId(0),
                checkpoint: false,
                dead: Vec::new(),
                copies: false,
                is_new: false,
                staged_in: None,
                usage: Mutex::default(),
            });
        }
        for file in self.mark_unpushed(&[id])? {
            tracing::warn!(datafile = %id, "metad has lost the record of a datafile, so its copy is pushed again");
            self.announce_sealed(file);
        }
        Ok(())
    }
}
