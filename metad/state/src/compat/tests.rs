//! Pins the names of earlier releases. This file stops compiling if one of them is removed.

#![expect(deprecated, reason = "the former names are the subject")]
#![expect(clippy::unwrap_used, reason = "tests")]

use crate::placing::{check_creation, check_leaving, place_new};
use crate::plan::index::Index;
use crate::state::command::Request;
use crate::state::known::Known;
use crate::state::kv::{Kv, KvError, MemoryKv, Pair};
use crate::state::row::Table;
use crate::state::settings::Cluster;
use crate::state::{State, Stop, Touched};
use crate::testing::policy;
use qsfs_zstor::id::BackendId;

/// A store as the first release wanted it: with `look`, and without `read_with`.
struct FirstReleaseStore;

impl Kv for FirstReleaseStore {
    fn look(&self, key: &[u8], see: &mut dyn FnMut(&[u8])) -> Result<bool, KvError> {
        see(key);
        Ok(true)
    }

    fn range(&self, _: &[u8], _: &[u8], _: usize) -> Result<Vec<Pair>, KvError> {
        Ok(Vec::new())
    }
}

#[test]
fn former_names_still_work() {
    let _: Option<(Request, Cluster, Stop, Touched)> = None;
    let _: fn(&Index) -> Option<(&String, usize)> = Index::stuck;
    let _ = (Index::is_whole, Index::retry_stuck);
    assert_eq!(Table::Doomed as u8, b'D');

    let mut state = State::noting(MemoryKv::default(), Known);
    let Known = state.take_known();
    assert!(state.take_noted().is_empty());
    assert!(state.doomed_volumes().unwrap().is_empty());
    assert_eq!(state.began_anew_s().unwrap(), 0);

    assert!(!MemoryKv::default().look(b"key", &mut |_| ()).unwrap());
    assert_eq!(
        FirstReleaseStore.get(b"key").unwrap(),
        Some(b"key".to_vec())
    );

    let _: String = check_creation(&policy(), &[]).unwrap_err();
    let _: String = place_new(&policy(), 1, &[]).unwrap_err();
    assert_eq!(check_leaving(BackendId(1), &[], &[]), Ok::<(), String>(()));
}
