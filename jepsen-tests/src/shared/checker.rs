//! Checks a history of shared mounts. Directories and files are independent, so each is checked alone.
//!
//! A call without an answer, or with an error that is no refusal, has an unknown outcome: it may take effect at any
//! later time, but only once. Only machines with a fault may have such calls.

mod contents;
mod locks;
mod names;
pub(super) mod prefix;
#[cfg(test)]
mod tests;

use super::history::{MountAnswer, MountCall, MountHistory, MountOperation};
use super::workload::object_name;
use crate::order_search::{CallSpan, find_order};
use std::collections::{BTreeMap, HashMap};
use std::fmt::Debug;
use std::hash::Hash;

/// Limit of the search for one directory or file. Reaching it is a violation too, because nothing was proven.
const STEPS_MAX: u64 = 5_000_000;

/// Number of calls that a violation shows at most.
const SHOWN_CALLS_MAX: usize = 40;

/// What shared mounts promise.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum SharedRule {
    /// Every call on a machine without a fault is answered, and does not fail.
    Availability,
    /// The calls on names are linearizable.
    Names,
    /// Locks exclude each other, and the holder of a lock sees what earlier holders wrote.
    Locks,
    /// No appended record is lost, torn, repeated or out of order.
    Appends,
    /// Whoever opens a file sees what was closed before.
    CloseToOpen,
    /// Of the work of a mount with write-behind, others see a prefix with all that was synced, and nothing is dropped.
    #[doc(hidden)]
    Prefix,
}

/// A broken promise, with the calls that show it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{rule:?}: {details}")]
#[non_exhaustive]
pub struct SharedViolation {
    /// The promise.
    pub rule: SharedRule,
    /// What happened, in several lines.
    pub details: String,
}

impl SharedViolation {
    pub(super) fn new(rule: SharedRule, what: &str, calls: &[&MountCall]) -> Self {
        let lines = calls
            .iter()
            .take(SHOWN_CALLS_MAX)
            .map(|call| format!("\n  {call}"));
        Self {
            rule,
            details: format!("{what}{}", lines.collect::<String>()),
        }
    }
}

/// Returns the first violation in each directory and file, and the first call that must not have failed.
pub(super) fn check(history: &MountHistory) -> Vec<SharedViolation> {
    let mut objects: BTreeMap<String, Vec<&MountCall>> = BTreeMap::new();
    for call in &history.calls {
        objects
            .entry(object_name(call.operation))
            .or_default()
            .push(call);
    }
    let results = objects.values().map(|calls| match calls[0].operation {
        MountOperation::Name(..) => names::check(calls, history.through_kernel),
        MountOperation::Lock { .. } | MountOperation::Unlock { .. } => locks::check(calls, history),
        MountOperation::Append(..) | MountOperation::ReadLog(_) => contents::check_log(calls),
        MountOperation::Write(..) | MountOperation::Read(_) => contents::check_file(calls),
    });
    results
        .chain([check_availability(history)])
        .filter_map(Result::err)
        .collect()
}

fn check_availability(history: &MountHistory) -> Result<(), SharedViolation> {
    let mut locked_at = HashMap::new();
    for call in &history.calls {
        // A file whose lock was lost gives EIO until it is closed, even if the machine has recovered.
        let since = match call.operation {
            MountOperation::Lock { .. } => {
                locked_at.insert(call.program, call.asked);
                call.asked
            }
            MountOperation::Unlock { .. } => locked_at.remove(&call.program).unwrap_or(call.asked),
            _ => call.asked,
        };
        let is_eio = call.answer == Some(MountAnswer::Error(libc::EIO));
        let mut faults = history.faults_between(call.machine, since, call.ended);
        if call.known().is_none() && !faults.any(|fault| fault.killed || is_eio) {
            let what = "no fault of its machine explains the failure of this call";
            return Err(SharedViolation::new(
                SharedRule::Availability,
                what,
                &[call],
            ));
        }
    }
    Ok(())
}

/// Searches for an order of the calls. `placed` returns the state after the call with this index, if it can come next.
fn linearize<M: Clone + Debug + Default + Eq + Hash>(
    rule: SharedRule,
    calls: &[&MountCall],
    placed: impl Fn(&M, usize) -> Option<M>,
) -> Result<(), SharedViolation> {
    let span = |call: &&MountCall| CallSpan {
        asked: call.asked,
        ended: call.known().map(|_| call.ended),
    };
    let spans: Vec<_> = calls.iter().map(span).collect();
    let Err(failure) = find_order(&spans, STEPS_MAX, placed) else {
        return Ok(());
    };
    let verdict = if failure.gave_up {
        "the search was given up"
    } else {
        "no order explains the answers"
    };
    let what = format!(
        "{verdict}: the first call below cannot follow the state {:?}",
        failure.model
    );
    let mut shown = Vec::new();
    if let Some(at) = failure.at {
        shown.push(calls[at]);
        let is_near = |(index, call): &(usize, &&MountCall)| {
            index.abs_diff(at) < 10 || call.overlaps(calls[at])
        };
        shown.extend(
            calls
                .iter()
                .enumerate()
                .filter(is_near)
                .map(|(_, call)| *call),
        );
    }
    Err(SharedViolation::new(rule, &what, &shown))
}

/// The record in a file that has one at most: 0 for an empty file, and `None` if the contents are anything else.
fn single_record(answer: &MountAnswer) -> Option<u64> {
    match answer {
        MountAnswer::Records {
            numbers,
            torn_bytes: 0,
        } if numbers.len() <= 1 => Some(numbers.first().copied().unwrap_or(0)),
        _ => None,
    }
}
