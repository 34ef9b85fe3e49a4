//! The Raft log, in segments with the same append-only frame format as the datafiles of backends and clients.
//!
//! ```text
//! log/vote   log/purged   log/reached   log/{segment:016x}.log   log/{segment:016x}.parity ...
//! segment = frames: ENTRY (a log entry) | TRUNCATE (everything from this index on is void)
//! ```
//!
//! Invariants:
//! - indexes are consecutive from the one after `purged`;
//! - a segment is begun only when the previous one is durable, so only the last one can have a torn tail;
//! - segments are deleted from the front only, after `purged` is durable;
//! - an append is reported as flushed only when it is durable, except the appends of a leader ([`storage`]);
//! - damage before the end is never cut off. One damaged page of a segment is rebuilt from its parity. If further
//!   damage may have cost an entry that is not purged, the log refuses to open, and the service restores the node from
//!   its peers.

pub mod apply_after_sync;
pub mod durable_end;
pub mod segments;
pub mod storage;
pub mod syncer;
pub mod watermark;

#[cfg(test)]
mod tests;

use crate::durable::DurableError;
use crate::raft::LogId;
use qsfs_disk::datafile::DatafileError;
use std::path::PathBuf;

#[doc(hidden)]
pub use crate::compat::log::*;

/// Why the log cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// A segment could not be read or written.
    #[error("raft log: {0}")]
    Segment(#[from] DatafileError),
    /// The vote or another small file could not be read or written.
    #[error("raft log: {0}")]
    Mark(#[from] DurableError),
    /// The directory could not be read or changed.
    #[error("raft log: cannot {step} {path}: {source}", path = path.display())]
    Io {
        /// What was attempted, as a verb.
        step: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error of the operating system.
        #[source]
        source: std::io::Error,
    },
    /// Bytes that were durable do not verify.
    #[error(
        "raft log: {path} is damaged at byte {offset} ({bytes} bytes): entries that this node acknowledged are gone, \
         so it must not vote with this data", path = path.display()
    )]
    Damaged {
        /// Path of the segment.
        path: PathBuf,
        /// Where the damage begins.
        offset: u64,
        /// Length of the damage.
        bytes: u64,
    },
    /// A frame verifies, but this version cannot use it.
    #[error("raft log: {path}, frame at byte {offset}: {reason}", path = path.display())]
    Frame {
        /// Path of the segment.
        path: PathBuf,
        /// Where the frame begins.
        offset: u64,
        /// Why the frame cannot be used.
        reason: String,
    },
    /// Entries are missing between others.
    #[error(
        "raft log: entry {missing} is missing before entry {next}: entries that this node acknowledged are gone"
    )]
    Hole {
        /// The first missing index.
        missing: u64,
        /// The next index that exists.
        next: u64,
    },
    /// The newest entries are missing.
    #[error(
        "raft log: it held entry {reached} and ends at {}: entries that this node acknowledged are gone, so it must \
         not vote with this data",
        last.map_or_else(|| "none".to_owned(), |last| last.to_string())
    )]
    Short {
        /// The newest entry that the log once held.
        reached: LogId,
        /// The newest entry that it holds now.
        last: Option<LogId>,
    },
    /// A node that took part in the cluster has lost its vote.
    #[error(
        "raft log: {path} is missing although this node took part in the cluster: its vote is lost",
        path = path.display()
    )]
    Gone {
        /// The file of the vote.
        path: PathBuf,
    },
    /// A sync failed. What was written since the previous one may or may not be on the disk.
    #[error("raft log: cannot be made durable: {0}")]
    NotDurable(String),
    /// The syncing thread ended.
    #[error("raft log: the syncing thread ended")]
    SyncerGone,
}

impl LogError {
    /// Whether durable data was lost or damaged, so that the node must be restored from its peers. Other errors (a full
    /// disk, wrong permissions, a newer format) are for the operator to solve, and no data is given up for them.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Damaged { .. }
            | Self::Hole { .. }
            | Self::Short { .. }
            | Self::Gone { .. }
            | Self::Mark(DurableError::Damaged { .. }) => true,
            Self::Segment(error) => matches!(
                error,
                DatafileError::Damaged { .. }
                    | DatafileError::NoHeader { .. }
                    | DatafileError::Foreign { .. }
            ),
            _ => false,
        }
    }
}
