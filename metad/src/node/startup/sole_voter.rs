//! Repairs the data directory of a sole voter, which no peer can restore.
//!
//! Parity and spare copies have had their turn by now. What is left can be made again from the rest of the directory:
//!
//! | damaged | remedy | why nothing is lost |
//! | --- | --- | --- |
//! | entries that the state has applied, or the snapshot | a new snapshot replaces them | the state has their effects |
//! | the vote | a vote in a much later term | no other node can have got a vote of this one |
//! | the noted end of the log | it is noted again | it only serves to find other damage |
//!
//! Any other voter gets none of this, because others rely on its vote and on its log.

use crate::durable::{self, DurableError};
use crate::environment::Environment;
use crate::log::LogError;
use crate::log::storage::LogStore;
use crate::node::NodeError;
use crate::raft::Vote;
use crate::state_machine::{StateMachine, StateMachineError};
use openraft::EntryPayload;
use qsfs_disk::repair_notes;
use qsfs_zstor::id::MetadId;
use std::path::Path;

/// The lost vote may be of a later term than any entry: a leader sends entries before they are durable on its own disk,
/// and each crash at that moment uses up a term. Such a term must not be used again.
const SKIPPED_TERMS: u64 = 1_000;

/// Repairs the damage that `error` reports, if this node is the sole voter and that loses no entry. Returns whether it
/// has done so.
pub(super) fn repair(
    environment: &Environment,
    dir: &Path,
    id: MetadId,
    error: &NodeError,
) -> Result<bool, NodeError> {
    let media = &*environment.media;
    let machine = StateMachine::open_on(environment, dir)?;
    let applied = machine.raft_row().applied;
    let log_dir = dir.join("log");
    let mut only_marks = |error| match error {
        LogError::Mark(DurableError::Damaged { .. }) => Ok(()),
        error => Err(error),
    };
    let log = LogStore::open_after(environment, &log_dir, applied, &mut only_marks)?;
    log.check_complete()?;
    if !is_sole_voter(&log, &machine, id)? {
        return Ok(false);
    }
    match (error, applied) {
        (NodeError::Log(LogError::Mark(DurableError::Damaged { path, .. })), _) => {
            if *path == log_dir.join("vote") {
                let term = log.bounds().1.map_or(0, |last| last.leader_id.term);
                let vote = Vote::new(term + SKIPPED_TERMS, id.0);
                durable::store(media, path, &vote).map_err(LogError::from)?;
            } else if *path == log_dir.join("reached") {
                let removed = media.remove(path);
                removed.map_err(StateMachineError::io("remove", path))?;
            } else {
                return Ok(false);
            }
            repair_notes::note(media, path, "is written again");
        }
        // Without its vote, the whole log may be missing.
        (NodeError::Log(LogError::Gone { .. }), _) | (_, None) => return Ok(false),
        (_, Some(applied)) => {
            log.check_vote(true).or_else(only_marks)?;
            if log.bounds().0 != Some(applied) {
                // The state is older than the start of the log.
                return Ok(false);
            }
            machine.build()?;
            LogStore::purge_stopped(environment, &log_dir, applied)?;
            let damaged = match error {
                NodeError::Machine(_) => dir.join("snapshot"),
                _ => log_dir,
            };
            let remedy = format!("a snapshot of the state replaces it ({error})");
            repair_notes::note(media, &damaged, &remedy);
        }
    }
    Ok(true)
}

/// The newest membership decides, as it does for Raft, even if it is not committed.
fn is_sole_voter(log: &LogStore, machine: &StateMachine, id: MetadId) -> Result<bool, LogError> {
    let raft = machine.raft_row();
    let mut newest = raft.membership.membership().clone();
    let mut next = raft.applied.map_or(0, |id| id.index + 1);
    loop {
        let entries = log.entries(next)?;
        let Some(last) = entries.last() else {
            return Ok(newest.voter_ids().eq([id.0]));
        };
        next = last.log_id.index + 1;
        for entry in entries {
            if let EntryPayload::Membership(membership) = entry.payload {
                newest = membership;
            }
        }
    }
}
