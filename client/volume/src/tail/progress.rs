//! The progress of the tail. The replicator updates it, `fsync` waits for it, and the status shows it.

use crate::store::LocalStore;
use parking_lot::{Condvar, Mutex};
use qsfs_fs::store_api::StoreError;
use qsfs_proto::api::{FsyncMode, TailReport};
use qsfs_proto::clock::now_ms;
use qsfs_zstor::id::BackendId;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};

/// A remote `fsync` fails when the tail has made no progress for this long.
const STALL_MAX: Duration = Duration::from_secs(60);
/// Time between two checks whether another writer has taken over.
const LOOK_EVERY: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(crate) struct TailState {
    pub(crate) mode: FsyncMode,
    /// Whether this mount sends a tail.
    pub(crate) on: bool,
    /// The operations up to this sequence number are in the tail or committed.
    pub(crate) sent: u64,
    /// The operations up to this sequence number survive the loss of the client and of a location.
    pub(crate) durable: u64,
    /// Counts the steps towards a remote `fsync`: entries that were stored, and progress of a push that the tail
    /// waits for.
    pub(crate) durable_entries: u64,
    /// No operation after `sent` is older than this time, in ms since the Unix epoch.
    pub(crate) unsent_since_ms: u64,
    /// While the tail has a gap, the time of the oldest change that is not pushed, in ms since the Unix epoch.
    pub(crate) exposed_since_ms: Option<u64>,
    pub(crate) degraded: bool,
    /// Whether an agent or metad knows of a newer writer.
    pub(crate) fenced: bool,
    pub(crate) members: Vec<BackendId>,
    pub(crate) stored_bytes: u64,
    pub(crate) problem: String,
}

#[derive(Debug, Default)]
pub(crate) struct TailProgress {
    state: Mutex<TailState>,
    changed: Condvar,
    /// Wakes the replicator when a program begins to wait for it.
    pub(crate) wanted: Notify,
    /// The last operation that the next writer is sure to have, and that is as durable as `fsync` demands.
    pub(crate) replicated: watch::Sender<u64>,
}

impl TailProgress {
    /// Runs `work` on the locked state, and then wakes the `fsync` calls that wait for a change.
    pub(crate) fn with<T>(&self, work: impl FnOnce(&mut TailState) -> T) -> T {
        let mut state = self.state.lock();
        let result = work(&mut state);
        let replicated = match state.mode {
            FsyncMode::Remote => state.sent.min(state.durable),
            FsyncMode::Local | FsyncMode::Degrade(_) => state.sent,
        };
        self.replicated
            .send_if_modified(|last| std::mem::replace(last, replicated) != replicated);
        drop(state);
        self.changed.notify_all();
        result
    }

    /// Blocks until the operations up to `sequence` are as durable as the mode demands.
    pub(crate) fn wait(&self, sequence: u64, store: &LocalStore) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        if state.mode == FsyncMode::Local {
            return Ok(());
        }
        store.hurry_push();
        self.wanted.notify_one();
        let begun = Instant::now();
        let mut progressed = begun;
        let mut seen_entries = state.durable_entries;
        while state.durable < sequence {
            if let Some(epoch) = store.fenced() {
                return Err(StoreError::Fenced(epoch));
            }
            if state.durable_entries != seen_entries {
                progressed = Instant::now();
                seen_entries = state.durable_entries;
            }
            match state.mode {
                FsyncMode::Local => break,
                FsyncMode::Degrade(ms) if !state.fenced => {
                    state.degraded |= begun.elapsed() >= Duration::from_millis(ms);
                    if state.degraded {
                        break;
                    }
                }
                _ if progressed.elapsed() >= STALL_MAX => {
                    let why = format!(
                        "no progress for {STALL_MAX:?} ({}); see `qsfs status`",
                        state.problem
                    );
                    return Err(StoreError::Io {
                        step: "replicate",
                        path: store.dir().root().display().to_string(),
                        source: std::io::Error::other(why),
                    });
                }
                _ => {}
            }
            self.changed.wait_for(&mut state, LOOK_EVERY);
        }
        Ok(())
    }

    /// Returns the report for `qsfs status`, given that `sequence` is the newest operation. Returns `None` if the mount
    /// sends no tail.
    pub(crate) fn report(&self, sequence: u64) -> Option<TailReport> {
        let state = self.state.lock();
        let unsent_since_ms = (state.sent < sequence).then_some(state.unsent_since_ms);
        let since_ms = unsent_since_ms.into_iter().chain(state.exposed_since_ms);
        state.on.then(|| TailReport {
            window_ms: (since_ms.min()).map_or(0, |ms| now_ms().saturating_sub(ms).max(1)),
            stored_bytes: state.stored_bytes,
            backends: state.members.clone(),
            fsync: state.mode.to_string(),
            degraded: state.degraded && matches!(state.mode, FsyncMode::Degrade(_)),
            problem: match state.exposed_since_ms {
                Some(_) => TailReport::UNREADABLE.to_owned(),
                None => state.problem.clone(),
            },
        })
    }
}
