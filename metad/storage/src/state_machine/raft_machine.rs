//! openraft's view of the state machine. Blocking work runs outside the async threads.

#![expect(
    clippy::result_large_err,
    reason = "the error type is that of openraft"
)]

use super::rows::MemoryPressure;
use super::snapshot::{self, Meta, SnapshotFile};
use super::{StateMachine, StateMachineError};
use crate::environment;
use crate::raft::{LogEntry, LogId, Response, StorageError, StoredMembership, TypeConfig};
use openraft::storage::RaftStateMachine;
use openraft::{
    AnyError, OptionalSend, RaftSnapshotBuilder, Snapshot, SnapshotMeta, StorageIOError,
};
use qsfs_metad_state::state::kv::{KvError, Pair, RowKey, after};
use std::sync::atomic::Ordering;

/// Rows copied at once.
const COPY_ROWS: usize = 2_048;

fn failed(error: &StateMachineError) -> StorageError {
    StorageIOError::write_state_machine(AnyError::error(error.to_string())).into()
}

async fn blocking<T: Send + 'static>(
    machine: &StateMachine,
    job: impl FnOnce() -> Result<T, StateMachineError> + Send + 'static,
) -> Result<T, StorageError> {
    match environment::run_blocking(&machine.shared.env.work, job).await {
        Ok(result) => result.map_err(|error| failed(&error)),
        Err(error) => {
            Err(StorageIOError::write_state_machine(AnyError::error(error.to_string())).into())
        }
    }
}

impl StateMachine {
    /// Writes a snapshot while entries are applied, and makes the snapshot and the state durable.
    pub fn build(&self) -> Result<std::path::PathBuf, StateMachineError> {
        let _building = self.shared.building.lock();
        self.build_alone()
    }

    /// As [`Self::build`], for a caller that holds the lock `building`.
    fn build_alone(&self) -> Result<std::path::PathBuf, StateMachineError> {
        let path = self.copy(|meta, page| {
            snapshot::write(&*self.shared.env.media, &self.shared.dir, meta, page)
        })?;
        self.flush()?;
        // A snapshot that was just written counts as verified. Reading it again would delay applies.
        *self.shared.verified.lock() = Some(path.clone());
        Ok(path)
    }

    /// Creates the file for a snapshot from a peer. Removes what was received before.
    pub fn receive(&self) -> Result<SnapshotFile, StateMachineError> {
        let mut incoming = self.shared.incoming.lock();
        let env = &self.shared.env;
        let dir = &self.shared.dir;
        snapshot::remove_incoming(&*env.media, dir)?;
        *incoming += 1;
        SnapshotFile::create(env, dir, *incoming)
    }

    /// Gives a received and verified snapshot its final name. Returns its path.
    pub fn accept(
        &self,
        part: &std::path::Path,
        meta: &Meta,
    ) -> Result<std::path::PathBuf, StateMachineError> {
        let media = &*self.shared.env.media;
        let path = snapshot::accept(media, &self.shared.dir, part, meta)?;
        *self.shared.verified.lock() = Some(path.clone());
        Ok(path)
    }

    /// Has the snapshot verified again before it is sent, because a peer reported that it arrived damaged.
    pub fn doubt_snapshot(&self) {
        *self.shared.verified.lock() = None;
    }

    /// The size of the newest snapshot. 0 if there is none.
    pub fn snapshot_bytes(&self) -> Result<u64, StateMachineError> {
        snapshot::newest_bytes(&*self.shared.env.media, &self.shared.dir)
    }

    /// Copies the state to a file in the snapshot format, while entries are applied.
    pub fn copy_to(&self, path: &std::path::Path) -> Result<(), StateMachineError> {
        self.copy(|meta, page| snapshot::write_to(&*self.shared.env.media, path, meta, page))
    }

    /// Gives `write` the header and the pages of the state, while entries are applied.
    #[doc(hidden)]
    pub fn copy<T>(
        &self,
        write: impl FnOnce(
            &Meta,
            &mut dyn FnMut() -> Result<Vec<Pair>, KvError>,
        ) -> Result<T, StateMachineError>,
    ) -> Result<T, StateMachineError> {
        let (raft, view, generation) = {
            // No apply is running, so the rows and the id of the last applied entry agree.
            let current = self.shared.current.write();
            let generation = current.kv.generation();
            (current.raft.clone(), current.kv.view(), generation)
        };
        let id = raft.applied.map_or("empty".to_owned(), |id| id.to_string());
        let meta = SnapshotMeta {
            last_log_id: raft.applied,
            last_membership: raft.membership,
            snapshot_id: id,
        };
        let mut from = RowKey::new();
        write(&meta, &mut || {
            if self.shared.current.read().kv.generation() != generation {
                return Err(KvError::Replaced);
            }
            let page = view.page(&from, COPY_ROWS)?;
            if let Some((last, _)) = page.last() {
                from = after(last);
            }
            Ok(page)
        })
    }

    /// The newest snapshot. It is read completely first, unless this process wrote it and nobody reported it as
    /// damaged. A damaged snapshot is not sent but written again from the state.
    fn verified_snapshot(&self) -> Result<Option<Snapshot<TypeConfig>>, StateMachineError> {
        let env = &self.shared.env;
        let media = &*env.media;
        // Applies wait for this call, so it does not wait for a build in the usual case.
        if let Some(snapshot) = self.open_verified() {
            return Ok(Some(snapshot));
        }
        let _building = self.shared.building.lock();
        if let Some(snapshot) = self.open_verified() {
            return Ok(Some(snapshot));
        }
        let Some(mut path) = snapshot::newest(media, &self.shared.dir)? else {
            return Ok(None);
        };
        match snapshot::read_rows(media, &path, |_| Ok(())) {
            Err(error @ StateMachineError::Snapshot { .. }) => {
                tracing::error!(%error, "a snapshot is damaged; writing a new one from the state");
                media
                    .remove(&path)
                    .map_err(StateMachineError::io("remove", &path))?;
                path = self.build_alone()?;
            }
            read => drop(read?),
        }
        *self.shared.verified.lock() = Some(path.clone());
        snapshot::as_snapshot(env, &path).map(Some)
    }

    /// Opens the newest snapshot if it is known to be sound. That fails if a build has just replaced it.
    fn open_verified(&self) -> Option<Snapshot<TypeConfig>> {
        let env = &self.shared.env;
        let newest = snapshot::newest(&*env.media, &self.shared.dir).ok()??;
        let is_verified = self.shared.verified.lock().as_ref() == Some(&newest);
        is_verified.then(|| snapshot::as_snapshot(env, &newest).ok())?
    }

    /// Flushes rows from memory while entries are applied. The next apply reports an error.
    fn flush_memory_in_background(&self) {
        if self.shared.flushing.swap(true, Ordering::AcqRel) {
            return;
        }
        let machine = self.clone();
        let moved = self.shared.env.work.run(Box::new(move || {
            if let Err(error) = machine.flush_memory() {
                *machine.shared.flush_error.lock() = Some(error);
            }
            machine.shared.flushing.store(false, Ordering::Release);
        }));
        tokio::spawn(moved);
    }
}

impl RaftSnapshotBuilder<TypeConfig> for StateMachine {
    async fn build_snapshot(&mut self) -> Result<Snapshot<TypeConfig>, StorageError> {
        let machine = self.clone();
        blocking(self, move || {
            let _building = machine.shared.building.lock();
            let path = machine.build_alone()?;
            snapshot::as_snapshot(&machine.shared.env, &path)
        })
        .await
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        let row = self.raft_row();
        Ok((row.applied, row.membership))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Response>, StorageError>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        // Applying works in memory, so moving it to another thread would cost more than it saves. Only disk writes run
        // elsewhere.
        let applied = Self::apply(self, entries.into_iter().collect());
        let (responses, pressure) = applied.map_err(|error| failed(&error))?;
        match pressure {
            MemoryPressure::Room => {}
            MemoryPressure::Due => self.flush_memory_in_background(),
            MemoryPressure::Full => {
                let machine = self.clone();
                blocking(self, move || machine.flush_memory()).await?;
            }
        }
        Ok(responses)
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<SnapshotFile>, StorageError> {
        let file = self.receive();
        file.map(Box::new).map_err(|error| failed(&error))
    }

    async fn install_snapshot(
        &mut self,
        meta: &Meta,
        snapshot: Box<SnapshotFile>,
    ) -> Result<(), StorageError> {
        let mut snapshot = snapshot;
        let prepared = snapshot.take_prepared();
        let part = snapshot.finish().await.map_err(|error| failed(&error))?;
        let machine = self.clone();
        let meta = meta.clone();
        blocking(self, move || {
            let prepared = match prepared {
                Some(prepared) => prepared,
                None => machine.prepare(&part, &meta)?,
            };
            machine.accept(&part, &meta)?;
            machine.install(prepared)
        })
        .await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<TypeConfig>>, StorageError> {
        let machine = self.clone();
        blocking(self, move || machine.verified_snapshot()).await
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    /// Both wrote the same temporary file, and the loser stopped the leader with a storage error.
    #[test]
    fn a_damaged_snapshot_is_replaced_while_another_is_built() {
        let dir = tempfile::tempdir().unwrap();
        let machine = StateMachine::open(dir.path()).unwrap();
        let path = machine.build().unwrap();
        for _ in 0..20 {
            std::fs::write(&path, "damaged").unwrap();
            machine.doubt_snapshot();
            std::thread::scope(|scope| {
                scope.spawn(|| machine.build().unwrap());
                assert!(machine.verified_snapshot().unwrap().is_some());
            });
        }
    }
}
