//! Sets the gauges of the mount, and reports its requests to metad for `qsfs top`.

use crate::cluster::reported_reads;
use crate::session::Session;
use qsfs_metrics::gauges;
use qsfs_proto::api::{OperationTotal, ProcessReport};
use qsfs_proto::client::MetadClient;
use qsfs_proto::internal::AuthorityFacts;
use qsfs_proto::process::{self, REPORT_INTERVAL};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Time after which a report is sent although nothing has changed. metad forgets a report after 10 seconds.
const REPEAT_AFTER: Duration = Duration::from_secs(5);

/// The task that sends the reports of one mount.
pub(super) struct MountReporter {
    pub(super) metad: MetadClient,
    /// Name of the certificate in the recovery kit.
    pub(super) kit: String,
    pub(super) kit_authority: AuthorityFacts,
}

impl MountReporter {
    /// Updates the gauges and sends a report to metad periodically. Runs until the future is dropped.
    pub(super) async fn run(self, session: Arc<Session>) {
        // The newest report that metad has got, and when it was sent.
        let mut delivered: Option<(ProcessReport, Instant)> = None;
        loop {
            let session = Arc::clone(&session);
            let mut being_read = session.filesystem.snapshots_being_read();
            // The writer need not spare the snapshots of a retained state.
            if session.context.cluster.retained_state().is_some() {
                being_read.clear();
            }
            let snapshots = reported_reads::encode(being_read);
            // Use a blocking thread, because the report takes locks that are held during disk I/O.
            let Ok(state) = tokio::task::spawn_blocking(move || session.report()).await else {
                return;
            };
            let volume = [state.volume.as_str()];
            gauges::MOUNT_AT_RISK_BYTES.set(volume, state.at_risk_bytes);
            gauges::MOUNT_AT_RISK_AGE_SECONDS.set(volume, state.at_risk_age_s);
            gauges::MOUNT_PUSH_QUEUE_DATAFILES.set(volume, state.datafiles_waiting);
            gauges::MOUNT_LOCAL_BYTES.set(volume, state.cache.local_bytes);
            let window_ms = state
                .tail
                .as_ref()
                .map_or(state.at_risk_age_s * 1_000, |tail| tail.window_ms);
            gauges::MOUNT_LOSS_WINDOW_SECONDS.set_ratio(volume, window_ms as f64 / 1_000.0);
            gauges::MOUNT_TAIL_BYTES.set(volume, state.tail.map_or(0, |tail| tail.stored_bytes));
            let mut report = ProcessReport {
                shared: state.shared,
                volume: state.volume,
                kit: self.kit.clone(),
                follower: state.follower,
                operations: operations().into_iter().chain(snapshots).collect(),
                ..process::report()
            };
            // A certificate of another authority opens nothing, so it need not be listed or fenced.
            if self.metad.authority() != Some(self.kit_authority) {
                report.kit.clear();
            }
            // metad recognises the leader by the name under which it holds the lease.
            if report.shared.is_some() {
                report.host = crate::lease::host_name();
            }
            let without_clock = ProcessReport {
                clock_ms: 0,
                ..report.clone()
            };
            delivered.take_if(|(old, at)| *old != without_clock || at.elapsed() >= REPEAT_AFTER);
            let now = Instant::now();
            // A failure is not logged here, because the lease renewal already logs that metad cannot be reached.
            if delivered.is_none() && self.metad.report(report).await.is_ok() {
                delivered = Some((without_clock, now));
            }
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
    }
}

fn operations() -> Vec<OperationTotal> {
    let requests = qsfs_metrics::request_totals()
        .into_iter()
        .map(|(operation, count, seconds)| OperationTotal {
            bytes: match operation.as_str() {
                "read" | "write" => qsfs_metrics::transferred_total("fuse", &operation),
                _ => 0,
            },
            time_us: u64::try_from(Duration::from_secs_f64(seconds).as_micros())
                .unwrap_or(u64::MAX),
            operation,
            count,
        });
    let shards =
        [("push", "write"), ("fetch", "read")].map(|(operation, direction)| OperationTotal {
            operation: operation.to_owned(),
            bytes: qsfs_metrics::transferred_total("shards", direction),
            ..OperationTotal::default()
        });
    requests.chain(shards).collect()
}
