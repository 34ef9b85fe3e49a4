//! Lets mirrors supply the journals and the file contents that disks or another mirror lack.
//!
//! Each source decrypts its own objects, because two copies of a datafile need not have the same ciphertext.

use super::{MirrorReader, MirrorSource, VolumeMirror, fetch_any, with_id};
use crate::disks::DiskError;
use crate::disks::contents::DatafileSource;
use crate::salvage::meta_file::{FetchedMeta, UnusableMeta};
use crate::scratch_table::ScratchError;
use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use qsfs_mirror::internal::{Mirror, MirrorError, MirrorState, MirroredDatafile};
use qsfs_volume::recover::replay::MetaDatafile;
use qsfs_zstor::id::{DatafileId, Epoch, Stream};
use qsfs_zstor::key::VolumeKey;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use tokio::sync::OnceCell;

/// Any number of mirrors of one volume, in the order in which they are asked.
#[derive(Clone, Default)]
pub struct MirrorSet(pub(super) Vec<Arc<MirrorReader>>);

impl MirrorSet {
    /// Adds a mirror, without a request.
    pub fn add(&mut self, mirror: Mirror, key: &VolumeKey) {
        self.0.push(Arc::new(MirrorReader {
            mirror,
            key: key.clone(),
            stored: OnceCell::new(),
        }));
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns each mirror, with the others behind it. `scratch` must be a private directory, and must exist for as
    /// long as an opened state is used.
    pub fn members(&self, scratch: &Path) -> Vec<VolumeMirror> {
        let member = |at| {
            let mut others = self.clone();
            VolumeMirror {
                reader: others.0.remove(at),
                others,
                scratch: scratch.to_owned(),
            }
        };
        (0..self.0.len()).map(member).collect()
    }

    /// Lists the files of all mirrors that have a datafile, or a part of it.
    pub(crate) async fn files_of(
        &self,
        id: DatafileId,
    ) -> Result<Vec<(&Mirror, MirroredDatafile)>, MirrorError> {
        let mut files = Vec::new();
        for reader in &self.0 {
            files.extend(with_id(reader.stored().await?, id).map(|name| (&reader.mirror, *name)));
        }
        Ok(files)
    }

    /// Lists the journals and checkpoints, each once for every copy.
    pub(crate) async fn journals(&self) -> Result<Vec<(DatafileId, Epoch)>, DiskError> {
        let mut names = Vec::new();
        for reader in &self.0 {
            let stored = reader.stored().await?.iter();
            names.extend(
                stored
                    .filter(|name| name.stream() == Stream::Meta)
                    .map(|name| (name.id, name.epoch)),
            );
        }
        Ok(names)
    }

    /// Decrypts the journal or checkpoint of this epoch into `file`.
    pub(crate) async fn fetch(
        &self,
        epoch: Epoch,
        file: &MetaDatafile,
    ) -> Result<Result<FetchedMeta, UnusableMeta>, DiskError> {
        let mut copies = Vec::new();
        for reader in &self.0 {
            for name in with_id(reader.stored().await?, file.id) {
                if name.stream() == Stream::Meta && name.epoch == epoch {
                    copies.push((&**reader, *name));
                }
            }
        }
        Ok(fetch_any(copies, file).await?.map_err(|(reason, _)| reason))
    }

    /// Returns a source that asks these mirrors for what `first` cannot read.
    pub(crate) fn behind(&self, first: Box<dyn DatafileSource>) -> Box<dyn DatafileSource> {
        if self.0.is_empty() {
            return first;
        }
        let mut sources = vec![first];
        for reader in &self.0 {
            sources.push(Box::new(MirrorSource::new(reader, MirrorState::default())));
        }
        Box::new(CombinedSource {
            sources,
            outage: Mutex::default(),
        })
    }
}

/// Reads each range from the first source that has it.
struct CombinedSource {
    sources: Vec<Box<dyn DatafileSource>>,
    /// Set if a range was not read, and a source that has been out of reach may have it.
    outage: Mutex<Option<String>>,
}

#[async_trait]
impl DatafileSource for CombinedSource {
    async fn read(&self, datafile: DatafileId, range: Range<u64>) -> Result<Bytes, String> {
        // A source that has been out of reach comes last, because each attempt may take minutes.
        let mut order: Vec<_> = (0..self.sources.len()).collect();
        order.sort_by_cached_key(|at| self.sources[*at].outage().is_some());
        let mut first_reason = None;
        for at in order {
            match self.sources[at].read(datafile, range.clone()).await {
                Ok(bytes) => return Ok(bytes),
                Err(reason) => first_reason = first_reason.or(Some(reason)),
            }
        }
        *self.outage.lock() = self.sources.iter().find_map(|source| source.outage());
        Err(first_reason.unwrap_or_default())
    }

    async fn list_stored(&self) -> Result<(), DiskError> {
        for source in &self.sources {
            source.list_stored().await?;
        }
        Ok(())
    }

    fn stored_bytes(&self, datafile: DatafileId) -> Result<u64, ScratchError> {
        self.sources.iter().try_fold(0, |most, source| {
            Ok(source.stored_bytes(datafile)?.max(most))
        })
    }

    fn outage(&self) -> Option<String> {
        self.outage.lock().clone()
    }
}
