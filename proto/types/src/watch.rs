//! Watches: streams of changes of the replicated state, in the order of the log.
//!
//! ```text
//! list (linearizable) -> watch(after: the list's applied index) -> Began, Changes, Progress, Changes, ...
//!                             ^ TooOld: list again
//! ```
//!
//! Invariants: changes arrive in ascending order of their index, and all changes of one index together; no change that
//! the request covers is skipped or repeated. An object that changed several times within one index appears once, in
//! its final state. Any node serves a watch from what it has applied. Indexes are the same on all nodes, so that a
//! watch can continue at another node.

use crate::api::{Backend, ClusterSettings, Volume};
use qsfs_zstor::id::{DatafileId, VolumeId};
use qsfs_zstor::record::EncodingRecord;
use serde::{Deserialize, Serialize};

/// Selects the changes to watch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct WatchRequest {
    /// Log index after which changes are wanted; `None` starts with the next change.
    pub after: Option<u64>,
    /// Restricts records and volumes to this volume.
    pub volume: Option<VolumeId>,
    /// Whether to watch encoding records.
    pub records: bool,
    /// Whether to watch volumes: creation, deletion, settings, lease and head.
    pub volumes: bool,
    /// Whether to watch backends: registration, state and intent.
    pub backends: bool,
    /// Whether to watch the settings of the cluster.
    pub settings: bool,
}

impl WatchRequest {
    /// Watches everything that the caller may see.
    pub fn everything(after: Option<u64>) -> Self {
        Self {
            after,
            volume: None,
            records: true,
            volumes: true,
            backends: true,
            settings: true,
        }
    }

    /// Watches one volume, with its head, lease and settings, but not its records.
    pub fn volume_only(volume: VolumeId, after: Option<u64>) -> Self {
        Self {
            after,
            volume: Some(volume),
            volumes: true,
            ..Self::default()
        }
    }
}

/// An object that was changed, in its state after the change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// The volume was created or changed.
    Volume(Box<Volume>),
    /// The volume was deleted. The removal of its records follows.
    VolumeRemoved(VolumeId),
    /// The record was committed, or one of its shards was moved or found to be damaged.
    Record(Box<EncodingRecord>),
    /// The datafile was released.
    RecordRemoved {
        /// Volume of the datafile.
        volume: VolumeId,
        /// The released datafile.
        datafile: DatafileId,
    },
    /// The backend was registered or changed.
    Backend(Backend),
    /// The settings of the cluster were changed.
    Settings(ClusterSettings),
}

/// An event of a watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchEvent {
    /// First event: the watch covers all changes after this index.
    Began(u64),
    /// All changes of one index that the request covers and the caller may see.
    Changes {
        /// Log index of the changes.
        index: u64,
        /// The changes; there is at least one.
        changes: Vec<Change>,
    },
    /// All changes up to this index were sent, so that a watch can resume from it. Sent every few seconds when there is
    /// no other event.
    Progress(u64),
}

impl WatchEvent {
    /// Index from which a watch resumes after this event.
    pub fn index(&self) -> u64 {
        match self {
            Self::Began(index) | Self::Progress(index) | Self::Changes { index, .. } => *index,
        }
    }
}
