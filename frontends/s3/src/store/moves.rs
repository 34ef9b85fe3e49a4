//! Finds out when a mount has moved a directory, because the days of a lifecycle rule count from then for its objects.
//!
//! A move changes nothing in the files below a directory. But entries have rising cookies, so a directory with a higher
//! cookie than a file below it was moved there later. The ctime of the directory is no earlier than that move. It rises
//! with every new entry, so the scan for expired objects notes it once in the directory.

use super::ObjectStore;
use crate::error::from_volume;
use crate::lifecycle::AgingObject;
use crate::metadata::read_xattr;
use qsfs_fs::filesystem::{FileSystem, FsError};
use qsfs_fs::namespace::{Attributes, Ino, Time};
use qsfs_shared::internal::VolumeCalls;
use s3s::S3Result;
use serde::{Deserialize, Serialize};

/// An attribute of a directory, with its last [`Move`].
const MOVED_XATTR: &str = "trusted.qsfs.s3.moved";

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Move {
    /// The cookie of the entry that the move has made.
    cookie: u64,
    time: Time,
}

/// A directory that was moved while an object was in it.
pub(crate) struct MovedDirectory {
    directory: Attributes,
    last_move: Move,
    is_noted: bool,
}

fn moved_above(
    filesystem: &FileSystem,
    bucket: Ino,
    key: &str,
) -> Result<Vec<MovedDirectory>, FsError> {
    let namespace = filesystem.namespace();
    let mut entries = Vec::new();
    let mut parent = bucket;
    for name in key.split('/').map(str::as_bytes) {
        let entry = namespace.entries_by_name(parent, name, 1)?.pop();
        let Some(entry) = entry.filter(|entry| entry.name == name) else {
            return Ok(Vec::new());
        };
        parent = entry.ino;
        entries.push(entry);
    }
    let named_at = entries.pop().map_or(u64::MAX, |object| object.cookie);
    let mut moved = Vec::new();
    for entry in entries.into_iter().filter(|entry| entry.cookie > named_at) {
        let directory = filesystem.getattr(entry.ino)?;
        let noted = read_xattr::<Move>(filesystem, entry.ino, MOVED_XATTR)?;
        let noted = noted.filter(|noted| noted.cookie == entry.cookie);
        let (cookie, time) = (entry.cookie, directory.ctime);
        moved.push(MovedDirectory {
            directory,
            last_move: noted.unwrap_or(Move { cookie, time }),
            is_noted: noted.is_some(),
        });
    }
    Ok(moved)
}

impl<V: VolumeCalls> ObjectStore<V> {
    /// Returns what decides when an object expires, and the moved directories that count for that.
    pub(crate) async fn aging<'a>(
        &self,
        bucket: Ino,
        key: &'a str,
        file: &Attributes,
    ) -> S3Result<(AgingObject<'a>, Vec<MovedDirectory>)> {
        let moved = self
            .mount
            .look_at(None, |filesystem| moved_above(filesystem, bucket, key));
        let moved = moved.await.map_err(from_volume)?;
        let mut object = AgingObject::new(key, file);
        object.changed = moved
            .iter()
            .map(|moved| moved.last_move.time)
            .fold(object.changed, Time::max);
        Ok((object, moved))
    }

    pub(super) async fn note_moves(&self, moved: Vec<MovedDirectory>) {
        for moved in moved.iter().filter(|moved| !moved.is_noted) {
            // Without the note, objects only expire later.
            let _ = self
                .set_xattr(&moved.directory, MOVED_XATTR, &moved.last_move)
                .await;
        }
    }
}
