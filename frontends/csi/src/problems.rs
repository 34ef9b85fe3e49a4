//! Finds the problems of a volume on this node. They are reported as the condition of the volume, and as events of its
//! pods.

use crate::mounts::StagedVolume;
use crate::volume_dir::ANSWER_MAX;
use nix::sys::statvfs::{Statvfs, statvfs};
use qsfs_admin::ClusterConnection;
use qsfs_admin::units;
use qsfs_proto::status::StatusVerdict;
use qsfs_volume::control::Report;
use std::fmt;

#[derive(Debug, Clone)]
pub(crate) struct Problem {
    /// The `reason` of the Kubernetes event: the name of a finding of the cluster, or a name that the driver defines,
    /// such as `MountDead`.
    pub(crate) reason: String,
    pub(crate) text: String,
}

impl Problem {
    fn new(reason: &str, text: impl Into<String>) -> Self {
        Self {
            reason: reason.to_owned(),
            text: text.into(),
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.reason, self.text)
    }
}

/// The findings of the volume, and the critical ones of the cluster.
pub(crate) async fn in_cluster(volume: &StagedVolume) -> Vec<Problem> {
    let status = async {
        let context = volume
            .kit
            .context()
            .keeping_addresses_in_file(&volume.dir.cluster_file());
        let connection = ClusterConnection::without_file(context)?;
        anyhow::Ok(tokio::time::timeout(ANSWER_MAX, connection.client().status()).await??)
    };
    match status.await {
        Ok(status) => status
            .findings
            .into_iter()
            .filter(|finding| {
                finding.subject == volume.request.volume_id
                    || finding.severity == StatusVerdict::Critical
            })
            .map(|finding| Problem::new(&finding.name, finding.text))
            .collect(),
        Err(error) => vec![Problem::new(
            "ClusterUnreachable",
            format!("the cluster does not answer: {error:#}"),
        )],
    }
}

/// Returns why programs on a shared mount wait or fail.
fn shared_problem(report: &Report) -> Option<&str> {
    report.shared.as_ref()?.problem()
}

/// Checks the mount that a pod has at this path. Returns its `statvfs` result if the mount answers, and its problem if
/// it has one.
pub(crate) async fn at_path(
    volume: &StagedVolume,
    path: &str,
) -> (Option<Statvfs>, Option<Problem>) {
    // The report comes first, because `statvfs` would wait for ever for a mount that hangs.
    let report = volume.dir.report().await.ok().flatten();
    if let Some(text) = report.as_ref().and_then(shared_problem) {
        return (None, Some(Problem::new("MountWaiting", text)));
    }
    if let Some(report) = report
        && let Ok(space) = statvfs(path)
    {
        // A shared mount that has lost the lease rejoins the other mounts by itself.
        let is_taken = report.fenced_by.is_some() && report.shared.is_none();
        let text = "another node has taken the volume over; delete this pod";
        return (
            Some(space),
            is_taken.then(|| Problem::new("TakenOver", text)),
        );
    }
    let text = "the mount does not answer; delete the pod to mount the volume again";
    (None, Some(Problem::new("MountDead", text)))
}

/// Returns a `PushPending` problem, which explains that an ended pod stays until its changes are pushed. Returns `None`
/// if everything is pushed, or if the mount gives no report.
pub(crate) async fn pending_push(volume: &StagedVolume) -> Option<Problem> {
    let report = volume.dir.report().await.ok()??;
    if let Some(problem) = shared_problem(&report) {
        let text = format!("the pod stays until its changes are pushed; waiting: {problem}");
        return Some(Problem::new("PushPending", text));
    }
    let mut text = format!(
        "the pod stays until {} are pushed",
        units::bytes(report.at_risk_bytes)
    );
    if let Some(eta_s) = report.backlog.eta_s {
        text = format!("{text}, in about {}", units::seconds(eta_s));
    }
    if !report.push_blocked.is_empty() {
        text = format!("{text}; waiting: {}", report.push_blocked);
    }
    (report.at_risk_bytes > 0).then(|| Problem::new("PushPending", text))
}
