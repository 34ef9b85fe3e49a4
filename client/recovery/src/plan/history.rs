//! The part of the plan for volumes with retention, and for volumes that metad had deleted.

use super::{RecoveryPlan, VolumePlan};
use crate::salvage::{Salvaged, SalvagedHistory};
use qsfs_metad_state::state::retention::import::{
    FoundState, KnownHistory, RecoveredVolume, state_of,
};
use qsfs_proto::api::{Head, Volume, VolumeSettings};
use qsfs_shards::stripes::FoundStripe;
use qsfs_volume::kit::RecoveryKit;
use qsfs_zstor::id::{Epoch, Stream, VolumeId};
use qsfs_zstor::policy::Policy;
use qsfs_zstor::record::EncodingRecord;

/// Returns the kit of a volume that has the most keys, even if it lacks the current key. After an intruder has rotated
/// the key, such a kit still opens the earlier states.
pub fn newest_kit(kits: &[RecoveryKit], volume: VolumeId) -> Option<&RecoveryKit> {
    let own = kits.iter().filter(|kit| kit.volume_id == volume);
    own.max_by_key(|kit| kit.key.generations().count())
}

/// Describes a volume that the label lacks: as the backup has it, or else from its kit and its newest stripe. If one of
/// `others` has its name, it is named after its id. Returns `None` if it has no journal on the backends.
pub fn deleted_volume(
    kit: &RecoveryKit,
    backed_up: Option<Volume>,
    found: &[&FoundStripe],
    others: &[Volume],
) -> Option<Volume> {
    let newest_of = |stream| {
        let stripes = found.iter().filter(|one| one.stripe.ids().stream == stream);
        stripes.max_by_key(|one| (one.stripe.ids().epoch, one.stripe.ids().datafile))
    };
    let journal = newest_of(Stream::Meta)?;
    // Journals have more parity than the policy.
    let newest = newest_of(Stream::Data).unwrap_or(journal);
    let mut volume = backed_up.unwrap_or_else(|| Volume {
        id: kit.volume_id,
        name: kit.volume.clone(),
        policy: Policy {
            geometry: newest.stripe.layout().geometry(),
            survive_locations: 0,
            survive_nodes: 0,
        },
        key_id: kit.key_id,
        epoch: Epoch(0),
        lease: None,
        head: Head::default(),
        settings: VolumeSettings::default(),
        created_ms: 0,
    });
    volume.key_id = kit.key_id;
    volume.lease = None;
    if others.iter().any(|other| other.name == volume.name) {
        volume.name = format!("recovered-{}", &volume.id.to_string()[..8])
            .parse()
            .ok()?;
    }
    Some(volume)
}

impl RecoveryPlan {
    /// Returns the records that the plan has of a volume. At first these are the records of the backup.
    pub fn records_of(&self, volume: VolumeId) -> &[EncodingRecord] {
        self.records.get(&volume).map_or(&[], Vec::as_slice)
    }

    /// Like [`Self::keep_backup`], for a volume with retention: it keeps the states of the backup too.
    pub fn keep_history(
        &mut self,
        volume: &Volume,
        known: &KnownHistory,
        found: &[&FoundStripe],
    ) -> VolumePlan {
        let mut plan = self.keep_backup(volume.id, found);
        let records = self.records.remove(&volume.id).unwrap_or_default();
        let mut head = self.heads.get(&volume.id).copied().unwrap_or_default();
        let mut key_id = volume.key_id;
        if let Some(backup) = &known.backup {
            head = backup.volume.head;
            plan.notes.push(format!(
                "retained states: {} from the backup",
                backup.states
            ));
            // After a rollback, the newest journal need not have the highest id.
            let mut ids = found.iter().map(|one| one.stripe.ids());
            let is_rolled_back = known.rollback_epoch > backup.rollback_epoch;
            let is_behind = ids.any(|ids| {
                ids.stream == Stream::Meta
                    && ids.epoch >= backup.volume.epoch
                    && ids.datafile > head.datafile
            });
            if is_rolled_back {
                key_id = backup.volume.key_id;
            }
            if (is_behind || is_rolled_back) && plan.missing.is_empty() {
                self.is_complete = false;
                plan.missing
                    .push("its changes since then; give its recovery kit".to_owned());
            }
        }
        self.recovered.push(RecoveredVolume {
            volume: Volume {
                head,
                key_id,
                ..volume.clone()
            },
            backed_up: records.iter().map(|record| record.datafile).collect(),
            records: records
                .into_iter()
                .map(|record| (record.datafile, record))
                .collect(),
            states: Vec::new(),
        });
        plan
    }

    /// Like [`Self::use_salvaged`], for a volume with retention.
    pub fn use_history(
        &mut self,
        history: SalvagedHistory,
        known: &KnownHistory,
        found: &[&FoundStripe],
    ) -> VolumePlan {
        let SalvagedHistory { present, recovered } = history;
        let id = recovered.volume.id;
        let is_held = |one: &FoundStripe| {
            let ids = one.stripe.ids();
            recovered
                .records
                .get(&ids.datafile)
                .is_some_and(|record| record.salt == ids.salt)
                && present
                    .records
                    .binary_search_by_key(&ids.datafile, |record| record.datafile)
                    .is_err()
        };
        let (held, others): (Vec<_>, Vec<_>) = found.iter().copied().partition(|one| is_held(one));
        let mut plan = self.use_salvaged(id, present, &others);
        let mut heads: Vec<_> = recovered
            .states
            .iter()
            .map(|found| found.state.head)
            .collect();
        heads.splice(
            ..0,
            [known
                .backup
                .as_ref()
                .map_or(Head::default(), |backup| backup.volume.head)],
        );
        heads.dedup();
        plan.notes.push(format!(
            "retained states: {} from the backup and {} from the journals; {} more records belong only to them",
            known.backup.as_ref().map_or(0, |backup| backup.states),
            heads.len() - 1,
            held.len()
        ));
        self.records.remove(&id);
        self.recovered.push(recovered);
        plan
    }

    /// Like [`Self::use_salvaged`], for a [`deleted_volume`] without retention.
    pub fn use_deleted(
        &mut self,
        volume: &Volume,
        state: Salvaged,
        found: &[&FoundStripe],
    ) -> VolumePlan {
        let volume = Volume {
            head: state.head,
            ..volume.clone()
        };
        let plan = self.use_salvaged(volume.id, state, found);
        let records = self.records.remove(&volume.id).unwrap_or_default();
        let present = FoundState {
            state: state_of(&volume, 0),
            added: records.iter().map(|record| record.datafile).collect(),
            removed: Vec::new(),
        };
        self.recovered.push(RecoveredVolume {
            volume,
            records: records
                .into_iter()
                .map(|record| (record.datafile, record))
                .collect(),
            backed_up: Vec::new(),
            states: vec![present],
        });
        plan
    }

    /// Forgets the records of a [`deleted_volume`] that is not brought back.
    pub fn leave_out(&mut self, volume: VolumeId) {
        self.records.remove(&volume);
    }

    /// Takes out the volumes that [`Self::into_backup`] does not cover.
    pub fn take_recovered(&mut self) -> Vec<RecoveredVolume> {
        std::mem::take(&mut self.recovered)
    }
}
