//! The backends of this agent: their stores, their health, and the facts that heartbeats report about them.

use crate::backends::disk_label::DiskLabel;
use crate::backends::position::DiskPosition;
use crate::backends::problem::BackendProblem;
use crate::backends::store::BackendStore;
use crate::delete_delay::DeleteDelay;
use crate::scrub::scrubber::ScrubProgress;
use async_trait::async_trait;
use parking_lot::Mutex;
use qsfs_disk::internal::DirectoryDevice;
use qsfs_metrics::gauges;
use qsfs_proto::api::BackendFacts;
use qsfs_proto::internal::{AbsentTails, DiskCondition};
use qsfs_zstor::id::BackendId;
use std::sync::Arc;
use std::time::Duration;

pub(crate) mod attached;
pub(crate) mod authorization;
pub(crate) mod devices;
mod disk_history;
pub(crate) mod disk_label;
pub(crate) mod disks;
pub(crate) mod former_labels;
pub(crate) mod growth;
pub(crate) mod hosted;
pub(crate) mod local_socket;
pub(crate) mod notes;
pub(crate) mod position;
mod problem;
pub(crate) mod reachability;
pub(crate) mod remote;
pub(crate) mod replaced;
pub(crate) mod returning;
pub(crate) mod shared_space;
pub(crate) mod spin_up;
pub mod store;
pub(crate) mod tails;
pub(crate) mod tails_dir;

/// Time after which a backend that does not report its usage counts as unhealthy.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Usage of a healthy backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct BackendUsage {
    pub(crate) used_bytes: u64,
    /// Bytes that can still be stored.
    pub(crate) free_bytes: u64,
    /// See [`BackendFacts::overdrawn_bytes`].
    pub(crate) overdrawn_bytes: u64,
    /// The free bytes of the filesystem or the pool below a hosted backend.
    pub(crate) disk_free_bytes: Option<u64>,
    /// Number of stored pieces.
    pub(crate) pieces: u64,
    /// The 0-db may acknowledge a piece before it is durable.
    pub(crate) unsynced: bool,
    /// Age of the figures when the probe began. It is zero unless the disk is spinning up.
    pub(crate) age: Duration,
    /// Routine jobs should leave the disk alone now.
    pub(crate) is_resting: bool,
}

/// Checks the health of a backend.
#[async_trait]
pub(crate) trait HealthProbe: Send + Sync + 'static {
    /// Returns the usage of the backend if it is healthy.
    async fn probe(&self) -> Result<BackendUsage, BackendProblem>;

    /// What the backend was stored on when it last became healthy, as far as that is known.
    fn device(&self) -> DirectoryDevice {
        DirectoryDevice::default()
    }

    /// What is printed on the disk, as last seen while the backend was healthy. It reads no disk.
    fn label(&self) -> DiskLabel {
        DiskLabel::default()
    }

    /// The segments of tails that the backend has. It reads no disk.
    fn tail_segments(&self) -> Vec<tails::SegmentKey> {
        Vec::new()
    }

    /// The directory of the backend, if the agent hosts it.
    fn path(&self) -> String {
        String::new()
    }

    /// Returns the errors and the pace of the disk, as far as they are known. It reads no disk.
    fn disk_condition(&self) -> Option<DiskCondition> {
        None
    }

    /// Returns a report if a directory with tails cannot be read. It reads no disk.
    fn absent_tails(&self) -> Option<AbsentTails> {
        None
    }
}

/// One backend of this agent.
#[derive(Clone)]
pub(crate) struct OwnBackend {
    pub(crate) id: BackendId,
    /// Reads and writes the pieces of the backend.
    pub(crate) store: Arc<dyn BackendStore>,
    /// Checks the health of the backend for each heartbeat.
    pub(crate) probe: Arc<dyn HealthProbe>,
    /// The position on the disk, if the agent hosts the backend.
    pub(crate) position: Option<Arc<DiskPosition>>,
    delay: Arc<DeleteDelay>,
    /// Written by the scrubber, and read for each heartbeat.
    pub(crate) progress: Arc<Mutex<ScrubProgress>>,
    /// Last logged problem, so that each change is logged once; empty when healthy.
    pub(crate) last_problem: Arc<Mutex<String>>,
}

impl OwnBackend {
    /// A backend that counts as healthy until its first probe.
    pub(crate) fn new(
        id: BackendId,
        store: Arc<dyn BackendStore>,
        probe: Box<dyn HealthProbe>,
        delay: &Arc<DeleteDelay>,
    ) -> Self {
        Self {
            id,
            store: delay.wrap(id, store),
            delay: Arc::clone(delay),
            probe: probe.into(),
            position: None,
            progress: Arc::default(),
            last_problem: Arc::default(),
        }
    }

    /// Probes the backend and returns the facts for a heartbeat.
    pub(crate) async fn facts(&self) -> (BackendFacts, Option<shared_space::FilesystemSpace>) {
        let probed = tokio::time::timeout(PROBE_TIMEOUT, self.probe.probe()).await;
        let probed = probed.unwrap_or(Err(BackendProblem::NoAnswer(PROBE_TIMEOUT)));
        let is_starting = matches!(probed, Err(BackendProblem::Starting));
        let (usage, problem) = match probed {
            Ok(usage) => (usage, String::new()),
            Err(problem) => (BackendUsage::default(), problem.to_string()),
        };
        self.log_change(&problem);
        let progress = *self.progress.lock();
        // metad takes these bytes for deleted. If they counted as used, it would move ever more shards away.
        let waiting_bytes = self.delay.waiting_bytes(self.id).min(usage.used_bytes);
        let used_bytes = usage.used_bytes - waiting_bytes;
        let percent = |pass_bytes: u64| {
            let share = pass_bytes.saturating_mul(100) / used_bytes.max(1);
            u8::try_from(share.min(99)).expect("at most 99")
        };
        let device = self.probe.device();
        let DiskLabel { model, serial } = self.probe.label();
        // The device number of a disk that is gone may belong to another disk by now.
        let place = device.place.filter(|_| problem.is_empty());
        let facts = BackendFacts {
            backend: self.id,
            healthy: problem.is_empty(),
            problem,
            used_bytes,
            free_bytes: usage.free_bytes,
            overdrawn_bytes: usage.overdrawn_bytes,
            pieces: usage.pieces,
            last_scrub_ms: progress.last_scrub_ms,
            scrub_percent: progress.pass_bytes.map(percent),
            scrub_found: progress.found,
            age_ms: Some(qsfs_proto::clock::millis(usage.age)),
            unsynced: usage.unsynced,
            orphaned_bytes: progress.orphaned_bytes + waiting_bytes,
            // Only metad knows how many bytes wait for deletion.
            deleting_bytes: 0,
            names_reserve_bytes: 0,
            delete_delay_ms: self.delay.delay_ms(),
            is_starting,
            disks: device.disks,
            unsafe_filesystem: device.unsafe_filesystem.unwrap_or_default(),
            path: self.probe.path(),
            model,
            serial,
            place: place.unwrap_or_default().display().to_string(),
            is_resting: usage.is_resting,
            absent_tails: self.probe.absent_tails(),
            disk_condition: self.probe.disk_condition(),
            witness: self.position.as_ref().and_then(|disk| disk.witness()),
        };
        set_gauges(&facts);
        let space = device.space.zip(usage.disk_free_bytes);
        (
            facts,
            space.map(|(id, free_bytes)| shared_space::FilesystemSpace { id, free_bytes }),
        )
    }

    fn log_change(&self, problem: &str) {
        let mut last_problem = self.last_problem.lock();
        if *last_problem == problem {
            return;
        }
        if problem.is_empty() {
            tracing::info!(backend = %self.id, "backend is healthy again");
        } else {
            tracing::error!(backend = %self.id, problem, "backend is unhealthy");
        }
        *last_problem = problem.to_owned();
    }
}

/// Removes the gauges of all backends. The next heartbeat sets the gauges of the remaining backends.
pub(crate) fn clear_gauges() {
    for gauge in [
        &gauges::BACKEND_HEALTHY,
        &gauges::BACKEND_USED_BYTES,
        &gauges::BACKEND_FREE_BYTES,
        &gauges::BACKEND_SCRUB_TIMESTAMP_SECONDS,
        &gauges::BACKEND_SCRUB_PROGRESS_RATIO,
    ] {
        gauge.clear();
    }
}

fn set_gauges(facts: &BackendFacts) {
    let id = facts.backend.to_string();
    gauges::BACKEND_HEALTHY.set([&id], facts.healthy.into());
    gauges::BACKEND_USED_BYTES.set([&id], facts.used_bytes);
    gauges::BACKEND_FREE_BYTES.set([&id], facts.free_bytes);
    gauges::BACKEND_SCRUB_TIMESTAMP_SECONDS.set([&id], facts.last_scrub_ms / 1_000);
    let scrubbed = f64::from(facts.scrub_percent.unwrap_or(100)) / 100.0;
    gauges::BACKEND_SCRUB_PROGRESS_RATIO.set_ratio([&id], scrubbed);
}
