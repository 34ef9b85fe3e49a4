//! Chooses the datafiles that compaction rewrites. Pure: no I/O.
//!
//! Rewriting a datafile costs its live bytes and frees its dead ones. Dead bytes accumulate while files are
//! overwritten, so waiting makes compaction cheaper. While a volume is written to, it may therefore hold more dead
//! bytes than at rest. The datafiles are chosen by benefit and cost, as log-structured filesystems do (Rosenblum and
//! Ousterhout, 1992): `dead bytes * age / bytes read and written`. An old datafile that is still half alive hardly
//! changes any more, but a young datafile is worth waiting for.
//!
//! Under retention, a copy takes space at once, and its source is freed only when the retention has passed. So less is
//! rewritten, and nothing for space that only the end of the retention can bring back.
//!
//! A copy that crosses the internet costs more than the space that it frees, as long as the disks have ample room.

use crate::space_check::VolumeSpace;
use qsfs_zstor::id::DatafileId;
use std::collections::BTreeSet;

/// How much dead data a volume may hold, in percent of its live bytes.
#[derive(Clone, Copy)]
struct DeadLimit {
    /// Compaction begins above this share.
    begin_percent: u64,
    /// Compaction ends at this share.
    end_percent: u64,
}

/// The limit while little is written to the volume.
const AT_REST: DeadLimit = DeadLimit {
    begin_percent: 25,
    end_percent: 20,
};
/// The limit while the volume is written to. With random writes to a whole volume, this costs 0.8 copied bytes for each
/// written byte, and [`AT_REST`] would cost 1.4.
const WHILE_WRITING: DeadLimit = DeadLimit {
    begin_percent: 45,
    end_percent: 40,
};
/// The limit when the volume is nearly full.
const SHORT_OF_SPACE: DeadLimit = DeadLimit {
    begin_percent: 0,
    end_percent: 0,
};
/// Dead bytes below `1 / IGNORED_PART` of a datafile's normal size are never worth a compaction.
pub(super) const IGNORED_PART: u64 = 8;
/// A datafile is not rewritten if more than this percentage of it is live.
const LIVE_PERCENT_MAX: u64 = 90;
/// If at most this percentage of a datafile is live, a rewrite copies less than it frees. Such datafiles do not wait
/// for [`WHILE_WRITING`].
pub(super) const CHEAP_LIVE_PERCENT: u64 = 45;
/// Under retention, a datafile is not rewritten if more than this percentage of it is live, unless space is low. Each
/// copied byte then frees at least one byte.
const RETAINED_LIVE_PERCENT: u64 = 50;
/// A datafile counts as small below `1 / SMALL_PART` of the normal size.
const SMALL_PART: u64 = 8;
/// A small datafile counts as tiny below this size. An upload of a photo makes a datafile that is not tiny.
const TINY_BYTES: u64 = 1 << 20;
/// Replaces [`TINY_BYTES`] across homes. Such a datafile is no larger than its record and the headers of its pieces.
const TINY_BYTES_ACROSS_HOMES: u64 = 1 << 10;
/// Tiny datafiles are merged once there are this many, because each costs a record and a piece on every backend.
const TINY_MAX: usize = 64;
/// Merging pushes bytes a second time, so other small datafiles stay until their records become a burden.
const SMALL_MAX: usize = 250_000;

/// A committed data datafile.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DatafileUse {
    /// Id of the datafile.
    pub id: DatafileId,
    /// Size of the datafile, dead bytes included.
    pub bytes: u64,
    /// Bytes that files refer to. If files share bytes, this may exceed the size.
    pub live_bytes: u64,
}

impl DatafileUse {
    fn live(&self) -> u64 {
        self.live_bytes.min(self.bytes)
    }

    fn dead(&self) -> u64 {
        self.bytes - self.live()
    }

    /// Returns the benefit of a rewrite divided by its cost. `ids` lists all datafiles in order. The age of a datafile
    /// is its rank in that list, because ids have wide gaps.
    fn score(&self, ids: &[DatafileId]) -> u128 {
        let age = (ids.len() - ids.partition_point(|id| *id < self.id)) as u128;
        u128::from(self.dead()) * age * 1024 / u128::from(self.bytes + self.live()).max(1)
    }
}

/// The state of the volume, which decides how much dead data is tolerated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pressure {
    /// Little is being written.
    AtRest,
    /// Much is being written.
    Writing,
    /// There is little space left, so no share of dead bytes is tolerated.
    ShortOfSpace,
}

/// Returns the datafiles to rewrite, the most worthwhile first. The list is empty if no compaction is due. Together the
/// datafiles have at most `copy_bytes_max` live bytes.
pub fn choose(
    datafiles: &[DatafileUse],
    datafile_bytes: u64,
    copy_bytes_max: u64,
    pressure: Pressure,
) -> Vec<DatafileId> {
    let limits: &[_] = match pressure {
        Pressure::AtRest => &[(AT_REST, LIVE_PERCENT_MAX)],
        Pressure::Writing => &[
            (WHILE_WRITING, LIVE_PERCENT_MAX),
            (AT_REST, CHEAP_LIVE_PERCENT),
        ],
        Pressure::ShortOfSpace => &[(SHORT_OF_SPACE, LIVE_PERCENT_MAX)],
    };
    let tiny_bytes = (pressure != Pressure::ShortOfSpace).then_some(TINY_BYTES);
    choose_within(
        datafiles,
        datafile_bytes,
        copy_bytes_max,
        limits,
        tiny_bytes,
    )
}

/// Like [`choose`], for a volume with ample room whose copies would be sent to other homes.
pub(super) fn choose_across_homes(
    datafiles: &[DatafileUse],
    datafile_bytes: u64,
    copy_bytes_max: u64,
    is_retained: bool,
) -> Vec<DatafileId> {
    let limit = if is_retained { WHILE_WRITING } else { AT_REST };
    // A little below half, because packets and journals add to what is sent.
    let limits = [(limit, CHEAP_LIVE_PERCENT)];
    choose_within(
        datafiles,
        datafile_bytes,
        copy_bytes_max,
        &limits,
        Some(TINY_BYTES_ACROSS_HOMES),
    )
}

/// Like [`choose`], for a volume with retention. `held_bytes` become free by themselves when states expire.
pub(super) fn choose_retained(
    datafiles: &[DatafileUse],
    datafile_bytes: u64,
    copy_bytes_max: u64,
    space: VolumeSpace,
    held_bytes: u64,
) -> Vec<DatafileId> {
    let later = VolumeSpace {
        left_bytes: space.left_bytes.saturating_add(held_bytes),
        ..space
    };
    let limits: &[_] = match (space.is_low(), later.is_low()) {
        (false, _) => &[(WHILE_WRITING, RETAINED_LIVE_PERCENT)],
        // Waiting brings enough space back, and copies would only take what is left until then.
        (true, false) => &[],
        (true, true) if later.is_nearly_full() => &[(SHORT_OF_SPACE, LIVE_PERCENT_MAX)],
        (true, true) => &[(AT_REST, LIVE_PERCENT_MAX)],
    };
    choose_within(
        datafiles,
        datafile_bytes,
        copy_bytes_max,
        limits,
        (!space.is_low()).then_some(TINY_BYTES),
    )
}

/// Applies the first of the `limits` that is exceeded. Each comes with the highest percentage of live bytes that a
/// rewritten datafile may have. If `tiny_bytes` is set, many small datafiles are chosen too.
fn choose_within(
    datafiles: &[DatafileUse],
    datafile_bytes: u64,
    copy_bytes_max: u64,
    limits: &[(DeadLimit, u64)],
    tiny_bytes: Option<u64>,
) -> Vec<DatafileId> {
    let live: u64 = datafiles.iter().map(DatafileUse::live).sum();
    let mut dead: u64 = datafiles.iter().map(DatafileUse::dead).sum();
    let mut chosen = Vec::new();
    let mut copied = 0;
    let mut fits = |datafile: &DatafileUse| {
        let fits = copied + datafile.live() <= copy_bytes_max;
        copied += if fits { datafile.live() } else { 0 };
        fits
    };
    let exceeded = limits
        .iter()
        .find(|(limit, _)| dead > live / 100 * limit.begin_percent + datafile_bytes / IGNORED_PART);
    if let Some((limit, live_percent)) = exceeded {
        let worthwhile =
            |datafile: &&DatafileUse| datafile.live() <= datafile.bytes / 100 * live_percent;
        let mut candidates: Vec<&DatafileUse> = datafiles.iter().filter(worthwhile).collect();
        let mut ids: Vec<_> = datafiles.iter().map(|datafile| datafile.id).collect();
        ids.sort_unstable();
        candidates
            .sort_by_cached_key(|datafile| std::cmp::Reverse((datafile.score(&ids), datafile.id)));
        for datafile in candidates {
            if dead <= live / 100 * limit.end_percent {
                break;
            }
            if fits(datafile) {
                dead -= datafile.dead();
                chosen.push(datafile.id);
            }
        }
    }
    if let Some(tiny_bytes) = tiny_bytes {
        let known: BTreeSet<DatafileId> = chosen.iter().copied().collect();
        for datafile in too_many(datafiles, datafile_bytes, tiny_bytes) {
            if !known.contains(&datafile.id) && fits(datafile) {
                chosen.push(datafile.id);
            }
        }
    }
    chosen
}

/// Returns the small datafiles that are merged because of their number.
fn too_many(datafiles: &[DatafileUse], datafile_bytes: u64, tiny_bytes: u64) -> Vec<&DatafileUse> {
    let is_small = |datafile: &&DatafileUse| datafile.bytes < datafile_bytes / SMALL_PART;
    let mut small: Vec<_> = datafiles.iter().filter(is_small).collect();
    if let Some(excess @ TINY_MAX..) = small.len().checked_sub(SMALL_MAX) {
        small.sort_by_key(|datafile| datafile.bytes);
        small.truncate(excess);
    } else {
        small.retain(|datafile| datafile.bytes < tiny_bytes);
    }
    match small.len() >= TINY_MAX {
        true => worth_merging(small),
        false => Vec::new(),
    }
}

/// Leaves out each datafile that is larger than all smaller ones together, such as the result of the last merge. A byte
/// is then copied only when its datafile doubles.
fn worth_merging(mut small: Vec<&DatafileUse>) -> Vec<&DatafileUse> {
    small.sort_by_key(|datafile| datafile.live());
    let mut all_bytes: u64 = small.iter().map(|datafile| datafile.live()).sum();
    while let Some(largest) = small.pop_if(|largest| 2 * largest.live() > all_bytes) {
        all_bytes -= largest.live();
    }
    small
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const SIZE: u64 = 64 << 20;

    fn datafile(id: u64, bytes: u64, live_bytes: u64) -> DatafileUse {
        DatafileUse {
            id: DatafileId(id),
            bytes,
            live_bytes,
        }
    }

    #[test]
    fn a_volume_that_is_written_to_may_hold_more_dead_data() {
        let third_dead: Vec<_> = (1..=10)
            .map(|id| datafile(id, SIZE, SIZE / 4 * 3))
            .collect();
        assert_eq!(choose(&third_dead, SIZE, u64::MAX, Pressure::Writing), []);
        assert!(!choose(&third_dead, SIZE, u64::MAX, Pressure::AtRest).is_empty());
        let all = choose(&third_dead, SIZE, u64::MAX, Pressure::ShortOfSpace);
        assert_eq!(all.len(), 10);
        let live: Vec<_> = (1..=10).map(|id| datafile(id, SIZE, SIZE)).collect();
        assert_eq!(choose(&live, SIZE, u64::MAX, Pressure::ShortOfSpace), []);
    }

    #[test]
    fn mostly_dead_datafiles_do_not_wait_for_the_end_of_writing() {
        let live = |id| if id <= 3 { SIZE / 5 } else { SIZE };
        let datafiles: Vec<_> = (1..=10).map(|id| datafile(id, SIZE, live(id))).collect();
        assert_eq!(
            choose(&datafiles, SIZE, u64::MAX, Pressure::Writing),
            [1, 2].map(DatafileId)
        );
    }

    #[test]
    fn old_datafiles_are_preferred_to_equally_full_young_ones() {
        let half: Vec<_> = (1..=10).map(|id| datafile(id, SIZE, SIZE / 2)).collect();
        let chosen = choose(&half, SIZE, u64::MAX, Pressure::AtRest);
        assert_eq!(chosen[0], DatafileId(1));
        assert!(!chosen.contains(&DatafileId(10)), "{chosen:?}");
    }

    #[test]
    fn many_small_datafiles_are_merged() {
        let mut datafiles: Vec<_> = (2..)
            .take(TINY_MAX)
            .map(|id| datafile(id, 4096, 4096))
            .collect();
        datafiles.push(datafile(1, SIZE, SIZE));
        let chosen = choose(&datafiles, SIZE, u64::MAX, Pressure::Writing);
        assert_eq!(chosen.len(), TINY_MAX);
        assert!(!chosen.contains(&DatafileId(1)));
        datafiles.remove(0);
        assert_eq!(choose(&datafiles, SIZE, u64::MAX, Pressure::AtRest), []);
    }

    #[test]
    fn datafiles_of_photos_are_merged_only_if_there_are_very_many() {
        let photo = |id| datafile(id, TINY_BYTES + id, TINY_BYTES + id);
        let photos: Vec<_> = (1..).take(SMALL_MAX + TINY_MAX).map(photo).collect();
        assert_eq!(choose(&photos[1..], SIZE, u64::MAX, Pressure::AtRest), []);
        let smallest = Vec::from_iter((1..).take(TINY_MAX).map(DatafileId));
        assert_eq!(choose(&photos, SIZE, u64::MAX, Pressure::AtRest), smallest);
    }

    /// Each merge copied the result of the merge before, so a trickle of writes was copied hundreds of times.
    #[test]
    fn a_trickle_of_writes_is_copied_only_a_few_times() {
        const WRITE_BYTES: u64 = 16;
        let mut datafiles = Vec::new();
        let mut copied_bytes = 0;
        let pushes = 20_000;
        for push in 0..pushes {
            datafiles.push(datafile(2 * push, WRITE_BYTES, WRITE_BYTES));
            let chosen = choose(&datafiles, SIZE, u64::MAX, Pressure::AtRest);
            let merged = datafiles.extract_if(.., |datafile| chosen.contains(&datafile.id));
            let bytes = merged.map(|datafile| datafile.bytes).sum();
            datafiles.extend((bytes > 0).then(|| datafile(2 * push + 1, bytes, bytes)));
            copied_bytes += bytes;
            assert!(datafiles.len() <= TINY_MAX + 4);
        }
        assert!(copied_bytes < 10 * pushes * WRITE_BYTES, "{copied_bytes}");
    }

    #[test]
    fn no_more_is_copied_than_there_is_space_for() {
        let quarter_live: Vec<_> = (1..=10).map(|id| datafile(id, SIZE, SIZE / 4)).collect();
        let chosen = choose(&quarter_live, SIZE, SIZE, Pressure::ShortOfSpace);
        assert_eq!(chosen.len(), 4);
        assert_eq!(
            choose(&quarter_live, SIZE, SIZE / 5, Pressure::ShortOfSpace),
            []
        );
    }

    /// Chooses among ten equal datafiles on a volume of 100 datafiles. `left` and `held` count datafiles too.
    fn count_retained(live_percent: u64, left: u64, held: u64) -> usize {
        let live_bytes = SIZE / 100 * live_percent;
        let datafiles: Vec<_> = (1..=10).map(|id| datafile(id, SIZE, live_bytes)).collect();
        let space = VolumeSpace {
            total_bytes: 100 * SIZE,
            left_bytes: left * SIZE,
        };
        choose_retained(&datafiles, SIZE, u64::MAX, space, held * SIZE).len()
    }

    #[test]
    fn under_retention_a_rewrite_must_free_as_much_as_it_copies() {
        assert_eq!(count_retained(55, 50, 0), 0);
        assert!(count_retained(50, 50, 0) > 0);
    }

    #[test]
    fn a_full_volume_is_compacted_only_if_the_end_of_the_retention_frees_too_little() {
        assert_eq!(count_retained(20, 0, 30), 0);
        assert!(count_retained(70, 0, 10) > 0);
        assert_eq!(count_retained(85, 0, 10), 0);
        assert_eq!(count_retained(85, 0, 1), 10);
    }

    proptest! {
        /// After one compaction, the dead bytes are within the limit at which it ends, unless they are spread over
        /// datafiles that are nearly all alive.
        #[test]
        fn compaction_reaches_its_goal(
            uses in prop::collection::vec((1..=SIZE, 0..=100_u64), 1..200),
            pressure in prop::sample::select(vec![Pressure::AtRest, Pressure::Writing, Pressure::ShortOfSpace]),
        ) {
            let datafiles: Vec<_> = uses.iter().zip(1..)
                .map(|((bytes, percent), id)| datafile(id, *bytes, bytes * percent / 100)).collect();
            let chosen = choose(&datafiles, SIZE, u64::MAX, pressure);
            let live: u64 = datafiles.iter().map(|datafile| datafile.live_bytes).sum();
            let left = datafiles.iter().filter(|datafile| !chosen.contains(&datafile.id));
            let dead: u64 = left
                .filter(|datafile| datafile.live() <= datafile.bytes / 100 * LIVE_PERCENT_MAX)
                .map(DatafileUse::dead)
                .sum();
            let limit = match pressure {
                Pressure::AtRest => AT_REST,
                Pressure::Writing => WHILE_WRITING,
                Pressure::ShortOfSpace => SHORT_OF_SPACE,
            };
            prop_assert!(dead <= live / 100 * limit.begin_percent + SIZE / IGNORED_PART, "{} of {}", dead, live);
            let mut once = chosen.clone();
            once.sort();
            once.dedup();
            prop_assert_eq!(once.len(), chosen.len());
        }
    }

    #[test]
    fn across_homes_a_rewrite_frees_more_than_it_sends() {
        let sized = |id, bytes, live_bytes| DatafileUse {
            id: DatafileId(id),
            bytes,
            live_bytes,
        };
        let mut all =
            Vec::from_iter((1..10).map(|tenths| sized(tenths, 60 << 20, tenths * (6 << 20))));
        all.extend((100..200).map(|id| sized(id, 100_000, 100_000)));
        assert!(choose(&all, 64 << 20, u64::MAX, Pressure::AtRest).len() > 104);
        assert_eq!(
            choose_across_homes(&all, 64 << 20, u64::MAX, false),
            [1, 2, 3, 4].map(DatafileId)
        );
    }
}
