//! Retention: the earlier states of a volume that the cluster keeps, whatever its clients do.

use super::Head;
use qsfs_zstor::id::{Epoch, KeyId};
use serde::{Deserialize, Serialize};

/// The time in which changes of a volume count together as one [`Rewrite`].
pub const REWRITE_WINDOW_MS: u64 = 3_600_000;

/// A state of a volume that can be mounted, and to which the volume can be rolled back.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetainedState {
    /// Number of the state. The numbers of a volume begin at 1 and are never used again.
    pub number: u64,
    /// Time of the last change that the state includes, by the clock of metad, in ms since the epoch.
    pub time_ms: u64,
    /// The journals from which the state is read.
    pub head: Head,
    /// The key that the volume had. The recovery kit with this key opens the state, and so does every later kit.
    pub key_id: KeyId,
    /// Epoch of the newest writer before the state.
    pub epoch: Epoch,
    /// Plaintext bytes of the datafiles of the state, including the parts that files no longer use.
    pub bytes: u64,
    /// Bytes of the datafiles that the state has, and the state before it does not have.
    pub added_bytes: u64,
    /// Bytes of the datafiles that the state before it has, and this state does not have.
    pub removed_bytes: u64,
    /// Bytes that are freed when the state expires.
    pub frees_bytes: u64,
    /// If a rollback has made the state: the time of the state to which the volume went back.
    pub rolled_back_to_ms: Option<u64>,
}

/// A shorter retention or grace that does not apply yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DelayedChange {
    /// The new duration in ms.
    pub value_ms: u64,
    /// When the new duration applies, in ms since the epoch.
    pub effective_ms: u64,
}

/// The retention of a volume, and what it holds. The default describes a volume that never had retention.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Retention {
    /// How long a state is kept after the next state has replaced it, in ms. The value 0 means that retention is off.
    pub retain_ms: u64,
    /// A shorter retention that was requested.
    pub shortening: Option<DelayedChange>,
    /// Number of retained states.
    pub states: u64,
    /// Time of the oldest retained state.
    pub oldest_ms: Option<u64>,
    /// Time of the newest retained state.
    pub newest_ms: Option<u64>,
    /// Number of datafiles that only retained states need.
    pub held_datafiles: u64,
    /// Plaintext bytes of the datafiles that only retained states need.
    pub held_bytes: u64,
    /// When the first of the held bytes are freed.
    pub first_freed_ms: Option<u64>,
    /// When all bytes that are held now are freed.
    pub all_freed_ms: Option<u64>,
    /// The epoch that the last rollback began; 0 if there was none. What a client has from an earlier epoch does not
    /// continue the volume.
    pub rollback_epoch: Epoch,
    /// Whether a rollback is under way. Nobody gets the lease until it has ended.
    pub rolling_back: bool,
}

impl Retention {
    /// Whether states of the volume are retained.
    pub const fn is_on(&self) -> bool {
        self.retain_ms > 0
    }
}

/// The part of a volume that was overwritten or removed within [`REWRITE_WINDOW_MS`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rewrite {
    /// Bytes that were there at the beginning, and are not there now.
    pub bytes: u64,
    /// All bytes that were there at the beginning.
    pub of_bytes: u64,
    /// Time since the beginning in ms. This is not a time of day, because the clock of the writer may be wrong.
    pub age_ms: u64,
}

impl Rewrite {
    /// Whether the owner should be told: the part is at least a quarter of the volume, and at least 1 MiB.
    pub const fn is_unusual(&self) -> bool {
        self.bytes >= 1 << 20 && self.bytes >= self.of_bytes / 4
    }
}
