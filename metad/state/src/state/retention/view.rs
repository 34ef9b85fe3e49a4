//! Which of the stored records of a volume a reader gets.

use super::lifetime::Lifetime;
use crate::state::State;
use crate::state::kv::{Kv, KvError};
use qsfs_zstor::id::{DatafileId, Epoch, Stream, VolumeId};
use qsfs_zstor::record::EncodingRecord;

/// A selection from the stored records of one volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordView {
    /// All records, including those that only retention holds.
    All,
    /// The records of the retained state with this number.
    State(u64),
    /// The records of the present.
    Present {
        /// Held datafiles with file contents and a higher id are shown too. Writers of the releases before retention
        /// count their ids on from the highest one that they see, and could not commit an id that is still held.
        held_above: DatafileId,
    },
}

impl<K: Kv> State<K> {
    /// The view that clients have of the present of a volume.
    pub fn present_view(&self, id: VolumeId) -> Result<RecordView, KvError> {
        let (Some(volume), Some(row)) = (self.kept_volume(id)?, self.retention_row(id)?) else {
            return Ok(RecordView::All);
        };
        Ok(match row.rollback {
            Some(rollback) => RecordView::State(rollback.to),
            None if row.held_datafiles == 0 => RecordView::All,
            // After a rollback, only writers that choose random ids get the lease. Only these leave a retained branch.
            None if row.rollback_epoch != Epoch(0) || self.has_left_state(id)? => {
                RecordView::Present {
                    held_above: DatafileId(u64::MAX),
                }
            }
            None => RecordView::Present {
                held_above: volume.head.datafile,
            },
        })
    }

    /// Whether a stored record is in a view of its volume.
    pub fn is_in_view(&self, view: RecordView, record: &EncodingRecord) -> Result<bool, KvError> {
        Ok(match view {
            RecordView::All => true,
            RecordView::State(number) => Lifetime::of(self, record)?.includes(number),
            RecordView::Present { held_above } => {
                (record.stream == Stream::Data && record.datafile > held_above)
                    || self.is_present(record)?
            }
        })
    }

    /// Returns a record as a view has it. A state that is set aside may have an earlier, longer version.
    #[doc(hidden)]
    pub fn version_in_view(
        &self,
        view: RecordView,
        record: EncodingRecord,
    ) -> Result<EncodingRecord, KvError> {
        if let RecordView::State(number) = view
            && let Some(retained) = self.retained_state(record.volume, number)?
            && retained.epoch < record.epoch
        {
            let versions = self
                .tombstones_of_datafile(record.volume, record.datafile)?
                .into_iter();
            let earlier = versions.filter(|kept| {
                kept.record.epoch <= retained.epoch && kept.kept_copies().next().is_some()
            });
            let last = earlier
                .map(|kept| kept.record)
                .max_by_key(|kept| (kept.epoch, kept.version));
            return Ok(last.unwrap_or(record));
        }
        Ok(record)
    }

    /// Whether a stored record was not released.
    pub fn is_present(&self, record: &EncodingRecord) -> Result<bool, KvError> {
        Ok(Lifetime::of(self, record)?.is_present())
    }

    /// Whether a retained state has this stored record.
    pub fn is_retained(&self, record: &EncodingRecord) -> Result<bool, KvError> {
        match self.retention_row(record.volume)? {
            Some(row) => Ok(Lifetime::of(self, record)?.is_retained(&row)),
            None => Ok(false),
        }
    }
}
