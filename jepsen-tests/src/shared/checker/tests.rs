//! For every rule, histories that the checker must reject, and similar ones that it must accept.

use super::SharedRule::{self, Appends, Availability, CloseToOpen, Locks, Names};
use crate::shared::history::MountAnswer::{self, Directory, Done, Error, File};
use crate::shared::history::MountOperation::{self, Append, Read, ReadLog, Write};
use crate::shared::history::MountRecorder;
use crate::shared::history::NameCall::{self, Create, Link, Lookup, Mkdir, Rename, Rmdir, Unlink};
use crate::shared::workload::{log_record, parse_records};
use libc::{EAGAIN, EEXIST, EIO, EISDIR, ENOENT, ENOTCONN, ENOTDIR, ESTALE};

/// One line of a history. Each machine has one program.
#[derive(Clone)]
enum HistoryStep {
    Call(usize, MountOperation, MountAnswer),
    Ask(usize, MountOperation),
    Answer(usize, MountAnswer),
    Kill(usize),
    Cut(usize),
    Heal(usize),
}
use HistoryStep::{Answer, Ask, Call, Cut, Heal, Kill};

fn broken_rules(through_kernel: bool, steps: &[HistoryStep]) -> Vec<SharedRule> {
    let recorder = MountRecorder::new(through_kernel);
    let mut asked = [0; 4];
    for step in steps.iter().cloned() {
        match step {
            Call(machine, operation, answer) => {
                recorder.answer(recorder.ask(machine, machine, operation), answer)
            }
            Ask(machine, operation) => asked[machine] = recorder.ask(machine, machine, operation),
            Answer(machine, answer) => recorder.answer(asked[machine], answer),
            Kill(machine) => recorder.begin_fault(machine, true),
            Cut(machine) => recorder.begin_fault(machine, false),
            Heal(machine) => recorder.end_fault(machine),
        }
    }
    let violations = super::check(&recorder.history());
    violations.iter().map(|violation| violation.rule).collect()
}

/// After `start`, the checker accepts the step `good`, and finds that `bad` breaks `rule` and no other one.
#[track_caller]
fn tells_apart(rule: SharedRule, start: &[HistoryStep], good: HistoryStep, bad: HistoryStep) {
    assert_eq!(broken_rules(false, &[start, &[good]].concat()), []);
    assert_eq!(broken_rules(false, &[start, &[bad]].concat()), [rule]);
}

/// After `start`, a call on machine 3 may have the answer `good`, but not `bad`.
#[track_caller]
fn answers(
    rule: SharedRule,
    start: &[HistoryStep],
    operation: MountOperation,
    good: MountAnswer,
    bad: MountAnswer,
) {
    tells_apart(
        rule,
        start,
        Call(3, operation, good),
        Call(3, operation, bad),
    );
}

fn name(call: NameCall) -> MountOperation {
    MountOperation::Name(0, call)
}

fn rename(from: usize, to: usize, replace: bool) -> MountOperation {
    name(Rename { from, to, replace })
}

fn lock(exclusive: bool) -> MountOperation {
    MountOperation::Lock {
        file: 0,
        exclusive,
        wait: false,
    }
}

fn unlock(write: Option<u64>) -> MountOperation {
    MountOperation::Unlock { file: 0, write }
}

fn records(numbers: &[u64]) -> MountAnswer {
    MountAnswer::Records {
        numbers: numbers.to_vec(),
        torn_bytes: 0,
    }
}

#[test]
fn one_machine_wins_a_race_for_a_name() {
    let link = name(Link {
        from: 1,
        inode: 7,
        to: 0,
    });
    for (call, success) in [
        (name(Create(0)), File(9)),
        (name(Mkdir(0)), Done),
        (link, Done),
        (rename(1, 0, false), Done),
    ] {
        let start = [
            Call(0, name(Create(1)), File(7)),
            Ask(0, call),
            Call(1, name(Create(0)), File(8)),
        ];
        tells_apart(Names, &start, Answer(0, Error(EEXIST)), Answer(0, success));
    }
}

#[test]
fn a_refusal_needs_its_reason() {
    let start = [
        Call(0, name(Create(0)), File(7)),
        Call(0, name(Mkdir(1)), Done),
    ];
    // The first two are what a repeated operation looks like.
    answers(Names, &start, name(Mkdir(2)), Done, Error(EEXIST));
    answers(Names, &start, name(Unlink(0)), Done, Error(ENOENT));
    answers(Names, &start, name(Unlink(0)), Done, Error(EISDIR));
    answers(Names, &start, name(Rmdir(1)), Done, Error(ENOTDIR));
    answers(
        Names,
        &start,
        name(Link {
            from: 0,
            inode: 7,
            to: 2,
        }),
        Done,
        Error(ENOENT),
    );
    answers(Names, &start, name(Unlink(1)), Error(EISDIR), Done);
    answers(Names, &start, name(Rmdir(0)), Error(ENOTDIR), Done);
    answers(Names, &start, rename(0, 1, true), Error(EISDIR), Done);
    answers(
        Names,
        &start,
        name(Link {
            from: 2,
            inode: 8,
            to: 3,
        }),
        Error(ENOENT),
        Done,
    );
}

#[test]
fn a_lookup_sees_every_answered_change() {
    answers(
        Names,
        &[Call(0, name(Mkdir(0)), Done)],
        name(Lookup(0)),
        Directory,
        Error(ENOENT),
    );
    let start = [
        Call(0, name(Create(0)), File(7)),
        Call(0, name(Create(1)), File(8)),
        Call(1, rename(1, 0, true), Done),
    ];
    answers(Names, &start, name(Lookup(0)), File(8), File(7));
    answers(Names, &start, name(Create(1)), File(9), File(8));
}

#[test]
fn a_rename_is_atomic() {
    let start = [
        Call(0, name(Create(0)), File(7)),
        Call(0, name(Create(1)), File(8)),
        Ask(0, rename(1, 0, true)),
        Kill(0),
    ];
    answers(Names, &start, name(Lookup(0)), File(7), Error(ENOENT));
    let start = [&start[..], &[Call(3, name(Lookup(0)), File(8))]].concat();
    answers(Names, &start, name(Lookup(1)), Error(ENOENT), File(8));
}

#[test]
fn only_a_kernel_lets_two_equal_renames_succeed() {
    let steps = [
        Call(0, name(Create(0)), File(7)),
        Ask(0, rename(0, 1, true)),
        Call(1, rename(0, 1, true), Done),
        Answer(0, Done),
    ];
    assert_eq!(broken_rules(true, &steps), []);
    assert_eq!(broken_rules(false, &steps), [Names]);
}

#[test]
fn an_unanswered_call_takes_effect_once_at_most() {
    let start = [
        Ask(0, name(Create(0))),
        Kill(0),
        Call(1, name(Lookup(0)), Error(ENOENT)),
        Call(1, name(Lookup(0)), File(7)),
        Call(1, name(Unlink(0)), Done),
    ];
    answers(Names, &start, name(Lookup(0)), Error(ENOENT), File(8));
}

#[test]
fn calls_fail_only_during_a_fault_of_their_machine() {
    let failure = |machine, errno| Call(machine, Write(0, 1), Error(errno));
    tells_apart(Availability, &[Cut(0)], failure(0, EIO), failure(1, EIO));
    tells_apart(Availability, &[Cut(0)], failure(0, EIO), failure(0, ESTALE));
    tells_apart(
        Availability,
        &[Cut(0), Heal(0), Kill(1)],
        failure(1, ENOTCONN),
        failure(0, EIO),
    );
    tells_apart(Availability, &[Kill(0)], Ask(0, Read(0)), Ask(1, Read(0)));
}

#[test]
fn locks_exclude_each_other() {
    let start = [Call(0, lock(false), records(&[]))];
    answers(Locks, &start, lock(false), records(&[]), Error(EAGAIN));
    answers(Locks, &start, lock(true), Error(EAGAIN), records(&[]));
}

#[test]
fn a_lock_ends_only_by_a_fault_of_its_own_machine() {
    let start = [Call(0, lock(true), records(&[])), Kill(1)];
    answers(Locks, &start, lock(false), Error(EAGAIN), records(&[]));
    let taken = Call(2, lock(true), records(&[]));
    let held = start[0].clone();
    assert_eq!(
        broken_rules(false, &[held.clone(), Kill(0), taken.clone()]),
        []
    );
    assert_eq!(
        broken_rules(false, &[held.clone(), taken.clone(), Kill(0)]),
        [Locks]
    );
    assert_eq!(
        broken_rules(false, &[Cut(0), Heal(0), held, taken]),
        [Locks]
    );
}

#[test]
fn a_machine_that_has_lost_its_lock_does_not_write() {
    let start = [
        Call(0, lock(true), records(&[])),
        Cut(0),
        Call(1, lock(true), records(&[])),
        Heal(0),
    ];
    let failed = Call(0, unlock(Some(5)), Error(EIO));
    tells_apart(
        Locks,
        &start,
        failed.clone(),
        Call(0, unlock(Some(5)), Done),
    );
    let start = [&start[..], &[failed, Call(1, unlock(None), Done)]].concat();
    answers(Locks, &start, lock(true), records(&[]), records(&[5]));
}

#[test]
fn contents_follow_locks() {
    let start = [
        Call(0, lock(true), records(&[])),
        Call(0, unlock(Some(5)), Done),
    ];
    answers(Locks, &start, lock(true), records(&[5]), records(&[]));
}

#[test]
fn no_record_is_lost_repeated_invented_or_out_of_order() {
    let start = [
        Call(0, Append(0, 1), Done),
        Call(1, Append(0, 2), Done),
        Ask(2, Append(0, 3)),
        Kill(2),
    ];
    for bad in [
        &[1][..],
        &[1, 2, 2],
        &[1, 2, 3, 3],
        &[1, 2, 4],
        &[2, 1],
        &[1, 3, 2],
    ] {
        answers(Appends, &start, ReadLog(0), records(&[1, 2]), records(bad));
    }
    let start = [&start[..], &[Call(0, ReadLog(0), records(&[1, 2, 3]))]].concat();
    answers(
        Appends,
        &start,
        ReadLog(0),
        records(&[1, 2, 3]),
        records(&[1, 2]),
    );
}

#[test]
fn no_record_is_torn() {
    let log = [log_record(1), log_record(2)].concat();
    let start = [Call(0, Append(0, 1), Done), Ask(1, Append(0, 2)), Kill(1)];
    let torn = parse_records(&log[..log.len() - 1], log_record);
    answers(
        Appends,
        &start,
        ReadLog(0),
        parse_records(&log, log_record),
        torn,
    );
}

#[test]
fn machines_agree_on_the_order_of_concurrent_writes() {
    let start = [
        Ask(0, Append(0, 1)),
        Call(1, Append(0, 2), Done),
        Answer(0, Done),
        Call(0, ReadLog(0), records(&[2, 1])),
    ];
    answers(
        Appends,
        &start,
        ReadLog(0),
        records(&[2, 1]),
        records(&[1, 2]),
    );
    let start = [
        Ask(0, Write(0, 1)),
        Call(1, Write(0, 2), Done),
        Answer(0, Done),
        Call(0, Read(0), records(&[1])),
    ];
    answers(CloseToOpen, &start, Read(0), records(&[1]), records(&[2]));
}

#[test]
fn an_open_sees_what_was_closed() {
    let start = [
        Call(0, Write(0, 1), Done),
        Call(1, Write(0, 2), Done),
        Ask(3, Read(0)),
        Call(2, Write(0, 3), Done),
    ];
    for bad in [&[][..], &[1], &[4], &[2, 3]] {
        tells_apart(
            CloseToOpen,
            &start,
            Answer(3, records(&[2])),
            Answer(3, records(bad)),
        );
    }
}
