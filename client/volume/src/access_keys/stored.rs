//! An access key as the volume stores it.
//!
//! The rule of a sealed key is the random key that decrypts its secret. A key that is not sealed, as release 0.7.0 made
//! them, is valid for as long as it has no rule.

use super::{AccessKey, XATTR_PREFIX, xattr_name};
use data_encoding::HEXLOWER;
use qsfs_fs::filesystem::{FileSystem, FsError};
use qsfs_fs::namespace::Ino;
use qsfs_proto::api::{MetadError, Secret};
use qsfs_shared::internal::AccessRules;
use qsfs_zstor::codec::MessagePlace;
use qsfs_zstor::id::{Epoch, VolumeId};
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::random::os_rng;
use serde::{Deserialize, Serialize};

/// Each rule seals one message, which therefore needs no place of its own.
const PLACE: MessagePlace = MessagePlace {
    volume: VolumeId::from_bytes([0; 16]),
    epoch: Epoch(0),
    series: 0,
    number: 0,
};

/// An access key whose secret may be sealed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredAccessKey {
    #[serde(flatten)]
    key: AccessKey,
    /// The encrypted secret in hexadecimal. The secret in `key` is empty then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    sealed_secret: Option<String>,
}

impl StoredAccessKey {
    pub(super) const fn unsealed(key: AccessKey) -> Self {
        Self {
            key,
            sealed_secret: None,
        }
    }

    /// Reads the key with this id. An attribute that is not a whole key opens nothing.
    pub fn find(filesystem: &FileSystem, id: &str) -> Result<Option<Self>, FsError> {
        let value = filesystem.namespace().xattr(Ino::ROOT, &xattr_name(id))?;
        let stored = value.and_then(|value| serde_json::from_slice::<Self>(&value).ok());
        Ok(stored.filter(|stored| stored.key.secret.is_empty() == stored.sealed_secret.is_some()))
    }

    /// Reads all keys, the oldest first. Blocking.
    pub(crate) fn all(filesystem: &FileSystem) -> Result<Vec<Self>, FsError> {
        let mut all = Vec::new();
        for name in filesystem.namespace().xattrs(Ino::ROOT)? {
            if let Some(id) = String::from_utf8_lossy(&name).strip_prefix(XATTR_PREFIX) {
                all.extend(Self::find(filesystem, id)?);
            }
        }
        all.sort_by_key(|stored| stored.key.created_ms);
        Ok(all)
    }

    /// Lists the keys that were not removed. A read-only certificate cannot tell, and gets all keys.
    pub(crate) async fn valid_among(
        all: &[Self],
        rules: &dyn AccessRules,
    ) -> Result<Vec<AccessKey>, MetadError> {
        let subjects: Vec<_> = all.iter().map(Self::subject).collect();
        let rules = match rules.get(&subjects).await {
            Err(MetadError::Denied(_)) => return Ok(all.iter().map(Self::listed).collect()),
            read => read?,
        };
        let valid = all
            .iter()
            .zip(rules)
            .filter(|(stored, rule)| stored.open(&rule.0).is_some());
        Ok(valid.map(|(stored, _)| stored.listed()).collect())
    }

    pub(super) fn listed(&self) -> AccessKey {
        AccessKey {
            secret: String::new(),
            exposed: self.sealed_secret.is_none(),
            ..self.key.clone()
        }
    }

    /// The subject of the key's access rule.
    pub fn subject(&self) -> String {
        format!("key {}", self.key.id)
    }

    /// Returns the key with its secret, unless this rule says that it was removed.
    pub fn open(&self, rule: &str) -> Option<AccessKey> {
        let Some(sealed) = &self.sealed_secret else {
            return rule.is_empty().then(|| self.key.clone());
        };
        let bytes = |hex: &str| HEXLOWER.decode(hex.as_bytes()).ok();
        let sealing = VolumeKey::from_bytes(bytes(rule)?.try_into().ok()?);
        let secret = String::from_utf8(PLACE.open(&sealing, &bytes(sealed)?)?).ok()?;
        Some(AccessKey {
            secret,
            ..self.key.clone()
        })
    }

    /// Seals the secret of a new key, unless metad is too old for that. A volume without room for the rule gets no key,
    /// because read-only kits could read its secret.
    pub(super) async fn seal(&mut self, rules: &dyn AccessRules) -> Result<(), MetadError> {
        let sealing = VolumeKey::generate(&mut os_rng());
        let sealed = PLACE
            .seal(&sealing, self.key.secret.as_bytes(), &mut os_rng())
            .map_err(|error| MetadError::Invalid(error.to_string()))?;
        let rule = Secret(HEXLOWER.encode(sealing.expose()));
        let is_stored = rules
            .set(&self.subject(), rule)
            .await
            .map_err(|error| match error {
                MetadError::Denied(why) => MetadError::Denied(format!(
                    "{why}; make room with `qsfs s3 key rm`, or delete public buckets through S3"
                )),
                other => other,
            })?;
        if is_stored {
            self.sealed_secret = Some(HEXLOWER.encode(&sealed));
            self.key.secret.clear();
        }
        Ok(())
    }

    /// Makes the key useless in every state of the volume.
    pub(super) async fn revoke(&self, rules: &dyn AccessRules) -> Result<(), MetadError> {
        let rule = if self.sealed_secret.is_some() {
            ""
        } else {
            "removed"
        };
        match rules.set(&self.subject(), Secret(rule.to_owned())).await {
            // The limit of rules may not keep anybody from removing a key.
            Err(error @ MetadError::Denied(_)) if self.sealed_secret.is_none() => {
                tracing::warn!(key = self.key.id, %error, "a restore would bring this removed key back");
                Ok(())
            }
            done => done.map(drop),
        }
    }
}
