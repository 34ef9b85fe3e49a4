//! Updates access times as the mount options `relatime` and `strictatime` specify.

use super::flags::{APPEND, IMMUTABLE};
use super::{FileSystem, FsError};
use crate::namespace::{Action, Attributes, Ino, Time};

/// Age at which an access time is updated by the next access.
const STALE_AFTER_SECONDS: i64 = 24 * 3600;

fn is_stale(file: &Attributes, now: Time) -> bool {
    file.atime <= file.mtime
        || file.atime <= file.ctime
        || now.seconds - file.atime.seconds >= STALE_AFTER_SECONDS
}

impl FileSystem {
    /// Updates the access time if it is not newer than the last change or is older than a day. If `strict`, a recent
    /// access time is updated too. Returns whether the time was updated.
    pub fn update_access_time(&self, ino: Ino, now: Time, strict: bool) -> Result<bool, FsError> {
        let file = self.getattr(ino)?;
        let is_due = strict || is_stale(&file, now);
        if ino.snapshot() != 0 || !is_due || file.flags & (APPEND | IMMUTABLE) != 0 {
            return Ok(false);
        }
        // A change would take the tree from an owner that is away, and strand its queue.
        if self.namespace.owners().of(ino).is_some() {
            return Ok(false);
        }
        let mut noted = true;
        // The time of an operation becomes the file's ctime. A read must not change the ctime, so pass the current
        // ctime as the time.
        let outcome = self.execute(file.ctime, |plan| {
            noted = plan
                .attributes(ino)?
                .is_some_and(|same| same.ctime == file.ctime);
            if !noted {
                return Err(FsError::NotFound);
            }
            Ok(Action::SetAttr {
                ino,
                mode: None,
                uid: None,
                gid: None,
                size: None,
                atime: Some(now),
                mtime: None,
                clear_privileges: false,
            })
        });
        // If `noted` is false, the file was changed in the meantime. The next access then updates the access time.
        if noted {
            outcome.map(|()| true)
        } else {
            Ok(false)
        }
    }
}
