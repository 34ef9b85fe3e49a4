//! Reads of encoding records, from the present of a volume or from a retained state.

use super::Service;
use crate::state::retention::RecordView;
use qsfs_proto::api::Role;
use qsfs_proto::identity::PeerIdentity;
use qsfs_proto::server::{CallError, RecordPage};
use qsfs_zstor::id::{DatafileId, Stream, VolumeId};
use qsfs_zstor::record::EncodingRecord;

/// Records read at once for a listing.
const SCAN_PAGE: usize = 1_024;

/// Maximum number of reads for one page. Each further page costs the caller a round trip.
const SCANS_MAX: usize = 64;

impl Service {
    /// The records of a volume that the caller gets. Agents get all that they scrub and rebuild, which includes the
    /// records of retained states and of removed volumes. Refuses a volume that does not exist.
    pub(super) fn view_of(
        &self,
        caller: &PeerIdentity,
        id: VolumeId,
    ) -> Result<RecordView, CallError> {
        if caller.role == Role::Agent && self.read(|state| state.kept_volume(id))?.is_some() {
            return Ok(RecordView::All);
        }
        self.require_volume(id)?;
        self.read(|state| state.present_view(id))
    }

    pub(super) fn find_records(
        &self,
        volume: VolumeId,
        view: RecordView,
        datafiles: &[DatafileId],
    ) -> Result<Vec<EncodingRecord>, CallError> {
        self.read(|state| {
            let mut found = Vec::new();
            for datafile in datafiles {
                if let Some(record) = state.record(volume, *datafile)?
                    && state.is_in_view(view, &record)?
                {
                    found.push(state.version_in_view(view, record)?);
                }
            }
            Ok(found)
        })
    }

    pub(super) async fn scan_records(
        &self,
        (volume, view): (VolumeId, RecordView),
        stream: Option<Stream>,
        mut after: DatafileId,
        limit: u32,
    ) -> Result<RecordPage, CallError> {
        let limit = limit as usize;
        let mut found = Vec::new();
        for scans in 1.. {
            let is_full = self.read(|state| {
                let page = state.records_after(volume, after, SCAN_PAGE)?;
                let is_full = page.len() == SCAN_PAGE;
                for record in page {
                    after = record.datafile;
                    if found.len() < limit
                        && stream.is_none_or(|stream| stream == record.stream)
                        && state.is_in_view(view, &record)?
                    {
                        found.push(state.version_in_view(view, record)?);
                    }
                }
                Ok(is_full)
            })?;
            if !is_full || found.len() >= limit || (scans >= SCANS_MAX && !found.is_empty()) {
                break;
            }
            if scans >= SCANS_MAX {
                return Ok(RecordPage::Skipped(after));
            }
            tokio::task::yield_now().await;
        }
        Ok(RecordPage::Records(found))
    }
}
