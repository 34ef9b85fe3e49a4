//! Snapshots of a mounted volume, on request and by schedule.

use super::Session;
use super::mount::Mount;
use super::snapshot_schedule::{is_due, surplus};
use crate::control::{ChangeKind, ChangedPath, SnapshotAction, SnapshotSummary, Snapshots};
use crate::filesystem::{FileSystem, FsError};
use crate::fuse::now;
use crate::namespace::{ApplyError, Change, SnapshotInfo, Time};
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::sync::Arc;
use time::OffsetDateTime;
use tokio_util::sync::CancellationToken;

/// Most snapshots within one second that get a name by themselves.
const SAME_NAME_MAX: u32 = 100;
/// Error of a request whose thread panicked or was cancelled.
const INTERRUPTED: FsError = FsError::Invalid("the request was interrupted");

/// Says to a user why a request about snapshots failed.
pub fn snapshot_error(error: &FsError) -> String {
    match error {
        FsError::NotFound => "no such snapshot: `qsfs snapshot list` shows all".to_owned(),
        FsError::Apply(ApplyError::Exists) => "a snapshot with this name exists".to_owned(),
        FsError::ReadOnly(_) => {
            "this mount is read-only: use the machine where the volume is mounted for writing"
                .to_owned()
        }
        other => other.to_string(),
    }
}

impl Session {
    /// Carries out a request of a user. What was made or removed is durable on the local disk.
    pub async fn snapshots(&self, action: SnapshotAction) -> Result<Snapshots, FsError> {
        let filesystem = Arc::clone(&self.filesystem);
        let done = tokio::task::spawn_blocking(move || carry_out(&filesystem, action)).await;
        done.unwrap_or(Err(INTERRUPTED))
    }

    /// Lists what has changed between two snapshots, or since one.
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

    /// Returns the volume to a snapshot. The volume must not be mounted. Returns the name of the snapshot that keeps the
    /// state from before.
    pub async fn restore_snapshot(&self, name: String) -> Result<String, FsError> {
        let filesystem = Arc::clone(&self.filesystem);
        let restore = move || {
            filesystem.snapshot(name.as_bytes())?;
            let before = create_named_by_time(&filesystem, "before-restore-", false)?;
            filesystem.restore_snapshot(name.as_bytes(), now())?;
            filesystem.sync()?;
            Ok(String::from_utf8_lossy(&before.name).into_owned())
        };
        let done = tokio::task::spawn_blocking(restore).await;
        done.unwrap_or(Err(INTERRUPTED))
    }
}

/// The changes from one snapshot to another one or to the present state. If the second is the older one, the changes
/// that lead back to it.
fn compare(
    filesystem: &FileSystem,
    from: &str,
    to: Option<&str>,
) -> Result<Vec<ChangedPath>, FsError> {
    let first = filesystem.snapshot(from.as_bytes())?.number;
    let second = to.map(|name| filesystem.snapshot(name.as_bytes()));
    let second = second.transpose()?.map(|snapshot| snapshot.number);
    let back = second.is_some_and(|second| second < first);
    let (older, newer) = match second {
        Some(second) if back => (second, Some(first)),
        second => (first, second),
    };
    let changes = filesystem.namespace().changes(older, newer)?;
    let changes = changes.ok_or(FsError::NotSupported(
        "so many changes at once; compare parts of the volume with `diff -r` and `.snapshots`",
    ))?;
    let path = |bytes: Vec<u8>| PathBuf::from(OsString::from_vec(bytes));
    let changed = |change| match change {
        Change::Added(now) if back => (ChangeKind::Removed, now, Vec::new()),
        Change::Removed(now) if back => (ChangeKind::Added, now, Vec::new()),
        Change::Renamed(before, now) if back => (ChangeKind::Renamed, before, now),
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
    let mut shown = None;
    match action {
        SnapshotAction::List => {}
        SnapshotAction::Create { name } => {
            let made = match name {
                Some(name) => filesystem.create_snapshot(name.as_bytes(), false, now())?,
                None => create_named_by_time(filesystem, "", false)?,
            };
            shown = Some(made);
        }
        SnapshotAction::Remove { name } => filesystem.remove_snapshot(name.as_bytes(), now())?,
        SnapshotAction::Keep { rule } => filesystem.set_keep_rule(rule, now())?,
    }
    filesystem.sync()?;
    let snapshots = match shown {
        Some(made) => vec![made],
        None => filesystem.snapshots()?,
    };
    Ok(Snapshots {
        snapshots: snapshots.into_iter().map(summary).collect(),
        keep: filesystem.namespace().keep_rule()?,
    })
}

fn summary(snapshot: SnapshotInfo) -> SnapshotSummary {
    let seconds = u64::try_from(snapshot.created.seconds).unwrap_or_default();
    SnapshotSummary {
        name: String::from_utf8_lossy(&snapshot.name).into_owned(),
        created_ms: seconds * 1_000 + u64::from(snapshot.created.nanos) / 1_000_000,
        inodes: snapshot.inodes,
        scheduled: snapshot.scheduled,
    }
}

/// Makes a snapshot with a name such as `2026-12-24T18-00-00Z` after the prefix. It sorts by time and needs no quoting.
fn create_named_by_time(
    filesystem: &FileSystem,
    prefix: &str,
    scheduled: bool,
) -> Result<SnapshotInfo, FsError> {
    let time = now();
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

impl Mount {
    /// Makes the next scheduled snapshot if it is due, and removes what is not kept any more. Blocking.
    pub(super) fn keep_snapshots(&self, cancelled: &CancellationToken) {
        if self.filesystem.write_period().is_none() || self.store.fenced().is_some() {
            return;
        }
        if let Err(error) = self.follow_schedule(cancelled) {
            tracing::warn!(%error, "scheduled snapshots could not be made or removed; this is tried again soon");
        }
    }

    /// Removes the oldest snapshot of the schedule, because the volume is nearly full. Blocking.
    pub(super) fn remove_oldest_scheduled(&self) {
        let removed = self.filesystem.snapshots().and_then(|snapshots| {
            let Some(oldest) = snapshots.iter().find(|snapshot| snapshot.scheduled) else {
                return Ok(());
            };
            let name = String::from_utf8_lossy(&oldest.name);
            tracing::warn!(snapshot = %name, "the volume is nearly full: its oldest scheduled snapshot is removed");
            self.filesystem.remove_snapshot(&oldest.name, now())?;
            self.filesystem.prune_snapshots(now(), &|| false)
        });
        match removed {
            // Its data can be released now.
            Ok(()) => self.store.ask_for_room(),
            Err(error) => tracing::warn!(%error, "no snapshot could be removed to free space"),
        }
    }

    fn follow_schedule(&self, cancelled: &CancellationToken) -> Result<(), FsError> {
        let (filesystem, namespace) = (&self.filesystem, self.filesystem.namespace());
        filesystem.finish_quotas(now(), &|| cancelled.is_cancelled())?;
        let rule = namespace.keep_rule()?;
        let mut snapshots = filesystem.snapshots()?;
        let created = i64::try_from(self.created_ms / 1_000).unwrap_or_default();
        if is_due(&rule, &snapshots, created, now()) && namespace.changed_since_snapshot()? {
            snapshots.push(create_named_by_time(filesystem, "", true)?);
        }
        for snapshot in surplus(&rule, &snapshots) {
            filesystem.remove_snapshot(&snapshot.name, now())?;
        }
        filesystem.prune_snapshots(now(), &|| cancelled.is_cancelled())
    }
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
