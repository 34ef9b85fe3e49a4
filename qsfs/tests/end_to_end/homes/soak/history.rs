//! The model of the soak test: every state that the volume has had, and its pushes. Pure: no I/O.

use crate::homes::album::FoundPhotos;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Pushes are numbered from 0. No set of photos may occur twice.
#[derive(Default)]
pub(super) struct AlbumHistory {
    /// Each state since the first push, with the newest push that it includes.
    states: BTreeMap<BTreeSet<u64>, usize>,
    /// The time at which `qsfs sync` returned, by push.
    pushed_ms: Vec<u64>,
}

impl AlbumHistory {
    pub(super) fn last_push(&self) -> Option<usize> {
        self.pushed_ms.len().checked_sub(1)
    }

    /// Notes a state between two pushes. The disks may give it, because compaction pushes at any time.
    pub(super) fn changed(&mut self, photos: &BTreeSet<u64>) {
        if let Some(push) = self.last_push() {
            self.states.insert(photos.clone(), push);
        }
    }

    pub(super) fn pushed(&mut self, photos: &BTreeSet<u64>, time_ms: u64) {
        self.pushed_ms.push(time_ms);
        self.changed(photos);
    }

    /// Returns the newest push that survives according to the field `safe_state` of the status.
    pub(super) fn promised(&self, safe_state: &Value) -> Option<usize> {
        if safe_state.is_null() {
            return self.last_push();
        }
        let safe_ms = safe_state["time_ms"].as_u64()?;
        self.pushed_ms
            .iter()
            .rposition(|time_ms| *time_ms <= safe_ms)
    }

    /// Returns the newest push that an extraction includes, if it is a whole state and not older than `oldest`.
    pub(super) fn accept(&self, found: &FoundPhotos, oldest: usize) -> Option<usize> {
        let push = *self.states.get(&found.complete)?;
        (found.incomplete == 0 && push >= oldest).then_some(push)
    }

    /// Whether an extraction has all photos of this push that are still among the `present` ones.
    pub(super) fn has_kept_photos(
        &self,
        found: &FoundPhotos,
        push: usize,
        present: &BTreeSet<u64>,
    ) -> bool {
        let mut states = self.states.iter().filter(|(_, other)| **other == push);
        states.any(|(photos, _)| (photos & present).is_subset(&found.complete))
    }

    /// Whether an extraction is a state from push `oldest` on, and only photos that were added later are incomplete.
    pub(super) fn lacks_only_later_photos(&self, found: &FoundPhotos, oldest: usize) -> bool {
        let mut later = self
            .states
            .iter()
            .filter(|(_, push)| **push >= oldest)
            .map(|(photos, _)| photos);
        let newest_pushed = later.clone().filter_map(BTreeSet::last).min();
        later.any(|photos| {
            let lacking = photos - &found.complete;
            found.complete.is_subset(photos)
                && lacking.len() == found.incomplete
                && lacking.first() > newest_pushed
        })
    }
}

#[test]
fn older_incomplete_and_invented_states_are_rejected() {
    let mut history = AlbumHistory::default();
    history.pushed(&[1, 2].into(), 100);
    history.changed(&[1, 2, 3].into());
    history.pushed(&[2, 3].into(), 200);
    let accept = |photos: &[u64], incomplete, oldest| {
        let complete = photos.iter().copied().collect();
        history.accept(
            &FoundPhotos {
                complete,
                incomplete,
            },
            oldest,
        )
    };
    assert_eq!(accept(&[2, 3], 0, 0), Some(1));
    assert_eq!(accept(&[1, 2, 3], 0, 0), Some(0));
    assert_eq!(accept(&[1, 2, 3], 0, 1), None);
    assert_eq!(accept(&[2, 3], 1, 0), None);
    assert_eq!(accept(&[3], 0, 0), None);
    assert_eq!(accept(&[], 0, 0), None);
    let without_third = FoundPhotos {
        complete: [2].into(),
        incomplete: 1,
    };
    assert!(history.lacks_only_later_photos(&without_third, 0));
    assert!(!history.lacks_only_later_photos(&without_third, 1));

    assert_eq!(history.promised(&Value::Null), Some(1));
    assert_eq!(history.promised(&json!({"time_ms": 199})), Some(0));
    assert_eq!(history.promised(&json!({"time_ms": null})), None);
}
