//! Former modules of [`crate::node`].

#[deprecated = "this module never had public items"]
pub mod admission {}

#[deprecated = "use `planning::agents`"]
pub mod agents {}

#[deprecated = "use `simulated_node`"]
pub mod bare {
    #[deprecated = "use `SimulatedNode`"]
    pub type Bare = crate::node::simulated_node::SimulatedNode;

    #[deprecated = "use `SimulatedNodeOptions`"]
    pub type BareOptions = crate::node::simulated_node::SimulatedNodeOptions;
}

#[deprecated = "use `log_compaction`"]
pub mod bounding {
    #[deprecated = "use `snapshot_due_at`"]
    pub fn due_at(sizes: &crate::environment::Sizes, snapshot_bytes: u64) -> u64 {
        crate::node::log_compaction::snapshot_due_at(sizes, snapshot_bytes)
    }
}

#[deprecated = "use `consensus::clock`"]
pub mod clock {
    #[deprecated = "use `LeaderClock`"]
    pub type Clock = crate::node::consensus::clock::LeaderClock;
}

#[deprecated = "use `peers::node_info`"]
pub mod facts {
    pub use crate::node::peers::node_info::{check_level, cluster_level};
    pub use crate::state::command::FEATURE_LEVEL;

    #[deprecated = "use `NodeInfo`"]
    pub type NodeFacts = crate::node::peers::node_info::NodeInfo;
}

#[deprecated = "use `peers::staleness`"]
pub mod freshness {
    #[deprecated = "use `Staleness`"]
    pub type Fresh = crate::node::peers::staleness::Staleness;
}

#[deprecated = "use `planning::leader`"]
pub mod leader {}

#[deprecated = "use `service::leases`"]
pub mod leases {
    #[deprecated = "use `LeaseHolders`"]
    pub type Holders = crate::node::service::leases::LeaseHolders;

    #[deprecated = "use `RefusedTakeovers`"]
    pub type Refused = crate::node::service::leases::RefusedTakeovers;
}

#[deprecated = "use `membership::members`"]
pub mod members {
    pub use crate::node::membership::members::HEALTHY_WITHIN;
}

#[deprecated = "use `peers::network`"]
pub mod network {
    pub use crate::node::peers::inbound::Inbound;
    pub use crate::node::peers::network::{Network, Outbound, PayloadError, Transport as Way};
    pub use crate::raft::config::{SNAPSHOT_CHUNK_BYTES, SNAPSHOT_READ};

    #[deprecated = "use `PeerConnection`"]
    pub type Connection = crate::node::peers::network::PeerConnection;
}

#[deprecated = "use `peers::install_snapshot`"]
pub mod receiving {
    #[deprecated = "use `ChunkAnswer`"]
    pub type Answer = crate::node::peers::install_snapshot::ChunkAnswer;

    #[deprecated = "use `SnapshotReceiver`"]
    pub type Receiving = crate::node::peers::install_snapshot::SnapshotReceiver;
}

#[deprecated = "use `planning::leader_memory`"]
pub mod soft {
    pub use crate::node::planning::leader_memory::{RATE_WINDOW_MS, SessionHandle, WriterReport};

    #[deprecated = "use `LeaderMemory`"]
    pub type Soft = crate::node::planning::leader_memory::LeaderMemory;

    #[deprecated = "use `LeaderTerm`"]
    pub type Term = crate::node::planning::leader_memory::LeaderTerm;
}

#[deprecated = "use `elections::election`"]
pub mod vigil {
    #[deprecated = "use `Elections`"]
    pub type Vigil = crate::node::elections::election::Elections;

    #[deprecated = "use `LeaderContact`"]
    pub type Spoken = crate::node::elections::election::LeaderContact;
}

#[deprecated = "use `service::watch`"]
pub mod watch {
    pub use crate::node::service::watch::Watchers;

    #[deprecated = "use `WatchLimits`"]
    pub type Limits = crate::node::service::watch::WatchLimits;
}
