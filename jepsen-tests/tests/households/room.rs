//! Full disks: which writes the writer accepts, and whether the needed copies that gave way had to.

use crate::household::Household;
use crate::writer::DATAFILE_BYTES;
use crate::{Count, Fault, HOUR_MS};
use qsfs_metad::placement::stored_shard_bytes;
use qsfs_metad_state::internal::note_wanted_room;
use qsfs_metad_state::testing::VOLUME;
use qsfs_proto::api::{RebuildJob, Verdict};
use qsfs_zstor::id::{BackendId, Stream};
use qsfs_zstor::placement::{capacity_per_shard, narrowed_geometry};
use std::collections::BTreeMap;

/// What files leave free for compaction.
const RESERVE_BYTES: u64 = 2 * DATAFILE_BYTES;
/// A refused write is repeated for a minute.
const REPEATS: u64 = 20;
const REPEAT_AFTER_MS: u64 = 3_000;

type FreeBytes = BTreeMap<BackendId, u64>;

/// A deletion that has taken a state away, and that no write has justified yet.
pub(crate) struct LostState {
    /// The free bytes of the disks before it.
    free: FreeBytes,
    at_ms: u64,
    text: String,
}

impl Household {
    pub(crate) fn free_bytes(&self) -> FreeBytes {
        let all = self.disks.all.iter();
        all.map(|(id, disk)| (*id, disk.free_bytes())).collect()
    }

    pub(crate) fn names_reserve_bytes(&self, id: BackendId) -> u64 {
        let index = &self.leader.index;
        index.names_reserve_bytes(index.sites().backend(id).unwrap())
    }

    /// The contents that fit into these free bytes, also below the policy.
    fn room_bytes(&self, free: &FreeBytes) -> u64 {
        let locations = self.locations();
        let counted = self.leader.index.backends().filter(|backend| {
            backend.verdict != Verdict::Lost && locations.allows(&backend.location)
        });
        let free = Vec::from_iter(counted.map(|backend| {
            let bytes = free.get(&backend.id).copied().unwrap_or(0);
            bytes.saturating_sub(self.names_reserve_bytes(backend.id))
        }));
        let geometry = narrowed_geometry(self.policy().geometry, free.len());
        capacity_per_shard(&free, geometry) * geometry.data() as u64
    }

    pub(crate) fn has_room_for(&self, bytes: u64) -> bool {
        self.room_bytes(&self.free_bytes()) >= bytes
    }

    /// The free bytes that the working disks would have without the contents that no file uses.
    fn free_bytes_without_garbage(&self) -> FreeBytes {
        let state = self.state();
        let mut free = self.free_bytes();
        for id in self.working_disks().ids() {
            for (place, _) in state.tombstones_due(id, usize::MAX).unwrap() {
                let record = state.tombstone(&place).unwrap().unwrap().record;
                if record.stream == Stream::Data
                    && self.disks.has(&record, place.shard, id)
                    && state.record(VOLUME, place.datafile).unwrap().is_none()
                {
                    *free.get_mut(&id).unwrap() += stored_shard_bytes(&record);
                }
            }
        }
        free
    }

    /// Accepts or refuses the write of a program. Like a mount, it tells the leader while it waits for room.
    pub(crate) fn admit(&mut self, bytes: u64) -> bool {
        let wanted_bytes = bytes + RESERVE_BYTES;
        for _ in 0..REPEATS {
            if self.has_room_for(wanted_bytes) {
                self.report_wanted(0);
                if self
                    .lost_state
                    .as_ref()
                    .is_some_and(|lost| self.room_bytes(&lost.free) < wanted_bytes)
                {
                    self.lost_state = None;
                    self.count(Count::StatesLostToWrites, 1);
                }
                return true;
            }
            self.report_wanted(wanted_bytes);
            self.plan();
            if self.room_bytes(&self.free_bytes_without_garbage()) < wanted_bytes {
                self.count(Count::RefusedWrites, 1);
                self.report_wanted(0);
                return false;
            }
            self.age_ms += REPEAT_AFTER_MS;
        }
        self.fail(
            Fault::StayedFull,
            &format!("a write of {bytes} bytes has waited in vain"),
        );
        false
    }

    fn report_wanted(&mut self, bytes: u64) {
        let now_ms = self.now_ms();
        note_wanted_room(&mut self.leader.index, VOLUME, bytes, now_ms);
    }

    /// Notes a deletion that has taken a state away. The disks had `free` bytes before it.
    pub(crate) fn note_lost_state(&mut self, free: FreeBytes, text: String) {
        let at_ms = self.age_ms;
        self.lost_state
            .get_or_insert(LostState { free, at_ms, text });
    }

    /// A repair justifies a deletion if its shard would not have fitted before.
    pub(crate) fn note_repair(&mut self, job: &RebuildJob) {
        let reserve_bytes = match job.record.stream {
            Stream::Data => {
                self.names_reserve_bytes(job.to) + qsfs_metad::plan::rebuild::ROOM_BYTES
            }
            Stream::Meta => 0,
        };
        let bytes = stored_shard_bytes(&job.record) + reserve_bytes;
        // The disk may also take the other shards of the stripe that it lacks.
        let shards = job.record.geometry.parity() as u64;
        let is_needed = |lost: &mut LostState| {
            lost.free
                .get(&job.to)
                .is_some_and(|free| *free < shards * bytes)
        };
        if !self.disks.has(&job.record, job.shard, job.to)
            && self.lost_state.take_if(is_needed).is_some()
        {
            self.count(Count::StatesLostToRepairs, 1);
        }
    }

    /// Checks that every deletion of a needed copy is followed by a write that needed its room.
    pub(crate) fn check_lost_state(&mut self) {
        if let Some(lost) = self
            .lost_state
            .take_if(|lost| self.age_ms > lost.at_ms + HOUR_MS)
        {
            self.fail(Fault::DeletedForNoWrite, &lost.text);
        }
    }
}
