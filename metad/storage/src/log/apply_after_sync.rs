//! The state machine behind the log: no entry is applied before it is durable on this node. [`super::storage`] explains
//! why.

use super::storage::LogStore;
use crate::raft::{LogEntry, LogId, Response, StorageError, StoredMembership, TypeConfig};
use crate::state_machine::StateMachine;
use crate::state_machine::snapshot::{Meta, SnapshotFile};
use openraft::storage::RaftStateMachine;
use openraft::{AnyError, OptionalSend, RaftLogId, Snapshot, StorageIOError};

#[doc(hidden)]
pub use crate::compat::apply_after_sync::*;

/// A [`StateMachine`] that applies entries only when the log's watermark covers them.
#[derive(Debug, Clone)]
pub struct ApplyAfterSync {
    machine: StateMachine,
    log: LogStore,
}

impl ApplyAfterSync {
    /// Combines a state machine with the log that it waits for.
    pub fn new(machine: StateMachine, log: LogStore) -> Self {
        Self { machine, log }
    }
}

impl RaftStateMachine<TypeConfig> for ApplyAfterSync {
    type SnapshotBuilder = StateMachine;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        self.machine.applied_state().await
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Response>, StorageError>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<_> = entries.into_iter().collect();
        if let Some(last) = entries.last() {
            let end = last.get_log_id().index + 1;
            let durable = self.log.watermark().wait(end).await;
            durable.map_err(|error| {
                StorageError::from(StorageIOError::write_logs(AnyError::error(
                    error.to_string(),
                )))
            })?;
        }
        RaftStateMachine::apply(&mut self.machine, entries).await
    }

    async fn get_snapshot_builder(&mut self) -> StateMachine {
        self.machine.get_snapshot_builder().await
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<SnapshotFile>, StorageError> {
        self.machine.begin_receiving_snapshot().await
    }

    async fn install_snapshot(
        &mut self,
        meta: &Meta,
        snapshot: Box<SnapshotFile>,
    ) -> Result<(), StorageError> {
        self.machine.install_snapshot(meta, snapshot).await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<TypeConfig>>, StorageError> {
        self.machine.get_current_snapshot().await
    }
}
