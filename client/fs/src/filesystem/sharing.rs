//! What the leading mount of a shared volume needs in addition: members, calls that take effect once, and writes whose
//! offset is chosen here.

use super::{FileSystem, FsError};
use crate::namespace::{
    Action, ActionGroup, CallId, Ino, MemberRecord, MemberRole, MountId, Time, WriterTerm,
};
use crate::store_api::{DataExtent, StoreError};
use serde::{Deserialize, Serialize};
use std::cell::Cell;

thread_local! {
    /// The call that the next operation of this thread carries out. As a parameter, it would change the signature of
    /// every method that changes something.
    pub(super) static CALL: Cell<Option<CallId>> = const { Cell::new(None) };
}

/// A part of a file that is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteRange {
    /// The offset in the file, or `None` for the end of the file.
    pub offset: Option<u64>,
    /// The length, which is not 0.
    pub bytes: u32,
}

/// Returns the action that records the result of the call that this thread carries out, if there is such a call.
pub(super) fn note_result(action: &Action) -> Option<Action> {
    let result = match action {
        Action::Create { ino, .. } => ino.0,
        Action::Share { bytes, .. } => *bytes,
        _ => 0,
    };
    let call = CALL.take()?;
    Some(Action::NoteResult { call, result })
}

impl FileSystem {
    /// Runs `change`, which may execute one operation. The journal record of that operation also records the call and
    /// its result, which [`crate::namespace::Namespace::last_result`] returns.
    pub fn for_call<T>(&self, call: CallId, change: impl FnOnce() -> T) -> T {
        CALL.set(Some(call));
        let outcome = change();
        CALL.set(None);
        outcome
    }

    /// Sets or removes the record of a shared mount.
    pub fn set_member(
        &self,
        mount: MountId,
        record: Option<MemberRecord>,
        now: Time,
    ) -> Result<(), FsError> {
        self.execute(now, |_| Ok(Action::SetMember { mount, record }))
    }

    /// Records the term of a writer that has just taken over.
    pub fn begin_term(&self, term: WriterTerm, now: Time) -> Result<(), FsError> {
        self.execute(now, |_| Ok(Action::BeginTerm { term }))
    }

    /// Ends the locks of all shared mounts, because a writer that is not shared ignores them.
    pub(super) fn expire_members(&self, now: Time) -> Result<(), FsError> {
        let role = MemberRole::Expired;
        for (mount, record) in self.namespace.members()? {
            if record.role != role {
                self.set_member(mount, Some(MemberRecord { role, ..record }), now)?;
            }
        }
        Ok(())
    }

    /// Runs `store`, which adds data to the store, unless the filesystem is read-only. A handover waits for it.
    pub fn while_writable<T>(
        &self,
        store: impl FnOnce() -> Result<T, StoreError>,
    ) -> Result<T, FsError> {
        let _storing = self.writes.read();
        self.writable()?;
        Ok(store()?)
    }

    /// Writes several ranges of a file, one after the other, in one operation. `store` returns the extents of each
    /// range, and is called only if the quotas allow the write.
    pub fn write_ranges(
        &self,
        ino: Ino,
        ranges: &[WriteRange],
        store: impl FnOnce() -> Result<Vec<Vec<DataExtent>>, StoreError>,
        clear_privileges: bool,
        now: Time,
    ) -> Result<(), FsError> {
        let _naming = self.writes.read();
        self.writable()?;
        self.check_owner(ino)?;
        let size = self.getattr(ino)?.size;
        let (offsets, end) = place(ranges, size);
        let mut bytes_beyond_end = 0;
        for (range, offset) in ranges.iter().zip(offsets) {
            let bytes = u64::from(range.bytes);
            self.check_quota((ino, offset), bytes, None)?;
            bytes_beyond_end += bytes.min(offset.saturating_add(bytes).saturating_sub(size));
        }
        // Ranges that fit one by one may not fit together.
        self.check_quota((ino, size), bytes_beyond_end.min(end - size), None)?;
        let stored = store()?;
        self.execute(now, |plan| {
            let file = plan.attributes(ino)?.ok_or(FsError::NotFound)?;
            let sets_id = file.mode & (libc::S_ISUID | libc::S_ISGID) != 0;
            let (offsets, _) = place(ranges, file.size);
            let mut writes =
                offsets
                    .into_iter()
                    .zip(stored)
                    .map(|(offset, extents)| Action::Write {
                        ino,
                        offset,
                        extents,
                        clear_privileges: clear_privileges && sets_id,
                    });
            let first = writes
                .next()
                .ok_or(FsError::Invalid("a write of nothing"))?;
            Ok(ActionGroup::new(first, writes.collect()))
        })
    }
}

/// Returns the offset of each range in a file that has this size at first, and the size of the file afterwards.
fn place(ranges: &[WriteRange], mut size: u64) -> (Vec<u64>, u64) {
    let offsets = ranges.iter().map(|range| {
        let offset = range.offset.unwrap_or(size);
        size = size.max(offset.saturating_add(range.bytes.into()));
        offset
    });
    (offsets.collect(), size)
}
