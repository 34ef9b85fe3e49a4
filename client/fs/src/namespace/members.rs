//! The rows of shared mounts: which mounts are members of the volume, and the results of their latest calls.
//!
//! Both are in the journal, so that a new leading mount knows whose locks it must wait for, and carries out no call
//! twice. They describe no files, so snapshots do not keep them.

use super::rows::{self, mount_key, number_in, result_key};
use super::table::{Draft, ReadRows, TableError};
use super::{Namespace, NamespaceError};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::ControlFlow;

/// The random number that identifies a shared mount from its start to its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct MountId(pub u64);

/// Identifies a change that a shared mount asks for, however often the request is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallId {
    /// The mount that asks.
    pub mount: MountId,
    /// A mount has at most one unanswered call in each slot, so only the last result of a slot must be kept.
    pub slot: u8,
    /// Greater than the numbers of all earlier calls in this slot.
    pub number: u64,
}

/// The part that a shared mount plays.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberRole {
    /// The mount sends its changes to the leading mount.
    Follows,
    /// The mount carries out the changes of all mounts.
    Leads,
    /// The mount has lost its locks. Its results are kept, because it may come back and repeat a call.
    Expired,
}

/// What the journal knows about a shared mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRecord {
    /// The number of the operation with which the mount last joined. Its locks are valid for as long as this stays.
    pub joined_at: u64,
    /// The part that the mount plays.
    pub role: MemberRole,
}

pub(super) fn set(
    draft: &mut Draft<'_>,
    mount: MountId,
    record: Option<&MemberRecord>,
) -> Result<(), TableError> {
    if let Some(record) = record {
        draft.put(mount_key(mount), rows::encode(record));
        return Ok(());
    }
    super::owners::release(draft, |tree| tree.mount == mount)?;
    let mut keys = vec![mount_key(mount)];
    let end = [result_key(mount, u8::MAX), vec![0]].concat();
    draft.scan(&result_key(mount, 0), &end, &mut |key, _| {
        keys.push(key.to_vec());
        Ok(ControlFlow::Continue(()))
    })?;
    keys.into_iter().for_each(|key| draft.delete(key));
    Ok(())
}

pub(super) fn note_result(draft: &mut Draft<'_>, call: CallId, result: u64) {
    let row = rows::encode(&(call.number, result));
    draft.put(result_key(call.mount, call.slot), row);
}

impl Namespace {
    /// Returns the shared mounts that have joined and not left, including the expired ones.
    pub fn members(&self) -> Result<BTreeMap<MountId, MemberRecord>, NamespaceError> {
        let mut members = BTreeMap::new();
        self.table.view().scan(b"w", b"x", &mut |key, value| {
            members.insert(MountId(number_in(key, 1)?), rows::decode(key, value)?);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(members)
    }

    /// Returns the number and the result of the last call that was carried out in the slot of `call`.
    pub fn last_result(&self, call: CallId) -> Result<Option<(u64, u64)>, NamespaceError> {
        let key = result_key(call.mount, call.slot);
        Ok(self.table.view().get_as(&key)?)
    }
}
