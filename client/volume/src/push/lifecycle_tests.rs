//! Runs the push queue against random failures, and checks that every datafile is committed, in the right order.

use super::*;
use proptest::prelude::*;

fn data(id: u64) -> Sealed {
    Sealed {
        id: DatafileId(id),
        stream: Stream::Data,
        checkpoint: false,
        barrier: DatafileId(0),
        dead: Vec::new(),
    }
}

fn meta(id: u64, barrier: u64, checkpoint: bool) -> Sealed {
    Sealed {
        stream: Stream::Meta,
        checkpoint,
        barrier: DatafileId(barrier),
        ..data(id)
    }
}

/// What metad would hold.
#[derive(Default)]
struct World {
    committed: Vec<DatafileId>,
    head: Head,
    transferring: BTreeSet<DatafileId>,
    files: BTreeMap<DatafileId, Sealed>,
}

impl World {
    fn commit(&mut self, batch: &[DatafileId], head: Option<Head>) {
        for id in batch {
            let file = &self.files[id];
            if file.stream == Stream::Meta {
                for (other, named) in &self.files {
                    if named.stream == Stream::Data && *other <= file.barrier {
                        assert!(
                            self.committed.contains(other),
                            "meta {id} before data {other}"
                        );
                    }
                }
                let head = head.expect("a meta commit moves the head");
                assert!(head.datafile > self.head.datafile, "the head goes forward");
                assert!(head.recover_from >= self.head.recover_from);
                self.head = head;
            }
            assert!(!self.committed.contains(id), "{id} committed twice");
            self.committed.push(*id);
        }
    }
}

fn drive(files: Vec<Sealed>, faults: &[u8]) {
    let mut world = World::default();
    let mut core = Lifecycle::new(Head::default(), 2);
    if faults.len().is_multiple_of(2) {
        core = core.oldest_first();
    }
    let mut events: Vec<PushEvent> = files.iter().cloned().map(PushEvent::Sealed).rev().collect();
    world.files = files.into_iter().map(|file| (file.id, file)).collect();
    let mut faults = faults.iter().copied().chain(std::iter::repeat(255));
    let mut now = 0;
    let mut marked = BTreeSet::new();
    for _ in 0..10_000 {
        let Some(event) = events.pop() else { break };
        for action in core.step(now, event) {
            let fault = faults.next().unwrap_or(255);
            match action {
                PushAction::Transfer(id) => {
                    assert!(
                        world.transferring.insert(id),
                        "{id} is being transferred already"
                    );
                    assert!(world.transferring.len() <= 2, "bounded");
                    world.transferring.remove(&id);
                    if fault < 80 {
                        events.push(PushEvent::TransferFailed(id));
                    } else {
                        events.insert(0, PushEvent::Stored(id));
                        events.push(PushEvent::Encoded(id));
                    }
                }
                PushAction::Commit { batch, head } => match fault {
                    0..20 => events.push(PushEvent::CommitFailed(batch)),
                    20..40 => events.push(PushEvent::CommitRefused(batch)),
                    40..80 => events.push(PushEvent::CommitUnknown(batch)),
                    80..120 => {
                        world.commit(&batch, head);
                        events.push(PushEvent::CommitUnknown(batch));
                    }
                    _ => {
                        world.commit(&batch, head);
                        events.insert(0, PushEvent::Committed(batch));
                    }
                },
                PushAction::Ask(batch) if fault < 60 => events.push(PushEvent::AskFailed(batch)),
                PushAction::Ask(batch) => {
                    let present = batch
                        .iter()
                        .copied()
                        .filter(|id| world.committed.contains(id))
                        .collect();
                    events.push(PushEvent::Answered { batch, present });
                }
                PushAction::Committed(ids) => {
                    for id in ids {
                        assert!(world.committed.contains(&id) && marked.insert(id));
                    }
                }
                PushAction::Release { meta_before, .. } => {
                    assert_eq!(meta_before, world.head.recover_from)
                }
                PushAction::WakeAt(at) => {
                    if events.is_empty() {
                        now = at;
                        events.push(PushEvent::Tick);
                    }
                }
            }
        }
    }
    assert_eq!(core.waiting(), 0, "everything ends committed");
    assert_eq!(world.committed.len(), world.files.len());
    assert_eq!(core.head(), world.head);
    assert_eq!(marked.len(), world.files.len());
}

proptest! {
    #[test]
    fn whatever_fails_all_is_committed_once_in_order(
        kinds in proptest::collection::vec(0_u8..4, 1..24),
        faults in proptest::collection::vec(any::<u8>(), 0..200),
    ) {
        let files = kinds.iter().zip(1_u64..).map(|(kind, id)| match kind {
            0 => meta(id, id, false),
            1 => meta(id, id, true),
            _ => data(id),
        }).collect();
        drive(files, &faults);
    }
}

#[test]
fn the_oldest_datafile_has_the_link_until_it_is_nearly_stored() {
    let mut core = Lifecycle::new(Head::default(), 2).oldest_first();
    let transfer = |id| PushAction::Transfer(DatafileId(id));
    assert_eq!(core.step(0, PushEvent::Sealed(data(1))), [transfer(1)]);
    assert_eq!(core.step(0, PushEvent::Sealed(data(2))), []);
    assert_eq!(core.step(0, PushEvent::Sealed(data(3))), []);
    assert!(core.nearly_stored(DatafileId(1)) && !core.nearly_stored(DatafileId(1)));
    assert_eq!(core.step(0, PushEvent::Tick), [transfer(2)]);
    // The third datafile does not take the place of the first, whose retry does not wait for the second.
    assert_eq!(
        core.step(0, PushEvent::TransferFailed(DatafileId(1))),
        [PushAction::WakeAt(BACKOFF_FIRST_MS)]
    );
    assert_eq!(core.step(BACKOFF_FIRST_MS, PushEvent::Tick), [transfer(1)]);
}

#[test]
fn a_fenced_writer_starts_nothing() {
    let mut core = Lifecycle::new(Head::default(), 2);
    assert_eq!(core.step(0, PushEvent::Fenced), []);
    assert_eq!(core.step(0, PushEvent::Sealed(data(1))), []);
    assert_eq!(core.step(1_000_000, PushEvent::Tick), []);
}

#[test]
fn a_lost_answer_is_asked_for_and_never_committed_blindly_again() {
    let mut core = Lifecycle::new(Head::default(), 2);
    core.step(0, PushEvent::Sealed(data(1)));
    let one = vec![DatafileId(1)];
    assert_eq!(
        core.step(0, PushEvent::Stored(DatafileId(1))),
        [PushAction::Commit {
            batch: one.clone(),
            head: None
        }]
    );
    assert_eq!(
        core.step(0, PushEvent::CommitUnknown(one.clone())),
        [PushAction::WakeAt(BACKOFF_FIRST_MS)]
    );
    assert_eq!(
        core.step(BACKOFF_FIRST_MS, PushEvent::Tick),
        [PushAction::Ask(one.clone())]
    );
    let present = one.iter().copied().collect();
    assert_eq!(
        core.step(
            BACKOFF_FIRST_MS,
            PushEvent::Answered {
                batch: one.clone(),
                present
            }
        ),
        [PushAction::Committed(one)]
    );
}

#[test]
fn waits_double_and_end_at_the_longest() {
    let mut backoff = RETRY_BACKOFF;
    let waits_ms = [(); 41].map(|()| millis(backoff.next_pause()));
    assert_eq!(waits_ms[0], BACKOFF_FIRST_MS);
    assert_eq!(waits_ms[1], 2 * BACKOFF_FIRST_MS);
    assert_eq!(waits_ms[40], BACKOFF_MAX_MS);
}

/// Returns a queue whose journal 9 is being committed together with the checkpoint 5.
fn carrying() -> (Lifecycle, Vec<DatafileId>) {
    let head = |datafile, recover_from| Head {
        datafile: DatafileId(datafile),
        recover_from: DatafileId(recover_from),
    };
    let mut core = Lifecycle::new(head(7, 1), 2);
    core.carry(DatafileId(5));
    assert_eq!((core.step(0, PushEvent::Tick), core.waiting()), (vec![], 0));
    core.step(0, PushEvent::Sealed(meta(9, 0, false)));
    let batch = vec![DatafileId(5), DatafileId(9)];
    let commit = PushAction::Commit {
        batch: batch.clone(),
        head: Some(head(9, 5)),
    };
    assert_eq!(core.step(0, PushEvent::Stored(DatafileId(9))), [commit]);
    (core, batch)
}

#[test]
fn a_journal_goes_on_without_a_checkpoint_that_was_refused() {
    let (mut core, batch) = carrying();
    core.step(0, PushEvent::CommitRefused(batch));
    core.step(BACKOFF_MAX_MS, PushEvent::Tick);
    let actions = core.step(BACKOFF_MAX_MS, PushEvent::Stored(DatafileId(9)));
    assert!(
        matches!(&actions[..], [PushAction::Commit { batch, .. }] if *batch == [DatafileId(9)])
    );
    core.step(BACKOFF_MAX_MS, PushEvent::Committed(vec![DatafileId(9)]));
    assert_eq!((core.head().recover_from.0, core.is_carrying()), (1, false));
}

/// metad refuses every later head of a writer that has missed such a commit.
#[test]
fn a_refused_checkpoint_counts_if_an_earlier_commit_of_it_has_arrived() {
    let (mut core, batch) = carrying();
    core.refuse_carried(&batch);
    core.step(0, PushEvent::CommitUnknown(vec![DatafileId(9)]));
    let actions = core.step(BACKOFF_MAX_MS, PushEvent::Tick);
    assert_eq!(actions, [PushAction::Ask(batch.clone())]);
    let present = batch.iter().copied().collect();
    core.step(BACKOFF_MAX_MS, PushEvent::Answered { batch, present });
    assert_eq!((core.head().recover_from.0, core.is_carrying()), (5, false));
}
