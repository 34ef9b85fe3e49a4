//! Which records of the present would be unreadable after which loss.
//!
//! A policy that names several losses at once is judged by the first of them, and assumes the worst of the others.
//! Records that meet their policy cost nothing here.

use super::facts::RecordName;
use crate::placement::SiteMap;
use crate::state::record_set::RecordSet;
use crate::state::tombstones::Tombstone;
use qsfs_types::api::{Backend, Intent, Verdict};
use qsfs_zstor::id::{AgentId, BackendId, LocationName, Stream, VolumeId};
use qsfs_zstor::internal::VolumePolicy;
use qsfs_zstor::placement::survival;
use qsfs_zstor::policy::Geometry;
use qsfs_zstor::record::{EncodingRecord, ShardState};
use std::collections::{BTreeMap, BTreeSet};

/// A loss that a policy names.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum NamedLoss {
    /// Nothing more than the backends that do not answer now.
    Present,
    Location(LocationName),
    Node(AgentId),
    /// A disk, which has these backends. It counts unless the loss of locations or nodes covers that of disks.
    Disk(Vec<BackendId>),
}

impl NamedLoss {
    pub(super) fn all(policy: &VolumePolicy, sites: &SiteMap) -> BTreeSet<Self> {
        let mut all = BTreeSet::from([Self::Present]);
        for backend in sites
            .backends()
            .filter(|backend| backend.intent != Intent::Retire)
        {
            if policy.survive_locations > 0 {
                all.insert(Self::Location(backend.location.clone()));
            }
            if policy.survive_nodes > 0 {
                all.insert(Self::Node(backend.agent));
            }
            if policy.demands_disks()
                || (policy.survive_locations == 0 && policy.survive_nodes == 0)
            {
                let ids = sites.backends().map(|other| other.id);
                all.insert(Self::Disk(
                    ids.filter(|id| sites.disk_of(*id) == sites.disk_of(backend.id))
                        .collect(),
                ));
            }
        }
        all
    }

    pub(super) fn hits(&self, backend: &Backend) -> bool {
        match self {
            Self::Present => !answers(backend),
            Self::Location(location) => backend.location == *location,
            Self::Node(agent) => backend.agent == *agent,
            Self::Disk(ids) => ids.contains(&backend.id),
        }
    }
}

/// Whether a backend answers, so that its shards are known to exist.
pub(super) fn answers(backend: &Backend) -> bool {
    backend.verdict < Verdict::Down && backend.intent != Intent::Retire
}

/// The copies of the shards of one stripe.
#[derive(Clone)]
pub(super) struct StripeCopies<'a> {
    geometry: Geometry,
    copies: Vec<(u32, &'a Backend)>,
    sites: &'a SiteMap,
}

impl<'a> StripeCopies<'a> {
    /// The undamaged shards of a record.
    pub(super) fn of_record(record: &EncodingRecord, sites: &'a SiteMap) -> Self {
        let stored = (0..)
            .zip(&record.shards)
            .filter(|(_, shard)| shard.state == ShardState::Stored);
        Self {
            geometry: record.geometry,
            sites,
            copies: stored
                .filter_map(|(index, shard)| Some((index, sites.backend(shard.backend)?)))
                .collect(),
        }
    }

    /// Adds the damaged shards of a record with contents. Without a journal, no later state mounts.
    pub(super) fn with_damaged(mut self, record: &EncodingRecord, sites: &'a SiteMap) -> Self {
        for (index, shard) in (0..).zip(&record.shards) {
            if record.stream == Stream::Data && shard.state != ShardState::Stored {
                self.copies
                    .extend(sites.backend(shard.backend).map(|backend| (index, backend)));
            }
        }
        self
    }

    /// The undamaged shards of a tombstone whose deletion is not ordered.
    pub(super) fn of_tombstone(tombstone: &Tombstone, sites: &'a SiteMap) -> Self {
        Self {
            geometry: tombstone.record.geometry,
            copies: Vec::new(),
            sites,
        }
        .with(Some(tombstone), sites)
    }

    /// Like [`Self::of_tombstone`], with the damaged shards that are kept. An abandoned push has no others.
    pub(super) fn of_tombstone_with_damaged(tombstone: &Tombstone, sites: &'a SiteMap) -> Self {
        let mut all = Self::of_tombstone(tombstone, sites);
        if !all.copies.is_empty() {
            all = all.with_damaged(&tombstone.record, sites);
            all.copies.retain(|(shard, backend)| {
                tombstone
                    .places
                    .get(&(backend.id, *shard))
                    .is_some_and(|due| !due.ordered)
            });
        }
        all
    }

    /// Adds the former copies of shards that have moved.
    pub(super) fn with(mut self, tombstone: Option<&Tombstone>, sites: &'a SiteMap) -> Self {
        let kept = tombstone.into_iter().flat_map(Tombstone::kept_copies);
        self.copies
            .extend(kept.filter_map(|(backend, shard)| Some((shard, sites.backend(backend)?))));
        self
    }

    /// Whether the copies on the backends that count still give the datafile after this one loss.
    pub(super) fn are_readable_after(
        &self,
        loss: &NamedLoss,
        counts: impl Fn(&Backend) -> bool,
    ) -> bool {
        let left = self
            .copies
            .iter()
            .filter(|(_, backend)| counts(backend) && !loss.hits(backend));
        let shards = left.fold(0_u64, |bits, (shard, _)| bits | 1 << shard);
        shards.count_ones() as usize >= self.geometry.data()
    }

    /// Like [`Self::are_readable_after`], also after the further losses of that kind that the policy names.
    pub(super) fn survive(
        &self,
        loss: &NamedLoss,
        policy: &VolumePolicy,
        counts: impl Fn(&Backend) -> bool,
    ) -> bool {
        let (locations, nodes, disks) = match loss {
            NamedLoss::Location(_) if policy.survive_locations > 1 => {
                (policy.survive_locations - 1, 0, 0)
            }
            NamedLoss::Node(_) if policy.survive_nodes > 1 => (0, policy.survive_nodes - 1, 0),
            NamedLoss::Disk(_) if policy.survive_disks > 1 => (0, 0, policy.survive_disks - 1),
            _ => return self.are_readable_after(loss, counts),
        };
        // Only one copy of each shard counts. A former copy comes last, and usually is the better placed one.
        let mut sites = vec![None; self.geometry.total()];
        for (shard, backend) in self
            .copies
            .iter()
            .filter(|(_, backend)| counts(backend) && !loss.hits(backend))
        {
            sites[*shard as usize] = self.sites.site(backend.id);
        }
        survival(self.geometry, &sites).is_some_and(|left| {
            left.locations >= locations && left.nodes >= nodes && left.backends >= disks
        })
    }
}

/// The records of one volume that do not survive one loss.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ExposedRecords {
    /// By the backends that answer. Deletions rely on these alone.
    pub(super) possibly: RecordSet,
    /// Even with former copies, and with the disks that are only switched off. The status counts those too.
    pub(super) certainly: RecordSet,
    /// Even with the damaged shards of contents. A takeover goes back only for these, because a bad sector in an old
    /// photo must not cost all later ones.
    pub(super) regardless_of_damage: RecordSet,
    /// The journals and checkpoints among `possibly`.
    pub(super) names: RecordSet,
}

/// The exposed records of all volumes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Exposure {
    /// The backends that were reported as failed or were given up, and have not worked since.
    pub(super) failed: BTreeSet<BackendId>,
    volumes: BTreeMap<VolumeId, BTreeMap<NamedLoss, ExposedRecords>>,
}

impl Exposure {
    /// Whether nothing says that the shards of a backend are gone.
    pub(super) fn is_presumed_intact(&self, backend: &Backend) -> bool {
        answers(backend) || (backend.intent == Intent::Serve && !self.failed.contains(&backend.id))
    }

    /// The losses that the present of a volume may not survive.
    pub(super) fn of(
        &self,
        volume: VolumeId,
    ) -> impl Iterator<Item = (&NamedLoss, &ExposedRecords)> {
        self.volumes.get(&volume).into_iter().flatten()
    }

    /// The locations whose loss the present of a volume certainly does not survive.
    pub(super) fn fatal_locations(&self, volume: VolumeId) -> impl Iterator<Item = &LocationName> {
        self.of(volume).filter_map(|(loss, exposed)| match loss {
            NamedLoss::Location(location) if !exposed.certainly.is_empty() => Some(location),
            _ => None,
        })
    }

    pub(super) fn has(&self, volume: VolumeId) -> bool {
        self.volumes.contains_key(&volume)
    }

    /// The records that are exposed to any of the chosen losses.
    pub(super) fn records(&self, is_chosen: impl Fn(&NamedLoss) -> bool) -> RecordSet {
        let mut all = RecordSet::default();
        for (_, exposed) in self
            .volumes
            .values()
            .flatten()
            .filter(|(loss, _)| is_chosen(loss))
        {
            all.extend(exposed.possibly.clone());
        }
        all
    }

    pub(super) fn add(
        &mut self,
        record: &EncodingRecord,
        former: Option<&Tombstone>,
        policy: &VolumePolicy,
        sites: &SiteMap,
    ) {
        let name = (record.volume, record.datafile);
        let current = StripeCopies::of_record(record, sites);
        let mut losses = NamedLoss::all(policy, sites);
        losses.retain(|loss| !current.survive(loss, policy, answers));
        let all = current.with(former, sites);
        let with_damaged = all.clone().with_damaged(record, sites);
        for loss in losses {
            let [is_certain, is_regardless] = [&all, &with_damaged].map(|copies| {
                !copies.survive(&loss, policy, |backend| self.is_presumed_intact(backend))
            });
            let exposed = self
                .volumes
                .entry(record.volume)
                .or_default()
                .entry(loss)
                .or_default();
            exposed.possibly.insert(name);
            if record.stream == Stream::Meta {
                exposed.names.insert(name);
            }
            if is_certain {
                exposed.certainly.insert(name);
            }
            if is_certain && is_regardless {
                exposed.regardless_of_damage.insert(name);
            }
        }
    }

    pub(super) fn remove(&mut self, name: RecordName) {
        if let Some(losses) = self.volumes.get_mut(&name.0) {
            losses.retain(|_, exposed| {
                exposed.possibly.remove(name);
                exposed.names.remove(name);
                exposed.certainly.remove(name);
                exposed.regardless_of_damage.remove(name);
                !exposed.possibly.is_empty()
            });
            if losses.is_empty() {
                self.remove_volume(name.0);
            }
        }
    }

    pub(super) fn remove_volume(&mut self, volume: VolumeId) {
        self.volumes.remove(&volume);
    }
}
