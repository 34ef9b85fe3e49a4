//! Checkers, one module per property. Each is a pure function from the recorded events to a summary, or to a
//! violation with the events that show it.
//!
//! | checker | holds when |
//! | --- | --- |
//! | [`linearizable`] | one order of the operations, each between its call and its answer, explains what clients saw |
//! | [`exactly_once`] | a repeated request has one answer and one effect |
//! | [`fencing`] | nothing succeeds in an old epoch; one holder per epoch; epochs grow; a live lease is kept |
//! | [`no_lost_commit`] | every acknowledged commit is there at the end, and nothing that failed or was never asked |
//! | [`head`] | the head never goes back, and all that it leads to has a record |
//! | [`deterministic`] | nodes that applied the same entries hold the same rows |
//! | [`staleness`] | what a node answers by itself is not older than it promises |
//! | [`placement`] | committed records satisfy the placement rules, or count as below policy |

pub mod deterministic;
pub mod exactly_once;
pub mod fencing;
pub mod head;
pub mod linearizable;
pub mod no_lost_commit;
pub mod placement;
pub mod staleness;

#[cfg(test)]
pub(crate) mod testing;

use super::final_state::FinalState;
use super::history::{Event, EventKind, Failure, Operation};
use std::collections::{BTreeMap, HashMap};
use std::fmt;

/// Result of a checker that found no violation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Summary {
    /// Name of the checker.
    pub checker: &'static str,
    /// Description.
    pub text: String,
}

impl Summary {
    pub(crate) fn new(checker: &'static str, text: impl Into<String>) -> Self {
        let text = text.into();
        Self { checker, text }
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.checker, self.text)
    }
}

/// A violated property.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct Violation {
    /// Name of the checker.
    pub checker: &'static str,
    /// Description.
    pub what: String,
    /// Events that show the violation.
    pub events: Vec<Event>,
}

impl Violation {
    pub(crate) fn new(checker: &'static str, what: impl Into<String>, events: Vec<Event>) -> Self {
        let what = what.into();
        Self {
            checker,
            what,
            events,
        }
    }

    /// Creates a violation that is shown by these calls.
    pub(crate) fn of(checker: &'static str, what: impl Into<String>, calls: &[&Call<'_>]) -> Self {
        let events = calls.iter().flat_map(|call| call.events()).collect();
        Self::new(checker, what, events)
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.checker, self.what)?;
        for event in &self.events {
            let line = serde_json::to_string(event).map_err(|_| fmt::Error)?;
            write!(f, "\n  {line}")?;
        }
        Ok(())
    }
}

/// A call and its completion, if it has one.
#[derive(Debug, Clone)]
pub struct Call<'a> {
    /// Position of the invocation in the history.
    pub asked: usize,
    /// Position of the completion.
    pub ended: Option<usize>,
    /// The invocation.
    pub invoke: &'a Event,
    /// The completion.
    pub end: Option<&'a Event>,
}

impl<'a> Call<'a> {
    /// Outcome of the call; unknown without a completion.
    pub fn kind(&self) -> EventKind {
        self.end.map_or(EventKind::Unknown, |end| end.kind)
    }

    /// Whether the call took effect.
    pub fn is_ok(&self) -> bool {
        self.kind() == EventKind::Ok
    }

    /// Whether the call may have taken effect.
    pub fn may_have_effect(&self) -> bool {
        self.kind() != EventKind::Fail
    }

    /// The operation, with its result if there is one.
    pub fn operation(&self) -> &'a Operation {
        match self.end {
            Some(end) if end.kind == EventKind::Ok => &end.operation,
            _ => &self.invoke.operation,
        }
    }

    /// The failure, if the call failed.
    pub fn failure(&self) -> Option<&'a Failure> {
        let end = self.end.filter(|end| end.kind == EventKind::Fail)?;
        end.error.as_ref()
    }

    /// Whether this call was completed, with all its effects, before `other` was invoked.
    pub fn before(&self, other: &Self) -> bool {
        self.kind() != EventKind::Unknown && self.ended.is_some_and(|ended| ended < other.asked)
    }

    /// Both events.
    pub fn events(&self) -> Vec<Event> {
        let both = [Some(self.invoke), self.end];
        both.into_iter().flatten().cloned().collect()
    }
}

/// Pairs invocations with completions. A process with two concurrent calls, or a completion without an
/// invocation, is a violation, because such a history proves nothing.
pub fn pair(events: &[Event]) -> Result<Vec<Call<'_>>, Violation> {
    let mut calls: Vec<Call<'_>> = Vec::new();
    let mut open: HashMap<u64, usize> = HashMap::new();
    let malformed =
        |what: &str, event: &Event| Err(Violation::new("history", what, vec![event.clone()]));
    for (at, event) in events.iter().enumerate() {
        if event.kind == EventKind::Invoke {
            if open.insert(event.process, calls.len()).is_some() {
                return malformed(
                    "a process started a call before its last call had completed",
                    event,
                );
            }
            calls.push(Call {
                asked: at,
                ended: None,
                invoke: event,
                end: None,
            });
            continue;
        }
        // A process with an unknown outcome must not continue, so its entry stays in `open`.
        let number = match event.kind {
            EventKind::Unknown => open.get(&event.process).copied(),
            _ => open.remove(&event.process),
        };
        let call = number.map(|number| &mut calls[number]);
        match call {
            Some(call) if call.end.is_none() && call.invoke.key == event.key => {
                call.ended = Some(at);
                call.end = Some(event);
            }
            _ => return malformed("a completion without an invocation", event),
        }
    }
    Ok(calls)
}

/// Like [`pair`], but merges all attempts of a named request into one call, from the first invocation to the
/// first definite completion.
pub fn requests(events: &[Event]) -> Result<Vec<Call<'_>>, Violation> {
    let mut merged: Vec<Call<'_>> = Vec::new();
    let mut named: HashMap<&str, usize> = HashMap::new();
    for call in pair(events)? {
        let known = call.invoke.request.as_deref();
        let known = known.and_then(|name| match named.get(name) {
            Some(number) => Some(*number),
            None => {
                named.insert(name, merged.len());
                None
            }
        });
        let Some(number) = known else {
            merged.push(call);
            continue;
        };
        let first = &mut merged[number];
        // An attempt that was never executed says nothing about the others.
        let worth = |call: &Call<'_>| match call.kind() {
            EventKind::Ok => 2,
            EventKind::Unknown => 1,
            _ => 0,
        };
        let sooner = call.ended < first.ended && worth(&call) == worth(first);
        if worth(&call) > worth(first) || (sooner && call.ended.is_some()) {
            (first.ended, first.end) = (call.ended, call.end);
        }
    }
    Ok(merged)
}

/// Groups calls by key, in the order of their invocations.
pub fn by_key<'a>(calls: Vec<Call<'a>>) -> BTreeMap<&'a str, Vec<Call<'a>>> {
    let mut keys: BTreeMap<&str, Vec<Call<'_>>> = BTreeMap::new();
    for call in calls {
        keys.entry(call.invoke.key.as_str()).or_default().push(call);
    }
    keys
}

/// Conditions of a run, besides its history.
#[derive(Debug, Clone, Copy, Default)]
pub struct Terms {
    /// Lifetime of a lease, if all clocks of the run agree. Only then is it a violation to grant a lease that
    /// has not expired.
    pub lease_ttl_ns: Option<u64>,
}

/// Runs all checkers, regardless of violations found by the others.
pub fn check_all(
    events: &[Event],
    end: &FinalState,
    terms: Terms,
) -> Vec<Result<Summary, Violation>> {
    vec![
        linearizable::check(events, &linearizable::SearchLimits::default()),
        exactly_once::check(events, end),
        fencing::check(events, terms.lease_ttl_ns),
        no_lost_commit::check(events, end),
        head::check(events, end),
        deterministic::check(&end.nodes),
        placement::check(end),
        staleness::check(events),
    ]
}

#[cfg(test)]
mod tests {
    use super::testing::HistoryBuilder;
    use super::*;

    #[test]
    fn concurrent_calls_of_one_process_are_a_violation() {
        let mut history = HistoryBuilder::new();
        history.ask(1, "v", Operation::DeleteVolume);
        history.ask(1, "v", Operation::DeleteVolume);
        let violation = pair(history.events()).expect_err("two at once");
        assert!(violation.what.contains("before its last call"));
    }

    #[test]
    fn a_process_with_an_unknown_outcome_must_not_continue() {
        let mut history = HistoryBuilder::new();
        history.ask(1, "v", Operation::DeleteVolume);
        history.unknown(1);
        assert_eq!(pair(history.events()).map(|calls| calls.len()), Ok(1));
        history.ask(1, "v", Operation::DeleteVolume);
        assert!(pair(history.events()).is_err());
    }

    #[test]
    fn attempts_of_one_request_are_merged() {
        let mut history = HistoryBuilder::new();
        history.ask_as(1, "v", Operation::DeleteVolume, "r1");
        history.unknown(1);
        history.ask_as(2, "v", Operation::DeleteVolume, "r1");
        history.ok(2, Operation::DeleteVolume);
        let calls = requests(history.events()).expect("well formed");
        assert_eq!(calls.len(), 1);
        assert_eq!((calls[0].asked, calls[0].ended), (0, Some(3)));
        assert!(calls[0].is_ok());
    }
}
