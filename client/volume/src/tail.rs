//! The tail as a mount sends and receives it. [`qsfs_tail`] has the protocol.
//!
//! ```text
//! writer:    journal and data on the local disk --source--> items --replicator--> agents --progress--> fsync, status
//! follower:  agents --> items --receiver--> namespace --at a takeover--> journal and data on the local disk
//! ```
//!
//! Only what is durable on the local disk is sent. So a writer that comes back with its disk has all that followers
//! have seen, and need not read the tail.

pub(crate) mod link;
mod pace;
pub(crate) mod progress;
pub(crate) mod receiver;
mod repairs;
pub(crate) mod replicator;
pub(crate) mod restored;
mod source;

use qsfs_proto::api::FsyncMode;

/// The warning in the log of a mount that has taken over without a part of the tail.
#[doc(hidden)]
pub const TAIL_DISCARDED: &str = "a part of the tail was unreadable, so the volume may lack the last changes of the \
    former writer. If that machine still has its state directory, `qsfs cache export` there gets them back";

/// The options of a mount for tail and failover.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TailOptions {
    /// What an `fsync` waits for. `None` uses the setting of the volume.
    pub fsync: Option<FsyncMode>,
    /// Limit on the bytes per second that are sent, for all copies of the tail together. 0 means no limit.
    pub bytes_per_s: u64,
    /// Whether to send no tail, unless the mode of `fsync` needs one.
    pub off: bool,
    /// Whether to follow the writer and take over when its lease ends.
    pub standby: bool,
    /// Whether to take over even if data that a remote `fsync` has confirmed cannot be read.
    pub discard_unreadable: bool,
}
