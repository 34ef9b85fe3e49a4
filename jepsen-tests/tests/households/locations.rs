//! A home that joins without a new policy, and the checks that the volume stays at the first home.

use crate::household::Household;
use crate::{Count, Fault};
use qsfs_metad::placement::stored_shard_bytes;
use qsfs_metad_state::testing::VOLUME;
use qsfs_proto::api::{RebuildJob, Verdict};
use qsfs_proto::internal::VolumeLocations;
use qsfs_zstor::id::BackendId;
use qsfs_zstor::record::EncodingRecord;

impl Household {
    pub(crate) fn join_without_policy(&mut self) {
        if self.homes.len() < 3 {
            self.add_home();
            self.count(Count::HomesWithoutPolicy, 1);
        }
    }

    /// The locations of the volume, as metad tells them to the writer.
    pub(crate) fn locations(&self) -> VolumeLocations {
        let index = &self.leader.index;
        self.state()
            .locations_of(index.volume(VOLUME).unwrap(), index.sites())
            .unwrap()
    }

    /// Only a household with one home begins with a policy that names no location.
    fn is_away(&self, disk: BackendId) -> bool {
        self.policy().survive_locations == 0 && self.disks.all[&disk].home > 0
    }

    /// Checks that a new stripe can be read without the homes that have joined.
    pub(crate) fn check_new_stripe(&mut self, record: &EncodingRecord) {
        let at_home = record
            .shards
            .iter()
            .filter(|shard| !self.is_away(shard.backend));
        if at_home.count() < record.geometry.data() {
            self.fail(
                Fault::LeftHome,
                &format!("datafile {} was stored away", record.datafile),
            );
        }
    }

    /// Checks that only a lost shard leaves the first home, and only if no disk there has ample room for it.
    pub(crate) fn check_destination(&mut self, job: &RebuildJob) {
        let record = &job.record;
        let from = record.shards[job.shard as usize].backend;
        if !self.is_away(job.to) || self.is_away(from) {
            return;
        }
        let shards_on = |disk| {
            record
                .shards
                .iter()
                .filter(|shard| shard.backend == disk)
                .count()
        };
        let is_intact =
            self.disks.has(record, job.shard, from) && shards_on(from) <= record.geometry.parity();
        let has_room = |id: &BackendId| {
            let disk = &self.disks.all[id];
            let reserve_bytes = disk.capacity_bytes / 5 + self.names_reserve_bytes(*id);
            !disk.is_dead
                && self.leader.index.sites().backend(*id).unwrap().verdict == Verdict::Up
                && shards_on(*id) < record.geometry.parity()
                && disk.free_bytes() > reserve_bytes + 8 * stored_shard_bytes(record)
        };
        let lost = (0..)
            .zip(&record.shards)
            .filter(|(number, shard)| !self.disks.has(record, *number, shard.backend));
        let lost = lost.count();
        let roomy = self.disks.at(0).ids().into_iter().filter(has_room);
        let places: usize = roomy
            .map(|id| record.geometry.parity() - shards_on(id))
            .sum();
        if is_intact || (lost > 0 && places >= lost) {
            let text = format!(
                "shard {} of datafile {} went to {}",
                job.shard, record.datafile, job.to
            );
            self.fail(Fault::LeftHome, &text);
        }
        self.count(Count::RebuildsElsewhere, 1);
    }

    /// Checks that all shards are back once the first home has room again.
    pub(crate) fn check_return(&mut self) {
        if self
            .disks
            .all
            .iter()
            .any(|(id, disk)| self.is_away(*id) && disk.used_bytes > 0)
        {
            self.fail(Fault::LeftHome, "shards have not returned");
        }
    }
}
