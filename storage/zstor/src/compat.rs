//! Names of earlier releases, kept for programs that use them. Each module here is re-exported at its former path.

pub(crate) mod codec {
    #![expect(
        deprecated,
        reason = "the deprecated function names its deprecated error"
    )]

    /// The error of [`check_cpu`], which no longer occurs.
    #[deprecated = "the erasure code runs on every processor"]
    #[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
    #[error("this processor cannot run the erasure code")]
    pub struct UnsupportedCpu;

    /// Always succeeds, because the erasure code chooses its instructions at run time.
    #[deprecated = "the erasure code runs on every processor"]
    pub fn check_cpu() -> Result<(), UnsupportedCpu> {
        Ok(())
    }
}

pub(crate) mod placement {
    use crate::internal::{DiskShares, SizedBackend, advised_policy};
    use crate::placement::{
        Candidate, RequiredSurvival, Survival, capacity_per_shard, exact_policy, meets_policy,
        safest_policy, smallest_policy,
    };
    use crate::policy::{Geometry, Policy};

    /// Returns how many bytes of data fit into the free space at full policy.
    #[doc(hidden)]
    pub fn room(backends: &[Candidate], policy: Policy) -> u64 {
        DiskShares::of(
            &policy,
            &Vec::from_iter(backends.iter().map(SizedBackend::from)),
        )
        .free_bytes()
    }

    /// Returns the policy with the most room that survives these losses, and that of `parity_min` backends.
    #[doc(hidden)]
    pub fn roomiest_policy(
        survive: RequiredSurvival,
        parity_min: usize,
        backends: &[Candidate],
    ) -> Option<Policy> {
        let backends = Vec::from_iter(backends.iter().map(SizedBackend::from));
        advised_policy(survive, parity_min.try_into().ok()?, &backends)
    }

    /// Former name of [`RequiredSurvival`].
    #[deprecated = "use `RequiredSurvival`"]
    pub type Survive = RequiredSurvival;

    /// Former name of [`meets_policy`].
    #[deprecated = "use `meets_policy`"]
    pub const fn holds(policy: &Policy, survival: &Survival) -> bool {
        meets_policy(policy, survival)
    }

    /// Former name of [`capacity_per_shard`].
    #[deprecated = "use `capacity_per_shard`"]
    pub fn room_per_shard(free_bytes: &[u64], geometry: Geometry) -> u64 {
        capacity_per_shard(free_bytes, geometry)
    }

    /// Like [`safest_policy`], but returns the error as text.
    #[deprecated = "use `safest_policy`"]
    pub fn best_survival(geometry: Geometry, candidates: &[Candidate]) -> Result<Policy, String> {
        safest_policy(geometry, candidates).map_err(|error| error.to_string())
    }

    /// Like [`exact_policy`], but returns the error as text.
    #[deprecated = "use `exact_policy`"]
    pub fn policy_for_geometry(
        geometry: Geometry,
        survive: RequiredSurvival,
        candidates: &[Candidate],
    ) -> Result<Policy, String> {
        exact_policy(geometry, survive, candidates).map_err(|error| error.to_string())
    }

    /// Like [`exact_policy`], but returns the error as text.
    #[deprecated = "use `exact_policy`"]
    pub fn strictly_meets(
        geometry: Geometry,
        survive: RequiredSurvival,
        candidates: &[Candidate],
    ) -> Result<Policy, String> {
        exact_policy(geometry, survive, candidates).map_err(|error| error.to_string())
    }

    /// Like [`smallest_policy`], but returns the error as text.
    #[deprecated = "use `smallest_policy`"]
    pub fn smallest_geometry(
        survive: RequiredSurvival,
        candidates: &[Candidate],
    ) -> Result<Policy, String> {
        smallest_policy(survive, candidates).map_err(|error| error.to_string())
    }
}
