//! The locks on one file, and the reads and writes under them, are linearizable.
//!
//! A lock may be taken from its holder once a fault of the holder's machine has begun. What the holder writes after
//! that must fail and have no effect.

use super::{SharedRule, SharedViolation, linearize, single_record};
use crate::shared::history::{MountAnswer, MountCall, MountHistory, MountOperation};
use std::collections::{BTreeMap, HashMap};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct LockTenure {
    exclusive: bool,
    /// The tick from which the lock may end without an unlock.
    revocable_from: usize,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct LockedFileModel {
    /// The locks by program.
    holders: BTreeMap<usize, LockTenure>,
    record: u64,
}

impl LockedFileModel {
    fn after_lock(&self, call: &MountCall, wanted: LockTenure) -> Option<Self> {
        let conflicts = |held: &LockTenure| held.exclusive || wanted.exclusive;
        match call.known() {
            Some(MountAnswer::Error(_)) => {
                return self.holders.values().any(conflicts).then(|| self.clone());
            }
            Some(answer) if single_record(answer) != Some(self.record) => return None,
            _ => {}
        }
        let mut next = self.clone();
        next.holders
            .retain(|_, held| !conflicts(held) || call.ended < held.revocable_from);
        if next.holders.values().any(conflicts) {
            return None;
        }
        next.holders.insert(call.program, wanted);
        Some(next)
    }

    fn after_unlock(&self, call: &MountCall, write: Option<u64>) -> Option<Self> {
        let mut next = self.clone();
        let held = next.holders.remove(&call.program);
        if let Some(record) = write {
            held.filter(|held| held.exclusive)?;
            next.record = record;
        }
        Some(next)
    }
}

pub(super) fn check(calls: &[&MountCall], history: &MountHistory) -> Result<(), SharedViolation> {
    // The first fault between each call and the end of the next call of its program, which unlocks.
    let mut revocable_from = vec![usize::MAX; calls.len()];
    let mut unlocked_at = HashMap::new();
    for (index, call) in calls.iter().enumerate().rev() {
        let until = unlocked_at
            .insert(call.program, call.ended)
            .unwrap_or(usize::MAX);
        let faults = history.faults_between(call.machine, call.asked, until);
        revocable_from[index] = faults.map(|fault| fault.began).min().unwrap_or(usize::MAX);
    }
    linearize(
        SharedRule::Locks,
        calls,
        |model: &LockedFileModel, index| match calls[index].operation {
            MountOperation::Lock { exclusive, .. } => model.after_lock(
                calls[index],
                LockTenure {
                    exclusive,
                    revocable_from: revocable_from[index],
                },
            ),
            MountOperation::Unlock { write, .. } => model.after_unlock(calls[index], write),
            other => unreachable!("{other:?} is no call on a lock"),
        },
    )
}
