//! The settings of a namespace, stored in its directory as the file `namespace`: a datafile that is
//! replaced as a whole, with a copy in `namespace.copy`.
//!
//! The file also identifies the directory: if it is no longer the file that was opened, the
//! directory was removed or replaced.

use super::{EngineError, Mode};
use qsfs_disk::atomic_file;
use qsfs_disk::datafile::{Datafile, DatafileError, DatafileHeader};
use qsfs_disk::media::Media;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::sync::Arc;

pub(super) const MARKER: &str = "namespace";
/// Name of the file with a second copy of the settings.
const COPY: &str = "namespace.copy";
/// Name of the settings file once the namespace is deleted and its files are being removed.
pub(super) const DELETED: &str = "namespace.deleted";
const HEADER: DatafileHeader = DatafileHeader {
    purpose: *b"ZDBN",
    id: 0,
};
const KIND_SETTINGS: u8 = 1;
/// [`KIND_SETTINGS`] preceded by the number of history versions, flags and the flush version.
const KIND_SETTINGS_2: u8 = 2;

/// Maximum number of versions that a key can keep as history.
pub const HISTORY_VERSIONS_MAX: u32 = 65_535;

/// The settings of a namespace that an admin can change.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespaceSettings {
    /// Who assigns the keys.
    pub mode: Mode,
    /// Quota in bytes of live values; 0 is unlimited.
    pub maxsize_bytes: u64,
    /// The password that is required to select the namespace or, if the namespace is public, to write to it.
    pub password: Option<String>,
    /// The namespace can be read without its password.
    pub public: bool,
    /// Keys can be neither overwritten nor deleted.
    pub worm: bool,
    /// Writes are rejected.
    pub locked: bool,
    /// Reads and writes are rejected.
    pub frozen: bool,
    /// Number of older versions kept of every key (at most [`HISTORY_VERSIONS_MAX`]); 0 keeps none.
    /// They use disk space but do not count towards the quota.
    pub history_versions: u32,
    /// `history_versions` was set for this namespace; the server's default does not replace it.
    pub history_chosen: bool,
}

impl Default for NamespaceSettings {
    fn default() -> Self {
        Self {
            mode: Mode::User,
            maxsize_bytes: 0,
            password: None,
            public: true,
            worm: false,
            locked: false,
            frozen: false,
            history_versions: 0,
            history_chosen: false,
        }
    }
}

impl std::fmt::Debug for NamespaceSettings {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("NamespaceSettings")
            .field("mode", &self.mode)
            .field("maxsize_bytes", &self.maxsize_bytes)
            .field("password", &self.password.as_ref().map(|_| "…"))
            .field("public", &self.public)
            .field("worm", &self.worm)
            .field("locked", &self.locked)
            .field("frozen", &self.frozen)
            .field("history_versions", &self.history_versions)
            .field("history_chosen", &self.history_chosen)
            .finish()
    }
}

const PUBLIC: u8 = 1;
const WORM: u8 = 2;
const LOCKED: u8 = 4;
const FROZEN: u8 = 8;

/// Flag in [`KIND_SETTINGS_2`].
const HISTORY_CHOSEN: u32 = 1;

impl NamespaceSettings {
    fn encode(&self) -> Vec<u8> {
        let flag = |on: bool, bit: u8| if on { bit } else { 0 };
        let mut bytes = Vec::new();
        bytes.extend_from_slice(&self.maxsize_bytes.to_le_bytes());
        bytes.push(match self.mode {
            Mode::User => 0,
            Mode::Sequential => 1,
        });
        bytes.push(
            flag(self.public, PUBLIC)
                | flag(self.worm, WORM)
                | flag(self.locked, LOCKED)
                | flag(self.frozen, FROZEN),
        );
        bytes.push(u8::from(self.password.is_some()));
        bytes.extend_from_slice(self.password.as_deref().unwrap_or("").as_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let flags = *bytes.get(9)?;
        let password = std::str::from_utf8(bytes.get(11..)?).ok()?;
        Some(Self {
            maxsize_bytes: u64::from_le_bytes(bytes.get(0..8)?.try_into().ok()?),
            mode: match bytes.get(8)? {
                0 => Mode::User,
                1 => Mode::Sequential,
                _ => return None,
            },
            public: flags & PUBLIC != 0,
            worm: flags & WORM != 0,
            locked: flags & LOCKED != 0,
            frozen: flags & FROZEN != 0,
            history_versions: 0,
            history_chosen: false,
            password: (*bytes.get(10)? == 1).then(|| password.to_owned()),
        })
    }
}

/// The content of the settings file.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct StoredSettings {
    pub(super) settings: NamespaceSettings,
    /// Entries with lower versions were deleted by FLUSH and are ignored.
    pub(super) flushed_before: u64,
}

impl StoredSettings {
    /// Encode as version 1 if that can hold all values, so that older programs can read the file.
    fn encode(&self) -> (u8, Vec<u8>) {
        let first = self.settings.encode();
        let history = self.settings.history_versions;
        let flags = if self.settings.history_chosen {
            HISTORY_CHOSEN
        } else {
            0
        };
        if history == 0 && flags == 0 && self.flushed_before == 0 {
            return (KIND_SETTINGS, first);
        }
        let mut bytes = Vec::with_capacity(16 + first.len());
        bytes.extend_from_slice(&history.to_le_bytes());
        bytes.extend_from_slice(&flags.to_le_bytes());
        bytes.extend_from_slice(&self.flushed_before.to_le_bytes());
        bytes.extend_from_slice(&first);
        (KIND_SETTINGS_2, bytes)
    }

    fn decode(kind: u8, bytes: &[u8]) -> Option<Self> {
        let (history_versions, flags, flushed_before, rest) = match kind {
            KIND_SETTINGS => (0, 0, 0, bytes),
            KIND_SETTINGS_2 => (
                u32::from_le_bytes(bytes.get(0..4)?.try_into().ok()?),
                u32::from_le_bytes(bytes.get(4..8)?.try_into().ok()?),
                u64::from_le_bytes(bytes.get(8..16)?.try_into().ok()?),
                bytes.get(16..)?,
            ),
            _ => return None,
        };
        Some(Self {
            settings: NamespaceSettings {
                history_versions,
                history_chosen: flags & HISTORY_CHOSEN != 0,
                ..NamespaceSettings::decode(rest)?
            },
            flushed_before,
        })
    }

    /// Replace the stored settings. They are durable when this returns.
    pub(super) fn save(&self, media: &Arc<dyn Media>, dir: &Path) -> Result<(), EngineError> {
        let copy = dir.join(COPY);
        // Remove the copy first: a stale copy must never be used.
        if media.exists(&copy) {
            media
                .remove(&copy)
                .map_err(EngineError::io("remove", &copy))?;
        }
        self.write(media, dir, MARKER)?;
        self.write_copy(media, dir);
        Ok(())
    }

    fn write(&self, media: &Arc<dyn Media>, dir: &Path, name: &str) -> Result<(), EngineError> {
        let (kind, bytes) = self.encode();
        save_file(media, dir, name, HEADER, (kind, &bytes))
    }

    /// Write the copy. A missing copy is written again at the next start.
    fn write_copy(&self, media: &Arc<dyn Media>, dir: &Path) {
        if let Err(error) = self.write(media, dir, COPY) {
            tracing::warn!(dir = %dir.display(), %error, "cannot write the second copy of the namespace settings");
        }
    }

    /// Load the settings; `None` if the directory has no namespace yet.
    pub(super) fn load(media: &Arc<dyn Media>, dir: &Path) -> Result<Option<Self>, EngineError> {
        let found = |name| load_file(media, dir, name, HEADER, &Self::decode);
        let damage = match found(MARKER) {
            Ok(Some(settings)) => {
                if !media.exists(&dir.join(COPY)) {
                    settings.write_copy(media, dir);
                }
                return Ok(Some(settings));
            }
            Ok(None) => return Ok(None),
            Err(EngineError::Datafile(damage)) if damage.is_loss() => damage,
            Err(error) => return Err(error),
        };
        let Ok(Some(settings)) = found(COPY) else {
            return Err(EngineError::Datafile(damage));
        };
        tracing::warn!(
            dir = %dir.display(),
            %damage,
            "the namespace settings are damaged; restoring them from their copy"
        );
        settings.write(media, dir, MARKER)?;
        Ok(Some(settings))
    }
}

/// Atomically replace a small file of a namespace. It is durable when this returns.
pub(super) fn save_file(
    media: &Arc<dyn Media>,
    dir: &Path,
    name: &str,
    header: DatafileHeader,
    (kind, bytes): (u8, &[u8]),
) -> Result<(), EngineError> {
    atomic_file::replace_with(&**media, &dir.join(name), |temporary| {
        let mut file = Datafile::create_unsynced(media, temporary, header)?;
        // Written twice, so that one bad sector does not lose the file.
        file.append(kind, &[bytes])?;
        file.append(kind, &[bytes])?;
        Ok(file.mark_temporary()?)
    })
}

/// Read a file written by [`save_file`]; `None` if it does not exist.
pub(super) fn load_file<T>(
    media: &Arc<dyn Media>,
    dir: &Path,
    name: &str,
    header: DatafileHeader,
    decode: &dyn Fn(u8, &[u8]) -> Option<T>,
) -> Result<Option<T>, EngineError> {
    let path = dir.join(name);
    if !media.exists(&path) {
        return Ok(None);
    }
    let mut stored = None;
    let (_, report) = Datafile::inspect(media, &path, header, &mut |frame| {
        stored = decode(frame.kind, frame.payload).or(stored.take());
    })?;
    if !report.damaged.is_empty() {
        tracing::warn!(
            path = %path.display(),
            "one of two records in a small namespace file is damaged; using the other one"
        );
    }
    stored.map(Some).ok_or_else(|| {
        EngineError::from(DatafileError::Damaged {
            path,
            offset: 0,
            bytes: report.length,
        })
    })
}

/// Restores missing settings from their copy, unless the namespace is being deleted.
pub(super) fn restore_missing(media: &Arc<dyn Media>, dir: &Path) -> Result<(), EngineError> {
    if [MARKER, DELETED]
        .iter()
        .any(|name| media.exists(&dir.join(name)))
    {
        return Ok(());
    }
    let Ok(Some(settings)) = load_file(media, dir, COPY, HEADER, &StoredSettings::decode) else {
        return Ok(());
    };
    tracing::warn!(dir = %dir.display(), "the namespace settings are missing; restoring them from their copy");
    settings.write(media, dir, MARKER)
}
