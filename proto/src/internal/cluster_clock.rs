//! The time of day on which the metadata nodes agree, as this process has last heard it. Decisions that delete data or
//! date something use it, so that they do not depend on the clock of one machine.

use crate::clock::{self, millis};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// A time that was heard longer ago is not used, because the machine may have slept or its clock may drift.
const HEARD_AGE_MAX: Duration = Duration::from_secs(600);

static HEARD: Mutex<Option<(Instant, u64)>> = Mutex::new(None);

/// Notes the present time of the cluster, in ms since the epoch.
pub fn note(time_ms: u64) {
    *HEARD.lock().unwrap_or_else(PoisonError::into_inner) = Some((Instant::now(), time_ms));
}

/// Returns the time of the cluster, if it was heard recently. Older versions of metad do not tell it.
pub fn heard_ms() -> Option<u64> {
    let (at, time_ms) = (*HEARD.lock().unwrap_or_else(PoisonError::into_inner))?;
    let age = at.elapsed();
    (age < HEARD_AGE_MAX).then(|| time_ms.saturating_add(millis(age)))
}

/// Returns the time of the cluster, or else that of this machine.
pub fn now_ms() -> u64 {
    heard_ms().unwrap_or_else(clock::now_ms)
}

/// Returns a time that both the cluster and this machine have reached. Neither can end a wait early by that time.
pub fn earliest_ms() -> u64 {
    now_ms().min(clock::now_ms())
}

/// Returns a time that neither the cluster nor this machine has passed, for the start of such a wait.
pub fn latest_ms() -> u64 {
    now_ms().max(clock::now_ms())
}
