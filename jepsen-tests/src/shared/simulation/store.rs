//! The store of a simulated mount. A read fails unless the machine has its bytes, or the datafile is committed.

use super::cluster::ClusterAccess;
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use parking_lot::Mutex;
use qsfs_fs::namespace::Namespace;
use qsfs_fs::store_api::{Capacity, DataExtent, Store, StoreError};
use qsfs_zstor::id::DatafileId;
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Default)]
pub(super) struct LocalContents {
    /// The records of this leader that are not known to be in the tail.
    pub(super) unsent: Vec<Bytes>,
    /// The datafile to which data is appended.
    pub(super) active: Option<DatafileId>,
    /// How many bytes from the start of each datafile this machine has.
    pub(super) lengths: BTreeMap<DatafileId, u64>,
}

impl LocalContents {
    pub(super) fn receive(&mut self, extent: &DataExtent) {
        let length = self.lengths.entry(extent.datafile).or_default();
        *length = (*length).max(extent.offset + u64::from(extent.bytes));
    }
}

pub(super) struct SimulatedStore {
    pub(super) access: Arc<ClusterAccess>,
    pub(super) local: Arc<Mutex<LocalContents>>,
    pub(super) namespace: Arc<Namespace>,
}

pub(super) fn to_index(number: u64) -> usize {
    usize::try_from(number).expect("a simulation is small")
}

impl Store for SimulatedStore {
    fn append_data(&self, data: &[u8]) -> Result<Vec<DataExtent>, StoreError> {
        let file_bytes_max = self.access.world.cluster.lock().file_bytes_max;
        if file_bytes_max.is_some_and(|max| self.namespace.file_bytes() + data.len() as u64 > max) {
            return Err(StoreError::VolumeFull("the simulated backends are full"));
        }
        let mut local = self.local.lock();
        let datafiles = &mut self.access.world.cluster.lock().datafiles;
        let datafile = *local
            .active
            .get_or_insert(DatafileId(datafiles.len() as u64 + 1));
        let contents = datafiles.entry(datafile).or_default();
        let extent = DataExtent {
            datafile,
            offset: contents.len() as u64,
            bytes: u32::try_from(data.len()).expect("writes are small"),
            crc: crc32fast::hash(data),
        };
        contents.extend_from_slice(data);
        local.receive(&extent);
        Ok(vec![extent])
    }

    fn append_journal(&self, record: &[u8]) -> Result<(), StoreError> {
        self.local
            .lock()
            .unsent
            .push(Bytes::copy_from_slice(record));
        Ok(())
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
        let length = self.local.lock().lengths.get(&datafile).copied();
        let is_local = length.is_some_and(|length| offset + buf.len() as u64 <= length);
        if is_local {
            let cluster = self.access.world.cluster.lock();
            buf.copy_from_slice(&cluster.datafiles[&datafile][to_index(offset)..][..buf.len()]);
        }
        Ok(is_local)
    }

    fn fetch(
        &self,
        datafile: DatafileId,
        offset: u64,
        bytes: u32,
    ) -> BoxFuture<'static, Result<Bytes, StoreError>> {
        let access = Arc::clone(&self.access);
        let local = Arc::clone(&self.local);
        async move {
            let fetching = access.insist(|cluster, _| {
                let contents = || Bytes::copy_from_slice(&cluster.datafiles[&datafile]);
                cluster.committed.contains(&datafile).then(contents)
            });
            let contents = fetching.await.ok_or(StoreError::Released(datafile))?;
            local.lock().lengths.insert(datafile, contents.len() as u64);
            Ok(contents.slice(to_index(offset)..to_index(offset + u64::from(bytes))))
        }
        .boxed()
    }

    fn capacity(&self) -> Capacity {
        Capacity {
            total_bytes: 1 << 40,
            free_bytes: 1 << 40,
        }
    }
}
