//! What the other crates of QSFS need from this one. It is not offered to other programs, and may change at any time.

pub use crate::mount::{Processes, SavedHandle, SuspendedMount, on_behalf_of};
pub use crate::volume_calls::VolumeCalls;
