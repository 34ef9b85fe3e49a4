//! What the loss that a policy names would cost while some data is below that policy.

use crate::{clock, units};
use serde::{Deserialize, Serialize};

/// The newest state of a volume that survives every loss that its policy names.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SafeState {
    /// All that was pushed up to this time survives, in ms since the epoch. It is null if no whole state is known to
    /// survive.
    pub time_ms: Option<u64>,
    /// The plaintext bytes that were pushed since. Without a time, this is the size of the volume.
    pub newer_bytes: u64,
    /// Whether disks that do not answer, and are not known to have failed, are taken to be intact.
    pub counts_absent_disks: bool,
    /// The locations whose loss would leave an earlier state than the present.
    pub after_loss: Vec<SurvivingState>,
    /// The newest state that the disks that answer can give, if that is an earlier one than the present.
    pub readable: Option<SurvivingState>,
    /// How many of the datafiles below the policy belong only to retained states.
    pub held_datafiles: u64,
}

/// An earlier state that the remaining disks have.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SurvivingState {
    /// The lost location. It is empty in [`SafeState::readable`].
    pub location: String,
    /// When the state was pushed, in ms since the epoch.
    pub time_ms: u64,
    /// The plaintext bytes that were pushed since.
    pub newer_bytes: u64,
    /// The position of the state in the push log, by which a takeover names it.
    pub position: u64,
}

/// What takeovers have set aside of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SetAsideStatus {
    /// The number of the oldest retained state that was set aside.
    pub state: u64,
    /// The epoch that the last of these takeovers began.
    pub epoch: u64,
}

impl SafeState {
    /// Says in a sentence or two what survives. `loss` names the loss, such as "any one location".
    pub fn describe(&self, loss: &str) -> String {
        let newer = units::bytes(self.newer_bytes);
        let Some(time) = self.time_ms.map(clock::format_utc) else {
            return format!(
                "No whole state of these {newer} is known to survive the loss of {loss}."
            );
        };
        let condition = match self.counts_absent_disks {
            true => ", if the disks that are off are intact",
            false => "",
        };
        let rest = match self.newer_bytes {
            0 => "Nothing was pushed since.".to_owned(),
            _ => format!("The {newer} since then may not."),
        };
        format!("All that was pushed up to {time} survives the loss of {loss}{condition}. {rest}")
    }
}
