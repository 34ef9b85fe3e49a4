//! What the other crates of QSFS need from this one. It is not offered to other programs, and may change at any time.

pub use crate::error::NodeError;
pub use crate::state_machine::state_sums::{ComparedState, StateSum};
pub use crate::{certificate, datadir};
