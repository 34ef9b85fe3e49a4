//! Datafiles for large writes of shared mounts. They are pushed before the journal refers to them, so that the tail
//! need not carry them.

use super::LocalStore;
use super::append::OpenData;
use super::sealer::Close;
use qsfs_fs::store_api::{DataExtent, StoreError};
use qsfs_zstor::id::DatafileId;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The greatest length of an extent, which is that of the longest write of a program.
const EXTENT_BYTES_MAX: usize = 1 << 20;

/// Keeps datafiles from being released, although no file uses them, until it is dropped.
pub(crate) struct StagedDatafiles {
    store: Arc<LocalStore>,
    ids: Vec<DatafileId>,
    /// The datafile that is being written.
    open: Option<Arc<OpenData>>,
}

impl LocalStore {
    /// Writes these parts to new datafiles, which are then sealed and pushed. Returns the extents of each part.
    /// Blocking.
    pub(crate) fn stage(
        self: &Arc<Self>,
        parts: &[&[u8]],
    ) -> Result<(Vec<Vec<DataExtent>>, StagedDatafiles), StoreError> {
        let bytes = parts.iter().map(|part| part.len() as u64).sum();
        self.check_writable()?;
        self.asking_for_room(self.check_room(bytes))?;
        let mut staged = StagedDatafiles {
            store: Arc::clone(self),
            ids: Vec::new(),
            open: None,
        };
        let extents = parts
            .iter()
            .map(|part| staged.append(part))
            .collect::<Result<_, _>>();
        staged.close_datafile();
        self.counters
            .written_bytes
            .fetch_add(bytes, Ordering::Relaxed);
        Ok((self.asking_for_room(extents)?, staged))
    }

    /// Returns the datafiles that must not be released because they are staged.
    pub(crate) fn staged(&self) -> BTreeSet<DatafileId> {
        self.staged.lock().clone()
    }
}

impl StagedDatafiles {
    fn append(&mut self, mut data: &[u8]) -> Result<Vec<DataExtent>, StoreError> {
        let limit = self.store.settings().datafile_bytes;
        let mut extents = Vec::new();
        while !data.is_empty() {
            let open = self.open_datafile()?;
            let offset = open.bytes();
            let room = usize::try_from(limit.saturating_sub(offset).max(1)).unwrap_or(usize::MAX);
            let part;
            (part, data) = data.split_at(data.len().min(room).min(EXTENT_BYTES_MAX));
            open.append(part)?;
            extents.push(DataExtent {
                datafile: open.id,
                offset,
                bytes: u32::try_from(part.len()).expect("an extent has at most 1 MiB"),
                crc: crc32fast::hash(part),
            });
            if open.bytes() >= limit {
                self.close_datafile();
            }
        }
        Ok(extents)
    }

    fn open_datafile(&mut self) -> Result<Arc<OpenData>, StoreError> {
        if let Some(open) = &self.open {
            return Ok(Arc::clone(open));
        }
        let open = self.store.new_data(false)?;
        self.store.staged.lock().insert(open.id);
        self.ids.push(open.id);
        Ok(Arc::clone(self.open.insert(open)))
    }

    fn close_datafile(&mut self) {
        if let Some(open) = self.open.take() {
            self.store.sealer.close(Close::Data(open));
        }
    }
}

impl Drop for StagedDatafiles {
    fn drop(&mut self) {
        self.store.staged.lock().retain(|id| !self.ids.contains(id));
    }
}
