//! The main home of a cluster with two locations.

use qsfs_zstor::id::LocationName;

/// What a metadata node knows about the main location, which the manual calls the main home.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Homes {
    /// The main location, if the cluster has one.
    pub main: Option<LocationName>,
    /// Whether the answering node only keeps a copy, because the nodes of the main location alone vote.
    pub is_copy: bool,
    /// The time of the newest change that the answering node has, in ms since the epoch. It is 0 from an older node.
    pub changed_ms: u64,
}
