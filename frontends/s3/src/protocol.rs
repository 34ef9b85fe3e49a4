//! The gateway's own parsers of what clients send. They know no volume and do no I/O, and are fuzzed.

pub(crate) mod bucket_policy;
pub(crate) mod chunks;
pub(crate) mod form_policy;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzzed;
pub(crate) mod headers;
pub(crate) mod signature;
pub(crate) mod url;
pub(crate) mod xml;
mod xml_schema;
