//! Sets the gauges of the mount, and reports its requests to metad for `qsfs top`.

use crate::access_keys::stored::StoredAccessKey;
use crate::cluster::reported_reads;
use crate::session::Session;
use qsfs_metrics::gauges;
use qsfs_proto::api::{OperationTotal, ProcessReport};
use qsfs_proto::client::MetadClient;
use qsfs_proto::internal::AuthorityFacts;
use qsfs_proto::process::{self, REPORT_INTERVAL};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Time after which a report is sent although nothing has changed, unless the renewals of the lease repeat it. metad
/// forgets a report after 10 seconds.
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
        let mut exposed_keys = ExposedKeys::default();
        loop {
            exposed_keys.update(&session).await;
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
            let own = process::report();
            // These are the warnings of an S3 gateway, which does not know the name of its volume.
            let named = |warning: &String| format!("{}: {warning}", state.volume);
            let mut warnings = Vec::from_iter(own.warnings.iter().map(named));
            warnings.extend(exposed_keys.warning(&state.volume));
            let mut report = ProcessReport {
                warnings,
                shared: state.shared,
                volume: state.volume,
                kit: self.kit.clone(),
                follower: state.follower,
                operations: operations().into_iter().chain(snapshots).collect(),
                ..own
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
            let is_due =
                |at: Instant| at.elapsed() >= REPEAT_AFTER && !self.metad.has_report(&report);
            delivered.take_if(|(old, at)| *old != without_clock || is_due(*at));
            let now = Instant::now();
            // A failure is not logged here, because the lease renewal already logs that metad cannot be reached.
            if delivered.is_none() && self.metad.report(report).await.is_ok() {
                delivered = Some((without_clock, now));
            }
            qsfs_proto::ticks::next_tick(REPORT_INTERVAL).await;
        }
    }
}

/// The S3 access keys that may write although every kit can read their secrets, for `qsfs doctor`.
#[derive(Default)]
struct ExposedKeys {
    /// The keys of the volume when `ids` were found.
    stored: Vec<StoredAccessKey>,
    ids: Vec<String>,
    /// The newest operation of the volume when the keys were last known to be `stored`.
    sequence: Option<u64>,
}

impl ExposedKeys {
    /// Only the writer looks, and it asks metad only when the keys have changed.
    async fn update(&mut self, session: &Session) {
        if session.lease().is_none() {
            *self = Self::default();
            return;
        }
        let sequence = Some(session.filesystem.namespace().applied_sequence());
        if sequence == self.sequence {
            return;
        }
        let filesystem = Arc::clone(&session.filesystem);
        let reading = tokio::task::spawn_blocking(move || StoredAccessKey::all(&filesystem));
        let Ok(Ok(stored)) = reading.await else {
            return;
        };
        if stored == self.stored {
            self.sequence = sequence;
        } else if let Ok(valid) = StoredAccessKey::valid_among(&stored, session).await {
            let exposed = valid
                .into_iter()
                .filter(|key| key.exposed && !key.read_only);
            self.ids = exposed.map(|key| key.id).collect();
            self.stored = stored;
        }
    }

    fn warning(&self, volume: &str) -> Option<String> {
        (!self.ids.is_empty()).then(|| format!(
                "a read-only kit of volume {volume} can read the secrets of {}; replace them with `qsfs s3 key create` \
                 and `qsfs s3 key rm`", self.ids.join(", ")))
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
