//! Decides when programs have overwritten or removed an unusual part of the volume. Pure: no I/O.
//!
//! A *baseline* is the volume at one moment, with the bytes of that moment that the files have lost since. Datafile ids
//! grow, so the bytes of a baseline are those in the datafiles up to one id. Data that is rewritten again and again
//! therefore counts once for each baseline, and data that came later does not count at all.
//!
//! ```text
//! commit of a journal -> pending baseline -> metad shows a new state -> retained baseline -> an hour -> forgotten
//!                                         -> a later commit replaces it before any state -> forgotten
//! ```
//!
//! Only retained baselines are reported, because the owner can go back only to a retained state.

use qsfs_fs::namespace::Losses;
use qsfs_proto::api::{REWRITE_WINDOW_MS, Rewrite};
use qsfs_proto::clock::millis;
use qsfs_zstor::id::DatafileId;
use std::time::{Duration, Instant};

const WINDOW: Duration = Duration::from_millis(REWRITE_WINDOW_MS);
/// While data is lost, a new baseline begins this often, so that the window slides.
const WINDOW_STEP: Duration = Duration::from_secs(60);
/// Maximum number of pending baselines, and of retained baselines.
const BASELINES_MAX: usize = 128;
/// A change has not begun while less than `1 / INSIGNIFICANT_PART` of it has happened.
const INSIGNIFICANT_PART: u64 = 100;
/// A change is reported again when it has grown by `1 / GROWTH_PART`.
const GROWTH_PART: u64 = 2;

#[derive(Debug, Clone, Copy)]
struct Baseline {
    at: Instant,
    /// The newest datafile whose bytes belong to the baseline.
    newest: DatafileId,
    file_bytes: u64,
    lost_bytes: i64,
    first_loss: Option<Instant>,
    /// When the loss was first found to be unusual.
    unusual_at: Option<Instant>,
}

impl Baseline {
    const fn new(newest: DatafileId, file_bytes: u64, at: Instant) -> Self {
        Self {
            at,
            newest,
            file_bytes,
            lost_bytes: 0,
            first_loss: None,
            unusual_at: None,
        }
    }

    fn lost(&self) -> u64 {
        self.lost_bytes.max(0).cast_unsigned().min(self.file_bytes)
    }

    fn rewrite(&self, age: Duration) -> Rewrite {
        Rewrite {
            bytes: self.lost(),
            of_bytes: self.file_bytes,
            age_ms: millis(age),
        }
    }

    fn is_unusual(&self) -> bool {
        self.rewrite(Duration::ZERO).is_unusual()
    }

    fn add(&mut self, losses: &Losses, now: Instant) {
        let own = losses.bytes.range(..=self.newest);
        self.lost_bytes = own.fold(self.lost_bytes, |sum, (_, bytes)| {
            sum.saturating_add(*bytes)
        });
        if self.lost_bytes != 0 {
            self.first_loss = self.first_loss.or(losses.since);
        }
        if self.is_unusual() {
            self.unusual_at.get_or_insert(now);
        }
    }
}

/// Appends a baseline. At the limit, drops the baseline of the older half that is closest to the one before it.
fn push(baselines: &mut Vec<Baseline>, new: Baseline) {
    let gap = |index: &usize| baselines[*index].at.duration_since(baselines[index - 1].at);
    if baselines.len() >= BASELINES_MAX
        && let Some(closest) = (1..BASELINES_MAX / 2).min_by_key(gap)
    {
        baselines.remove(closest);
    }
    baselines.push(new);
}

/// The baselines of a writer, and what it has reported.
#[derive(Debug, Default)]
pub(crate) struct RewriteWatch {
    /// The baselines that may be in a retained state, or may become one. The last is the head.
    pending: Vec<Baseline>,
    /// The baselines of retained states. The last has the data of the newest state.
    retained: Vec<Baseline>,
    /// The time of the newest retained state, which only tells states apart.
    newest_state_ms: Option<u64>,
    /// The bytes of the last report about the change that is going on.
    reported_bytes: u64,
}

impl RewriteWatch {
    /// Notes a new head of the volume, with its newest datafile of file contents. Earlier losses must have been added.
    pub(crate) fn add_head(&mut self, newest: DatafileId, file_bytes: u64, now: Instant) {
        push(&mut self.pending, Baseline::new(newest, file_bytes, now));
    }

    /// Adds the losses since the last call, and moves the window.
    pub(crate) fn add_losses(&mut self, losses: &Losses, file_bytes: u64, now: Instant) {
        for baseline in self.pending.iter_mut().chain(&mut self.retained) {
            baseline.add(losses, now);
        }
        let Some(mut last) = self.retained.pop() else {
            return;
        };
        self.retained.retain(|baseline| {
            now.duration_since(baseline.first_loss.unwrap_or(baseline.at)) <= WINDOW
        });
        if last
            .first_loss
            .is_some_and(|first| now.duration_since(first) >= WINDOW_STEP)
        {
            push(&mut self.retained, last);
            last = Baseline::new(last.newest, file_bytes, now);
        }
        self.retained.push(last);
        if !self.retained.iter().any(Baseline::is_unusual) {
            self.reported_bytes = 0;
        }
    }

    /// Notes the time of the newest retained state, as metad has just answered. A new state is one of the heads since
    /// the answer before. It is not known which, so all of them count as retained.
    pub(crate) fn note_newest_state(&mut self, time_ms: Option<u64>) {
        let is_new = std::mem::replace(&mut self.newest_state_ms, time_ms) != time_ms;
        if time_ms.is_none() {
            self.retained.clear();
        } else if is_new {
            for baseline in self.pending.drain(..) {
                push(&mut self.retained, baseline);
            }
        }
        self.pending.drain(..self.pending.len().saturating_sub(1));
    }

    /// Whether a report is due, or would be due if metad showed a new state.
    pub(crate) fn may_be_due(&self, now: Instant) -> bool {
        self.pending.iter().any(Baseline::is_unusual) || self.due(now).is_some()
    }

    /// Returns the report that should be sent now.
    pub(crate) fn due(&self, now: Instant) -> Option<Rewrite> {
        let unusual = || {
            self.retained
                .iter()
                .filter(|baseline| baseline.is_unusual())
        };
        let worst = unusual().max_by_key(|baseline| baseline.lost())?;
        if worst.lost() < self.reported_bytes + self.reported_bytes / GROWTH_PART {
            return None;
        }
        // The change began with the last baseline that has still seen nearly all of it. Baselines from after it was
        // unusual do not count, because they may have lost as much when the damaged files were changed again.
        let noticed = unusual().filter_map(|baseline| baseline.unusual_at).min()?;
        let nearly_all = worst.lost() - worst.lost() / INSIGNIFICANT_PART;
        let began = self
            .retained
            .iter()
            .filter(|baseline| baseline.lost() >= nearly_all)
            .filter_map(|baseline| baseline.first_loss.filter(|first| *first <= noticed))
            .max();
        let began = began.or_else(|| unusual().filter_map(|baseline| baseline.first_loss).min())?;
        Some(worst.rewrite(now.duration_since(began)))
    }

    /// Notes that metad has received a report.
    pub(crate) const fn note_reported(&mut self, rewrite: &Rewrite) {
        self.reported_bytes = rewrite.bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    /// The datafile with the 100 MiB that the volume has at first.
    const OLD: u64 = 1;

    /// A writer whose files always have 100 MiB.
    struct Writer {
        watch: RewriteWatch,
        now: Instant,
        newest: u64,
    }

    impl Writer {
        fn new() -> Self {
            let mut writer = Self {
                watch: RewriteWatch::default(),
                now: Instant::now(),
                newest: 0,
            };
            writer.commit();
            writer.retain();
            writer
        }

        fn wait(&mut self, seconds: u64) {
            self.now += Duration::from_secs(seconds);
            self.watch
                .add_losses(&Losses::default(), 100 * MIB, self.now);
        }

        /// Loses bytes of a datafile, which takes a second.
        fn lose(&mut self, datafile: u64, mib: i64) {
            let mut losses = Losses::default();
            losses.bytes.insert(DatafileId(datafile), mib << 20);
            losses.since = Some(self.now + Duration::from_millis(1));
            self.now += Duration::from_secs(1);
            self.watch.add_losses(&losses, 100 * MIB, self.now);
        }

        /// Commits a new datafile.
        fn commit(&mut self) {
            self.newest += 1;
            self.watch
                .add_head(DatafileId(self.newest), 100 * MIB, self.now);
        }

        fn retain(&mut self) {
            self.watch.note_newest_state(Some(self.newest));
        }

        /// Sends the due report, and returns its MiB and its age in seconds.
        fn report(&mut self) -> Option<(u64, u64)> {
            let rewrite = self.watch.due(self.now)?;
            self.watch.note_reported(&rewrite);
            Some((rewrite.bytes / MIB, rewrite.age_ms.div_ceil(1_000)))
        }
    }

    #[test]
    fn a_change_is_reported_from_a_quarter_on_and_when_it_has_grown_by_half() {
        let mut writer = Writer::new();
        writer.wait(5 * 3_600);
        let mut reports = Vec::new();
        for _ in 0..100 {
            writer.lose(OLD, 1);
            writer.commit();
            writer.retain();
            reports.extend(writer.report());
        }
        assert_eq!(reports, [(25, 25), (38, 38), (57, 57), (86, 86)]);
    }

    #[test]
    fn churn_is_not_reported_and_does_not_make_a_later_change_older() {
        let mut writer = Writer::new();
        for _ in 0..1_000 {
            writer.lose(writer.newest, 10);
            writer.commit();
            writer.retain();
            writer.wait(9);
            assert_eq!(writer.report(), None);
            assert!(writer.watch.retained.len() <= BASELINES_MAX + 1);
        }
        writer.lose(writer.newest, 10);
        writer.lose(OLD, 30);
        assert_eq!(writer.report(), Some((40, 2)));
    }

    #[test]
    fn data_counts_only_if_a_retained_state_had_it() {
        let mut writer = Writer::new();
        writer.commit();
        writer.lose(2, 50);
        writer.commit();
        writer.watch.note_newest_state(Some(OLD));
        writer.retain();
        assert_eq!(writer.report(), None);

        // The writer learns of the state only after the damage is committed too.
        writer.commit();
        writer.lose(4, 50);
        writer.commit();
        assert!(writer.watch.may_be_due(writer.now));
        writer.retain();
        assert_eq!(writer.report(), Some((50, 1)));
    }

    #[test]
    fn slow_losses_leave_the_window() {
        let mut writer = Writer::new();
        for _ in 0..40 {
            writer.lose(OLD, 2);
            writer.wait(600);
            assert_eq!(writer.report(), None);
        }
    }

    #[test]
    fn the_removal_of_damaged_files_does_not_hide_when_the_damage_began() {
        let mut writer = Writer::new();
        writer.lose(OLD, 100);
        writer.commit();
        writer.lose(2, 100);
        writer.retain();
        assert_eq!(writer.report(), Some((100, 2)));
    }

    #[test]
    fn a_second_change_is_reported_after_the_first_has_left_the_window() {
        let mut writer = Writer::new();
        writer.lose(OLD, 40);
        assert_eq!(writer.report(), Some((40, 1)));
        for _ in 0..70 {
            writer.wait(60);
            assert_eq!(writer.report(), None);
        }
        writer.lose(OLD, 30);
        assert_eq!(writer.report(), Some((30, 1)));
    }

    #[test]
    fn nothing_is_reported_without_retention() {
        let mut writer = Writer::new();
        writer.watch.note_newest_state(None);
        writer.commit();
        writer.lose(OLD, 100);
        writer.watch.note_newest_state(None);
        assert_eq!(writer.report(), None);
    }
}
