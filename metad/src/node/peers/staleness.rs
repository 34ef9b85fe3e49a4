//! An upper bound on the age of the local state, for stale reads and watches.
//!
//! Every few seconds the node asks the leader for the commit index, which the leader returns after a majority has
//! confirmed that it leads. Once that index is applied here, this node was up to date at the moment *before it asked*.
//! If the leader answers from an earlier confirmation, the age of that is added. So the bound depends on no time of
//! day, and neither a deposed leader nor a delayed message can make it too small.
//!
//! The request carries the node's report about itself, and on the leader this task also computes the cluster's feature
//! level. A request is sent early when the leader or the report has changed. Most requests leave the report out if the
//! leader has it already.

use super::network::Network;
use super::node_info::{NodeInfo, cluster_level};
use super::read_index::{ReadIndexAnswer, ReadIndexRequest};
use crate::node::consensus::Consensus;
use parking_lot::Mutex;
use qsfs_proto::round_trip::allowance_for;
use qsfs_proto::ticks::{next_idle_tick, next_tick};
use qsfs_zstor::id::MetadId;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

/// Time between two requests while nothing changes.
const INTERVAL: Duration = Duration::from_secs(5);
/// Age at which an older leader gets the report again, for the current clock and free space. It keeps a report for 30
/// seconds.
const REPORT_AGAIN_AFTER: Duration = Duration::from_secs(12);
/// Time between two checks whether a request is due, except on an idle node.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Longest wait for an answer on a fast network, and for its index to be applied.
const TIMEOUT: Duration = Duration::from_secs(3);

/// When this node was last known to be up to date. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct Staleness {
    at: Arc<Mutex<Option<Instant>>>,
}

impl Staleness {
    /// Maximum age of the local state; `None` if the node has not been up to date since it was started.
    pub fn age(&self) -> Option<Duration> {
        (*self.at.lock()).map(|at| at.elapsed())
    }

    pub(crate) fn record_up_to_date(&self, asked: Instant) {
        let mut at = self.at.lock();
        *at = (*at).max(Some(asked));
    }
}

/// Sends requests until `stop`.
pub(crate) async fn run(
    consensus: Consensus,
    network: Network,
    fresh: Staleness,
    stop: CancellationToken,
) {
    // When the last successful request was sent, in which term and to which leader, and with which report.
    let mut last: Option<(Instant, (u64, Option<u64>), NodeInfo)> = None;
    // When this node sent the report that the leader has now, or the figures with which it has updated that report.
    let mut reported: Option<Instant> = None;
    let mut server = consensus.raft().server_metrics();
    // When the leader or the members last changed. The reports that follow decide the feature level.
    let mut changed = Instant::now();
    loop {
        if consensus.leads() {
            update_from_members(&consensus, &network);
        }
        let (term, leader) = {
            let metrics = consensus.raft().metrics();
            let metrics = metrics.borrow();
            (metrics.current_term, metrics.current_leader)
        };
        let info = network.own_info().steady_part();
        last.take_if(|(_, told, report)| *told != (term, leader) || *report != info);
        // The requests also measure the round trip, from which this node derives how long the leader may be silent.
        let in_doubt = leader.is_some_and(|id| network.round_trip(MetadId(id)).is_in_doubt());
        let is_current = |(asked, ..): &(Instant, _, _)| asked.elapsed() < INTERVAL;
        if in_doubt || !last.as_ref().is_some_and(is_current) {
            let kept = reported.take();
            let kept = kept.filter(|at| last.is_some() && at.elapsed() < REPORT_AGAIN_AFTER);
            let answer = commit_index_of(leader, kept.is_none(), &consensus, &network).await;
            if let Some((asked, answer)) = answer {
                let kept = kept.filter(|_| answer.age.is_none());
                reported = answer.keeps_report.then(|| kept.unwrap_or(asked));
                let mut applied = consensus.machine().applied_index();
                let reached = applied.wait_for(|applied| *applied >= answer.index);
                if matches!(timeout(TIMEOUT, reached).await, Ok(Ok(_))) {
                    if let Some(confirmed) = asked.checked_sub(answer.age.unwrap_or_default().age())
                    {
                        fresh.record_up_to_date(confirmed);
                        qsfs_proto::process::note_log_index(answer.index);
                    }
                    last = Some((asked, (term, leader), info));
                }
            }
        }
        let is_idle =
            last.as_ref().is_some_and(is_current) && !in_doubt && changed.elapsed() >= INTERVAL;
        let pause = match is_idle {
            true => next_idle_tick(),
            false => next_tick(CHECK_INTERVAL),
        };
        tokio::select! {
            () = pause => {}
            Ok(()) = server.changed(), if is_idle => changed = Instant::now(),
            () = stop.cancelled() => return,
        }
    }
}

/// Sets the feature level of the cluster from the reports of its members.
pub(super) fn update_from_members(consensus: &Consensus, network: &Network) {
    let rows = consensus.machine().read(|state| state.members());
    let members = rows.unwrap_or_default();
    let levels = members.iter().map(|row| network.info_of(row.id));
    // The log shows a level that every member needs anyway. A member that is down must not block commands of that
    // level.
    let in_use = consensus.machine().read(|state| state.level_in_use()).ok();
    let level = cluster_level(levels.map(|info| info.map(|info| info.feature_level).or(in_use)));
    consensus.set_cluster_level(level);
}

/// Like [`commit_index`], but gives up when another node leads. A request to a dead leader can take many seconds on a
/// slow link, and a new leader refuses newer commands until it has updated the feature level.
async fn commit_index_of(
    leader: Option<u64>,
    with_report: bool,
    consensus: &Consensus,
    network: &Network,
) -> Option<(Instant, ReadIndexAnswer)> {
    let mut server = consensus.raft().server_metrics();
    tokio::select! {
        biased;
        index = commit_index(with_report, consensus, network) => index,
        _ = server.wait_for(|now| now.current_leader != leader) => None,
    }
}

/// Returns the commit index of the cluster, and an instant that follows its confirmation by a majority by at most the
/// age in the answer.
async fn commit_index(
    with_report: bool,
    consensus: &Consensus,
    network: &Network,
) -> Option<(Instant, ReadIndexAnswer)> {
    if consensus.leads() {
        let (began, index) = consensus.recent_barrier().await.ok()?;
        return Some((began, ReadIndexAnswer::of_index(index)));
    }
    let (leader, address) = {
        let metrics = consensus.raft().metrics();
        let metrics = metrics.borrow();
        let leader = metrics.current_leader?;
        let node = metrics.membership_config.membership().get_node(&leader)?;
        (leader, node.addr.clone())
    };
    let clock_ms = consensus.machine().environment().clock.now_ms();
    network.update_own_info(|info| info.clock_ms = clock_ms);
    let asked = Instant::now();
    let request = ReadIndexRequest::routine(&network.own_info(), with_report).ok()?;
    let leader = MetadId(leader);
    let answer = network.read_index_with(&request, leader, &address, TIMEOUT);
    let answer = answer.await.ok()?;
    // This node's patience with the leader must cover the leader's own links too, so the time of a round always counts.
    let spared = answer.age.unwrap_or_default().took();
    let round_trip = asked.elapsed() + spared;
    if !spared.is_zero() && !allowance_for(round_trip).is_zero() {
        network.round_trip(leader).record(round_trip);
    }
    Some((asked, answer))
}
