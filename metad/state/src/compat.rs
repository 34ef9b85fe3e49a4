//! Names of earlier releases, kept for programs that use them. Nothing else in the workspace uses them.
//!
//! Each module here is re-exported by the module of the same name. Enums, traits and unit structs are re-exported under
//! their former names without a warning, because a type alias cannot replace them in every use.

#![expect(deprecated, reason = "former names refer to each other")]
#![expect(
    missing_docs,
    reason = "each deprecation names the documented replacement"
)]

#[cfg(test)]
mod tests;

use crate::plan::index::Index;
use crate::state::State;
use crate::state::kv::{Changed, Kv, KvError};
use crate::state::row::Table;
use qsfs_zstor::id::VolumeId;

impl<K: Kv> State<K> {
    #[deprecated = "use `recording_watched`"]
    pub fn noting(kv: K, _: state::known::Known) -> Self {
        Self::recording_watched(kv)
    }

    #[deprecated = "use `take_watched_changes`"]
    pub fn take_noted(&mut self) -> Vec<Changed> {
        self.take_watched_changes()
    }

    #[deprecated = "there is no cache to pass on any more"]
    pub fn take_known(&mut self) -> state::known::Known {
        state::known::Known
    }

    #[deprecated = "use `restarted_at_s`"]
    pub fn began_anew_s(&self) -> Result<u64, KvError> {
        self.restarted_at_s()
    }

    #[deprecated = "use `deleting_volumes`"]
    pub fn doomed_volumes(&self) -> Result<Vec<VolumeId>, KvError> {
        self.deleting_volumes()
    }
}

impl Table {
    #[deprecated = "use `DeletingVolume`"]
    #[expect(non_upper_case_globals, reason = "this was the name of a variant")]
    pub const Doomed: Self = Self::DeletingVolume;
}

impl Index {
    #[deprecated = "use `blocked`"]
    pub fn stuck(&self) -> Option<(&String, usize)> {
        let (known, count) = self.first_blocked()?;
        Some((known.text.get_or_init(|| known.reason.to_string()), count))
    }

    #[deprecated = "use `is_complete`"]
    pub fn is_whole(&self) -> bool {
        self.is_complete()
    }

    #[deprecated = "use `retry_blocked`"]
    pub fn retry_stuck(&mut self) {
        self.retry_blocked();
    }
}

pub(crate) mod root {
    #[deprecated = "use `placement`"]
    pub mod placing {
        pub use crate::placement::*;
    }
}

pub(crate) mod placement {
    use crate::placement::{check_can_leave, check_policy, place_stripe};
    use qsfs_types::api::{Backend, PlacementAnswer, Volume};
    use qsfs_zstor::id::BackendId;
    use qsfs_zstor::placement::Candidate;
    use qsfs_zstor::policy::Policy;

    #[deprecated = "use `check_policy`"]
    pub fn check_creation(policy: &Policy, backends: &[Backend]) -> Result<(), String> {
        check_policy(policy, backends).map_err(|error| error.to_string())
    }

    #[deprecated = "use `check_can_leave`"]
    pub fn check_leaving(
        leaving: BackendId,
        volumes: &[Volume],
        all: &[Backend],
    ) -> Result<(), String> {
        check_can_leave(leaving, volumes, all).map_err(|error| error.to_string())
    }

    #[deprecated = "use `place_stripe`"]
    pub fn place_new(
        policy: &Policy,
        shard_bytes: u64,
        candidates: &[Candidate],
    ) -> Result<PlacementAnswer, String> {
        place_stripe(policy, shard_bytes, candidates).map_err(|error| error.to_string())
    }
}

pub(crate) mod state {
    pub use crate::state::ApplyCommandError as Stop;

    #[deprecated = "use `ChangedKeys`"]
    pub type Touched = crate::state::ChangedKeys;

    #[deprecated = "there is no cache to pass on any more"]
    pub mod known {
        /// This was a cache of decoded rows, which programs passed from one view to the next. It holds nothing now.
        #[derive(Debug, Default)]
        pub struct Known;
    }
}

pub(crate) mod command {
    #[deprecated = "use `RequestId`"]
    pub type Request = qsfs_types::api::RequestId;
}

pub(crate) mod settings {
    #[deprecated = "use `ClusterIdentity`"]
    pub type Cluster = crate::state::settings::ClusterIdentity;
}
