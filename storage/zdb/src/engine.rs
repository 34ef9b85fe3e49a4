//! The storage engine: namespaces of keys and values over append-only datafiles.
//!
//! ```text
//! set ─> queue ─> commit thread: decide, append ─> one fdatasync per group ─> publish in the index ─> answer
//! get ─> index ─> read and verify              compaction: copy live entries, publish, remove the datafile
//! ```
//!
//! [`Engine`] holds the [`Namespace`]s; each has a directory, an index and a commit thread of its
//! own.
//!
//! Invariants:
//! - A SET or DEL is answered and becomes visible only after it is durable, unless
//!   [`SyncPolicy::Interval`] allows otherwise.
//! - GET returns the value that was set under that key, nothing, or an error, never other bytes.
//! - The first failed sync stops the namespace for writing ([`EngineError::Stopped`]). Reads still
//!   work.
//! - Ids and versions never decrease, whatever is deleted or compacted. Only FLUSH restarts ids.
//! - If the directory of a namespace is removed or replaced, operations fail with
//!   [`EngineError::Gone`].

mod append;
pub(crate) mod bad_sectors;
mod catalog;
mod commit;
mod compact;
mod damage;
mod directory;
pub(crate) mod disk_events;
mod disk_pace;
mod disk_space;
mod disk_waits;
mod entry;
mod error;
mod header_copies;
mod index;
mod lifecycle;
mod load;
mod manifest;
mod namespace;
mod packs;
mod pending;
mod pipeline;
mod queue;
mod read;
pub(crate) mod read_only;
mod recent_entries;
pub(crate) mod series;
mod settings;
mod shared_disk;
mod snapshot;
mod spacing;
mod store;
#[cfg(test)]
mod tests;
mod threads;
mod turn;

pub use damage::DamageReport;
pub(crate) use entry::value_residue;
pub use entry::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
pub use error::EngineError;
pub use lifecycle::Jump;
pub use namespace::{KeyPage, KeyStat, Namespace, NamespaceOptions, Usage};
pub(crate) use queue::WriteAnswer;
pub(crate) use read::ReadPattern;
pub use read::{KeyVersion, RawEntry};
pub use settings::{HISTORY_VERSIONS_MAX, NamespaceSettings};

use catalog::NamespaceCatalog;
use parking_lot::{Mutex, RwLock};
use qsfs_disk::media::{DiskMedia, Media};
use serde::{Deserialize, Serialize};
use shared_disk::SharedDisk;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Limit for creating namespaces. Existing ones are always opened.
const NAMESPACES_MAX: usize = 1024;

/// Upper limit of a datafile's size: the index stores offsets in 32 bits, in units of 8 bytes.
const DATAFILE_BYTES_MAX: u64 = index::OFFSET_MAX / 2;

/// Name of the namespace that every connection starts in.
pub const DEFAULT_NAMESPACE: &str = "default";

/// Who assigns the keys of a namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mode {
    /// The client chooses the keys.
    User,
    /// The server assigns the keys: 8-byte little-endian ids, counted up.
    Sequential,
}

/// When acknowledged writes become durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SyncPolicy {
    /// Writes are synced before they are acknowledged. One sync serves all waiting writes.
    #[default]
    Always,
    /// Writes are synced at most this long after they are acknowledged, so a machine crash loses what was acknowledged
    /// since the last sync. The original 0-db behaves like this; it never syncs by itself.
    Interval(Duration),
}

/// Options of an engine.
#[derive(Debug, Clone)]
pub struct EngineOptions {
    /// The filesystem that holds the namespaces: the real disk, or a simulation in tests.
    pub media: Arc<dyn Media>,
    /// Where namespaces created by clients (NSNEW) and `default` are stored. `None`: only the
    /// program adds namespaces.
    pub root: Option<PathBuf>,
    /// Size at which a datafile is complete. On a small disk it is reduced to a 64th of the disk,
    /// but not below 1 MiB.
    pub datafile_bytes: u64,
    /// Space kept free for deletions, at most a 64th of the disk. A SET is rejected if less than
    /// this plus one datafile would remain; the datafile is kept free for compaction.
    pub reserve_bytes: u64,
    /// Compact datafiles and write snapshots for a fast start in the background.
    pub compaction: bool,
    /// When acknowledged writes become durable.
    pub sync: SyncPolicy,
}

impl Default for EngineOptions {
    fn default() -> Self {
        Self {
            media: Arc::new(DiskMedia),
            root: None,
            datafile_bytes: 256 << 20,
            reserve_bytes: 64 << 20,
            compaction: true,
            sync: SyncPolicy::Always,
        }
    }
}

/// A set of namespaces.
#[derive(Debug)]
pub struct Engine {
    options: EngineOptions,
    namespaces: RwLock<NamespaceCatalog>,
    /// Held while a namespace is created, so that the limit holds.
    create_lock: Mutex<()>,
    /// Names of namespaces that are being closed or removed. They cannot be used again until that
    /// is finished.
    closing: Mutex<BTreeSet<String>>,
    shared_disk: Arc<SharedDisk>,
}

impl Engine {
    /// Open an engine. If it has a root directory, open all namespaces in it, and create `default`
    /// if it does not exist.
    pub fn open(options: EngineOptions) -> Result<Self, EngineError> {
        let engine = Self {
            options,
            namespaces: RwLock::default(),
            create_lock: Mutex::default(),
            closing: Mutex::default(),
            shared_disk: Arc::default(),
        };
        if let Some(root) = engine.options.root.clone() {
            let media = Arc::clone(&engine.options.media);
            media
                .create_dir_all(&root)
                .map_err(EngineError::io("create directory", &root))?;
            engine.open_all(&media, &root)?;
            if engine.namespace(DEFAULT_NAMESPACE).is_none() {
                engine.add_namespace(NamespaceOptions::new(
                    DEFAULT_NAMESPACE,
                    root.join(DEFAULT_NAMESPACE),
                ))?;
            }
        }
        Ok(engine)
    }

    /// Open the namespaces in the root directory. A namespace that fails to open is logged and skipped, except
    /// `default`.
    fn open_all(&self, media: &Arc<dyn Media>, root: &Path) -> Result<(), EngineError> {
        let names = media.list(root);
        for name in names.map_err(EngineError::io("list directory", root))? {
            let dir = root.join(&name);
            let opened = if media.exists(&dir.join(settings::MARKER)) {
                self.add_namespace(NamespaceOptions::existing(&name, dir))
                    .map(drop)
            } else if media.exists(&dir.join(settings::DELETED)) {
                lifecycle::remove_deleted(media, &dir)
            } else if store::has_datafiles(media, &dir) {
                // The settings may have a copy.
                match self.add_namespace(NamespaceOptions::existing(&name, dir)) {
                    Err(EngineError::Gone { dir }) => Err(EngineError::SettingsLost { dir }),
                    opened => opened.map(drop),
                }
            } else {
                continue;
            };
            match opened {
                Err(error) if name == DEFAULT_NAMESPACE => return Err(error),
                Err(error) => {
                    tracing::error!(namespace = name, %error, "cannot open a namespace; continuing without it");
                }
                Ok(()) => {}
            }
        }
        Ok(())
    }

    /// Open a namespace, or create it if the options allow that.
    pub fn add_namespace(&self, options: NamespaceOptions) -> Result<Arc<Namespace>, EngineError> {
        check_name(&options.name)?;
        let is_new = !self
            .options
            .media
            .exists(&options.dir.join(settings::MARKER));
        let _creating = is_new.then(|| self.create_lock.lock());
        let (is_taken, count) = {
            let namespaces = self.namespaces.read();
            let is_taken =
                namespaces.contains(&options.name) || self.closing.lock().contains(&options.name);
            (is_taken, namespaces.len())
        };
        if is_taken {
            return Err(EngineError::Exists(options.name));
        }
        if is_new && count >= NAMESPACES_MAX {
            return Err(EngineError::TooManyNamespaces {
                limit: NAMESPACES_MAX,
            });
        }
        let name = options.name.clone();
        let shared_disk = Arc::clone(&self.shared_disk);
        let namespace = Arc::new(Namespace::open(&self.options, options, shared_disk)?);
        let mut namespaces = self.namespaces.write();
        if namespaces.contains(&name) {
            return Err(EngineError::Exists(name));
        }
        namespaces.insert(name, Arc::clone(&namespace));
        Ok(namespace)
    }

    /// Create a namespace in the root directory.
    pub fn create_namespace(&self, name: &str) -> Result<Arc<Namespace>, EngineError> {
        let root = self.options.root.as_ref().ok_or(EngineError::NotOffered)?;
        check_name(name)?;
        self.add_namespace(NamespaceOptions::new(name, root.join(name)))
    }

    /// Close a namespace; its files stay.
    pub fn close_namespace(&self, name: &str) -> Result<(), EngineError> {
        self.close_then(name, |_| Ok(()))
    }

    /// Close a namespace and remove its files.
    pub fn remove_namespace(&self, name: &str) -> Result<(), EngineError> {
        self.close_then(name, Namespace::remove_files)
    }

    /// Take a namespace out of the catalog, close it, and run `then`. Its name stays reserved until
    /// `then` returns; otherwise a new namespace with that name would lose its files.
    fn close_then(
        &self,
        name: &str,
        then: impl FnOnce(&Namespace) -> Result<(), EngineError>,
    ) -> Result<(), EngineError> {
        let namespace = {
            let mut namespaces = self.namespaces.write();
            let removed = namespaces.remove(name);
            let removed = removed.ok_or_else(|| EngineError::UnknownNamespace(name.to_owned()))?;
            self.closing.lock().insert(name.to_owned());
            removed
        };
        namespace.close();
        let done = then(&namespace);
        self.closing.lock().remove(name);
        done
    }

    /// When acknowledged writes become durable.
    pub fn sync_policy(&self) -> SyncPolicy {
        self.options.sync
    }

    /// Close all namespaces.
    pub fn close(&self) {
        let all = self.namespaces.write().take();
        for namespace in all {
            namespace.close();
        }
    }

    /// Look up a namespace by name.
    pub fn namespace(&self, name: &str) -> Option<Arc<Namespace>> {
        self.namespaces.read().get(name).cloned()
    }

    /// Names in the order of 0-db: `default` first, then by creation, where a new namespace takes
    /// the place of a removed one. After a start they are sorted by name.
    pub fn namespace_names(&self) -> Vec<String> {
        self.namespaces.read().names()
    }
}

fn check_name(name: &str) -> Result<(), EngineError> {
    let refused = name.is_empty()
        || name.len() > 128
        || name == "."
        || name == ".."
        || name.contains('/')
        || name.contains('\0');
    if refused {
        return Err(EngineError::Name(name.to_owned()));
    }
    Ok(())
}
