//! Chooses the members of a segment: the first two backends that answer and do not fail together.

use crate::protocol::ReplicaAction;
use crate::{TailCluster, TailError, ask};
use futures::stream::{FuturesUnordered, StreamExt};
use qsfs_types::api::SegmentId;
use qsfs_zstor::id::BackendId;
use qsfs_zstor::placement::Site;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Backends of one location that are asked at once.
const PROBES_PER_LOCATION: usize = 3;
/// Time for which a member that failed is only chosen if nothing else will do.
const AVOID_FOR: Duration = Duration::from_secs(30);

/// The members for a new segment.
pub(crate) struct Ensemble {
    pub(crate) members: Vec<BackendId>,
    /// Whether the members survive the loss of a location, or of a node if only that was asked for.
    pub(crate) redundant: bool,
}

/// Remembers which members have failed.
#[derive(Default)]
pub(crate) struct EnsembleChooser {
    failed: BTreeMap<BackendId, Instant>,
}

impl EnsembleChooser {
    pub(crate) fn note_failed(&mut self, backend: BackendId) {
        self.failed.insert(backend, Instant::now());
    }

    /// Chooses the first two backends that answer and do not fail together. If there is no such pair, chooses two nodes
    /// of one location, or a single backend.
    pub(crate) async fn choose(
        &mut self,
        cluster: &dyn TailCluster,
        across_locations: bool,
    ) -> Result<Ensemble, TailError> {
        self.failed.retain(|_, at| at.elapsed() < AVOID_FOR);
        let mut candidates = cluster.candidates();
        candidates.sort_by_key(|site| self.failed.get(&site.backend).copied());
        let (healthy, avoided) = candidates
            .into_iter()
            .partition(|site| !self.failed.contains_key(&site.backend));
        let (mut answered, mut error) = (Vec::<Site>::new(), TailError::NoMembers);
        for sites in [healthy, avoided] {
            let probe = async |site: Site| {
                (
                    ask(
                        cluster,
                        site.backend,
                        SegmentId::default(),
                        ReplicaAction::Probe,
                    )
                    .await,
                    site,
                )
            };
            let mut probes: FuturesUnordered<_> = few_nodes(sites).into_iter().map(probe).collect();
            while let Some((answer, site)) = probes.next().await {
                if let Err(failure) = answer {
                    self.note_failed(site.backend);
                    error = failure;
                } else if let Some(other) = answered
                    .iter()
                    .find(|other| are_apart(other, &site, across_locations))
                {
                    return Ok(Ensemble {
                        members: vec![other.backend, site.backend],
                        redundant: true,
                    });
                } else {
                    answered.push(site);
                }
            }
        }
        let members: Vec<_> = few_nodes(answered)
            .iter()
            .take(2)
            .map(|site| site.backend)
            .collect();
        if members.is_empty() {
            Err(error)
        } else {
            Ok(Ensemble {
                members,
                redundant: false,
            })
        }
    }
}

/// Whether two backends are at different locations. Unless `across_locations` is set, different nodes suffice.
pub(crate) fn are_apart(one: &Site, other: &Site, across_locations: bool) -> bool {
    one.location != other.location || (!across_locations && one.node != other.node)
}

/// Keeps at most `PROBES_PER_LOCATION` backends of each location, and at most one backend of each node.
fn few_nodes(sites: Vec<Site>) -> Vec<Site> {
    let mut chosen: Vec<Site> = Vec::new();
    for site in sites {
        let mut nearby = chosen
            .iter()
            .filter(|other| other.location == site.location);
        if nearby.clone().count() < PROBES_PER_LOCATION
            && nearby.all(|other| other.node != site.node)
        {
            chosen.push(site);
        }
    }
    chosen
}
