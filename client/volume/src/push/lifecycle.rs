//! The push queue as a pure state machine: the steps of each datafile from sealed to committed.
//!
//! ```text
//! sealed -> encoding -> storing -> stored -> committing -> committed
//!    ^__________|__________|                    |  ^
//!    (backoff, then a new attempt)              v  |
//!                                             asking   (the answer was lost: does metad have the record?)
//! ```
//!
//! Invariants:
//! - A meta datafile is committed only after every data datafile up to its barrier, and in the order of ids.
//! - The head moves with the commit of a meta datafile. It never goes back, unless metad was restored from a backup.
//! - A checkpoint that was stored in the background is no part of the queue. It is committed together with a later
//!   journal, so `recover_from` never moves without the head.
//! - At most `transfers_max` transfers and one commit run at a time.
//! - With `Lifecycle::oldest_first`, a transfer begins only when transfers of older datafiles are nearly done.
//! - A datafile leaves the queue only when it is committed. A fenced writer starts nothing more.
//!
//! At a restart the queue is filled again with the `.sealed` datafiles of the state directory.

use qsfs_proto::api::Head;
use qsfs_proto::backoff::Backoff;
use qsfs_proto::clock::millis;
use qsfs_zstor::id::{DatafileId, Stream};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

#[doc(hidden)]
pub use crate::compat::lifecycle::*;

/// Limit on the records in one commit.
pub const COMMIT_RECORDS_MAX: usize = 64;
/// Pause after the first failed attempt. The pause doubles with each further failure.
pub const BACKOFF_FIRST_MS: u64 = 250;
/// Upper limit of the pause between attempts.
pub const BACKOFF_MAX_MS: u64 = 15_000;
/// The initial backoff of a datafile that has not failed yet.
const RETRY_BACKOFF: Backoff = Backoff::new(
    Duration::from_millis(BACKOFF_FIRST_MS),
    Duration::from_millis(BACKOFF_MAX_MS),
);

/// A sealed datafile that is to be committed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sealed {
    /// Id of the datafile.
    pub id: DatafileId,
    /// Whether the datafile holds file contents or the journal.
    pub stream: Stream,
    /// Whether this meta datafile is a complete checkpoint, from which recovery can begin.
    pub checkpoint: bool,
    /// For a meta datafile: the highest id of the data datafiles that must all be committed before this meta datafile.
    pub barrier: DatafileId,
    /// For a meta datafile: the committed data datafiles that no file uses any more once this datafile is the head.
    pub dead: Vec<DatafileId>,
}

/// An input of [`Lifecycle::step`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PushEvent {
    /// A datafile was sealed, or found sealed when the mount began.
    Sealed(Sealed),
    /// The object is encoded, and its shards are being stored.
    Encoded(DatafileId),
    /// All `k + m` shards are durable.
    Stored(DatafileId),
    /// The transfer failed. The transfer is retried after a backoff.
    TransferFailed(DatafileId),
    /// The commit was accepted.
    Committed(Vec<DatafileId>),
    /// The commit was not applied. It is retried.
    CommitFailed(Vec<DatafileId>),
    /// The commit was refused because of its records, for example because a backend was removed meanwhile. The
    /// datafiles are stored again.
    CommitRefused(Vec<DatafileId>),
    /// Whether the commit was applied is unknown.
    CommitUnknown(Vec<DatafileId>),
    /// metad answered [`PushAction::Ask`].
    Answered {
        /// The batch that was asked about.
        batch: Vec<DatafileId>,
        /// The datafiles of the batch for which metad has a record that this writer stored.
        present: BTreeSet<DatafileId>,
    },
    /// metad did not answer [`PushAction::Ask`].
    AskFailed(Vec<DatafileId>),
    /// The time of [`PushAction::WakeAt`] has come.
    Tick,
    /// Retry now instead of after the backoff: a caller waits for the queue.
    RetryNow,
    /// Another writer took over: start nothing more.
    Fenced,
    /// metad was restored from a backup.
    Restored {
        /// The head that metad has after the restore.
        head: Head,
        /// Datafiles that were committed and have no record any more.
        again: Vec<Sealed>,
    },
}

/// An output of [`Lifecycle::step`], which the push task carries out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PushAction {
    /// Encode, place and store this datafile under a fresh salt.
    Transfer(DatafileId),
    /// Commit these records, and the head with them.
    Commit {
        /// The datafiles to commit, in the order of their ids.
        batch: Vec<DatafileId>,
        /// The new head, if the batch contains a meta datafile.
        head: Option<Head>,
    },
    /// Ask metad which of these datafiles are committed.
    Ask(Vec<DatafileId>),
    /// Mark these datafiles as committed locally.
    Committed(Vec<DatafileId>),
    /// Release what the new head does not need.
    Release {
        /// Data datafiles that no file uses any more.
        dead: Vec<DatafileId>,
        /// Meta datafiles before this id are not needed for recovery.
        meta_before: DatafileId,
    },
    /// Send [`PushEvent::Tick`] at this time, unless another event comes first.
    WakeAt(u64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Sealed { not_before_ms: u64 },
    Encoding,
    Storing,
    Stored { not_before_ms: u64 },
    Committing,
    Asking { not_before_ms: u64, asked: bool },
}

#[derive(Debug, Clone)]
struct QueueEntry {
    file: Sealed,
    phase: Phase,
    backoff: Backoff,
    /// Whether the transfer is so far along that the transfer of a younger datafile may begin.
    nearly_stored: bool,
}

/// A stored checkpoint that waits for the commit of the next journal.
#[derive(Debug, Clone, Copy)]
struct CarriedCheckpoint {
    id: DatafileId,
    /// Journals then go on without it. It is kept until one of them is committed, because an earlier commit whose
    /// answer was lost may still arrive.
    is_refused: bool,
}

/// The queue of one writer.
#[derive(Debug, Clone)]
pub struct Lifecycle {
    entries: BTreeMap<DatafileId, QueueEntry>,
    head: Head,
    carried: Option<CarriedCheckpoint>,
    transfers_max: usize,
    oldest_first: bool,
    fenced: bool,
}

impl Lifecycle {
    /// Creates an empty queue. `head` is the head that metad has committed.
    pub const fn new(head: Head, transfers_max: usize) -> Self {
        Self {
            entries: BTreeMap::new(),
            head,
            carried: None,
            transfers_max,
            oldest_first: false,
            fenced: false,
        }
    }

    /// Makes each transfer wait until the transfers of older datafiles are [`Self::nearly_stored`]. On a slow link the
    /// oldest datafile then has the link to itself, and commits come at even intervals.
    #[must_use]
    pub(crate) const fn oldest_first(mut self) -> Self {
        self.oldest_first = true;
        self
    }

    /// Lets the next transfer begin while this datafile is still being stored. Returns true if the datafile was not
    /// marked before; the caller must then send a [`PushEvent::Tick`].
    pub(crate) fn nearly_stored(&mut self, id: DatafileId) -> bool {
        let entry = self.entries.get_mut(&id);
        entry.is_some_and(|entry| !std::mem::replace(&mut entry.nearly_stored, true))
    }

    /// Changes how many transfers may run at a time. Returns true if the limit has risen; the caller must then send a
    /// [`PushEvent::Tick`].
    pub(crate) const fn limit_transfers(&mut self, transfers_max: usize) -> bool {
        transfers_max > std::mem::replace(&mut self.transfers_max, transfers_max)
    }

    /// Has a checkpoint, whose shards are stored, committed together with the next journal.
    pub(crate) const fn carry(&mut self, id: DatafileId) {
        self.carried = Some(CarriedCheckpoint {
            id,
            is_refused: false,
        });
    }

    /// Whether a checkpoint still waits for its commit.
    pub(crate) const fn is_carrying(&self) -> bool {
        self.carried.is_some()
    }

    /// Lets journals go on without the carried checkpoint, if it is one of these datafiles.
    pub(crate) fn refuse_carried(&mut self, datafiles: &[DatafileId]) {
        if let Some(carried) = &mut self.carried {
            carried.is_refused |= datafiles.contains(&carried.id);
        }
    }

    /// The head as last committed by this writer.
    pub const fn head(&self) -> Head {
        self.head
    }

    /// Number of datafiles that are not committed yet.
    pub fn waiting(&self) -> usize {
        self.entries.len()
    }

    /// Datafiles that are not committed yet.
    pub fn ids(&self) -> impl Iterator<Item = DatafileId> + '_ {
        self.entries.keys().copied()
    }

    /// Applies an event and returns what to do next.
    pub fn step(&mut self, now_ms: u64, event: PushEvent) -> Vec<PushAction> {
        let mut actions = Vec::new();
        match event {
            PushEvent::Sealed(file) => self.add(file),
            PushEvent::Restored { head, again } => {
                self.head = head;
                self.carried = None;
                again.into_iter().for_each(|file| self.add(file));
            }
            PushEvent::Encoded(id) => self.set(&[id], Phase::Storing),
            PushEvent::Stored(id) => self.set(&[id], Phase::Stored { not_before_ms: 0 }),
            PushEvent::TransferFailed(id) => self.failed(now_ms, &[id], |not_before_ms| {
                Phase::Sealed { not_before_ms }
            }),
            PushEvent::Committed(batch) => self.committed(&batch, &mut actions),
            PushEvent::CommitFailed(batch) => {
                self.failed(now_ms, &batch, |not_before_ms| Phase::Stored {
                    not_before_ms,
                });
            }
            PushEvent::CommitRefused(batch) => {
                self.refuse_carried(&batch);
                self.failed(now_ms, &batch, |not_before_ms| Phase::Sealed {
                    not_before_ms,
                });
            }
            PushEvent::CommitUnknown(batch) | PushEvent::AskFailed(batch) => {
                let asking = |not_before_ms| Phase::Asking {
                    not_before_ms,
                    asked: false,
                };
                self.failed(now_ms, &batch, asking);
            }
            PushEvent::Answered { batch, present } => {
                let (there, absent): (Vec<_>, Vec<_>) =
                    batch.into_iter().partition(|id| present.contains(id));
                self.set(&absent, Phase::Stored { not_before_ms: 0 });
                self.committed(&there, &mut actions);
            }
            PushEvent::Tick => {}
            PushEvent::RetryNow => self.retry_now(),
            PushEvent::Fenced => self.fenced = true,
        }
        if !self.fenced {
            self.start_transfers(now_ms, &mut actions);
            self.ask_or_commit(now_ms, &mut actions);
            actions.extend(self.next_wake(now_ms).map(PushAction::WakeAt));
        }
        actions
    }

    fn add(&mut self, file: Sealed) {
        let phase = Phase::Sealed { not_before_ms: 0 };
        self.entries.entry(file.id).or_insert(QueueEntry {
            file,
            phase,
            backoff: RETRY_BACKOFF,
            nearly_stored: false,
        });
    }

    fn set(&mut self, ids: &[DatafileId], phase: Phase) {
        for id in ids {
            if let Some(entry) = self.entries.get_mut(id) {
                entry.phase = phase;
            }
        }
    }

    fn failed(&mut self, now_ms: u64, ids: &[DatafileId], phase: impl Fn(u64) -> Phase) {
        for id in ids {
            if let Some(entry) = self.entries.get_mut(id) {
                entry.phase = phase(now_ms + millis(entry.backoff.next_pause()));
            }
        }
    }

    fn retry_now(&mut self) {
        for entry in self.entries.values_mut() {
            match &mut entry.phase {
                Phase::Sealed { not_before_ms }
                | Phase::Stored { not_before_ms }
                | Phase::Asking {
                    not_before_ms,
                    asked: false,
                } => *not_before_ms = 0,
                Phase::Encoding | Phase::Storing | Phase::Committing | Phase::Asking { .. } => {}
            }
        }
    }

    fn committed(&mut self, batch: &[DatafileId], actions: &mut Vec<PushAction>) {
        let before = self.head;
        let mut dead = Vec::new();
        let mut done = Vec::new();
        if let Some(carried) = self.carried.take_if(|carried| batch.contains(&carried.id)) {
            self.head.recover_from = self.head.recover_from.max(carried.id);
            done.push(carried.id);
        }
        for id in batch {
            let Some(entry) = self.entries.remove(id) else {
                continue;
            };
            done.push(*id);
            if entry.file.stream == Stream::Meta {
                self.head = self.head_after(&entry.file);
                dead.extend(entry.file.dead);
                let recover_from = self.head.recover_from;
                self.carried
                    .take_if(|carried| carried.is_refused || carried.id <= recover_from);
            }
        }
        if !done.is_empty() {
            actions.push(PushAction::Committed(done));
        }
        if !dead.is_empty() || self.head.recover_from != before.recover_from {
            actions.push(PushAction::Release {
                dead,
                meta_before: self.head.recover_from,
            });
        }
    }

    fn head_after(&self, meta: &Sealed) -> Head {
        let first = meta.checkpoint || self.head.recover_from == DatafileId(0);
        Head {
            datafile: self.head.datafile.max(meta.id),
            recover_from: if first {
                self.head.recover_from.max(meta.id)
            } else {
                self.head.recover_from
            },
        }
    }

    fn start_transfers(&mut self, now_ms: u64, actions: &mut Vec<PushAction>) {
        let running = |entry: &&QueueEntry| matches!(entry.phase, Phase::Encoding | Phase::Storing);
        let mut free = self
            .transfers_max
            .saturating_sub(self.entries.values().filter(running).count());
        for entry in self.entries.values_mut() {
            if free > 0
                && matches!(entry.phase, Phase::Sealed { not_before_ms } if not_before_ms <= now_ms)
            {
                entry.phase = Phase::Encoding;
                entry.nearly_stored = false;
                actions.push(PushAction::Transfer(entry.file.id));
                free -= 1;
            }
            if self.oldest_first && running(&&*entry) && !entry.nearly_stored {
                break;
            }
        }
    }

    fn ask_or_commit(&mut self, now_ms: u64, actions: &mut Vec<PushAction>) {
        let busy = |entry: &QueueEntry| {
            matches!(
                entry.phase,
                Phase::Committing | Phase::Asking { asked: true, .. }
            )
        };
        if self.entries.values().any(busy) {
            return;
        }
        let unknown: Vec<&mut QueueEntry> = self
            .entries
            .values_mut()
            .filter(|entry| matches!(entry.phase, Phase::Asking { .. }))
            .collect();
        if !unknown.is_empty() {
            let due = |entry: &&mut QueueEntry| match entry.phase {
                Phase::Asking { not_before_ms, .. } => not_before_ms <= now_ms,
                _ => false,
            };
            if unknown.iter().all(due) {
                let mut batch = Vec::from_iter(self.carried.map(|carried| carried.id));
                for entry in unknown {
                    entry.phase = Phase::Asking {
                        not_before_ms: 0,
                        asked: true,
                    };
                    batch.push(entry.file.id);
                }
                actions.push(PushAction::Ask(batch));
            }
            return;
        }
        if let Some(commit) = self.next_commit(now_ms) {
            actions.push(commit);
        }
    }

    /// Chooses the next commit. Stored data datafiles go first. The oldest meta datafile follows when all data that it
    /// refers to is committed.
    fn next_commit(&mut self, now_ms: u64) -> Option<PushAction> {
        let ready = |entry: &QueueEntry| match entry.phase {
            Phase::Stored { not_before_ms } => not_before_ms <= now_ms,
            _ => false,
        };
        let data: Vec<DatafileId> = self
            .entries
            .values()
            .filter(|entry| entry.file.stream == Stream::Data && ready(entry))
            .map(|entry| entry.file.id)
            .take(COMMIT_RECORDS_MAX)
            .collect();
        if !data.is_empty() {
            self.set(&data, Phase::Committing);
            return Some(PushAction::Commit {
                batch: data,
                head: None,
            });
        }
        let meta = self
            .entries
            .values()
            .find(|entry| entry.file.stream == Stream::Meta)?;
        let named = |entry: &QueueEntry| entry.file.stream == Stream::Data;
        let waits = self
            .entries
            .range(..=meta.file.barrier)
            .any(|(_, entry)| named(entry));
        if waits || !ready(meta) {
            return None;
        }
        let id = meta.file.id;
        let mut head = self.head_after(&meta.file);
        let mut batch = vec![id];
        if let Some(carried) = self.carried
            && !carried.is_refused
            && (head.recover_from.next()..id).contains(&carried.id)
        {
            head.recover_from = carried.id;
            batch.insert(0, carried.id);
        }
        self.set(&[id], Phase::Committing);
        Some(PushAction::Commit {
            batch,
            head: Some(head),
        })
    }

    fn next_wake(&self, now_ms: u64) -> Option<u64> {
        self.entries
            .values()
            .filter_map(|entry| match entry.phase {
                Phase::Sealed { not_before_ms }
                | Phase::Stored { not_before_ms }
                | Phase::Asking {
                    not_before_ms,
                    asked: false,
                } => Some(not_before_ms),
                Phase::Encoding | Phase::Storing | Phase::Committing | Phase::Asking { .. } => None,
            })
            .filter(|at| *at > now_ms)
            .min()
    }
}

#[cfg(test)]
#[path = "lifecycle_tests.rs"]
mod tests;
