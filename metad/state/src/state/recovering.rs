//! Volumes whose datafiles are coming back from a mirror.
//!
//! Such a volume has records, but no head yet. A writer would take it for empty and release all records. So only the
//! client of the recovery gets the lease, and the commit of the head ends the recovery.
//!
//! The mirror may lack later pushes, whose shards are lost, or the owner has chosen an earlier state. So clients see
//! the recovery as a rollback: they push nothing again, and keep what they have aside.

use super::kv::{Kv, KvError, RowKey};
use super::settings::single;
use super::{ApplyCommandError, State, breaks, volumes};
use qsfs_types::api::{Applied, Head, MetadError, Mutation, Volume, VolumeSettings};
use qsfs_types::internal::{BreakKind, VolumeBreak};
use qsfs_zstor::id::{ClientId, Epoch, VolumeId};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct MirrorRecovery {
    /// The epoch that it has begun.
    epoch: Epoch,
    /// The client that carries it out, until it has ended.
    client: Option<ClientId>,
}

pub(super) fn key(volume: VolumeId) -> RowKey {
    single(&format!("mirror-recovery-{volume}"))
}

/// Creates the volume, or hands its recovery to another client.
pub(super) fn begin<K: Kv>(
    state: &mut State<K>,
    mutation: &Mutation,
    now_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    let &Mutation::RecoverVolume {
        id,
        ref name,
        policy,
        key_id,
        epoch,
        client,
    } = mutation
    else {
        return Err(MetadError::Invalid("not the recovery of a volume".into()).into());
    };
    if state.removed_volume(id)?.is_some() {
        return Err(MetadError::Denied(format!(
            "the cluster still keeps this volume as a removed one; `qsfs volume undelete` brings it back, and `qsfs \
             volume rm {id} --now` makes room for the state of the mirror"
        ))
        .into());
    }
    if state.volume(id)?.is_none() {
        let creation = Mutation::CreateVolume {
            id,
            name: name.clone(),
            policy,
            key_id,
            settings: VolumeSettings::default(),
        };
        volumes::create(state, &creation, now_ms)?;
    } else if !state.is_recovering(id)? {
        return Err(MetadError::Exists(format!("volume id {id}")).into());
    }
    let known = state.existing_volume(id)?;
    // As after a restore, the time exceeds the epochs that the lost cluster may have granted after the last copy.
    let restart = Epoch(state.restarted_at_s()?.max(now_ms / 1_000));
    let epoch = known.epoch.max(epoch).max(restart).next();
    let volume = Volume {
        key_id,
        epoch,
        lease: None,
        ..known
    };
    state.put_volume(&volume);
    let new = VolumeBreak::new(epoch, BreakKind::MirrorRecovery, volume.head);
    breaks::record(state, id, new)?;
    state.put_row(
        key(id),
        &MirrorRecovery {
            epoch,
            client: Some(client),
        },
    );
    Ok(Applied::Volume(Box::new(volume)))
}

/// Refuses the lease of a volume that another client is recovering.
pub(super) fn check_writer<K: Kv>(
    state: &State<K>,
    volume: &Volume,
    client: ClientId,
) -> Result<(), ApplyCommandError> {
    match state.mirror_recovery(volume.id)?.and_then(|row| row.client) {
        Some(recovering) if recovering != client => Err(MetadError::Denied(format!(
            "volume {} is being recovered from a mirror; let `qsfs recover mirror` end, or repeat that command",
            volume.name
        ))
        .into()),
        _ => Ok(()),
    }
}

pub(super) fn end<K: Kv>(
    state: &mut State<K>,
    volume: VolumeId,
    head: Head,
) -> Result<(), KvError> {
    if let Some(mut row) = state.mirror_recovery(volume)?
        && row.client.take().is_some()
    {
        state.put_row(key(volume), &row);
        breaks::update(state, volume, |one| {
            if one.epoch == row.epoch {
                one.head = head;
            }
        })?;
    }
    Ok(())
}

impl<K: Kv> State<K> {
    /// Whether a recovery of this volume from a mirror has begun, and has not ended.
    #[doc(hidden)]
    pub fn is_recovering(&self, volume: VolumeId) -> Result<bool, KvError> {
        Ok(self
            .mirror_recovery(volume)?
            .is_some_and(|row| row.client.is_some()))
    }

    /// Returns the epoch that a recovery of this volume from a mirror has begun, or 0.
    pub(super) fn recovery_epoch(&self, volume: VolumeId) -> Result<Epoch, KvError> {
        Ok(self
            .mirror_recovery(volume)?
            .map_or(Epoch(0), |row| row.epoch))
    }

    fn mirror_recovery(&self, volume: VolumeId) -> Result<Option<MirrorRecovery>, KvError> {
        self.row(&key(volume))
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::testing::{MemoryCluster, VOLUME, record};
    use qsfs_zstor::id::{DatafileId, Stream};
    use qsfs_zstor::record::EncodingRecord;

    #[test]
    fn only_the_recovery_writes_a_volume_until_it_has_a_head() {
        let mut cluster = MemoryCluster::new();
        let sample = cluster.state().existing_volume(VOLUME).unwrap();
        let volume = VolumeId::from_bytes([77; 16]);
        let recover = |id, client| Mutation::RecoverVolume {
            id,
            name: "recovered".parse().unwrap(),
            policy: sample.policy,
            key_id: sample.key_id,
            epoch: Epoch(1 << 40),
            client: ClientId::from_bytes([client; 16]),
        };
        let acquire = |client| Mutation::AcquireLease {
            volume,
            client: ClientId::from_bytes([client; 16]),
            holder: String::new(),
            takeover: true,
        };
        assert!(matches!(
            cluster.mutate(recover(VOLUME, 1)),
            Err(MetadError::Exists(_))
        ));
        cluster.mutate(recover(volume, 1)).unwrap();
        cluster.mutate(recover(volume, 2)).unwrap();
        assert!(matches!(
            cluster.mutate(acquire(1)),
            Err(MetadError::Denied(_))
        ));
        let begun = Epoch((1 << 40) + 2);
        let epoch = begun.next();
        assert_eq!(cluster.mutate(acquire(2)), Ok(Applied::Epoch(epoch)));

        let commit = |id, head: Option<u64>| Mutation::CommitDatafiles {
            volume,
            epoch,
            records: vec![EncodingRecord {
                volume,
                ..record(id, Stream::Meta, &[1, 2, 3, 4])
            }],
            head: head.map(DatafileId).map(|datafile| Head {
                datafile,
                recover_from: datafile,
            }),
        };
        cluster.mutate(commit(1, None)).unwrap();
        let datafiles = vec![DatafileId(1)];
        cluster
            .mutate(Mutation::ReleaseDatafiles {
                volume,
                epoch,
                datafiles,
            })
            .unwrap();
        assert!(cluster.mutate(acquire(1)).is_err());
        cluster.mutate(commit(2, Some(2))).unwrap();
        cluster.mutate(acquire(1)).unwrap();
        assert_eq!(
            cluster.state().retention(volume).unwrap().rollback_epoch,
            begun
        );
        assert!(matches!(
            cluster.mutate(recover(volume, 2)),
            Err(MetadError::Exists(_))
        ));
    }
}
