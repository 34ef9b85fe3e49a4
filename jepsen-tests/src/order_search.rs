//! The search for a linearization: an order of calls that a model accepts, in which each call takes effect between its
//! invocation and its completion.
//!
//! This is the algorithm of Wing and Gong with Lowe's cache of visited configurations, as in Porcupine and Knossos.

use std::collections::{HashMap, HashSet};
use std::hash::Hash;

/// The positions of a call in its history.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CallSpan {
    /// Position of the invocation.
    pub(crate) asked: usize,
    /// Position of the completion. Without one, the call may take effect at any later time, or never.
    pub(crate) ended: Option<usize>,
}

#[derive(Debug, Clone, Copy)]
enum PendingEntry {
    /// A call may take effect from this point on.
    Invoked(usize),
    /// A call must have taken effect before this point.
    Completed,
}

/// Invocations and completions that are not ordered yet, as a doubly linked list. Index 0 is the front, the
/// last index the back.
struct Pending {
    entries: Vec<PendingEntry>,
    next: Vec<usize>,
    previous: Vec<usize>,
    /// Positions of the invocation and the completion of each call.
    places: Vec<(usize, Option<usize>)>,
}

impl Pending {
    fn new(calls: &[CallSpan]) -> Self {
        let mut order: Vec<(usize, PendingEntry, usize)> = Vec::new();
        for (number, call) in calls.iter().enumerate() {
            order.push((call.asked, PendingEntry::Invoked(number), number));
            if let Some(ended) = call.ended {
                order.push((ended, PendingEntry::Completed, number));
            }
        }
        order.sort_by_key(|(at, ..)| *at);
        let mut places = vec![(0, None); calls.len()];
        let mut entries = vec![PendingEntry::Completed];
        for (_, entry, number) in order {
            match entry {
                PendingEntry::Invoked(_) => places[number].0 = entries.len(),
                PendingEntry::Completed => places[number].1 = Some(entries.len()),
            }
            entries.push(entry);
        }
        entries.push(PendingEntry::Completed);
        let length = entries.len();
        Self {
            entries,
            next: (1..=length).collect(),
            previous: (0..length).map(|at| at.saturating_sub(1)).collect(),
            places,
        }
    }

    fn back(&self) -> usize {
        self.entries.len() - 1
    }

    fn unlink(&mut self, at: usize) {
        let previous = self.previous[at];
        let next = self.next[at];
        self.next[previous] = next;
        self.previous[next] = previous;
    }

    fn relink(&mut self, at: usize) {
        let previous = self.previous[at];
        let next = self.next[at];
        self.next[previous] = at;
        self.previous[next] = at;
    }

    fn take(&mut self, call: usize) {
        let (asked, ended) = self.places[call];
        self.unlink(asked);
        if let Some(ended) = ended {
            self.unlink(ended);
        }
    }

    /// Undoes [`Self::take`]. Calls must be restored in reverse order.
    fn put_back(&mut self, call: usize) {
        let (asked, ended) = self.places[call];
        if let Some(ended) = ended {
            self.relink(ended);
        }
        self.relink(asked);
    }

    /// The call whose completion is at `at`.
    fn ended(&self, at: usize) -> Option<usize> {
        self.places.iter().position(|(_, ended)| *ended == Some(at))
    }
}

/// Visited states by number, which keeps configurations small.
#[derive(Default)]
struct States<M> {
    numbers: HashMap<M, usize>,
    states: Vec<M>,
}

impl<M: Clone + Eq + Hash> States<M> {
    fn number(&mut self, model: M) -> usize {
        if let Some(number) = self.numbers.get(&model) {
            return *number;
        }
        let number = self.states.len();
        self.numbers.insert(model.clone(), number);
        self.states.push(model);
        number
    }
}

/// Result of a search that found no order.
pub(crate) struct SearchFailure<M> {
    /// Whether the step limit was reached.
    pub(crate) gave_up: bool,
    /// Length of the longest partial order.
    pub(crate) placed: usize,
    /// The call that did not fit after it.
    pub(crate) at: Option<usize>,
    /// The state after the partial order.
    pub(crate) model: M,
}

/// Searches for an order that begins in the default state. Returns the number of steps, or the longest partial order.
///
/// `placed` returns the state after the call with this index, or `None` if the call cannot come next.
pub(crate) fn find_order<M: Clone + Default + Eq + Hash>(
    calls: &[CallSpan],
    steps_max: u64,
    placed: impl Fn(&M, usize) -> Option<M>,
) -> Result<u64, Box<SearchFailure<M>>> {
    let mut pending = Pending::new(calls);
    let mut to_place = pending.places.iter().filter(|p| p.1.is_some()).count();
    let mut states = States::default();
    let mut state = states.number(M::default());
    let mut taken = vec![0u64; calls.len().div_ceil(64)];
    let mut seen: HashSet<(Vec<u64>, usize)> = HashSet::new();
    let mut order: Vec<(usize, usize)> = Vec::new();
    let mut steps = 0;
    let mut best = Box::new(SearchFailure {
        gave_up: false,
        placed: 0,
        at: None,
        model: M::default(),
    });
    let mut at = pending.next[0];
    while to_place > 0 {
        if let PendingEntry::Invoked(number) = pending.entries[at] {
            steps += 1;
            if steps > steps_max {
                best.gave_up = true;
                return Err(best);
            }
            if let Some(next) = placed(&states.states[state], number) {
                let next = states.number(next);
                taken[number / 64] ^= 1 << (number % 64);
                if seen.insert((taken.clone(), next)) {
                    order.push((number, state));
                    state = next;
                    pending.take(number);
                    to_place -= usize::from(pending.places[number].1.is_some());
                    at = pending.next[0];
                    continue;
                }
                taken[number / 64] ^= 1 << (number % 64);
            }
            at = pending.next[at];
            continue;
        }
        debug_assert!(at < pending.back(), "something is still to be placed");
        if best.at.is_none() || order.len() > best.placed {
            best.placed = order.len();
            best.at = pending.ended(at);
            best.model = states.states[state].clone();
        }
        let Some((number, before)) = order.pop() else {
            return Err(best);
        };
        state = before;
        taken[number / 64] ^= 1 << (number % 64);
        pending.put_back(number);
        to_place += usize::from(pending.places[number].1.is_some());
        at = pending.next[pending.places[number].0];
    }
    Ok(steps)
}
