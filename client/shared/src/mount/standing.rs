//! Whether a mount takes part in the sharing, and what keeps it from the leader.

use crate::connection::ConnectionError;
use crate::protocol::Refusal;
use qsfs_fs::filesystem::FsError;

/// What a mount can do for its programs.
#[derive(Debug, Default)]
pub(super) enum Standing {
    /// Calls are answered while the mount has a read lease, and wait otherwise.
    #[default]
    Sharing,
    /// This writer is not a shared mount, so the mount is an ordinary follower until that writer ends.
    Following(String),
    /// All calls fail. This is final.
    Ended(Ending),
}

/// Why a mount answers no more calls.
#[derive(Debug, thiserror::Error)]
pub(super) enum Ending {
    #[error("the mount ends")]
    Left,
    #[error(transparent)]
    Refused(Refusal),
    /// The program that runs the mount has given this reason.
    #[error("{0}")]
    Host(String),
}

/// What a mount that has no read lease is waiting for.
#[derive(Debug, Default, thiserror::Error)]
pub(super) enum Obstacle {
    #[error("no mount holds the lease of the volume")]
    NoLeader,
    #[default]
    #[error("the leading mount has not answered yet")]
    NoAnswer,
    #[error(transparent)]
    Connection(#[from] ConnectionError),
    #[error(transparent)]
    Refused(Refusal),
    /// The link works, and a leader grants read leases for as long as it has its own lease.
    #[error("the leading mount cannot renew its lease")]
    NoGrant,
    #[error("this mount cannot begin to lead: {0}")]
    CannotLead(FsError),
    #[error("this mount has lost the lease of the volume, and is recovering")]
    Recovering,
    /// The program that runs the mount has given this reason.
    #[error("{0}")]
    Host(String),
}
