//! The local copies that must stay after metad was restored from a backup, because their records may refer to shards
//! that were deleted after that backup. The writer verifies the records and then allows evicting the copies.
//!
//! The file `verified` in the state directory holds the time of the last restore after which all records were verified.

use crate::store::LocalStore;
use crate::store::layout::Stage;
use qsfs_disk::atomic_file::{self, FileMode};
use qsfs_zstor::id::DatafileId;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use tokio::sync::watch;

fn path(store: &LocalStore) -> PathBuf {
    store.dir().root().join("verified")
}

/// The progress of verifying the records after a restore of metad.
#[derive(Debug, Clone, Default)]
pub(crate) struct Unverified {
    /// Time of the restore whose records are not all verified yet; `None` if there is nothing to verify.
    pub(crate) began_anew: Option<u64>,
    /// The datafiles that may not be evicted.
    pub(crate) datafiles: BTreeSet<DatafileId>,
    /// Why one of these datafiles cannot be verified or stored again now.
    pub(crate) problem: Option<String>,
}

/// Protects local copies from eviction until their records are verified, and lets tasks wait for that.
#[derive(Debug, Default)]
pub(crate) struct UnverifiedCopies {
    state: watch::Sender<Unverified>,
    /// Grows with each record that is listed and each byte that is stored again, so that a wait can tell progress from
    /// a stall.
    pub(crate) progress: Arc<AtomicU64>,
}

impl UnverifiedCopies {
    /// Protects all committed local datafiles from eviction, unless the records were already verified after the restore
    /// at the time `began_anew`.
    pub(crate) fn keep_all(&self, store: &LocalStore, began_anew: u64) {
        // If the file cannot be read, the records are verified once more.
        let text = std::fs::read_to_string(path(store)).unwrap_or_default();
        if began_anew <= text.trim().parse().unwrap_or(0) {
            return;
        }
        let files = store.catalog().all();
        let pushed = files.iter().filter(|file| file.name.stage == Stage::Pushed);
        self.state.send_replace(Unverified {
            began_anew: Some(began_anew),
            datafiles: pushed.map(|file| file.name.id).collect(),
            problem: None,
        });
    }

    /// Returns the current state. The result holds a lock, so drop it soon.
    pub(crate) fn get(&self) -> watch::Ref<'_, Unverified> {
        self.state.borrow()
    }

    /// Whether records of a restored metad are still to be verified.
    pub(crate) fn is_pending(&self) -> bool {
        self.get().began_anew.is_some()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Unverified> {
        self.state.subscribe()
    }

    /// Applies `change` if the verification that follows a restore of metad is still pending. `began_anew` is the time
    /// of that restore. Does nothing if the verification has finished, or if metad was restored again since.
    pub(crate) fn update(&self, began_anew: u64, change: impl FnOnce(&mut Unverified)) {
        self.state.send_modify(|state| {
            if state.began_anew == Some(began_anew) {
                change(state);
            }
        });
    }

    /// Notes that all records of this restore are verified. Blocking.
    pub(crate) fn finish(&self, store: &LocalStore, began_anew: u64) {
        let text = format!("{began_anew}\n");
        if let Err(error) = atomic_file::replace(&path(store), text.as_bytes(), FileMode::Umask) {
            tracing::warn!(
                %error,
                "cannot note that the restored records are verified; the next mount verifies them again"
            );
        }
        self.update(began_anew, |state| *state = Unverified::default());
    }
}
