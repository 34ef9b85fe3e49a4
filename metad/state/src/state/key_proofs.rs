//! What metad needs in order to check that a client has the key of a volume.
//!
//! Each key has one verifier, which is never replaced. So nobody can lock the owner of a key out, and after a rollback
//! the verifier of the former key applies again.

use super::kv::{Kv, KvError, RowKey};
use super::row::{Key, Table};
use super::{ApplyCommandError, State};
use qsfs_types::api::{Applied, MetadError, Mutation, Volume};
use qsfs_zstor::id::{KeyId, VolumeId};
use serde::{Deserialize, Serialize};

/// With this many verifiers, a new one displaces those of the keys that neither the volume nor a retained state has.
const VERIFIERS_PRUNED_AT: usize = 64;

#[derive(Debug, Default, Serialize, Deserialize)]
struct KeyProofs {
    /// Whether every client must prove the key.
    required: bool,
    verifiers: Vec<(KeyId, [u8; 32])>,
}

impl KeyProofs {
    fn verifier(&self, wanted: KeyId) -> Option<[u8; 32]> {
        let found = self.verifiers.iter().find(|(key_id, _)| *key_id == wanted);
        found.map(|(_, verifier)| *verifier)
    }
}

pub(super) fn key(id: VolumeId) -> RowKey {
    Key::of(Table::KeyProof).bytes(id.as_bytes()).done()
}

pub(super) fn change<K: Kv>(
    state: &mut State<K>,
    id: VolumeId,
    mutation: &Mutation,
) -> Result<Applied, ApplyCommandError> {
    let volume = state.existing_volume(id)?;
    let mut proofs = state.key_proofs(id)?;
    match *mutation {
        Mutation::SetKeyVerifier { epoch, .. } if epoch != volume.epoch => {
            return Err(MetadError::Fenced {
                current: volume.epoch,
            }
            .into());
        }
        Mutation::SetKeyVerifier {
            key_id, verifier, ..
        } => match proofs.verifier(key_id) {
            Some(known) if known == verifier => return Ok(Applied::Done),
            Some(_) => {
                let text =
                    format!("another verifier of key {key_id}; `qsfs key rotate` makes a new key");
                return Err(MetadError::Exists(text).into());
            }
            None => {
                prune(state, &volume, &mut proofs)?;
                proofs.verifiers.push((key_id, verifier));
            }
        },
        Mutation::RequireKeyProof { required: true, .. }
            if proofs.verifier(volume.key_id).is_none() =>
        {
            let text = format!(
                "metad cannot check the key of volume {} yet; mount the volume once with a current version",
                volume.name
            );
            return Err(MetadError::Invalid(text).into());
        }
        Mutation::RequireKeyProof { required, .. } => proofs.required = required,
        _ => return Err(MetadError::Invalid("not a change of key proofs".into()).into()),
    }
    state.put_row(key(id), &proofs);
    Ok(Applied::Done)
}

fn prune<K: Kv>(state: &State<K>, volume: &Volume, proofs: &mut KeyProofs) -> Result<(), KvError> {
    if proofs.verifiers.len() >= VERIFIERS_PRUNED_AT {
        let retained = state.retained_states(volume.id, 0, usize::MAX)?;
        let is_used =
            |key_id| key_id == volume.key_id || retained.iter().any(|old| old.key_id == key_id);
        proofs.verifiers.retain(|(key_id, _)| is_used(*key_id));
    }
    Ok(())
}

impl<K: Kv> State<K> {
    fn key_proofs(&self, id: VolumeId) -> Result<KeyProofs, KvError> {
        Ok(self.row(&key(id))?.unwrap_or_default())
    }

    /// Whether every client must prove the key of this volume.
    pub fn requires_key_proof(&self, id: VolumeId) -> Result<bool, KvError> {
        Ok(self.key_proofs(id)?.required)
    }

    /// The verifier of the present key of a volume, if a client has stored one.
    pub fn key_verifier(&self, volume: &Volume) -> Result<Option<[u8; 32]>, KvError> {
        Ok(self.key_proofs(volume.id)?.verifier(volume.key_id))
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::testing::{MemoryCluster, VOLUME, record};
    use qsfs_types::api::Head;
    use qsfs_zstor::id::{DatafileId, Epoch, Stream};

    /// The number of the key with which the sample volume is created.
    const FIRST: u8 = 3;

    fn set(epoch: Epoch, key: u8, verifier: u8) -> Mutation {
        Mutation::SetKeyVerifier {
            volume: VOLUME,
            epoch,
            key_id: KeyId::from_bytes([key; 16]),
            verifier: [verifier; 32],
        }
    }

    fn rotate(cluster: &mut MemoryCluster, epoch: Epoch, key: u8) {
        let key_id = KeyId::from_bytes([key; 16]);
        cluster
            .mutate(Mutation::RotateKey {
                volume: VOLUME,
                epoch,
                key_id,
            })
            .unwrap();
    }

    fn verifier(cluster: &MemoryCluster) -> Option<u8> {
        let state = cluster.state();
        let volume = state.existing_volume(VOLUME).unwrap();
        state
            .key_verifier(&volume)
            .unwrap()
            .map(|verifier| verifier[0])
    }

    #[test]
    fn the_verifier_of_a_key_is_written_once() {
        let mut cluster = MemoryCluster::new();
        cluster.mutate(set(Epoch(0), FIRST, 1)).unwrap();
        let epoch = cluster.acquire(1, false).unwrap();
        cluster.mutate(set(epoch, FIRST, 1)).unwrap();
        assert!(matches!(
            cluster.mutate(set(epoch, FIRST, 2)),
            Err(MetadError::Exists(_))
        ));
        assert!(matches!(
            cluster.mutate(set(Epoch(0), 4, 2)),
            Err(MetadError::Fenced { .. })
        ));
        cluster.mutate(set(epoch, 4, 2)).unwrap();
        assert_eq!(verifier(&cluster), Some(1));
        rotate(&mut cluster, epoch, 4);
        assert_eq!(verifier(&cluster), Some(2));
    }

    #[test]
    fn no_proof_is_required_that_nobody_could_give() {
        let mut cluster = MemoryCluster::new();
        let require = |required| Mutation::RequireKeyProof {
            volume: VOLUME,
            required,
        };
        assert!(matches!(
            cluster.mutate(require(true)),
            Err(MetadError::Invalid(_))
        ));
        cluster.mutate(set(Epoch(0), FIRST, 1)).unwrap();
        for required in [true, false] {
            cluster.mutate(require(required)).unwrap();
            assert_eq!(
                cluster.state().requires_key_proof(VOLUME).unwrap(),
                required
            );
        }
    }

    #[test]
    fn many_rotations_do_not_displace_the_verifier_of_a_retained_state() {
        let mut cluster = MemoryCluster::new();
        cluster.mutate(set(Epoch(0), FIRST, 1)).unwrap();
        let epoch = cluster.acquire(1, false).unwrap();
        let commit = Mutation::CommitDatafiles {
            volume: VOLUME,
            epoch,
            records: vec![record(1, Stream::Meta, &[1, 2, 3, 4])],
            head: Some(Head {
                datafile: DatafileId(1),
                recover_from: DatafileId(1),
            }),
        };
        cluster.mutate(commit).unwrap();
        cluster
            .mutate(Mutation::SetRetention {
                volume: VOLUME,
                retain_ms: 86_400_000,
            })
            .unwrap();
        for key in 4..=u8::MAX {
            cluster.mutate(set(epoch, key, key)).unwrap();
            rotate(&mut cluster, epoch, key);
        }
        assert_eq!(verifier(&cluster), Some(u8::MAX));
        let proofs = cluster.state().key_proofs(VOLUME).unwrap();
        assert!(proofs.verifiers.len() <= VERIFIERS_PRUNED_AT);
        assert_eq!(
            proofs.verifier(KeyId::from_bytes([FIRST; 16])),
            Some([1; 32])
        );
    }
}
