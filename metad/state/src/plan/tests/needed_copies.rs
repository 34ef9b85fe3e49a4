//! A second home that has been away: what it keeps, what the status says, and what a takeover continues from.

use super::*;
use crate::plan::needed_copies::volume_that_needs;
use crate::plan::offsite::offsite_status;
use crate::plan::room_shortage::{note_wanted_room, note_writer_report};
use crate::plan::safe_state::{safe_state, safe_state_updates};
use qsfs_types::api::{ClientReport, Head, SegmentId, TailLog, TailSegment};
use qsfs_types::internal::{SafeState, StorageClaim, StorageKind};

const AT_BOTH: [u64; 4] = [1, 5, 3, 7];
const ONLY_AT_LOC1: [u64; 4] = [1, 5, 2, 6];
const HOUR_MS: u64 = 3_600_000;
const CAPACITY_BYTES: u64 = 1 << 40;
const PERCENT: u64 = CAPACITY_BYTES / 100;
const AT_LOC2: [u64; 4] = [3, 4, 7, 8];
const EVERYWHERE: [u64; 8] = [1, 2, 3, 4, 5, 6, 7, 8];

impl World {
    /// Jumps ahead, and then does all that the leader does.
    fn skip(&mut self, ms: u64) {
        self.cluster.now_ms += ms;
        self.settle(20_000);
        let updates =
            safe_state_updates(&State::new(&self.cluster.kv), &mut self.index, &self.facts);
        updates
            .unwrap()
            .into_iter()
            .for_each(|command| self.apply(command));
    }

    fn checkpoint(
        &mut self,
        datafile: u64,
        backends: &[u64],
        released: impl IntoIterator<Item = u64>,
    ) {
        let id = DatafileId(datafile);
        self.mutate(Mutation::CommitDatafiles {
            volume: VOLUME,
            epoch: self.epoch,
            records: vec![record(datafile, Stream::Meta, backends)],
            head: Some(Head {
                datafile: id,
                recover_from: id,
            }),
        });
        let datafiles = released.into_iter().map(DatafileId).collect();
        self.mutate(Mutation::ReleaseDatafiles {
            volume: VOLUME,
            epoch: self.epoch,
            datafiles,
        });
    }

    fn pause_repairs(&mut self, is_paused: bool) {
        self.mutate(Mutation::ControlRepairs(RepairChange::PauseHeal(is_paused)));
    }

    /// The datafiles of which a backend has shards with a tombstone.
    fn kept_on(&self, backend: u64) -> Vec<u64> {
        let kept = self
            .cluster
            .state()
            .tombstones_due(BackendId(backend), usize::MAX)
            .unwrap();
        kept.iter().map(|(place, _)| place.datafile.0).collect()
    }

    fn safe_state(&mut self) -> Option<SafeState> {
        safe_state(
            &State::new(&self.cluster.kv),
            &mut self.index,
            VOLUME,
            self.cluster.now_ms,
        )
        .unwrap()
    }

    /// Commits contents whose shards have this size.
    fn commit_large(&mut self, datafile: u64, shard_bytes: u64, backends: &[u64]) {
        let large = EncodingRecord {
            shard_bytes,
            ..record(datafile, Stream::Data, backends)
        };
        self.mutate(Mutation::CommitDatafiles {
            volume: VOLUME,
            epoch: self.epoch,
            records: vec![large],
            head: None,
        });
    }

    fn leave_free(&mut self, backends: &[u64], free_bytes: u64) {
        self.used.extend(
            backends
                .iter()
                .map(|id| (BackendId(*id), CAPACITY_BYTES - free_bytes)),
        );
        self.index.retry_blocked();
    }

    /// Lets a write wait for some seconds.
    fn wait_for_room(&mut self, bytes: u64) {
        for _ in 0..8 {
            note_wanted_room(&mut self.index, VOLUME, bytes, self.cluster.now_ms);
            self.settle(1_000);
        }
    }

    fn reports_lost_copy(&self) -> bool {
        self.cluster
            .state()
            .copies_deleted_on(VOLUME)
            .unwrap()
            .is_some()
    }

    fn advance_retention(&mut self) {
        let now_ms = self.cluster.now_ms;
        while !self
            .cluster
            .state()
            .retention_due(now_ms, now_ms)
            .unwrap()
            .is_empty()
        {
            self.apply(Command::AdvanceRetention(VOLUME, now_ms));
        }
    }
}

/// Both homes have the datafiles up to the checkpoint `old`. The datafiles 1000 and 1001 have replaced them, and have
/// not reached loc2. Also returns the time of the old checkpoint.
fn compacted_at_one_home(old: u64) -> (World, u64) {
    let mut world = World::new();
    world.skip(0);
    (1..old).for_each(|datafile| world.commit(datafile, &AT_BOTH));
    world.checkpoint(old, &AT_BOTH, []);
    let old_ms = world.cluster.now_ms;
    world.skip(HOUR_MS);
    world.pause_repairs(true);
    world.commit(1_000, &ONLY_AT_LOC1);
    world.checkpoint(1_001, &ONLY_AT_LOC1, 1..=old);
    world.skip(2 * HOUR_MS);
    (world, old_ms)
}

/// The second home deleted the old datafiles before it had the compacted ones.
#[test]
fn a_home_keeps_released_datafiles_until_it_has_their_successors() {
    let (mut world, old_ms) = compacted_at_one_home(2);
    assert_eq!(world.kept_on(3), [1, 2]);
    assert_eq!(world.kept_on(1), [0; 0], "the first home has the present");
    let safe = world.safe_state().unwrap();
    assert_eq!((safe.time_ms, safe.newer_bytes), (Some(old_ms), 200));
    world.pause_repairs(false);
    world.skip(0);
    assert_eq!(world.kept_on(3), [0; 0]);
    assert_eq!(world.safe_state(), None);
}

/// The age began with the journal, which a long copy pushes a quarter of an hour after its first data.
#[test]
fn what_is_only_at_home_is_as_old_as_its_first_datafile() {
    for has_safe_state in [false, true] {
        let mut world = World::new();
        world.skip(0);
        if has_safe_state {
            world.checkpoint(1, &AT_BOTH, []);
        }
        world.skip(HOUR_MS);
        world.pause_repairs(true);
        let first_ms = world.cluster.now_ms;
        for datafile in 2..6 {
            match datafile {
                4 => world.checkpoint(datafile, &ONLY_AT_LOC1, []),
                _ => world.commit(datafile, &ONLY_AT_LOC1),
            }
            world.skip(HOUR_MS);
            let (state, now_ms) = (State::new(&world.cluster.kv), world.cluster.now_ms);
            let waiting = offsite_status(&state, &mut world.index, VOLUME, 0, now_ms).unwrap();
            assert_eq!(
                waiting.age_ms,
                now_ms - first_ms,
                "{has_safe_state} {datafile}"
            );
        }
    }
}

/// A drained disk counted as empty, and its retirement deleted the safe state.
#[test]
fn a_backend_is_needed_until_its_home_has_caught_up() {
    let (mut world, _) = compacted_at_one_home(2);
    let is_needed = |world: &mut World, backend| {
        let state = State::new(&world.cluster.kv);
        volume_that_needs(
            &state,
            &mut world.index,
            BackendId(backend),
            world.cluster.now_ms,
        )
        .unwrap()
        .is_some()
    };
    assert!(is_needed(&mut world, 3));
    assert!(!is_needed(&mut world, 4));
    world.pause_repairs(false);
    world.skip(0);
    assert!(!is_needed(&mut world, 3));
}

#[test]
fn needed_copies_do_not_hold_up_other_deletions() {
    let (mut world, _) = compacted_at_one_home(400);
    let records = vec![record(2_000, Stream::Data, &AT_BOTH)];
    world.mutate(Mutation::AbandonStripes {
        volume: VOLUME,
        epoch: world.epoch,
        records,
    });
    world.skip(2 * HOUR_MS);
    assert_eq!(world.kept_on(3), Vec::from_iter(1..=400));
}

/// The safe state has the contents 1 and the checkpoint 2. The contents 3 came later and were deleted again. Both take
/// 2 % of their disks. The present has contents of `new_bytes` a shard that have not reached loc2, and the
/// checkpoint 5.
fn with_deleted_files(new_bytes: u64, checkpoint_on: &[u64]) -> (World, u64) {
    let mut world = World::new();
    world.skip(0);
    world.commit_large(1, 2 * PERCENT, &AT_BOTH);
    world.checkpoint(2, &AT_BOTH, []);
    let old_ms = world.cluster.now_ms;
    world.skip(HOUR_MS);
    world.pause_repairs(true);
    world.commit_large(4, new_bytes, &ONLY_AT_LOC1);
    world.commit_large(3, 2 * PERCENT, &AT_BOTH);
    world.checkpoint(5, checkpoint_on, 1..=3);
    world.skip(2 * HOUR_MS);
    (world, old_ms)
}

/// A full second home deleted the names of all its files, although the main home took all writes.
#[test]
fn a_full_home_keeps_its_safe_state_while_others_take_the_writes() {
    let (mut world, old_ms) = with_deleted_files(20 * PERCENT, &ONLY_AT_LOC1);
    world.leave_free(&AT_LOC2, 0);
    world.pause_repairs(false);
    world.skip(HOUR_MS);
    world.wait_for_room(PERCENT);
    world.skip(HOUR_MS);
    assert_eq!([3, 7].map(|backend| world.kept_on(backend)), [[1, 2, 3]; 2]);
    assert_eq!(world.safe_state().unwrap().time_ms, Some(old_ms));
    assert!(!world.reports_lost_copy());
}

#[test]
fn needed_copies_give_way_only_to_a_write_that_then_fits_and_the_safe_state_goes_last() {
    let (mut world, old_ms) = with_deleted_files(100, &AT_BOTH);
    world.leave_free(&EVERYWHERE, 0);
    let mut want = |percent: u64| {
        world.wait_for_room(percent * PERCENT);
        world.skip(HOUR_MS);
        (
            world.kept_on(3),
            world.reports_lost_copy(),
            world.safe_state().unwrap().time_ms,
        )
    };
    assert_eq!(
        want(0),
        (vec![1, 2, 3], false, Some(old_ms)),
        "nobody writes"
    );
    assert_eq!(
        want(50),
        (vec![1, 2, 3], false, Some(old_ms)),
        "it fails anyway"
    );
    assert_eq!(want(1), (vec![1, 2], true, Some(old_ms)));
    assert_eq!(want(1), (vec![1, 2], true, Some(old_ms)), "it fits now");
    assert_eq!(want(3), (vec![], true, None));
    world.pause_repairs(false);
    world.skip(0);
    assert!(!world.reports_lost_copy());
}

#[test]
fn a_home_never_gives_up_its_names_before_it_has_newer_ones() {
    let (mut world, _) = with_deleted_files(100, &ONLY_AT_LOC1);
    world.leave_free(&EVERYWHERE, 0);
    world.wait_for_room(3 * PERCENT);
    world.skip(HOUR_MS);
    assert_eq!(world.kept_on(3), [2]);
}

#[test]
fn a_writer_of_an_older_version_gets_room_when_its_volume_is_nearly_full() {
    let (mut world, _) = with_deleted_files(100, &AT_BOTH);
    world.leave_free(&EVERYWHERE, 0);
    for (is_nearly_full, kept) in [(false, &[1, 2, 3][..]), (true, &[1, 2])] {
        let report = ClientReport {
            is_nearly_full,
            ..ClientReport::default()
        };
        note_writer_report(&mut world.index, VOLUME, &report, world.cluster.now_ms);
        world.skip(0);
        assert_eq!(world.kept_on(3), kept);
    }
}

#[test]
fn a_home_that_is_full_of_deleted_files_catches_up_if_the_present_fits() {
    let (mut world, _) = with_deleted_files(3 * PERCENT, &AT_BOTH);
    world.leave_free(&AT_LOC2, 0);
    world.skip(HOUR_MS);
    assert_eq!(world.kept_on(3), [1, 2, 3], "repairs are paused");
    world.pause_repairs(false);
    world.skip(0);
    // The leader does this when a heartbeat shows the room.
    world.index.retry_blocked();
    world.skip(0);
    assert!(world.well());
    assert_eq!(world.kept_on(3), [0; 0]);
}

#[test]
fn a_home_keeps_its_deleted_files_if_it_could_take_only_a_part_of_the_new_ones() {
    let (mut world, old_ms) = with_deleted_files(PERCENT, &AT_BOTH);
    world.commit_large(6, 20 * PERCENT, &ONLY_AT_LOC1);
    world.leave_free(&AT_LOC2, 0);
    world.pause_repairs(false);
    world.skip(HOUR_MS);
    assert_eq!(world.kept_on(3), [1, 2, 3]);
    assert_eq!(world.safe_state().unwrap().time_ms, Some(old_ms));
}

/// The copies gave way, but only refilled the reserve of the store, which other files had taken.
#[test]
fn needed_copies_stay_if_other_files_would_get_their_room() {
    for (overdrawn, kept) in [(2 * PERCENT, &[1, 2, 3][..]), (PERCENT / 8, &[])] {
        let (mut world, _) = with_deleted_files(3 * PERCENT, &AT_BOTH);
        let used = AT_LOC2.map(|id| (BackendId(id), CAPACITY_BYTES + overdrawn));
        world.used.extend(used);
        world.skip(HOUR_MS);
        world.pause_repairs(false);
        for _ in 0..2 {
            world.index.retry_blocked();
            world.skip(0);
        }
        assert_eq!(world.kept_on(3), kept);
        assert_eq!(world.well(), kept.is_empty());
    }
}

/// The checkpoints of months would use up the reserve for names.
#[test]
fn a_full_home_keeps_only_the_names_of_the_safe_state_and_of_the_present() {
    let (mut world, old_ms) = with_deleted_files(100, &AT_BOTH);
    (6..9).for_each(|datafile| world.checkpoint(datafile, &AT_BOTH, [datafile - 1]));
    world.skip(2 * HOUR_MS);
    assert_eq!(world.kept_on(3), [1, 2, 3, 5, 6, 7]);
    world.leave_free(&AT_LOC2, 0);
    world.skip(0);
    assert_eq!(world.kept_on(3), [1, 2, 3]);
    assert_eq!(world.safe_state().unwrap().time_ms, Some(old_ms));
    assert!(!world.reports_lost_copy());
}

/// Quick repairs filled a home to its last byte, because the report of its free space was some seconds old.
#[test]
fn repairs_leave_the_reserve_for_names_before_a_report_shows_their_shards() {
    let mut world = World::new();
    world.commit_large(1, 99 * PERCENT, &AT_BOTH);
    world.commit_large(2, 99 * PERCENT, &[2, 6, 4, 8]);
    world.commit_large(3, 2 * PERCENT, &ONLY_AT_LOC1);
    world.skip(0);
    assert_eq!(world.places(3), ONLY_AT_LOC1);
}

/// Repairs of contents took the last room of a home, and its next checkpoint found none.
#[test]
fn only_names_are_repaired_into_a_reserve_that_grows_with_the_checkpoint() {
    const GIB: u64 = 1 << 30;
    let mut world = World::new();
    world.skip(0);
    world.leave_free(&AT_LOC2, 3 * GIB);
    let id = DatafileId(2);
    let checkpoint = EncodingRecord {
        object_bytes: 2 * GIB,
        shard_bytes: GIB,
        ..record(2, Stream::Meta, &ONLY_AT_LOC1)
    };
    world.commit_large(1, GIB, &ONLY_AT_LOC1);
    world.mutate(Mutation::CommitDatafiles {
        volume: VOLUME,
        epoch: world.epoch,
        records: vec![checkpoint],
        head: Some(Head {
            datafile: id,
            recover_from: id,
        }),
    });
    world.skip(0);
    assert_eq!(world.places(1), ONLY_AT_LOC1);
    assert!(
        world
            .places(2)
            .iter()
            .any(|backend| AT_LOC2.contains(backend))
    );
    world.checkpoint(3, &AT_BOTH, [2]);
    world.skip(0);
    assert!(world.well(), "the reserve has shrunk");
}

/// Close to its storage limit, a volume deleted all needed copies at once.
#[test]
fn a_storage_limit_costs_only_the_missing_bytes_and_the_safe_state_goes_last() {
    const MIB: u64 = 1 << 20;
    let (mut world, old_ms) = compacted_at_one_home(2);
    let large = |datafile| EncodingRecord {
        shard_bytes: 10 * MIB,
        ..record(datafile, Stream::Data, &AT_BOTH)
    };
    world.mutate(Mutation::CommitDatafiles {
        volume: VOLUME,
        epoch: world.epoch,
        records: vec![large(1_002), large(1_003)],
        head: None,
    });
    world.checkpoint(1_004, &AT_BOTH, 1_001..=1_003);
    world.skip(2 * HOUR_MS);
    // Pieces may take 1,500 MiB, and twice as much as their plaintext.
    world.mutate(Mutation::SetStorageLimit {
        volume: VOLUME,
        limit_bytes: 1_600 * MIB,
    });
    let mut claim = |stored_mib: u64, wanted_mib: u64| {
        world.mutate(Mutation::ClaimStorage(StorageClaim {
            volume: VOLUME,
            backend: BackendId(1),
            kind: StorageKind::Pieces,
            stored_bytes: stored_mib * MIB,
            wanted_bytes: 0,
        }));
        world.wait_for_room(wanted_mib * MIB);
        assert_eq!(world.kept_on(3), world.kept_on(7));
        (world.kept_on(3), world.safe_state().unwrap().time_ms)
    };
    assert_eq!(claim(1_500, 0), (vec![1, 2, 1_002, 1_003], Some(old_ms)));
    assert_eq!(claim(1_400, 40), (vec![1, 2, 1_002, 1_003], Some(old_ms)));
    assert_eq!(claim(1_420, 40), (vec![1, 2], Some(old_ms)));
    assert_eq!(claim(1_500, 80), (vec![], None));
    world.skip(0);
    assert!(
        world
            .cluster
            .state()
            .copies_deleted_on(VOLUME)
            .unwrap()
            .is_some()
    );
}

#[test]
fn a_disk_that_is_off_counts_for_the_safe_state_unless_it_has_failed() {
    let (mut world, old_ms) = compacted_at_one_home(2);
    let switch_off = |world: &mut World| {
        world.silent.extend(world.agents_of("loc2"));
        // A new leader has never heard of these disks.
        world.facts.backends.clear();
        world.index = Index::build(&world.cluster.state()).unwrap();
        world.skip(HOUR_MS);
        world.safe_state().unwrap()
    };
    let safe = switch_off(&mut world);
    assert_eq!(
        (safe.time_ms, safe.counts_absent_disks),
        (Some(old_ms), true)
    );
    world.silent.clear();
    world.failed.insert(BackendId(3));
    world.skip(0);
    assert_eq!(switch_off(&mut world).time_ms, None);
}

#[test]
fn a_takeover_revives_the_safe_state_and_keeps_the_present_until_it_is_discarded() {
    let (mut world, _) = compacted_at_one_home(2);
    let position = world.safe_state().unwrap().after_loss[0].position;
    world.mutate(Mutation::FallBack {
        volume: VOLUME,
        position,
        missing: Vec::new(),
    });
    let records = |world: &mut World| {
        world.skip(10_000 * HOUR_MS);
        world.advance_retention();
        let state = world.cluster.state();
        let all = state.records_after(VOLUME, DatafileId(0), 9).unwrap();
        Vec::from_iter(
            all.iter()
                .map(|record| (record.datafile.0, state.is_present(record).unwrap())),
        )
    };
    assert_eq!(
        records(&mut world),
        [(1, true), (2, true), (1_000, false), (1_001, false)]
    );
    assert_eq!(
        world.index.volume(VOLUME).unwrap().head.datafile,
        DatafileId(2)
    );
    let aside = world
        .cluster
        .state()
        .set_aside_state(VOLUME)
        .unwrap()
        .unwrap();
    assert_eq!(aside.head.datafile, DatafileId(1_001));
    assert_eq!(world.safe_state().unwrap().held_datafiles, 2);
    world.pause_repairs(false);
    world.mutate(Mutation::DiscardSetAside { volume: VOLUME });
    assert_eq!(records(&mut world), [(1, true), (2, true)]);
    assert!(world.well());
    world.check_index();
}

/// After a new machine had joined at the lost location, no takeover found the state that the other home had.
#[test]
fn the_readable_state_follows_the_disks_and_not_their_location() {
    let (mut world, old_ms) = compacted_at_one_home(2);
    assert_eq!(world.safe_state().unwrap().readable, None);
    world.failed.extend([1, 2, 5].map(BackendId));
    world.skip(0);
    assert_eq!(
        world.safe_state().unwrap().readable.unwrap().time_ms,
        old_ms
    );
}

/// The size of the rest fell with each datafile that arrived, although no journal there named it. And a home that
/// always lagged a little kept all released datafiles.
#[test]
fn the_safe_state_advances_with_the_journals() {
    let (mut world, _) = compacted_at_one_home(2);
    world.checkpoint(1_002, &AT_BOTH, [1_000, 1_001]);
    world.commit(1_003, &AT_BOTH);
    world.checkpoint(1_004, &ONLY_AT_LOC1, [1_002]);
    world.skip(2 * HOUR_MS);
    assert_eq!(world.safe_state().unwrap().newer_bytes, 200);
    assert_eq!(world.kept_on(3), [1_002]);
}

/// The takeover asked for a kit that had burnt with the main home, and the lost records of retained states then kept
/// the status critical for a month.
#[test]
fn a_takeover_needs_no_later_key_and_a_discard_drops_lost_records_under_retention() {
    let (mut world, _) = compacted_at_one_home(2);
    let old_key = world.index.volume(VOLUME).unwrap().key_id;
    let key_id = qsfs_zstor::id::KeyId::from_bytes([9; 16]);
    world.mutate(Mutation::RotateKey {
        volume: VOLUME,
        epoch: world.epoch,
        key_id,
    });
    world.mutate(Mutation::SetRetention {
        volume: VOLUME,
        retain_ms: 720 * HOUR_MS,
    });
    world.commit(1_002, &AT_BOTH);
    world.silent.extend(world.agents_of("loc1"));
    world.skip(0);
    let position = world.safe_state().unwrap().readable.unwrap().position;
    world.mutate(Mutation::FallBack {
        volume: VOLUME,
        position,
        missing: ONLY_AT_LOC1.map(BackendId).into(),
    });
    assert_eq!(world.index.volume(VOLUME).unwrap().key_id, old_key);
    assert_eq!(world.index.health(VOLUME).unreadable, 2);
    world.mutate(Mutation::DiscardSetAside { volume: VOLUME });
    assert_eq!(world.index.health(VOLUME).unreadable, 0);
    assert_eq!(world.places(1_002), AT_BOTH, "what can be read stays");
    let refused = world.cluster.mutate(Mutation::RollBack {
        volume: VOLUME,
        state: 1,
        takeover: true,
    });
    assert!(refused.unwrap_err().to_string().contains("was lost"));
}

/// After an early discard, a retained record had the id of a datafile of the restored tail, which blocked all pushes.
#[test]
fn a_discard_frees_the_ids_of_a_restored_tail_and_the_tail_that_was_set_aside() {
    let mut world = World::new();
    world.skip(0);
    world.mutate(Mutation::SetRetention {
        volume: VOLUME,
        retain_ms: 720 * HOUR_MS,
    });
    world.checkpoint(1, &AT_BOTH, []);
    let epoch = world.epoch;
    let segments = vec![TailSegment {
        id: SegmentId { epoch, number: 1 },
        members: vec![BackendId(3)],
        required: false,
        acknowledged: Some(1),
        last_sequence: None,
    }];
    let log = TailLog {
        epoch,
        version: 1,
        writer: None,
        segments: segments.clone(),
    };
    world.mutate(Mutation::SetTailLog {
        volume: VOLUME,
        log,
    });
    world.commit(2, &ONLY_AT_LOC1);
    world.checkpoint(3, &ONLY_AT_LOC1, []);
    let position = world.safe_state().unwrap().after_loss[0].position;
    world.mutate(Mutation::FallBack {
        volume: VOLUME,
        position,
        missing: Vec::new(),
    });
    let number = world
        .cluster
        .state()
        .set_aside_state(VOLUME)
        .unwrap()
        .unwrap()
        .number;
    let tail = |world: &World, number| {
        world
            .cluster
            .state()
            .set_aside_segments(VOLUME, number)
            .unwrap()
    };
    assert_eq!(tail(&world, Some(number)), segments);
    assert_eq!(tail(&world, Some(number + 1)), []);

    world.mutate(Mutation::DiscardSetAside { volume: VOLUME });
    assert_eq!(tail(&world, None), []);
    let epoch = world.cluster.acquire(1, true).unwrap();
    let mut beginning = record(2, Stream::Data, &AT_BOTH);
    beginning.epoch = epoch;
    beginning.salt = record(9, Stream::Data, &AT_BOTH).salt;
    world.mutate(Mutation::CommitDatafiles {
        volume: VOLUME,
        epoch,
        records: vec![beginning],
        head: None,
    });
    assert_eq!(world.places(2), AT_BOTH);
}

/// After a rollback to a state that the second home lacked, no safe state was known, and no takeover mounted.
#[test]
fn the_safe_state_outlasts_a_rollback() {
    let (mut world, old_ms) = compacted_at_one_home(2);
    world.mutate(Mutation::SetRetention {
        volume: VOLUME,
        retain_ms: 720 * HOUR_MS,
    });
    // The rollback takes two steps.
    (1_002..1_300).for_each(|datafile| world.commit(datafile, &ONLY_AT_LOC1));
    world.checkpoint(1_300, &ONLY_AT_LOC1, [1_000, 1_001]);
    world.mutate(Mutation::RollBack {
        volume: VOLUME,
        state: 1,
        takeover: true,
    });
    world.advance_retention();
    world.skip(2 * HOUR_MS);
    let safe = world.safe_state().unwrap();
    assert_eq!((safe.time_ms, safe.newer_bytes), (Some(old_ms), 200));
    world.mutate(Mutation::FallBack {
        volume: VOLUME,
        position: safe.after_loss[0].position,
        missing: Vec::new(),
    });
    let state = world.cluster.state();
    let mut present = state.records_after(VOLUME, DatafileId(0), 999).unwrap();
    present.retain(|record| state.is_present(record).unwrap());
    assert_eq!(
        Vec::from_iter(present.iter().map(|record| record.datafile.0)),
        [1, 2]
    );
}

/// Files that had reached both homes could not be found there, because an earlier journal waited behind much data.
#[test]
fn a_home_that_catches_up_gets_the_journals_first() {
    let (mut world, _) = compacted_at_one_home(2);
    world.commit(1_002, &ONLY_AT_LOC1);
    world.checkpoint(1_003, &ONLY_AT_LOC1, []);
    let order = Vec::from_iter(world.index.work(9).iter().map(|(_, datafile)| datafile.0));
    assert_eq!(order, [1_001, 1_003, 1_000, 1_002]);
}

/// For one bad sector, a takeover set aside all that was pushed after the damaged datafile.
#[test]
fn damaged_contents_end_the_promise_but_do_not_set_a_takeover_back() {
    let (mut world, old_ms) = compacted_at_one_home(2);
    world.pause_repairs(false);
    world.skip(0);
    world.pause_repairs(true);
    world.commit(1_002, &AT_BOTH);
    world.checkpoint(1_003, &AT_BOTH, []);
    let last_ms = world.cluster.now_ms;
    world.checkpoint(1_004, &ONLY_AT_LOC1, []);
    let mut damage = |datafile| {
        world.mutate(Mutation::ReportShards {
            reports: vec![ShardReport {
                volume: VOLUME,
                datafile: DatafileId(datafile),
                shard: 2,
                backend: BackendId(3),
                state: ShardState::Corrupt,
                by_scrub: true,
            }],
        });
        let safe = world.safe_state().unwrap();
        (safe.time_ms.unwrap(), safe.after_loss[0].time_ms)
    };
    let (promised_ms, continued_ms) = damage(1_002);
    assert!(old_ms < promised_ms && promised_ms < last_ms);
    assert_eq!(continued_ms, last_ms);
    assert_eq!(
        damage(1_003),
        (promised_ms, promised_ms),
        "a mount needs the checkpoint"
    );
}

/// When the damaged datafile was released, the takeover went back for it after all.
#[test]
fn damaged_contents_that_are_released_do_not_set_a_takeover_back() {
    let (mut world, _) = compacted_at_one_home(2);
    world.commit(1_002, &AT_BOTH);
    world.checkpoint(1_003, &AT_BOTH, [1_000, 1_001]);
    let last_ms = world.cluster.now_ms;
    world.mutate(Mutation::ReportShards {
        reports: vec![ShardReport {
            volume: VOLUME,
            datafile: DatafileId(1_002),
            shard: 2,
            backend: BackendId(3),
            state: ShardState::Corrupt,
            by_scrub: true,
        }],
    });
    world.checkpoint(1_004, &ONLY_AT_LOC1, [1_002]);
    world.skip(2 * HOUR_MS);
    let left = world.safe_state().unwrap().after_loss.remove(0);
    assert_eq!(left.time_ms, last_ms);
    world.mutate(Mutation::FallBack {
        volume: VOLUME,
        position: left.position,
        missing: Vec::new(),
    });
    assert_eq!(world.places(1_002), AT_BOTH);
}

fn with_stopgaps() -> World {
    let mut world = World::new();
    world.commit(1, &AT_BOTH);
    world.silent.extend(world.agents_of("loc2"));
    world.skip(0);
    world.skip(71 * HOUR_MS);
    assert_eq!(world.places(1), AT_BOTH, "a home may be off for a weekend");
    world.skip(2 * HOUR_MS);
    assert_eq!(BTreeSet::from_iter(world.places(1)), ONLY_AT_LOC1.into());
    world.skip(2 * HOUR_MS);
    world
}

/// A home that returned deleted its shards at once, and then got them again over its link.
#[test]
fn a_returning_home_keeps_its_shards_and_gets_them_back_in_their_places() {
    let mut world = with_stopgaps();
    world.pause_repairs(true);
    world.silent.clear();
    // Not even a full disk gains by deleting them.
    world.used.insert(BackendId(3), 1 << 40);
    world.skip(HOUR_MS);
    assert_eq!([3, 7].map(|backend| world.kept_on(backend)), [[1], [1]]);
    world.pause_repairs(false);
    world.skip(0);
    assert_eq!(world.places(1), AT_BOTH);
}

#[test]
fn former_copies_are_used_if_the_home_with_the_stopgaps_is_lost() {
    let mut world = with_stopgaps();
    world.silent.extend(world.agents_of("loc1"));
    world.skip(0);
    assert_eq!(world.index.health(VOLUME).unreadable, 1);
    world.silent = world.agents_of("loc1").into_iter().collect();
    world.skip(0);
    assert_eq!(world.places(1), AT_BOTH);
}

#[test]
fn the_push_log_stays_short_while_the_present_is_safe() {
    let mut world = World::new();
    world.skip(0);
    (1..300).for_each(|datafile| world.commit(datafile, &AT_BOTH));
    world.skip(0);
    assert_eq!(
        world.cluster.state().push_positions(VOLUME).unwrap(),
        236..300
    );
    assert!(world.cluster.state().push_entry(VOLUME, 235).is_err());
}
