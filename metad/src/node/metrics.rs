//! Sets the gauges of this node and, while it leads, those of the cluster.

use super::peers::network::Network;
use super::service::Service;
use qsfs_metrics::gauges;
use qsfs_proto::identity::PeerIdentity;
use qsfs_proto::server::MetadService as _;
use qsfs_proto::status::Status;
use qsfs_proto::ticks::next_tick;
use std::sync::Arc;
use std::time::Duration;

const REFRESH_EVERY: Duration = Duration::from_secs(4);

/// Updates the gauges periodically. Runs until it is dropped.
pub(super) async fn run(service: Arc<Service>, network: Network, own: PeerIdentity) {
    loop {
        let leads = service.memory().with_term(|_| ()).is_some();
        // A leader that has lost its majority may not know it yet.
        let leads = leads && service.consensus().recent_barrier().await.is_ok();
        let status = if leads {
            service.status(&own).await.ok()
        } else {
            None
        };
        let raft = service.consensus().raft().metrics().borrow().clone();
        let applied = raft.last_applied.map_or(0, |id| id.index);
        let info = own
            .metad_id()
            .and_then(|id| network.info_of(id))
            .unwrap_or_default();
        qsfs_metrics::refresh(|| {
            gauges::RAFT_IS_LEADER.set([], leads.into());
            gauges::RAFT_HAS_LEADER.set([], raft.current_leader.is_some().into());
            gauges::RAFT_TERM.set([], raft.current_term);
            gauges::RAFT_APPLIED_INDEX.set([], applied);
            gauges::RAFT_UNAPPLIED_ENTRIES
                .set([], raft.last_log_index.unwrap_or(0).saturating_sub(applied));
            gauges::METAD_DISK_FREE_BYTES.set([], info.disk_free_bytes);
            gauges::METAD_BACKUP_TIMESTAMP_SECONDS.set([], info.backup.newest_ms / 1_000);
            set_cluster(status.as_ref());
        });
        next_tick(REFRESH_EVERY).await;
    }
}

fn set_cluster(status: Option<&Status>) {
    let of_volumes = [
        &gauges::VOLUME_STORED_BYTES,
        &gauges::VOLUME_AT_RISK_BYTES,
        &gauges::VOLUME_AT_RISK_AGE_SECONDS,
        &gauges::VOLUME_DATAFILES_BELOW_POLICY,
        &gauges::VOLUME_DATAFILES_TO_REENCODE,
        &gauges::VOLUME_RETENTION_SECONDS,
        &gauges::VOLUME_HELD_BYTES,
        &gauges::VOLUME_HELD_UNTIL_TIMESTAMP_SECONDS,
    ];
    of_volumes.iter().for_each(|gauge| gauge.clear());
    gauges::VOLUME_MAY_STILL_FAIL.clear();
    gauges::CLUSTER_VERDICT.clear();
    gauges::CLUSTER_FINDING.clear();
    gauges::CLUSTER_SHARDS_TO_REBUILD.clear();
    let Some(status) = status else { return };
    gauges::CLUSTER_VERDICT.set([], status.verdict as u64);
    gauges::CLUSTER_SHARDS_TO_REBUILD.set([], status.resilver.pending_shards);
    for finding in &status.findings {
        gauges::CLUSTER_FINDING.set(
            [&finding.name, &finding.subject, finding.severity.as_str()],
            1,
        );
    }
    for volume in &status.volumes {
        let retention = volume.retention.clone().unwrap_or_default();
        let values = [
            volume.bytes,
            volume.at_risk_bytes,
            volume.at_risk_age_s,
            volume.below_policy,
            volume.to_reencode,
            retention.retain_ms / 1_000,
            retention.held_bytes,
            retention.all_freed_ms.unwrap_or(0) / 1_000,
        ];
        for (gauge, value) in of_volumes.iter().zip(values) {
            gauge.set([&volume.name], value);
        }
        let left = volume.may_still_fail.unwrap_or_default();
        for (kind, count) in [
            ("location", left.locations),
            ("node", left.nodes),
            ("disk", left.backends),
        ] {
            gauges::VOLUME_MAY_STILL_FAIL.set([&volume.name, kind], count.into());
        }
    }
}
