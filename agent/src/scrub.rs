//! Scrubbing: reads and verifies every piece of a backend, and reports damage to metad.

pub(crate) mod damage_reporter;
pub mod orphans;
mod planner;
pub(crate) mod presence;
pub(crate) mod scrubber;
pub(crate) mod state_file;

pub use planner::{RETRY_MS_MAX, RETRY_MS_MIN, ScrubAction, ScrubCursor, ScrubEvent, ScrubPlanner};

#[doc(hidden)]
pub use crate::compat::scrub::*;
