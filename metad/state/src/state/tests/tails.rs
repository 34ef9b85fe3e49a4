//! The list of the segments of a tail.

use super::cases::{commit, head};
use super::*;
use qsfs_types::api::{MetadError, SegmentId, TailLog, TailSegment};
use qsfs_zstor::id::{BackendId, Epoch};

fn set_log(epoch: Epoch, version: u64) -> Mutation {
    let segments = vec![TailSegment {
        id: SegmentId { epoch, number: 1 },
        members: vec![BackendId(1)],
        required: true,
        acknowledged: None,
        last_sequence: None,
    }];
    Mutation::SetTailLog {
        volume: VOLUME,
        log: TailLog {
            epoch,
            version,
            writer: None,
            segments,
        },
    }
}

#[test]
fn late_requests_and_former_writers_cannot_change_the_log() {
    let mut cluster = MemoryCluster::new();
    let epoch = cluster.acquire(1, false).unwrap();
    cluster.mutate(set_log(epoch, 2)).unwrap();
    assert_eq!(
        cluster.mutate(set_log(epoch, 1)),
        Err(MetadError::VersionConflict { current: 2 })
    );
    let current = cluster.acquire(2, true).unwrap();
    assert_eq!(
        cluster.mutate(set_log(epoch, 3)),
        Err(MetadError::Fenced { current })
    );
    cluster.mutate(set_log(current, 0)).unwrap();
}

/// A client of an older version continues from the head. The tail would not fit its journals.
#[test]
fn a_writer_that_ignores_the_tail_ends_it_with_its_first_commit() {
    let mut cluster = MemoryCluster::new();
    let first = cluster.acquire(1, false).unwrap();
    cluster.mutate(set_log(first, 1)).unwrap();
    let segments_after_commit = |cluster: &mut MemoryCluster, epoch, id| {
        cluster
            .mutate(commit(
                epoch,
                vec![record(id, Stream::Meta, &[1, 2, 3, 4])],
                head(id, 1),
            ))
            .unwrap();
        cluster.state().tail(VOLUME).unwrap().log.segments.len()
    };
    assert_eq!(segments_after_commit(&mut cluster, first, 1), 1);
    let second = cluster.acquire(2, true).unwrap();
    assert_eq!(segments_after_commit(&mut cluster, second, 2), 0);
}

#[test]
fn a_backend_holds_the_tail_of_a_removed_volume_until_that_is_deleted_for_good() {
    let mut cluster = MemoryCluster::new();
    let volume = VOLUME;
    let epoch = cluster.acquire(1, false).unwrap();
    let holders = |cluster: &MemoryCluster| -> Vec<_> {
        cluster
            .state()
            .tails_by_backend()
            .unwrap()
            .into_keys()
            .collect()
    };
    assert_eq!(holders(&cluster), []);
    cluster.mutate(set_log(epoch, 1)).unwrap();
    cluster
        .mutate(Mutation::ReleaseLease { volume, epoch })
        .unwrap();
    cluster.mutate(Mutation::RemoveVolume { volume }).unwrap();
    assert_eq!(holders(&cluster), [BackendId(1)]);
    cluster.mutate(Mutation::PurgeVolume { volume }).unwrap();
    assert_eq!(holders(&cluster), []);
}

/// A takeover forgot the segments that only the main home had, and that home deleted them when it returned.
#[test]
fn a_fallback_sets_aside_the_tail_that_only_the_main_home_has() {
    use crate::state::{command::MemberRow, main_location, members, push_log, retention::fallback};
    let mut cluster = MemoryCluster::new();
    let epoch = cluster.acquire(1, false).unwrap();
    cluster
        .mutate(commit(
            epoch,
            vec![record(1, Stream::Meta, &[1, 2, 3, 4])],
            head(1, 1),
        ))
        .unwrap();
    cluster.mutate(set_log(epoch, 1)).unwrap();
    let mut state = State::new(&cluster.kv);
    let segments = state.tail(VOLUME).unwrap().log.segments;
    let [main, second] = [(1, "loc1"), (2, "loc2")].map(|(id, location)| MemberRow {
        id: qsfs_zstor::id::MetadId(id),
        name: location.parse().unwrap(),
        location: location.parse().unwrap(),
        address: format!("{location}:7400"),
        removed: false,
    });
    members::put(&mut state, &main);
    members::put(&mut state, &second);
    main_location::set(&mut state, &main.location).unwrap();
    push_log::update(&mut state, VOLUME, 0, None, cluster.now_ms).unwrap();

    state.take_over(1_797_000_000, 0, second).unwrap();
    assert_eq!(state.tail(VOLUME).unwrap().log.segments, []);
    fallback::fall_back(&mut state, VOLUME, 0, &[BackendId(1)], cluster.now_ms).unwrap();
    assert_eq!(state.set_aside_segments(VOLUME, None).unwrap(), segments);
    let verdict = state.backend(BackendId(1)).unwrap().unwrap().verdict;
    assert_eq!(
        verdict,
        qsfs_types::api::Verdict::Down,
        "a discard must not count on it"
    );
}
