//! Chooses the first datafile id of a new writer, and says for how long an id means the same bytes.
//!
//! History forks when metad is restored from a backup or a machine is put back to an earlier image. No counter survives
//! that, and a clock may go back with the machine. So every writer skips a random number of ids. Two writers that
//! continue the same state and make `n` datafiles together then share an id with a probability of `n / SKIP_MAX`.

use qsfs_proto::api::Volume;
use qsfs_zstor::id::DatafileId;

/// Limit on the ids that a writer skips. Ids stay below 2^53, which JSON holds exactly, for about 260,000 writers, and
/// below 2^63, where the numbers of tail entries begin, for about 270 million.
const SKIP_MAX: u64 = 1 << 36;
/// Only writers of older versions, which count without a gap, use ids below this one.
const RANDOM_IDS_FROM: u64 = 1 << 24;

/// Returns the first id of a writer that knows no higher id than `last`.
pub(super) fn first_id_after(last: DatafileId) -> DatafileId {
    DatafileId(last.next().0.max(RANDOM_IDS_FROM) + rand::random_range(0..SKIP_MAX))
}

/// The period within which the ids from older versions mean the same bytes. A writer of such a version may repeat ids
/// after a restore of metad, or when it follows another writer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct IdGeneration {
    began_anew: u64,
    /// The epoch of the writer, or 0 once a writer with random ids has committed.
    epoch: u64,
}

impl IdGeneration {
    /// Returns the present generation. `began_anew` identifies the last restore of metad.
    pub(crate) const fn new(volume: &Volume, began_anew: u64) -> Self {
        let has_random_ids = volume.head.datafile.0 >= RANDOM_IDS_FROM;
        Self {
            began_anew,
            epoch: if has_random_ids { 0 } else { volume.epoch.0 },
        }
    }

    /// Returns the generation that a datafile belongs to. It never changes for a random id.
    pub(crate) fn of(self, datafile: DatafileId) -> Self {
        match datafile.0 < RANDOM_IDS_FROM {
            true => self,
            false => Self::default(),
        }
    }
}

impl std::fmt::Display for IdGeneration {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}", self.began_anew, self.epoch)
    }
}
