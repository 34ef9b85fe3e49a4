//! The file `log/reached`: the newest durable entry of the log and the newest entry known to be committed.
//!
//! ```text
//! append, sync ... 1 to 3 s after the last append, or every five seconds ... store the newest durable entry
//! truncate:        lower the stored end, then truncate the log
//! open:            the log ends before the stored end -> damage
//! ```
//!
//! The stored end shows that entries were lost from the end of the log. A torn tail is cut off, because nobody was told
//! of its entries. But damage at the end looks like a torn tail: every frame confirms only what was durable *before*
//! it, and a file that was shortened or removed leaves no trace. Without the stored end, a node that lost acknowledged
//! entries would vote as if it had never had them.
//!
//! The stored commit index matters after a power failure. The state on disk may be much older, and a node that starts
//! alone would otherwise not know what was committed.
//!
//! Invariant: the log holds the stored end, or was purged up to it.

use super::LogError;
use super::segments::Segments;
use super::watermark::Watermark;
use crate::durable::{self, DurableError};
use crate::environment::{self, BlockingPool};
use crate::raft::LogId;
use parking_lot::Mutex;
use qsfs_disk::media::Media;
use qsfs_proto::ticks::next_idle_tick;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::sleep;

#[doc(hidden)]
pub use crate::compat::durable_end::*;

const DURABLE_END_FILE: &str = "reached";

/// The end is stored when the log has not grown for this long.
const QUIET: Duration = Duration::from_secs(1);

/// While the log grows, the end is stored after this many periods of `QUIET`.
const TIMES_MAX: u32 = 5;

/// The content of the file. Older versions know, and wrote, only the first field.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DurableEnd {
    /// The newest durable entry of the log.
    pub newest: Option<LogId>,
    /// The newest entry known to be committed.
    pub committed: Option<LogId>,
}

impl DurableEnd {
    fn load(media: &dyn Media, path: &Path) -> Result<Self, DurableError> {
        if let Ok(stored) = durable::load(media, path) {
            return Ok(stored.unwrap_or_default());
        }
        let newest: Option<Option<LogId>> = durable::load(media, path)?;
        Ok(Self {
            newest: newest.flatten(),
            committed: None,
        })
    }
}

/// The handle of the file `log/reached`. Its lock is held while the file changes or the log is truncated.
#[derive(Debug)]
pub(super) struct DurableEndFile {
    media: Arc<dyn Media>,
    path: PathBuf,
    stored: Mutex<DurableEnd>,
}

/// Reads the file from a log's directory.
pub fn load(media: &dyn Media, dir: &Path) -> Result<DurableEnd, DurableError> {
    DurableEnd::load(media, &dir.join(DURABLE_END_FILE))
}

impl DurableEndFile {
    /// Reads the file from a log's directory.
    /// If it is damaged, `on_damage` decides whether that is fatal.
    pub(super) fn open(
        media: Arc<dyn Media>,
        dir: &Path,
        on_damage: &mut dyn FnMut(LogError) -> Result<(), LogError>,
    ) -> Result<Self, LogError> {
        let stored = Mutex::new(match load(&*media, dir) {
            Err(error @ DurableError::Damaged { .. }) => {
                on_damage(error.into())?;
                DurableEnd::default()
            }
            loaded => loaded?,
        });
        let path = dir.join(DURABLE_END_FILE);
        Ok(Self {
            media,
            path,
            stored,
        })
    }

    /// Checks that the log, which ends with entry `last`, is not shorter than it was.
    pub(super) fn check(&self, last: Option<LogId>) -> Result<(), LogError> {
        match self.stored.lock().newest {
            Some(stored) if last.is_none_or(|last| last.index < stored.index) => {
                Err(LogError::Short {
                    reached: stored,
                    last,
                })
            }
            _ => Ok(()),
        }
    }

    /// The newest entry known to be committed when the file was last written.
    pub(super) fn committed(&self) -> Option<LogId> {
        self.stored.lock().committed
    }

    /// Stores the newest durable entry, and the newest committed one. A leader also knows of commits that are not
    /// durable on its own disk yet; such a commit is stored only when it has become durable here.
    fn update(
        &self,
        log: &Mutex<Segments>,
        durable: &Watermark,
        committed: Option<LogId>,
    ) -> Result<(), DurableError> {
        let mut stored = self.stored.lock();
        // Read under the lock, so that the log is not truncated meanwhile.
        let newest = durable.end().checked_sub(1);
        let newest = newest.and_then(|index| log.lock().id_at(index));
        let new = DurableEnd {
            newest,
            committed: committed.min(newest).max(stored.committed),
        };
        if newest.is_some() && new != *stored {
            durable::store(&*self.media, &self.path, &new)?;
            *stored = new;
        }
        Ok(())
    }

    /// Lowers the stored end below `index`, then truncates the log there.
    pub(super) fn truncate(&self, log: &Mutex<Segments>, index: u64) -> Result<(), LogError> {
        let mut stored = self.stored.lock();
        if stored.newest.is_some_and(|newest| newest.index >= index) {
            let before = index.checked_sub(1);
            let new = DurableEnd {
                newest: before.and_then(|index| log.lock().id_at(index)),
                ..*stored
            };
            durable::store(&*self.media, &self.path, &new)?;
            *stored = new;
        }
        log.lock().truncate(index)
    }
}

/// Stores the end of a log from time to time, until the log is dropped.
pub(super) async fn keep_updated(
    (log, file): (Weak<Mutex<Segments>>, Arc<DurableEndFile>),
    (durable, committed): (Watermark, Arc<Mutex<Option<LogId>>>),
    work: Arc<dyn BlockingPool>,
) {
    let mut stored = None;
    let mut failing = false;
    loop {
        let mut newest = durable.end();
        if stored == Some((newest, *committed.lock())) && log.strong_count() > 0 {
            next_idle_tick().await;
            continue;
        }
        for _ in 0..TIMES_MAX {
            sleep(QUIET).await;
            let before = std::mem::replace(&mut newest, durable.end());
            if newest == before {
                break;
            }
        }
        let Some(log) = log.upgrade() else { return };
        // A node may learn of a commit long after the last entry has arrived.
        let committed = *committed.lock();
        if stored == Some((newest, committed)) {
            continue;
        }
        let writer = Arc::clone(&file);
        let durable = durable.clone();
        let written =
            environment::run_blocking(&work, move || writer.update(&log, &durable, committed))
                .await;
        match written {
            Ok(Ok(())) => (stored, failing) = (Some((newest, committed)), false),
            Ok(Err(error)) => {
                if !std::mem::replace(&mut failing, true) {
                    tracing::warn!(%error, "cannot store how far the Raft log reaches; trying again");
                }
            }
            Err(_) => return,
        }
    }
}
