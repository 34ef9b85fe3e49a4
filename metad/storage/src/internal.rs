//! What the other crates of QSFS need from this one. It is not offered to other programs, and may change at any time.
//!
//! These parts of a node are here so that the front ends can read its data directory without depending on all of metad.

pub mod certificate;
pub mod datadir;
mod error;

pub use error::NodeError;
