//! Reports missing and corrupt shards, and objects that do not decrypt, to metad in the background.

use super::{FetchError, Fetcher, Object};
use crate::cluster::Cluster;
use qsfs_proto::api::{MetadError, Mutation, ShardReport};
use qsfs_zstor::id::{BackendId, DatafileId};
use qsfs_zstor::record::{EncodingRecord, ShardState};
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// Capacity of the report queue. A shard whose report does not fit is reported when it is read again.
const REPORTS_MAX: usize = 256;
/// Time during which the same shard is not reported again.
const AGAIN_AFTER: Duration = Duration::from_secs(60);
/// Deadline of one report.
const DEADLINE: Duration = Duration::from_secs(10);

/// Queue of the task that sends the reports.
#[derive(Debug)]
pub(super) struct Reporter {
    reports: mpsc::Sender<ShardReport>,
    undecryptable: mpsc::Sender<EncodingRecord>,
}

impl Reporter {
    /// Starts the task; it ends when the reporter is dropped.
    pub(super) fn start(cluster: Arc<dyn Cluster>) -> Self {
        let (reports, inbox) = mpsc::channel(REPORTS_MAX);
        let (undecryptable, records) = mpsc::channel(REPORTS_MAX);
        let both = futures::future::join(
            run(Arc::clone(&cluster), inbox),
            report_records(cluster, records),
        );
        tokio::spawn(both);
        Self {
            reports,
            undecryptable,
        }
    }

    /// Queues a report that pieces with their hashes do not decrypt. Drops the report if the queue is full.
    pub(super) fn report_undecryptable(&self, record: &EncodingRecord) {
        let _ = self.undecryptable.try_send(record.clone());
    }

    /// Queues a report to metad that a shard is missing or corrupt. Drops the report if the queue is full.
    pub(super) fn report(&self, record: &EncodingRecord, shard: usize, state: ShardState) {
        let report = ShardReport {
            volume: record.volume,
            datafile: record.datafile,
            shard: u32::try_from(shard).unwrap_or(u32::MAX),
            backend: record.shards[shard].backend,
            state,
            by_scrub: false,
        };
        // A full queue means that many shards were reported just now.
        let _ = self.reports.try_send(report);
    }
}

impl Fetcher {
    pub(super) fn report(&self, object: &Object, shard: usize, state: ShardState) {
        self.counters.reported.fetch_add(1, Ordering::Relaxed);
        self.reporter.report(object.record(), shard, state);
    }

    /// Handles a shard that was not on its backend, by requesting the datafile's record again. If the shard was moved,
    /// it is read from its new backend from now on. Otherwise the shard is reported as missing.
    pub(super) async fn check_missing_shard(self: Arc<Self>, object: Arc<Object>, shard: usize) {
        let fetcher = Arc::clone(&self);
        let id = object.record().datafile;
        let ask = move || async move { fetcher.record(id).await };
        let record = self.record_flights.join(&id, Err(FetchError::Lost), ask);
        match record.await {
            Ok(record) if record.version == object.record().version => {
                self.report(&object, shard, ShardState::Missing);
            }
            Ok(record) => {
                let moved = object.with_record(record).map(Arc::new);
                if let Some(moved) = moved.ok().filter(|moved| moved.has_header()) {
                    self.keep(id, &moved);
                }
            }
            // The record could not be read, so a report would not reach metad either. The next read of the shard tries
            // again.
            Err(_) => {}
        }
    }
}

async fn report_records(cluster: Arc<dyn Cluster>, mut inbox: mpsc::Receiver<EncodingRecord>) {
    let mut reported: HashMap<DatafileId, Instant> = HashMap::new();
    while let Some(record) = inbox.recv().await {
        reported.retain(|_, at| at.elapsed() < AGAIN_AFTER);
        if let Entry::Vacant(entry) = reported.entry(record.datafile) {
            entry.insert(Instant::now());
            report_contents(cluster.as_ref(), &record, ContentFaults::UNDECRYPTABLE).await;
        }
    }
}

/// What a reader with the key has found in a stripe whose shards have their hashes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ContentFaults {
    /// A part of the object does not decrypt.
    pub is_undecryptable: bool,
    /// The parity does not fit the data shards.
    pub has_wrong_parity: bool,
}

impl ContentFaults {
    const UNDECRYPTABLE: Self = Self {
        is_undecryptable: true,
        has_wrong_parity: false,
    };
}

/// Tells metad what a stripe has. Returns false if it refuses, as it does for a read-only certificate and while a node
/// has an earlier version.
pub async fn report_contents(
    cluster: &dyn Cluster,
    record: &EncodingRecord,
    faults: ContentFaults,
) -> bool {
    let report = Mutation::ReportContents {
        volume: record.volume,
        datafile: record.datafile,
        salt: record.salt,
        is_undecryptable: faults.is_undecryptable,
        has_wrong_parity: faults.has_wrong_parity,
    };
    let warn = |error: &MetadError| {
        tracing::warn!(
            datafile = %record.datafile, %error,
            "cannot report a damaged datafile, which needs upgraded metadata nodes and a certificate that may write; \
             add --read-data to each `qsfs fsck`"
        );
    };
    let sent = cluster.mutate(report, DEADLINE).await;
    sent.inspect_err(warn).is_ok()
}

async fn run(cluster: Arc<dyn Cluster>, mut inbox: mpsc::Receiver<ShardReport>) {
    let mut reported: HashMap<(DatafileId, u32, BackendId), Instant> = HashMap::new();
    let mut batch = Vec::new();
    while inbox.recv_many(&mut batch, REPORTS_MAX).await > 0 {
        reported.retain(|_, at| at.elapsed() < AGAIN_AFTER);
        let mut reports = std::mem::take(&mut batch);
        reports.retain(|report| {
            let key = (report.datafile, report.shard, report.backend);
            reported.insert(key, Instant::now()).is_none()
        });
        if reports.is_empty() {
            continue;
        }
        let first = &reports[0];
        tracing::warn!(
            shards = reports.len(),
            volume = %first.volume,
            datafile = %first.datafile,
            shard = first.shard,
            backend = %first.backend,
            state = ?first.state,
            "reporting missing or corrupt shards to metad; the fields describe the first one"
        );
        let keys: Vec<_> = reports
            .iter()
            .map(|report| (report.datafile, report.shard, report.backend))
            .collect();
        let sent = cluster
            .mutate(Mutation::ReportShards { reports }, DEADLINE)
            .await;
        // A read-only certificate may not report. The scrub finds these shards.
        if let Some(error) = sent
            .err()
            .filter(|error| !matches!(error, MetadError::Denied(_)))
        {
            tracing::warn!(%error, "cannot report bad shards to metad; the next read of them tries again");
            for key in keys {
                reported.remove(&key);
            }
        }
    }
}
