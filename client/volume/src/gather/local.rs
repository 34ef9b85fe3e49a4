//! The sources of a datafile on the disk of a mount.

use super::{ObjectSource, ObjectVersion, PlainSource, indices};
use crate::cache::read_cache::ReadCache;
use crate::store::LocalStore;
use crate::store::handles::Handle;
use crate::store::ids::is_unique;
use crate::store::layout::{DatafileName, Stage};
use crate::unpushed_epochs::kept_aside;
use async_trait::async_trait;
use qsfs_zstor::id::{DatafileId, Stream};
use qsfs_zstor::key::VolumeKey;

/// Returns the local datafile, the read cache and the copies that were kept aside, as far as they have any bytes of
/// this datafile. Blocking.
pub(crate) fn local_sources<'a>(
    store: &'a LocalStore,
    read_cache: Option<&'a ReadCache>,
    id: DatafileId,
) -> Vec<PlainSource<'a>> {
    let mut sources = Vec::<PlainSource<'a>>::new();
    match store.catalog().get(id) {
        // A journal is only stored again, and the hashes of its record then check these bytes.
        Some(file) if file.name.stream == Stream::Meta => {
            sources.push(Box::new(move |offset, buffer| {
                store.read_meta(&file, offset, buffer).is_ok()
            }))
        }
        _ if store.has_data(id, 1) => sources.push(Box::new(move |offset, buffer| {
            matches!(store.read_data(id, offset, buffer), Ok(true))
        })),
        _ => {}
    }
    if let Some(cache) = read_cache.filter(|cache| cache.datafiles().contains(&id)) {
        sources.push(Box::new(move |offset, buffer| {
            cache.read(id, offset, buffer)
        }));
    }
    // An id that was counted may have other contents in another epoch.
    let kept = kept_aside(store.media(), store.dir()).unwrap_or_default();
    for kept in kept.iter().filter(|_| is_unique(id)) {
        for stage in [Stage::Sealed, Stage::Pushed] {
            let stream = Stream::Data;
            let path = kept
                .dir
                .join(DatafileName { id, stream, stage }.file_name());
            if let Ok(file) = Handle::open(store.media(), &path, &path.with_extension("crc")) {
                sources.push(Box::new(move |offset, buffer| {
                    file.read(offset, buffer).is_ok()
                }));
            }
        }
    }
    sources
}

/// An object as `qsfs fsck` has gathered it from mirrors and old disks. It may be damaged or empty.
pub(crate) struct SavedObject(pub(crate) Vec<u8>);

#[async_trait]
impl ObjectSource for SavedObject {
    async fn header(&mut self, _: &VolumeKey) -> Option<Vec<u8>> {
        let bytes = qsfs_zstor::codec::ObjectHeader::encoded_len(qsfs_zstor::codec::CHUNKS_MAX);
        Some(self.0[..bytes.min(self.0.len())].to_vec())
    }

    async fn chunk(&mut self, version: &ObjectVersion, chunk: u32) -> Option<Vec<u8>> {
        let range = version.header.object_range(chunk..chunk + 1);
        let cipher = self.0.get(indices(&range))?;
        version.open(chunk, cipher).map(|_| cipher.to_vec())
    }
}
