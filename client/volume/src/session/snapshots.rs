//! Snapshots of a mounted volume, on request. `keeper` follows the schedule.

mod keeper;
mod search;
pub(super) mod snapshot_schedule;

pub(super) use keeper::SnapshotKeeper;

use super::Session;
use crate::access_grants::Era;
use crate::access_grants::unchanged::StateBefore;
use crate::control::snapshots::{DeletionDelays, RemovalEffect};
use crate::control::{ChangeKind, ChangedPath, SnapshotAction, SnapshotSummary, Snapshots};
use qsfs_fs::filesystem::snapshots::RESTORING;
use qsfs_fs::filesystem::{FileSystem, FsError};
use qsfs_fs::namespace::{ApplyError, Change, SnapshotInfo, SnapshotSize, Time};
use qsfs_fs::store_api::StoreError;
use qsfs_proto::api::MetadError;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use time::OffsetDateTime;
use tokio_util::sync::CancellationToken;

/// The limit on snapshots that get an automatic name within one second.
const SAME_NAME_MAX: u32 = 100;
/// How long the plan of a removal waits for the metadata nodes. Snapshots can be removed without them.
const DELAYS_WAIT_MAX: Duration = Duration::from_secs(10);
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
    /// Dropping the future stops the scan of a listing, but no change.
    pub async fn snapshots(&self, action: SnapshotAction) -> Result<Snapshots, FsError> {
        let filesystem = Arc::clone(&self.filesystem);
        let cancelled = CancellationToken::new();
        let _guard = cancelled.clone().drop_guard();
        let work = move || carry_out(&filesystem, action, &cancelled);
        let done = tokio::task::spawn_blocking(work).await;
        done.unwrap_or(Err(INTERRUPTED))
    }

    /// Lists the snapshots and their settings, without measuring sizes.
    #[doc(hidden)]
    pub async fn snapshot_settings(&self) -> Result<Snapshots, FsError> {
        let filesystem = Arc::clone(&self.filesystem);
        let list = move || summarize(&filesystem, filesystem.snapshots()?, &BTreeMap::new());
        let done = tokio::task::spawn_blocking(list).await;
        done.unwrap_or(Err(INTERRUPTED))
    }

    /// Says what the removal of these snapshots would free, or of all snapshots that have no hold. Dropping the future
    /// stops the scan.
    #[doc(hidden)]
    pub async fn snapshot_removal(
        &self,
        names: Option<Vec<String>>,
    ) -> Result<RemovalEffect, FsError> {
        let filesystem = Arc::clone(&self.filesystem);
        let cancelled = CancellationToken::new();
        let _guard = cancelled.clone().drop_guard();
        let measure = move || {
            let names: Option<BTreeSet<_>> =
                names.map(|names| names.into_iter().map(String::into_bytes).collect());
            let is_removed = |name: &[u8]| names.as_ref().is_none_or(|names| names.contains(name));
            let sizes = sizes_if_possible(&filesystem, &is_removed, &cancelled);
            summarize(&filesystem, filesystem.snapshots()?, &sizes)
        };
        let cluster = &self.context.cluster;
        let ask =
            async { tokio::try_join!(cluster.retention(self.context.volume), cluster.settings()) };
        let (listed, answers) = tokio::join!(
            tokio::task::spawn_blocking(measure),
            tokio::time::timeout(DELAYS_WAIT_MAX, ask)
        );
        let answers = answers.ok().and_then(Result::ok);
        Ok(RemovalEffect {
            snapshots: listed.unwrap_or(Err(INTERRUPTED))?.snapshots,
            delays: answers.map(|(retention, settings)| DeletionDelays {
                retain_ms: retention.retain_ms,
                grace_ms: settings.tombstone_grace_ms,
            }),
        })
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
    /// keeps the state from before the rollback. S3 gateways then suspend the public access and the lifecycle rules
    /// that the rollback has touched.
    pub async fn restore_snapshot(&self, name: String) -> Result<String, FsError> {
        Ok(self.restore_and_compare(name).await?.0)
    }

    /// As [`Self::restore_snapshot`]. Also returns whether S3 gateways may now suspend something.
    #[doc(hidden)]
    pub async fn restore_and_compare(&self, name: String) -> Result<(String, bool), FsError> {
        // A restore that cannot begin must suspend nothing.
        self.filesystem.snapshot(name.as_bytes())?;
        if self.filesystem.write_period().is_none() {
            return Err(FsError::ReadOnly("mounted as a follower"));
        }
        let unsuspended = |error| StoreError::Io {
            step: "cannot suspend the public S3 access that would return with snapshot",
            path: name.clone(),
            source: std::io::Error::other(match error {
                MetadError::Denied(why) => {
                    format!("{why}; upgrade all metadata nodes, and repeat the restore")
                }
                other => other.to_string(),
            }),
        };
        // The new era comes first, because any later writer may finish an interrupted restore.
        let era = Era::read(self).await.map_err(unsuspended)?;
        Era::begin(self).await.map_err(unsuspended)?;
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
            Ok(before)
        };
        let done = tokio::task::spawn_blocking(restore).await;
        let before = done.unwrap_or(Err(INTERRUPTED))?;
        let state = StateBefore {
            snapshot: before.number,
            era,
        };
        let kept = state.keep_unchanged(&self.filesystem, self).await;
        let is_suspended = kept.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot find out which S3 buckets the restore has left unchanged");
            true
        });
        Ok((
            String::from_utf8_lossy(&before.name).into_owned(),
            is_suspended,
        ))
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

fn carry_out(
    filesystem: &FileSystem,
    action: SnapshotAction,
    cancelled: &CancellationToken,
) -> Result<Snapshots, FsError> {
    let mut shown = None;
    let mut sizes = BTreeMap::new();
    match action {
        SnapshotAction::List => sizes = sizes_if_possible(filesystem, &|_| true, cancelled),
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
    summarize(filesystem, snapshots, &sizes)
}

/// Measuring writes to the local disk. If the disk is full, snapshots are listed without sizes.
fn sizes_if_possible(
    filesystem: &FileSystem,
    is_removed: &dyn Fn(&[u8]) -> bool,
    cancelled: &CancellationToken,
) -> BTreeMap<u64, SnapshotSize> {
    let namespace = filesystem.namespace();
    let measured = namespace.snapshot_sizes_removing(is_removed, &|| cancelled.is_cancelled());
    measured.unwrap_or_else(|error| {
        tracing::warn!(%error, "the sizes of the snapshots cannot be measured");
        BTreeMap::new()
    })
}

fn summarize(
    filesystem: &FileSystem,
    snapshots: Vec<SnapshotInfo>,
    sizes: &BTreeMap<u64, SnapshotSize>,
) -> Result<Snapshots, FsError> {
    let namespace = filesystem.namespace();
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
            with_older_bytes: size.map(|size| size.with_older_bytes),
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
