//! Chooses the policy of a volume from the backends of the cluster.

pub(crate) mod locations;
pub(crate) mod plan;
pub(crate) mod space;

pub use space::{check_space, check_storage_limit};

use crate::CommandError;
use crate::connection::ClusterConnection;
use qsfs_proto::ErrorKind;
use qsfs_proto::api::{Intent, Verdict};
use qsfs_proto::internal::VolumeLocations;
use qsfs_zstor::internal::{SizedBackend, advised_policy_for_disks, check_placeable};
use qsfs_zstor::placement::{
    Candidate, RequiredSurvival, UnmetPolicy, safest_policy, smallest_policy,
};
use qsfs_zstor::policy::{Geometry, Policy};
use std::collections::BTreeSet;

/// The best policy that the backends allow now.
#[non_exhaustive]
pub struct ChosenPolicy {
    /// The policy to set.
    pub policy: Policy,
    /// A warning for the user, if a better policy would be possible with the backends that are lost.
    pub warning: Option<String>,
}

/// Chooses a policy that the backends can meet, and fills in the parts that the user has not specified.
///
/// Backends that are down count, because a policy lasts for years and an outage does not. Lost backends do not count,
/// because metad refuses to count them. A policy that names no location is made for the disks of the main home, if
/// these suffice, because a new volume then stays there.
pub async fn choose(
    connection: &ClusterConnection,
    geometry: Option<Geometry>,
    survive: Option<RequiredSurvival>,
) -> anyhow::Result<ChosenPolicy> {
    let all = in_service(connection).await?;
    let anywhere = choose_at(&all, &VolumeLocations::default(), geometry, (survive, 1))?;
    if anywhere.policy.survive_locations > 0 {
        return Ok(anywhere);
    }
    let main = connection.client().homes().await?.main;
    Ok(choose_at(&all, &VolumeLocations::of(&main), geometry, (survive, 1)).unwrap_or(anywhere))
}

/// Like [`choose`], for those of `all` backends that are at these locations, of which so many `disks` may be lost.
fn choose_at(
    all: &[(Verdict, SizedBackend)],
    locations: &VolumeLocations,
    geometry: Option<Geometry>,
    (survive, disks): (Option<RequiredSurvival>, u32),
) -> Result<ChosenPolicy, CommandError> {
    let choose_with = |counts: fn(Verdict) -> bool| {
        let backends = locations.select(&with_verdict(all, counts));
        let present = BTreeSet::from_iter(backends.iter().map(|one| one.disk)).len();
        if disks > 1 && present <= disks as usize {
            return Err(UnmetPolicy::Survival(format!(
                "--survive disk={disks} needs more than {disks} disks, and the volume would have {present}"
            )));
        }
        let candidates = Vec::from_iter(backends.iter().cloned().map(Candidate::from));
        let policy = match (geometry, survive) {
            (Some(geometry), None) => safest_policy(geometry, &candidates)?,
            (Some(geometry), Some(survive)) => survive.with(geometry),
            (None, survive) => {
                match advised_policy_for_disks((survive.unwrap_or_default(), disks), 1, &backends) {
                    Some(policy) => policy,
                    // This says what is missing.
                    None => smallest_policy(survive.unwrap_or_default(), &candidates)?,
                }
            }
        };
        check_placeable(policy.with_disks(disks), &backends).map(|()| policy)
    };
    let policy = choose_with(|verdict| verdict != Verdict::Lost).map_err(|missing| {
        let hint = match missing {
            UnmetPolicy::TooFewBackends { .. } => {
                ". With --survive, a disk may take several shards"
            }
            _ => "",
        };
        CommandError::new(
            ErrorKind::PolicyUnmet,
            format!("policy cannot be met: {missing}{hint}"),
        )
    })?;
    let better = choose_with(|_| true)
        .ok()
        .filter(|better| *better != policy);
    let warning = better.map(|better| {
        format!(
            "some backends are lost, so the policy is {} instead of {}. When they are back or replaced, change it with \
             `qsfs volume set NAME --policy {} --survive location={},node={}`",
            brief(&policy),
            brief(&better),
            better.geometry,
            better.survive_locations,
            better.survive_nodes
        )
    });
    Ok(ChosenPolicy { policy, warning })
}

/// Like [`choose`], but hands the warning to `warn`.
pub async fn choose_and_warn(
    connection: &ClusterConnection,
    geometry: Option<Geometry>,
    survive: Option<RequiredSurvival>,
    warn: impl Fn(&str),
) -> anyhow::Result<Policy> {
    let chosen = choose(connection, geometry, survive).await?;
    if let Some(warning) = chosen.warning {
        warn(&format!("warning: {warning}"));
    }
    Ok(chosen.policy)
}

fn brief(policy: &Policy) -> String {
    let locations = policy.survive_locations;
    let nodes = policy.survive_nodes;
    format!("{} (location={locations},node={nodes})", policy.geometry)
}

/// Returns the backends that are not lost. They accept shards now, or may soon do so again.
pub async fn candidates(connection: &ClusterConnection) -> anyhow::Result<Vec<Candidate>> {
    Ok(sized_backends(connection)
        .await?
        .into_iter()
        .map(Candidate::from)
        .collect())
}

/// Like [`candidates`], as inputs of the capacity model.
#[doc(hidden)]
pub async fn sized_backends(connection: &ClusterConnection) -> anyhow::Result<Vec<SizedBackend>> {
    let all = in_service(connection).await?;
    Ok(with_verdict(&all, |verdict| verdict != Verdict::Lost))
}

fn with_verdict(all: &[(Verdict, SizedBackend)], counts: fn(Verdict) -> bool) -> Vec<SizedBackend> {
    let counted = all.iter().filter(|(verdict, _)| counts(*verdict));
    counted.map(|(_, candidate)| candidate.clone()).collect()
}

async fn in_service(
    connection: &ClusterConnection,
) -> anyhow::Result<Vec<(Verdict, SizedBackend)>> {
    let facts = connection.client().backend_facts().await?;
    let backends = connection.client().backends().await?.into_iter();
    Ok(backends
        .filter(|backend| backend.intent == Intent::Serve)
        .map(|backend| {
            let candidate = match facts.iter().find(|facts| facts.backend == backend.id) {
                Some(facts) => backend.sized(facts.disk(), facts.free_bytes),
                None => backend.sized(backend.id, backend.capacity_bytes),
            };
            (backend.verdict, candidate)
        })
        .collect())
}
