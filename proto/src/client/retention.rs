//! Reads of retained states and of the audit log. Metadata nodes of a version without retention refuse these reads as
//! invalid, which most methods here take for "there is none".

use super::{MetadClient, wrong_answer};
use crate::api::{AuditEvent, MetadError, RetainedState, Retention, Volume};
use crate::internal::{UnrecordedBreaks, VolumeBreaks};
use crate::query::{Answer, Query};
use qsfs_zstor::id::{Epoch, VolumeId};
use std::sync::Arc;

impl MetadClient {
    /// The same client, which shows a volume as it was in a retained state: with the head, key and records of that
    /// state, and without a lease or a tail. Use the result for that volume only. Reads of records fail with
    /// `NotFound` once the state has expired.
    #[must_use]
    pub fn at_state(&self, state: RetainedState) -> Self {
        Self {
            state: Some(Arc::new(state)),
            ..self.clone()
        }
    }

    pub(super) fn as_of_state(&self, volume: Volume) -> Volume {
        match &self.state {
            None => volume,
            Some(state) => Volume {
                head: state.head,
                key_id: state.key_id,
                epoch: state.epoch,
                lease: None,
                ..volume
            },
        }
    }

    /// Reads the retention of a volume.
    pub async fn retention(&self, volume: VolumeId) -> Result<Retention, MetadError> {
        match self.ask(Query::Retention(volume)).await {
            Ok(Answer::Retention(retention)) => Ok(retention),
            Ok(_) => Err(wrong_answer()),
            Err(MetadError::Invalid(_)) => Ok(Retention::default()),
            Err(error) => Err(error),
        }
    }

    /// Reads the breaks of a volume. Those that older metadata nodes have not recorded are inferred.
    #[doc(hidden)]
    pub async fn breaks(&self, id: VolumeId) -> Result<VolumeBreaks, MetadError> {
        match self.ask(Query::Breaks(id)).await {
            Ok(Answer::Breaks(breaks)) => return Ok(breaks),
            Ok(_) => return Err(wrong_answer()),
            Err(MetadError::Invalid(_)) => {}
            Err(error) => return Err(error),
        }
        let retention = self.retention(id).await?;
        let volume = self.volume_by_id(id).await?;
        let mut known = UnrecordedBreaks {
            restart: Epoch(self.began_anew()),
            rollback: retention.rollback_epoch,
            set_aside: None,
        };
        // Only a state that is set aside holds datafiles without a date for their release. A copy has no status.
        if retention.held_datafiles > 0 && retention.all_freed_ms.is_none() {
            known.set_aside = match self.reads_copy() {
                true => Some((0, known.rollback)),
                false => {
                    let mut volumes = self.status().await?.volumes.into_iter();
                    let found = volumes.find(|one| one.name == volume.name.as_str());
                    let aside = found.and_then(|one| one.set_aside);
                    aside.map(|aside| (aside.state, Epoch(aside.epoch)))
                }
            };
        }
        let mut breaks = VolumeBreaks::default();
        breaks.add_unrecorded(&volume, known);
        Ok(breaks)
    }

    /// Reads all retained states of a volume, oldest first.
    pub async fn history(&self, volume: VolumeId) -> Result<Vec<RetainedState>, MetadError> {
        let mut states: Vec<RetainedState> = Vec::new();
        loop {
            let after = states.last().map_or(0, |last| last.number);
            match self.ask(Query::History { volume, after }).await {
                Ok(Answer::History(page)) if !page.is_empty() => states.extend(page),
                Ok(Answer::History(_)) | Err(MetadError::Invalid(_)) => return Ok(states),
                Ok(_) => return Err(wrong_answer()),
                Err(error) => return Err(error),
            }
        }
    }

    /// Reads a page of the audit log: the next events after the number `after` that are not older than `since_ms`. An
    /// empty page is the end. Admins only.
    pub async fn audit(&self, after: u64, since_ms: u64) -> Result<Vec<AuditEvent>, MetadError> {
        match self.ask(Query::Audit { after, since_ms }).await? {
            Answer::Audit(events) => Ok(events),
            _ => Err(wrong_answer()),
        }
    }

    /// Reads the name of the certificate that got the newest lease of a volume. The name is empty if the volume never
    /// had a writer. It is `None` if the lease was granted while a metadata node was of a version that keeps no names.
    pub async fn lease_holder(&self, volume: VolumeId) -> Result<Option<String>, MetadError> {
        match self.ask(Query::LeaseHolder(volume)).await {
            Ok(Answer::LeaseHolder(name)) => Ok(name),
            Ok(_) => Err(wrong_answer()),
            Err(MetadError::Invalid(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Whether any volume of the cluster has retention, including removed volumes.
    pub async fn has_retention(&self) -> Result<bool, MetadError> {
        match self.ask(Query::HasRetention).await {
            Ok(Answer::HasRetention(has)) => Ok(has),
            Ok(_) => Err(wrong_answer()),
            Err(MetadError::Invalid(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }
}
