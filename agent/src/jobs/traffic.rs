//! Applies the pauses and limits of the cluster to this agent, and counts its repair traffic.
//!
//! The agent that fetches a piece enforces both the limit of its own location and the limit of the source's location.
//! The source cannot enforce a limit, because it would look dead if it delayed its answers. Traffic within a location
//! has no limit.

use super::lane::{Lane, LaneSlot};
use crate::gate::Gate;
use crate::metad::MetadApi;
use parking_lot::Mutex;
use qsfs_link::{Class, Limit, Throttle};
use qsfs_proto::api::{ClusterSettings, OperationTotal};
use qsfs_proto::process;
use qsfs_proto::status::ResilverStatus;
use qsfs_zstor::id::{AgentId, LocationName};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

/// Time between two requests for the repair status. The agent asks again if metad did not answer, and while it fetches
/// under a limit, to learn how many agents share that limit.
const ASK_EVERY: Duration = Duration::from_secs(3);

/// This agent's shares of the limit of one location.
#[derive(Debug, Default)]
struct LocationThrottles {
    incoming: Throttle,
    outgoing: Throttle,
}

/// The limits and the lane that apply to fetches from one agent at another location.
pub(crate) struct Route {
    lane: Arc<Lane>,
    from: Arc<LocationThrottles>,
    to: Arc<LocationThrottles>,
}

impl Route {
    /// See [`Lane::speed`].
    pub(super) fn speed(&self) -> usize {
        self.lane.speed()
    }
}

/// What all repairs and scrubs of the agent share.
#[derive(Debug, Default)]
pub(crate) struct RepairTraffic {
    pub(crate) heal: Gate,
    pub(crate) scrub: Gate,
    throttles: Mutex<BTreeMap<LocationName, Arc<LocationThrottles>>>,
    lanes: Mutex<BTreeMap<AgentId, Arc<Lane>>>,
    /// Notified by every fetch from another location.
    fetching: Notify,
}

impl RepairTraffic {
    fn throttles_of(&self, location: &LocationName) -> Arc<LocationThrottles> {
        Arc::clone(self.throttles.lock().entry(location.clone()).or_default())
    }

    pub(crate) fn route(&self, agent: AgentId, from: &LocationName, to: &LocationName) -> Route {
        let lane = Arc::clone(self.lanes.lock().entry(agent).or_default());
        Route {
            lane,
            from: self.throttles_of(from),
            to: self.throttles_of(to),
        }
    }

    /// Waits until the source may be asked for a piece.
    pub(super) async fn wait_for_source<'a>(&self, route: &'a Route, bytes: u64) -> LaneSlot<'a> {
        let slot = route.lane.enter().await;
        self.admit(&route.from.outgoing, bytes).await;
        slot
    }

    /// Waits until this location may receive a piece.
    pub(super) async fn wait_to_receive(&self, route: &Route, bytes: u64) {
        self.admit(&route.to.incoming, bytes).await;
        self.fetching.notify_one();
    }

    /// Waits until the throttle allows `bytes`. Nothing is admitted during a pause, or all admitted requests would be
    /// sent at once afterwards.
    async fn admit(&self, throttle: &Throttle, bytes: u64) {
        loop {
            self.heal.pass().await;
            tokio::select! {
                () = throttle.admit(Class::Background, bytes) => return,
                () = self.heal.closed() => {}
            }
        }
    }

    /// Applies the pauses and limits of a status. Returns whether there are limits.
    pub(crate) fn apply(&self, status: ResilverStatus) -> bool {
        let controls = status.controls.unwrap_or_default();
        for set in &controls.limits {
            self.throttles_of(&set.location);
        }
        for (location, throttles) in self.throttles.lock().iter() {
            let set = controls.limits.iter().find(|set| set.location == *location);
            // metad has checked the text.
            let limit: Limit = set
                .and_then(|set| set.limit.parse().ok())
                .unwrap_or_default();
            let working = status.working_at.iter();
            let inside = working.filter(|at| *at == location.as_str()).count();
            let outside = status.working_at.len() - inside;
            throttles
                .incoming
                .set_limit(limit.divided_by(inside.max(1) as u64));
            throttles
                .outgoing
                .set_limit(limit.divided_by(outside.max(1) as u64));
        }
        self.heal.set_paused(controls.heal_paused_ms.is_some());
        self.scrub.set_paused(controls.scrub_paused_ms.is_some());
        !controls.limits.is_empty()
    }

    /// Blocks repairs and scrubs until [`Self::follow`] has asked metad. With `false`, unblocks them unless they are
    /// paused.
    pub(crate) fn set_asking(&self, asking: bool) {
        self.heal.set_asking(asking);
        self.scrub.set_asking(asking);
    }

    /// Keeps the pauses and limits up to date. metad sends the settings at the start of every session, and when pauses
    /// or limits change.
    pub(crate) async fn follow(
        self: Arc<Self>,
        cluster: Arc<dyn MetadApi>,
        mut settings: watch::Receiver<Option<ClusterSettings>>,
    ) {
        loop {
            let limited = cluster
                .repair_status()
                .await
                .map(|status| self.apply(status));
            // Without an answer, the last known pauses and limits stay in force: repairs must not depend on the status.
            self.set_asking(false);
            let is_due = async {
                sleep(ASK_EVERY).await;
                if limited.is_ok() {
                    self.fetching.notified().await;
                }
            };
            tokio::select! {
                changed = settings.changed() => if changed.is_err() { return },
                () = is_due, if limited != Ok(false) => {}
            }
        }
    }
}

/// Adds to a counter in the reports of this process, from which the leader learns that repairs make progress.
pub(super) fn count(operation: &str, bytes: usize) {
    process::describe(|own| {
        let totals = &mut own.operations;
        let found = totals.iter().position(|total| total.operation == operation);
        let at = found.unwrap_or_else(|| {
            totals.push(OperationTotal {
                operation: operation.to_owned(),
                ..OperationTotal::default()
            });
            totals.len() - 1
        });
        totals[at].count += 1;
        totals[at].bytes += bytes as u64;
    });
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;
    use qsfs_proto::api::{RepairControls, RepairLimit};

    #[test]
    fn the_agents_at_work_share_the_limit_of_a_location() {
        let traffic = RepairTraffic::default();
        let ams: LocationName = "ams".parse().unwrap();
        let limit = RepairLimit {
            location: ams.clone(),
            limit: "6MB".to_owned(),
        };
        let shares = || {
            let throttles = traffic.throttles_of(&ams);
            [&throttles.incoming, &throttles.outgoing].map(|one| one.limit().bytes_per_s_now())
        };
        assert!(
            traffic.apply(ResilverStatus {
                controls: Some(RepairControls {
                    limits: vec![limit],
                    ..RepairControls::default()
                }),
                working_at: ["ams", "ams", "par", "par", "syd"]
                    .map(str::to_owned)
                    .into(),
                ..ResilverStatus::default()
            })
        );
        assert_eq!(shares(), [Some(3_000_000), Some(2_000_000)]);
        assert!(!traffic.apply(ResilverStatus::default()));
        assert_eq!(shares(), [None, None]);
    }
}
