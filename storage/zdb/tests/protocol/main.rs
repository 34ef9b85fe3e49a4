//! Tests of the protocol as clients see it: the answers and exact errors of every command, whole
//! sessions, and malformed input.
#![expect(clippy::unwrap_used, reason = "tests")]

mod alone;
mod commands;
mod framing;
mod import;
mod namespaces;
mod released_names;
mod sessions;
mod wire;
