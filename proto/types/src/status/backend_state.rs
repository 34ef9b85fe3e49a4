//! The state of a backend as the status shows it.

use crate::api::{Intent, Verdict};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The [`Verdict`] of metad and the [`Intent`] of the operator, combined into one word.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum BackendState {
    /// The agent reports the backend as healthy.
    Up,
    /// No heartbeat came for a short time.
    Suspect,
    /// No heartbeat came for longer, or the agent reports that the backend has failed.
    Down,
    /// The backend was down for too long, so its shards are rebuilt elsewhere.
    Lost,
    /// The backend takes no new shards, and its shards are being moved to other backends.
    Draining,
    /// The backend was removed for good.
    Retired,
}

impl BackendState {
    const ALL: [Self; 6] = [
        Self::Up,
        Self::Suspect,
        Self::Down,
        Self::Lost,
        Self::Draining,
        Self::Retired,
    ];

    /// Combines intent and verdict. A backend that fails during a drain is shown as down or lost.
    pub const fn new(intent: Intent, verdict: Verdict) -> Self {
        match (intent, verdict) {
            (Intent::Retire, _) => Self::Retired,
            (_, Verdict::Lost) => Self::Lost,
            (_, Verdict::Down) => Self::Down,
            (Intent::Drain, _) => Self::Draining,
            (Intent::Serve, Verdict::Suspect) => Self::Suspect,
            (Intent::Serve, Verdict::Up) => Self::Up,
        }
    }

    /// Returns the word that stands for this state in JSON.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Suspect => "suspect",
            Self::Down => "down",
            Self::Lost => "lost",
            Self::Draining => "draining",
            Self::Retired => "retired",
        }
    }

    pub(super) fn from_word(word: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|state| state.as_str() == word)
    }
}

impl fmt::Display for BackendState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::BackendStatus;

    #[test]
    fn each_intent_and_verdict_has_its_word_which_leads_back_to_the_state() {
        let verdicts = [Verdict::Up, Verdict::Suspect, Verdict::Down, Verdict::Lost];
        for (intent, words) in [
            (Intent::Serve, ["up", "suspect", "down", "lost"]),
            (Intent::Drain, ["draining", "draining", "down", "lost"]),
            (Intent::Retire, ["retired"; 4]),
        ] {
            for (verdict, word) in verdicts.into_iter().zip(words) {
                let state = BackendState::new(intent, verdict);
                let status = BackendStatus::in_state(state);
                assert_eq!(status.state, word);
                assert_eq!(status.state(), Some(state));
                assert!(status.is(state));
            }
        }
    }

    #[test]
    fn a_state_of_a_newer_metad_is_unknown() {
        let status = BackendStatus {
            state: "sleeping".into(),
            ..BackendStatus::default()
        };
        assert_eq!(status.state(), None);
    }
}
