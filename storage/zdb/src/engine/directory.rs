//! Checks that the directory of a namespace is still the one that was opened.
//!
//! A lone client waits for this check at every commit, so a positive result is reused for a short
//! time. That is safe: if the directory is removed, what was written to it just before is lost as
//! well.

use super::EngineError;
use super::settings::{MARKER, StoredSettings};
use super::store::DatafileStore;
use qsfs_disk::media::{FileIdentity, Media};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// How long a successful check is reused.
const CHECK_VALID_MS: u64 = 20;

impl DatafileStore {
    /// Fail with [`EngineError::Gone`] if the directory is no longer the one that was opened.
    pub(super) fn check_directory(&self) -> Result<(), EngineError> {
        let known = self.identity.read();
        match identities(&self.media, &self.dir) {
            Ok(now) if now == *known => {
                let now_ms = self.since_opened_ms();
                self.directory_checked_ms.store(now_ms, Ordering::Relaxed);
                Ok(())
            }
            _ => {
                self.directory_checked_ms.store(0, Ordering::Relaxed);
                Err(EngineError::Gone {
                    dir: self.dir.clone(),
                })
            }
        }
    }

    /// Like [`DatafileStore::check_directory`], but accepts a result of the last few milliseconds,
    /// so that small reads and writes need no system call each.
    pub(super) fn check_directory_recently(&self) -> Result<(), EngineError> {
        let seen = self.directory_checked_ms.load(Ordering::Relaxed);
        if seen > 0 && self.since_opened_ms().saturating_sub(seen) < CHECK_VALID_MS {
            return Ok(());
        }
        self.check_directory()
    }

    /// Milliseconds since the store was opened, starting at 1, because 0 stands for "never".
    pub(super) fn since_opened_ms(&self) -> u64 {
        u64::try_from(self.opened.elapsed().as_millis()).map_or(u64::MAX, |ms| ms + 1)
    }

    /// Replace the stored settings and update the identity of the directory, which includes the
    /// settings file.
    pub(super) fn save_settings(&self, stored: &StoredSettings) -> Result<(), EngineError> {
        let mut identity = self.identity.write();
        let mut saved = stored.save(&self.media, &self.dir);
        if matches!(saved, Err(EngineError::NoSpace)) {
            // The new settings may free more space than they take, for example by disabling
            // history.
            self.free_snapshot_space();
            saved = stored.save(&self.media, &self.dir);
        }
        // Update the identity even after an error, because the new file may already be in place.
        if let Ok(now) = identities(&self.media, &self.dir)
            && now.0 == identity.0
        {
            *identity = now;
        }
        saved
    }
}

pub(super) fn identities(
    media: &Arc<dyn Media>,
    dir: &Path,
) -> Result<(FileIdentity, FileIdentity), EngineError> {
    let marker = dir.join(MARKER);
    let directory = media.identity(dir).map_err(EngineError::io("find", dir))?;
    let marker = media
        .identity(&marker)
        .map_err(EngineError::io("find", &marker))?;
    Ok((directory, marker))
}
