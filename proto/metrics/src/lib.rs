//! The Prometheus metrics of all QSFS processes. A process exports those that it has used.
//!
//! Counters are updated where things happen. Gauges are set every few seconds, within [`refresh`].

pub mod gauges;

use parking_lot::Mutex;
use prometheus::core::Collector;
pub use prometheus::{Histogram, HistogramTimer, TEXT_FORMAT};
use prometheus::{HistogramOpts, HistogramVec, IntCounterVec, Opts, TextEncoder};
use std::sync::LazyLock;

/// From a request that is answered from memory to one that runs into its deadline.
const BUCKETS_S: [f64; 12] = [
    0.000_1, 0.000_3, 0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0,
];

/// Held while gauges are set or read.
static REFRESHING: Mutex<()> = Mutex::new(());

static REQUESTS: LazyLock<HistogramVec> = LazyLock::new(|| {
    let options = HistogramOpts::new(
        "qsfs_request_duration_seconds",
        "Time from a request to its answer.",
    );
    register(HistogramVec::new(
        options.buckets(BUCKETS_S.into()),
        &["service", "operation"],
    ))
});
static BYTES: LazyLock<IntCounterVec> = LazyLock::new(|| {
    counter(
        "qsfs_transferred_bytes_total",
        "Bytes that were read and written.",
        &["service", "direction"],
    )
});
static CACHE_READS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    counter(
        "qsfs_cache_reads_total",
        "Reads of a mount, by whether its local disk had the data.",
        &["result"],
    )
});
static DISK_ERRORS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    counter(
        "qsfs_disk_errors_total",
        "Requests to backends that failed because of the disk.",
        &["direction"],
    )
});
static S3_RESPONSES: LazyLock<IntCounterVec> = LazyLock::new(|| {
    counter(
        "qsfs_s3_responses_total",
        "Answers of an S3 gateway, by their HTTP status.",
        &["status"],
    )
});
static S3_EXPIRED: LazyLock<IntCounterVec> = LazyLock::new(|| {
    counter(
        "qsfs_s3_expired_total",
        "Objects and unfinished uploads that an S3 gateway has removed because of their age.",
        &["kind"],
    )
});

fn register<C: Collector + Clone + 'static>(metric: prometheus::Result<C>) -> C {
    let metric = metric.expect("names and labels are valid");
    prometheus::register(Box::new(metric.clone())).expect("each name is registered once");
    metric
}

fn counter(name: &str, help: &str, labels: &[&str]) -> IntCounterVec {
    register(IntCounterVec::new(Opts::new(name, help), labels))
}

/// The durations of one kind of request. `service` is `fuse`, `s3`, `metad` or `zdb`.
pub fn requests(service: &str, operation: &str) -> Histogram {
    REQUESTS.with_label_values(&[service, operation])
}

/// Counts bytes. `service` is `fuse`, `s3`, `zdb`, or `shards` for what a mount pushes and fetches; `direction` is
/// `read` or `write`.
pub fn transferred(service: &str, direction: &str, bytes: usize) {
    BYTES
        .with_label_values(&[service, direction])
        .inc_by(bytes as u64);
}

/// Counts a read request of a mount.
pub fn cache_read(is_hit: bool) {
    let result = if is_hit { "hit" } else { "miss" };
    CACHE_READS.with_label_values(&[result]).inc();
}

/// Counts failures of a disk. Counting none exports the counter, so that an alert sees its first increase.
pub fn disk_errors(direction: &str, count: u64) {
    DISK_ERRORS.with_label_values(&[direction]).inc_by(count);
}

/// Counts answers of an S3 gateway. Counting none exports the counter, so that an alert sees its first increase.
pub fn s3_responses(status: &str, count: u64) {
    S3_RESPONSES.with_label_values(&[status]).inc_by(count);
}

/// Counts what an S3 gateway has removed because of its age. Counting none exports the counter.
#[doc(hidden)]
pub fn s3_expired(kind: &str, count: u64) {
    S3_EXPIRED.with_label_values(&[kind]).inc_by(count);
}

/// Sets several gauges, so that a scrape sees all changes or none.
pub fn refresh(set: impl FnOnce()) {
    let _refreshing = REFRESHING.lock();
    set();
}

/// All metrics of this process in the text format of Prometheus.
pub fn render() -> String {
    let _refreshing = REFRESHING.lock();
    let text = TextEncoder::new().encode_to_string(&prometheus::gather());
    text.expect("gathered metrics have names and values")
}

/// Bytes that [`transferred`] has counted.
pub fn transferred_total(service: &str, direction: &str) -> u64 {
    BYTES.with_label_values(&[service, direction]).get()
}

/// Operation, number and total seconds of all requests of this process.
pub fn request_totals() -> Vec<(String, u64, f64)> {
    let families = REQUESTS.collect();
    let metrics = families.iter().flat_map(|family| family.get_metric());
    let totals = metrics.filter_map(|metric| {
        let operation = metric
            .get_label()
            .iter()
            .find(|label| label.name() == "operation")?;
        let times = metric.get_histogram();
        Some((
            operation.value().to_owned(),
            times.get_sample_count(),
            times.get_sample_sum(),
        ))
    });
    totals.collect()
}
