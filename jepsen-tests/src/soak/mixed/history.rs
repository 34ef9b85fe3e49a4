//! The states that the volume has had, and the check that every byte that a mount returned is true in one of them.
//!
//! States are kept in the order of time. After a restore, the state that the volume returned to is recorded once more,
//! and the abandoned states stay: a mount that has not noticed the restore may still show one.

use crate::soak::compare::relative_path;
use crate::soak::contents::{ExpectedContents, SeedRanges, origin};
use crate::soak::model::VolumeModel;
use crate::soak::plan::FilePlace;
use anyhow::bail;
use parking_lot::Mutex;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

/// Most states that are kept. No mount stays that far behind, because a mount that has stopped is soon replaced.
const STATES_MAX: usize = 1_500;
/// Most reads that wait for [`StateHistory::judge_doubts`].
const DOUBTS_MAX: usize = 64;

/// The position of a state in the history.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StateNumber(pub(super) u64);

/// What a mount returned for a file, from its beginning.
#[derive(Debug)]
pub(super) struct FileRead {
    pub(super) machine: &'static str,
    /// The name under which the file was opened.
    pub(super) place: FilePlace,
    pub(super) bytes: Vec<u8>,
}

/// All states that the volume has had, in the order of time. Clones share the history.
#[derive(Debug, Clone)]
pub(super) struct StateHistory(Arc<Mutex<SharedHistory>>);

#[derive(Debug)]
struct SharedHistory {
    /// Never empty. The newest comes first.
    states: VecDeque<(StateNumber, Arc<VolumeModel>)>,
    doubts: Vec<FileRead>,
}

impl StateHistory {
    pub(super) fn new(first: VolumeModel) -> Self {
        Self(Arc::new(Mutex::new(SharedHistory {
            states: [(StateNumber::default(), Arc::new(first))].into(),
            doubts: Vec::new(),
        })))
    }

    pub(super) fn record(&self, state: &VolumeModel) {
        let states = &mut self.0.lock().states;
        let number = StateNumber(states[0].0.0 + 1);
        states.push_front((number, Arc::new(state.clone())));
        states.truncate(STATES_MAX);
    }

    pub(super) fn newest(&self) -> (StateNumber, Arc<VolumeModel>) {
        self.0.lock().states[0].clone()
    }

    /// The states from the newest one back to `oldest`.
    pub(super) fn back_to(&self, oldest: StateNumber) -> Vec<(StateNumber, Arc<VolumeModel>)> {
        let shared = self.0.lock();
        let wanted = shared.states.iter();
        let wanted = wanted.take_while(|(number, _)| *number >= oldest);
        wanted.cloned().collect()
    }

    /// Checks a read that was made while steps were carried out. If it may have seen a step that is not recorded yet,
    /// it waits for [`Self::judge_doubts`].
    pub(super) fn witness(&self, read: FileRead) {
        if self.first_foreign_byte(&read).is_some() {
            let doubts = &mut self.0.lock().doubts;
            doubts.push(read);
            doubts.truncate(DOUBTS_MAX);
        }
    }

    /// Judges the reads that had to wait. All steps must be recorded.
    pub(super) fn judge_doubts(&self) -> anyhow::Result<()> {
        let doubts = std::mem::take(&mut self.0.lock().doubts);
        doubts.iter().try_for_each(|read| self.judge(read))
    }

    /// Fails if a byte was never at its offset in a file that has had this name.
    pub(super) fn judge(&self, read: &FileRead) -> anyhow::Result<()> {
        let Some(offset) = self.first_foreign_byte(read) else {
            return Ok(());
        };
        bail!(
            "{} returns foreign bytes for {} from offset {offset} on: {}",
            read.machine,
            relative_path(read.place).display(),
            self.describe(&read.bytes[offset..])
        )
    }

    /// A read is not atomic, so it may mix versions of a file. It may also hold zeroes where the file was cut
    /// meanwhile, because the kernel fills up the pages of a short read.
    fn first_foreign_byte(&self, read: &FileRead) -> Option<usize> {
        let states = self.back_to(StateNumber::default());
        let newest = &states[0].1.tree;
        let file = newest.file(read.place);
        if file.is_some_and(|file| all_bytes(newest.contents(file)) == read.bytes) {
            return None;
        }
        let mut foreign: Vec<usize> = (0..read.bytes.len()).collect();
        foreign.retain(|at| read.bytes[*at] != 0);
        let mut files = BTreeSet::new();
        let mut tried = BTreeSet::new();
        for (_, named) in &states {
            let Some(file) = named.tree.file(read.place) else {
                continue;
            };
            if !files.insert(file) {
                continue;
            }
            let versions = states.iter();
            for version in versions.filter_map(|(_, state)| state.tree.shared_contents(file)) {
                if tried.insert(Arc::as_ptr(version)) {
                    let bytes = all_bytes(version);
                    foreign.retain(|at| bytes.get(*at) != Some(&read.bytes[*at]));
                }
                if foreign.is_empty() {
                    return None;
                }
            }
        }
        foreign.first().copied()
    }

    /// Says where these bytes belong.
    fn describe(&self, bytes: &[u8]) -> String {
        let Some((seed, offset)) = origin(bytes) else {
            return format!("{:02x?}", &bytes[..bytes.len().min(24)]);
        };
        let has_seed = |contents: &ExpectedContents| {
            let mut ranges = SeedRanges::new();
            contents.add_to(&mut ranges);
            ranges.contains_key(&seed)
        };
        let states = self.back_to(StateNumber::default());
        let owner = states.iter().rev().find_map(|(number, state)| {
            let mut files = state.tree.files();
            let (place, _) = files.find(|(_, file)| has_seed(state.tree.contents(*file)))?;
            let path = relative_path(place);
            Some(format!(
                ", which {} had in state {}",
                path.display(),
                number.0
            ))
        });
        format!(
            "they are from offset {offset} of the write with seed {seed}{}",
            owner.unwrap_or_default()
        )
    }
}

/// The bytes that a file should have.
pub(super) fn all_bytes(contents: &ExpectedContents) -> Vec<u8> {
    let mut bytes = vec![0; usize::try_from(contents.bytes()).expect("files are small")];
    contents.read(0, &mut bytes);
    bytes
}
