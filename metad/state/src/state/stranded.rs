//! The clients that have changes which exist nowhere else. A report outlives its writer, so that a takeover hides
//! no loss.

use super::kv::{Kv, KvError, RowKey};
use super::row::{Key, Table};
use super::{ApplyCommandError, State};
use qsfs_types::api::{Applied, MetadError, StrandedData, Volume};
use qsfs_zstor::id::{ClientId, VolumeId};
use serde::{Deserialize, Serialize};

/// Maximum number of reports about one volume.
const REPORTS_MAX: usize = 256;
/// Maximum length in bytes of a host name and a path together.
const TEXT_BYTES_MAX: usize = 4_352;

/// The newest report of one client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StrandedReport {
    /// Id of the client.
    pub client: ClientId,
    /// Log time of the report.
    pub reported_ms: u64,
    /// What the client has reported.
    pub data: StrandedData,
}

impl StrandedReport {
    /// Whether the reported changes are stranded. They are not while the client is the writer, because it still sends
    /// them.
    pub fn is_stranded(&self, volume: &Volume) -> bool {
        self.data.kept_aside || self.data.epoch != volume.epoch || volume.lease.is_none()
    }
}

pub(super) fn key(id: VolumeId) -> RowKey {
    Key::of(Table::Stranded).bytes(id.as_bytes()).done()
}

/// Replaces or removes the report of a client.
pub(super) fn set<K: Kv>(
    state: &mut State<K>,
    (id, client): (VolumeId, ClientId),
    data: Option<&StrandedData>,
    now_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    state.existing_volume(id)?;
    let mut reports = state.stranded_reports(id)?;
    reports.retain(|report| report.client != client);
    if let Some(data) = data {
        if reports.len() >= REPORTS_MAX || data.host.len() + data.state_dir.len() > TEXT_BYTES_MAX {
            let text = format!(
                "a volume has at most {REPORTS_MAX} reports of stranded data, of {TEXT_BYTES_MAX} bytes each"
            );
            return Err(MetadError::Invalid(text).into());
        }
        reports.push(StrandedReport {
            client,
            reported_ms: now_ms,
            data: data.clone(),
        });
    }
    // An empty list is stored too, because the row proves that this feature level is in use.
    state.put_row(key(id), &reports);
    Ok(Applied::Done)
}

impl<K: Kv> State<K> {
    /// The reports about a volume, the oldest first.
    pub fn stranded_reports(&self, id: VolumeId) -> Result<Vec<StrandedReport>, KvError> {
        Ok(self.row(&key(id))?.unwrap_or_default())
    }
}
