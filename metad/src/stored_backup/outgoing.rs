//! Prepares the next stored backup on the disk of the leader, and decides whether it is a full one.
//!
//! ```text
//! DATA/backups/stored/{ms:020}   a copy of the last full backup that this node has stored
//! DATA/backups/outgoing/         the backup that is being stored
//! ```

use super::differential;
use crate::backup::INTERVAL;
use crate::label::{LabelError, other};
use crate::state_machine::{StateMachine, StateMachineError};
use qsfs_proto::clock::millis;
use std::fs::{self, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// A verified backup in a directory that is removed when this value is dropped.
pub(super) struct OutgoingBackup {
    data: PathBuf,
    /// The time of the base, if this is a differential backup.
    pub(super) base_ms: Option<u64>,
}

fn base_path(data: &Path, time_ms: u64) -> PathBuf {
    data.join(format!("backups/stored/{time_ms:020}"))
}

/// Whether this node has a copy of the full backup of this time.
pub(super) fn has_base(data: &Path, time_ms: u64) -> bool {
    base_path(data, time_ms).exists()
}

fn create_empty_dir(dir: &Path) -> Result<(), StateMachineError> {
    let _ = fs::remove_dir_all(dir);
    let created = fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir);
    created.map_err(StateMachineError::io("create", dir))
}

/// Differential backups grow from hour to hour. The traffic is lowest if a full backup follows when they have together
/// become as large as their base.
fn is_worthwhile(difference_bytes: u64, base_bytes: u64, base_age_ms: u64) -> bool {
    let backups = (base_age_ms / millis(INTERVAL)).max(4);
    difference_bytes.saturating_mul(backups) / 2 < base_bytes
}

impl OutgoingBackup {
    /// Copies the state. `base_ms` is the time of a full backup that is intact on the backends. Blocking.
    pub(super) fn prepare(
        machine: &StateMachine,
        data: &Path,
        base_ms: Option<u64>,
        now_ms: u64,
    ) -> Result<Self, LabelError> {
        let mut backup = Self {
            data: data.to_owned(),
            base_ms: None,
        };
        create_empty_dir(&backup.dir())?;
        machine.copy_to(&backup.full())?;
        crate::backup::verify(&backup.full()).map_err(other)?;
        backup.base_ms = base_ms.filter(|base_ms| {
            let base = base_path(data, *base_ms);
            let written = differential::subtract(&base, &backup.full(), &backup.difference());
            if let Err(error) = &written {
                tracing::warn!(%error, "cannot make a differential backup; a full one is stored instead");
            }
            let bytes = |path: &Path| fs::metadata(path).map_or(0, |file| file.len());
            written.is_ok() && is_worthwhile(bytes(&backup.difference()), bytes(&base), now_ms.saturating_sub(*base_ms))
        });
        Ok(backup)
    }

    fn dir(&self) -> PathBuf {
        self.data.join("backups/outgoing")
    }

    fn full(&self) -> PathBuf {
        self.dir().join("backup")
    }

    fn difference(&self) -> PathBuf {
        self.dir().join("difference")
    }

    /// Returns the bytes that are stored before the file, and the file.
    pub(super) fn open(&self) -> Result<(&'static [u8], File), StateMachineError> {
        let (prefix, path) = match self.base_ms {
            Some(_) => (differential::MAGIC, self.difference()),
            None => (&[][..], self.full()),
        };
        Ok((
            prefix,
            File::open(&path).map_err(StateMachineError::io("open", &path))?,
        ))
    }

    /// Keeps a full backup that was stored at this time as the base of the next ones. Blocking.
    pub(super) fn finish(self, time_ms: u64) {
        if self.base_ms.is_none() {
            let base = base_path(&self.data, time_ms);
            let kept = create_empty_dir(&base.with_file_name("")).and_then(|()| {
                fs::rename(self.full(), &base).map_err(StateMachineError::io("create", &base))
            });
            if let Err(error) = kept {
                tracing::warn!(%error, "cannot keep a copy of the stored backup; the next one is a full one too");
            }
        }
    }
}

impl Drop for OutgoingBackup {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(self.dir());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The state of an office has 450 MB, and 40 of its records change in an hour.
    #[test]
    fn a_year_of_backups_sends_a_hundredth_of_hourly_full_backups() {
        const FULL_BYTES: u64 = 450_000_000;
        const HOURS: u64 = 365 * 24;
        let mut sent_bytes = 0;
        let mut base_hour = 0;
        for hour in 1..=HOURS {
            let bytes = (hour - base_hour) * 40 * 528;
            if is_worthwhile(bytes, FULL_BYTES, (hour - base_hour) * millis(INTERVAL)) {
                sent_bytes += bytes;
            } else {
                sent_bytes += FULL_BYTES;
                base_hour = hour;
            }
        }
        assert!(sent_bytes < HOURS * FULL_BYTES / 100, "{sent_bytes}");
    }
}
