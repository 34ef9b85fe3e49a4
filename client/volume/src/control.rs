//! The control socket: commands send requests to a running mount through a Unix socket in its state directory.
//!
//! Messages are JSON lines. A connection carries one request; the answer is any number of `progress` lines and one
//! final line, `done` or `error`. [`find`] finds the socket of a mounted directory with an extended attribute of the
//! mount's root.

pub mod client;
mod limits;
mod path;
mod pins;
pub mod requests;
pub mod server;
pub(crate) mod snapshots;
pub(crate) mod watch;

use crate::access_keys::{AccessKey, AccessKeyAction};
pub use crate::backlog::{BacklogStatus, MaxAtRisk};
pub use crate::cache::{CacheStatus, Evicted};
#[doc(hidden)]
pub use crate::compat::control::*;
pub use client::{Client, ControlError, MountLocation, find};
pub use limits::{Limits, LimitsChange};
pub use pins::{LocalContents, LocalPart, PinList, PinState, PinStatus, Warmed};
pub use qsfs_fs::namespace::KeepRule;
use qsfs_proto::api::{FollowerReport, Retention, TailReport};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// The maximum length of a line, in either direction.
pub const LINE_BYTES_MAX: usize = 64 << 20;

/// Error code if the mount cannot be unmounted because it is in use.
pub const BUSY: &str = "BUSY";
/// Error code if everything that can be pushed is pushed, but work of write-behind is stranded.
#[doc(hidden)]
pub const STRANDED: &str = "STRANDED";
/// Error code if everything is stored at full policy, except file contents that are damaged.
#[doc(hidden)]
pub const DAMAGED: &str = "DAMAGED";
/// The text of the last [`Progress`] of an unmount, if datafiles stay below their policy. The answer cannot say that,
/// because the process may end before it answers. Commands compare this text, so it must not change.
#[doc(hidden)]
pub const LEFT_BELOW_POLICY: &str = "some data stays below its policy";

/// A request to a mount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "request", rename_all = "kebab-case")]
pub enum Request {
    /// Push everything written so far and wait until it is committed.
    Sync {
        /// The timeout of the sync. If it is absent, the sync fails after 10 minutes without progress.
        timeout_ms: Option<u64>,
        /// Succeed even if the datafiles are stored below policy.
        allow_degraded: bool,
    },
    /// Drop all local datafiles and kernel pages that can be read again.
    Evict,
    /// Find out where the bytes of a file are stored.
    Info {
        /// Path relative to the root of the mount.
        #[serde(with = "path")]
        path: PathBuf,
    },
    /// Encrypt with the rotated key of a recovery kit from now on.
    UseKit {
        /// Absolute path of the kit.
        #[serde(with = "path")]
        path: PathBuf,
    },
    /// Rewrite all data that is still encrypted with a key from before the last rotation.
    Reencrypt,
    /// Report the state of the mount.
    Report,
    /// Say what the data of the volume is used for, after a scan of all files.
    Space,
    /// Show the quota that applies to a directory, after setting or removing it if asked to.
    Quota {
        /// Path relative to the root of the mount.
        #[serde(with = "path")]
        path: PathBuf,
        /// What to change.
        change: QuotaChange,
    },
    /// List what has changed between two snapshots.
    Changes {
        /// Name of the first snapshot.
        from: String,
        /// Name of the second snapshot. If it is absent, the present state is used.
        to: Option<String>,
    },
    /// Make, list, compare and remove snapshots.
    Snapshots {
        /// What to do.
        action: SnapshotAction,
    },
    /// Push all changes, then unmount and end the process. Fails with [`BUSY`] while a process uses the mount.
    Unmount {
        /// The timeout of the push, as for [`Request::Sync`].
        timeout_ms: Option<u64>,
    },
    /// Change limits of the mount. The answer is its report.
    Limit {
        /// What to change.
        change: LimitsChange,
    },
    /// Return the metrics of the process.
    Metrics,
    /// Find out how much of a file is on the local disk.
    LocalParts {
        /// Path relative to the root of the mount.
        #[serde(with = "path")]
        path: PathBuf,
    },
    /// Fetch the contents of a file or tree into the read cache.
    Warm {
        /// Path relative to the root of the mount.
        #[serde(with = "path")]
        path: PathBuf,
    },
    /// Keep the contents of a file or tree on the local disk.
    Pin {
        /// Path relative to the root of the mount.
        #[serde(with = "path")]
        path: PathBuf,
    },
    /// Remove a pin.
    Unpin {
        /// Path relative to the root of the mount.
        #[serde(with = "path")]
        path: PathBuf,
    },
    /// List the pins.
    Pins,
    /// List the access keys of the S3 gateways, after adding or removing one if asked to.
    AccessKeys {
        /// What to change.
        action: AccessKeyAction,
    },
    /// Wait for changes below a directory, and list their paths.
    #[doc(hidden)]
    Watch {
        /// Path relative to the root of the mount.
        #[serde(with = "path")]
        path: PathBuf,
        /// The position of an earlier answer. Without it, the answer has only a position.
        since: Option<String>,
        /// Whether the answer waits a few seconds for a change.
        waits: bool,
    },
    /// Save what is left of damaged datafiles, and mark the rest as lost.
    #[doc(hidden)]
    AcceptLoss {
        /// What may be given up.
        consent: crate::session::damage::accept_loss::LossConsent,
    },
    /// Find files by a part of their name in all snapshots.
    #[doc(hidden)]
    FindVersions {
        /// The part of the name, as it was typed.
        #[serde(with = "path")]
        pattern: PathBuf,
        /// The maximum number of versions in the answer.
        limit: u32,
    },
    /// Say what the removal of snapshots would free, and when.
    #[doc(hidden)]
    SnapshotRemoval {
        /// The snapshots that would be removed, or `None` for all that have no hold.
        names: Option<Vec<String>>,
    },
    /// List the snapshots and their settings, without measuring sizes.
    #[doc(hidden)]
    SnapshotSettings,
    /// List the public access and the lifecycle rules that S3 gateways suspend, and confirm them if asked to.
    #[doc(hidden)]
    ConfirmGrants {
        /// What to list or confirm.
        confirmation: crate::access_grants::confirm::Confirmation,
    },
}

/// What the data of a volume is used for.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SpaceReport {
    /// The use of space on each backend.
    pub backends: Vec<BackendSpace>,
    /// Datafiles whose live bytes are counted wrongly.
    pub miscounted: Vec<u64>,
    /// Bytes written to files since the mount began.
    pub written_bytes: u64,
    /// Bytes that compaction has copied since the mount began.
    pub copied_bytes: u64,
    /// What retention holds besides the data in `backends`. Absent if the volume has no retention.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retention: Option<Retention>,
}

/// What the shards of a volume on one backend are used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct BackendSpace {
    /// Id of the backend.
    pub backend: u64,
    /// Contents of files.
    pub live_bytes: u64,
    /// Bytes that only snapshots refer to.
    pub snapshot_bytes: u64,
    /// Bytes that no file and no snapshot refers to any more.
    pub dead_bytes: u64,
    /// Journals and checkpoints.
    pub metadata_bytes: u64,
    /// Shards of all volumes that wait for their deletion.
    pub deleting_bytes: u64,
    /// Shards of all volumes that have no encoding record, according to the last scrub.
    pub orphaned_bytes: u64,
}

/// A change of the quota of a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case")]
pub enum QuotaChange {
    /// Change nothing.
    Show,
    /// Set limits; those that are absent stay as they are.
    Set {
        /// The limit on bytes; 0 for no limit.
        bytes: Option<u64>,
        /// The limit on the number of files and directories; 0 for no limit.
        files: Option<u64>,
    },
    /// Remove the quota.
    Remove,
}

/// The quota of a directory and what is used of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct QuotaStatus {
    /// The limit on bytes; 0 for no limit.
    pub limit_bytes: u64,
    /// Bytes of all files, without holes.
    pub used_bytes: u64,
    /// The limit on the number of files and directories; 0 for no limit.
    pub limit_files: u64,
    /// Number of files and directories.
    pub used_files: u64,
}

/// What to do with the snapshots of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case")]
pub enum SnapshotAction {
    /// List the snapshots.
    List,
    /// Make a snapshot.
    Create {
        /// The name of the new snapshot. If it is absent, the snapshot is named after the current time.
        name: Option<String>,
    },
    /// Remove a snapshot.
    Remove {
        /// The name of the snapshot to remove.
        name: String,
    },
    /// Set the schedule by which snapshots are made and kept automatically.
    Keep {
        /// How many hourly, daily, weekly and monthly snapshots to keep.
        rule: KeepRule,
    },
    /// Put a hold on a snapshot, which prevents its removal, or release the hold.
    Hold {
        /// The name of the snapshot.
        name: String,
        /// True to put the hold on the snapshot, false to release the hold.
        held: bool,
    },
    /// Set the name of the hidden directory that shows the snapshots.
    NameDirectory {
        /// The new name of the directory.
        name: String,
    },
}

/// How a path has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ChangeKind {
    /// It is new.
    Added,
    /// It is gone.
    Removed,
    /// Its contents or attributes are different.
    Modified,
    /// It has a new name.
    Renamed,
}

/// A path that has changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedPath {
    /// How the path has changed.
    pub change: ChangeKind,
    /// The path, relative to the root of the volume.
    #[serde(with = "path")]
    pub path: PathBuf,
    /// Its former path if it was renamed, else empty.
    #[serde(with = "path")]
    pub renamed_from: PathBuf,
}

/// The snapshots of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Snapshots {
    /// The snapshots from the oldest to the newest. After [`SnapshotAction::Create`], this holds only the new snapshot.
    pub snapshots: Vec<SnapshotSummary>,
    /// The schedule by which snapshots are made and kept automatically.
    pub keep: KeepRule,
    /// Name of the hidden directory; `None` from a mount of a version that knows only `.snapshots`.
    #[serde(default)]
    pub directory: Option<String>,
}

/// The name, age and size of one snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotSummary {
    /// Its name.
    pub name: String,
    /// When it was made, ms since the Unix epoch.
    pub created_ms: u64,
    /// Number of files and directories in it.
    pub inodes: u64,
    /// Whether it was made by the schedule, which also removes it.
    pub scheduled: bool,
    /// Whether it has a hold, which keeps it from being removed.
    #[serde(default)]
    pub held: bool,
    /// Bytes of all its files, without holes. Only [`SnapshotAction::List`] measures the sizes.
    #[serde(default)]
    pub bytes: Option<u64>,
    /// Bytes of file contents that only this snapshot has: they are in no other snapshot and not in the present state.
    #[serde(default)]
    pub unique_bytes: Option<u64>,
    /// Bytes that the removal of this snapshot and all older ones frees. Snapshots with a hold are taken to stay.
    #[serde(default)]
    pub with_older_bytes: Option<u64>,
}

/// Progress of a push.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Progress {
    /// How many of `total_bytes` have been stored since the request.
    pub done_bytes: u64,
    /// Bytes that were left to store at the time of the request.
    pub total_bytes: u64,
    /// Datafiles not committed yet.
    pub datafiles_waiting: u64,
    /// Why the push makes no progress; empty if it does.
    pub blocked: String,
    /// Rate of the push; 0 if it is unknown.
    #[serde(default)]
    pub bytes_per_s: u64,
    /// Seconds until the rest is stored at this rate.
    #[serde(default)]
    pub eta_s: Option<u64>,
}

/// Result of a sync.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Synced {
    /// Head after the sync.
    pub head: u64,
    /// Datafiles stored below policy.
    pub below_policy: u64,
    /// What is missing for the full policy; empty if nothing is.
    pub missing: String,
}

/// State of a mount.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Report {
    /// Name of the volume.
    pub volume: String,
    /// Mount point.
    #[serde(with = "path")]
    pub mountpoint: PathBuf,
    /// The directory in which the mount keeps its local store and namespace.
    #[serde(with = "path")]
    pub state_dir: PathBuf,
    /// Process id.
    pub pid: u32,
    /// Whether the mount is a follower.
    pub read_only: bool,
    /// Epoch of the mount's lease.
    pub epoch: u64,
    /// Epoch of the writer that took over.
    pub fenced_by: Option<u64>,
    /// Committed head.
    pub head: u64,
    /// Bytes that are not pushed yet, even if they are in the tail.
    pub at_risk_bytes: u64,
    /// Age of the oldest byte that is not pushed.
    pub at_risk_age_s: u64,
    /// Datafiles waiting for their commit.
    pub datafiles_waiting: u64,
    /// Datafiles committed below policy.
    pub below_policy: u64,
    /// Why pushing is blocked; empty if it is not.
    pub push_blocked: String,
    /// Why the local store stopped; empty if it runs.
    pub store_failure: String,
    /// Why writers have to wait; empty if they do not.
    pub writers_held: String,
    /// State of the cache.
    pub cache: CacheStatus,
    /// Pieces read from backends.
    pub pieces_fetched: u64,
    /// Reads that needed reconstruction.
    pub reconstructed: u64,
    /// Shards reported to metad as missing or corrupt.
    pub shards_reported: u64,
    /// State of the tail, if the mount sends one.
    pub tail: Option<TailReport>,
    /// Set if the mount is not the writer.
    pub follower: Option<FollowerReport>,
    /// What is left to push, and how fast that goes.
    #[serde(default)]
    pub backlog: BacklogStatus,
    /// The limits on rates and on the backlog. `None` if the mount runs a version without such limits.
    #[serde(default)]
    pub limits: Option<Limits>,
    /// Set while the cluster is away, or while a mount that started offline has not joined it. The text says what
    /// that means for users.
    #[serde(default)]
    pub offline: Option<String>,
    /// Set if the mount is shared. Such a mount accepts changes even while it is a follower.
    #[serde(default)]
    pub shared: Option<qsfs_proto::api::SharedReport>,
}

/// A contiguous part of a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExtentInfo {
    /// Offset in the file.
    pub file_offset: u64,
    /// Length of the extent.
    pub bytes: u64,
    /// Datafile that holds it.
    pub datafile: u64,
    /// Offset in the datafile.
    pub offset: u64,
}

/// A shard of a datafile and where it is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardInfo {
    /// Index in the stripe; those below `k` are data shards.
    pub shard: u64,
    /// Backend that holds it.
    pub backend: u64,
    /// Location of the backend.
    pub location: String,
    /// Node of the backend.
    pub node: String,
    /// Address of the backend.
    pub endpoint: String,
    /// Verdict on the backend: `up`, `suspect`, `down`, `lost` or `unknown`.
    pub verdict: String,
    /// State of the shard: `stored`, `missing` or `corrupt`.
    pub state: String,
}

/// A datafile that holds bytes of a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatafileInfo {
    /// The id of the datafile.
    pub datafile: u64,
    /// Stage of the local copy (`open`, `sealed` or `pushed`), or `remote` without one.
    pub local: String,
    /// Whether the datafile has an encoding record.
    pub committed: bool,
    /// Geometry of the stripe; empty if not committed.
    pub geometry: String,
    /// Shards of the stripe; empty if not committed.
    pub shards: Vec<ShardInfo>,
}

/// Where the bytes of a file are.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FileInfo {
    /// Path relative to the root of the mount.
    #[serde(with = "path")]
    pub path: PathBuf,
    /// Inode number.
    pub ino: u64,
    /// Size in bytes.
    pub size: u64,
    /// Extents in file order.
    pub extents: Vec<ExtentInfo>,
    /// Datafiles that the extents refer to.
    pub datafiles: Vec<DatafileInfo>,
    /// Why the encoding records, which list the shards, could not be read from metad. Empty if they were read.
    pub records_missing: String,
}

/// Answer to a successful request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "of", rename_all = "kebab-case")]
pub enum Answer {
    /// Answer to [`Request::Sync`].
    Synced(Synced),
    /// Answer to [`Request::Evict`].
    Evicted(Evicted),
    /// Answer to [`Request::Info`].
    Info(FileInfo),
    /// Answer to [`Request::Report`] and [`Request::Limit`].
    Report(Box<Report>),
    /// Answer to [`Request::Snapshots`].
    Snapshots(Snapshots),
    /// Answer to [`Request::UseKit`].
    KitInUse,
    /// Answer to [`Request::Reencrypt`].
    Reencrypted {
        /// Bytes that were rewritten because they were encrypted with a former key.
        bytes: u64,
    },
    /// Answer to [`Request::Space`].
    Space(SpaceReport),
    /// Answer to [`Request::Quota`].
    Quota {
        /// `None` if no quota applies.
        quota: Option<QuotaStatus>,
    },
    /// Answer to [`Request::Changes`].
    Changes {
        /// Sorted by path.
        changes: Vec<ChangedPath>,
    },
    /// Answer to [`Request::Unmount`]: everything is pushed, the volume is unmounted and the process ends.
    Unmounting,
    /// Answer to [`Request::Metrics`].
    Metrics {
        /// The metrics in the text format of Prometheus.
        text: String,
    },
    /// Answer to [`Request::LocalParts`].
    LocalParts {
        /// One entry for each datafile of the file.
        parts: Vec<LocalPart>,
    },
    /// Answer to [`Request::Warm`].
    Warmed(Warmed),
    /// Answer to [`Request::Pin`], [`Request::Unpin`] and [`Request::Pins`].
    Pins(PinList),
    /// Answer to [`Request::AccessKeys`].
    AccessKeys {
        /// All keys, without their secrets.
        keys: Vec<AccessKey>,
    },
    /// The answer to [`Request::Watch`].
    #[doc(hidden)]
    Watched(watch::WatchedPaths),
    /// Answer to [`Request::AcceptLoss`].
    #[doc(hidden)]
    LossAccepted(crate::session::damage::accept_loss::AcceptedLoss),
    /// Answer to [`Request::FindVersions`].
    #[doc(hidden)]
    Versions(snapshots::FoundVersions),
    /// Answer to [`Request::SnapshotRemoval`].
    #[doc(hidden)]
    SnapshotRemoval(snapshots::RemovalEffect),
    /// Answer to [`Request::ConfirmGrants`].
    #[doc(hidden)]
    SuspendedGrants {
        /// The buckets in which something was suspended before the request.
        buckets: Vec<crate::access_grants::confirm::SuspendedBucket>,
    },
}

/// One line of an answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "line", rename_all = "kebab-case")]
pub enum Line {
    /// Progress of the request.
    Progress(Progress),
    /// A part of an [`Answer::Changes`] that is too long for one line. The final line has the last part.
    Changes {
        /// The next changes.
        changes: Vec<ChangedPath>,
    },
    /// Final line of a successful request.
    Done {
        /// The answer.
        answer: Answer,
    },
    /// Final line of a failed request.
    Error {
        /// `POLICY`, `DEADLINE`, `FENCED`, `NOT_FOUND`, `INVALID`, `FAILED`, `BUSY`, `STRANDED`.
        code: String,
        /// Error text for users.
        text: String,
        /// Exit code for the command.
        exit_code: u8,
    },
}

/// Opens the directory of a socket and returns a path to the socket through its descriptor. The socket can be bound or
/// reached there even if its real path exceeds the 108 bytes of `sun_path`.
pub fn short_path(socket: &Path) -> std::io::Result<(std::fs::File, PathBuf)> {
    use std::os::fd::AsRawFd;
    let dir = std::fs::File::open(socket.parent().unwrap_or(Path::new(".")))?;
    let name = socket.file_name().unwrap_or_default();
    let path = PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd())).join(name);
    Ok((dir, path))
}
