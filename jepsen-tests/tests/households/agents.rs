//! The agents: they report their disks, and carry out the orders of the leader at the speed of their links.

use crate::disks::DiskSet;
use crate::household::Household;
use crate::{Count, DAY_MS, Fault};
use qsfs_metad::placement::stored_shard_bytes;
use qsfs_metad::plan::Decision;
use qsfs_metad::plan::facts::RunningJob;
use qsfs_metad::state::command::Command;
use qsfs_metad::state::tombstones::Place;
use qsfs_metad_state::testing::VOLUME;
use qsfs_proto::api::{BackendFacts, Mutation, RebuildJob};
use qsfs_zstor::id::Stream;
use qsfs_zstor::record::EncodingRecord;

const DISK_BYTES_PER_MS: u64 = 100_000;

pub(crate) struct RunningRebuild {
    job: RebuildJob,
    crosses_link: bool,
    end_ms: u64,
}

pub(crate) struct Reencoding {
    old: EncodingRecord,
    new: EncodingRecord,
    end_ms: u64,
}

impl Household {
    pub(crate) fn send_heartbeats(&mut self) {
        let now_ms = self.now_ms();
        for (number, home) in self
            .homes
            .iter()
            .enumerate()
            .filter(|(_, home)| home.off_since_ms.is_none())
        {
            let disks = self
                .disks
                .all
                .iter()
                .filter(|(_, disk)| disk.home == number);
            let facts = disks.map(|(id, disk)| BackendFacts {
                backend: *id,
                healthy: !disk.is_dead,
                used_bytes: disk.used_bytes,
                free_bytes: disk.free_bytes(),
                ..BackendFacts::default()
            });
            if self
                .leader
                .facts
                .heartbeat(home.agent, facts.collect(), now_ms)
            {
                self.leader.index.retry_blocked();
            }
        }
    }

    pub(crate) fn carry_out(&mut self, decision: Decision) {
        let command = match decision {
            Decision::SetVerdicts(verdicts) => Command::SetVerdicts(verdicts),
            Decision::OrderDeletes(places) => Command::OrderDeletes(places),
            Decision::OrderEarlyDeletes(places) => Command::OrderEarlyDeletes(places),
            Decision::ExpireVolume(volume) => Command::ExpireVolume(volume),
            Decision::ReapVolume(volume) => Command::ReapVolume(volume),
            Decision::GiveBack(swap) => Command::Mutation(*swap),
            Decision::Rebuild { job, .. } => return self.begin_rebuild(*job),
            Decision::Delete { place, record, .. } => {
                self.delete(place, &record);
                Command::ShardDeleted(place)
            }
        };
        self.apply(command).unwrap();
    }

    /// Deletes a shard, and checks that the disks still give the same states after each loss.
    fn delete(&mut self, place: Place, record: &EncodingRecord) {
        let losses = self.losses();
        let truth = |this: &Self| {
            Vec::from_iter(
                losses
                    .iter()
                    .map(|lost| this.disks.newest_state_without(*lost)),
            )
        };
        let before = truth(self);
        let free = self.free_bytes();
        let disk = self.disks.all[&place.backend];
        // A nearly full disk does not keep a shard only to save its upload.
        if disk.free_bytes()
            < disk.capacity_bytes / 50 + 2 * crate::writer::DATAFILE_BYTES + crate::GIB
        {
            self.homes[disk.home].returned_with.remove(&record.salt);
        }
        self.disks.delete(record, place.shard, place.backend);
        self.count(Count::Deletions, 1);
        let after = truth(self);
        if after == before {
            return;
        }
        let text = format!("the states {before:?} became {after:?} without {place:?}");
        if self.reports_lost_copy() {
            return self.note_lost_state(free, text);
        }
        let fault = match self.state().record(VOLUME, record.datafile).unwrap() {
            Some(_) => Fault::DeletedFormerCopy,
            None => Fault::DeletedReleasedDatafile,
        };
        self.fail(fault, &text);
    }

    /// The shards that lie on these disks where the record says.
    fn sources(&self, record: &EncodingRecord, disks: DiskSet) -> Vec<u32> {
        let shards = (0..).zip(&record.shards);
        let found = shards.filter(|(shard, place)| {
            disks.has(place.backend) && self.disks.has(record, *shard, place.backend)
        });
        found.map(|(shard, _)| shard).collect()
    }

    /// The number of shards that a rebuild must fetch from other homes, or `None` if it cannot succeed.
    fn shards_to_fetch(&self, job: &RebuildJob) -> Option<u64> {
        let RebuildJob { record, shard, to } = job;
        let near = self.sources(record, self.disks.at(self.disks.all[to].home));
        let all = self.sources(record, self.working_disks());
        let needed = record.geometry.data();
        if self.disks.has(record, *shard, *to) || near.contains(shard) || near.len() >= needed {
            Some(0)
        } else if all.contains(shard) {
            Some(1)
        } else {
            (all.len() >= needed).then(|| (needed - near.len()) as u64)
        }
    }

    /// Queues bytes on the link of a home, and returns when they have arrived.
    fn transfer(&mut self, home: usize, bytes: u64) -> u64 {
        let home = &mut self.homes[home];
        home.link_busy_until_ms =
            home.link_busy_until_ms.max(self.age_ms) + bytes / home.link_bytes_per_ms + 1;
        home.link_busy_until_ms
    }

    fn begin_rebuild(&mut self, job: RebuildJob) {
        if job.record.version > 200 {
            self.fail(
                Fault::EndlessMoves,
                &format!("datafile {}", job.record.datafile),
            );
        }
        self.note_repair(&job);
        self.check_destination(&job);
        let home = self.disks.all[&job.to].home;
        let from = self.disks.all[&job.record.shards[job.shard as usize].backend];
        let is_just_off = self.homes[from.home]
            .off_since_ms
            .is_some_and(|since_ms| self.now_ms() < since_ms + DAY_MS);
        let state = self
            .state()
            .backend(job.record.shards[job.shard as usize].backend)
            .unwrap()
            .unwrap();
        if is_just_off && !from.is_dead && state.verdict == qsfs_proto::api::Verdict::Lost {
            self.fail(Fault::RebuiltShortAbsence, &format!("home {}", from.home));
        }
        let fetched = self.shards_to_fetch(&job).unwrap_or(0);
        let end_ms = match fetched {
            0 => self.age_ms + job.record.shard_bytes / DISK_BYTES_PER_MS + 1,
            _ => self.transfer(home, fetched * job.record.shard_bytes),
        };
        let running = RunningJob {
            shard: job.shard,
            to: job.to,
            agent: self.homes[home].agent,
            since_ms: self.now_ms(),
        };
        let other = self
            .leader
            .facts
            .running
            .insert((VOLUME, job.record.datafile), running);
        if let Some(other) = other {
            let is_elsewhere = self.disks.all[&other.to].home != home;
            assert!(
                is_elsewhere && fetched == 0,
                "only a rebuild at home replaces the job of a record"
            );
            // The former job keeps the link busy, and ends without a swap.
            let datafile = job.record.datafile;
            self.leader
                .rebuilds
                .retain(|former| former.job.record.datafile != datafile);
        }
        // Jobs end together at full minutes, which saves steps.
        let end_ms = end_ms.next_multiple_of(crate::MINUTE_MS);
        self.leader.rebuilds.push(RunningRebuild {
            job,
            crosses_link: fetched > 0,
            end_ms,
        });
    }

    /// Drops the jobs of a machine that is switched off.
    pub(crate) fn end_session(&mut self, home: usize) {
        self.leader.facts.session_ended(self.homes[home].agent);
        self.leader
            .rebuilds
            .retain(|running| self.disks.all[&running.job.to].home != home);
        self.leader.reencoding = None;
        self.homes[home].link_busy_until_ms = 0;
    }

    pub(crate) fn next_job_end_ms(&self) -> Option<u64> {
        let rebuilds = self.leader.rebuilds.iter().map(|running| running.end_ms);
        rebuilds
            .chain(
                self.leader
                    .reencoding
                    .as_ref()
                    .map(|running| running.end_ms),
            )
            .min()
    }

    pub(crate) fn finish_jobs(&mut self) {
        let now_ms = self.now_ms();
        let ended: Vec<_> = self
            .leader
            .rebuilds
            .extract_if(.., |running| running.end_ms <= self.age_ms)
            .collect();
        for running in ended {
            let name = (VOLUME, running.job.record.datafile);
            let error = (!self.finish_rebuild(&running)).then_some("failed");
            let leader = &mut self.leader;
            if error.is_none() {
                leader.index.note_rebuilt(name, running.job.to);
            }
            if !leader
                .rebalancer
                .end_move(&mut leader.facts, name, error, now_ms)
            {
                leader
                    .facts
                    .rebuild_done(name, error.map(str::to_owned), now_ms);
            }
        }
        if let Some(Reencoding { old, new, .. }) = self
            .leader
            .reencoding
            .take_if(|running| running.end_ms <= self.age_ms)
            && self.can_read(&old)
            && new
                .shards
                .iter()
                .all(|shard| self.working_disks().has(shard.backend))
            && self
                .apply(Command::ReplaceStripe(Box::new(new.clone())))
                .is_ok()
        {
            self.disks.store_all(&new);
        }
    }

    fn finish_rebuild(&mut self, running: &RunningRebuild) -> bool {
        let RebuildJob { record, shard, to } = &running.job;
        let disk = self.disks.all[to];
        let is_there = self.disks.has(record, *shard, *to);
        let swap = Mutation::SwapShard {
            volume: VOLUME,
            datafile: record.datafile,
            shard: *shard,
            from: record.shards[*shard as usize].backend,
            to: *to,
            version: record.version,
        };
        if disk.is_dead
            || (!is_there && disk.free_bytes() < stored_shard_bytes(record))
            || self.shards_to_fetch(&running.job).is_none()
            || self.apply(Command::Mutation(swap)).is_err()
        {
            return false;
        }
        if running.crosses_link && self.was_brought_back(&running.job) {
            self.trace(&Count::UploadedAgainMib);
            self.count(Count::UploadedAgainMib, record.shard_bytes >> 20);
        }
        if is_there {
            self.count(Count::ShardsTakenBack, 1);
        }
        self.disks.store(record, *shard, *to);
        true
    }

    /// Whether the target's home has returned with a shard that would have made this move needless. Moves that make up
    /// for another failure are no cost of the return.
    fn was_brought_back(&self, job: &RebuildJob) -> bool {
        let home_of = |shard: u32| self.disks.all[&job.record.shards[shard as usize].backend].home;
        let home = self.disks.all[&job.to].home;
        self.homes[home]
            .returned_with
            .get(&job.record.salt)
            .is_some_and(|brought| {
                self.sources(&job.record, self.working_disks())
                    .contains(&job.shard)
                    && self.sources(&job.record, self.disks.at(home)).len() < brought.len()
                    && brought
                        .iter()
                        .any(|shard| home_of(*shard) == home_of(job.shard))
            })
    }

    pub(crate) fn can_read(&self, record: &EncodingRecord) -> bool {
        self.sources(record, self.working_disks()).len() >= record.geometry.data()
    }

    /// Gives the next datafile the geometry of the policy, if no repair runs.
    pub(crate) fn begin_reencoding(&mut self) {
        let leader = &self.leader;
        if leader.reencoding.is_some()
            || leader.facts.running.len() > leader.rebalancer.running(&leader.facts)
            || leader.index.health(VOLUME).to_reencode == 0
            || !self
                .place(self.policy(), 0, Stream::Data)
                .is_some_and(|placed| placed.full_policy)
        {
            return;
        }
        let policy = self.policy();
        let mut records = self.records().into_iter();
        if let Some(old) =
            records.find(|record| record.geometry != policy.geometry && self.can_read(record))
            && let Some(placed) = self
                .place(policy, old.object_bytes, Stream::Data)
                .filter(|placed| placed.full_policy)
        {
            let new = self.encode(&old, policy.geometry, &placed.backends);
            self.check_new_stripe(&new);
            let end_ms = self.transfer(0, old.object_bytes);
            self.leader.reencoding = Some(Reencoding { old, new, end_ms });
        }
    }
}
