//! Chooses the first datafile id of a new writer.
//!
//! History forks when metad is restored from a backup or a machine is put back to an earlier image. No counter survives
//! that, and a clock may go back with the machine. So every writer skips a random number of ids. Two writers that
//! continue the same state and make `n` datafiles together then share an id with a probability of `n / SKIP_MAX`.

use qsfs_zstor::id::DatafileId;

/// Limit on the ids that a writer skips. Ids stay below 2^53, which JSON holds exactly, for about 260,000 writers, and
/// below 2^63, where the numbers of tail entries begin, for about 270 million.
const SKIP_MAX: u64 = 1 << 36;

/// Returns the first id of a writer that knows no higher id than `last`.
pub(super) fn first_id_after(last: DatafileId) -> DatafileId {
    DatafileId(last.next().0 + rand::random_range(0..SKIP_MAX))
}
