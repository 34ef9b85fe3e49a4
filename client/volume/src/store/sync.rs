//! Group commit: one round of fdatasync serves all callers that wait.
//!
//! A caller needs a round that *starts* after its call. The first caller that waits runs the round; the others sleep
//! until it ends.

use super::{LocalStore, datafile_error, io_error};
use parking_lot::{Condvar, Mutex};
use qsfs_disk::datafile::SyncHandle;
use qsfs_fs::store_api::StoreError;
use std::sync::atomic::{AtomicU64, Ordering};

/// A round is small if it syncs at most this much data.
const SMALL_BYTES: u64 = 64 << 10;
/// After this many small rounds in a row, more are expected, and zeros are written ahead.
const SMALL_ROUNDS_MIN: u64 = 16;

#[derive(Debug, Default)]
struct SyncState {
    started: u64,
    finished: u64,
}

/// The state of the rounds of fdatasync of one store.
#[derive(Debug, Default)]
pub(super) struct Rounds {
    state: Mutex<SyncState>,
    ended: Condvar,
    small_in_a_row: AtomicU64,
}

impl LocalStore {
    /// Blocks until everything appended before the call is durable. Implements [`qsfs_fs::store_api::Store::sync`].
    pub fn sync(&self) -> Result<(), StoreError> {
        let mut state = self.rounds.state.lock();
        let wanted = state.started + 1;
        loop {
            if state.finished >= wanted {
                return self.check_running();
            }
            if state.started == state.finished {
                state.started += 1;
                let mine = state.started;
                drop(state);
                let outcome = self
                    .check_running()
                    .and_then(|()| self.sync_round().inspect_err(|error| self.fail(error)));
                self.rounds.state.lock().finished = mine;
                self.rounds.ended.notify_all();
                return outcome;
            }
            self.rounds.ended.wait(&mut state);
        }
    }

    /// Syncs data, then journals. A journal record may be synced although the data that it refers to came too late for
    /// the round. If power fails then, the next open cuts the record: it was not acknowledged.
    fn sync_round(&self) -> Result<(), StoreError> {
        self.counters.sync_rounds.fetch_add(1, Ordering::Relaxed);
        // Take the journals' position before syncing data. All data that they refer to up to this position is then
        // included.
        let (journals, reached) = self.active.journals_to_sync(&self.sealer);
        let mut data: Vec<_> = self.open_data.read().values().cloned().collect();
        data.retain(|open| !open.unfinished_copy.load(Ordering::Acquire));
        self.prepare_for_small_rounds(data.iter().map(|open| open.unsynced_bytes()).sum());
        // The disk writes the journal while the data is synced.
        if data.iter().any(|open| open.dirty()) {
            journals.iter().for_each(SyncHandle::start_write_out);
        }
        let mut names = false;
        for open in &data {
            open.sync()
                .map_err(|source| io_error("sync", &open.path, source))?;
            names |= !open.name_durable.load(Ordering::Acquire);
        }
        if names {
            let dir = self.dir.datafiles();
            self.media
                .sync_dir(&dir)
                .map_err(|source| io_error("sync directory", &dir, source))?;
            for open in &data {
                open.name_durable.store(true, Ordering::Release);
            }
        }
        for journal in journals {
            journal
                .sync()
                .map_err(|error| datafile_error("sync", &self.dir.datafiles(), error))?;
        }
        if let Some(reached) = reached
            && let Err(error) = self.synced.note(&self.media, &self.dir, reached)
        {
            // The data is durable all the same. But later damage to it would be mistaken for an incomplete last write.
            tracing::warn!(%error, "the synced point cannot be written");
        }
        Ok(())
    }

    /// Counts a round that syncs this many bytes, and writes zeros ahead after many small rounds in a row.
    fn prepare_for_small_rounds(&self, bytes: u64) {
        let small = &self.rounds.small_in_a_row;
        if bytes > SMALL_BYTES {
            small.store(0, Ordering::Relaxed);
        } else if small.fetch_add(1, Ordering::Relaxed) >= SMALL_ROUNDS_MIN {
            self.active.fill_ahead();
        }
    }

    /// Whether something may not be durable yet.
    pub(super) fn dirty(&self) -> bool {
        // Any active journal counts as dirty, because syncing a journal without new records is cheap.
        self.open_data.read().values().any(|open| open.dirty())
            || self.active.journal_at_risk().is_some()
    }
}
