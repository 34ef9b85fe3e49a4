//! What the other crates of QSFS need from this one. It is not offered to other programs, and may change at any time.

pub use crate::host::{AccessRules, AtRiskLimit, QueueLimits, QueuePlace};
pub use crate::mount::{
    Processes, STRANDED_PREFIX, SavedHandle, Subject, SuspendedMount, on_behalf_of,
};
pub use crate::space::{DISK_PATIENCE, space_patience};
pub use crate::volume_calls::{Pending, VolumeCalls};
