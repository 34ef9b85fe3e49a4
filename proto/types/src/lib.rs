//! Types that QSFS processes exchange. `qsfs-proto` sends them, `qsfs-metad-state` stores and changes them.
//!
//! - [`api`]: requests to metad and their answers
//! - [`watch`]: streams of changes
//! - [`status`]: the output of `qsfs status --json`, and the table of findings
//! - [`ErrorKind`], [`backoff`], [`clock`], [`units`]: small helpers that all processes share

pub mod api;
pub mod backoff;
mod capacity;
pub mod clock;
mod cluster_clock;
mod error_kind;
#[doc(hidden)]
pub mod internal;
mod locations;
pub mod status;
pub mod units;
pub mod watch;
mod witnessed_time;

pub use error_kind::ErrorKind;

/// Reads a text field in which the empty string means "none". The released formats have no `Option` there.
fn non_empty(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}
