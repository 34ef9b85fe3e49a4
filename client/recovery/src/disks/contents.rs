//! File contents: a read-only [`Store`] over the tail and a [`DatafileSource`], which is the stripes or a mirror.

use super::DiskError;
use super::index::PieceIndex;
use super::pieces::record_of;
use super::tail::TailData;
use crate::salvage::choose;
use crate::scratch_table::ScratchError;
use async_trait::async_trait;
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use parking_lot::Mutex;
use qsfs_fs::store_api::{Capacity, DataExtent, Store, StoreError};
use qsfs_proto::client::MetadClient;
use qsfs_shards::ShardClients;
use qsfs_shards::internal::ObjectReader;
use qsfs_shards::stripes::FoundStripe;
use qsfs_volume::internal::COUNTED_ID_MAX;
use qsfs_zstor::codec::Stripe;
use qsfs_zstor::id::{DatafileId, Epoch, Stream, VolumeId};
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::record::EncodingRecord;
use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::OnceCell;

/// The number of datafiles that stay open. Each keeps one row of pieces in memory.
const OPEN_DATAFILES_MAX: usize = 16;

/// Tells which version of a datafile a state means. Only releases that counted their ids can have left two.
#[derive(Debug, Default)]
pub(crate) struct CountedUses {
    /// The epoch of the checkpoint, which is the epoch of all datafiles that no journal names.
    pub(super) checkpoint: Epoch,
    /// For each datafile, the epoch of the last journal that names it, and one of its extents.
    pub(super) named: BTreeMap<DatafileId, (Epoch, DataExtent)>,
}

/// One stripe of a datafile.
struct OpenStripe {
    record: EncodingRecord,
    reader: OnceCell<Result<ObjectReader, String>>,
}

type OpenDatafile = Arc<OnceCell<Vec<OpenStripe>>>;

/// Where the stored datafiles of a state come from.
#[async_trait]
pub(crate) trait DatafileSource: Send + Sync {
    /// Returns the authentic bytes of a range, or says why it cannot.
    async fn read(&self, datafile: DatafileId, range: Range<u64>) -> Result<Bytes, String>;

    /// Finds out what [`Self::stored_bytes`] needs to know.
    async fn list_stored(&self) -> Result<(), DiskError> {
        Ok(())
    }

    /// Returns how many bytes of a datafile, from its beginning, are stored. Reads none of them.
    fn stored_bytes(&self, datafile: DatafileId) -> Result<u64, ScratchError>;

    /// Says why, if reads have failed because the whole source was out of reach.
    fn outage(&self) -> Option<String> {
        None
    }
}

/// Reads the datafiles of one state.
pub(crate) struct DiskContents {
    pub(super) tail: TailData,
    pub(crate) source: Box<dyn DatafileSource>,
}

impl DiskContents {
    /// Reads a range of a datafile from the tail, or else from the source.
    pub(crate) async fn read(
        &self,
        datafile: DatafileId,
        range: Range<u64>,
    ) -> Result<Bytes, StoreError> {
        if datafile == qsfs_fs::internal::LOST_DATAFILE {
            return Err(StoreError::Lost);
        }
        if let Some(bytes) = self.tail.read(datafile, &range) {
            return Ok(bytes);
        }
        let read = self.source.read(datafile, range).await;
        read.map_err(|reason| StoreError::Unavailable { datafile, reason })
    }
}

/// Who knows the stripes of a datafile.
pub(crate) enum StripeCatalog {
    Disks(Arc<PieceIndex>),
    Metad(Box<MetadClient>),
}

impl StripeCatalog {
    /// The stripes that are known to have enough pieces come first.
    async fn stripes_of(
        &self,
        volume: VolumeId,
        datafile: DatafileId,
    ) -> Result<Vec<EncodingRecord>, String> {
        match self {
            Self::Disks(index) => {
                let mut stripes = index
                    .stripes_of(volume, datafile)
                    .map_err(|error| error.to_string())?;
                if stripes.len() > 1 {
                    stripes.sort_by_cached_key(|stripe| {
                        !index.has_enough_of(stripe).is_ok_and(|enough| enough)
                    });
                }
                Ok(stripes.iter().map(record_of).collect())
            }
            Self::Metad(client) => client
                .stored_stripes(volume, &[datafile])
                .await
                .map_err(|error| error.to_string()),
        }
    }
}

/// The stripes on the disks.
pub(crate) struct StripeSource {
    catalog: StripeCatalog,
    clients: ShardClients,
    volume: VolumeId,
    key: VolumeKey,
    uses: CountedUses,
    open: Mutex<VecDeque<(DatafileId, OpenDatafile)>>,
}

#[async_trait]
impl DatafileSource for StripeSource {
    /// Reads from the first stripe that has all of the range.
    async fn read(&self, datafile: DatafileId, range: Range<u64>) -> Result<Bytes, String> {
        let open = self.open(datafile);
        let stripes = open.get_or_try_init(|| self.find_stripes(datafile)).await?;
        let mut reason = "these disks have none of its pieces".to_owned();
        for OpenStripe { record, reader } in stripes {
            if record.plain_bytes < range.end {
                continue;
            }
            let opening = || async {
                let opened = ObjectReader::open(&self.clients, record, &self.key).await;
                opened.map_err(|error| error.to_string())
            };
            match reader.get_or_init(opening).await {
                Ok(reader) => match reader.read(&self.clients, record, range.clone()).await {
                    Ok(bytes) => return Ok(bytes),
                    Err(error) => reason = error.to_string(),
                },
                Err(error) => reason.clone_from(error),
            }
        }
        Err(reason)
    }

    fn stored_bytes(&self, datafile: DatafileId) -> Result<u64, ScratchError> {
        // Without an index, only a read tells what is missing.
        let StripeCatalog::Disks(index) = &self.catalog else {
            return Ok(u64::MAX);
        };
        let mut bytes = 0;
        for stripe in index.stripes_of(self.volume, datafile)? {
            if index.has_enough_of(&stripe)? {
                bytes = bytes.max(stripe.plain_bytes());
            }
        }
        Ok(bytes)
    }
}

impl StripeSource {
    pub(super) fn new(
        index: &Arc<PieceIndex>,
        (volume, key): (VolumeId, &VolumeKey),
        uses: CountedUses,
    ) -> Self {
        Self::of_catalog(
            StripeCatalog::Disks(Arc::clone(index)),
            index.clients(),
            (volume, key),
            uses,
        )
    }

    pub(crate) fn of_catalog(
        catalog: StripeCatalog,
        clients: ShardClients,
        (volume, key): (VolumeId, &VolumeKey),
        uses: CountedUses,
    ) -> Self {
        Self {
            catalog,
            clients,
            volume,
            key: key.clone(),
            uses,
            open: Mutex::default(),
        }
    }

    fn open(&self, datafile: DatafileId) -> OpenDatafile {
        let mut open = self.open.lock();
        let known = open.iter().position(|(id, _)| *id == datafile);
        let known = known.and_then(|at| open.remove(at));
        let (_, stripes) = known.unwrap_or_default();
        open.truncate(OPEN_DATAFILES_MAX - 1);
        open.push_front((datafile, Arc::clone(&stripes)));
        stripes
    }

    /// Returns the stripes with the contents that the state means, those with enough pieces first.
    async fn find_stripes(&self, datafile: DatafileId) -> Result<Vec<OpenStripe>, String> {
        let mut stripes = self.catalog.stripes_of(self.volume, datafile).await?;
        stripes.retain(|stripe| stripe.stream == Stream::Data);
        if datafile <= COUNTED_ID_MAX {
            let epoch = self.epoch_of(datafile, &stripes).await;
            stripes.retain(|stripe| Some(stripe.epoch) == epoch);
        }
        let open = |record| OpenStripe {
            record,
            reader: OnceCell::new(),
        };
        Ok(stripes.into_iter().map(open).collect())
    }

    /// Returns the epoch whose version of a datafile with a counted id fits the journal.
    async fn epoch_of(&self, datafile: DatafileId, stripes: &[EncodingRecord]) -> Option<Epoch> {
        let found = |record: &EncodingRecord| {
            Some(FoundStripe {
                stripe: Stripe::of(record).ok()?,
                record: Some(record.clone()),
                readable: true,
                complete: 0,
                contradicting: Vec::new(),
            })
        };
        let mut versions: Vec<_> = stripes.iter().filter_map(found).collect();
        versions.sort_by_key(|version| Reverse(version.stripe.ids().epoch));
        let used = match self.uses.named.get(&datafile) {
            Some((epoch, extent)) => (*epoch, Some(*extent)),
            None => (self.uses.checkpoint, None),
        };
        let versions: Vec<_> = versions.iter().collect();
        let chosen = choose(&self.clients, &self.key, &versions, used).await?;
        Some(chosen.stripe.ids().epoch)
    }
}

/// The contents as the store of a filesystem.
pub(super) struct DiskStore {
    pub(super) contents: Arc<DiskContents>,
    pub(super) used_bytes: u64,
}

impl Store for DiskStore {
    fn append_data(&self, _: &[u8]) -> Result<Vec<DataExtent>, StoreError> {
        Err(StoreError::ReadOnly)
    }

    fn append_journal(&self, _: &[u8]) -> Result<(), StoreError> {
        Err(StoreError::ReadOnly)
    }

    fn sync(&self) -> Result<(), StoreError> {
        Ok(())
    }

    fn read_local(&self, _: DatafileId, _: u64, _: &mut [u8]) -> Result<bool, StoreError> {
        Ok(false)
    }

    fn fetch(
        &self,
        datafile: DatafileId,
        offset: u64,
        bytes: u32,
    ) -> BoxFuture<'static, Result<Bytes, StoreError>> {
        let contents = Arc::clone(&self.contents);
        let range = offset..offset + u64::from(bytes);
        async move { contents.read(datafile, range).await }.boxed()
    }

    fn capacity(&self) -> Capacity {
        Capacity {
            total_bytes: self.used_bytes,
            free_bytes: 0,
        }
    }
}
