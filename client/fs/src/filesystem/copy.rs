//! `copy_file_range`: the copy refers to the existing bytes, so that no data is read or written.

use super::{Caller, FileSystem, FsError};
use crate::namespace::{Action, Ino};

/// Maximum number of extents that one operation copies, and of those that it replaces, because each extent changes a
/// row. The kernel requests the rest separately.
const SHARE_EXTENTS_MAX: usize = 8192;

impl FileSystem {
    /// Copies a range from one file to another and returns the number of copied bytes. The number is lower than
    /// requested at the end of `from` or if the range has very many extents.
    pub fn copy_range(
        &self,
        (from, from_offset): (Ino, u64),
        (to, to_offset): (Ino, u64),
        bytes: u64,
        clear_privileges: bool,
        caller: Caller,
    ) -> Result<u64, FsError> {
        if self.retained(from).is_some() || from.dated().is_some() {
            // On this error, the kernel falls back to reading and writing the bytes.
            return Err(FsError::NotSupported(
                "sharing the bytes of a file that is not stored in the volume",
            ));
        }
        if let Err(FsError::Owned(_)) = self.check_whole(from) {
            return Err(FsError::NotSupported(
                "sharing the bytes of an incomplete file",
            ));
        }
        self.check_quota((to, to_offset), bytes, Some((from, from_offset)))?;
        let mut copied = 0;
        let shared = self.execute(caller.now, |plan| {
            let source = plan.attributes(from)?.ok_or(FsError::NotFound)?;
            if source.kind() != libc::S_IFREG {
                return Err(FsError::NotRegular);
            }
            let end = from_offset.saturating_add(bytes).min(source.size);
            let end = plan.extents_end(from, from_offset, end, SHARE_EXTENTS_MAX)?;
            let to_end = to_offset.saturating_add(end.saturating_sub(from_offset));
            copied = plan.extents_end(to, to_offset, to_end, SHARE_EXTENTS_MAX)? - to_offset;
            if copied == 0 {
                return Err(FsError::NoDataThere);
            }
            Ok(Action::Share {
                from,
                from_offset,
                to,
                to_offset,
                bytes: copied,
                clear_privileges,
            })
        });
        match shared {
            Err(FsError::NoDataThere) => Ok(0),
            shared => shared.map(|()| copied),
        }
    }
}
