//! What the state keeps so that it can be compared with its witnesses: the ids of its terms, how many shards each
//! backend has ever got, and which were the newest.
//!
//! A node that is restored from an image repeats the terms and indexes of the entries that it has lost. So each leader
//! gives its term a random id, and a witness that names another id has seen another history.

use super::State;
use super::kv::{Kv, KvError, RowKey};
use super::row::{Key, Table};
use super::settings::single;
use qsfs_types::internal::DatafileSpan;
use qsfs_zstor::id::BackendId;
use qsfs_zstor::record::EncodingRecord;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Only so many terms are remembered. A disk that is there gets a newer position in each of them.
const TERMS_MAX: usize = 256;
/// The datafiles of so many stores are remembered for each backend. That covers the seconds by which the position on a
/// disk is behind, even during a rebuild of small datafiles.
const RECENT_STORES: u64 = 1_024;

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

fn recent_store_key(backend: BackendId, count: u64) -> RowKey {
    let key = Key::of(Table::RecentStore).number(backend.0);
    key.number(count % RECENT_STORES).done()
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

/// Notes that records of one volume now rely on shards that these backends have just stored.
pub(super) fn count_store<K: Kv>(
    state: &mut State<K>,
    records: &[EncodingRecord],
    backends: impl IntoIterator<Item = BackendId>,
) -> Result<(), KvError> {
    let ids = || records.iter().map(|record| record.datafile);
    let (Some(one), Some(first), Some(last)) = (records.first(), ids().min(), ids().max()) else {
        return Ok(());
    };
    let volume = one.volume;
    count_span(
        state,
        DatafileSpan {
            volume,
            first,
            last,
        },
        backends,
    )
}

fn count_span<K: Kv>(
    state: &mut State<K>,
    span: DatafileSpan,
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
        state.put_row(recent_store_key(backend, count), &span);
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

    /// The datafiles of which a backend has got shards since [`Self::stores_on`] was `since`. It is empty if that is no
    /// longer known.
    #[doc(hidden)]
    pub fn stored_since(
        &self,
        backend: BackendId,
        (since_start_s, since): (u64, u64),
    ) -> Result<Vec<DatafileSpan>, KvError> {
        let (start_s, count) = self.stores_on(backend)?;
        // No count covers the shards from before the first one, or those of another history.
        if since == 0 || since_start_s != start_s || count.saturating_sub(since) > RECENT_STORES {
            return Ok(Vec::new());
        }
        let rows = (since..count).map(|count| self.row(&recent_store_key(backend, count)));
        let spans: Option<Vec<_>> = rows.collect::<Result<_, _>>()?;
        Ok(spans.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::state::kv::MemoryKv;
    use qsfs_zstor::id::{DatafileId, VolumeId};

    fn span(id: u64) -> DatafileSpan {
        DatafileSpan {
            volume: VolumeId::from_bytes([1; 16]),
            first: DatafileId(id),
            last: DatafileId(id),
        }
    }

    #[test]
    fn the_newest_stores_are_named_completely_or_not_at_all() {
        let mut state = State::new(MemoryKv::default());
        let one = BackendId(1);
        begin_term(&mut state, 1, 7, 1).unwrap();
        count_span(&mut state, span(1), [one]).unwrap();
        assert_eq!(state.stored_since(one, (0, 0)).unwrap(), []);
        for id in 2..=2_000 {
            count_span(&mut state, span(id), [one]).unwrap();
        }
        let since = |count| state.stored_since(one, count).unwrap();
        assert_eq!(since((0, 1_998)), [span(1_999), span(2_000)]);
        assert_eq!(since((0, 976)), Vec::from_iter((977..=2_000).map(span)));
        assert_eq!(since((0, 975)), []);
        assert_eq!(since((500, 1_998)), []);
    }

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
        count_span(&mut state, span(1), [one]).unwrap();
        assert_eq!(state.stores_on(one).unwrap(), (0, 0));
        begin_term(&mut state, 1, 7, 1).unwrap();
        count_span(&mut state, span(1), [one, one]).unwrap();
        assert_eq!(state.stores_on(one).unwrap(), (0, 1));
        state.put_restarted_at_s(500);
        assert_eq!(state.term_id().unwrap(), None);
        count_span(&mut state, span(1), [one]).unwrap();
        assert_eq!(state.stores_on(one).unwrap(), (500, 2));
        assert_eq!(state.level_in_use().unwrap(), 16);
    }
}
