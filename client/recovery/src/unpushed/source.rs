//! Contents as the client last saw them: from its local datafiles and, if they were committed, from the backends.

use super::{Remote, UnpushedEpoch};
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use qsfs_disk::media::{Media, OpenMode};
use qsfs_fs::store_api::{Capacity, DataExtent, Store, StoreError};
use qsfs_volume::store::handles::{Handle, LocalReadError};
use qsfs_volume::store::layout::{DatafileName, Stage, StateDir};
use qsfs_volume::store::open::names_in;
use qsfs_zstor::id::{DatafileId, Stream};
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

/// The maximum number of datafiles that are kept open.
const HANDLES_MAX: usize = 64;

/// A read-only [`Store`] over local datafiles and the backends.
#[derive(Debug)]
pub(super) struct ContentSource {
    media: Arc<dyn Media>,
    files: BTreeMap<DatafileId, (Stage, PathBuf)>,
    /// Ranges of unsealed datafiles that do not match the checksums in the journal.
    torn: Mutex<BTreeMap<DatafileId, Vec<Range<u64>>>>,
    handles: Mutex<HashMap<DatafileId, Arc<Handle>>>,
    remote: OnceLock<Remote>,
}

impl ContentSource {
    pub(super) fn new(
        media: Arc<dyn Media>,
        state: &StateDir,
        kept: &UnpushedEpoch,
        names: &[DatafileName],
    ) -> Result<Self, StoreError> {
        let pushed = |stream| {
            move |name: &&DatafileName| (name.stream, name.stage) == (stream, Stage::Pushed)
        };
        let head = names.iter().filter(pushed(Stream::Meta)).max();
        let head = head.map_or(DatafileId(0), |head| head.id);
        // Committed datafiles up to the head are still shared with the mount. Ids after the head are ambiguous: both
        // the former writer and the writer that took over have used them.
        let shared = names_in(&media, &state.datafiles())?;
        let shared = shared
            .iter()
            .filter(pushed(Stream::Data))
            .filter(|name| name.id <= head)
            .map(|name| (name, state.datafiles()));
        let own = names
            .iter()
            .filter(|name| name.stream == Stream::Data)
            .map(|name| (name, kept.dir.clone()));
        let files = shared
            .chain(own)
            .map(|(name, dir)| (name.id, (name.stage, dir.join(name.file_name()))))
            .collect();
        Ok(Self {
            media,
            files,
            torn: Mutex::default(),
            handles: Mutex::default(),
            remote: OnceLock::new(),
        })
    }

    pub(super) fn set_remote(&self, remote: Remote) {
        if self.remote.set(remote).is_err() {
            tracing::warn!("the source of remote contents is already set");
        }
    }

    /// Returns the datafiles that are complete, but not committed.
    pub(super) fn sealed(&self) -> impl Iterator<Item = DatafileId> {
        let files = self.files.iter();
        files.filter_map(|(id, (stage, _))| (*stage == Stage::Sealed).then_some(*id))
    }

    pub(super) fn is_local(&self, datafile: DatafileId) -> bool {
        self.files.contains_key(&datafile)
    }

    /// Checks an extent of an unsealed datafile with the checksum in the journal, because only sealed datafiles have
    /// page checksums.
    pub(super) fn verify(&self, extent: &DataExtent) {
        let Some((Stage::Open, path)) = self.files.get(&extent.datafile) else {
            return;
        };
        let mut data = vec![0; extent.bytes as usize];
        let file = self.media.open(path, OpenMode::Read);
        let read = file.and_then(|file| file.read_exact_at(&mut data, extent.offset));
        if read.is_err() || crc32fast::hash(&data) != extent.crc {
            let range = extent.offset..extent.offset + u64::from(extent.bytes);
            let mut torn = self.torn.lock();
            torn.entry(extent.datafile).or_default().push(range);
        }
    }

    fn read_open(
        &self,
        id: DatafileId,
        path: &Path,
        offset: u64,
        buf: &mut [u8],
    ) -> Result<(), StoreError> {
        let wanted = offset..offset + buf.len() as u64;
        let meets = |part: &&Range<u64>| part.start < wanted.end && wanted.start < part.end;
        if let Some(part) = self.torn.lock().get(&id).and_then(|t| t.iter().find(meets)) {
            return Err(damaged(
                path,
                part.start,
                "it was not written to the disk completely",
            ));
        }
        let file = self.media.open(path, OpenMode::Read);
        file.and_then(|file| file.read_exact_at(buf, offset))
            .map_err(|source| qsfs_volume::store::io_error("read", path, source))
    }

    fn handle(&self, id: DatafileId, path: &Path) -> Result<Arc<Handle>, LocalReadError> {
        if let Some(handle) = self.handles.lock().get(&id) {
            return Ok(Arc::clone(handle));
        }
        let side = path.with_extension("crc");
        let handle = Arc::new(Handle::open(&self.media, path, &side)?);
        let mut handles = self.handles.lock();
        if handles.len() >= HANDLES_MAX {
            handles.clear();
        }
        handles.insert(id, Arc::clone(&handle));
        Ok(handle)
    }
}

fn damaged(path: &Path, offset: u64, what: &str) -> StoreError {
    StoreError::Damaged {
        path: path.display().to_string(),
        offset,
        advice: what.to_owned(),
    }
}

impl Store for ContentSource {
    fn append_data(&self, _: &[u8]) -> Result<Vec<DataExtent>, StoreError> {
        Err(StoreError::ReadOnly)
    }

    fn append_journal(&self, _: &[u8]) -> Result<(), StoreError> {
        Err(StoreError::ReadOnly)
    }

    fn sync(&self) -> Result<(), StoreError> {
        Ok(())
    }

    fn read_local(
        &self,
        datafile: DatafileId,
        offset: u64,
        buf: &mut [u8],
    ) -> Result<bool, StoreError> {
        let Some((stage, path)) = self.files.get(&datafile) else {
            return Ok(false);
        };
        if *stage == Stage::Open {
            return self.read_open(datafile, path, offset, buf).map(|()| true);
        }
        let read = self
            .handle(datafile, path)
            .and_then(|handle| handle.read(offset, buf));
        match read {
            Ok(()) => Ok(true),
            // The file was evicted in the meantime or is damaged. The backends have its contents.
            Err(_) if *stage == Stage::Pushed => Ok(false),
            Err(LocalReadError::Damaged { path, offset, what }) => {
                Err(damaged(&path, offset, &what))
            }
            Err(LocalReadError::Io { path, source }) => {
                Err(qsfs_volume::store::io_error("read", &path, source))
            }
        }
    }

    fn fetch(
        &self,
        datafile: DatafileId,
        offset: u64,
        bytes: u32,
    ) -> BoxFuture<'static, Result<Bytes, StoreError>> {
        let remote = self.remote.get().cloned().unwrap_or_default();
        Box::pin(async move { remote.read(datafile, offset, bytes).await })
    }

    fn capacity(&self) -> Capacity {
        Capacity::default()
    }
}
