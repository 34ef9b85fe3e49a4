//! The state of the namespace in which an operation is planned.

use super::operation::{Ino, Time};
use super::quotas::quota_in;
use super::rows::{
    self, Dirent, Inode, QuotaRow, dirent_key, inode_key, number_in, quota_key, xattr_key,
};
use super::snapshots::rows_at;
use super::table::{Draft, ReadRows};
use super::{ApplyError, Attributes, MemberRecord, MemberRole, MountId, extents};
use std::ops::ControlFlow;

/// Reads the namespace while an operation is planned. No other operation runs in the meantime.
pub(crate) struct PlanContext<'a, 'd> {
    draft: &'d Draft<'a>,
    /// Inode number for a new inode.
    pub(crate) new_ino: Ino,
    /// Time of the operation.
    pub(crate) now: Time,
}

impl<'a, 'd> PlanContext<'a, 'd> {
    pub(super) fn new(draft: &'d Draft<'a>, new_ino: Ino, now: Time) -> Self {
        Self {
            draft,
            new_ino,
            now,
        }
    }

    fn inode(&self, ino: Ino) -> Result<Option<Inode>, ApplyError> {
        if ino.is_snapshot_list() {
            return Err(ApplyError::InSnapshot);
        }
        Ok(rows_at(self.draft, ino)?.get_as(&inode_key(ino.today()))?)
    }

    /// Finds a name in a directory. Returns its inode number and `S_IFMT` bits.
    pub(crate) fn entry(&self, parent: Ino, name: &[u8]) -> Result<Option<(Ino, u32)>, ApplyError> {
        let entry: Option<Dirent> = self.draft.get_as(&dirent_key(parent, name))?;
        Ok(entry.map(|entry| (Ino(entry.ino), entry.kind)))
    }

    /// Returns the attributes of an inode, or `None` if the inode does not exist.
    pub(crate) fn attributes(&self, ino: Ino) -> Result<Option<Attributes>, ApplyError> {
        Ok(self.inode(ino)?.map(|inode| Attributes::new(ino, &inode)))
    }

    /// Whether this shared mount has joined, and has neither left nor expired.
    pub(crate) fn is_member(&self, mount: MountId) -> Result<bool, ApplyError> {
        let record: Option<MemberRecord> = self.draft.get_as(&rows::mount_key(mount))?;
        Ok(record.is_some_and(|record| record.role != MemberRole::Expired))
    }

    /// Parent of a directory; `None` for the root.
    pub(crate) fn parent(&self, directory: Ino) -> Result<Option<Ino>, ApplyError> {
        let inode = self.inode(directory)?.filter(|_| directory != Ino::ROOT);
        Ok(inode.map(|inode| Ino(inode.parent)))
    }

    /// Returns the number of names in a directory, and 0 for any other inode.
    pub(crate) fn entry_count(&self, ino: Ino) -> Result<u64, ApplyError> {
        Ok(self.inode(ino)?.map_or(0, |inode| inode.entries))
    }

    /// Whether this is a directory that is not empty.
    pub(crate) fn has_entries(&self, ino: Ino) -> Result<bool, ApplyError> {
        Ok(self.entry_count(ino)? > 0)
    }

    /// Returns the directory whose quota applies to a new entry of `directory`, if any.
    pub(crate) fn quota_in(&self, directory: Ino) -> Result<Option<Ino>, ApplyError> {
        Ok(quota_in(self.draft, directory)?)
    }

    /// Whether this is a directory with a quota of its own.
    pub(crate) fn has_quota(&self, ino: Ino) -> Result<bool, ApplyError> {
        let quota: Option<QuotaRow> = self.draft.get_as(&quota_key(ino))?;
        Ok(quota.is_some_and(|quota| !quota.removed))
    }

    /// All directories with a quota of their own.
    pub(crate) fn quota_directories(&self) -> Result<Vec<Ino>, ApplyError> {
        let mut found = Vec::new();
        self.draft.scan(b"q", b"r", &mut |key, value| {
            if !rows::decode::<QuotaRow>(key, value)?.removed {
                found.push(Ino(number_in(key, 1)?));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(found)
    }

    /// Returns the value of an extended attribute, or `None` if the inode or the attribute does not exist.
    pub(crate) fn xattr(&self, ino: Ino, name: &[u8]) -> Result<Option<Vec<u8>>, ApplyError> {
        if self.inode(ino)?.is_none_or(|inode| inode.xattrs == 0) {
            return Ok(None);
        }
        let value = self.draft.get(&xattr_key(ino, name))?;
        Ok(value.map(|value| value.to_vec()))
    }

    /// Returns where the first `limit` extents after `start` end, or `end` if the range has fewer extents.
    pub(crate) fn extents_end(
        &self,
        ino: Ino,
        start: u64,
        end: u64,
        limit: usize,
    ) -> Result<u64, ApplyError> {
        let rows = rows_at(self.draft, ino)?;
        let found = extents::overlapping(&rows, ino.today(), start, end, limit)?;
        Ok(match found.last() {
            Some(last) if found.len() == limit => last.end().min(end),
            _ => end,
        })
    }
}
