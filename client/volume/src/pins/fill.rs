//! Fetches data into the read cache, with enough requests in progress to fill the link.

use crate::data_ranges::DataRanges;
use crate::volume_store::VolumeStore;
use futures::StreamExt;
use qsfs_fs::store_api::{DataExtent, StoreError};
use qsfs_zstor::id::DatafileId;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// One request covers what is missing of an aligned block of this size, which is the size of a chunk.
const BLOCK_BYTES: u64 = 1 << 20;
/// The maximum number of requests in progress, for the whole mount. A shard is a contiguous part of its datafile, so
/// all backends send at once only if a whole datafile of 64 MiB is requested.
const REQUESTS_MAX: usize = 64;
/// How often data is offered to the cache, because concurrent requests can take the room that was made for it. The
/// later attempts find the data in memory.
const ATTEMPTS_MAX: u32 = 3;
/// How long a request waits for room that depends on a late answer of metad, and how often it looks.
const ROOM_WAIT_MAX: Duration = Duration::from_secs(120);
const ROOM_LOOK_EVERY: Duration = Duration::from_millis(100);

/// Why data has not become local.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FillError {
    #[error("the cache or the local disk has no room now")]
    NoRoom,
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// One request to fetch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct FillRequest {
    pub(super) datafile: DatafileId,
    /// From the first to the last missing byte of a block.
    range: Range<u64>,
    /// The missing bytes within `range`.
    pub(super) bytes: u64,
}

/// Turns sorted ranges into one request for each block that they touch, so that no chunk is fetched twice.
fn requests(missing: impl Iterator<Item = (DatafileId, Range<u64>)>) -> Vec<FillRequest> {
    let mut requests = Vec::<FillRequest>::new();
    for (datafile, Range { mut start, end }) in missing {
        while start < end {
            let block = start / BLOCK_BYTES;
            let range = start..end.min((block + 1) * BLOCK_BYTES);
            let bytes = range.end - start;
            start = range.end;
            match requests.last_mut() {
                Some(last)
                    if (last.datafile, last.range.start / BLOCK_BYTES) == (datafile, block) =>
                {
                    last.range.end = range.end;
                    last.bytes += bytes;
                }
                _ => requests.push(FillRequest {
                    datafile,
                    range,
                    bytes,
                }),
            }
        }
    }
    requests
}

/// Finds out what is missing, and fetches it.
pub(super) struct Filler {
    store: Arc<VolumeStore>,
    free: Semaphore,
}

impl Filler {
    pub(super) fn new(store: &Arc<VolumeStore>) -> Self {
        Self {
            store: Arc::clone(store),
            free: Semaphore::new(REQUESTS_MAX),
        }
    }

    fn missing(&self, data: &DataRanges) -> impl Iterator<Item = (DatafileId, Range<u64>)> {
        data.iter().flat_map(|(datafile, range)| {
            let missing = self.store.missing(datafile, range);
            missing.into_iter().map(move |range| (datafile, range))
        })
    }

    /// Whether a follower has a range only from the tail. It drops that copy when the writer has committed the data.
    pub(super) fn is_from_tail(&self, (datafile, range): &(DatafileId, Range<u64>)) -> bool {
        self.store.local().has_received(&DataExtent {
            datafile: *datafile,
            offset: range.start,
            bytes: 1,
            crc: 0,
        })
    }

    /// Returns how much of the data is local. Blocking.
    pub(super) fn local_bytes(&self, data: &DataRanges) -> u64 {
        let missing = self.missing(data).map(|(_, range)| range.end - range.start);
        data.bytes() - missing.sum::<u64>()
    }

    /// Returns the requests for the data that is not local. Blocking.
    pub(super) fn plan(&self, data: &DataRanges) -> Vec<FillRequest> {
        requests(self.missing(data))
    }

    /// Carries out the requests and passes each outcome to `finished`, until `finished` returns `Break`.
    pub(super) async fn fetch(
        &self,
        plan: &[FillRequest],
        mut finished: impl FnMut(&FillRequest, Result<(), FillError>) -> ControlFlow<()>,
    ) {
        let fetches =
            (0..plan.len()).map(|at| async move { (at, self.fetch_one(&plan[at]).await) });
        let mut outcomes = futures::stream::iter(fetches).buffer_unordered(REQUESTS_MAX);
        while let Some((at, outcome)) = outcomes.next().await {
            if finished(&plan[at], outcome).is_break() {
                return;
            }
        }
    }

    async fn fetch_one(&self, request: &FillRequest) -> Result<(), FillError> {
        let _permit = self.free.acquire().await;
        let FillRequest {
            datafile, range, ..
        } = request;
        // A program or another request may have fetched the data since the plan was made.
        if self.has(*datafile, range.clone()).await {
            return Ok(());
        }
        let mut refused_at = None;
        let mut attempts = 0;
        while attempts < ATTEMPTS_MAX {
            self.store.warm(*datafile, range.clone()).await?;
            // Only the first byte is checked, because the range has gaps that the cache need not keep.
            if self.has(*datafile, range.start..range.start + 1).await {
                return Ok(());
            }
            let since = *refused_at.get_or_insert_with(Instant::now);
            let is_room_coming =
                || self.store.cache_awaits_metad() && since.elapsed() < ROOM_WAIT_MAX;
            attempts += u32::from(!is_room_coming());
            while is_room_coming() {
                tokio::time::sleep(ROOM_LOOK_EVERY).await;
            }
        }
        Err(FillError::NoRoom)
    }

    async fn has(&self, datafile: DatafileId, range: Range<u64>) -> bool {
        let store = Arc::clone(&self.store);
        let missing = tokio::task::spawn_blocking(move || store.missing(datafile, range)).await;
        missing.is_ok_and(|missing| missing.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_block_is_requested_once() {
        const MIB: u64 = BLOCK_BYTES;
        let missing = [(1, 10..20), (1, 50..2 * MIB + 5), (2, 2 * MIB + 7..3 * MIB)];
        let found = requests(
            missing
                .into_iter()
                .map(|(id, range)| (DatafileId(id), range)),
        );
        let found = found
            .into_iter()
            .map(|one| (one.datafile.0, one.range, one.bytes));
        let expected = [
            (1, 10..MIB, MIB - 40),
            (1, MIB..2 * MIB, MIB),
            (1, 2 * MIB..2 * MIB + 5, 5),
            (2, 2 * MIB + 7..3 * MIB, MIB - 7),
        ];
        assert_eq!(found.collect::<Vec<_>>(), expected);
    }
}
