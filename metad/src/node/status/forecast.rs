//! Forecasts when the room at full policy will be used up.
//!
//! Every node notes once a day how much the cluster stores, so a new leader has the same history. The sum counts the
//! shards of all records, which repairs and moves do not change.

use crate::state::kv::KvError;
use crate::state_machine::StateMachine;
use parking_lot::Mutex;
use qsfs_disk::atomic_file::{self, FileMode};
use qsfs_proto::status::{Finding, FindingKind, StatusVerdict};
use qsfs_proto::units;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::time::Duration;

const DAY_MS: u64 = 24 * 3_600_000;
/// The growth is the mean of this time.
const HISTORY_MS: u64 = 30 * DAY_MS;
/// Enough time to buy disks, and to bring them to their locations.
const WARNING_S: u64 = 30 * 24 * 3_600;
/// The first sample waits this long too, because a node that has just joined knows no records yet.
const LOOK_EVERY: Duration = Duration::from_secs(600);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct UsageSample {
    time_ms: u64,
    stored_bytes: u64,
}

/// The daily samples of the stored bytes, the oldest first.
#[derive(Debug, Default)]
pub(crate) struct UsageHistory(Mutex<Vec<UsageSample>>);

impl UsageHistory {
    /// Loads the history from its file, and adds to both until the future is dropped.
    pub(crate) async fn keep(&self, machine: &StateMachine, path: &Path) {
        // A missing or damaged file only delays the forecast.
        let saved = tokio::fs::read(path).await.unwrap_or_default();
        *self.0.lock() = serde_json::from_slice(&saved).unwrap_or_default();
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            let time_ms = machine.environment().clock.now_ms();
            if let Ok(stored_bytes) = stored_bytes(machine)
                && let Some(samples) = self.add(UsageSample {
                    time_ms,
                    stored_bytes,
                })
            {
                let path = path.to_owned();
                tokio::task::spawn_blocking(move || {
                    let json = serde_json::to_vec(&samples).expect("samples are plain numbers");
                    if let Err(error) = atomic_file::replace(&path, &json, FileMode::Private) {
                        tracing::warn!(%error, "cannot save the history of the used space");
                    }
                });
            }
        }
    }

    /// Adds a sample if one is due, and then returns all samples.
    fn add(&self, new: UsageSample) -> Option<Vec<UsageSample>> {
        let mut samples = self.0.lock();
        // Samples from the future remain from a wrong clock.
        samples.retain(|old| old.time_ms <= new.time_ms && new.time_ms - old.time_ms <= HISTORY_MS);
        if samples
            .last()
            .is_some_and(|last| new.time_ms - last.time_ms < DAY_MS)
        {
            return None;
        }
        samples.push(new);
        Some(samples.clone())
    }

    /// The seconds until `room_bytes` more are stored.
    pub(super) fn full_in_s(&self, stored_bytes: u64, room_bytes: u64, now_ms: u64) -> Option<u64> {
        let now = UsageSample {
            time_ms: now_ms,
            stored_bytes,
        };
        full_in_s(*self.0.lock().first()?, now, room_bytes)
    }
}

fn stored_bytes(machine: &StateMachine) -> Result<u64, KvError> {
    machine.read(|state| {
        let backends = state.backends()?;
        backends
            .iter()
            .map(|backend| Ok(state.backend_load(backend.id)?.bytes))
            .sum()
    })
}

fn full_in_s(oldest: UsageSample, now: UsageSample, room_bytes: u64) -> Option<u64> {
    let watched_ms = now
        .time_ms
        .checked_sub(oldest.time_ms)
        .filter(|ms| *ms >= DAY_MS)?;
    let grown_bytes = now.stored_bytes.checked_sub(oldest.stored_bytes)?;
    let seconds = (u128::from(room_bytes) * u128::from(watched_ms / 1_000))
        .checked_div(grown_bytes.into())?;
    u64::try_from(seconds).ok()
}

pub(super) fn find(full_in_s: u64) -> Option<Finding> {
    let text = format!(
        "at the recent growth, the usable space is full in {}: add disks, or delete data",
        units::seconds(full_in_s)
    );
    (full_in_s < WARNING_S).then(|| {
        Finding::new(
            FindingKind::SpaceRunsOut,
            "backends",
            StatusVerdict::Warning,
            text,
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn sample(day: u64, stored_bytes: u64) -> UsageSample {
        UsageSample {
            time_ms: day * DAY_MS,
            stored_bytes,
        }
    }

    #[test]
    fn the_room_lasts_for_its_multiple_of_the_growth() {
        let days =
            |oldest, now| full_in_s(oldest, now, 4_000).map(|seconds| seconds * 1_000 / DAY_MS);
        assert_eq!(days(sample(0, 1_000), sample(10, 2_000)), Some(40));
        assert_eq!(days(sample(0, 2_000), sample(10, 2_000)), None);
        assert_eq!(days(sample(0, 3_000), sample(10, 2_000)), None);
        assert_eq!(days(sample(10, 1_000), sample(10, 2_000)), None);
        assert_eq!(days(sample(11, 1_000), sample(10, 2_000)), None);
    }

    #[test]
    fn the_history_has_one_sample_a_day_and_outlives_a_wrong_clock() {
        let history = UsageHistory::default();
        for day in 0..100 {
            assert!(history.add(sample(day, day)).is_some());
            assert_eq!(history.add(sample(day, 0)), None);
        }
        assert_eq!(history.0.lock().first(), Some(&sample(69, 69)));
        history.add(sample(9_000, 1));
        assert_eq!(history.add(sample(100, 2)), Some(vec![sample(100, 2)]));
    }
}
