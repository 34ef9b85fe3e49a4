//! What the other crates of QSFS need from this one. It is not offered to other programs, and may change at any time.

pub use crate::host::{AccessRules, AtRiskLimit, QueueLimits, QueuePlace};
pub use crate::mount::{
    ExportedQueue, INCOMPLETE_SUFFIX, Processes, SavedHandle, Subject, SuspendedMount,
    export_queue, note_tree_exported, on_behalf_of, stranded_trees,
};
pub use crate::space::{DISK_PATIENCE, space_patience};
pub use crate::volume_calls::{Pending, VolumeCalls};
