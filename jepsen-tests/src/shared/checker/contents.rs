//! The contents of files that are used without locks: logs that all append to, and files that all overwrite.
//!
//! Close-to-open is weaker than linearizability: a read may or may not see a write that is not closed yet, whatever
//! other reads have seen. Only the *quiet* reads, which overlap no such write, must agree on one order of the writes.

use super::{SharedRule, SharedViolation, linearize, single_record};
use crate::shared::history::{MountAnswer, MountCall, MountOperation};
use std::collections::{BTreeMap, HashSet};

/// The calls that write, by the number of their record.
type RecordWrites<'a> = BTreeMap<u64, &'a MountCall>;

fn written_record(call: &MountCall) -> Option<u64> {
    match call.operation {
        MountOperation::Append(_, number) | MountOperation::Write(_, number) => Some(number),
        _ => None,
    }
}

fn writes<'a>(calls: &[&'a MountCall]) -> RecordWrites<'a> {
    calls
        .iter()
        .filter_map(|call| Some((written_record(call)?, *call)))
        .collect()
}

/// A write that has failed or whose machine is dead does not count, or no read after a fault would be quiet.
fn is_quiet(read: &MountCall, writes: &RecordWrites<'_>) -> bool {
    writes.values().all(|write| {
        let is_abandoned = write.answer.is_none() && write.machine != read.machine;
        read.ended < write.asked || write.ended < read.asked || is_abandoned
    })
}

pub(super) fn check_log(calls: &[&MountCall]) -> Result<(), SharedViolation> {
    let appends = writes(calls);
    let mut longest: Option<(&MountCall, &[u64])> = None;
    for read in calls {
        let Some(MountAnswer::Records {
            numbers,
            torn_bytes,
        }) = read.known()
        else {
            continue;
        };
        check_records(read, numbers, &appends)?;
        if !is_quiet(read, &appends) {
            continue;
        }
        if *torn_bytes > 0 {
            return Err(SharedViolation::new(
                SharedRule::Appends,
                "a record is torn",
                &[read],
            ));
        }
        if let Some((other, known)) = longest {
            let has_shrunk = other.precedes(read) && numbers.len() < known.len();
            if has_shrunk || numbers.iter().zip(known).any(|(one, other)| one != other) {
                return Err(SharedViolation::new(
                    SharedRule::Appends,
                    "two reads disagree",
                    &[other, read],
                ));
            }
        }
        if longest.is_none_or(|(_, known)| known.len() < numbers.len()) {
            longest = Some((read, numbers));
        }
    }
    Ok(())
}

/// Checks what every read of a log must satisfy.
fn check_records(
    read: &MountCall,
    numbers: &[u64],
    appends: &RecordWrites<'_>,
) -> Result<(), SharedViolation> {
    let broken =
        |what, calls: &[&MountCall]| Err(SharedViolation::new(SharedRule::Appends, what, calls));
    let mut seen = HashSet::new();
    let mut latest: Option<&MountCall> = None;
    for number in numbers {
        let Some(append) = appends.get(number).filter(|append| !read.precedes(append)) else {
            return broken("a log has a record that nobody had appended", &[read]);
        };
        if !seen.insert(*number) {
            return broken("a record is repeated", &[append, read]);
        }
        match latest {
            Some(later) if append.precedes(later) => {
                return broken("records are out of order", &[append, later, read]);
            }
            Some(later) if append.asked < later.asked => {}
            _ => latest = Some(append),
        }
    }
    match appends
        .iter()
        .find(|(number, append)| append.precedes(read) && !seen.contains(number))
    {
        Some((_, append)) => broken("a closed record is missing", &[append, read]),
        None => Ok(()),
    }
}

pub(super) fn check_file(calls: &[&MountCall]) -> Result<(), SharedViolation> {
    let writes = writes(calls);
    let mut ordered = Vec::new();
    for call in calls {
        if written_record(call).is_some() {
            ordered.push(*call);
        } else if let Some(answer) = call.known() {
            check_read(call, answer, &writes)?;
            ordered.extend(is_quiet(call, &writes).then_some(*call));
        }
    }
    linearize(SharedRule::CloseToOpen, &ordered, |record: &u64, index| {
        let call = ordered[index];
        written_record(call).or_else(|| single_record(call.known()?).filter(|seen| seen == record))
    })
}

/// Checks what every read of an overwritten file must satisfy.
fn check_read(
    read: &MountCall,
    answer: &MountAnswer,
    writes: &RecordWrites<'_>,
) -> Result<(), SharedViolation> {
    let broken = |what, calls: &[&MountCall]| {
        Err(SharedViolation::new(SharedRule::CloseToOpen, what, calls))
    };
    let seen = match single_record(answer).map(|record| (record, writes.get(&record))) {
        Some((0, _)) => None,
        Some((_, Some(write))) if !read.precedes(write) => Some(*write),
        _ => return broken("a file has contents that nobody had written", &[read]),
    };
    let is_missed =
        |write: &&&MountCall| write.precedes(read) && seen.is_none_or(|seen| seen.precedes(write));
    match writes.values().find(is_missed) {
        Some(write) => broken("a read is older than a closed write", &[write, read]),
        None => Ok(()),
    }
}
