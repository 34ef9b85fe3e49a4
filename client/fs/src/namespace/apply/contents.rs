//! Applies changes of contents: writes, sizes, holes and shared ranges.

use super::{Application, ApplyError, FILE_BYTES_MAX, Outcome};
use crate::namespace::operation::{Action, Ino};
use crate::namespace::rows::{Inode, inode_key};
use crate::namespace::snapshots::rows_at;
use crate::namespace::table::ReadRows;
use crate::namespace::{extents, long_cuts};
use crate::store_api::DataExtent;

impl Application<'_, '_> {
    /// Turns `start..end` into a hole. Many extents are left to steps, unless the rest of the operation may meet them.
    fn cut(&mut self, ino: Ino, inode: &mut Inode, start: u64, end: u64) -> Outcome {
        let may_meet = |action: &Action| {
            !long_cuts::spares_extents_of(ino, action)
                || matches!(
                    action,
                    Action::Unlink { .. }
                        | Action::Rename { .. }
                        | Action::Punch { .. }
                        | Action::SetAttr { size: Some(_), .. }
                )
        };
        if self.later.iter().any(may_meet) {
            return extents::cut(self.draft, ino, inode, start, end);
        }
        let begun = long_cuts::begin(self.draft, ino, inode, (start, end))?;
        self.meta.pending_cut = begun.or(self.meta.pending_cut);
        Ok(())
    }

    pub(super) fn resize(&mut self, ino: Ino, inode: &mut Inode, size: u64) -> Outcome {
        if inode.is_dir() {
            return Err(ApplyError::IsDirectory);
        }
        if !inode.is_file() {
            return Err(ApplyError::NotRegular);
        }
        if size > FILE_BYTES_MAX {
            return Err(ApplyError::TooBig);
        }
        self.cut(ino, inode, size, u64::MAX)?;
        inode.size = size;
        Ok(())
    }

    pub(super) fn write(
        &mut self,
        ino: Ino,
        offset: u64,
        data: &[DataExtent],
        clear_privileges: bool,
    ) -> Outcome {
        let mut inode = self.inode(ino)?;
        if !inode.is_file() {
            return Err(ApplyError::NotRegular);
        }
        let mut start = offset;
        for extent in data {
            let end = start
                .checked_add(u64::from(extent.bytes))
                .filter(|&end| end <= FILE_BYTES_MAX)
                .ok_or(ApplyError::TooBig)?;
            extents::cut(self.draft, ino, &mut inode, start, end)?;
            extents::insert(self.draft, ino, &mut inode, start, extent.into())?;
            inode.size = inode.size.max(end);
            start = end;
        }
        if clear_privileges {
            self.clear_privileges(ino, &mut inode)?;
        }
        inode.mtime = self.time;
        inode.ctime = self.time;
        self.put_inode(ino, &inode);
        Ok(())
    }

    pub(super) fn punch(
        &mut self,
        ino: Ino,
        offset: u64,
        bytes: u64,
        extend_to: u64,
        clear_privileges: bool,
    ) -> Outcome {
        let mut inode = self.inode(ino)?;
        if !inode.is_file() {
            return Err(ApplyError::NotRegular);
        }
        let end = offset
            .checked_add(bytes)
            .filter(|end| (*end).max(extend_to) <= FILE_BYTES_MAX)
            .ok_or(ApplyError::TooBig)?;
        self.cut(ino, &mut inode, offset, end)?;
        inode.size = inode.size.max(extend_to);
        if clear_privileges {
            self.clear_privileges(ino, &mut inode)?;
        }
        inode.mtime = self.time;
        inode.ctime = self.time;
        self.put_inode(ino, &inode);
        Ok(())
    }

    pub(super) fn share(&mut self, action: &Action) -> Outcome {
        let &Action::Share {
            from,
            from_offset,
            to,
            to_offset,
            bytes,
            clear_privileges,
        } = action
        else {
            return Err(ApplyError::Inconsistent("not a share"));
        };
        let end = |offset: u64| {
            offset
                .checked_add(bytes)
                .filter(|&end| end <= FILE_BYTES_MAX)
                .ok_or(ApplyError::TooBig)
        };
        let from_end = end(from_offset)?;
        let to_end = end(to_offset)?;
        let mut inode = self.inode(to)?;
        let source = rows_at(&*self.draft, from)?;
        let source_inode: Option<Inode> = source.get_as(&inode_key(from.today()))?;
        if !inode.is_file() || !source_inode.ok_or(ApplyError::NotFound)?.is_file() {
            return Err(ApplyError::NotRegular);
        }
        if from == to && from_offset < to_end && to_offset < from_end {
            return Err(ApplyError::Overlap);
        }
        let shared = extents::within(&source, from.today(), from_offset, from_end)?;
        extents::cut(self.draft, to, &mut inode, to_offset, to_end)?;
        for extent in shared {
            let start = extent.start - from_offset + to_offset;
            extents::insert(self.draft, to, &mut inode, start, (&extent).into())?;
            inode.size = inode.size.max(start + extent.bytes);
        }
        inode.size = inode.size.max(to_end);
        if clear_privileges {
            self.clear_privileges(to, &mut inode)?;
        }
        inode.mtime = self.time;
        inode.ctime = self.time;
        self.put_inode(to, &inode);
        Ok(())
    }
}
