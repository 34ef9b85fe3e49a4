//! Decides at which locations a repair looks for a backend.
//!
//! A volume that stays at its own locations is repaired there. A lost shard goes elsewhere only if it finds no room,
//! and returns when there is some. A datafile that waits at home for the link gets its lost shards back at home first,
//! because the link may take days.

use super::{FormerCopies, SafeMoves, Targets, choose_among};
use crate::placement::{self, stored_shard_bytes};
use crate::plan::assess::{ShardHealth, shard_health};
use crate::plan::index::Index;
use crate::plan::locations::ConfinedVolume;
use crate::plan::stopgaps::{StopgapRoom, is_lost};
use crate::plan::waiting::BlockReason;
use qsfs_types::internal::VolumeLocations;
use qsfs_zstor::id::{BackendId, LocationName};
use qsfs_zstor::policy::Policy;
use qsfs_zstor::record::EncodingRecord;
use std::collections::BTreeMap;

/// A shard, and the backend that gets it.
type ShardJob = (u32, BackendId);

/// The inputs of [`choose_among`] that are the same for all locations.
struct JobSearch<'a> {
    targets: &'a Targets<'a>,
    safe_moves: &'a SafeMoves<'a>,
    health: &'a [ShardHealth],
    copies: (&'a FormerCopies, &'a FormerCopies),
    load: &'a BTreeMap<BackendId, usize>,
    room: &'a StopgapRoom,
}

/// Chooses the next shard of a record and its backend. The arguments are those of [`choose_among`].
pub(super) fn choose_job(
    targets: &Targets<'_>,
    safe_moves: &SafeMoves<'_>,
    health: &[ShardHealth],
    copies: (&FormerCopies, &FormerCopies),
    (load, room): (&BTreeMap<BackendId, usize>, &StopgapRoom),
) -> Result<ShardJob, BlockReason> {
    let search = JobSearch {
        targets,
        safe_moves,
        health,
        copies,
        load,
        room,
    };
    match targets.index.confined.get(safe_moves.record.volume) {
        Some(volume) => search.for_confined(volume),
        None => {
            let job = search.at(&VolumeLocations::default(), health).job?;
            Ok(search.at_home_instead(job).unwrap_or(job))
        }
    }
}

/// Whether a job rebuilds a lost shard of a datafile that waits for the link, and needs no link itself.
pub(super) fn is_rebuild_at_home(
    index: &Index,
    record: &EncodingRecord,
    (shard, to): ShardJob,
) -> bool {
    let lost = &record.shards[shard as usize];
    !shard_health(lost, index.sites().backend(lost.backend)).readable()
        && waiting_home(index, record).is_some_and(|home| location_of(index, to) == Some(home))
}

/// Returns the location that can read a datafile alone, if that datafile waits for moves and has shards to rebuild.
fn waiting_home<'a>(index: &'a Index, record: &EncodingRecord) -> Option<&'a LocationName> {
    index
        .assessment((record.volume, record.datafile))
        .filter(|one| one.lacks_shards_and_moves())?;
    let mut readable = BTreeMap::<_, usize>::new();
    for shard in &record.shards {
        if let Some(backend) = index.sites().backend(shard.backend)
            && shard_health(shard, Some(backend)).readable()
        {
            *readable.entry(&backend.location).or_default() += 1;
        }
    }
    let (home, shards) = readable.into_iter().max_by_key(|(_, shards)| *shards)?;
    (shards >= record.geometry.data()).then_some(home)
}

pub(super) fn is_same_location(index: &Index, one: BackendId, other: BackendId) -> bool {
    location_of(index, one) == location_of(index, other)
}

fn location_of(index: &Index, backend: BackendId) -> Option<&LocationName> {
    index
        .sites()
        .backend(backend)
        .map(|backend| &backend.location)
}

impl JobSearch<'_> {
    fn at(&self, locations: &VolumeLocations, health: &[ShardHealth]) -> super::JobChoice {
        let targets = Targets {
            locations: locations.clone(),
            ..self.targets.clone()
        };
        choose_among(
            &targets,
            self.safe_moves,
            health,
            self.copies,
            (self.load, self.room),
        )
    }

    /// Returns a rebuild at home that can take the place of one that would send a lost shard over the link.
    fn at_home_instead(&self, (shard, to): ShardJob) -> Option<ShardJob> {
        let SafeMoves {
            index,
            policy,
            record,
            ..
        } = *self.safe_moves;
        let home = waiting_home(index, record)?;
        let (former, _) = self.copies;
        if self.health[shard as usize].readable()
            || location_of(index, to) == Some(home)
            || former.contains(&(to, shard))
        {
            return None;
        }
        let of_disks = Policy {
            survive_locations: 0,
            survive_nodes: 0,
            ..**policy
        }
        .with_disks(policy.survive_disks);
        let search = JobSearch {
            safe_moves: &SafeMoves::new(index, &of_disks, record, None),
            ..*self
        };
        let job = search
            .at(&VolumeLocations::of([home]), self.health)
            .job
            .ok()?;
        is_rebuild_at_home(index, record, job).then_some(job)
    }

    fn for_confined(&self, volume: &ConfinedVolume) -> Result<ShardJob, BlockReason> {
        let SafeMoves {
            index,
            policy,
            record,
            ..
        } = *self.safe_moves;
        let survival = placement::survival(record, index.sites(), |_| true);
        let is_alone = survival.is_some_and(|survival| survival.backends == 0);
        let needs_repair = is_alone
            || !placement::meets(policy, survival)
            || self.health.iter().any(|one| one.needs_rebuild());
        let repair = match needs_repair {
            true => self.repair(volume, is_alone),
            false => Err(BlockReason::MissingBackends(
                "shards find no room at the locations of their volume".to_owned(),
            )),
        };
        let has_others = volume.sites.backends().count() < index.backends().count();
        repair.or_else(|reason| {
            self.bring_back(volume).ok_or_else(|| match reason {
                BlockReason::MissingBackends(missing) if has_others => {
                    BlockReason::MissingBackends(volume.locations().explain(&missing))
                }
                reason => reason,
            })
        })
    }

    /// Repairs a record at the locations of its volume, or elsewhere if only that helps.
    fn repair(&self, volume: &ConfinedVolume, is_alone: bool) -> Result<ShardJob, BlockReason> {
        let record = self.safe_moves.record;
        let inside = self.at(volume.locations(), self.health);
        if inside.job.is_ok() && inside.restores_policy {
            return inside.job;
        }
        let may_leave = |shard: u32| {
            let health = self.health[shard as usize];
            let is_inside = volume.has(record.shards[shard as usize].backend);
            // A single disk keeps `m` shards, so the datafile stays readable there if these are enough.
            (is_alone && record.geometry.parity() >= record.geometry.data())
                || (health.needs_rebuild() && !(health.readable() && is_inside))
        };
        let anywhere = self.at(&VolumeLocations::default(), self.health);
        match anywhere.job {
            Ok((shard, to))
                if (volume.has(to) || may_leave(shard))
                    && (anywhere.restores_policy || inside.job.is_err()) =>
            {
                Ok((shard, to))
            }
            _ => inside.job,
        }
    }

    /// Finds a place at the locations of the volume for one of the shards that are outside.
    fn bring_back(&self, volume: &ConfinedVolume) -> Option<ShardJob> {
        let SafeMoves { index, record, .. } = *self.safe_moves;
        if !index.confined.is_outside(record) {
            return None;
        }
        // While a disk is missing, its shards must not take the room that new data needs.
        let keeps_reserve = volume.sites.backends().any(is_lost);
        let has_room = |to: BackendId| {
            let running = self.load.get(&to).copied().unwrap_or(0) as u64;
            !keeps_reserve || self.room.on(to) >= (running + 1) * stored_shard_bytes(record)
        };
        let is_outside = |shard: u32| !volume.has(record.shards[shard as usize].backend);
        let all = (0u32..).take(record.shards.len());
        all.filter(|shard| is_outside(*shard)).find_map(|shard| {
            let mut health = self.health.to_vec();
            health[shard as usize] = match health[shard as usize].readable() {
                true => ShardHealth::Leaving,
                false => ShardHealth::Gone,
            };
            let choice = self.at(volume.locations(), &health);
            let job = choice.job.ok()?;
            (choice.restores_policy && is_outside(job.0) && has_room(job.1)).then_some(job)
        })
    }
}
