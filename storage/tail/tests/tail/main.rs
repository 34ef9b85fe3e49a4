//! Tests of the tail protocol and its formats.

#![expect(clippy::unwrap_used, reason = "tests")]

mod formats;
mod simulation;
mod trim;
mod world;
