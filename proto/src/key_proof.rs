//! The proof that a client has the key of a volume, which metad checks before it grants the lease.
//!
//! The proof of one key is a secret that is derived from that key and reveals nothing of it. metad stores only the
//! hash of that secret, the *verifier*. A client sends the proofs of its former keys too, because the key that metad
//! knows may be one of them: after a rollback, a restore, or a rotation that was not announced yet.

use crate::api::Secret;
use qsfs_zstor::id::VolumeId;
use qsfs_zstor::key::VolumeKey;

const PROOF_CONTEXT: &str = "QSFS 2026-12-27 v1 proof of a volume key";
/// Maximum number of keys that one request proves.
const KEYS_MAX: usize = 256;

fn proof_of(volume: VolumeId, key: &VolumeKey) -> String {
    let mut hasher = blake3::Hasher::new_derive_key(PROOF_CONTEXT);
    hasher.update(key.expose()).update(volume.as_bytes());
    hasher.finalize().to_string()
}

/// Proves a key and the keys before it, separated by spaces.
pub fn prove(volume: VolumeId, key: &VolumeKey) -> Secret {
    let keys = key.generations().rev().take(KEYS_MAX);
    let proofs: Vec<_> = keys.map(|key| proof_of(volume, &key)).collect();
    Secret(proofs.join(" "))
}

/// Returns the verifier of the newest key.
pub fn verifier(volume: VolumeId, key: &VolumeKey) -> [u8; 32] {
    blake3::hash(proof_of(volume, key).as_bytes()).into()
}

/// Whether one of the proven keys is the key of the verifier.
pub fn verify(proof: &Secret, verifier: &[u8; 32]) -> bool {
    let mut proofs = proof.0.split(' ').take(KEYS_MAX);
    proofs.any(|proof| blake3::hash(proof.as_bytes()) == *verifier)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proof_holds_for_its_volume_and_its_former_keys_only() {
        let [volume, other] = [1, 2].map(|byte| VolumeId::from_bytes([byte; 16]));
        let first = VolumeKey::from_bytes([1; 32]);
        let second = first.rotated(&VolumeKey::from_bytes([2; 32]));
        assert!(verify(&prove(volume, &second), &verifier(volume, &second)));
        assert!(verify(&prove(volume, &second), &verifier(volume, &first)));
        assert!(!verify(&prove(volume, &first), &verifier(volume, &second)));
        assert!(!verify(&prove(other, &first), &verifier(volume, &first)));
        // What metad stores is no proof.
        let stored = verifier(volume, &first);
        for known in [
            blake3::Hash::from(stored).to_string(),
            first.label_secret(),
            String::new(),
        ] {
            assert!(!verify(&Secret(known), &stored));
        }
    }
}
