//! Simulates whole households with the real program: its set-up, metadata nodes, agents, mounts and commands.
//!
//! The [`kernel`] runs the processes in virtual time. A household is its machines and disks. The [`Owner`] causes
//! events there, follows the advice of the status, and judges by what mounts and extractions give. The events of a
//! [`Life`] are drawn from a seed, or are one of the scripted [`cases`]. `docs/internals/testing.md` says how to run
//! them.

// Only the tests of this project use the crate, so it promises no API.
#![doc(hidden)]

mod album;
pub mod cases;
mod files;
mod household;
pub mod kernel;
mod life;
mod owner;
mod run;
mod status;
mod violation;

pub use household::Options;
pub use owner::Owner;
pub use run::{Life, Report, simulate};
pub use violation::Violation;
