//! Damage that has got into a stripe before its hashes, so that only a client with the key finds it.
//!
//! metad cannot verify such a report, so a report gives its client no right. Agents make new parity from the data
//! shards, whose hashes they compare. Contents that do not decrypt are only listed as lost: a writer may copy them to
//! new datafiles, and retained states keep the record as it is.

use super::kv::{Kv, KvError, RowKey};
use super::row::{Key, Table};
use super::{ApplyCommandError, State};
use qsfs_types::api::Applied;
use qsfs_zstor::id::{DatafileId, Salt, VolumeId};
use qsfs_zstor::record::EncodingRecord;
use serde::{Deserialize, Serialize};

/// What is wrong with a stripe whose shards have their hashes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ContentFault {
    /// A part of the object does not decrypt. The parity may have the right bytes, so it is never replaced.
    Undecryptable,
    /// The same, and the owner has accepted that for the retained states.
    Accepted,
    WrongParity,
}

fn key(record: &EncodingRecord) -> RowKey {
    Key::of(Table::ContentFault)
        .bytes(record.volume.as_bytes())
        .number(record.datafile.0)
        .done()
}

pub(super) fn report<K: Kv>(
    state: &mut State<K>,
    (volume, datafile, salt): (VolumeId, DatafileId, Salt),
    (is_undecryptable, has_wrong_parity): (bool, bool),
) -> Result<Applied, ApplyCommandError> {
    let record = state.record(volume, datafile)?;
    let Some(record) = record.filter(|record| record.salt == salt) else {
        return Ok(Applied::Done);
    };
    let fault = match (
        state.content_fault(&record)?,
        is_undecryptable,
        has_wrong_parity,
    ) {
        (known @ Some(ContentFault::Accepted), true, _) => known,
        // A client has decrypted the data shards, so it is known which side of the contradiction is wrong.
        (known @ Some(ContentFault::WrongParity), true, true) => known,
        (_, true, _) => Some(ContentFault::Undecryptable),
        (_, false, true) => Some(ContentFault::WrongParity),
        (_, false, false) => None,
    };
    state.set_content_fault(&record, fault)?;
    Ok(Applied::Done)
}

impl<K: Kv> State<K> {
    pub(crate) fn content_fault(
        &self,
        record: &EncodingRecord,
    ) -> Result<Option<ContentFault>, KvError> {
        self.row(&key(record))
    }

    /// Whether a client has found that the parity of a stripe does not fit its data.
    #[doc(hidden)]
    pub fn has_wrong_parity(&self, record: &EncodingRecord) -> Result<bool, KvError> {
        Ok(self.content_fault(record)? == Some(ContentFault::WrongParity))
    }

    /// Whether a client has found that a part of the object does not decrypt.
    #[doc(hidden)]
    pub fn is_undecryptable(&self, record: &EncodingRecord) -> Result<bool, KvError> {
        let fault = self.content_fault(record)?;
        Ok(fault.is_some_and(|fault| fault != ContentFault::WrongParity))
    }

    pub(super) fn set_content_fault(
        &mut self,
        record: &EncodingRecord,
        fault: Option<ContentFault>,
    ) -> Result<(), KvError> {
        if self.content_fault(record)? != fault {
            match fault {
                Some(fault) => self.put_row(key(record), &fault),
                None => self.delete(key(record)),
            }
            self.changed_keys()
                .records
                .insert((record.volume, record.datafile));
        }
        Ok(())
    }
}
