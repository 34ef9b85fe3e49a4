//! Snapshots of a mounted volume, on request. `keeper` follows the schedule.

mod keeper;
pub(super) mod snapshot_schedule;

pub(super) use keeper::SnapshotKeeper;

use super::Session;
use crate::control::{ChangeKind, ChangedPath, SnapshotAction, SnapshotSummary, Snapshots};
use qsfs_fs::filesystem::snapshots::RESTORING;
use qsfs_fs::filesystem::{FileSystem, FsError};
use qsfs_fs::namespace::{ApplyError, Change, SnapshotInfo, Time};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::sync::Arc;
use time::OffsetDateTime;

/// The limit on snapshots that get an automatic name within one second.
const SAME_NAME_MAX: u32 = 100;
/// Error of a request whose thread panicked or was cancelled.
const INTERRUPTED: FsError = FsError::Invalid("the request was interrupted");

/// Returns a message for users that says why a request about snapshots failed.
pub fn snapshot_error(error: &FsError) -> String {
    match error {
        FsError::NotFound => "no such snapshot: `qsfs snapshot list` shows all".to_owned(),
        FsError::Apply(ApplyError::Exists) => "a snapshot with this name exists".to_owned(),
        FsError::ReadOnly(RESTORING) => RESTORING.to_owned(),
        FsError::ReadOnly(_) => {
            "this mount is read-only: use the machine where the volume is mounted for writing"
                .to_owned()
        }
        other => other.to_string(),
    }
}

impl Session {
    /// Carries out a user's request about snapshots. When this returns, the change is durable on the local disk.
    pub async fn snapshots(&self, action: SnapshotAction) -> Result<Snapshots, FsError> {
        let filesystem = Arc::clone(&self.filesystem);
        let done = tokio::task::spawn_blocking(move || carry_out(&filesystem, action)).await;
        done.unwrap_or(Err(INTERRUPTED))
    }

    /// Lists the changes from the snapshot `from` to the snapshot `to`, or to the present state if `to` is `None`.
    pub async fn changes(
        &self,
        from: String,
        to: Option<String>,
    ) -> Result<Vec<ChangedPath>, FsError> {
        let filesystem = Arc::clone(&self.filesystem);
        let compare = move || compare(&filesystem, &from, to.as_deref());
        let done = tokio::task::spawn_blocking(compare).await;
        done.unwrap_or(Err(INTERRUPTED))
    }

    /// Rolls the volume back to a snapshot. The volume must not be mounted. Returns the name of a new snapshot that
    /// keeps the state from before the rollback.
    pub async fn restore_snapshot(&self, name: String) -> Result<String, FsError> {
        let filesystem = Arc::clone(&self.filesystem);
        let restore = move || {
            let source = filesystem.snapshot(name.as_bytes())?;
            // This keeps the schedule from removing the source before the restore has begun.
            let before = filesystem.reading_snapshot(source.number, || {
                let before =
                    create_named_by_time(&filesystem, "before-restore-", false, Time::now())?;
                filesystem
                    .restore_snapshot(name.as_bytes(), Time::now())
                    .map(|()| before)
            })?;
            filesystem.sync()?;
            Ok(String::from_utf8_lossy(&before.name).into_owned())
        };
        let done = tokio::task::spawn_blocking(restore).await;
        done.unwrap_or(Err(INTERRUPTED))
    }
}

/// Returns the changes from one snapshot to another snapshot or to the present state. If the second snapshot is older,
/// the changes lead back to it.
fn compare(
    filesystem: &FileSystem,
    from: &str,
    to: Option<&str>,
) -> Result<Vec<ChangedPath>, FsError> {
    let first = filesystem.snapshot(from.as_bytes())?.number;
    let second = to.map(|name| filesystem.snapshot(name.as_bytes()));
    let second = second.transpose()?.map(|snapshot| snapshot.number);
    let changes = filesystem.namespace().changes(first, second)?;
    let changes = changes.ok_or(FsError::NotFound)?;
    let path = |bytes: Vec<u8>| PathBuf::from(OsString::from_vec(bytes));
    let changed = |change| match change {
        Change::Added(now) => (ChangeKind::Added, now, Vec::new()),
        Change::Removed(now) => (ChangeKind::Removed, now, Vec::new()),
        Change::Modified(now) => (ChangeKind::Modified, now, Vec::new()),
        Change::Renamed(before, now) => (ChangeKind::Renamed, now, before),
    };
    let mut changed: Vec<ChangedPath> = changes
        .into_iter()
        .map(changed)
        .map(|(change, now, before)| ChangedPath {
            change,
            path: path(now),
            renamed_from: path(before),
        })
        .collect();
    changed.sort_by(|one, other| one.path.cmp(&other.path));
    Ok(changed)
}

fn carry_out(filesystem: &FileSystem, action: SnapshotAction) -> Result<Snapshots, FsError> {
    let namespace = filesystem.namespace();
    let mut shown = None;
    let mut sizes = BTreeMap::new();
    match action {
        SnapshotAction::List => match namespace.snapshot_sizes() {
            Ok(measured) => sizes = measured,
            // Measuring writes to the local disk. If the disk is full, the list is shown without sizes.
            Err(error) => tracing::warn!(%error, "the sizes of the snapshots cannot be measured"),
        },
        SnapshotAction::Create { name } => {
            let made = match name {
                Some(name) => filesystem.create_snapshot(name.as_bytes(), false, Time::now())?,
                None => create_named_by_time(filesystem, "", false, Time::now())?,
            };
            shown = Some(made);
        }
        SnapshotAction::Remove { name } => {
            filesystem.remove_snapshot(name.as_bytes(), Time::now())?
        }
        SnapshotAction::Keep { rule } => filesystem.set_keep_rule(rule, Time::now())?,
        SnapshotAction::Hold { name, held } => {
            filesystem.hold_snapshot(name.as_bytes(), held, Time::now())?
        }
        SnapshotAction::NameDirectory { name } => {
            filesystem.set_snapshot_directory(name.as_bytes(), Time::now())?
        }
    }
    filesystem.sync()?;
    let snapshots = match shown {
        Some(made) => vec![made],
        None => filesystem.snapshots()?,
    };
    let summary = |snapshot: SnapshotInfo| -> Result<_, FsError> {
        let seconds = u64::try_from(snapshot.created.seconds).unwrap_or_default();
        let size = sizes.get(&snapshot.number);
        Ok(SnapshotSummary {
            name: String::from_utf8_lossy(&snapshot.name).into_owned(),
            created_ms: seconds * 1_000 + u64::from(snapshot.created.nanos) / 1_000_000,
            inodes: snapshot.inodes,
            scheduled: snapshot.scheduled,
            held: namespace.is_held(snapshot.number)?,
            bytes: size.map(|size| size.bytes),
            unique_bytes: size.map(|size| size.unique_bytes),
        })
    };
    Ok(Snapshots {
        snapshots: snapshots
            .into_iter()
            .map(summary)
            .collect::<Result<_, _>>()?,
        keep: namespace.keep_rule()?,
        directory: Some(String::from_utf8_lossy(&filesystem.snapshot_directory()?).into_owned()),
    })
}

/// Makes a snapshot whose name is the prefix followed by the time, such as `2026-12-24T18-00-00Z`. Such names sort by
/// time and need no quoting.
fn create_named_by_time(
    filesystem: &FileSystem,
    prefix: &str,
    scheduled: bool,
    time: Time,
) -> Result<SnapshotInfo, FsError> {
    let base = format!("{prefix}{}", name_of(time));
    let mut made = filesystem.create_snapshot(base.as_bytes(), scheduled, time);
    for number in 2..SAME_NAME_MAX {
        if !matches!(made, Err(FsError::Apply(ApplyError::Exists))) {
            break;
        }
        let name = format!("{base}-{number}");
        made = filesystem.create_snapshot(name.as_bytes(), scheduled, time);
    }
    made
}

fn name_of(time: Time) -> String {
    let date = OffsetDateTime::from_unix_timestamp(time.seconds);
    let date = date.unwrap_or(OffsetDateTime::UNIX_EPOCH);
    let (hour, minute, second) = date.to_hms();
    format!(
        "{:04}-{:02}-{:02}T{hour:02}-{minute:02}-{second:02}Z",
        date.year(),
        u8::from(date.month()),
        date.day()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_tell_the_time() {
        let time = |seconds| Time { seconds, nanos: 9 };
        assert_eq!(name_of(time(1_795_341_601)), "2026-11-22T10-00-01Z");
    }
}
