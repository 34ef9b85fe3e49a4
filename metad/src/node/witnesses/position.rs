//! Positions in the history of the metadata: their sealed text on a disk, and whether a node's history has one.

use crate::log::storage::LogStore;
use crate::raft::LogId;
use crate::state::kv::KvError;
use crate::state_machine::StateMachine;
use serde::{Deserialize, Serialize};

/// The first word of a position on a disk. The digit is the version of the format.
const MAGIC: &[u8] = b"QSFSPOS1";
const KEY_CONTEXT: &str = "QSFS 2027-01-04 v1 key of the positions on disks";

/// An entry that a node has applied. Among the positions of one history, a later one is greater.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct HistoryPosition {
    /// When the cluster last started again, in seconds since the epoch; 0 is never.
    pub(crate) start_s: u64,
    pub(crate) term: u64,
    pub(crate) index: u64,
    /// The newest id of a term at that entry, or 0 if there was none.
    pub(crate) term_id: u64,
    /// The log time of the entry. It serves only for messages.
    pub(crate) time_ms: u64,
}

/// How a position relates to the history of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Relation {
    /// The history has the position, or has left it behind on purpose in a takeover, a recovery or a restore.
    Past,
    /// The cluster has started again, and this node knows nothing of that.
    LaterStart,
    /// The history lacks the position.
    Lacking,
}

impl HistoryPosition {
    /// The newest entry that a node has applied.
    pub(crate) fn applied_by(machine: &StateMachine) -> Result<Self, KvError> {
        // The state is read first, so that it shows nothing from beyond the entry.
        let (start_s, term_id, time_ms) = machine.read(|state| {
            let term_id = state.term_id()?.unwrap_or(0);
            Ok::<_, KvError>((state.restarted_at_s()?, term_id, state.log_time_ms()?))
        })?;
        let (term, index) = term_and_index(machine.raft_row().applied);
        Ok(Self {
            start_s,
            term,
            index,
            term_id,
            time_ms,
        })
    }

    /// Whether a log of the same start that ends with this entry is long enough to have the position.
    pub(crate) fn is_reached_by(&self, last: Option<LogId>) -> bool {
        let (term, index) = term_and_index(last);
        term >= self.term && index >= self.index
    }

    /// Compares with the log alone, because a node that has just started has not applied all of it.
    pub(crate) fn relation_to_log(
        &self,
        machine: &StateMachine,
        log: &LogStore,
    ) -> Result<Relation, KvError> {
        let own_start_s = machine.read(|state| state.restarted_at_s())?;
        Ok(if self.start_s > own_start_s {
            Relation::LaterStart
        } else if self.start_s < own_start_s || self.is_reached_by(last_entry(log)) {
            Relation::Past
        } else {
            Relation::Lacking
        })
    }

    /// Compares with the history of a leader, which has applied all that was committed. If it has gone back, it may
    /// have written other entries in the place of the lost ones by now.
    pub(crate) fn relation_to_leader(
        &self,
        machine: &StateMachine,
        log: &LogStore,
    ) -> Result<Relation, KvError> {
        let relation = self.relation_to_log(machine, log)?;
        if relation != Relation::Past {
            return Ok(relation);
        }
        let held = log.id_at(self.index);
        machine.read(|state| {
            let is_own = held.is_none_or(|held| held.leader_id.term == self.term)
                && (self.term_id == 0
                    || state.may_have_entry(self.term_id, self.term, self.index)?);
            Ok(match is_own || self.start_s < state.restarted_at_s()? {
                true => Relation::Past,
                false => Relation::Lacking,
            })
        })
    }
}

fn term_and_index(id: Option<LogId>) -> (u64, u64) {
    id.map_or((0, 0), |id| (id.leader_id.term, id.index))
}

/// The id of the newest entry of a log, even if that entry was purged.
pub(crate) fn last_entry(log: &LogStore) -> Option<LogId> {
    let (purged, last) = log.bounds();
    last.or(purged)
}

/// What a node tells a peer about its history.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct NodePosition {
    pub(crate) applied: HistoryPosition,
    /// The end of its log. These entries prove nothing, because they may not be committed, but a takeover keeps them.
    pub(crate) last: Option<LogId>,
}

impl NodePosition {
    pub(crate) fn of(machine: &StateMachine, log: &LogStore) -> Result<Self, KvError> {
        Ok(Self {
            applied: HistoryPosition::applied_by(machine)?,
            last: last_entry(log),
        })
    }
}

/// The count of [`State::stores_on`](crate::state::State::stores_on).
pub(crate) type StoreCount = (u64, u64);

/// What the leader writes to a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StoredPosition {
    pub(crate) position: HistoryPosition,
    /// The disk had the shards of so many stores, except for those that are reported as missing.
    pub(crate) stores: StoreCount,
}

/// Seals positions, so that neither a wrong agent nor a flipped bit can stop the cluster. Only metadata nodes have it.
pub(crate) struct PositionKey([u8; 32]);

impl std::fmt::Debug for PositionKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PositionKey")
    }
}

impl PositionKey {
    pub(crate) fn derive(authority_key: &str) -> Self {
        let secret = qsfs_proto::text::compact(authority_key);
        Self(blake3::derive_key(KEY_CONTEXT, secret.as_bytes()))
    }

    pub(crate) fn seal(&self, stored: &StoredPosition) -> String {
        let HistoryPosition {
            start_s,
            term,
            index,
            term_id,
            time_ms,
        } = stored.position;
        let (stores_start_s, stores) = stored.stores;
        let magic = MAGIC.escape_ascii();
        let text = format!(
            "{magic} {start_s} {term} {index} {term_id} {time_ms} {stores_start_s} {stores}"
        );
        format!("{text} {}", blake3::keyed_hash(&self.0, text.as_bytes()))
    }

    /// Returns `None` unless a metadata node with this key has written the text.
    pub(crate) fn open(&self, sealed: &str) -> Option<StoredPosition> {
        let (text, seal) = sealed.rsplit_once(' ')?;
        // Hashes are compared in constant time.
        if blake3::Hash::from_hex(seal).ok()? != blake3::keyed_hash(&self.0, text.as_bytes()) {
            return None;
        }
        let mut words = text.split(' ');
        words.next().filter(|first| first.as_bytes() == MAGIC)?;
        let mut number = || words.next()?.parse().ok();
        Some(StoredPosition {
            position: HistoryPosition {
                start_s: number()?,
                term: number()?,
                index: number()?,
                term_id: number()?,
                time_ms: number()?,
            },
            stores: (number()?, number()?),
        })
    }
}

/// Whether a leader's log has an entry `id` that rules out the entry that this node has applied. A leader has all
/// committed entries, so one of the two nodes has gone back. `held` is this node's own entry at the index of `id`.
pub(crate) fn contradicts_applied(id: LogId, held: Option<LogId>, applied: LogId) -> bool {
    let is_replaced = id.leader_id > applied.leader_id || held.is_some_and(|held| held != id);
    (id.index <= applied.index && is_replaced)
        || (id.index >= applied.index && id.leader_id < applied.leader_id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use openraft::CommittedLeaderId;
    use qsfs_proto::internal::POSITION_BYTES_MAX;

    const GOLDEN: &str = "QSFSPOS1 70 69 68 67 66 65 64 \
                          5157abc0a83e55afc08c78df779a9b76edef0eb1f8b7881610d65b6e53bc23b5";

    fn stored(number: u64) -> StoredPosition {
        StoredPosition {
            position: HistoryPosition {
                start_s: number,
                term: number - 1,
                index: number - 2,
                term_id: number - 3,
                time_ms: number - 4,
            },
            stores: (number - 5, number - 6),
        }
    }

    #[test]
    fn version_1_opens_and_the_longest_position_fits_into_its_file() {
        let key = PositionKey::derive("two\r\nlines");
        assert_eq!(key.seal(&stored(70)), GOLDEN);
        assert_eq!(key.open(GOLDEN), Some(stored(70)));
        assert!(key.seal(&stored(u64::MAX)).len() <= POSITION_BYTES_MAX);
    }

    #[test]
    fn an_agent_can_neither_invent_nor_change_a_position() {
        let key = PositionKey::derive("authority");
        assert_eq!(
            key.open(&PositionKey::derive("agent").seal(&stored(70))),
            None
        );
        let sealed = key.seal(&stored(70));
        for at in 0..sealed.len() {
            assert_eq!(key.open(&sealed[..at]), None);
            let mut damaged = sealed.clone().into_bytes();
            damaged[at] ^= 1;
            assert_eq!(key.open(&String::from_utf8_lossy(&damaged)), None, "{at}");
        }
    }

    #[test]
    fn a_leader_may_replace_only_entries_that_are_not_applied() {
        let id = |term, index| LogId::new(CommittedLeaderId::new(term, 1), index);
        let applied = id(5, 100);
        for (sent, held, expected) in [
            (id(5, 100), Some(id(5, 100)), false),
            (id(4, 80), Some(id(4, 80)), false),
            (id(4, 80), None, false),
            (id(6, 101), Some(id(5, 101)), false),
            (id(6, 100), Some(id(5, 100)), true),
            (id(6, 90), None, true),
            (id(3, 80), Some(id(4, 80)), true),
            (id(4, 120), None, true),
        ] {
            assert_eq!(contradicts_applied(sent, held, applied), expected, "{sent}");
        }
    }
}
