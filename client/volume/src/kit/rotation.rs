//! Rotation of the key in a recovery kit, and the choice between kits from before and after a rotation.
//!
//! A rotated kit must be saved before anything is encrypted with its key. The writer then switches to the new key with
//! [`crate::session::Session::use_kit`].

use super::{KitError, RecoveryKit};
use qsfs_proto::api::{Mutation, Volume};
use qsfs_proto::key_proof;
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::random::os_rng;
use std::path::Path;

impl RecoveryKit {
    /// Returns the same kit with a new key. The former keys stay in it, because old data still needs them.
    #[must_use]
    pub fn rotated(&self) -> Self {
        let key = self.key.rotated(&VolumeKey::generate(&mut os_rng()));
        Self {
            key_id: key.id_after(self.key_id),
            key,
            ..self.clone()
        }
    }

    /// Returns this kit with the retirement of `other`, if that is a later one of the same keys.
    #[doc(hidden)]
    #[must_use]
    pub fn with_retired_of(self, other: &Self) -> Self {
        match self.has_key_of(other) && other.key.retired() > self.key.retired() {
            true => Self {
                key: self.key.with_retired(other.key.retired()),
                ..self
            },
            false => self,
        }
    }

    /// Whether this kit has the key of `other`, or a later rotation of that key.
    pub fn has_key_of(&self, other: &Self) -> bool {
        self.volume_id == other.volume_id && self.key.includes(self.key_id, other.key_id)
    }

    /// Returns the request that lets metad check proofs of the key that `volume` has. Returns `None` if this kit lacks
    /// that key.
    pub fn set_verifier(&self, volume: &Volume) -> Option<Mutation> {
        let keys: Vec<_> = self.key.generations().collect();
        let leads_to_newest = |at: &usize| {
            let later = keys[at + 1..].iter();
            later.fold(volume.key_id, |id, key| key.id_after(id)) == self.key_id
        };
        let at = (0..keys.len()).rev().find(leads_to_newest)?;
        Some(Mutation::SetKeyVerifier {
            volume: self.volume_id,
            epoch: volume.epoch,
            key_id: volume.key_id,
            verifier: key_proof::verifier(self.volume_id, &keys[at]),
        })
    }

    /// Returns the default file name of a rotated kit, such as `photos-2.kit` for the second key.
    pub fn numbered_file_name(&self) -> String {
        format!("{}-{}.kit", self.volume, self.key.generations().count())
    }

    /// Replaces a saved copy with this kit, but only if this kit has all keys of the copy, so that no key is lost. A
    /// copy that is missing or unreadable is left as it is.
    pub fn update_copy(&self, copy: &Path) -> Result<(), KitError> {
        match Self::load(copy) {
            Ok(old) if self.has_key_of(&old) => self.clone().with_retired_of(&old).save(copy),
            _ => Ok(()),
        }
    }

    /// Loads the kit with the newest key from these files. The first readable kit is chosen, unless a later file has a
    /// rotation of its key. Returns `None` if no file exists, and the first error if no file can be read.
    pub fn load_newest(paths: &[&Path]) -> Result<Option<Self>, KitError> {
        let mut newest: Option<Self> = None;
        let mut first_error = None;
        for path in paths.iter().filter(|path| path.exists()) {
            match Self::load(path) {
                Ok(kit) => {
                    newest = Some(match newest {
                        Some(old) if kit.key_id != old.key_id && kit.has_key_of(&old) => {
                            kit.with_retired_of(&old)
                        }
                        Some(old) => old.with_retired_of(&kit),
                        None => kit,
                    });
                }
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        match (newest, first_error) {
            (None, Some(error)) => Err(error),
            (newest, _) => Ok(newest),
        }
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::kit::tests::kit;
    use qsfs_zstor::id::Epoch;
    use qsfs_zstor::internal::RetiredKeys;
    use qsfs_zstor::policy::Policy;

    #[test]
    fn a_copy_is_never_replaced_by_a_kit_without_its_key() {
        let dir = tempfile::tempdir().unwrap();
        let copy = dir.path().join("copy");
        let first = kit();
        let second = first.rotated();
        first.save(&copy).unwrap();
        for kit in [&second, &first, &first.rotated()] {
            kit.update_copy(&copy).unwrap();
            assert_eq!(RecoveryKit::load(&copy).unwrap().key_id, second.key_id);
        }
    }

    #[test]
    fn a_retirement_is_in_every_form_of_a_kit_and_no_copy_loses_it() {
        let before = kit().rotated();
        let retired = RetiredKeys {
            count: 1,
            epoch: Epoch(1_799_000_000),
        };
        let after = RecoveryKit {
            key: before.key.with_retired(retired),
            ..before.clone()
        };
        for text in [after.to_file_text(), after.to_text(), after.to_paper()] {
            let read = RecoveryKit::parse(&text.replace('\n', "\r\n"), Path::new("kit")).unwrap();
            assert_eq!(read.key.retired(), retired);
        }
        let dir = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|name| dir.path().join(name));
        before.save(&old).unwrap();
        after.save(&new).unwrap();
        before.update_copy(&new).unwrap();
        let loaded = RecoveryKit::load_newest(&[&old, &new]).unwrap();
        assert_eq!(loaded.unwrap().key.retired(), retired);
    }

    #[test]
    fn a_later_kit_gives_the_verifier_of_the_key_that_the_volume_has() {
        let first = kit();
        let second = first.rotated();
        let with_key_of = |kit: &RecoveryKit| Volume {
            id: kit.volume_id,
            name: kit.volume.clone(),
            key_id: kit.key_id,
            policy: Policy {
                geometry: "1+1".parse().unwrap(),
                survive_locations: 0,
                survive_nodes: 0,
            },
            epoch: Default::default(),
            lease: None,
            head: Default::default(),
            settings: Default::default(),
            created_ms: 0,
        };
        let of_first = first.set_verifier(&with_key_of(&first)).unwrap();
        assert_eq!(second.set_verifier(&with_key_of(&first)), Some(of_first));
        assert_eq!(first.set_verifier(&with_key_of(&second)), None);
    }

    #[test]
    fn the_newest_readable_kit_is_loaded() {
        let dir = tempfile::tempdir().unwrap();
        let [old, new, damaged, absent] =
            ["old", "new", "damaged", "absent"].map(|name| dir.path().join(name));
        let rotated = kit().rotated();
        kit().save(&old).unwrap();
        rotated.save(&new).unwrap();
        std::fs::write(&damaged, "no kit").unwrap();
        for [one, other] in [[&old, &new], [&new, &old], [&damaged, &new]] {
            let loaded = RecoveryKit::load_newest(&[one, other]).unwrap();
            assert_eq!(loaded.unwrap().key_id, rotated.key_id);
        }
        assert!(RecoveryKit::load_newest(&[&absent]).unwrap().is_none());
        assert!(RecoveryKit::load_newest(&[&absent, &damaged]).is_err());
    }
}
