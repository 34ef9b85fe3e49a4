//! Data that is stored at the writer's home, and has not reached the other locations yet.

use crate::units;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::ops::RangeInclusive;

/// The times that `--offsite-within` accepts, in ms. The shortest one is the default.
pub const OFFSITE_WITHIN_MS: RangeInclusive<u64> = 20 * 60_000..=30 * 24 * 3_600_000;

/// How far the other locations are behind, and how far they may be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct OffsiteStatus {
    /// For how long data may be only at home.
    pub within_ms: u64,
    /// The plaintext bytes that were pushed since the safe state, while some of them are only at home.
    pub waiting_bytes: u64,
    /// The time since the oldest of these bytes was pushed.
    pub age_ms: u64,
    /// The waiting bytes of all volumes, which share the link.
    pub all_waiting_bytes: u64,
    /// The rate at which they are sent. It is null while other repairs run.
    pub bytes_per_s: Option<u64>,
    /// Whether repairs are paused, or find no place for some shards of the volume.
    pub is_held_up: bool,
    /// Whether data waits that a present or former setting has let stay at home. While counting, it means "perhaps".
    pub is_by_choice: bool,
    /// Whether no leader has counted the records yet, so that only `within_ms` is known.
    pub is_counting: bool,
    /// Whether the waiting data is older than the log of pushes. `age_ms` is then the age of the volume.
    #[serde(default)]
    pub has_old_data: bool,
}

impl OffsiteStatus {
    /// Whether the owner allows more time than the default, so that large copies may finish at home.
    pub const fn is_extended(&self) -> bool {
        self.within_ms > *OFFSITE_WITHIN_MS.start()
    }

    /// Whether data has waited for longer than it may.
    pub const fn is_late(&self) -> bool {
        self.age_ms > self.within_ms
    }

    /// The seconds until nothing waits, at the present rate.
    pub fn eta_s(&self) -> Option<u64> {
        self.all_waiting_bytes.checked_div(self.bytes_per_s?)
    }
}

impl fmt::Display for OffsiteStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [age, within] = [self.age_ms, self.within_ms].map(|ms| units::seconds(ms / 1_000));
        if self.is_counting {
            return write!(f, "not counted yet (allowed: {within})");
        }
        if self.waiting_bytes == 0 {
            return write!(f, "nothing waits (allowed: {within})");
        }
        write!(
            f,
            "{}, the oldest for {}{age} (allowed: {within})",
            units::bytes(self.waiting_bytes),
            if self.has_old_data { "up to " } else { "" }
        )?;
        match self.eta_s() {
            _ if self.is_held_up => write!(f, "; `qsfs heal status` says what holds it up"),
            Some(eta_s) => write!(f, "; sent in about {}", units::seconds(eta_s)),
            None => Ok(()),
        }
    }
}
