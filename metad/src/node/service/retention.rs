//! Answers for retained states and the audit log.

use super::Service;
use crate::state::command::Command;
use crate::state::retention::RecordView;
use async_trait::async_trait;
use qsfs_proto::api::{AuditEvent, MetadError, RetainedState, Retention, Verdict, VolumeTail};
use qsfs_proto::client::PAGE_MAX;
use qsfs_proto::identity::PeerIdentity;
use qsfs_proto::internal::{VolumeBreaks, VolumeForks};
use qsfs_proto::server::{CallError, RecordPage, RetentionService};
use qsfs_zstor::id::{DatafileId, Stream, VolumeId};
use qsfs_zstor::record::EncodingRecord;

impl Service {
    /// Refuses a state that is not retained. Callers check this after their read, because the records of a state that
    /// expires during the read may be incomplete.
    fn require_state(&self, volume: VolumeId, number: u64) -> Result<(), CallError> {
        self.require_volume(volume)?;
        match self.read(|state| state.retained_state(volume, number))? {
            Some(_) => Ok(()),
            None => {
                let text = format!("retained state {number}; it may have expired");
                Err(MetadError::NotFound(text).into())
            }
        }
    }
}

#[async_trait]
impl RetentionService for Service {
    fn retention_of(&self, volume: VolumeId) -> Result<Retention, CallError> {
        self.read(|state| state.retention(volume))
    }

    fn set_aside_tail(
        &self,
        volume: VolumeId,
        number: Option<u64>,
    ) -> Result<VolumeTail, CallError> {
        let mut tail = VolumeTail::default();
        tail.log.segments = self.read(|state| state.set_aside_segments(volume, number))?;
        // A mount would wait for every member, and stop at a segment that a later one may repeat.
        if number.is_some() {
            let mut backends = self.read(|state| state.backends())?;
            backends.retain(|backend| backend.verdict < Verdict::Down);
            tail.log.segments.retain_mut(|segment| {
                segment
                    .members
                    .retain(|member| backends.iter().any(|backend| backend.id == *member));
                !segment.members.is_empty()
            });
        }
        Ok(tail)
    }

    fn breaks(&self, volume: VolumeId) -> Result<VolumeBreaks, CallError> {
        self.read(|state| state.breaks(volume))
    }

    fn forks(&self, volume: VolumeId) -> Result<VolumeForks, CallError> {
        self.read(|state| state.volume_forks(volume))
    }

    fn stored_stripes(
        &self,
        volume: VolumeId,
        datafiles: &[DatafileId],
    ) -> Result<Vec<EncodingRecord>, CallError> {
        self.read(|state| state.stored_stripes(volume, datafiles))
    }

    fn history(&self, volume: VolumeId, after: u64) -> Result<Vec<RetainedState>, CallError> {
        self.read(|state| state.retained_states(volume, after, PAGE_MAX as usize))
    }

    fn state_records(
        &self,
        volume: VolumeId,
        state: u64,
        datafiles: &[DatafileId],
    ) -> Result<Vec<EncodingRecord>, CallError> {
        let records = self.find_records(volume, RecordView::State(state), datafiles)?;
        self.require_state(volume, state)?;
        Ok(records)
    }

    async fn list_page(
        &self,
        caller: &PeerIdentity,
        (volume, state): (VolumeId, Option<u64>),
        stream: Option<Stream>,
        after: DatafileId,
        limit: u32,
    ) -> Result<RecordPage, CallError> {
        let view = match state {
            Some(number) => RecordView::State(number),
            None => self.view_of(caller, volume)?,
        };
        let page = self
            .scan_records((volume, view), stream, after, limit)
            .await?;
        if let Some(number) = state {
            self.require_state(volume, number)?;
        }
        Ok(page)
    }

    fn audit(&self, after: u64, since_ms: u64) -> Result<Vec<AuditEvent>, CallError> {
        self.read(|state| {
            let after = after.max(state.last_audit_event_before(since_ms)?);
            state.audit_events(after, PAGE_MAX as usize)
        })
    }

    async fn record(&self, event: AuditEvent) {
        let command = Command::Audit(Box::new(event));
        if self.consensus.can_propose(&command).await
            && let Err(error) = self.consensus.propose_internal(command).await
        {
            tracing::warn!(?error, "an event was not added to the audit log");
        }
    }

    fn lease_holder(&self, volume: VolumeId) -> Result<Option<String>, CallError> {
        let volume = self.require_volume(volume)?;
        self.read(|state| state.lease_holder(&volume))
    }

    fn has_retention(&self) -> Result<bool, CallError> {
        Ok(self.read(|state| state.longest_retention_ms())? > 0)
    }
}
