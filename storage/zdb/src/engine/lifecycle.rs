//! Operations on a whole namespace: settings, flush, reload, import of keys, deletion.

use super::commit::{WriteAction, WriteOperation};
use super::namespace::{Namespace, NamespaceOptions};
use super::settings::{DELETED, HISTORY_VERSIONS_MAX, MARKER, NamespaceSettings, StoredSettings};
use super::store::{append_counters, has_datafiles};
use super::{EngineError, KEY_BYTES_MAX, VALUE_BYTES_MAX, load};
use bytes::Bytes;
use qsfs_disk::atomic_file;
use qsfs_disk::media::Media;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The datafile numbers before and after [`Namespace::jump`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Jump {
    /// The datafile that was completed.
    pub closed: u32,
    /// The datafile that takes new entries.
    pub opened: u32,
}

impl Namespace {
    /// Change the settings. They are durable when this returns. The mode can change only before the
    /// first write.
    pub fn change_settings(
        &self,
        change: impl FnOnce(&mut NamespaceSettings),
    ) -> Result<(), EngineError> {
        let store = &self.shared.store;
        store.check_directory()?;
        let _changing = self.admin_lock.lock();
        let exclusive = self.shared.exclusive()?;
        let before = self.settings();
        let mut changed = before.clone();
        change(&mut changed);
        changed.history_versions = changed.history_versions.min(HISTORY_VERSIONS_MAX);
        // Block commits while the mode changes, because the first entry fixes it.
        let writer = (changed.mode != before.mode).then(|| store.writer.lock());
        if writer
            .as_ref()
            .is_some_and(|writer| writer.counters.next_version > 1)
        {
            return Err(EngineError::InUseMode);
        }
        let stored = StoredSettings {
            settings: changed.clone(),
            flushed_before: store.flushed_before.load(Ordering::Acquire),
        };
        let empty = match writer {
            Some(_) => Some(load::empty_index(&store.media, &store.dir, &stored)?),
            None => None,
        };
        store.save_settings(&stored)?;
        let mut state = store.state.write();
        if let Some(empty) = empty {
            state.index = empty;
        }
        if changed.history_versions != before.history_versions {
            state.index.set_history(changed.history_versions);
        }
        drop(state);
        // Wait for a running commit, which still uses the old settings.
        let writer = writer.unwrap_or_else(|| store.writer.lock());
        *self.shared.settings.write() = changed;
        drop(writer);
        drop(exclusive);
        // Free the space of dropped history now instead of after the next write.
        self.shared.start_maintenance();
        Ok(())
    }

    /// Delete all keys. When this returns, the deletion is durable and the space is free. After a
    /// crash in between, either all keys exist or none.
    pub fn flush(&self) -> Result<(), EngineError> {
        let store = &self.shared.store;
        store.check_running()?;
        store.check_directory()?;
        let _changing = self.admin_lock.lock();
        let settings = self.settings();
        refuse_changes(&settings)?;
        let _exclusive = self.shared.exclusive()?;
        let mut writer = store.writer.lock();
        // Wait for pending entries, because entries that were published after the flush would reappear.
        store.wait_for_pending();
        store.check_running()?;
        match store.rotate(&mut writer) {
            // Make room for the flush, which itself frees space.
            Err(EngineError::NoSpace) => {
                store.free_last_space(&mut writer);
                store.rotate(&mut writer)?;
            }
            rotated => rotated?,
        }
        let stored = StoredSettings {
            settings,
            flushed_before: writer.counters.next_version,
        };
        let empty = load::empty_index(&store.media, &store.dir, &stored)?;
        store.save_settings(&stored)?;
        // Restart ids: programs such as zdbfs expect to store their first entry under the first id
        // again.
        writer.counters.next_id = 0;
        store.clear(writer.counters, empty);
        Ok(())
    }

    /// Set a key as it was in another 0-db, with its timestamp and, in a sequential namespace, its
    /// id. It is durable when this returns.
    pub async fn restore(
        &self,
        key: &[u8],
        value: Bytes,
        timestamp: u32,
    ) -> Result<(), EngineError> {
        if key.is_empty() || key.len() > KEY_BYTES_MAX {
            return Err(EngineError::KeySize { bytes: key.len() });
        }
        if value.len() > VALUE_BYTES_MAX {
            return Err(EngineError::ValueSize { bytes: value.len() });
        }
        let action = WriteAction::Set {
            crc: crc32fast::hash(&value),
            value,
            timestamp: Some(timestamp),
            restores: true,
            once: false,
        };
        let key = Bytes::copy_from_slice(key);
        let mut answer = self.shared.queue.submit(WriteOperation { key, action })?;
        answer.stored().await.map(drop)
    }

    /// Make all acknowledged writes durable, also with [`super::SyncPolicy::Interval`].
    pub fn sync(&self) -> Result<(), EngineError> {
        self.shared.store.check_directory()?;
        self.shared.store.sync_active()
    }

    /// Do not assign ids below this one. This is durable when the function returns.
    pub fn raise_next_id(&self, next_id: u64) -> Result<(), EngineError> {
        let store = &self.shared.store;
        store.check_running()?;
        store.check_directory()?;
        let mut writer = store.writer.lock();
        if writer.counters.next_id >= next_id {
            return Ok(());
        }
        writer.counters.next_id = next_id;
        let counters = writer.counters;
        append_counters(&mut writer.active, counters)?;
        drop(writer);
        store.sync_active()
    }

    /// Complete the active datafile and start the next one.
    pub fn jump(&self) -> Result<Jump, EngineError> {
        let store = &self.shared.store;
        store.check_running()?;
        store.check_directory()?;
        let exclusive = self.shared.exclusive()?;
        let mut writer = store.writer.lock();
        let closed = store.state.read().active;
        store.rotate(&mut writer)?;
        let opened = store.state.read().active;
        drop(writer);
        drop(exclusive);
        self.shared.start_maintenance();
        Ok(Jump { closed, opened })
    }

    /// Rebuild the index from the datafiles, reading and verifying every byte. Reads continue
    /// meanwhile; writes wait.
    pub fn reload(&self) -> Result<(), EngineError> {
        let _changing = self.admin_lock.lock();
        let _exclusive = self.shared.exclusive()?;
        let store = &self.shared.store;
        store.reload(&StoredSettings {
            settings: self.settings(),
            flushed_before: store.flushed_before.load(Ordering::Acquire),
        })
    }

    /// Remove the files of a closed namespace. After a crash, the next start of the engine removes
    /// the rest.
    pub(super) fn remove_files(&self) -> Result<(), EngineError> {
        let store = &self.shared.store;
        let marker = store.dir.join(MARKER);
        let deleted = store.dir.join(DELETED);
        // The namespace counts as deleted from here on, even if files remain.
        atomic_file::rename(&*store.media, &marker, &deleted)?;
        remove_deleted(&store.media, &store.dir)
    }
}

/// Remove the remaining files of a deleted namespace, the marker last.
pub(super) fn remove_deleted(media: &Arc<dyn Media>, dir: &Path) -> Result<(), EngineError> {
    let names = media.list(dir).map_err(EngineError::io("list", dir))?;
    let files = names.iter().filter(|name| *name != DELETED);
    for name in files {
        let path = dir.join(name);
        media
            .remove(&path)
            .map_err(EngineError::io("remove", &path))?;
    }
    media
        .sync_dir(dir)
        .map_err(EngineError::io("sync directory", dir))?;
    let marker = dir.join(DELETED);
    if media.exists(&marker) {
        media
            .remove(&marker)
            .map_err(EngineError::io("remove", &marker))?;
    }
    media
        .remove_dir(dir)
        .map_err(EngineError::io("remove directory", dir))
}

/// Load the settings of a namespace. The given settings are stored instead if the namespace is new, or if they are
/// meant to replace the stored settings.
pub(super) fn load_settings(
    media: &Arc<dyn Media>,
    options: &NamespaceOptions,
) -> Result<StoredSettings, EngineError> {
    let dir = &options.dir;
    let mut wanted = StoredSettings {
        settings: options.settings.clone(),
        flushed_before: 0,
    };
    match StoredSettings::load(media, dir)? {
        None if !options.create => return Err(EngineError::Gone { dir: dir.clone() }),
        None if has_datafiles(media, dir) => {
            // The settings must have been lost, because they are stored before the first datafile is created.
            return Err(EngineError::SettingsLost { dir: dir.clone() });
        }
        None => {}
        Some(stored) if !options.replace_settings || stored.settings == wanted.settings => {
            return Ok(stored);
        }
        // The existing entries were written in the stored mode.
        Some(stored) if stored.settings.mode != wanted.settings.mode => {
            return Err(EngineError::InUseMode);
        }
        Some(stored) => wanted.flushed_before = stored.flushed_before,
    }
    wanted.save(media, dir)?;
    Ok(wanted)
}

fn refuse_changes(settings: &NamespaceSettings) -> Result<(), EngineError> {
    if settings.frozen {
        return Err(EngineError::Frozen);
    }
    if settings.locked {
        return Err(EngineError::Locked);
    }
    if settings.worm {
        return Err(EngineError::Worm);
    }
    Ok(())
}
