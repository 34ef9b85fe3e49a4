//! What the state keeps so that it can be compared with its witnesses: the ids of its terms, and how many shards each
//! backend has ever got.
//!
//! A node that is restored from an image repeats the terms and indexes of the entries that it has lost. So each leader
//! gives its term a random id, and a witness that names another id has seen another history.

use super::State;
use super::kv::{Kv, KvError, RowKey};
use super::settings::single;
use qsfs_zstor::id::BackendId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Only so many terms are remembered. A disk that is there gets a newer position in each of them.
const TERMS_MAX: usize = 256;

/// The terms since the cluster last started again, the oldest first.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Terms {
    start_s: u64,
    begun: Vec<BegunTerm>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct BegunTerm {
    term: u64,
    id: u64,
    /// No entry of an earlier term has a higher index.
    index: u64,
}

fn terms_key() -> RowKey {
    single("terms")
}

fn stores_key(backend: BackendId) -> RowKey {
    single(&format!("stores-{backend}"))
}

pub(super) fn begin_term<K: Kv>(
    state: &mut State<K>,
    term: u64,
    id: u64,
    index: u64,
) -> Result<(), KvError> {
    let mut terms = state.terms()?;
    if terms.begun.last().is_none_or(|last| last.id != id) {
        terms.begun.push(BegunTerm { term, id, index });
        let surplus = terms.begun.len().saturating_sub(TERMS_MAX);
        terms.begun.drain(..surplus);
        state.put_row(terms_key(), &terms);
    }
    Ok(())
}

/// Notes that a record now relies on shards that these backends have just stored.
pub(super) fn count_store<K: Kv>(
    state: &mut State<K>,
    backends: impl IntoIterator<Item = BackendId>,
) -> Result<(), KvError> {
    // Nodes of an older version must apply the command in the same way.
    if !state.has_term_ids()? {
        return Ok(());
    }
    let start_s = state.restarted_at_s()?;
    for backend in BTreeSet::from_iter(backends) {
        let (_, count) = state.stores_on(backend)?;
        state.put_row(stores_key(backend), &(start_s, count + 1));
    }
    Ok(())
}

impl<K: Kv> State<K> {
    fn terms(&self) -> Result<Terms, KvError> {
        let start_s = self.restarted_at_s()?;
        let terms = self.row::<Terms>(&terms_key())?;
        let present = terms.filter(|terms| terms.start_s == start_s);
        Ok(present.unwrap_or(Terms {
            start_s,
            begun: Vec::new(),
        }))
    }

    pub(super) fn has_term_ids(&self) -> Result<bool, KvError> {
        self.has(&terms_key())
    }

    /// The id of the newest term that has one, since the cluster last started again.
    #[doc(hidden)]
    pub fn term_id(&self) -> Result<Option<u64>, KvError> {
        Ok(self.terms()?.begun.last().map(|begun| begun.id))
    }

    /// Whether this history can have an entry of this term and index, at which `id` was the newest id of a term.
    #[doc(hidden)]
    pub fn may_have_entry(&self, id: u64, term: u64, index: u64) -> Result<bool, KvError> {
        let begun = self.terms()?.begun;
        if begun.iter().all(|begun| begun.id != id) {
            return Ok(begun.len() == TERMS_MAX && index <= begun[0].index);
        }
        let mut later = begun.iter().filter(|begun| begun.term > term);
        Ok(later.all(|later| index <= later.index))
    }

    /// How often records have come to rely on new shards of a backend, after the start of the cluster in which that
    /// last happened. The pair only grows.
    #[doc(hidden)]
    pub fn stores_on(&self, backend: BackendId) -> Result<(u64, u64), KvError> {
        Ok(self.row(&stores_key(backend))?.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::state::kv::MemoryKv;

    #[test]
    fn an_entry_of_a_lost_history_is_told_from_one_with_the_same_term_and_index() {
        let mut state = State::new(MemoryKv::default());
        begin_term(&mut state, 1, 111, 1).unwrap();
        // The image is from index 50. The lost history went on to index 70, and then began term 2 with the id 999.
        begin_term(&mut state, 2, 222, 51).unwrap();
        let has = |id, term, index| state.may_have_entry(id, term, index).unwrap();
        assert!(has(111, 1, 50) && has(222, 2, 80));
        assert!(has(111, 2, 52), "the new term had no id yet");
        assert!(!has(111, 1, 70));
        assert!(!has(999, 2, 80));
    }

    #[test]
    fn a_disk_that_was_away_for_more_terms_than_are_remembered_is_no_witness() {
        let mut state = State::new(MemoryKv::default());
        for term in 1..=300 {
            begin_term(&mut state, term, term, term * 10).unwrap();
        }
        assert!(state.may_have_entry(3, 3, 35).unwrap());
        assert!(!state.may_have_entry(999, 290, 2_905).unwrap());
    }

    #[test]
    fn stores_are_counted_once_all_nodes_know_how_and_grow_across_a_restore() {
        let mut state = State::new(MemoryKv::default());
        let one = BackendId(1);
        count_store(&mut state, [one]).unwrap();
        assert_eq!(state.stores_on(one).unwrap(), (0, 0));
        begin_term(&mut state, 1, 7, 1).unwrap();
        count_store(&mut state, [one, one]).unwrap();
        assert_eq!(state.stores_on(one).unwrap(), (0, 1));
        state.put_restarted_at_s(500);
        assert_eq!(state.term_id().unwrap(), None);
        count_store(&mut state, [one]).unwrap();
        assert_eq!(state.stores_on(one).unwrap(), (500, 2));
        assert_eq!(state.level_in_use().unwrap(), 16);
    }
}
