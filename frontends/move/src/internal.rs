//! The entry points for the program `qsfs`. They are not offered to other programs, and may change at any time.

pub use crate::ledger::MoveTotals;
pub use crate::reporter::MoveReporter;
pub use crate::run::{MoveOptions, MoveOutcome, move_tree};
