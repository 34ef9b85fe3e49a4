//! Types that QSFS processes exchange. `qsfs-proto` sends them, `qsfs-metad-state` stores and changes them.
//!
//! - [`api`]: requests to metad and their answers
//! - [`watch`]: streams of changes
//! - [`status`]: the output of `qsfs status --json`

pub mod api;
pub mod backoff;
pub mod clock;
mod error_kind;
pub mod status;
pub mod units;
pub mod watch;

pub use error_kind::ErrorKind;
