//! Pins the names of earlier releases. This file stops compiling if one of them is removed.

#![expect(deprecated, reason = "the former names are the subject")]

use crate::ground::{Ground, Program, Store, Threads, Work, WorkLost, blocking};
use crate::log::gate::Gated;
use crate::log::reach::{Note, noted};
use crate::log::segments::Amount;
use crate::log::storage::{LogStore, Silent};
use crate::machine::change_log::CHANGE_LOG_BYTES_MAX;
use crate::machine::directory::Entry;
use crate::machine::history::{HISTORY_BYTES_MAX, History, Noted};
use crate::machine::rows::Fill;
use crate::machine::sled_kv::SledKv;
use crate::machine::{Machine, MachineError, Prepared};
use crate::raft::LogEntry;
use qsfs_metad_state::state::command::MemberRow;
use qsfs_zstor::id::MetadId;
use std::path::Path;
use std::sync::Arc;

#[tokio::test]
async fn former_names_still_work() {
    let _: Option<(Ground, Gated, Note, Amount, &dyn Store)> = None;
    let _: Option<(Entry, History, Noted, MachineError, Prepared)> = None;
    let _ = (Silent, WorkLost, Fill::Room, noted, SledKv::relieve);
    let _: fn(&Program, &LogEntry) -> Result<(), String> = Program::check;
    let _ = (
        Machine::follow_touched,
        Machine::forget_touched,
        Machine::take_touched,
    );
    let _ = (
        Machine::ground,
        Machine::history_after,
        Machine::is_of_snapshot,
        Machine::relieve,
    );
    let _ =
        |path: &Path, member: fn(MetadId) -> MemberRow| Machine::reborn(path, path, member).is_ok();
    let _ = (
        LogStore::check_reaches,
        LogStore::check_whole,
        LogStore::hold_back,
        LogStore::hold_commit,
    );
    let _ = (
        LogStore::is_silent,
        LogStore::keep_reach,
        LogStore::of_node,
        LogStore::recall_agreed,
    );
    let _ = (LogStore::step_aside, LogStore::void_other_than);
    assert_eq!(HISTORY_BYTES_MAX, CHANGE_LOG_BYTES_MAX);

    let pool: Arc<dyn Work> = Arc::new(Threads);
    assert_eq!(blocking(&pool, || 7).await.ok(), Some(7));
}
