//! Names of earlier releases, kept for programs that use them. Nothing else in the workspace uses them.
//!
//! Each module here is re-exported by the module of the same name. Enums, traits and unit structs are re-exported under
//! their former names without a warning, because a type alias cannot replace them in every use.

#![expect(
    missing_docs,
    reason = "each deprecation names the documented replacement"
)]

#[cfg(test)]
mod tests;

use crate::environment::{CommandSet, Environment};
use crate::log::LogError;
use crate::log::segments::LogSize;
use crate::log::storage::{LeaderPaused, LogStore};
use crate::raft::{LogEntry, LogId, TypeConfig};
use crate::state_machine::change_log::Page;
use crate::state_machine::rows::Rows;
use crate::state_machine::{StateMachine, StateMachineError};
use openraft::raft::AppendEntriesRequest;
use qsfs_metad_state::state::ChangedKeys;
use qsfs_metad_state::state::command::MemberRow;
use qsfs_metad_state::state::kv::KvError;
use qsfs_zstor::id::MetadId;
use std::path::Path;
use std::time::Duration;

impl CommandSet {
    #[deprecated = "use `check_entry`"]
    pub fn check(&self, entry: &LogEntry) -> Result<(), String> {
        self.check_entry(entry).map_err(|error| error.to_string())
    }
}

impl StateMachine {
    #[deprecated = "use `environment`"]
    pub fn ground(&self) -> &Environment {
        self.environment()
    }

    #[deprecated = "use `track_changed_keys`"]
    pub fn follow_touched(&self) {
        self.track_changed_keys();
    }

    #[deprecated = "use `stop_tracking_changed_keys`"]
    pub fn forget_touched(&self) {
        self.stop_tracking_changed_keys();
    }

    #[deprecated = "use `take_changed_keys`"]
    pub fn take_touched(&self) -> ChangedKeys {
        self.take_changed_keys()
    }

    #[deprecated = "use `changes_after`"]
    pub fn history_after(&self, index: u64) -> Result<Page, u64> {
        self.changes_after(index)
    }

    #[deprecated = "use `is_covered_by_snapshot`"]
    pub fn is_of_snapshot(&self) -> Result<bool, StateMachineError> {
        self.is_covered_by_snapshot()
    }

    #[deprecated = "use `from_backup`"]
    pub fn reborn(
        dir: &Path,
        backup: &Path,
        member: impl FnOnce(MetadId) -> MemberRow,
    ) -> Result<Self, StateMachineError> {
        Self::from_backup(dir, backup, member)
    }

    #[deprecated = "use `flush_memory`"]
    pub fn relieve(&self) -> Result<(), StateMachineError> {
        self.flush_memory()
    }
}

impl Rows {
    #[deprecated = "use `flush_memory`"]
    pub fn relieve(&self) -> Result<(), KvError> {
        self.flush_memory()
    }
}

impl LogStore {
    #[deprecated = "use `check_covers`"]
    pub fn check_reaches(&self, applied: LogId) -> Result<(), LogError> {
        self.check_covers(applied)
    }

    #[deprecated = "use `check_complete`"]
    pub fn check_whole(&self) -> Result<(), LogError> {
        self.check_complete()
    }

    #[deprecated = "use `cap_commit_index`"]
    pub fn hold_back(
        &self,
        request: &mut AppendEntriesRequest<TypeConfig>,
    ) -> Result<(), LeaderPaused> {
        self.cap_commit_index(request)
    }

    #[deprecated = "use `limit_apply_batch`"]
    pub fn hold_commit(
        &self,
        request: &mut AppendEntriesRequest<TypeConfig>,
        applied: u64,
        most: LogSize,
    ) {
        self.limit_apply_batch(request, applied, most);
    }

    #[deprecated = "use `is_paused`"]
    pub fn is_silent(&self) -> bool {
        self.is_paused()
    }

    #[deprecated = "use `spawn_durable_end_task`"]
    pub fn keep_reach(&self) {
        self.spawn_durable_end_task();
    }

    #[deprecated = "use `with_node_id`"]
    pub fn of_node(self, own: u64) -> Self {
        self.with_node_id(own)
    }

    #[deprecated = "use `restore_commit_index`"]
    pub fn recall_agreed(&self, applied: Option<LogId>, most: LogSize) {
        self.restore_commit_index(applied, most);
    }

    #[deprecated = "use `pause_leadership`"]
    pub fn step_aside(&self, span: Duration) {
        self.pause_leadership(span);
    }

    #[deprecated = "use `discard_conflicting`"]
    pub fn void_other_than(&self, applied: LogId) -> Result<(), LogError> {
        self.discard_conflicting(applied)
    }
}

pub(crate) mod root {
    #[deprecated = "use `environment`"]
    pub mod ground {
        pub use crate::environment::*;
    }

    #[deprecated = "use `state_machine`"]
    pub mod machine {
        pub use crate::state_machine::*;
    }
}

pub(crate) mod environment {
    use crate::environment::{BlockingPool, JobLost, run_blocking};
    use std::sync::Arc;

    pub use crate::environment::BlockingPool as Work;
    pub use crate::environment::JobLost as WorkLost;
    pub use crate::environment::KvStore as Store;
    pub use crate::environment::TokioBlockingPool as Threads;

    #[deprecated = "use `CommandSet`"]
    pub type Program = crate::environment::CommandSet;

    #[deprecated = "use `Environment`"]
    pub type Ground = crate::environment::Environment;

    #[deprecated = "use `run_blocking`"]
    pub async fn blocking<T: Send + 'static>(
        pool: &Arc<dyn BlockingPool>,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JobLost> {
        run_blocking(pool, job).await
    }
}

pub(crate) mod log {
    #[deprecated = "use `log::apply_after_sync`"]
    pub mod gate {
        pub use crate::log::apply_after_sync::*;
    }

    #[deprecated = "use `log::durable_end`"]
    pub mod reach {
        pub use crate::log::durable_end::*;
    }
}

pub(crate) mod apply_after_sync {
    #[deprecated = "use `ApplyAfterSync`"]
    pub type Gated = crate::log::apply_after_sync::ApplyAfterSync;
}

pub(crate) mod durable_end {
    use crate::durable::DurableError;
    use crate::log::durable_end::{DurableEnd, load};
    use qsfs_disk::media::Media;
    use std::path::Path;

    #[deprecated = "use `DurableEnd`"]
    pub type Note = DurableEnd;

    #[deprecated = "use `load`"]
    pub fn noted(media: &dyn Media, dir: &Path) -> Result<DurableEnd, DurableError> {
        load(media, dir)
    }
}

pub(crate) mod segments {
    #[deprecated = "use `LogSize`"]
    pub type Amount = crate::log::segments::LogSize;
}

pub(crate) mod storage {
    pub use crate::log::storage::LeaderPaused as Silent;
}

pub(crate) mod state_machine {
    pub use crate::state_machine::StateMachineError as MachineError;

    #[deprecated = "use `PreparedState`"]
    pub type Prepared = crate::state_machine::PreparedState;

    #[deprecated = "use `StateMachine`"]
    pub type Machine = crate::state_machine::StateMachine;

    #[deprecated = "use `state_machine::change_log`"]
    pub mod history {
        pub use crate::state_machine::change_log::*;
    }
}

pub(crate) mod change_log {
    use crate::state_machine::change_log::{CHANGE_LOG_BYTES_MAX, ChangeLog, EntryChanges};

    #[deprecated = "use `CHANGE_LOG_BYTES_MAX`"]
    pub const HISTORY_BYTES_MAX: usize = CHANGE_LOG_BYTES_MAX;

    #[deprecated = "use `ChangeLog`"]
    pub type History = ChangeLog;

    #[deprecated = "use `EntryChanges`"]
    pub type Noted = EntryChanges;
}

pub(crate) mod directory {
    #[deprecated = "use `BlockEntry`"]
    pub type Entry = crate::state_machine::directory::BlockEntry;
}

pub(crate) mod rows {
    pub use crate::state_machine::rows::MemoryPressure as Fill;
}

pub(crate) mod sled_kv {
    #[deprecated = "use `Rows`"]
    pub type SledKv = crate::state_machine::rows::Rows;
}
