//! One listing of `states/`: the states, the marks that copiers leave for each other, and which states have expired.

use super::STATES_DIR;
use super::object::MirroredDatafile;
use super::state::{StateFile, TextCopy};
use crate::target::TargetClock;
use qsfs_proto::internal::WitnessedTime;
use std::collections::{BTreeMap, BTreeSet};

/// A mark of this age belongs to a copier that has ended, or that no longer acts on it.
pub(crate) const MARK_LIFE_MS: u64 = 3_600_000;
/// A smaller state is never held because the volume has shrunk.
const HELD_BYTES_MIN: u64 = 1 << 20;

/// A file in `states/` that is no state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CopierMark {
    /// A copier is about to write this state.
    Begun(StateFile),
    /// A copier is about to delete the files that the mark lists. The number is random.
    Sweep(u64),
    /// The sweep with this number has ended.
    Swept(u64),
    /// A check has found this object damaged.
    Damaged(MirroredDatafile),
    /// The owner keeps states for this many seconds.
    Keep(u64),
    /// The owner has accepted that the state with this number is much smaller than the earlier ones.
    Shrunk(u64),
    /// The states from the first to the second number are gone, and that is no news: they have expired, or their loss
    /// was reported.
    Gone(u64, u64),
    /// A state with this number was written. Only this mark shows the loss of the newest states.
    Last(u64),
}

impl CopierMark {
    pub(crate) fn path(self) -> String {
        match self {
            Self::Begun(state) => format!("{STATES_DIR}/begun-{state}"),
            Self::Sweep(number) => format!("{STATES_DIR}/sweep-{number:016x}"),
            Self::Swept(number) => format!("{STATES_DIR}/swept-{number:016x}"),
            Self::Damaged(datafile) => format!("{STATES_DIR}/damaged-{datafile}"),
            Self::Keep(seconds) => format!("{STATES_DIR}/keep-{seconds}"),
            Self::Shrunk(number) => format!("{STATES_DIR}/shrunk-{number}"),
            Self::Gone(first, last) => format!("{STATES_DIR}/gone-{first}-{last}"),
            Self::Last(number) => format!("{STATES_DIR}/last-{number}"),
        }
    }

    fn parse(name: &str) -> Option<Self> {
        match name.split_once('-')? {
            ("begun", state) => StateFile::parse(state).map(Self::Begun),
            ("sweep", number) => u64::from_str_radix(number, 16).ok().map(Self::Sweep),
            ("swept", number) => u64::from_str_radix(number, 16).ok().map(Self::Swept),
            ("damaged", name) => MirroredDatafile::parse(name).map(Self::Damaged),
            ("keep", seconds) => seconds.parse().ok().map(Self::Keep),
            ("shrunk", number) => number.parse().ok().map(Self::Shrunk),
            ("last", number) => number.parse().ok().map(Self::Last),
            ("gone", numbers) => {
                let (first, last) = numbers.split_once('-')?;
                Some(Self::Gone(first.parse().ok()?, last.parse().ok()?))
            }
            _ => None,
        }
    }
}

/// The states and marks, each with the time at which the target has stored it, by the target's clock.
#[derive(Debug, Clone, Default)]
pub(crate) struct Catalog {
    /// The states of which at least one file exists.
    pub(crate) states: BTreeMap<StateFile, u64>,
    pub(crate) copies: BTreeSet<(StateFile, TextCopy)>,
    pub(crate) marks: BTreeMap<CopierMark, u64>,
}

/// The states whose time is over.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ExpiredStates {
    pub(crate) deletable: Vec<StateFile>,
    /// The number of states that will not expire, because the newest state has less than half of their size.
    pub(crate) held: u64,
}

impl Catalog {
    /// Adds a listed file. Files that other programs have put there are ignored.
    pub(crate) fn add(&mut self, path: &str, stored_ms: u64) {
        let name = path
            .strip_prefix(STATES_DIR)
            .and_then(|rest| rest.strip_prefix('/'));
        let name = name.unwrap_or_default();
        if let Some((state, copy)) = TextCopy::parse(name) {
            self.copies.insert((state, copy));
            // A spare may have been added much later.
            if copy == TextCopy::Original || !self.states.contains_key(&state) {
                self.states.insert(state, stored_ms);
            }
        } else if let Some(mark) = CopierMark::parse(name).filter(|mark| mark.path() == path) {
            self.marks.insert(mark, stored_ms);
        }
    }

    pub(crate) fn has(&self, state: StateFile, copy: TextCopy) -> bool {
        self.copies.contains(&(state, copy))
    }

    /// Returns the states that look as if a copier that knows no spares has pruned them: the originals are gone from
    /// the oldest state on, a later state has its original, and there was a sweep.
    pub(crate) fn maybe_pruned(&self) -> Vec<StateFile> {
        let is_whole = |state: &StateFile| self.has(*state, TextCopy::Original);
        let was_swept = self
            .marks
            .keys()
            .any(|mark| matches!(mark, CopierMark::Sweep(_) | CopierMark::Swept(_)));
        let states = self
            .states
            .keys()
            .copied()
            .filter(|state| !self.is_held(state));
        match was_swept && states.clone().any(|state| is_whole(&state)) {
            true => states.take_while(|state| !is_whole(state)).collect(),
            false => Vec::new(),
        }
    }

    pub(crate) fn newest(&self) -> Option<StateFile> {
        self.states.keys().next_back().copied()
    }

    /// Returns the highest number that a state is known to have had, or 0.
    pub(crate) fn last_number(&self) -> u64 {
        let marked = self.marks.keys().filter_map(|mark| match *mark {
            CopierMark::Last(number) | CopierMark::Gone(_, number) => Some(number),
            _ => None,
        });
        marked.fold(self.newest().map_or(0, |state| state.number), u64::max)
    }

    /// Whether no state was written or deleted, and no sweep has begun or ended, between the two listings.
    pub(crate) fn is_like(&self, other: &Self) -> bool {
        let sweeps = |catalog: &Self| -> Vec<CopierMark> {
            let marks = catalog.marks.keys().copied();
            marks
                .filter(|mark| matches!(mark, CopierMark::Sweep(_) | CopierMark::Swept(_)))
                .collect()
        };
        self.states.keys().eq(other.states.keys()) && sweeps(self) == sweeps(other)
    }

    /// Whether a mark still has an effect. `target_ms` is the present by the target's clock.
    pub(crate) fn is_live(&self, mark: CopierMark, target_ms: u64) -> bool {
        let is_young = self
            .marks
            .get(&mark)
            .is_some_and(|at_ms| target_ms.saturating_sub(*at_ms) < MARK_LIFE_MS);
        match mark {
            CopierMark::Begun(state) => is_young && !self.states.contains_key(&state),
            CopierMark::Sweep(_) => is_young,
            CopierMark::Swept(_) | CopierMark::Damaged(_) => false,
            CopierMark::Keep(_) | CopierMark::Gone(..) => true,
            CopierMark::Shrunk(number) => self.states.keys().any(|state| state.number < number),
            CopierMark::Last(number) => {
                let is_later = |other: &CopierMark| matches!(*other, CopierMark::Last(later) if later > number);
                !self.marks.keys().rev().any(is_later)
            }
        }
    }

    /// Returns the times to keep that copiers have noted, in seconds, the shortest first.
    pub(crate) fn noted_keeps(&self) -> impl Iterator<Item = u64> {
        self.marks.keys().filter_map(|mark| match mark {
            CopierMark::Keep(seconds) => Some(*seconds),
            _ => None,
        })
    }

    /// Whether a state must stay, because the newest one has less than half of its size and nobody has accepted that.
    pub(crate) fn is_held(&self, state: &StateFile) -> bool {
        self.newest()
            .is_some_and(|newest| newest.bytes < state.bytes / 2)
            && self.may_be_held(state)
    }

    /// Whether a state would stay if the volume had shrunk since.
    pub(crate) fn may_be_held(&self, state: &StateFile) -> bool {
        let accepts = |mark: &CopierMark| matches!(mark, CopierMark::Shrunk(number) if state.number < *number);
        state.bytes >= HELD_BYTES_MIN
            && self.newest() != Some(*state)
            && !self.marks.keys().any(accepts)
    }

    /// Returns the runs of numbers up to the last one that no state has, once those in `deleted` are gone. Each run is
    /// its first and its last number. `deleted` is sorted.
    pub(crate) fn missing_numbers(&self, deleted: &[StateFile]) -> Vec<(u64, u64)> {
        let mut runs = Vec::new();
        let mut next = 1;
        let states = self.states.keys();
        let kept = states.filter(|state| deleted.binary_search(state).is_err());
        let end = self.last_number().saturating_add(1);
        for number in kept.map(|state| state.number).chain([end]) {
            if number > next {
                runs.push((next, number - 1));
            }
            next = number.saturating_add(1);
        }
        runs
    }

    /// Returns the highest number that is missing, although no mark says that a copier knows of that.
    pub(crate) fn last_unexplained_number(&self) -> Option<u64> {
        let unexplained = |(first, last): (u64, u64)| {
            let mut number = last;
            while number >= first {
                let explaining = self.marks.keys().find_map(|mark| match *mark {
                    CopierMark::Gone(from, to) if (from..=to).contains(&number) => Some(from),
                    _ => None,
                });
                match explaining {
                    Some(from) => number = from.saturating_sub(1),
                    None => return Some(number),
                }
            }
            None
        };
        self.missing_numbers(&[])
            .into_iter()
            .rev()
            .find_map(unexplained)
    }

    /// Returns the last state that is older than `keep_ms`. The time of all states before it is over.
    ///
    /// A state counts from the later of two times, the cluster's and the target's. So a wrong clock on one side only
    /// delays the expiry. Its age needs a witness: that of the cluster, or the dates of an independent target.
    pub(crate) fn first_unexpired(
        &self,
        time: &WitnessedTime,
        keep_ms: u64,
        clock: TargetClock,
    ) -> Option<StateFile> {
        let target_ms = match (clock, self.states.values().next_back()) {
            (TargetClock::Independent, Some(newest_ms)) => time.now_ms.min(*newest_ms),
            _ => 0,
        };
        let is_old = |(state, stored_ms): &(&StateFile, &u64)| {
            let since_ms = state.time_ms.max(**stored_ms);
            time.age_ms(since_ms)
                .max(target_ms.saturating_sub(since_ms))
                > keep_ms
        };
        self.states.iter().rfind(is_old).map(|(state, _)| *state)
    }

    /// Returns the states that a later state has replaced for more than `keep_ms`. The newest state never expires.
    pub(crate) fn expired(
        &self,
        time: &WitnessedTime,
        keep_ms: u64,
        clock: TargetClock,
    ) -> ExpiredStates {
        let replaced = self
            .first_unexpired(time, keep_ms, clock)
            .into_iter()
            .flat_map(|replacing| self.states.range(..replacing));
        ExpiredStates {
            deletable: replaced
                .map(|(state, _)| *state)
                .filter(|state| !self.is_held(state))
                .collect(),
            held: self
                .states
                .keys()
                .filter(|state| self.is_held(state))
                .count() as u64,
        }
    }
}
