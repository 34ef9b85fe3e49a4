//! Reads the status of the cluster, also when the metadata nodes have no majority.

use crate::{ClusterConnection, message, units};
use qsfs_proto::api::{Freshness, MetadError};
use qsfs_proto::status::{
    Finding, FindingKind, QuorumStatus, ResilverStatus, RotStatus, SCHEMA_VERSION, Status,
    StatusVerdict, VolumeStatus,
};
use std::fmt::Write as _;

/// A status, and its freshness if it was read without a quorum.
pub struct StatusAnswer {
    /// The status. Without a quorum, its findings include `NO_QUORUM`.
    pub status: Status,
    /// Set if one node answered without a quorum.
    pub stale: Option<Freshness>,
}

/// Reads the status. Without a quorum, it returns what one node knows.
pub async fn fetch(connection: &ClusterConnection) -> anyhow::Result<StatusAnswer> {
    let error = match connection.client().status().await {
        Ok(mut status) => {
            status.volumes.iter_mut().for_each(list_mounts_once);
            return Ok(StatusAnswer {
                status,
                stale: None,
            });
        }
        Err(error @ MetadError::NoQuorum(_)) => error,
        Err(error) => return Err(error.into()),
    };
    let (client, observed) = connection.client().stale().observed();
    let Ok(mut status) = client.status().await else {
        return Err(error.into());
    };
    status.volumes.iter_mut().for_each(list_mounts_once);
    let stale = observed.freshness();
    let mut finding = no_quorum_finding(&status, stale.and_then(|fresh| fresh.age_ms), &error);
    let members = connection.client().stale().members().await;
    let members = members.unwrap_or_default();
    let silent = connection.unreachable_members(&members).await;
    if !silent.is_empty() {
        let silent = silent
            .iter()
            .map(|member| format!("{} ({})", member.name, member.address));
        let silent = silent.collect::<Vec<_>>().join(", ");
        let _ = write!(
            finding.text,
            "; start the nodes that do not answer (`qsfs metad serve`): {silent}"
        );
    }
    // Without a quorum there is no leader, even if this node still remembers one.
    status.quorum.leader.clear();
    status.findings.insert(0, finding);
    status.verdict = StatusVerdict::Critical;
    Ok(StatusAnswer { status, stale })
}

/// Removes the shared mounts from the followers. metad lists them as standbys too, because they can take over.
fn list_mounts_once(volume: &mut VolumeStatus) {
    let mut followers = std::mem::take(&mut volume.followers);
    followers.retain(|follower| !volume.has_shared_mount(&follower.holder));
    volume.followers = followers;
}

fn no_quorum_finding(status: &Status, age_ms: Option<u64>, error: &MetadError) -> Finding {
    let age = match age_ms {
        Some(age_ms) => format!(
            "it was up to date {} ago",
            units::seconds(age_ms.div_ceil(1_000))
        ),
        None => "it has not been up to date since it was started".into(),
    };
    Finding {
        name: FindingKind::NoQuorum.to_string(),
        subject: "metad".into(),
        text: format!(
            "no majority of the {} voters answers ({error}); this status is what one metadata node knows, and {age}",
            status.quorum.voters
        ),
        severity: StatusVerdict::Critical,
    }
}

/// Returns the status to show if no metadata node answers.
pub fn unknown_status(error: &anyhow::Error) -> StatusAnswer {
    let finding = Finding {
        name: FindingKind::NoQuorum.to_string(),
        subject: "metad".into(),
        text: format!(
            "no metadata node answers ({}), so the state of volumes and backends is unknown",
            message(error)
        ),
        severity: StatusVerdict::Critical,
    };
    let status = Status {
        schema_version: SCHEMA_VERSION,
        verdict: StatusVerdict::Critical,
        findings: vec![finding],
        quorum: QuorumStatus::default(),
        volumes: Vec::new(),
        resilver: ResilverStatus::default(),
        rot: RotStatus::default(),
        backends: Vec::new(),
        last_stored_backup_ms: 0,
        full_in_s: None,
        last_backup_ms: 0,
    };
    StatusAnswer {
        status,
        stale: None,
    }
}
