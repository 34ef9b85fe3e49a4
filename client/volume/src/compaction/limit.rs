//! The limit that the owner of a mount sets on the copying of compaction.

use qsfs_link::{Limit, LimitError};
use std::fmt;
use std::str::FromStr;
use std::time::Duration;
use tokio::time::Instant;

const PAUSE: &str = "pause";

/// How much compaction may copy. Datafiles that are entirely unused are released in any case.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CompactionLimit {
    /// Nothing is copied.
    Paused,
    /// The average rate of the copied bytes, before compression and parity.
    Rate(Limit),
}

impl Default for CompactionLimit {
    fn default() -> Self {
        Self::Rate(Limit::default())
    }
}

impl FromStr for CompactionLimit {
    type Err = LimitError;

    fn from_str(text: &str) -> Result<Self, LimitError> {
        match text.trim().to_lowercase().as_str() {
            PAUSE | "paused" => Ok(Self::Paused),
            _ => text.parse().map(Self::Rate),
        }
    }
}

impl fmt::Display for CompactionLimit {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Paused => formatter.write_str(PAUSE),
            Self::Rate(limit) => limit.fmt(formatter),
        }
    }
}

/// Keeps the limit: after a datafile of copies, the next one waits for as long as the limit needs for those bytes.
#[derive(Debug, Default)]
pub(super) struct CopyAllowance {
    pub(super) limit: CompactionLimit,
    /// When the last datafile of copies was begun, and its size.
    last_copied: Option<(Instant, u64)>,
}

impl CopyAllowance {
    pub(super) fn note_copied(&mut self, begun: Instant, bytes: u64) {
        self.last_copied = Some((begun, bytes));
    }

    /// Returns the time until the next datafile of copies may be begun.
    pub(super) fn wait(&self) -> Duration {
        let CompactionLimit::Rate(limit) = &self.limit else {
            return Duration::MAX;
        };
        let Some((bytes_per_s, (begun, bytes))) = limit.bytes_per_s_now().zip(self.last_copied)
        else {
            return Duration::ZERO;
        };
        Duration::from_millis(bytes.saturating_mul(1000) / bytes_per_s)
            .saturating_sub(begun.elapsed())
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_changed_limit_applies_to_what_was_copied_before() {
        let mut allowance = CopyAllowance::default();
        allowance.note_copied(Instant::now(), 60_000_000);
        tokio::time::advance(Duration::from_secs(10)).await;
        for (text, seconds) in [
            ("off", 0),
            ("1MB", 50),
            ("16 Mbit", 20),
            ("10MB", 0),
            (" Pause", u64::MAX),
        ] {
            allowance.limit = text.parse().unwrap();
            assert_eq!(
                allowance.limit.to_string().parse().as_ref(),
                Ok(&allowance.limit)
            );
            assert_eq!(allowance.wait().as_secs(), seconds, "{text}");
        }
    }
}
