//! Random commands against a model of retention that stores each state as a plain set of datafiles.

use super::cases::{commit, head};
use super::retention::{BACKENDS, HOUR_MS, release, retain, wait};
use super::*;
use crate::state::retention::RecordView;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Clone)]
enum RetentionOp {
    Push { is_checkpoint: bool },
    CommitData,
    Release(u64),
    Abandon(u64),
    WaitHours(u64),
    RetainHours(u64),
    RollBack(usize),
}

fn ops() -> impl Strategy<Value = RetentionOp> {
    prop_oneof![
        3 => any::<bool>().prop_map(|is_checkpoint| RetentionOp::Push { is_checkpoint }),
        3 => Just(RetentionOp::CommitData),
        5 => any::<u64>().prop_map(RetentionOp::Release),
        1 => any::<u64>().prop_map(RetentionOp::Abandon),
        4 => (0..4_u64).prop_map(RetentionOp::WaitHours),
        1 => (0..8_u64).prop_map(RetentionOp::RetainHours),
        1 => any::<usize>().prop_map(RetentionOp::RollBack),
    ]
}

struct RetentionRun {
    cluster: MemoryCluster,
    epoch: Epoch,
    last_id: u64,
    present: BTreeSet<u64>,
    /// The time and the datafiles of each retained state.
    states: BTreeMap<u64, (u64, BTreeSet<u64>)>,
}

impl RetentionRun {
    fn add(&mut self, stream: Stream, recover_from: Option<u64>) {
        self.last_id += 1;
        let id = self.last_id;
        let new_head = recover_from.and_then(|first| head(id, first));
        let records = vec![record(id, stream, &BACKENDS)];
        self.cluster
            .mutate(commit(self.epoch, records, new_head))
            .unwrap();
        self.present.insert(id);
    }

    fn step(&mut self, op: &RetentionOp) {
        let volume = self.cluster.state().volume(VOLUME).unwrap().unwrap();
        let any_id = |chosen| 1 + chosen % (self.last_id + 1);
        let before = self.present.clone();
        match *op {
            RetentionOp::Push { is_checkpoint } => {
                let first =
                    Some(volume.head.recover_from.0).filter(|first| *first > 0 && !is_checkpoint);
                self.add(Stream::Meta, first.or(Some(self.last_id + 1)));
            }
            RetentionOp::CommitData => self.add(Stream::Data, None),
            RetentionOp::Release(chosen) => {
                let id = any_id(chosen);
                if self.cluster.mutate(release(self.epoch, [id])).is_ok() {
                    self.present.remove(&id);
                }
            }
            RetentionOp::Abandon(chosen) => {
                let stored = self
                    .cluster
                    .state()
                    .record(VOLUME, DatafileId(any_id(chosen)))
                    .unwrap();
                let records = stored.into_iter().collect();
                let abandon = Mutation::AbandonStripes {
                    volume: VOLUME,
                    epoch: self.epoch,
                    records,
                };
                drop(self.cluster.mutate(abandon));
            }
            RetentionOp::WaitHours(hours) => {
                let retain_ms = self.cluster.state().retain_ms(VOLUME).unwrap();
                wait(&mut self.cluster, hours * HOUR_MS);
                self.follow_states(&before);
                self.check_newest_is_present(hours > 0 && retain_ms > 0);
            }
            RetentionOp::RetainHours(hours) => retain(&mut self.cluster, hours * HOUR_MS),
            RetentionOp::RollBack(chosen) => {
                if let Some((number, (_, ids))) =
                    self.states.iter().nth(chosen % self.states.len().max(1))
                {
                    let roll_back = Mutation::RollBack {
                        volume: VOLUME,
                        state: *number,
                        takeover: true,
                    };
                    self.cluster.mutate(roll_back).unwrap();
                    self.present.clone_from(ids);
                    self.epoch = self.cluster.acquire(1, false).unwrap();
                }
            }
        }
        self.follow_states(&before);
    }

    /// Adds the new states to the model, and checks that only states that are old enough have left.
    fn follow_states(&mut self, before: &BTreeSet<u64>) {
        let state = self.cluster.state();
        let listed = state.retained_states(VOLUME, 0, usize::MAX).unwrap();
        for found in &listed {
            let ids = if found.rolled_back_to_ms.is_some() {
                &self.present
            } else {
                before
            };
            self.states
                .entry(found.number)
                .or_insert((found.time_ms, ids.clone()));
        }
        let retain_ms = state.retain_ms(VOLUME).unwrap();
        let oldest = listed.first().map_or(u64::MAX, |oldest| oldest.number);
        let kept = self.states.split_off(&oldest);
        if !self.states.is_empty() && retain_ms > 0 {
            assert!(
                listed[0].time_ms + retain_ms <= self.cluster.now_ms,
                "a state expired early"
            );
        }
        self.states = kept;
    }

    /// After an hour, no committed head may be missing from the states.
    fn check_newest_is_present(&self, is_due: bool) {
        let state = self.cluster.state();
        let volume = state.volume(VOLUME).unwrap().unwrap();
        if is_due && state.retain_ms(VOLUME).unwrap() > 0 && volume.head.datafile.0 > 0 {
            let newest = state
                .retained_states(VOLUME, 0, usize::MAX)
                .unwrap()
                .pop()
                .unwrap();
            assert_eq!(newest.head, volume.head);
        }
    }

    fn check(&self, is_settled: bool) {
        let state = self.cluster.state();
        let stored = state
            .records_after(VOLUME, DatafileId(0), usize::MAX)
            .unwrap();
        let ids = |view| -> BTreeSet<_> {
            let shown = stored
                .iter()
                .filter(|record| state.is_in_view(view, record).unwrap());
            shown.map(|record| record.datafile.0).collect()
        };
        let held_above = DatafileId(u64::MAX);
        assert_eq!(ids(RecordView::Present { held_above }), self.present);
        let bytes = |count: usize| count as u64 * 100;
        let mut needed = self.present.clone();
        let mut later: Option<(u64, &BTreeSet<u64>)> = None;
        for (number, (_, expected)) in self.states.iter().rev() {
            assert_eq!(ids(RecordView::State(*number)), *expected, "state {number}");
            let found = state.retained_state(VOLUME, *number).unwrap().unwrap();
            assert_eq!(found.bytes, bytes(expected.len()));
            assert_eq!(
                found.frees_bytes,
                bytes(expected.difference(&needed).count())
            );
            if let Some((later, ids)) = later {
                let later = state.retained_state(VOLUME, later).unwrap().unwrap();
                assert_eq!(later.added_bytes, bytes(ids.difference(expected).count()));
                assert_eq!(later.removed_bytes, bytes(expected.difference(ids).count()));
            }
            later = Some((*number, expected));
            needed.extend(expected);
        }
        assert!(
            stored
                .iter()
                .all(|record| state.tombstone_of(record).unwrap().is_none())
        );
        let held_bytes = state.retention(VOLUME).unwrap().held_bytes;
        assert_eq!(held_bytes, bytes(stored.len() - self.present.len()));
        if is_settled {
            assert_eq!(ids(RecordView::All), needed, "records were not freed");
        }
    }
}

proptest! {
    #[test]
    fn every_retained_state_keeps_exactly_its_records(ops in prop::collection::vec(ops(), 1..80)) {
        let mut cluster = MemoryCluster::new();
        let epoch = cluster.acquire(1, false).unwrap();
        retain(&mut cluster, 5 * HOUR_MS);
        let mut run = RetentionRun { cluster, epoch, last_id: 0, present: BTreeSet::new(), states: BTreeMap::new() };
        for op in &ops {
            run.step(op);
            run.check(matches!(op, RetentionOp::WaitHours(_)));
        }
        prop_assert!(run.cluster.replayed(7) == run.cluster.kv);
    }
}
