//! The state machine: the replicated state in sled, and its snapshots.
//!
//! ```text
//! state/current -> state/{generation:08x}/ (sled)        snapshot/{index:020}-{term}.snap
//! apply: state::apply over rows -> one batch { rows, last_applied, membership } in memory
//! rows:  memory -> blocks -> sled, see `rows`, `flusher`, `directory`, `block`, `sled_kv`
//! ```
//!
//! Invariants:
//! - a batch holds the changes together with the id of the last applied entry, so the two always agree;
//! - the store is flushed and synced before a snapshot is reported, and so before the log is purged;
//! - a snapshot is installed by building a state in a new directory, which becomes the current one with a single
//!   rename.

pub mod block;
pub mod change_log;
pub mod directory;
mod flusher;
mod generation;
mod migrate_v1;
pub mod raft_machine;
mod read_cache;
pub mod rows;
pub mod sled_kv;
pub mod snapshot;
pub(crate) mod state_sums;

#[cfg(test)]
mod tests;

use crate::durable::{self, DurableError};
use crate::environment::Environment;
use crate::raft::{LogEntry, LogId, Response, StoredMembership};
use change_log::{ChangeLog, EntryChanges, Page};
use generation::{
    load_generation, make_current, make_dirs, open_generation, rebuild, remove_other_generations,
};
use openraft::{EntryPayload, RaftLogId};
use parking_lot::{Mutex, RwLock};
use qsfs_metad_state::internal::NewAuthority;
use qsfs_metad_state::state::changes::Changes;
use qsfs_metad_state::state::command::MemberRow;
use qsfs_metad_state::state::kv::{Kv, KvError};
use qsfs_metad_state::state::{ChangedKeys, State};
use qsfs_zstor::id::MetadId;
use qsfs_zstor::random::os_random;
use rows::{MemoryPressure, Rows, View};
use serde::{Deserialize, Serialize};
use snapshot::Meta;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

#[doc(hidden)]
pub use crate::compat::state_machine::*;

/// The row that holds [`RaftRow`]. It sorts after all rows of the replicated state and is not part of it.
pub const RAFT_ROW: &[u8] = b"\xffraft";

/// Why the state machine cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StateMachineError {
    /// The store failed, or a row does not decode.
    #[error(transparent)]
    Kv(#[from] KvError),
    /// The file that points to the current directory could not be read or written.
    #[error(transparent)]
    Durable(#[from] DurableError),
    /// The disk returned an error.
    #[error("cannot {step} {path}: {source}", path = path.display())]
    Io {
        /// What was attempted, as a verb.
        step: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error of the operating system.
        #[source]
        source: std::io::Error,
    },
    /// This version does not know an entry.
    #[error("cannot apply further entries: {0}")]
    Unknown(String),
    /// A snapshot does not verify.
    #[error("snapshot {path} is damaged: {reason}", path = path.display())]
    Snapshot {
        /// Path of the snapshot.
        path: PathBuf,
        /// Why the snapshot does not verify.
        reason: String,
    },
}

impl StateMachineError {
    /// Whether durable data was damaged. See [`crate::log::LogError::is_damage`].
    pub fn is_damage(&self) -> bool {
        matches!(
            self,
            Self::Snapshot { .. } | Self::Durable(DurableError::Damaged { .. })
        )
    }

    /// Whether the disk was full, which says nothing about the data on it.
    fn is_disk_full(&self) -> bool {
        let source = match self {
            Self::Io { source, .. }
            | Self::Durable(DurableError::Io { source, .. })
            | Self::Kv(KvError::Io(source)) => source,
            _ => return false,
        };
        matches!(
            source.kind(),
            std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded
        )
    }

    /// For `map_err`: adds what was attempted on which path.
    pub fn io(step: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io { step, path, source }
    }
}

/// What Raft needs to know of the state. It is committed together with the state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftRow {
    /// The last applied entry.
    pub applied: Option<LogId>,
    /// The newest membership.
    pub membership: StoredMembership,
}

/// A state that was built from a snapshot and is not in use yet.
#[derive(Debug)]
pub struct PreparedState(Rows);

struct Current {
    kv: Rows,
    raft: RaftRow,
}

/// The state machine, shared by the consensus module and the service.
#[derive(Clone)]
pub struct StateMachine {
    shared: Arc<StateMachineInner>,
}

struct StateMachineInner {
    env: Environment,
    dir: PathBuf,
    /// Apply commits under the write lock, so readers see whole batches only.
    current: RwLock<Current>,
    /// What apply has changed, while the planner tracks it.
    changed_keys: Mutex<Option<ChangedKeys>>,
    /// Rows are being flushed from memory in the background.
    flushing: AtomicBool,
    /// The snapshot that was read completely and verified.
    verified: Mutex<Option<PathBuf>>,
    /// Held while a snapshot is written or verified, because a new snapshot replaces the files of the others.
    building: Mutex<()>,
    /// The error of a background flush, for the next apply.
    flush_error: Mutex<Option<StateMachineError>>,
    changed: tokio::sync::watch::Sender<u64>,
    change_log: ChangeLog,
    incoming: Mutex<u64>,
    compared: state_sums::ComparedStates,
}

impl std::fmt::Debug for StateMachine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "StateMachine({})", self.shared.dir.display())
    }
}

impl StateMachine {
    /// Opens or creates the state in a directory. A state that does not open is logged, set aside and rebuilt from the
    /// newest snapshot. The log then brings it up to date.
    pub fn open(dir: &Path) -> Result<Self, StateMachineError> {
        Self::open_on(&Environment::real(), dir)
    }

    /// Like [`Self::open`], in a given environment.
    pub fn open_on(env: &Environment, dir: &Path) -> Result<Self, StateMachineError> {
        let state = make_dirs(env, dir)?;
        snapshot::remove_unfinished(&*env.media, dir)?;
        let generation: u64 =
            durable::load_with_spare(&*env.media, &state.join("current"))?.unwrap_or(0);
        let opened = open_generation(env, &state, generation);
        let current = match opened {
            Ok(current) => current,
            // This is not damage, so nothing is set aside.
            Err(error @ StateMachineError::Kv(KvError::NewerFormat { .. })) => return Err(error),
            Err(error) if error.is_disk_full() => return Err(error),
            Err(error) => {
                tracing::error!(%error, "cannot open the state; rebuilding it from the newest snapshot");
                rebuild(env, dir, generation)?
            }
        };
        remove_other_generations(env, &state, &current.kv)?;
        let applied = current.raft.applied.map_or(0, |id| id.index);
        Ok(Self {
            shared: Arc::new(StateMachineInner {
                env: env.clone(),
                dir: dir.to_owned(),
                current: RwLock::new(current),
                changed_keys: Mutex::new(None),
                flushing: AtomicBool::new(false),
                verified: Mutex::new(None),
                building: Mutex::new(()),
                flush_error: Mutex::new(None),
                changed: tokio::sync::watch::Sender::new(applied),
                change_log: ChangeLog::new(applied),
                incoming: Mutex::new(0),
                compared: state_sums::ComparedStates::default(),
            }),
        })
    }

    /// Creates a state from the rows of a backup, for a new cluster whose only member is the given one.
    pub fn from_backup(
        dir: &Path,
        backup: &Path,
        member: impl FnOnce(MetadId) -> MemberRow,
    ) -> Result<Self, StateMachineError> {
        Self::restarted(&Environment::real(), dir, backup, |state, now_ms| {
            state.restart_cluster(now_ms / 1_000, os_random(), member)
        })
    }

    /// Works like [`Self::from_backup`], for the saved state of the node that has survived the others.
    #[doc(hidden)]
    pub fn from_survivor(
        dir: &Path,
        saved: &Path,
        survivor: MemberRow,
    ) -> Result<Self, StateMachineError> {
        Self::from_survivor_on(&Environment::real(), dir, saved, survivor)
    }

    /// Works like [`Self::from_survivor`] on other media and another clock.
    #[doc(hidden)]
    pub fn from_survivor_on(
        env: &Environment,
        dir: &Path,
        saved: &Path,
        survivor: MemberRow,
    ) -> Result<Self, StateMachineError> {
        Self::restarted(env, dir, saved, |state, now_ms| {
            state.take_over(now_ms / 1_000, os_random(), survivor)
        })
    }

    /// Works like [`Self::from_backup`], under a new certificate authority.
    #[doc(hidden)]
    pub fn with_new_authority(
        dir: &Path,
        backup: &Path,
        new: NewAuthority,
    ) -> Result<Self, StateMachineError> {
        Self::restarted(&Environment::real(), dir, backup, |state, now_ms| {
            state.replace_authority(now_ms, new)
        })
    }

    fn restarted(
        env: &Environment,
        dir: &Path,
        backup: &Path,
        restart: impl FnOnce(&mut State<&Rows>, u64) -> Result<(), KvError>,
    ) -> Result<Self, StateMachineError> {
        let state = make_dirs(env, dir)?;
        let kv = load_generation(env, &state, 0, backup, |_| Ok(()))?;
        make_current(env, &state, &kv)?;
        let mut changes = State::new(&kv);
        let applied = load_raft_row(&kv)?.applied;
        changes.note_common_state(applied.map_or((0, 0), |id| (id.leader_id.term, id.index)))?;
        restart(&mut changes, env.clock.now_ms())?;
        let (mut batch, _) = changes.into_changes();
        // The new cluster begins with an empty log: no entry is applied, and there are no voters yet.
        batch.insert(RAFT_ROW, None);
        kv.commit(batch);
        kv.flush()?;
        drop(kv);
        Self::open_on(env, dir)
    }

    /// Rebuilds the state from the newest snapshot if that is newer. A crash during the installation of a snapshot
    /// leaves such a state.
    ///
    /// The log, which is purged up to `purged`, must be able to bring the state up to date.
    pub fn catch_up(&self, purged: Option<LogId>) -> Result<(), StateMachineError> {
        let media = &*self.shared.env.media;
        let applied = self.raft_row().applied;
        if let Some(path) = snapshot::newest(media, &self.shared.dir)? {
            let meta = snapshot::read_meta(media, &path)?;
            if meta.last_log_id > applied && meta.last_log_id >= purged {
                tracing::warn!(
                    applied = applied.map_or(0, |id| id.index), snapshot = %path.display(),
                    "the state is older than the newest snapshot; rebuilding it from the snapshot"
                );
                return self.install(self.prepare(&path, &meta)?);
            }
        }
        let Some(purged) = purged.filter(|purged| applied.map(|id| id.index) < Some(purged.index))
        else {
            return Ok(());
        };
        Err(StateMachineError::Snapshot {
            path: self.shared.dir.join("snapshot"),
            reason: format!(
                "the state is older than the log, which begins after {purged}, and no snapshot closes the gap"
            ),
        })
    }

    /// Whether the newest snapshot is at least as new as the state.
    pub fn is_covered_by_snapshot(&self) -> Result<bool, StateMachineError> {
        let media = &*self.shared.env.media;
        let Some(path) = snapshot::newest(media, &self.shared.dir)? else {
            return Ok(false);
        };
        let meta = snapshot::read_meta(media, &path)?;
        Ok(meta.last_log_id >= self.raft_row().applied)
    }

    /// Reads from a consistent view of the state. Apply waits meanwhile, so keep it short.
    pub fn read<T>(&self, read: impl FnOnce(&State<&Rows>) -> T) -> T {
        let current = self.shared.current.read();
        read(&State::new(&current.kv))
    }

    /// The directory of the node.
    pub fn dir(&self) -> &Path {
        &self.shared.dir
    }

    /// Removes partly received snapshots, and states that were built from snapshots but are not in use.
    pub fn remove_unused_files(&self) -> Result<(), StateMachineError> {
        let env = &self.shared.env;
        snapshot::remove_incoming(&*env.media, &self.shared.dir)?;
        let state = self.shared.dir.join("state");
        remove_other_generations(env, &state, &self.shared.current.read().kv)
    }

    /// The node's disk, clock, thread pool and limits.
    pub fn environment(&self) -> &Environment {
        &self.shared.env
    }

    /// Describes the first damage that was found in the state while it was in use. The next start rebuilds the state.
    pub fn rot(&self) -> Option<String> {
        self.shared.current.read().kv.rot()
    }

    /// Tells whether [`Self::rot`] has a value. A snapshot that replaces the state needs a new receiver.
    pub fn watch_rot(&self) -> tokio::sync::watch::Receiver<bool> {
        self.shared.current.read().kv.watch_rot()
    }

    /// The last applied entry and the newest membership.
    pub fn raft_row(&self) -> RaftRow {
        self.shared.current.read().raft.clone()
    }

    /// The index of the last applied entry.
    pub fn applied(&self) -> u64 {
        *self.shared.changed.borrow()
    }

    /// Notifies of the index of the last applied entry as it grows.
    pub fn applied_index(&self) -> tokio::sync::watch::Receiver<u64> {
        self.shared.changed.subscribe()
    }

    /// The changes after an index. If these are no longer in memory, the error is the oldest index that can be asked
    /// about.
    pub fn changes_after(&self, index: u64) -> Result<Page, u64> {
        self.shared.change_log.after(index)
    }

    /// Sets the memory limit of the change log.
    pub fn limit_change_log(&self, bytes_max: usize) {
        self.shared.change_log.set_limit(bytes_max);
    }

    /// From now on records what apply changes, for [`Self::take_changed_keys`]. A caller that reads the state after
    /// this call and then follows the changes misses nothing.
    pub fn track_changed_keys(&self) {
        *self.shared.changed_keys.lock() = Some(ChangedKeys::default());
    }

    /// Like [`Self::track_changed_keys`]. Also returns the state from before the first recorded change.
    pub fn track_changed_keys_since_view(&self) -> State<View> {
        // Apply commits under the write lock, so nothing changes between the two steps.
        let current = self.shared.current.read();
        self.track_changed_keys();
        State::new(current.kv.view())
    }

    /// Stops recording what apply changes.
    pub fn stop_tracking_changed_keys(&self) {
        *self.shared.changed_keys.lock() = None;
    }

    /// What apply has changed since the last call. Empty if it is not tracked.
    pub fn take_changed_keys(&self) -> ChangedKeys {
        let mut changed_keys = self.shared.changed_keys.lock();
        changed_keys
            .as_mut()
            .map(std::mem::take)
            .unwrap_or_default()
    }

    /// Applies entries, and commits their changes together with the id of the last one. Also returns whether
    /// [`Self::flush_memory`] is due.
    pub fn apply(
        &self,
        entries: Vec<LogEntry>,
    ) -> Result<(Vec<Response>, MemoryPressure), StateMachineError> {
        let Some(last) = self.last_compared(&entries)? else {
            return self.apply_batch(entries);
        };
        let mut first = entries;
        let rest = first.split_off(last + 1);
        let (mut responses, mut pressure) = self.apply_batch(first)?;
        self.keep_for_comparison();
        if !rest.is_empty() {
            let (more, newer) = self.apply_batch(rest)?;
            responses.extend(more);
            if pressure == MemoryPressure::Room {
                pressure = newer;
            }
        }
        Ok((responses, pressure))
    }

    fn apply_batch(
        &self,
        entries: Vec<LogEntry>,
    ) -> Result<(Vec<Response>, MemoryPressure), StateMachineError> {
        if let Some(failed) = self.shared.flush_error.lock().take() {
            return Err(failed);
        }
        // Only this function writes, and openraft calls it from a single task. So it may read before it takes the write
        // lock.
        let applier = &*self.shared.env.applier;
        let program = self.shared.env.program;
        let mut watched_changes = Vec::new();
        let (batch, changed_keys, raft, responses) = {
            let current = self.shared.current.read();
            let mut state = State::recording_watched(&current.kv);
            let mut raft = current.raft.clone();
            let mut responses = Vec::with_capacity(entries.len());
            for entry in entries {
                let id = *entry.get_log_id();
                program
                    .check_entry(&entry)
                    .map_err(|newer| StateMachineError::Unknown(newer.to_string()))?;
                raft.applied = Some(id);
                responses.push(match entry.payload {
                    EntryPayload::Blank => Response(None),
                    EntryPayload::Normal(proposal) => {
                        Response(Some(applier.apply(&id, &mut state, &proposal)?))
                    }
                    EntryPayload::Membership(membership) => {
                        raft.membership = StoredMembership::new(Some(id), membership);
                        Response(None)
                    }
                });
                let rows = state.take_watched_changes();
                if !rows.is_empty() {
                    let index = id.index;
                    watched_changes.push(EntryChanges { index, rows });
                }
            }
            let (batch, changed_keys) = state.into_changes();
            (batch, changed_keys, raft, responses)
        };
        Ok((
            responses,
            self.commit(batch, changed_keys, raft, watched_changes),
        ))
    }

    /// Moves rows that are only in memory to the store.
    pub fn flush_memory(&self) -> Result<(), StateMachineError> {
        let kv = self.shared.current.read().kv.clone();
        Ok(kv.flush_memory()?)
    }

    fn commit(
        &self,
        mut changes: Changes,
        changed_keys: ChangedKeys,
        raft: RaftRow,
        watched_changes: Vec<EntryChanges>,
    ) -> MemoryPressure {
        changes.insert(RAFT_ROW, Some(qsfs_metad_state::state::row::encode(&raft)));
        let mut current = self.shared.current.write();
        let pressure = current.kv.commit(changes);
        let applied = raft.applied.map_or(0, |id| id.index);
        current.raft = raft;
        if let Some(followed) = self.shared.changed_keys.lock().as_mut() {
            followed.merge(changed_keys);
        }
        drop(current);
        self.shared.change_log.extend(watched_changes, applied);
        self.shared.changed.send_replace(applied);
        pressure
    }

    /// Makes everything that was applied durable.
    pub fn flush(&self) -> Result<(), StateMachineError> {
        let kv = self.shared.current.read().kv.clone();
        Ok(kv.flush()?)
    }

    /// Builds a state from a snapshot, without changing the state in use. The snapshot is read completely. If it does
    /// not verify or is not the announced one, this fails and leaves nothing behind.
    pub fn prepare(&self, path: &Path, meta: &Meta) -> Result<PreparedState, StateMachineError> {
        let state = self.shared.dir.join("state");
        let generation = self.shared.current.read().kv.generation() + 1;
        let env = &self.shared.env;
        let announced = |found: &Meta| {
            let right = found.last_log_id == meta.last_log_id;
            let reason = "it is not the announced snapshot".into();
            let path = path.to_owned();
            let wrong = StateMachineError::Snapshot { path, reason };
            right.then_some(()).ok_or(wrong)
        };
        let kv = load_generation(env, &state, generation, path, announced);
        if kv.is_err() {
            let dir = Rows::dir(&state, generation);
            if let Err(error) = env.stores.remove(&dir) {
                tracing::warn!(%error, dir = %dir.display(), "cannot remove an unfinished state directory");
            }
        }
        Ok(PreparedState(kv?))
    }

    /// Replaces the whole state by one that was built from a snapshot.
    fn install(&self, PreparedState(kv): PreparedState) -> Result<(), StateMachineError> {
        let state = self.shared.dir.join("state");
        let env = &self.shared.env;
        make_current(env, &state, &kv)?;
        let raft = load_raft_row(&kv)?;
        let applied = raft.applied.map_or(0, |id| id.index);
        let old = {
            let mut current = self.shared.current.write();
            std::mem::replace(&mut *current, Current { kv, raft })
        };
        drop(old);
        self.shared.change_log.restart(applied);
        remove_other_generations(env, &state, &self.shared.current.read().kv)?;
        self.shared.changed.send_replace(applied);
        Ok(())
    }
}

/// Reads [`RaftRow`] from the rows of a state.
pub fn load_raft_row(kv: &Rows) -> Result<RaftRow, KvError> {
    let value = kv.get(RAFT_ROW)?;
    let row = value.map(|value| qsfs_metad_state::state::row::decode(RAFT_ROW, &value));
    Ok(row.transpose()?.unwrap_or_default())
}
