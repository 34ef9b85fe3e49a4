//! The access keys of a volume's S3 gateways.
//!
//! Each key is an extended attribute of the root directory, so it is encrypted and replicated like all files. Its name
//! begins with `trusted.`, so that only root can read or set it through a mount. Its secret is *sealed* with an
//! access rule, which metad gives only to certificates that may write, and which is deleted with the key.

pub(crate) mod stored;

use data_encoding::{BASE32_NOPAD, HEXLOWER};
use qsfs_fs::filesystem::{Caller, FileSystem, FsError};
use qsfs_fs::namespace::{ApplyError, Ino, XattrMode};
use qsfs_proto::ErrorKind;
use qsfs_proto::api::MetadError;
use qsfs_shared::internal::AccessRules;
use qsfs_zstor::random::os_random;
use serde::{Deserialize, Serialize};
use stored::StoredAccessKey;
use tokio::task::block_in_place;

const XATTR_PREFIX: &str = "trusted.qsfs.s3.key.";
/// The greatest number of access keys of a volume. The list of their attributes must fit into 64 KiB.
const KEYS_MAX: usize = 1000;

/// An access key with its rights.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct AccessKey {
    /// The public part, which requests name.
    pub id: String,
    /// The part with which requests are signed. It is empty in a list of keys.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub secret: String,
    /// The buckets that the key opens, or `None` for all buckets.
    pub buckets: Option<Vec<String>>,
    /// Whether the key may change nothing.
    pub read_only: bool,
    /// Tells people what the key is for.
    pub name: String,
    /// The time of the creation, in ms since the Unix epoch.
    pub created_ms: u64,
    /// In a list of keys: whether the secret is not sealed, so that every kit of the volume can read it.
    #[doc(hidden)]
    #[serde(default)]
    pub exposed: bool,
}

impl std::fmt::Debug for AccessKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("AccessKey")
            .field(&self.id)
            .finish_non_exhaustive()
    }
}

/// What to do with the access keys of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum AccessKeyAction {
    /// Change nothing.
    List,
    /// Store this key.
    Add(AccessKey),
    /// Remove the key with this id.
    Remove(String),
}

/// Why access keys cannot be read or changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AccessKeyError {
    /// The volume has no key with the given id. The id is not repeated, because it may be a secret given by mistake.
    #[error("the volume has no access key with this id; `qsfs s3 key list` shows the ids")]
    Unknown,
    /// The volume has the greatest number of keys.
    #[error(
        "the volume has {KEYS_MAX} access keys, which is the limit; remove one with `qsfs s3 key rm`"
    )]
    TooMany,
    /// The filesystem has failed.
    #[error("cannot use the access keys of the volume: {0}")]
    Filesystem(#[from] FsError),
    /// The access rules cannot be read or changed.
    #[error("cannot use the access keys of the volume: {0}")]
    Metad(#[from] MetadError),
}

impl AccessKeyError {
    /// Returns the kind, from which a command derives its exit code.
    pub const fn kind(&self) -> ErrorKind {
        match self {
            Self::Unknown => ErrorKind::NotFound,
            Self::TooMany => ErrorKind::Other,
            Self::Filesystem(error) => error.kind(),
            Self::Metad(error) => error.kind(),
        }
    }
}

fn xattr_name(id: &str) -> Vec<u8> {
    [XATTR_PREFIX, id].concat().into_bytes()
}

impl AccessKey {
    /// Makes a random key, whose id and secret have the lengths that programs know from AWS.
    pub fn generate(name: String, buckets: Option<Vec<String>>, read_only: bool) -> Self {
        Self {
            id: format!("QSFS{}", BASE32_NOPAD.encode(&os_random::<[u8; 10]>())),
            secret: HEXLOWER.encode(&os_random::<[u8; 20]>()),
            buckets,
            read_only,
            name,
            created_ms: qsfs_proto::clock::now_ms(),
            exposed: false,
        }
    }

    /// Reads the key with this id, if its secret is not sealed.
    pub fn find(filesystem: &FileSystem, id: &str) -> Result<Option<Self>, FsError> {
        Ok(StoredAccessKey::find(filesystem, id)?.and_then(|stored| stored.open("")))
    }

    /// Whether the key may read this bucket.
    pub fn opens(&self, bucket: &str) -> bool {
        self.buckets
            .as_ref()
            .is_none_or(|buckets| buckets.iter().any(|own| own == bucket))
    }
}

impl AccessKeyAction {
    /// Carries out the action in the volume alone: a new key is not sealed, and a restore undoes a removal. Returns all
    /// keys without their secrets, the oldest first. Blocking.
    pub fn run(&self, filesystem: &FileSystem) -> Result<Vec<AccessKey>, AccessKeyError> {
        if let Some(stored) = self.target(filesystem)? {
            self.change_volume(filesystem, &stored)?;
        }
        Ok(StoredAccessKey::all(filesystem)?
            .iter()
            .map(StoredAccessKey::listed)
            .collect())
    }

    /// Carries out the action, and returns the valid keys without their secrets, the oldest first.
    #[doc(hidden)]
    pub async fn run_with_rules(
        &self,
        filesystem: &FileSystem,
        rules: &dyn AccessRules,
    ) -> Result<Vec<AccessKey>, AccessKeyError> {
        // The rule changes first. After a crash in between, a new key does not exist and a removal can be repeated.
        if let Some(mut stored) = block_in_place(|| self.target(filesystem))? {
            match self {
                Self::Add(_) => stored.seal(rules).await?,
                _ => stored.revoke(rules).await?,
            }
            block_in_place(|| self.change_volume(filesystem, &stored))?;
        }
        let all = block_in_place(|| StoredAccessKey::all(filesystem))?;
        Ok(StoredAccessKey::valid_among(&all, rules).await?)
    }

    /// Returns the key that the action adds or removes, and refuses an action that is not possible.
    fn target(&self, filesystem: &FileSystem) -> Result<Option<StoredAccessKey>, AccessKeyError> {
        Ok(Some(match self {
            Self::List => return Ok(None),
            Self::Add(_) if StoredAccessKey::all(filesystem)?.len() >= KEYS_MAX => {
                return Err(AccessKeyError::TooMany);
            }
            Self::Add(key) if StoredAccessKey::find(filesystem, &key.id)?.is_some() => {
                return Err(FsError::from(ApplyError::Exists).into());
            }
            Self::Add(key) => StoredAccessKey::unsealed(key.clone()),
            Self::Remove(id) => {
                StoredAccessKey::find(filesystem, id)?.ok_or(AccessKeyError::Unknown)?
            }
        }))
    }

    fn change_volume(
        &self,
        filesystem: &FileSystem,
        stored: &StoredAccessKey,
    ) -> Result<(), FsError> {
        let caller = Caller::current();
        match self {
            Self::List => {}
            Self::Add(key) => {
                let value = serde_json::to_vec(stored).expect("a key has only texts and numbers");
                filesystem.setxattr(
                    Ino::ROOT,
                    &xattr_name(&key.id),
                    &value,
                    XattrMode::Create,
                    caller,
                )?;
            }
            Self::Remove(id) => filesystem.removexattr(Ino::ROOT, &xattr_name(id), caller)?,
        }
        filesystem.sync()
    }
}
