//! Finds the shards that are missing on a disk that was taken over, or whose position is behind. The disk may be an old
//! copy of the backend, and the next scrub would take days to notice that.
//!
//! Only the index of the backend is asked, so no piece is read. The file `unchecked-ID` in the data directory makes the
//! check begin again after a restart.

use crate::AgentError;
use crate::backends::store::{BackendStore, BackendStoreError};
use crate::metad::MetadApi;
use qsfs_disk::atomic_file::{self, FileMode};
use qsfs_proto::api::{MetadError, ShardReport};
use qsfs_proto::backoff::Backoff;
use qsfs_proto::internal::DatafileSpan;
use qsfs_zstor::codec::Stripe;
use qsfs_zstor::id::{BackendId, DatafileId, VolumeId};
use qsfs_zstor::record::{EncodingRecord, ShardState};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Number of records in one page from metad.
const PAGE_RECORDS: u32 = 256;
/// First and longest pause while metad or the backend does not answer.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Why a page was not checked.
#[derive(Debug, thiserror::Error)]
enum PresenceError {
    #[error(transparent)]
    Store(#[from] BackendStoreError),
    #[error(transparent)]
    Metad(#[from] MetadError),
}

/// The place of a record in the list of a backend.
type RecordKey = (VolumeId, DatafileId);

/// The record after which the next page begins, or `None` if nothing is left to check beyond `checked`.
fn next_start(only: &[DatafileSpan], checked: RecordKey) -> Option<RecordKey> {
    if only.is_empty() {
        return Some(checked);
    }
    let left = only
        .iter()
        .filter(|span| (span.volume, span.last) > checked);
    // No datafile has the id 0.
    let before = left.map(|span| (span.volume, DatafileId(span.first.0.saturating_sub(1))));
    Some(before.min()?.max(checked))
}

fn request_path(data: &Path, backend: BackendId) -> PathBuf {
    data.join(format!("unchecked-{backend}"))
}

/// Makes the agent check a backend when it next opens it.
pub(crate) fn request(data: &Path, backend: BackendId) -> Result<(), AgentError> {
    Ok(atomic_file::replace(
        &request_path(data, backend),
        b"",
        FileMode::Private,
    )?)
}

/// The check of one backend.
#[derive(Clone)]
pub(crate) struct PresenceCheck {
    pub(crate) backend: BackendId,
    pub(crate) cluster: Arc<dyn MetadApi>,
    pub(crate) store: Arc<dyn BackendStore>,
}

impl PresenceCheck {
    /// Checks the backend if that was requested.
    pub(crate) async fn run(self, data: PathBuf) {
        let request = request_path(&data, self.backend);
        if !request.exists() {
            return;
        }
        self.report_missing(&[]).await;
        // If the file stays, the check is only repeated.
        drop(std::fs::remove_file(request));
    }

    /// Returns when metad knows all shards that the backend lacks.
    /// If `only` is not empty, other datafiles may be skipped.
    pub(crate) async fn report_missing(&self, only: &[DatafileSpan]) {
        let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        let mut after = (VolumeId::from_bytes([0; 16]), DatafileId(0));
        let mut missing = 0;
        while let Some(start) = next_start(only, after) {
            match self.check_page(start).await {
                Ok(Some((last, found))) => {
                    after = last;
                    missing += found;
                    backoff.reset();
                }
                Ok(None) => break,
                Err(error) => {
                    tracing::debug!(backend = %self.backend, %error, "the check for missing shards waits");
                    tokio::time::sleep(backoff.next_pause()).await;
                }
            }
        }
        tracing::info!(backend = %self.backend, missing, "checked which shards the disk has");
    }

    /// Reports the missing shards of the next page. Returns its last record and their number, or `None` at the end.
    async fn check_page(
        &self,
        after: RecordKey,
    ) -> Result<Option<(RecordKey, usize)>, PresenceError> {
        let page = self
            .cluster
            .backend_shards(self.backend, after, PAGE_RECORDS)
            .await?;
        let mut reports = Vec::new();
        for (record, shard) in &page {
            if !self.has_shard(record, *shard).await? {
                reports.push(ShardReport {
                    volume: record.volume,
                    datafile: record.datafile,
                    shard: *shard,
                    backend: self.backend,
                    state: ShardState::Missing,
                    by_scrub: true,
                });
            }
        }
        let missing = reports.len();
        if missing > 0 {
            // metad ignores the report of a shard that has moved meanwhile.
            self.cluster.report_shards(reports).await?;
        }
        Ok(page
            .last()
            .map(|(last, _)| ((last.volume, last.datafile), missing)))
    }

    async fn has_shard(
        &self,
        record: &EncodingRecord,
        shard: u32,
    ) -> Result<bool, BackendStoreError> {
        // An invalid record says nothing about the disk.
        let Ok(stripe) = Stripe::of(record) else {
            return Ok(true);
        };
        for key in stripe.shard_keys(shard) {
            if self.store.value_bytes(&key.to_bytes()).await?.is_none() {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_jumps_over_the_records_between_its_spans() {
        let key = |volume, id| (VolumeId::from_bytes([volume; 16]), DatafileId(id));
        let span = |volume, first, last| DatafileSpan {
            volume: VolumeId::from_bytes([volume; 16]),
            first: DatafileId(first),
            last: DatafileId(last),
        };
        let only = [span(2, 5, 5), span(1, 9_000, 9_500), span(1, 70, 70)];
        for (checked, next) in [
            (key(0, 0), Some(key(1, 69))),
            (key(1, 325), Some(key(1, 8_999))),
            (key(1, 9_255), Some(key(1, 9_255))),
            (key(1, 9_500), Some(key(2, 4))),
            (key(2, 5), None),
        ] {
            assert_eq!(next_start(&only, checked), next);
        }
        assert_eq!(next_start(&[], key(1, 325)), Some(key(1, 325)));
    }
}
