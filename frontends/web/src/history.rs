//! The samples of the last day, for the charts. They are kept in a file whose loss does no harm.

use parking_lot::Mutex;
use qsfs_disk::atomic_file::{self, FileMode};
use qsfs_proto::clock::now_ms;
use qsfs_proto::status::{BackendState, Status};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The delay between the start of a node and its first sample. By then the cluster usually has a leader and reports
/// from all agents.
pub(crate) const FIRST_SAMPLE_AFTER: Duration = Duration::from_secs(60);
/// The time between samples. It does not divide the default push interval, so that the backlog is not always sampled at
/// the same point between two pushes.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(240);
/// The number of times in a row that the sample of an idle cluster is repeated instead of read. A read opens new
/// connections, which take about 20 KB.
const REPEATS_MAX: u32 = 14;
pub(crate) const DAY_MS: u64 = 24 * 3_600_000;

/// Sums over the cluster at one time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChartSample {
    pub(crate) at_ms: u64,
    pub(crate) used_bytes: u64,
    pub(crate) at_risk_bytes: u64,
    pub(crate) shards_to_rebuild: u64,
    pub(crate) backends_up: u64,
}

impl ChartSample {
    pub(crate) fn of(status: &Status) -> Self {
        let backends = &status.backends;
        Self {
            at_ms: now_ms(),
            used_bytes: backends.iter().map(|backend| backend.used_bytes).sum(),
            at_risk_bytes: status
                .volumes
                .iter()
                .map(|volume| volume.at_risk_bytes)
                .fold(0, u64::saturating_add),
            shards_to_rebuild: status.resilver.pending_shards,
            backends_up: backends
                .iter()
                .filter(|backend| backend.is(BackendState::Up))
                .count() as u64,
        }
    }
}

/// A sample without a backlog, which stands for the next ones while the log of the metadata does not grow.
#[derive(Debug)]
pub(crate) struct IdleSample {
    numbers: ChartSample,
    /// The index of the log before the sample was read.
    index: u64,
    repeats_left: u32,
}

impl IdleSample {
    /// Returns `None` if the sample has a backlog, because that changes without entries in the log.
    pub(crate) fn of(numbers: ChartSample, index: u64) -> Option<Self> {
        (numbers.at_risk_bytes == 0 && numbers.shards_to_rebuild == 0).then_some(Self {
            numbers,
            index,
            repeats_left: REPEATS_MAX,
        })
    }

    /// Returns the numbers, unless they must be read again at this index of the log.
    pub(crate) fn repeat(&mut self, index: u64) -> Option<ChartSample> {
        self.repeats_left = self.repeats_left.checked_sub(1)?;
        (index == self.index).then_some(self.numbers)
    }
}

pub(crate) struct ChartHistory {
    file: PathBuf,
    samples: Mutex<Vec<ChartSample>>,
}

impl ChartHistory {
    pub(crate) fn load(data: &Path) -> Self {
        let file = data.join("charts.json");
        let samples = serde_json::from_slice(&std::fs::read(&file).unwrap_or_default());
        Self {
            file,
            samples: Mutex::new(samples.unwrap_or_default()),
        }
    }

    /// Returns the samples of the last day, followed by a new sample of `status`.
    pub(crate) fn until(&self, status: &Status) -> Vec<ChartSample> {
        self.followed_by(ChartSample::of(status))
    }

    /// Returns the samples of the last day, followed by one of this moment with these numbers.
    fn followed_by(&self, numbers: ChartSample) -> Vec<ChartSample> {
        let at_ms = now_ms();
        let mut samples = self.samples.lock().clone();
        samples.retain(|sample| (at_ms.saturating_sub(DAY_MS)..at_ms).contains(&sample.at_ms));
        samples.push(ChartSample { at_ms, ..numbers });
        samples
    }

    /// Adds a sample of this moment with these numbers.
    pub(crate) async fn record(&self, numbers: ChartSample) {
        self.keep(self.followed_by(numbers)).await;
    }

    /// The file is written only if the newest sample has other numbers, so that an idle node leaves its disk alone.
    async fn keep(&self, samples: Vec<ChartSample>) {
        let file = self.file.clone();
        let json = serde_json::to_vec(&samples).expect("plain numbers");
        let is_same = matches!(samples[..], [.., last, new] if ChartSample { at_ms: last.at_ms, ..new } == last);
        *self.samples.lock() = samples;
        if is_same {
            return;
        }
        let saving = tokio::task::spawn_blocking(move || {
            atomic_file::replace(&file, &json, FileMode::Private)
        });
        if let Ok(Err(error)) = saving.await {
            tracing::debug!(%error, "cannot save the numbers of the charts");
        }
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;

    /// Every metadata node of an idle cluster synced this file every four minutes.
    #[tokio::test]
    async fn only_changed_numbers_are_saved() {
        let dir = tempfile::tempdir().unwrap();
        let history = ChartHistory::load(dir.path());
        let mut samples = Vec::new();
        for (at_ms, used_bytes, saved) in [(1, 0, 1), (2, 0, 1), (3, 5, 3)] {
            samples.push(ChartSample {
                at_ms,
                used_bytes,
                at_risk_bytes: 0,
                shards_to_rebuild: 0,
                backends_up: 6,
            });
            history.keep(samples.clone()).await;
            assert_eq!(ChartHistory::load(dir.path()).samples.lock().len(), saved);
        }
    }

    #[test]
    fn a_sample_is_repeated_a_few_times_unless_it_has_a_backlog_or_the_log_grows() {
        let idle = ChartSample {
            at_ms: 1,
            used_bytes: 5,
            at_risk_bytes: 0,
            shards_to_rebuild: 0,
            backends_up: 6,
        };
        let mut sample = IdleSample::of(idle, 7).unwrap();
        let repeats = std::iter::from_fn(|| sample.repeat(7)).take(100);
        assert_eq!(repeats.collect::<Vec<_>>(), [idle; REPEATS_MAX as usize]);
        assert_eq!(IdleSample::of(idle, 7).unwrap().repeat(8), None);
        let writing = ChartSample {
            at_risk_bytes: 1,
            ..idle
        };
        assert!(IdleSample::of(writing, 7).is_none());
    }
}
