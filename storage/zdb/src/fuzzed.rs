//! Root module of the library in `storage/zdb/fuzz`; not part of this crate. It compiles the fuzzed modules
//! without client, sockets and TLS, whose C library alone takes longer to build than a short fuzz
//! run. It is in this directory so that the modules find their files.

#![allow(
    dead_code,
    unused_imports,
    reason = "the modules that use these items are not compiled here"
)]

pub mod engine;

#[path = "server/cursor.rs"]
mod cursor;
#[path = "server/parser.rs"]
mod parser;
#[path = "server/value_buffers.rs"]
mod value_buffers;

#[path = "../fuzz/src/namespace.rs"]
pub mod namespace;
#[path = "../fuzz/src/wire.rs"]
pub mod wire;
