//! The part of a metad service that answers for retained states and the audit log.

use super::CallError;
use crate::api::{AuditEvent, MetadError, RetainedState, Retention, VolumeTail};
use crate::identity::PeerIdentity;
use crate::internal::{VolumeBreaks, VolumeForks};
use async_trait::async_trait;
use qsfs_zstor::id::{DatafileId, Stream, VolumeId};
use qsfs_zstor::record::EncodingRecord;

/// The next part of a listing of records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RecordPage {
    /// The next records. There are none only at the end of the listing.
    Records(Vec<EncodingRecord>),
    /// There is no record up to this datafile, but there may be some after it. A client could commit millions of
    /// records between those of a retained state, and no answer would arrive in time if it had to pass over them all.
    Skipped(DatafileId),
}

/// Answers for retained states and the audit log. The rights of the caller were checked already.
#[async_trait]
pub trait RetentionService: Send + Sync {
    /// Reads the retention of a volume.
    fn retention_of(&self, volume: VolumeId) -> Result<Retention, CallError>;

    /// Reads a page of the retained states whose numbers are above `after`.
    fn history(&self, volume: VolumeId, after: u64) -> Result<Vec<RetainedState>, CallError>;

    /// Reads the records that the given datafiles have in a retained state.
    fn state_records(
        &self,
        volume: VolumeId,
        state: u64,
        datafiles: &[DatafileId],
    ) -> Result<Vec<EncodingRecord>, CallError>;

    /// Reads the tail that a takeover has set aside with this state, or the segments of all such tails.
    #[doc(hidden)]
    fn set_aside_tail(
        &self,
        _volume: VolumeId,
        _state: Option<u64>,
    ) -> Result<VolumeTail, CallError> {
        Ok(VolumeTail::default())
    }

    /// Reads the breaks of a volume.
    #[doc(hidden)]
    fn breaks(&self, _volume: VolumeId) -> Result<VolumeBreaks, CallError> {
        Err(MetadError::Invalid("this node records no breaks".into()).into())
    }

    /// Reads the forks that takeovers have made in a volume.
    #[doc(hidden)]
    fn forks(&self, _volume: VolumeId) -> Result<VolumeForks, CallError> {
        Ok(VolumeForks::default())
    }

    /// Reads all stripes of these datafiles, in whichever history they are.
    #[doc(hidden)]
    fn stored_stripes(
        &self,
        _volume: VolumeId,
        _datafiles: &[DatafileId],
    ) -> Result<Vec<EncodingRecord>, CallError> {
        Ok(Vec::new())
    }

    /// Reads a page of at most `limit` records after `after`: of the retained state with this number, or of the
    /// present. It ends early when it has passed over many records that are not wanted.
    async fn list_page(
        &self,
        caller: &PeerIdentity,
        volume_and_state: (VolumeId, Option<u64>),
        stream: Option<Stream>,
        after: DatafileId,
        limit: u32,
    ) -> Result<RecordPage, CallError>;

    /// Reads a page of the events whose numbers are above `after`, and which are not older than `since_ms`.
    fn audit(&self, after: u64, since_ms: u64) -> Result<Vec<AuditEvent>, CallError>;

    /// Adds an event that is not a mutation to the audit log. A failure is only logged.
    async fn record(&self, event: AuditEvent);

    /// Reads the name of the certificate that got the newest lease of a volume.
    fn lease_holder(&self, volume: VolumeId) -> Result<Option<String>, CallError>;

    /// Whether any volume has retention.
    fn has_retention(&self) -> Result<bool, CallError>;
}
