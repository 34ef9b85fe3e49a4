//! Why re-silvering does not progress: for one datafile, and for the whole cluster.
//!
//! Status shows a [`WaitingFor`] after the words "waiting for", so its text begins with what is awaited. Tests and code
//! match on the variants.

use qsfs_types::units;
use qsfs_zstor::id::LocationName;
use std::fmt::{self, Display, Formatter};

/// Why a datafile cannot be re-silvered with the current backends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BlockReason {
    /// The volume of the datafile is being deleted.
    VolumeDeleted,
    /// Too few shards are readable to rebuild the others.
    TooFewShards {
        /// Shards that can be read now.
        readable: usize,
        /// Shards that a rebuild needs (`k`).
        needed: usize,
    },
    /// The policy needs other or more backends. `zstor::placement` says which.
    MissingBackends(String),
    /// Every possible move would reduce what the datafile survives.
    NoSafeMove,
}

impl Display for BlockReason {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::VolumeDeleted => f.write_str("the volume is being deleted"),
            Self::TooFewShards { readable, needed } => {
                write!(
                    f,
                    "a repair needs {needed} shards, and only {readable} can be read"
                )
            }
            Self::MissingBackends(missing) => f.write_str(missing),
            Self::NoSafeMove => {
                f.write_str("every possible move of a shard would make the data less safe")
            }
        }
    }
}

/// Why re-silvering as a whole does not progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WaitingFor {
    /// Backends are down. Their shards are rebuilt elsewhere once the backends are declared lost.
    DownBackends {
        /// Number of backends that are down.
        backends: usize,
        /// Their locations, sorted.
        locations: Vec<LocationName>,
        /// Seconds until the first of them is declared lost.
        lost_in_s: u64,
    },
    /// Datafiles cannot be re-silvered with the current backends.
    BlockedDatafiles {
        /// The reason for the first of them.
        reason: BlockReason,
        /// Number of blocked datafiles.
        datafiles: usize,
    },
    /// A rebuild failed and is tried again later.
    RebuildRetry {
        /// The error that the agent reported.
        error: String,
    },
}

impl Display for WaitingFor {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::DownBackends {
                backends,
                locations,
                lost_in_s,
            } => {
                let names: Vec<_> = locations.iter().map(LocationName::as_str).collect();
                write!(
                    f,
                    "{} at {} to come back; otherwise the repair begins in {}",
                    units::counted(*backends as u64, "disk"),
                    names.join(", "),
                    units::seconds(*lost_in_s)
                )
            }
            Self::BlockedDatafiles { reason, datafiles } => {
                let awaited = match reason {
                    BlockReason::VolumeDeleted => "the release",
                    BlockReason::TooFewShards { .. } => "enough shards",
                    BlockReason::MissingBackends(_) | BlockReason::NoSafeMove => {
                        "more disks to take the shards"
                    }
                };
                let datafiles = units::counted(*datafiles as u64, "datafile");
                write!(f, "{awaited} of {datafiles}. The reason is that {reason}")
            }
            Self::RebuildRetry { error } => {
                write!(f, "the next try of a repair that failed: {error}")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The status said "waiting for a 4+4 stripe should survive ...".
    #[test]
    fn the_text_names_what_is_awaited_before_it_gives_the_reason() {
        let missing = "a 4+4 stripe should survive the loss of any 1 location but survives none";
        let waiting = WaitingFor::BlockedDatafiles {
            reason: BlockReason::MissingBackends(missing.to_owned()),
            datafiles: 1,
        };
        assert_eq!(
            format!("waiting for {waiting}"),
            format!(
                "waiting for more disks to take the shards of 1 datafile. The reason is that {missing}"
            )
        );
    }
}
